//! Resets a board as K3s' `k3s-uninstall.sh` does: deletes K3s, its volumes, the datastore and both
//! configurations. The packages stay, and do nothing until the board is configured again.
//!
//! # Invariants
//!
//! - `data-dir` and `db-dir` may be the root of a disk that holds other files. Only the directories
//!   that K3s creates are deleted from `data-dir`, and only the daemon's own files from `db-dir`.
//! - The configuration is deleted after the data that it locates, and the scripts last. After an
//!   interruption, running the script again finishes the job.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::User;
use sha2::{Digest as _, Sha256};

use super::uninstall::{self, delete};
use super::{InstallError, companions};
use crate::service::detect::K3sInstallation;
use crate::service::role;
use crate::storage::{disks, grant};
use crate::{BoardRole, K3sPaths, boot_file};
use k3s_server_base::env::Env;
use k3s_server_base::{run_dir, state_dir};
use k3s_server_host::systemctl::{self, DATASTORE};
use k3s_server_settings::config::{self, Config, keys, last_settings};

/// The directories that K3s creates in `data-dir`.
const K3S_DIRECTORIES: [&str; 4] = ["server", "agent", "storage", "data"];

/// The mount points at which the board package searches for `k3s-server.yaml`.
const BOOT_PARTITIONS: [&str; 3] = ["/boot/firmware", "/boot", "/bootfs"];

/// The state and the configuration that are at the same path on every board.
const FIXED_PATHS: [&str; 15] = [
    state_dir::MEMORY,
    state_dir::TURN,
    state_dir::UPGRADE,
    state_dir::TRUSTED_KEYS,
    "/run/k3s",
    "/run/flannel",
    "/etc/rancher/k3s",
    disks::MOUNT_RECORD,
    disks::DATASTORE_RECORD,
    "/etc/k3s/config.yaml.previous",
    "/etc/k3s/config.yaml.rejected",
    "/etc/default/k3s-server",
    "/etc/systemd/system/k3s-server.service.env",
    "/etc/credstore/k3s-server.token",
    "/etc/credstore.encrypted/k3s-server.token-sealed",
];

/// Stops everything and deletes it. Reports each step.
pub fn purge(
    env: &Env,
    config: &Config,
    k3s_paths: &K3sPaths,
    report: &mut dyn FnMut(String),
) -> Result<(), InstallError> {
    let installations =
        BoardRole::ALL.into_iter().filter_map(|role| K3sInstallation::find(k3s_paths, role));
    if let Some(foreign) = installations.into_iter().find(|found| found.is_foreign) {
        return Err(InstallError::NotOurs(foreign.program));
    }
    // The data would reappear with the disk, without the configuration that belongs to it.
    if let Some(missing) = disks::find_missing(&[&config.db_dir, &config.data_dir]) {
        return Err(InstallError::at(&config.data_dir)(io::Error::other(missing.to_string())));
    }

    if systemctl::is_booted() {
        let units = ["stop", "k3s-server-turn.path", "k3s-server-handover.path", DATASTORE];
        systemctl::run(&units).map_err(InstallError::at(Path::new(DATASTORE)))?;

        // A running job would write its records again after the deletion.
        systemctl::run(&["stop", "k3s-server-turn.service"])
            .map_err(InstallError::at(Path::new(state_dir::TURN)))?;
    }
    uninstall::uninstall(env, &config.data_dir, &[], report)?;
    let runtime_dir = Path::new(run_dir::HANDOVER);
    // Unblock the units of both roles, so that a later installation can start either.
    role::restrict_to(None, runtime_dir).map_err(InstallError::at(runtime_dir))?;

    let checksum_record = Path::new(keys::DEFAULT_FILE).with_file_name(boot_file::RECORDS[0]);
    for partition in BOOT_PARTITIONS {
        delete_adopted_file(env, Path::new(partition), &checksum_record, report);
    }

    let mut paths = datastore_files(&config.db_dir, report);
    paths.extend(K3S_DIRECTORIES.map(|name| config.data_dir.join(name)));
    paths.extend(configuration_files(config, k3s_paths));
    paths.extend(own_scripts());
    for path in paths {
        let deleted = match path.symlink_metadata() {
            Ok(found) if found.is_dir() => delete(&path),
            Ok(_) => fs::remove_file(&path),
            Err(_) => continue,
        };
        deleted.map_err(InstallError::at(&path))?;
    }

    report(format!(
        "deleted the data in {} and {}",
        config.data_dir.display(),
        config.db_dir.display()
    ));
    for copies in [state_dir::VOLUMES.into(), config.data_dir.join(disks::VOLUME_COPIES_DIRECTORY)]
    {
        if fs::read_dir(&copies).is_ok_and(|mut entries| entries.next().is_some()) {
            report(format!(
                "kept {}, which has copies of other boards' volumes and their password; \
                 delete it before you give this board away",
                copies.display()
            ));
        }
    }

    // Each of these fails, and keeps the directory, if the operator has other files there.
    for directory in [&config.db_dir, &config.data_dir] {
        drop(fs::remove_dir(directory));
    }
    if systemctl::is_booted() {
        systemctl::run(&["daemon-reload"]).map_err(InstallError::at(Path::new(DATASTORE)))?;
    }
    Ok(())
}

