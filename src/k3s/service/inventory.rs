//! Detects units of the package and files under `/run` that have disappeared from this board.
//!
//! The daemon and root's units communicate through files, so a missing part causes no error by
//! itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::K3sPaths;
use k3s_server_base::run_dir;

/// The units that perform privileged work for the daemon.
const UNITS: [&str; 19] = [
    "k3s-server-cluster-address.socket",
    "k3s-server-cluster-address@.service",
    "k3s-server-handover.path",
    "k3s-server-handover.service",
    "k3s-server-memory.service",
    "k3s-server-pods.service",
    "k3s-server-poweroff.path",
    "k3s-server-poweroff.service",
    "k3s-server-probe.service",
    "k3s-server-removed.service",
    "k3s-server-role.path",
    "k3s-server-role.service",
    "k3s-server-settings.service",
    "k3s-server-turn.path",
    "k3s-server-turn.service",
    "k3s-server-volume-agent.path",
    "k3s-server-volume-agent.service",
    "k3s-server-volume-store.path",
    "k3s-server-volume-store.service",
];

/// The files that a start of the daemon or of K3s creates once. A board's role and settings
/// determine which of them it has.
const FILES: [(&str, &str); 14] = [
    (run_dir::DAEMON, "phase.json"),
    (run_dir::DAEMON, "hand-over-address"),
    (run_dir::HANDOVER, "terms.json"),
    (run_dir::HANDOVER, "conflicts"),
    (run_dir::HANDOVER, "unusable-authorities"),
    (run_dir::HANDOVER, "vxlan"),
    (run_dir::HANDOVER, "k3s-lease.env"),
    (run_dir::HANDOVER, "k3s-settings"),
    (run_dir::HANDOVER, "k3s-settings-digests"),
    (run_dir::HANDOVER, "shared-settings"),
    (run_dir::HANDOVER, "k3s.run"),
    (run_dir::HANDOVER, "k3s.restarts"),
    (run_dir::HANDOVER, "own-address"),
    (run_dir::HANDOVER, "server-address"),
];

/// The units and files that this board is expected to have.
#[derive(Debug)]
pub struct BoardInventory {
    unit_directories: Vec<PathBuf>,
    files: Vec<PathBuf>,
    /// The files that have existed during the current run of K3s.
    seen: BTreeSet<PathBuf>,
}

impl BoardInventory {
    /// Returns the inventory, or `None` if the daemon was not started by the package's unit.
    pub fn of_daemon() -> Option<Self> {
        (run_dir::own()? == Path::new(run_dir::DAEMON)).then(|| Self {
            unit_directories: K3sPaths::default().units,
            files: FILES.map(|(directory, name)| Path::new(directory).join(name)).into(),
            seen: BTreeSet::new(),
        })
    }

    /// Forgets the files that were seen, because the next start of K3s may create other ones.
    pub fn forget(&mut self) {
        self.seen.clear();
    }

    /// Returns the missing units and files. K3s must be ready.
    pub fn missing(&mut self) -> Vec<String> {
        let is_there = |path: &&PathBuf| fs::symlink_metadata(path).is_ok();
        self.seen.extend(self.files.iter().filter(is_there).cloned());
        let files = self.seen.iter().filter(|path| !is_there(path));
        let units = UNITS.into_iter().filter(|unit| !self.has_unit(unit)).map(str::to_owned);
        units.chain(files.map(|path| path.display().to_string())).collect()
    }

    /// Returns whether a unit exists. As in systemd, the first file with its name applies, and an
    /// empty file or `/dev/null` masks the unit.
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
    fn masked_units_deleted_units_and_vanished_files_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let [own, package, had, never] =
            ["etc", "lib", "had", "never"].map(|name| root.path().join(name));
        [&own, &package].iter().for_each(|directory| fs::create_dir(directory).unwrap());
        for unit in UNITS {
            let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../systemd").join(unit);
            fs::copy(shipped, package.join(unit)).unwrap();
        }
        symlink("a link that leads nowhere", &had).unwrap();
        let mut inventory = BoardInventory {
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
