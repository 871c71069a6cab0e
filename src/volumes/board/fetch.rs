//! Writes the files of a generation into a new directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::client::JobLink;
use super::restic::{Restic, RestoredSnapshot};
use super::{omissions, sandbox};
use crate::board::instant::{self, FreeSpace, ListedNode, REMOVED, SPARSE, SparseFile};
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::generations::{ResticSnapshot, StoredGeneration};
use crate::model::records::Generation;
use crate::model::snapshot_paths::VOLUME;
use k3s_server_base::formatting::size;

/// The share of a file system that a restore leaves free. The kubelet evicts pods at 5 to 10 %.
pub(super) const RESERVE_PERCENT: u64 = 10;

/// What a restore takes of a file system.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    pub(super) bytes: u64,
    inodes: u64,
}

/// Adds up what the nodes of a listing need if they have no holes.
pub(super) struct NeedsCounter {
    block: u64,
    /// The files above one block, whose further hard links take no space.
    large: BTreeSet<(u64, Option<u64>, String)>,
    pub(super) needs: Needs,
    pub(super) devices: u64,
}

impl NeedsCounter {
    /// Returns a counter for a file system with blocks of this size.
    pub(super) fn new(block: u64) -> Self {
        Self { block, large: BTreeSet::new(), needs: Needs::default(), devices: 0 }
    }

    pub(super) fn add(&mut self, node: &ListedNode) {
        if node.is_device() {
            self.devices += 1;
        }
        if node.size <= self.block || self.large.insert(node.link_key()) {
            let bytes = node.size.div_ceil(self.block).saturating_mul(self.block);
            self.needs.bytes = self.needs.bytes.saturating_add(bytes);
            self.needs.inodes += 1;
        }
    }
}

/// The part of a generation that is restored.
pub(super) struct Selection {
    /// restic's patterns for the paths that are left out.
    pub(super) excludes: Vec<String>,
    /// The sparse files among the other paths.
    pub(super) sparse: Vec<SparseFile>,
    /// The number of the devices among them.
    pub(super) devices: u64,
}

/// Restores both snapshots of a generation into a new directory.
pub(super) fn fetch(
    link: &JobLink<'_>,
    restic: &Restic,
    stored: &StoredGeneration,
    staging: &Path,
) -> Result<()> {
    let Generation { number, id: base, bytes, .. } = &stored.generation;

    // A power cut in this function leaves only `staging`, which the next attempt removes here.
    instant::remove_tree(staging)?;
    fs::create_dir(staging).cannot(format!("create {}", staging.display()))?;
    instant::check_file_system(staging)?;

    // A volume that is a file system of its own may fill it, as it could before.
    let reserve = if staging.starts_with(&link.job.path) { 0 } else { RESERVE_PERCENT };
    let snapshots = restic.snapshots()?;
    let changes = snapshots.iter().find(|snapshot| snapshot.id == stored.changes);
    let NeedsCounter { needs: listed, devices, .. } = inspect_base(restic, base, staging)?;
    let needs = match recorded_needs(changes) {
        Some(recorded) => recorded,
        // The listing does not show holes, so only the attempt can tell whether the files fit.
        None if restic.restores_holes() => Needs { bytes: 0, ..listed },
        None => listed,
    };
    check_space(staging, needs, reserve)?;

    link.step(format!("restoring generation {number} ({})", size(*bytes)))?;
    let sparse = sparse_files(restic, stored, changes)?;
    let everything = Selection { excludes: Vec::new(), sparse, devices };
    let watch = || check_not_filling(staging, reserve);
    restore_snapshots(restic, stored, &everything, staging, &watch)?;
    sync(staging)
}

/// Returns what a whole generation needs, if its snapshot of changes says so.
pub(super) fn recorded_needs(changes: Option<&ResticSnapshot>) -> Option<Needs> {
    Some(Needs { bytes: numeric_tag(changes, "space")?, inodes: numeric_tag(changes, "inodes")? })
}

/// Returns the files of a generation that a restore writes by itself.
pub(super) fn sparse_files(
    restic: &Restic,
    stored: &StoredGeneration,
    changes: Option<&ResticSnapshot>,
) -> Result<Vec<SparseFile>> {
    if numeric_tag(changes, "sparse").is_none_or(|count| count == 0) {
        return Ok(Vec::new());
    }

    let list = restic.dump(&stored.changes, &format!("/{SPARSE}"))?;
    let mut sparse = serde_json::from_slice(&list).cannot("read the list of sparse files")?;
    SparseFile::limit(&mut sparse);
    Ok(sparse)
}

