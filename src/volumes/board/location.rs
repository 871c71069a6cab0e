//! Checks that a job's path can be the directory of a volume, before root reads or replaces it.
//!
//! Storage paths cannot be listed: each storage class and each node may have its own, and so may a
//! hand-made volume. The directories of the system are refused instead.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use crate::model::failure::{Result, VolumeFailure};
use crate::model::protocol::VolumeJob;
use k3s_server_base::fix_steps;
use k3s_server_base::layout::{BACKUPS, DAMAGED_LOG, FORMER, LOG, QUARANTINE, RESTORING, TLS};
use k3s_server_k3s::storage::disks;

/// The directories that hold the system, its keys, or the copies. None is inside a volume.
const PROTECTED: [&str; 21] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/root/.ssh",
    "/run",
    "/sbin",
    "/sys",
    "/usr/bin",
    "/usr/lib",
    "/usr/local/bin",
    "/usr/local/sbin",
    "/usr/sbin",
    "/var/lib/dpkg",
    "/var/lib/k3s-server",
    k3s_server_base::state_dir::VOLUMES,
    "/var/lib/rancher/k3s/agent",
    "/var/lib/rancher/k3s/data",
    "/var/lib/rancher/k3s/server",
];

/// The directories that hold those of other users or disks. A volume may only be below one.
const PARENTS: [&str; 5] = ["/home", "/media", "/mnt", "/opt", "/tmp"];

/// The directories in K3s' `data-dir` that hold its keys, its programs, and the copies.
const OF_K3S: [&str; 4] = ["agent", "data", "server", disks::VOLUME_COPIES_DIRECTORY];

/// This board's directories, which stay the same for as long as the agent runs.
static CONFIGURED: OnceLock<DataDirectories> = OnceLock::new();

/// A board's `db-dir` and `data-dir`, without links. Either may be the root of a disk that also
/// holds volumes, so only the entries of the datastore and of K3s are refused.
struct DataDirectories {
    db_dir: PathBuf,
    data_dir: PathBuf,
}

impl DataDirectories {
    fn new(db_dir: &Path, data_dir: &Path) -> Self {
        Self { db_dir: disks::resolve(db_dir), data_dir: disks::resolve(data_dir) }
    }

    fn protects(&self, path: &Path) -> bool {
        if self.db_dir.starts_with(path)
            || OF_K3S.iter().any(|name| overlap(path, &self.data_dir.join(name)))
        {
            return true;
        }

        let Ok(inside) = path.strip_prefix(&self.db_dir) else { return false };
        let entry = inside.iter().next().unwrap_or_default().to_string_lossy();
        [TLS, LOG, BACKUPS, RESTORING].contains(&&*entry)
            || [QUARANTINE, FORMER, DAMAGED_LOG].iter().any(|prefix| entry.starts_with(prefix))
    }
}

/// Makes this process refuse the data in these directories too. They must come from root's
/// configuration, because the agent does not trust the daemon with them.
pub fn protect_data_directories(db_dir: &Path, data_dir: &Path) {
    CONFIGURED.get_or_init(|| DataDirectories::new(db_dir, data_dir));
}

/// Returns whether one of two directories is, or contains, the other.
fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Fails unless the path is absolute, normalized, outside of the system, and a directory or absent.
pub(super) fn check(path: &Path) -> Result<()> {
    let shown = path.display();
    let is_normal = path.is_absolute() && path.components().all(|it| it != Component::ParentDir);
    // A link in a parent, such as a storage path that leads to another disk, is followed.
    let resolved = path
        .ancestors()
        .skip(1)
        .find_map(|parent| Some(parent.canonicalize().ok()?.join(path.strip_prefix(parent).ok()?)));
    if !is_normal || is_protected(path) || resolved.is_some_and(|it| is_protected(&it)) {
        return Err(VolumeFailure::other(format!(
            "{shown} is not a directory below a storage path; give the volume a directory of its \
             own, or exclude it with the annotation k3s-server.io/backup=false"
        )));
    }
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_symlink() => {
            let target = path.canonicalize().or_else(|_| path.read_link()).unwrap_or_default();
            let quoted = |it: &Path| fix_steps::quoted(&it.to_string_lossy());
            let path = quoted(path);
            let target = quoted(&target);
            Err(VolumeFailure::other(format!(
                "its directory is a symbolic link; replace that by a bind mount with `V={path}; \
                 sudo rm \"$V\" && sudo mkdir \"$V\" && sudo mount --bind {target} \"$V\"`, and \
                 add the mount to /etc/fstab"
            )))
        }
        Ok(found) if !found.is_dir() => {
            Err(VolumeFailure::other(format!("{shown} is not a directory")))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn is_protected(path: &Path) -> bool {
    if CONFIGURED.get().is_some_and(|configured| configured.protects(path)) {
        return true;
    }

    // udisks mounts disks there.
    if path.parent().is_some_and(|parent| parent.starts_with("/run/media")) {
        return false;
    }
    PROTECTED.map(Path::new).iter().any(|it| overlap(path, it))
        || PARENTS.iter().any(|parent| path == Path::new(parent))
}

/// Returns whether the volume's directory is the top of a mount, a dataset or a subvolume.
pub(super) fn is_mount_point(job: &VolumeJob) -> bool {
    let Ok(own) = fs::metadata(&job.path) else { return false };
    let details = rustix::fs::statx(CWD, &job.path, AtFlags::empty(), StatxFlags::empty());
    fs::metadata(job.path.join("..")).is_ok_and(|parent| parent.dev() != own.dev())
        || details.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directories_of_the_system_are_refused_also_behind_a_link() {
        let dir = tempfile::tempdir().unwrap();
        symlink("/etc", dir.path().join("storage")).unwrap();
        let behind_link = dir.path().join("storage/pvc-1");
        for path in
            ["/", "/etc/ssh", "/var/lib", "/var/lib/k3s-server/tls", "/home", "/a/../etc", "a"]
                .map(Path::new)
                .into_iter()
                .chain([&*behind_link])
        {
            assert!(check(path).is_err(), "{}", path.display());
        }
        for path in ["/var/lib/rancher/k3s/storage/pvc-0", "/usr/local/storage/pvc-0", "/photos-0"]
        {
            assert_eq!(check(Path::new(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn moved_data_is_refused_and_volumes_on_the_same_disk_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path();
        fs::create_dir(top.join("ssd")).unwrap();
        symlink("ssd", top.join("link")).unwrap();

        protect_data_directories(&top.join("link"), &top.join("ssd/k3s"));

        for path in [
            "ssd",
            "ssd/tls",
            "link/former-1-2/tls",
            "ssd/k3s",
            "ssd/k3s/server",
            "ssd/k3s/data/bin",
        ] {
            assert!(check(&top.join(path)).is_err(), "{path}");
        }
        assert!(check(Path::new("/var/lib/rancher/k3s/data/current")).is_err());
        for path in ["ssd/wallabag", "ssd/k3s/storage/pvc-1"] {
            assert_eq!(check(&top.join(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn volume_that_is_a_link_is_refused_with_a_command_that_names_its_target() {
        let dir = tempfile::tempdir().unwrap();
        symlink("/mnt/absent/it's", dir.path().join("pvc-1")).unwrap();
        let failure = check(&dir.path().join("pvc-1")).unwrap_err();
        assert!(failure.message.contains(r"mount --bind '/mnt/absent/it'\''s'"), "{failure}");
    }
}
