//! Finds and describes the directories of a volume on this board. It changes nothing.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use sha2::{Digest as _, Sha256};

use super::ancestry::{self, Ancestry, OWN_PREFIX};
use super::{encryption, location};
use crate::board::instant::FreeSpace;
use crate::model::failure::{Result, VolumeFailure};
use crate::model::history;
use crate::model::protocol::VolumeJob;
use crate::model::records::{DirectoryState, VolumeDirectory};
use crate::rules::survey::DIRECTORIES_MAX;
use k3s_server_base::formatting::unix;
use k3s_server_base::limits::nearly_full_below;
use k3s_server_k3s::storage::disks;

/// The facts about all files of a directory.
pub(super) struct Measurement {
    /// A digest of their names, sizes and modification times.
    pub(super) fingerprint: String,
    changed_at: i64,
    /// The latest modification time that is earlier than the directory itself.
    inherited_at: Option<i64>,
    pub(super) bytes: u64,
    /// The most that the entries which have changed since a time can add to a repository.
    pub(super) changed_bytes: u64,
}

/// The most that restic stores about one entry, apart from its content.
const ENTRY_BYTES: u64 = 512;

/// Returns whether an entry at the top of a volume is the app's.
pub(super) fn is_data(name: &OsStr) -> bool {
    name != "lost+found" && !name.as_bytes().starts_with(OWN_PREFIX.as_bytes())
}

/// Returns whether the top of a volume has an entry of the app.
fn has_data(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        if is_data(&entry?.file_name()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the metadata of all files below a directory. It follows no symbolic link.
pub(super) fn measure(top: &Path) -> Measurement {
    measure_since(top, i64::MIN)
}

/// Works like [`measure`], and counts as changed what has changed from a time on.
pub(super) fn measure_since(top: &Path, since: i64) -> Measurement {
    let top_metadata = fs::metadata(top).ok();
    let born = top_metadata.as_ref().and_then(|metadata| metadata.created().ok());

    // A sum does not depend on the order of the entries.
    let mut digest_sum = 0_u64;
    let mut changed_at = 0;
    let mut inherited_at = top_metadata.and_then(|metadata| mtime_before(&metadata, born));
    let mut bytes = 0;
    let mut changed_bytes = 0;

    let mut unread = vec![top.to_owned()];
    while let Some(directory) = unread.pop() {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| directory != top || is_data(&entry.file_name())) {
            let Ok(metadata) = entry.metadata() else { continue };
            let path = entry.path();
            let length = if metadata.is_file() { metadata.len() } else { 0 };

            let digest = entry_digest(path.strip_prefix(top).unwrap_or(&path), length, &metadata);
            digest_sum = digest_sum.wrapping_add(digest);
            changed_at = changed_at.max(metadata.ctime());
            inherited_at = inherited_at.max(mtime_before(&metadata, born));
            bytes += length;
            // restic stores a whole directory again if one of its entries has changed.
            changed_bytes += ENTRY_BYTES + if metadata.ctime() >= since { length } else { 0 };

            if metadata.is_dir() {
                unread.push(path);
            }
        }
    }

    let fingerprint = format!("{digest_sum:016x}");
    Measurement { fingerprint, changed_at, inherited_at, bytes, changed_bytes }
}

/// Returns an entry's modification time if that is earlier than `limit`.
fn mtime_before(metadata: &Metadata, limit: Option<SystemTime>) -> Option<i64> {
    if metadata.modified().ok() < limit { Some(metadata.mtime()) } else { None }
}

fn entry_digest(name: &Path, length: u64, metadata: &Metadata) -> u64 {
    let numbers = [length.cast_signed(), metadata.mtime(), metadata.mtime_nsec()];
    let digest = Sha256::new_with_prefix(numbers.map(i64::to_le_bytes).concat())
        .chain_update(name.as_os_str().as_bytes())
        .finalize();
    u64::from_le_bytes(digest.first_chunk().copied().unwrap_or_default())
}

/// Fails if a job's path cannot be that of a volume, or if its disk is not mounted, because the
/// path is then on the card.
pub(super) fn check(job: &VolumeJob) -> Result<()> {
    location::check(&job.path)?;
    let node = if job.node.is_empty() { "the board" } else { &job.node };
    let missing = disks::find_missing(&[&job.path]);
    missing.map_or(Ok(()), |missing| Err(VolumeFailure::unmounted(node, missing.mount_point())))
}

/// Returns the state of what is at a path.
pub(super) fn state_of(path: &Path, ancestry: &Ancestry) -> DirectoryState {
    if ancestry.exchange.is_some() {
        return DirectoryState::Missing;
    }
    match has_data(path).map_err(|error| error.kind()) {
        Ok(false) => DirectoryState::Empty,
        Err(ErrorKind::NotFound | ErrorKind::NotADirectory) => DirectoryState::Missing,
        // A directory that cannot be read may have the newest data. Its backup reports the error.
        Ok(true) | Err(_) => DirectoryState::Present,
    }
}

/// How much of a directory is read to describe it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Inspection {
    /// The files are examined for changes.
    Files,
    /// The records are read, and files that were not examined are assumed to have changed.
    Records,
}

