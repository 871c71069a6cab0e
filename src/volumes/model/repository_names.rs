//! Maps the names of repositories to their directories on a target. Every function is pure.
//!
//! A volume's first repository is in the directory `VOLUME`. A damaged one is neither moved nor
//! changed, because a bucket cannot rename, and may refuse to copy or delete. Its successors are in
//! `VOLUME_repository-2` and so on. The last of them has the volume's name, and each earlier one is
//! named `VOLUME_repository-NUMBER`, like the repository of a deleted volume.

/// No PersistentVolume has an underscore in its name.
const SEPARATOR: &str = "_repository-";

const FIRST: u32 = 1;

/// Returns the text with which the directories of a volume's later repositories begin.
pub fn prefix_of_successors(volume: &str) -> String {
    format!("{volume}{SEPARATOR}")
}

fn numbered(volume: &str, number: u32) -> String {
    format!("{volume}{SEPARATOR}{number}")
}

fn split(name: &str) -> Option<(&str, u32)> {
    let (volume, digits) = name.rsplit_once(SEPARATOR)?;
    let number = digits.parse().ok()?;
    if numbered(volume, number) == name { Some((volume, number)) } else { None }
}

/// Returns the volume whose earlier, damaged repository has this name, if it is such a name.
pub fn volume_of_earlier(name: &str) -> Option<&str> {
    split(name).map(|(volume, _)| volume)
}

fn last_number(volume: &str, directories: &[String]) -> u32 {
    let successors = directories.iter().filter_map(|it| split(it));
    let numbers = successors.filter(|(its, _)| *its == volume).map(|(_, number)| number);
    numbers.fold(FIRST, u32::max)
}

/// Returns the directory of the repository with this name, among the target's `directories`.
pub fn directory_of(name: &str, directories: &[String]) -> String {
    let (volume, number) = split(name).unwrap_or_else(|| (name, last_number(name, directories)));
    if number == FIRST { volume.to_owned() } else { numbered(volume, number) }
}

/// Returns the directory of the repository that is to succeed a volume's present one.
pub fn directory_of_successor(volume: &str, directories: &[String]) -> String {
    numbered(volume, last_number(volume, directories).saturating_add(1))
}

/// Returns the name of the repository in one of the target's `directories`.
pub fn name_of(directory: &str, directories: &[String]) -> String {
    let (volume, number) = split(directory).unwrap_or((directory, FIRST));
    if number == last_number(volume, directories) {
        volume.to_owned()
    } else {
        numbered(volume, number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_successor_takes_the_volumes_name_and_every_directory_keeps_one() {
        let mut directories =
            ["pv", "pv-2", "pv_2027", "pv_repository-02"].map(String::from).to_vec();
        assert_eq!(directory_of("pv", &directories), "pv");

        for _ in 0..11 {
            let successor = directory_of_successor("pv", &directories);
            directories.push(successor.clone());

            assert_eq!(directory_of("pv", &directories), successor);
            assert_eq!(name_of("pv", &directories), "pv_repository-1");
            assert_eq!(name_of("pv-2", &directories), "pv-2");
            for directory in &directories {
                assert_eq!(
                    directory_of(&name_of(directory, &directories), &directories),
                    *directory
                );
            }
        }
        assert_eq!(directory_of("pv", &directories), "pv_repository-12");
    }
}
