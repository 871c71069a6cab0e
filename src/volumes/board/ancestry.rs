//! Stores the history of each directory of a volume on this board.
//!
//! The file is `.k3s-server/VOLUME.json` beside the directories, where the app cannot reach it and
//! where it stays with the data if the disk is moved. An entry belongs to a directory by its inode
//! and birth time, so it follows a rename, and a directory that was created again has none.
//! If the file itself is a copy, as on a card that was cloned file by file, its latest entry
//! belongs to the directory at the volume's path.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use jiff::Timestamp;
use jiff::civil::DateTime;
use serde::{Deserialize, Serialize};

use super::location;
use crate::model::failure::{Context as _, Result};
use crate::model::history;
use crate::model::protocol::VolumeJob;
use crate::model::records::REPLACED;
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::client::block_on;

/// The start of the names of the agent's own entries, beside a volume and inside a mount point.
pub(super) const OWN_PREFIX: &str = ".k3s-server";

/// The format of the time at the end of a renamed directory's name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The inode number and the birth time of a directory. Both survive a rename.
type DirectoryId = (u64, Option<SystemTime>);

/// The history of one directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ancestry {
    pub(super) directory: DirectoryId,
    /// The ids of the states that the directory descends from, oldest first.
    pub(super) ancestors: Vec<String>,
    /// The request that restored the directory, with the summary of that restore.
    pub(super) restored_by: Option<(u64, String)>,
    /// The id of the generation that it was restored from, until its next backup.
    pub(super) restored_from: Option<String>,
    /// The fingerprint of its files in the last of those states; empty if that is not certain, and
    /// `None` in an entry of a release that took none.
    pub(super) fingerprint: Option<String>,
    /// The time of that state, in seconds since 1970.
    pub(super) time: i64,
    /// Whether a restore has replaced the directory.
    pub(super) is_rejected: bool,
    /// The exchange of its entries that has begun, if it is a mount point.
    pub(super) exchange: Option<Box<Exchange>>,
}

/// A replacement of the entries of a mount point, which takes more than one rename.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Exchange {
    /// The directory that receives the previous entries.
    pub(super) kept: PathBuf,
    /// The directory whose entries take their place, if any do.
    pub(super) source: Option<PathBuf>,
    /// Whether all previous entries are in `kept`.
    pub(super) is_cleared: bool,
    /// The history of the mount point afterwards.
    pub(super) result: Ancestry,
}

/// The content of the file. A file of an earlier release may have only the fields of `latest`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct AncestryFile {
    claim: String,
    volume: String,
    board: String,
    #[serde(flatten)]
    latest: Ancestry,
    others: Vec<Ancestry>,
}

impl AncestryFile {
    fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    fn entries(job: &VolumeJob) -> impl Iterator<Item = Ancestry> {
        let mut stored = Self::read(&file(job));
        // Only a copy that has kept its modification time is younger than that time.
        let is_copy =
            fs::metadata(file(job)).is_ok_and(|it| it.modified().ok() < it.created().ok());
        if is_copy && let Some(stored) = &mut stored {
            stored.latest.directory = id_of(&job.path).unwrap_or_default();
        }
        stored.into_iter().flat_map(|it| [it.latest].into_iter().chain(it.others))
    }
}

/// Returns the volumes that have a directory in a storage path, by their names. A directory is
/// known by its history, or by the name that local-path-provisioner gives it.
pub(super) fn volumes_in(storage: &Path) -> BTreeMap<String, VolumeJob> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let files: Vec<_> = entries(&storage.join(OWN_PREFIX))
        .filter_map(|it| AncestryFile::read(&it.path()))
        .collect();
    let found = entries(storage).filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        if !entry.file_type().ok()?.is_dir() {
            return None;
        }

        let name = name.split(REPLACED).next()?;
        // The inode number comes first, because it needs no access to a mount that may hang.
        let has_it = |file: &&AncestryFile| {
            file.latest.directory.0 == entry.ino()
                && Some(file.latest.directory) == id_of(&entry.path()).ok()
        };
        let (volume, claim) = match Vec::from_iter(name.split('_'))[..] {
            [volume, namespace, claim] if volume.starts_with("pvc-") => {
                (volume.to_owned(), format!("{namespace}/{claim}"))
            }
            _ => files.iter().find(has_it).map(|it| (it.volume.clone(), it.claim.clone()))?,
        };
        Some((
            volume.clone(),
            VolumeJob {
                volume,
                claim,
                path: storage.join(name),
                is_unused: true,
                ..VolumeJob::default()
            },
        ))
    });
    found.collect()
}

