//! Lists and deletes the data that a server has set aside. Nothing else ever deletes it, and
//! `restore` brings it back.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use k3s_server_base::layout::{DAMAGED_LOG, FORMER, GIVEN_UP, QUARANTINE};

/// How each name begins, and what such a directory holds.
const KINDS: [(&str, &str); 4] = [
    (QUARANTINE, "this server's data before it was resynchronised"),
    (FORMER, "this server's data before a restore or a join"),
    (GIVEN_UP, "what a join had received before it began again"),
    (DAMAGED_LOG, "a damaged log"),
];

/// One directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineDirectory {
    /// In the data directory.
    pub name: String,
    /// What it is, in a few words.
    pub holds: &'static str,
    /// What it takes of the card.
    pub bytes: u64,
    /// When it was set aside.
    pub since: SystemTime,
}

impl QuarantineDirectory {
    /// Whether the server has set it aside by itself, and it may have writes that are nowhere else.
    pub fn is_quarantine(&self) -> bool {
        self.name.starts_with(QUARANTINE)
    }

    /// How long ago that was.
    pub fn age(&self, now: SystemTime) -> Duration {
        now.duration_since(self.since).unwrap_or_default()
    }
}

fn holds(name: &str) -> Option<&'static str> {
    KINDS.iter().find(|(begin, _)| name.starts_with(begin)).map(|(_, holds)| *holds)
}

/// Whether a path has the name of such a directory.
pub(crate) fn is_named_so(path: &Path) -> bool {
    path.file_name().and_then(|name| holds(name.to_str()?)).is_some()
}

/// All in a data directory, the oldest first.
pub fn list(dir: &Path) -> io::Result<Vec<QuarantineDirectory>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(holds) = holds(&name).filter(|_| entry.file_type().is_ok_and(|it| it.is_dir()))
        {
            let since = entry.metadata()?.modified()?;
            all.push(QuarantineDirectory { name, holds, bytes: bytes_in(&entry.path()), since });
        }
    }
    all.sort_by(|a, b| (a.since, &a.name).cmp(&(b.since, &b.name)));
    Ok(all)
}

/// Follows no link.
fn bytes_in(dir: &Path) -> u64 {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(of).sum()
}

/// Deletes one that [`list`] has found in `dir`.
pub fn delete(dir: &Path, aside: &QuarantineDirectory) -> io::Result<()> {
    fs::remove_dir_all(dir.join(&aside.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_that_a_server_sets_aside_are_listed_and_no_link_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["quarantine-1-2/wal", "backups", "wal", "elsewhere"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("file"), [1; 8192]).unwrap();
        }
        let link =
            |name| std::os::unix::fs::symlink(dir.path().join("elsewhere"), dir.path().join(name));
        link("former-1-1").and_then(|()| link("quarantine-1-2/link")).unwrap();

        let [found] = &list(dir.path()).unwrap()[..] else { panic!("not one") };
        assert_eq!((&*found.name, found.bytes / 8192), ("quarantine-1-2", 1));
        delete(dir.path(), found).unwrap();
        assert_eq!(list(dir.path()).unwrap(), []);
        assert!(dir.path().join("elsewhere/file").exists());
    }
}
