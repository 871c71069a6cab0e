//! Removes a K3s that [`install`](super::install) has installed, with its unpacked files and
//! images.
//!
//! # Invariants
//!
//! - Only files that K3s recreates are deleted. Its keys, the operator's manifests and image
//!   archives, and the datastore stay, so `k3s install` restores the board.
//! - A directory that has a mount below it is never deleted, because that mount may be a volume.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::place::BinaryLocation;
use super::{InstallError, LINKS, RECORD, REQUESTED, lock, was_upgraded_in_place};
use crate::service::program;
use k3s_server_base::env::Env;
use k3s_server_host::systemctl;

const STOP_PODS: &str = "/usr/libexec/k3s-server-stop-pods";

/// Returns the directories of the volumes that K3s' `local-path` provisioner has created on this
/// board.
pub fn volumes(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("storage")).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| entry.path()).collect();
    found.retain(|path| {
        path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"pvc-"))
    });
    found.sort();
    found
}

/// Checks that K3s was installed here.
pub fn check(env: &Env) -> Result<(), InstallError> {
    let program = program::path();
    let location = BinaryLocation { env, program: &program, record: Path::new(RECORD) };
    match location.installed()? {
        Some(checksum) if !location.is_ours(&checksum)? && !was_upgraded_in_place(&location)? => {
            Err(InstallError::NotOurs(program))
        }
        // The record is deleted after the binary, so an interrupted run can be repeated.
        Some(_) => Ok(()),
        None if Path::new(RECORD).exists() => Ok(()),
        None => Err(InstallError::NotInstalled),
    }
}

/// Stops K3s and its pods, deletes K3s and these volumes, and reports each step.
pub fn uninstall(
    env: &Env,
    data_dir: &Path,
    volumes: &[PathBuf],
    report: &mut dyn FnMut(String),
) -> Result<(), InstallError> {
    let _lock = lock(env)?;
    if systemctl::is_booted() {
        stop_pods().map_err(InstallError::at(Path::new(STOP_PODS)))?;
    }
    let of_k3s = ["data", "agent/containerd"].map(|below| data_dir.join(below));
    let of_pods = ["/var/lib/kubelet", "/var/lib/cni/flannel", "/var/lib/cni/networks/cbr0"];
    for path in of_k3s.iter().chain(&of_pods.map(PathBuf::from)).chain(volumes) {
        if path.exists() {
            delete(path).map_err(InstallError::at(path))?;
            report(format!("deleted {}", path.display()));
        }
    }
    let program = program::path();
    let links = LINKS.map(|name| program.with_file_name(name)).into_iter();
    let is_ours = |link: &PathBuf| fs::read_link(link).is_ok_and(|to| program.ends_with(to));
    for path in links.filter(is_ours).chain([program.clone(), REQUESTED.into(), RECORD.into()]) {
        k3s_server_base::env::small_file::withdraw(&path).map_err(InstallError::at(&path))?;
    }
    report(format!("deleted {}", program.display()));
    Ok(())
}

fn stop_pods() -> io::Result<()> {
    let status = Command::new(STOP_PODS).arg("for-good").status()?;
    status.success().ok_or_else(|| io::Error::other(status.to_string()))
}

/// Deletes a directory. If the directory is itself a mount point, it is only emptied.
pub(super) fn delete(path: &Path) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    if let Some(point) = mounted_below(&fs::read_to_string("/proc/self/mounts")?, &path) {
        return Err(io::Error::other(format!("{point} is still mounted; reboot, and try again")));
    }
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        removed => removed,
    }
}

fn mounted_below(mounts: &str, path: &Path) -> Option<String> {
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    let mut points = points.map(|point| point.replace("\\040", " "));
    points.find(|point| Path::new(point).starts_with(path) && Path::new(point) != path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_that_is_still_mounted_is_found() {
        let mounts =
            "/dev/sda1 /srv/my\\040k3s ext4 rw 0 0\n/dev/sda1 /srv/my\\040k3s/a/b ext4 rw 0 0\n";
        let below = |path| mounted_below(mounts, Path::new(path));
        assert_eq!(below("/srv/my k3s").as_deref(), Some("/srv/my k3s/a/b"));
        assert_eq!((below("/srv/my k3s/a/b"), below("/srv/my")), (None, None));
    }
}