/// Returns the directory for the agent's own files beside a volume.
pub(super) fn state_directory(job: &VolumeJob) -> PathBuf {
    job.path.with_file_name(OWN_PREFIX)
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

/// Returns the id by which other boards recognize a directory.
pub(super) fn identity(directory: &Path) -> String {
    let (inode, born) = id_of(directory).unwrap_or_default();
    let born = born.and_then(|born| born.duration_since(SystemTime::UNIX_EPOCH).ok());
    history::id_of(&format!("{inode} {}", born.unwrap_or_default().as_nanos()))
}

/// Returns the end of the name of a directory that is renamed at this time.
pub(super) fn time_in_name(seconds: i64) -> String {
    Timestamp::from_second(seconds).unwrap_or_default().strftime(TIME_FORMAT).to_string()
}

/// Returns whether a name consists of a prefix and the result of [`time_in_name`].
fn is_renamed(name: &OsStr, prefix: &str) -> bool {
    let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(prefix)) else { return false };
    DateTime::strptime(TIME_FORMAT, rest)
        .is_ok_and(|it| it.strftime(TIME_FORMAT).to_string() == rest)
}

/// Returns the renamed directories of a volume, the latest first. They are beside it, or inside it
/// if it is a mount point. An app may have made any other name, which is therefore ignored.
pub(super) fn renamed(job: &VolumeJob) -> Vec<PathBuf> {
    let name = job.path.file_name().unwrap_or_default().to_string_lossy();
    let mut places = vec![(job.path.with_file_name(""), &*name)];
    if location::is_mount_point(job) {
        places.push((job.path.clone(), OWN_PREFIX));
    }

    let mut found = Vec::new();
    for (parent, name) in places {
        let prefix = format!("{name}{REPLACED}");
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        let named = entries.filter(|it| is_renamed(&it.file_name(), &prefix));
        found.extend(
            named.filter(|it| it.file_type().is_ok_and(|it| it.is_dir())).map(|it| it.path()),
        );
    }
    found.sort_by(|a, b| b.cmp(a));
    found
}

impl Ancestry {
    /// Returns the history of the directory that is at a path now; an empty one if it has none.
    pub(super) fn read(job: &VolumeJob, directory: &Path) -> Self {
        let id = id_of(directory).ok();
        AncestryFile::entries(job).find(|it| Some(it.directory) == id).unwrap_or_default()
    }

    /// Returns the history of a directory that has just reached the last of these states.
    pub(super) fn new(job: &VolumeJob, ancestors: Vec<String>, fingerprint: String) -> Self {
        Self { ancestors, fingerprint: Some(fingerprint), time: job.time, ..Self::default() }
    }
}

/// Stores the histories of some directories durably and atomically, and keeps those of the others
/// that still exist. The first is the one that is, or is about to be, at the volume's path.
pub(super) fn write(job: &VolumeJob, changed: Vec<(&Path, Ancestry)>) -> Result<()> {
    create_state_directory(job)?;
    let path = file(job);
    let mut entries = Vec::new();
    let action = format!("write {}", path.display());
    for (directory, ancestry) in changed {
        entries.push(Ancestry { directory: id_of(directory).cannot(&action)?, ..ancestry });
    }
    let existing = renamed(job).into_iter().chain([job.path.clone()]);
    let mut unchanged: Vec<_> = existing.filter_map(|it| id_of(&it).ok()).collect();
    unchanged.retain(|id| entries.iter().all(|entry| entry.directory != *id));
    entries.extend(AncestryFile::entries(job).filter(|it| unchanged.contains(&it.directory)));
    let mut entries = entries.into_iter();
    let content = AncestryFile {
        claim: job.claim.clone(),
        volume: job.volume.clone(),
        board: job.node.clone(),
        latest: entries.next().unwrap_or_default(),
        others: entries.collect(),
    };
    let bytes = serde_json::to_vec(&content).cannot(&action)?;
    block_on(small_file::replace(&host::env(), &path, &bytes)).flatten().cannot(action)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn only_a_name_that_ends_in_a_time_is_that_of_a_renamed_directory() {
        let is_accepted = |rest: &[u8]| {
            is_renamed(OsStr::from_bytes(&[b"data.replaced-", rest].concat()), "data.replaced-")
        };

        assert!(is_accepted(time_in_name(1_800_000_000).as_bytes()));
        assert!(is_accepted(b"19700101T000000Z"));
        for rest in [&b""[..], b"old", b"caf\xe9", b"20270115T080000Z\xe9", b"20271315T080000Z"] {
            assert!(!is_accepted(rest), "{}", rest.escape_ascii());
        }
    }
}
