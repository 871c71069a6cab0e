//! Reads the files of keys and certificates, and replaces them atomically.
//!
//! A file is written under a temporary name, synced and renamed, and then its directory is synced.
//! A power cut leaves at most a temporary file, which the next start removes.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use k3s_server_base::env::Disk;

use super::PkiError;
use k3s_server_base::env::small_file;

/// The extensions of temporary files, as used by this release and by older ones.
const UNFINISHED: [&str; 2] = ["new", "tmp"];

fn failed(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> PkiError {
    let path = path.to_owned();
    move |source| PkiError::Io { path, doing, source }
}

/// Creates the directory, and removes the temporary files of interrupted writes.
pub(super) fn prepare(disk: &dyn Disk, dir: &Path) -> Result<(), PkiError> {
    disk.create_dir_all(dir).map_err(failed(dir, "created"))?;
    for path in disk.list(dir).map_err(failed(dir, "listed"))? {
        if UNFINISHED.iter().any(|end| path.extension() == Some(OsStr::new(end))) {
            // The listed paths may or may not include the directory.
            let path = dir.join(path.file_name().unwrap_or_default());
            disk.remove(&path).map_err(failed(&path, "removed"))?;
        }
    }
    Ok(())
}

/// Replaces the file at `path` atomically and durably.
pub(super) async fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<(), PkiError> {
    small_file::replace_with(disk, path, bytes, |_| Ok(())).await.map_err(failed(path, "written"))
}

/// Removes a file if it exists. The removal is durable after [`sync`].
pub(super) fn remove(disk: &dyn Disk, path: &Path) -> Result<(), PkiError> {
    if disk.exists(path).map_err(failed(path, "looked up"))? {
        disk.remove(path).map_err(failed(path, "removed"))?;
    }
    Ok(())
}

/// Makes the directory's entries durable.
pub(super) fn sync(disk: &dyn Disk, dir: &Path) -> Result<(), PkiError> {
    disk.sync_dir(dir).map_err(failed(dir, "synced to disk"))
}

/// Reads a file. Returns `None` if it does not exist.
pub(super) fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, PkiError> {
    small_file::read(disk, path).map_err(failed(path, "read"))
}

/// Reads a private key file, and fails if any user but the owner has access to it.
pub(super) fn read_secret(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, PkiError> {
    let Some(bytes) = read(disk, path)? else { return Ok(None) };
    match disk.mode(path).map_err(failed(path, "looked up"))? {
        Some(mode) if mode & 0o077 != 0 => {
            Err(PkiError::PermissionsTooOpen { path: path.to_owned(), mode })
        }
        Some(_) | None => Ok(Some(bytes)),
    }
}
