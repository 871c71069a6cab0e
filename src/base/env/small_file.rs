//! Reads and atomically replaces the small files: those of a data directory, of K3s, and below
//! `/run`.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::env::{Disk, Env, Open};

/// Far more than any of these files ever holds; a larger one is not ours.
pub const BYTES_MAX: u64 = 64 * 1024;

/// Length of a new spare: one block, too much for a file system to keep it in the inode.
const SPARE_BYTES: usize = 4096;

fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    PathBuf::from(name)
}

fn unfinished(path: &Path) -> PathBuf {
    beside(path, ".new")
}

fn spare(path: &Path) -> PathBuf {
    beside(path, ".spare")
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Keeps a block with which [`replace`] works for this file on a full card, any number of times.
///
/// Giving room back would not do: where root has filled the card into ext4's reserve, a freed block
/// is no other user's.
pub async fn keep_spare(env: &Env, path: &Path) -> io::Result<()> {
    let spare = spare(path);
    if env.disk.exists(&spare)? {
        return Ok(());
    }
    replace_by_new(env, &spare, &[b'\n'; SPARE_BYTES]).await
}

/// Writes the file with mode 0600: durable under its name when this returns, or not there at all.
pub async fn replace(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    match replace_by_new(env, path, bytes).await {
        Err(full) if matches!(full.kind(), StorageFull | QuotaExceeded) => {
            // Without a spare, the full card is what the operator has to hear of.
            replace_by_spare(env, path, bytes).await.map_err(|_no_spare| full)
        }
        replaced => replaced,
    }
}

/// Allocates nothing: the spare is overwritten in place, and the old file becomes the spare.
async fn replace_by_spare(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let spare = spare(path);
    let file = env.disk.open(&spare, Open::Write)?;
    remove_unfinished(&*env.disk, path)?;
    // A process that crashed may have left an exchange that a power cut would still undo.
    env.disk.sync_dir(dir_of(path))?;
    file.write_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync().await?;
    env.disk.exchange(&spare, path)?;
    env.disk.sync_dir(dir_of(path))
}

async fn replace_by_new(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(&*env.disk, path, bytes, |_| Ok(())).await
}

/// As [`replace`], without a spare. `prepare` gives the new file another owner or mode before it is
/// made durable.
pub async fn replace_with(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    remove_unfinished(disk, path)?;
    let temporary = unfinished(path);
    let file = disk.open(&temporary, Open::Create)?;
    file.write_at(bytes, 0)?;
    prepare(&temporary)?;
    file.sync().await?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(dir_of(path))
}

/// Replaces a file in memory, such as one below `/run`, at once and without an fsync.
pub fn publish(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let temporary = unfinished(path);
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
    file.write_all(bytes)?;
    // The unit's umask must not hide it from the other side.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    fs::rename(temporary, path)
}

/// Removes such a file. Returns whether it was there.
pub fn withdraw(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// The file's bytes; `None` if there is no such file.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, Open::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = file.len()?;
    if BYTES_MAX < length {
        let found = format!("found {length} bytes, expected at most {BYTES_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, found));
    }
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Removes the file, if it is there, and what an interrupted [`replace`] left. Durable after a sync
/// of its directory.
pub fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    remove_unfinished(disk, path)?;
    if disk.exists(path)? { disk.remove(path) } else { Ok(()) }
}

/// Removes what an interrupted [`replace`] left.
pub fn remove_unfinished(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let temporary = unfinished(path);
    if disk.exists(&temporary)? { disk.remove(&temporary) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::disk::{Fault, random};
    use crate::testkit::{self, FaultDisk, ManualClock, Random, wait};

    const PATH: &str = "db/file";

    fn version(number: u8) -> Vec<u8> {
        vec![number; 1_500]
    }

    fn full_card(has_spare: bool) -> (FaultDisk, Env) {
        let disk = FaultDisk::with_dir(Path::new("db"));
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        wait(replace(&env, Path::new(PATH), &version(0))).unwrap();
        if has_spare {
            wait(keep_spare(&env, Path::new(PATH))).unwrap();
        }
        disk.set_capacity(1);
        (disk, env)
    }

    #[test]
    fn full_card_refuses_a_file_without_a_spare_and_keeps_the_old_one() {
        let (disk, env) = full_card(false);
        let error = wait(replace(&env, Path::new(PATH), &version(1))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(read(&disk, Path::new(PATH)).unwrap(), Some(version(0)));
    }

    /// First the process dies at some step, then the power goes at some step of the next one.
    #[test]
    fn file_with_a_spare_is_whole_on_a_full_card_wherever_it_is_cut() {
        let path = Path::new(PATH);
        for (crash, cut, seed) in (1..12).flat_map(|crash| {
            (1..12).flat_map(move |cut| (0..4).map(move |seed| (crash, cut, seed)))
        }) {
            let (disk, env) = full_card(true);
            let mut promised = 0;
            for (number, nth) in [(1, crash), (2, cut)] {
                disk.restart();
                disk.fail(Fault::power_loss(nth));
                if wait(replace(&env, path, &version(number))).is_ok() {
                    promised = number;
                }
            }
            disk.power_cut(random(Random::new(seed)));

            let found = read(&disk, path).unwrap().unwrap();
            assert!((promised..=2).any(|number| found == version(number)), "{crash} {cut} {seed}");
            wait(replace(&env, path, &version(3))).unwrap();
            assert_eq!(disk.durable(path), Some(version(3)));
        }
    }
}
