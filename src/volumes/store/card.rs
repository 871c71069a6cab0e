//! Measures the repositories on this server's card, and admits new data within their limit.
//!
//! The size of a repository is remembered until it changes, so that a write does not walk over all
//! files. All methods block.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::model::card_space::{CardSpace, RESERVE_PERCENT};
use crate::model::failure::{Context as _, Result, VolumeFailureKind};
use crate::model::{repository_names, store_location};
use k3s_server_base::formatting::size;

/// The unit in which a file or a new directory takes space.
const BLOCK: u64 = 4096;

/// The directory of the repositories on this server's card.
pub(super) struct CardDirectory {
    pub(super) path: PathBuf,
    /// The space that each repository takes, by the name of its directory.
    sizes: Mutex<BTreeMap<String, u64>>,
}

/// Returns the space that a tree takes. A part that cannot be read must not keep the card from its
/// other repositories, and the reserve still limits the writes.
fn disk_usage(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    // Some file systems count a file's blocks only after they have written them.
    let own = (metadata.blocks() * 512).max(metadata.len());
    if !metadata.is_dir() {
        return own;
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_usage(&entry.path())).sum::<u64>()
}

impl CardDirectory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, sizes: Mutex::default() }
    }

    fn sizes(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.sizes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the card's space, and what each repository takes by the name of its directory.
    fn measure_directories(&self) -> Result<(CardSpace, BTreeMap<String, u64>)> {
        let action = format!("measure {}", self.path.display());
        let names = store_location::directories_in(&self.path).cannot(&action)?;

        let mut sizes = self.sizes();
        let known = std::mem::take(&mut *sizes);
        for name in names {
            let size = known.get(&name).copied();
            let size = size.unwrap_or_else(|| disk_usage(&self.path.join(&name)));
            sizes.insert(name, size);
        }

        let found = rustix::fs::statvfs(&self.path).cannot(action)?;
        let space = CardSpace {
            capacity: found.f_blocks * found.f_frsize,
            free: found.f_bavail * found.f_frsize,
            copies: sizes.values().sum(),
        };
        Ok((space, sizes.clone()))
    }

    pub(super) fn space(&self) -> Result<CardSpace> {
        Ok(self.measure_directories()?.0)
    }

    /// Returns the card's space, and what each repository takes by its name.
    pub(super) fn measure(&self) -> Result<(CardSpace, BTreeMap<String, u64>)> {
        let (space, sizes) = self.measure_directories()?;
        let successors = Vec::from_iter(
            sizes.keys().filter(|it| repository_names::volume_of_earlier(it).is_some()).cloned(),
        );
        let named =
            sizes.iter().map(|(it, size)| (repository_names::name_of(it, &successors), *size));
        Ok((space, named.collect()))
    }

    /// Counts a pack of a backup for the repository in a directory, or fails if it does not fit.
    pub(super) fn admit(&self, directory: &str, bytes: u64) -> Result<()> {
        let space = self.space()?;
        let added = bytes.next_multiple_of(BLOCK) + BLOCK;
        if added <= space.usable() {
            *self.sizes().entry(directory.to_owned()).or_default() += added;
            return Ok(());
        }

        let path = self.path.display();
        let message = if space.lacking_in_limit(added) > 0 {
            format!("the copies in {path} may take {}", size(space.limit()))
        } else {
            format!("{path} must keep {RESERVE_PERCENT} % free")
        };
        Err(VolumeFailureKind::Full.because(message))
    }

    /// Has the repository in a directory measured again.
    pub(super) fn forget_size(&self, directory: &str) {
        self.sizes().remove(directory);
    }
}
