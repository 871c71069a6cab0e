//! Records which generations a volume's directory descends from.
//!
//! A directory may be backed up only if it descends from the newest generation. That rejects a card
//! or an image from before a restore, and a directory that an app has initialized again after the
//! old one was lost. Their copies would otherwise replace the good ones, one generation at a time.
//!
//! The record is `.k3s-server/VOLUME.json` beside the directory, where the app cannot reach it and
//! where it stays with the data if the disk is moved.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::failure::{Context as _, Result};
use crate::protocol::VolumeJob;
use crate::records::Generation;
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::client::block_on;

/// The number of ancestors that are kept.
const ANCESTORS_MAX: usize = 200;

/// The inode number and the birth time of a directory. Both survive a rename.
type DirectoryId = (u64, Option<SystemTime>);

/// The history of one directory.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lineage {
    directory: DirectoryId,
    /// The ids of the generations that the directory was copied to or restored after, oldest first.
    ancestors: Vec<String>,
    /// The request that restored the directory, with the summary of that restore.
    pub(super) restored_by: Option<(u64, String)>,
}

/// Returns the directory for the agent's own files beside a volume.
pub(super) fn state_directory(job: &VolumeJob) -> PathBuf {
    job.path.with_file_name(".k3s-server")
}

/// Creates the state directory and its parents. K3s gives its storage path the same mode.
pub(super) fn create_state_directory(job: &VolumeJob) -> Result<()> {
    let path = state_directory(job);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
    created.cannot(format!("create {}", path.display()))
}

fn file(job: &VolumeJob) -> PathBuf {
    state_directory(job).join(format!("{}.json", job.volume))
}

fn id_of(directory: &Path) -> std::io::Result<DirectoryId> {
    fs::symlink_metadata(directory).map(|metadata| (metadata.ino(), metadata.created().ok()))
}

impl Lineage {
    /// Returns the history of the directory that is at the volume's path now; an empty one if the
    /// record is missing or describes another directory.
    pub(super) fn read(job: &VolumeJob) -> Self {
        let stored = fs::read(file(job)).ok();
        let stored = stored.and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        stored.filter(|it| id_of(&job.path).is_ok_and(|id| id == it.directory)).unwrap_or_default()
    }

    /// Returns the newest of these generations unless the directory descends from it.
    pub(super) fn lacks<'a>(&self, known: &'a [Generation]) -> Option<&'a Generation> {
        let newest = known.iter().max_by_key(|generation| generation.number)?;
        let mut tied = known.iter().filter(|generation| generation.number == newest.number);
        (!tied.any(|generation| self.ancestors.contains(&generation.id))).then_some(newest)
    }

    /// Adds ancestors, and stores the history durably as that of `directory`.
    pub(super) fn write(
        mut self,
        job: &VolumeJob,
        directory: &Path,
        added: &[Generation],
    ) -> Result<()> {
        let mut added: Vec<_> = added.iter().collect();
        added.sort_by_key(|generation| generation.number);
        self.ancestors.extend(added.iter().map(|generation| generation.id.clone()));
        self.ancestors.drain(..self.ancestors.len().saturating_sub(ANCESTORS_MAX));
        create_state_directory(job)?;
        let (path, env) = (file(job), host::env());
        let action = format!("write {}", path.display());
        self.directory = id_of(directory).cannot(&action)?;
        let bytes = serde_json::to_vec(&self).cannot(&action)?;
        block_on(small_file::replace(&env, &path, &bytes)).flatten().cannot(action)
    }
}