/// Writes the selected part of both snapshots below [`VOLUME`] in an empty directory. `watch` is
/// called at short intervals, and can stop the restore by failing.
pub(super) fn restore_snapshots(
    restic: &Restic,
    stored: &StoredGeneration,
    selection: &Selection,
    staging: &Path,
    watch: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let Generation { number, id: base, .. } = &stored.generation;
    let devices = selection.devices;
    let mut skipped = selection.excludes.clone();
    let sparse_paths = selection.sparse.iter().flat_map(|file| &file.paths);
    skipped.extend(sparse_paths.map(|path| crate::model::snapshot_paths::exclude_pattern(path)));

    restic.restore(&RestoredSnapshot { id: base, devices }, staging, &skipped, watch)?;
    sandbox::remove_listed(staging, &restic.dump(&stored.changes, &format!("/{REMOVED}"))?)?;
    for file in &selection.sparse {
        let snapshot = if file.is_changed { &stored.changes } else { base };
        restic.restore_sparse(snapshot, staging, file, watch)?;
    }
    // The agent stages no device.
    restic.restore(
        &RestoredSnapshot { id: &stored.changes, devices: 0 },
        staging,
        &skipped,
        watch,
    )?;

    if !fs::symlink_metadata(staging.join(VOLUME)).is_ok_and(|top| top.is_dir()) {
        return Err(VolumeFailure::other(format!(
            "generation {number} does not contain a directory"
        )));
    }
    Ok(())
}

fn numeric_tag(snapshot: Option<&ResticSnapshot>, name: &str) -> Option<u64> {
    snapshot?.value(name)?.parse().ok()
}

/// Fails once a running restore has used half of the reserve. The estimate of its size may be too
/// low, and other apps write too.
pub(super) fn check_not_filling(staging: &Path, reserve: u64) -> Result<()> {
    let free = FreeSpace::of(staging).cannot("read the free space")?;
    if reserve > 0 && free.bytes_above(reserve / 2) == 0 {
        return Err(VolumeFailure::other("the restore was stopped before it filled the disk"));
    }
    Ok(())
}

/// Copies a directory that cannot be renamed into a new one, as [`fetch`] would write it. Returns
/// the number of devices that the copy lacks.
pub(super) fn copy_directory(source: &Path, bytes: u64, staging: &Path) -> Result<u64> {
    let action = format!("copy {}", source.display());
    instant::remove_tree(staging)?;
    fs::create_dir(staging).cannot(&action)?;
    check_space(staging, Needs { bytes, inodes: 0 }, RESERVE_PERCENT)?;

    let mut command = Command::new("cp");
    command.env("LC_ALL", "C").arg("-axT").arg(source).arg(staging.join(VOLUME));
    let mut child = command.stderr(Stdio::piped()).spawn().cannot(&action)?;

    // There may be an error for every file, so only the first is reported.
    let mut devices = 0;
    let mut first_error = None;
    for line in child.stderr.take().into_iter().flat_map(|it| BufReader::new(it).lines()) {
        let line = line.unwrap_or_else(|error| error.to_string());
        if omissions::is_uncopied_device(&line) {
            devices += 1;
        } else {
            first_error.get_or_insert(line);
        }
    }

    let status = child.wait().cannot(&action)?;
    let lacks_only_devices = status.code() == Some(1) && devices > 0 && first_error.is_none();
    if !status.success() && !lacks_only_devices {
        return Err(first_error.unwrap_or_else(|| status.to_string())).cannot(action);
    }
    sync(staging)?;
    Ok(devices)
}

fn inspect_base(restic: &Restic, base: &str, staging: &Path) -> Result<NeedsCounter> {
    let block = FreeSpace::of(staging).cannot("read the free space")?.block;
    let mut counter = NeedsCounter::new(block);
    restic.list(base, &mut |node| {
        counter.add(&node);
        Ok(())
    })?;
    Ok(counter)
}

/// Fails unless a restore leaves `reserve` percent of a directory's file system free.
pub(super) fn check_space(directory: &Path, needs: Needs, reserve: u64) -> Result<()> {
    let free = FreeSpace::of(directory).cannot("read the free space")?;
    let (needed, usable) = match (free.bytes_above(reserve), free.inodes_above(reserve)) {
        (bytes, _) if bytes < needs.bytes => (size(needs.bytes), size(bytes)),
        (_, inodes) if inodes < needs.inodes => {
            (format!("{} inodes", needs.inodes), inodes.to_string())
        }
        _ => return Ok(()),
    };
    Err(VolumeFailure::other(format!(
        "the restore needs {needed}, but only {usable} can be used without filling the disk"
    )))
}

/// Makes everything on the file system of a path durable. restic does not sync what it restores.
pub(super) fn sync(path: &Path) -> Result<()> {
    let synced = File::open(path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    synced.cannot(format!("sync {}", path.display()))
}
