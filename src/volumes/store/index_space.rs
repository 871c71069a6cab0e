//! Keeps a file's worth of space for an index, so that even a card without a free block can be
//! pruned. restic writes the new index before it deletes any data.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::FallocateFlags;

use crate::model::card_space::CardSpace;
use k3s_server_base::env::{Open, host};

/// The name of the file in the store's directory. No volume can have this name.
const FILE: &str = "INDEX-SPACE";

/// The bounds of its size. restic keeps each index file below 8 MiB.
const BYTES_MIN: u64 = 64 << 10;
const BYTES_MAX: u64 = 32 << 20;

/// Creates the file unless it exists, or the card cannot spare its space. It writes no data.
pub(super) fn reserve(top: &Path, space: CardSpace) -> io::Result<()> {
    let path = top.join(FILE);
    let bytes = (space.capacity / 1_000).clamp(BYTES_MIN, BYTES_MAX);
    let exists = fs::metadata(&path).is_ok_and(|found| found.len() >= bytes / 2);
    if exists || space.copies == 0 || space.free < 2 * bytes {
        return Ok(());
    }

    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)?)
}

/// Makes a pack that is being deleted the next such file, if the card has no space for another.
pub(super) fn replace_with(top: &Path, pack: &Path) -> io::Result<()> {
    let reserved = top.join(FILE);
    if reserved.exists() || rustix::fs::statvfs(top)?.f_bavail > 0 {
        return Ok(());
    }

    let disk = host::env().disk;
    disk.rename(pack, &reserved)?;
    disk.sync_dir(pack.parent().unwrap_or(top))
}

/// Durably turns the file into an index at `path`. The content goes into the blocks that the file
/// has, because root's processes would take any that were freed first.
pub(super) async fn write(top: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let reserved = top.join(FILE);
    let disk = host::env().disk;
    let file = disk.open(&reserved, Open::Write)?;
    file.write_at(content, 0)?;
    file.set_len(content.len() as u64)?;
    file.sync().await?;

    disk.rename(&reserved, path)?;
    disk.sync_dir(path.parent().unwrap_or(top))?;
    // After a power cut, the next reservation must not find the index under the old name.
    disk.sync_dir(top)
}
