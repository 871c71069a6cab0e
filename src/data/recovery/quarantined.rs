//! Lists and deletes a server's quarantined data. Only the operator deletes it, and `restore`
//! accepts it like a backup.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use k3s_server_base::layout::{DAMAGED_LOG, FORMER, GIVEN_UP, QUARANTINE};

/// The prefix of each kind of directory, and a description of its contents.
const KINDS: [(&str, &str); 4] = [
    (QUARANTINE, "this server's data before a resync"),
    (FORMER, "this server's data before a restore or a join"),
    (GIVEN_UP, "the partial data of an interrupted join"),
    (DAMAGED_LOG, "a damaged log"),
];

/// A directory with quarantined data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineDirectory {
    /// The directory's name in the data directory.
    pub name: String,
    /// A short description of the contents.
    pub holds: &'static str,
    /// The disk space that the directory uses.
    pub bytes: u64,
    /// The time at which the data was quarantined.
    pub since: SystemTime,
}

impl QuarantineDirectory {
    /// Returns whether the directory is from a resync, and may thus have writes that the cluster
    /// lacks.
    pub fn is_quarantine(&self) -> bool {
        self.name.starts_with(QUARANTINE)
    }

    /// Returns whether the directory holds the whole data of a server, which may be the only copy
    /// of some writes.
    pub fn is_complete(&self) -> bool {
        self.is_quarantine() || self.name.starts_with(FORMER)
    }

    /// Returns the time since the data was quarantined.
    pub fn age(&self, now: SystemTime) -> Duration {
        now.duration_since(self.since).unwrap_or_default()
    }
}

fn holds(name: &str) -> Option<&'static str> {
    KINDS.iter().find(|(begin, _)| name.starts_with(begin)).map(|(_, holds)| *holds)
}

/// Returns whether the path has the name of a quarantine directory.
pub(crate) fn is_quarantine_name(path: &Path) -> bool {
    path.file_name().and_then(|name| holds(name.to_str()?)).is_some()
}

/// Returns the quarantine directories in a data directory, oldest first.
pub fn list(dir: &Path) -> io::Result<Vec<QuarantineDirectory>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(holds) = holds(&name)
            && entry.file_type().is_ok_and(|it| it.is_dir())
        {
            let since = entry.metadata()?.modified()?;
            all.push(QuarantineDirectory { name, holds, bytes: bytes_in(&entry.path()), since });
        }
    }
    all.sort_by(|a, b| (a.since, &a.name).cmp(&(b.since, &b.name)));
    Ok(all)
}

/// Returns the name of the newest directory from a resync, and the time of that resync.
pub fn last_resync(dir: &Path) -> Option<(String, SystemTime)> {
    let last = list(dir).ok()?.into_iter().rfind(QuarantineDirectory::is_quarantine)?;
    Some((last.name, last.since))
}

/// Returns the disk space that a directory uses, without following links.
fn bytes_in(dir: &Path) -> u64 {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(of).sum()
}

/// Deletes a directory that [`list`] has found in `dir`.
pub fn delete(dir: &Path, quarantine_dir: &QuarantineDirectory) -> io::Result<()> {
    fs::remove_dir_all(dir.join(&quarantine_dir.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quarantine_directories_are_listed_and_no_link_is_followed() {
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