/// Returns both configurations, with the records and drop-ins that were derived from them.
fn configuration_files(config: &Config, k3s_paths: &K3sPaths) -> Vec<PathBuf> {
    let mut paths = Vec::from(FIXED_PATHS.map(PathBuf::from));
    if let Some(units) = k3s_paths.units.first() {
        paths.push(units.join(grant::BACKUP_DROPIN));
        paths.push(units.join(grant::DB_DIR_DROPIN));
    }
    for role in BoardRole::ALL {
        paths.push(companions::environment_file(k3s_paths, role));
    }

    paths.extend(boot_file::RECORDS.map(|name| Path::new(keys::DEFAULT_FILE).with_file_name(name)));
    paths.push(Path::new(keys::DEFAULT_FILE).with_file_name(last_settings::DIRECTORY));
    for file in config.files().iter().map(Path::new) {
        paths.extend(
            ["previous", "rejected", "new"].map(|ending| file.with_added_extension(ending)),
        );
        paths.push(file.to_owned());
    }
    paths
}

/// Returns the scripts, such as `k3s-uninstall.sh`, that still have the installer's text.
fn own_scripts() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (path, text) in BoardRole::ALL.into_iter().flat_map(companions::scripts) {
        if fs::read_to_string(&path).is_ok_and(|found| found == text) {
            paths.push(path);
        }
    }
    paths
}

/// Deletes the file that this board has adopted from a boot partition. It holds the token, and the
/// next boot would start a new cluster from it. A file with other settings may be meant for that
/// boot, so it is only reported.
fn delete_adopted_file(
    env: &Env,
    partition: &Path,
    checksum_record: &Path,
    report: &mut dyn FnMut(String),
) {
    let adopted_checksum = fs::read_to_string(checksum_record).unwrap_or_default();

    for entry in fs::read_dir(partition).into_iter().flatten().flatten() {
        if !is_boot_file_name(&entry.file_name().to_string_lossy()) {
            continue;
        }
        let path = entry.path();
        let Ok(content) = fs::read(&path) else { continue };

        let reason = if adopted_checksum.starts_with(&hex::encode(Sha256::digest(&content))) {
            let Err(error) = env.disk.remove(&path).and_then(|()| env.disk.sync_dir(partition))
            else {
                report(format!("deleted {}", path.display()));
                continue;
            };
            format!("it cannot be deleted ({error})")
        } else if config::read_unnamed_layer(&content).0.assignments.is_empty() {
            continue;
        } else {
            "this board has not adopted it".to_owned()
        };
        report(format!(
            "kept {}, because {reason}; it may hold the token, and the next boot may apply it",
            path.display()
        ));
    }
}

/// Returns whether `k3s-server-adopt` accepts this name, with the endings that editors add.
fn is_boot_file_name(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '_', ' '], "");
    let mut parts = name.split('.');
    parts.next() == Some("k3sserver")
        && parts.all(|ending| ["yaml", "yml", "txt"].contains(&ending))
}

/// Returns the entries of `db-dir` that the daemon's user owns. A disk or share that is mounted
/// there may hold the only backups, so it stays.
fn datastore_files(db_dir: &Path, report: &mut dyn FnMut(String)) -> Vec<PathBuf> {
    let daemon =
        User::from_name(grant::SERVICE_ACCOUNT).ok().flatten().map(|user| user.uid.as_raw());
    let mounts = k3s_server_base::hardware::host_mounts();
    let entries = fs::read_dir(disks::resolve(db_dir)).into_iter().flatten().flatten();

    let mut deletable = Vec::new();
    for path in entries.map(|entry| entry.path()) {
        let is_daemons = path.symlink_metadata().is_ok_and(|found| Some(found.uid()) == daemon);
        let has_mount = mounts.iter().any(|mount| mount.point.starts_with(&path));
        if is_daemons && !has_mount {
            deletable.push(path);
        } else {
            report(format!("kept {}", path.display()));
        }
    }
    deletable
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;

    use super::*;

    #[test]
    fn only_the_adopted_boot_file_is_deleted_and_another_with_settings_is_named() {
        const ADOPTED: &str = "token: of-this-cluster\n";
        let dir = tempfile::tempdir().unwrap();
        let record = dir.path().join(".adopted");
        fs::write(&record, format!("{}  -\n", hex::encode(Sha256::digest(ADOPTED)))).unwrap();

        for (name, content, stays, is_named) in [
            ("k3s-server.yaml", ADOPTED, false, true),
            ("K3s_server.yaml.txt", ADOPTED, false, true),
            ("k3s-server.yaml", "token: of-the-next-cluster\n", true, true),
            ("k3s-server.yaml", "#token: CHANGE-ME\n", true, false),
            ("my-copy.yaml", ADOPTED, true, false),
        ] {
            let file = dir.path().join(name);
            fs::write(&file, content).unwrap();
            let mut output = String::new();

            delete_adopted_file(&host::env(), dir.path(), &record, &mut |line| output += &line);

            assert_eq!(
                (file.exists(), output.contains(name)),
                (stays, is_named),
                "{name}: {output}"
            );
        }
    }
}
