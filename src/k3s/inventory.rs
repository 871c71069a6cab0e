//! Finds out which of the package's units, and which files under `/run`, this board has lost.
//!
//! The daemon asks root by files and is told by files, so a part that is gone fails no call.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::K3sPaths;
use k3s_server_base::run_dir;

/// Those that work for the daemon, or in its place.
const UNITS: [&str; 9] = [
    "k3s-server-cluster-address.socket",
    "k3s-server-cluster-address@.service",
    "k3s-server-handover.path",
    "k3s-server-handover.service",
    "k3s-server-removed.service",
    "k3s-server-role.path",
    "k3s-server-role.service",
    "k3s-server-turn.path",
    "k3s-server-turn.service",
];

/// Made by a start of the daemon or of K3s, and not again while these run. Which of them a board
/// has depends on its role and its settings.
const FILES: [(&str, &str); 8] = [
    (run_dir::DAEMON, "phase.json"),
    (run_dir::DAEMON, "hand-over-address"),
    (run_dir::HANDOVER, "terms.json"),
    (run_dir::HANDOVER, "k3s-lease.env"),
    (run_dir::HANDOVER, "k3s.run"),
    (run_dir::HANDOVER, "k3s.restarts"),
    (run_dir::HANDOVER, "own-address"),
    (run_dir::HANDOVER, "server-address"),
];

/// What this board is expected to have.
#[derive(Debug)]
pub struct Inventory {
    unit_directories: Vec<PathBuf>,
    files: Vec<PathBuf>,
    /// Those of `files` that were there while this run of K3s served.
    seen: BTreeSet<PathBuf>,
}

impl Inventory {
    /// `None` for a daemon that the package's unit has not started.
    pub fn of_daemon() -> Option<Self> {
        (run_dir::own()? == Path::new(run_dir::DAEMON)).then(|| Self {
            unit_directories: K3sPaths::default().units,
            files: FILES.map(|(directory, name)| Path::new(directory).join(name)).into(),
            seen: BTreeSet::new(),
        })
    }

    /// K3s does not serve. Its next start may leave other files.
    pub fn forget(&mut self) {
        self.seen.clear();
    }

    /// The units and files that are gone, on a board whose K3s serves.
    pub fn missing(&mut self) -> Vec<String> {
        let is_there = |path: &&PathBuf| fs::symlink_metadata(path).is_ok();
        self.seen.extend(self.files.iter().filter(is_there).cloned());
        let files = self.seen.iter().filter(|path| !is_there(path));
        let units = UNITS.into_iter().filter(|unit| !self.has_unit(unit)).map(str::to_owned);
        units.chain(files.map(|path| path.display().to_string())).collect()
    }

    /// As for systemd, the first file of that name counts, and an empty one or `/dev/null` masks.
    fn has_unit(&self, unit: &str) -> bool {
        let mut files = self.unit_directories.iter().map(|directory| directory.join(unit));
        files.find_map(|file| fs::metadata(file).ok()).is_some_and(|file| 0 < file.len())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn masked_and_deleted_units_are_missed_and_so_is_a_file_that_was_there() {
        let root = tempfile::tempdir().unwrap();
        let [own, package, had, never] =
            ["etc", "lib", "had", "never"].map(|name| root.path().join(name));
        [&own, &package].iter().for_each(|directory| fs::create_dir(directory).unwrap());
        for unit in UNITS {
            let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../systemd").join(unit);
            fs::copy(shipped, package.join(unit)).unwrap();
        }
        symlink("a link that leads nowhere", &had).unwrap();
        let mut inventory = Inventory {
            unit_directories: vec![own.clone(), package.clone()],
            files: vec![had.clone(), never],
            seen: BTreeSet::new(),
        };
        assert_eq!(inventory.missing(), [""; 0]);

        symlink("/dev/null", own.join(UNITS[2])).unwrap();
        fs::remove_file(package.join(UNITS[3])).unwrap();
        fs::remove_file(&had).unwrap();

        assert_eq!(inventory.missing(), [UNITS[2], UNITS[3], had.to_str().unwrap()]);
        inventory.forget();
        assert_eq!(inventory.missing(), [UNITS[2], UNITS[3]]);
    }
}
