//! Finds and describes the directories of a volume on this board. It changes nothing.

use std::ffi::OsStr;
use std::fs::{self, DirEntry};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use super::lineage::{self, Lineage, OWN_PREFIX};
use super::location;
use crate::failure::{Result, VolumeFailure};
use crate::history;
use crate::protocol::VolumeJob;
use crate::records::{DirectoryState, VolumeDirectory};
use crate::survey::DIRECTORIES_MAX;
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_k3s::storage::disks;

/// The facts about all files of a directory.
pub(super) struct Measurement {
    /// A digest of their names, sizes and modification times.
    pub(super) fingerprint: String,
    changed_at: i64,
    /// The latest modification time that is earlier than the directory itself.
    inherited_at: Option<i64>,
    pub(super) bytes: u64,
}

/// Returns whether an entry at the top of a volume is the app's.
pub(super) fn is_data(name: &OsStr) -> bool {
    name != "lost+found" && !name.as_bytes().starts_with(OWN_PREFIX.as_bytes())
}

/// Returns the app's entries at the top of a volume.
fn top_entries(directory: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten().filter(|it| is_data(&it.file_name()))
}

/// Reads the metadata of all files below a directory. It follows no symbolic link.
pub(super) fn measure(top: &Path) -> Measurement {
    let (mut sum, mut changed_at, mut bytes) = (0_u64, 0, 0);
    let mut directories = vec![top.to_owned()];
    let own = fs::metadata(top).ok();
    let born = own.as_ref().and_then(|it| it.created().ok());
    let inherited = |it: &fs::Metadata| (it.modified().ok() < born).then(|| it.mtime());
    let mut inherited_at = own.as_ref().and_then(inherited);
    while let Some(directory) = directories.pop() {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        for entry in entries.filter(|it| directory != top || is_data(&it.file_name())) {
            let (path, Ok(found)) = (entry.path(), entry.metadata()) else { continue };
            let length = if found.is_file() { found.len() } else { 0 };
            let facts = [length.cast_signed(), found.mtime(), found.mtime_nsec()];
            let name = path.strip_prefix(top).unwrap_or(&path).as_os_str().as_bytes();
            let digest =
                Sha256::new_with_prefix(facts.map(i64::to_le_bytes).concat()).chain_update(name);
            // A sum does not depend on the order of the entries.
            let digest = digest.finalize().first_chunk().copied().unwrap_or_default();
            sum = sum.wrapping_add(u64::from_le_bytes(digest));
            (changed_at, bytes) = (changed_at.max(found.ctime()), bytes + length);
            inherited_at = inherited_at.max(inherited(&found));
            directories.extend(found.is_dir().then_some(path));
        }
    }
    Measurement { fingerprint: format!("{sum:016x}"), changed_at, inherited_at, bytes }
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
pub(super) fn state_of(path: &Path, lineage: &Lineage) -> DirectoryState {
    match top_entries(path).next() {
        _ if !path.is_dir() || lineage.exchange.is_some() => DirectoryState::Missing,
        Some(_) => DirectoryState::Present,
        None => DirectoryState::Empty,
    }
}

/// Describes the directory at a path. Without `examines`, its files are assumed to have changed.
pub(super) fn describe(job: &VolumeJob, path: &Path, examines: bool) -> VolumeDirectory {
    let (lineage, identity) = (Lineage::read(job, path), lineage::identity(path));
    let state = state_of(path, &lineage);
    let measured = (examines && state == DirectoryState::Present).then(|| measure(path));
    let tip = lineage.ancestors.last();
    let copied_at = job.known.iter().find(|it| Some(&it.id) == tip).map(|it| it.time);
    let is_unchanged = measured.as_ref().is_some_and(|measured| match &lineage.fingerprint {
        Some(fingerprint) => *fingerprint == measured.fingerprint,
        None => tip.is_some() && copied_at.is_none_or(|time| measured.changed_at < time),
    });
    let files = measured.as_ref().map_or(&identity, |measured| &measured.fingerprint);
    let changes = history::id_of(&format!("{} {files}", tip.unwrap_or(&identity)));
    let changed_at = measured.as_ref().map(|it| it.changed_at).or(copied_at).unwrap_or(0);
    VolumeDirectory {
        node: job.node.clone(),
        path: path.to_owned(),
        changes: (state == DirectoryState::Present && !is_unchanged).then_some(changes),
        state,
        identity,
        changed_at: changed_at.max(lineage.time),
        born_at: fs::metadata(path).and_then(|it| it.created()).ok().map(unix),
        synced_at: tip.map(|_| lineage.time),
        restored_from: lineage.restored_from,
        inherited_at: measured.as_ref().and_then(|it| it.inherited_at).filter(|_| tip.is_none()),
        bytes: measured.map(|measured| measured.bytes),
        is_rejected: lineage.is_rejected && path != job.path,
        past: lineage.ancestors,
    }
}

/// Returns all directories of a volume on this board. With `examines`, the files of each are read
/// again. Otherwise only those are read whose earlier description is missing or of no use.
pub(super) fn find(job: &VolumeJob, examines: bool) -> Vec<VolumeDirectory> {
    let recorded = || job.directories.iter().filter(|it| it.node == job.node);
    if let Some(missing) = disks::find_missing(&[&job.path]) {
        let state = DirectoryState::Unmounted(missing.mount_point().to_owned());
        let unknown = VolumeDirectory {
            node: job.node.clone(),
            path: job.path.clone(),
            ..Default::default()
        };
        let live = recorded().find(|it| it.path == job.path).cloned().unwrap_or(unknown);
        let all = [live].into_iter().chain(recorded().filter(|it| it.path != job.path).cloned());
        return all.map(|it| VolumeDirectory { state: state.clone(), ..it }).collect();
    }
    let paths = [job.path.clone()].into_iter().chain(lineage::renamed(job));
    let described = paths.take(DIRECTORIES_MAX).map(|path| {
        let quick = describe(job, &path, false);
        // The directory that an app normally uses changes all the time, and is the newest data.
        let is_used = path == job.path && !job.is_unused;
        let is_current = is_used && history::lacks(&quick.past, &job.known).is_none();
        let is_same = |it: &&VolumeDirectory| {
            (&it.path, &it.identity, &it.state) == (&path, &quick.identity, &quick.state)
                && it.bytes.is_some()
                && (it.is_rejected || it.past == quick.past)
        };
        let mut found = match recorded().find(is_same) {
            _ if examines => describe(job, &path, true),
            _ if is_current => quick,
            Some(earlier) if !is_used => earlier.clone(),
            Some(_) | None => describe(job, &path, true),
        };
        // A rejected directory supersedes nothing, so its past would only enlarge the record.
        found.past.drain(..if found.is_rejected { found.past.len().saturating_sub(1) } else { 0 });
        found
    });
    described.collect()
}
