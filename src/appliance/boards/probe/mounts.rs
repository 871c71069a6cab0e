//! Assigns the requested directories to the mounts that hold them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::files::{FileSystemUse, ProbeRequest};
use k3s_server_base::hardware::Mount;
use k3s_server_k3s::storage::disks;

/// The types that are never written, and the placeholder of an automount that is not in use.
const NOT_CHECKED: [&str; 4] = ["squashfs", "erofs", "iso9660", "autofs"];

/// The directories outside `data-dir` without which K3s starts no pod.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/etc/rancher", "/var/log/pods", "/var/lib/cni", "/run/k3s"];

/// A mount with at least one requested directory.
#[derive(Clone, Debug, Default)]
pub(super) struct UsedMount {
    pub(super) mount: Mount,
    pub(super) usage: FileSystemUse,
    /// Whether K3s or the datastore writes to it all the time, so that its disk never sleeps.
    pub(super) is_always_active: bool,
}

/// Returns whether the operator mounts a file system read-only on purpose, such as a disk of films.
fn is_declared_read_only(fstab: &str, point: &Path) -> bool {
    disks::fstab_entries(fstab).any(|(its, options)| its == point && options.contains(&"ro"))
}

/// Returns the mounts to check.
pub(super) fn used(request: &ProbeRequest, mounts: &[Mount], fstab: &str) -> Vec<UsedMount> {
    let mut table = MountTable { mounts, used: BTreeMap::new() };

    if let Some(used) = table.add(&request.datastore) {
        used.usage.has_datastore = true;
        used.is_always_active = true;
    }

    let k3s = &request.k3s;
    let k3s_directories = [k3s.data_dir.clone(), k3s.containerd(), k3s.kubelet.clone()];
    for directory in k3s_directories.into_iter().chain(SYSTEM_DIRECTORIES.map(PathBuf::from)) {
        if let Some(used) = table.add(&directory) {
            used.is_always_active = true;
        }
    }

    table.add(&request.storage);
    for volumes in &request.volumes {
        if let Some(used) = table.add(&volumes.path) {
            used.usage.first_volume.get_or_insert_with(|| volumes.name.clone());
            used.usage.volume_count += volumes.count;
        }
    }

    table.used.into_values().filter(|used| should_be_writable(&used.mount, fstab)).collect()
}

fn should_be_writable(mount: &Mount, fstab: &str) -> bool {
    !NOT_CHECKED.contains(&&*mount.kind) && !is_declared_read_only(fstab, &mount.point)
}

/// The host's mounts, and those of them that are used, by mount point.
struct MountTable<'a> {
    mounts: &'a [Mount],
    used: BTreeMap<&'a Path, UsedMount>,
}

impl MountTable<'_> {
    /// Assigns `directory` to the mount that holds it, and returns that mount.
    fn add(&mut self, directory: &Path) -> Option<&mut UsedMount> {
        let directory = disks::resolve_local(self.mounts, directory);
        let mount = disks::mount_of(self.mounts, &directory)?;

        let used = self.used.entry(&mount.point).or_default();
        used.mount.clone_from(mount);
        used.usage.point.clone_from(&mount.point);
        used.usage.directories.push(directory);
        Some(used)
    }
}

#[cfg(test)]
mod tests {
    use super::super::files::VolumeDirectories;
    use super::*;
    use k3s_server_k3s::repair::runtime_state::StateDirectories;

    #[test]
    fn links_are_followed_and_backup_disks_and_read_only_disks_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("storage");
        std::os::unix::fs::symlink("/mnt/nas/storage", &link).unwrap();
        let mounts =
            [("/", "ext4"), ("/mnt/nas", "nfs4"), ("/mnt/backup", "ext4"), ("/mnt/films", "ext4")];
        let mounts = mounts.map(|(point, kind)| Mount {
            point: point.into(),
            kind: kind.into(),
            ..Mount::default()
        });
        let volume = |path| VolumeDirectories { path, name: "a/b".into(), count: 2 };
        let request = ProbeRequest {
            datastore: "/db".into(),
            k3s: StateDirectories {
                data_dir: "/k3s".into(),
                kubelet: "/kubelet".into(),
                log: None,
                is_worker: false,
            },
            volumes: vec![volume(link.join("pvc-1")), volume("/mnt/films".into())],
            storage: link,
        };
        let fstab = "/dev/a / ext4 errors=remount-ro 0 1\n/dev/b /mnt/films ext4 nofail,ro 0 2\n";

        let found = used(&request, &mounts, fstab);

        let found: Vec<_> = found
            .iter()
            .map(|it| {
                (it.usage.point.to_str().unwrap(), it.usage.volume_count, it.is_always_active)
            })
            .collect();
        assert_eq!(found, [("/", 0, true), ("/mnt/nas", 2, false)]);
    }
}
