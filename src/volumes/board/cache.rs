//! Keeps restic's cache of a repository in a bucket, whose provider bills downloads.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::ancestry;
use crate::board::instant::{self, FreeSpace};
use crate::model::failure::{Context as _, Result};
use crate::model::protocol::{SessionRequest, VolumeJob};
use crate::model::records::BackupTarget;

/// The share of a file system that must be free for a cache.
const CACHE_RESERVE_PERCENT: u64 = 15;

/// The place of restic's cache. Without one, restic makes a request for each directory.
pub(super) enum MetadataCache {
    /// Requests to a card or a disk cost less than a cache does.
    None,
    /// The memory of the sandbox, for one command.
    Memory,
    /// A directory beside the volume. It only receives what a backup adds.
    Directory(PathBuf),
}

impl MetadataCache {
    pub(super) fn of(job: &VolumeJob, request: &SessionRequest) -> Self {
        if request.target != BackupTarget::S3 {
            return Self::None;
        }
        if !request.writes {
            return Self::Memory;
        }
        Self::directory(job).map_or(Self::Memory, Self::Directory)
    }

    /// Returns the directory for this mount. restic does not sync its cache, so the one from before
    /// a power cut is removed.
    fn directory(job: &VolumeJob) -> Option<PathBuf> {
        let top = ancestry::state_directory(job).join("cache");
        let of_mount = top.join(instant::mount_identity(job.path.parent()?).ok()?);
        let own = of_mount.join(&job.volume);
        let has_space =
            FreeSpace::of(job.path.parent()?).ok()?.bytes_above(CACHE_RESERVE_PERCENT) > 0;
        if !has_space || !of_mount.exists() {
            instant::remove_tree(&top).ok()?;
        }
        if !has_space {
            return None;
        }

        DirBuilder::new().recursive(true).mode(0o700).create(&own).ok()?;
        Some(own)
    }

    /// Removes the cache after a failure, which it may have caused.
    pub(super) fn discard(&self) {
        if let Self::Directory(path) = self {
            drop(instant::remove_tree(path));
        }
    }

    /// Removes the cache if it hides damage: it has a file whose size differs from the one that
    /// `sizes` gives for its id.
    pub(super) fn discard_if_different(&self, sizes: &BTreeMap<String, u64>) -> Result<()> {
        let Self::Directory(top) = self else { return Ok(()) };
        let action = format!("check {}", top.display());
        if has_other_size(top, sizes).cannot(&action)? {
            instant::remove_tree(top)?;
            DirBuilder::new().mode(0o700).create(top).cannot(action)?;
        }
        Ok(())
    }
}

fn has_other_size(directory: &Path, sizes: &BTreeMap<String, u64>) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let is_different = if metadata.is_dir() {
            has_other_size(&entry.path(), sizes)?
        } else {
            let stored = sizes.get(&*entry.file_name().to_string_lossy());
            stored.is_some_and(|stored| *stored != metadata.len())
        };
        if is_different {
            return Ok(true);
        }
    }
    Ok(false)
}