/// Describes the directory at a path.
pub(super) fn describe(job: &VolumeJob, path: &Path, inspection: Inspection) -> VolumeDirectory {
    let ancestry = Ancestry::read(job, path);
    let identity = ancestry::identity(path);
    let state = state_of(path, &ancestry);
    let has_files = state == DirectoryState::Present;
    let measured =
        if inspection == Inspection::Files && has_files { Some(measure(path)) } else { None };

    // The last ancestor is the directory's last backup or restore.
    let tip = ancestry.ancestors.last();
    let copied_at = job.known.iter().find(|it| Some(&it.id) == tip).map(|it| it.time);
    let is_unchanged = measured.as_ref().is_some_and(|measured| match &ancestry.fingerprint {
        Some(fingerprint) => *fingerprint == measured.fingerprint,
        None => tip.is_some() && copied_at.is_none_or(|time| measured.changed_at < time),
    });

    let mut changes = None;
    if has_files && !is_unchanged {
        let files = measured.as_ref().map_or(&identity, |measured| &measured.fingerprint);
        changes = Some(history::id_of(&format!("{} {files}", tip.unwrap_or(&identity))));
    }

    let inherited_at = measured.as_ref().and_then(|measured| measured.inherited_at);
    let changed_at = measured.as_ref().map(|it| it.changed_at).or(copied_at).unwrap_or(0);
    VolumeDirectory {
        node: job.node.clone(),
        path: path.to_owned(),
        changes,
        state,
        identity,
        changed_at: changed_at.max(ancestry.time),
        born_at: fs::metadata(path).and_then(|it| it.created()).ok().map(unix),
        synced_at: tip.map(|_| ancestry.time),
        restored_from: ancestry.restored_from,
        inherited_at: if tip.is_none() { inherited_at } else { None },
        bytes: measured.map(|measured| measured.bytes),
        is_rejected: ancestry.is_rejected && path != job.path,
        past: ancestry.ancestors,
        is_encrypted: encryption::is_encrypted(path),
        is_short_of_space: path == job.path && is_short_of_space(path),
    }
}

/// Returns whether the file system of a path is so full that its board has `card-full`.
pub(super) fn is_short_of_space(path: &Path) -> bool {
    FreeSpace::of(path).is_ok_and(|space| space.bytes_above(0) < nearly_full_below(space.capacity))
}

/// Returns all directories of a volume on this board. Even with [`Inspection::Records`], the files
/// of a directory are read if its earlier description is missing or of no use.
pub(super) fn find(job: &VolumeJob, inspection: Inspection) -> Vec<VolumeDirectory> {
    if let Some(missing) = disks::find_missing(&[&job.path]) {
        return recorded_as_unmounted(job, missing.mount_point());
    }

    let mut directories = Vec::new();
    for path in [job.path.clone()].into_iter().chain(ancestry::renamed(job)).take(DIRECTORIES_MAX) {
        let mut directory = match inspection {
            Inspection::Files => describe(job, &path, inspection),
            Inspection::Records => describe_cheaply(job, &path),
        };
        if directory.is_rejected {
            // A rejected directory supersedes nothing, so its past would only enlarge the record.
            directory.past = Vec::from_iter(directory.past.pop());
        }
        directories.push(directory);
    }
    directories
}

fn recorded(job: &VolumeJob) -> impl Iterator<Item = &VolumeDirectory> {
    job.directories.iter().filter(|directory| directory.node == job.node)
}

/// Returns the recorded directories of a volume whose disk is missing, the live one first.
fn recorded_as_unmounted(job: &VolumeJob, mount_point: &Path) -> Vec<VolumeDirectory> {
    let unknown =
        VolumeDirectory { node: job.node.clone(), path: job.path.clone(), ..Default::default() };
    let live = recorded(job).find(|it| it.path == job.path).cloned().unwrap_or(unknown);
    let renamed = recorded(job).filter(|it| it.path != job.path).cloned();

    let state = DirectoryState::Unmounted(mount_point.to_owned());
    let directories = [live].into_iter().chain(renamed);
    directories.map(|directory| VolumeDirectory { state: state.clone(), ..directory }).collect()
}

/// Describes a directory, and examines its files only if neither its history nor its record shows
/// how new they are.
fn describe_cheaply(job: &VolumeJob, path: &Path) -> VolumeDirectory {
    let unexamined = describe(job, path, Inspection::Records);

    let is_in_use = path == job.path && !job.is_unused;
    if is_in_use {
        // The directory that an app normally uses changes all the time, and is the newest data.
        if history::lacks(&unexamined.past, &job.known).is_none() {
            return unexamined;
        }
    } else if let Some(earlier) = recorded(job).find(|it| is_examination_of(it, &unexamined)) {
        let VolumeDirectory { is_encrypted, is_short_of_space, .. } = unexamined;
        return VolumeDirectory { is_encrypted, is_short_of_space, ..earlier.clone() };
    }

    describe(job, path, Inspection::Files)
}

/// Returns whether a recorded directory was examined, and is the one that is there now.
fn is_examination_of(recorded: &VolumeDirectory, present: &VolumeDirectory) -> bool {
    recorded.bytes.is_some()
        && recorded.path == present.path
        && recorded.identity == present.identity
        && recorded.state == present.state
        && (recorded.is_rejected || recorded.past == present.past)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_cannot_be_read_is_neither_empty_nor_missing() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("empty")).unwrap();
        std::os::unix::fs::symlink("unreadable", top.path().join("unreadable")).unwrap();

        for (name, expected) in [
            ("empty", DirectoryState::Empty),
            ("absent", DirectoryState::Missing),
            ("unreadable", DirectoryState::Present),
        ] {
            assert_eq!(state_of(&top.path().join(name), &Ancestry::default()), expected);
        }
    }
}
