//! Writes the files of a generation into a new directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::client::JobLink;
use super::restic::{Restic, RestoredSnapshot};
use super::{omissions, sandbox};
use crate::failure::{Context as _, Result, VolumeFailure};
use crate::generations::{ResticSnapshot, StoredGeneration};
use crate::instant::{self, FreeSpace, REMOVED, SPARSE, SparseFile, VOLUME};
use crate::records::Generation;
use k3s_server_appliance::conditions::formatting::size;

/// The share of a file system that a restore leaves free. The kubelet evicts pods at 5 to 10 %.
pub(super) const RESERVE_PERCENT: u64 = 10;

/// What a restore takes of a file system.
#[derive(Clone, Copy, Default)]
struct Needs {
    bytes: u64,
    inodes: u64,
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
    let (listed, devices) = inspect_base(restic, base, staging)?;
    let needs = match numeric_tag(changes, "space").zip(numeric_tag(changes, "inodes")) {
        Some((bytes, inodes)) => Needs { bytes, inodes },
        // The listing does not show holes, so only the attempt can tell whether the files fit.
        None if restic.restores_holes() => Needs { bytes: 0, ..listed },
        None => listed,
    };
    check_space(staging, needs, reserve)?;

    link.step(format!("restoring generation {number} ({})", size(*bytes)))?;
    let mut sparse: Vec<SparseFile> = Vec::new();
    if numeric_tag(changes, "sparse").is_some_and(|count| count > 0) {
        let list = restic.dump(&stored.changes, &format!("/{SPARSE}"))?;
        sparse = serde_json::from_slice(&list).cannot("read the list of sparse files")?;
        SparseFile::limit(&mut sparse);
    }
    let paths = sparse.iter().flat_map(|file| &file.paths);
    let skipped: Vec<_> = paths.map(|path| instant::exclude_pattern(path)).collect();

    let watch = || check_not_filling(staging, reserve);
    restic.restore(&RestoredSnapshot { id: base, devices }, staging, &skipped, &watch)?;
    sandbox::remove_listed(staging, &restic.dump(&stored.changes, &format!("/{REMOVED}"))?)?;
    for file in &sparse {
        let snapshot = if file.is_changed { &stored.changes } else { base };
        restic.restore_sparse(snapshot, staging, file, &watch)?;
    }
    // The agent stages no device.
    restic.restore(
        &RestoredSnapshot { id: &stored.changes, devices: 0 },
        staging,
        &skipped,
        &watch,
    )?;

    if !fs::symlink_metadata(staging.join(VOLUME)).is_ok_and(|top| top.is_dir()) {
        return Err(VolumeFailure::other(format!(
            "generation {number} does not contain a directory"
        )));
    }
    sync(staging)
}

fn numeric_tag(snapshot: Option<&ResticSnapshot>, name: &str) -> Option<u64> {
    snapshot?.value(name)?.parse().ok()
}

/// Fails once a running restore has used half of the reserve. The estimate of its size may be too
/// low, and other apps write too.
fn check_not_filling(staging: &Path, reserve: u64) -> Result<()> {
    let free = FreeSpace::of(staging).cannot("read the free space")?;
    if reserve > 0 && free.bytes_above(reserve / 2) == 0 {
        return Err(VolumeFailure::other("the restore was stopped before it filled the card"));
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

/// Returns what a base needs if it has no holes, and the number of its devices.
fn inspect_base(restic: &Restic, base: &str, staging: &Path) -> Result<(Needs, u64)> {
    let block = FreeSpace::of(staging).cannot("read the free space")?.block;
    let mut needs = Needs::default();
    let mut devices = 0;
    let mut large = BTreeSet::new();
    restic.list(base, &mut |node| {
        if node.is_device() {
            devices += 1;
        }
        if node.size <= block || large.insert(node.link_key()) {
            let blocks = node.size.div_ceil(block).saturating_mul(block);
            needs = Needs { bytes: needs.bytes.saturating_add(blocks), inodes: needs.inodes + 1 };
        }
        Ok(())
    })?;
    Ok((needs, devices))
}

fn check_space(directory: &Path, needs: Needs, reserve: u64) -> Result<()> {
    let free = FreeSpace::of(directory).cannot("read the free space")?;
    let (needed, usable) = match (free.bytes_above(reserve), free.inodes_above(reserve)) {
        (bytes, _) if bytes < needs.bytes => (size(needs.bytes), size(bytes)),
        (_, inodes) if inodes < needs.inodes => {
            (format!("{} inodes", needs.inodes), inodes.to_string())
        }
        _ => return Ok(()),
    };
    Err(VolumeFailure::other(format!(
        "the restore needs {needed}, but only {usable} can be used without filling the card"
    )))
}

/// Makes everything on the file system of a path durable. restic does not sync what it restores.
pub(super) fn sync(path: &Path) -> Result<()> {
    let synced = File::open(path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    synced.cannot(format!("sync {}", path.display()))
}
