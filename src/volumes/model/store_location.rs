//! Chooses the directory of a server's repositories.
//!
//! The copies follow a `data-dir` that is on another disk than the system, unless the default
//! directory already has some. Root creates the directory on that disk, because the store cannot.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use crate::model::failure::{Context as _, Result, VolumeFailure};
use k3s_server_base::env::host;
use k3s_server_k3s::storage::disks::{self, VOLUME_COPIES_DIRECTORY};

/// Returns the directory for the repositories on the disk of a `data-dir`.
pub fn in_data_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(VOLUME_COPIES_DIRECTORY)
}

/// Returns the names of the directories in a store's directory.
pub fn directories_in(top: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(top)? {
        let entry = entry?;
        if entry.path().is_dir() && entry.file_name() != "lost+found" {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

fn has_repositories(top: &Path) -> Result<bool> {
    match directories_in(top) {
        Ok(names) => Ok(!names.is_empty()),
        // The store's sandbox hides some places, and it can never have used those.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Ok(false)
        }
        Err(error) => Err(error).cannot(format!("list {}", top.display())),
    }
}

/// Returns the directory that the store of `server` uses. Fails while the disk that may hold the
/// repositories is not mounted, because new ones on the card would hide them for good.
pub fn find(server: &str, default: &Path, data_dir: Option<&Path>) -> Result<PathBuf> {
    let Some(data_dir) = data_dir else { return Ok(default.to_owned()) };
    let on_disk = in_data_dir(data_dir);

    // An owner who moves the repositories deletes the old ones last.
    if has_repositories(&on_disk)? {
        return Ok(on_disk);
    }
    if has_repositories(default)? {
        return Ok(default.to_owned());
    }

    if let Some(missing) = disks::find_missing(&[data_dir]) {
        return Err(VolumeFailure::other(missing.to_string())
            .with_fix(format!("on {server}, {}", missing.fix())));
    }
    let is_usable = rustix::fs::access(&on_disk, rustix::fs::Access::WRITE_OK).is_ok();
    Ok(if is_usable { on_disk } else { default.to_owned() })
}

/// Creates the directory in a `data-dir` that is on another disk, for the owner of the default one.
/// A disk that is mounted at the default directory is the operator's choice for the copies.
pub fn prepare(default: &Path, data_dir: &Path) -> Result<()> {
    let on_disk = in_data_dir(data_dir);
    let action = format!("create {}", on_disk.display());
    let system = fs::metadata("/").cannot(&action)?;
    let owner = fs::metadata(default).cannot(&action)?;
    let Ok(disk) = fs::metadata(data_dir) else { return Ok(()) };

    let is_elsewhere = disk.dev() != system.dev() && disk.dev() != owner.dev();
    let has_own_disk = fs::metadata(default.join("..")).cannot(&action)?.dev() != owner.dev();
    if !is_elsewhere || has_own_disk || has_repositories(default)? {
        return Ok(());
    }

    DirBuilder::new().recursive(true).mode(0o700).create(&on_disk).cannot(&action)?;
    lchown(&on_disk, Some(owner.uid()), Some(owner.gid())).cannot(&action)?;
    host::env().disk.sync_dir(data_dir).cannot(&action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_repositories_stay_where_they_are_and_new_ones_follow_data_dir() {
        let top = tempfile::tempdir().unwrap();
        let default = top.path().join("default");
        let data_dir = top.path().join("ssd");
        let on_disk = in_data_dir(&data_dir);
        let after_creating = |path: &Path| {
            fs::create_dir_all(path).unwrap();
            find("pi-1", &default, Some(&data_dir)).unwrap()
        };

        assert_eq!(after_creating(&default), default);
        assert_eq!(after_creating(&data_dir), default);
        assert_eq!(after_creating(&on_disk), on_disk);
        assert_eq!(after_creating(&default.join("pvc-1")), default);
        assert_eq!(after_creating(&on_disk.join("pvc-1")), on_disk);
    }
}
