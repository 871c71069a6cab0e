//! Moves the state of containerd or of the kubelet into a directory `quarantine-N` beside it, which
//! is on the same file system wherever the operator has mounted or linked that state.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::directories::{CONTAINERD_LOG, of_containerd};
use k3s_server_base::env::Disk;

const PREFIX: &str = "quarantine-";

/// The name of a quarantine directory until all files are in it. containerd must not start with a
/// part of its state, so the next start of K3s finishes an interrupted move.
const UNFINISHED: &str = "quarantine-unfinished";

/// The directory in which the network plugin records the address of each sandbox.
const POD_ADDRESSES: &str = "/var/lib/cni/networks";

/// containerd's records of the containers that have run since the boot.
const CONTAINER_BUNDLES: &str = "/run/k3s/containerd";

/// Moves the selected entries of a directory. Returns their new directory, if there were any.
fn move_entries(
    disk: &dyn Disk,
    directory: &Path,
    is_moved: fn(&str) -> bool,
) -> io::Result<Option<PathBuf>> {
    let unfinished = directory.join(UNFINISHED);
    let names: Vec<_> = names_in(directory).filter(|name| is_moved(name)).collect();
    if names.is_empty() && !unfinished.exists() {
        return Ok(None);
    }
    disk.create_dir_all(&unfinished)?;
    disk.sync_dir(directory)?;
    for name in names {
        disk.rename(&directory.join(&name), &unfinished.join(&name))?;
    }
    disk.sync_dir(&unfinished)?;
    let numbers =
        names_in(directory).filter_map(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok());
    let finished =
        directory.join(format!("{PREFIX}{}", numbers.max().unwrap_or(0).saturating_add(1)));
    disk.rename(&unfinished, &finished)?;
    disk.sync_dir(directory)?;
    Ok(Some(finished))
}

fn names_in(directory: &Path) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn is_of_containerd(name: &str) -> bool {
    name.starts_with("io.containerd.") || name == CONTAINERD_LOG
}

/// Quarantines containerd's databases together with the images and snapshots that they describe.
/// K3s and all containers must be stopped.
pub fn containerd(disk: &dyn Disk, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    // With these records, the addresses of the forgotten sandboxes would never be released.
    move_entries(disk, Path::new(POD_ADDRESSES), |name| name == "cbr0")?;
    move_entries(disk, Path::new(CONTAINER_BUNDLES), is_of_containerd)?;
    // K3s does not import the archives again that this optional file lists.
    let imported = data_dir.join("agent/images/.cache.json");
    if imported.exists() {
        fs::write(imported, "")?;
    }
    move_entries(disk, &of_containerd(data_dir), is_of_containerd)
}

/// Finishes a call of [`containerd`] that a power cut has interrupted. K3s must not be running.
pub fn finish_interrupted(disk: &dyn Disk, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let directory = of_containerd(data_dir);
    if !directory.join(UNFINISHED).exists() {
        return Ok(None);
    }
    move_entries(disk, &directory, is_of_containerd)
}

/// Quarantines the kubelet's checkpoints, such as `cpu_manager_state`. K3s must be stopped.
pub fn kubelet(disk: &dyn Disk, directory: &Path) -> io::Result<Option<PathBuf>> {
    move_entries(disk, directory, |name| name.ends_with("_state"))
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;

    use super::*;

    #[test]
    fn move_that_was_interrupted_at_any_entry_is_finished_once() {
        let state =
            ["io.containerd.metadata.v1.bolt", "io.containerd.content.v1.content", CONTAINERD_LOG];
        let disk = host::env().disk;
        for moved in 0..=state.len() {
            let data_dir = tempfile::tempdir().unwrap();
            let root = of_containerd(data_dir.path());
            let done = state[..moved].iter().map(|name| root.join(UNFINISHED).join(name));
            let others = state[moved..].iter().chain(&[UNFINISHED, "quarantine-1", "storage"]);
            done.chain(others.map(|name| root.join(name)))
                .for_each(|path| fs::create_dir_all(path).unwrap());

            let finished = finish_interrupted(&*disk, data_dir.path()).unwrap().unwrap();

            assert_eq!(finished, root.join("quarantine-2"));
            assert!(state.iter().all(|name| finished.join(name).exists()));
            assert!(root.join("storage").exists());
            fs::create_dir(root.join(state[0])).unwrap();
            assert_eq!(finish_interrupted(&*disk, data_dir.path()).unwrap(), None);
        }
    }
}
