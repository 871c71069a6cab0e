//! Writes the files of a generation into a new directory.

use std::fs::{self, File};
use std::path::Path;

use super::backup::remove_tree;
use super::client::JobLink;
use super::restic::{self, Restic, SandboxAccess};
use crate::failure::{Context as _, Result, VolumeFailure};
use crate::generations::StoredGeneration;
use crate::instant::{self, REMOVED, VOLUME};
use crate::records::Generation;
use k3s_server_appliance::conditions::formatting::size;

/// The share of a file system that a restore leaves free. The kubelet evicts pods at 5 to 10 %.
const RESERVE_PERCENT: u64 = 10;

/// Restores both snapshots of a generation into a new directory.
pub(super) fn fetch(
    link: &JobLink<'_>,
    restic: &Restic,
    stored: &StoredGeneration,
    staging: &Path,
) -> Result<()> {
    let Generation { number, id: base, bytes, .. } = &stored.generation;
    remove_tree(staging)?;
    fs::create_dir(staging).cannot(format!("create {}", staging.display()))?;
    instant::check_file_system(staging)?;
    // The sandbox cannot create devices, and restic would count each one as an error.
    let (mut excludes, mut needed) = (Vec::new(), 0_u64);
    restic.list(base, &mut |node| {
        let pattern = node.is_special().then(|| instant::exclude_pattern(&node.path));
        excludes.extend(pattern.map(|pattern| format!("--exclude={pattern}")));
        needed = needed.saturating_add(node.size);
        Ok(())
    })?;
    check_space(staging, needed.max(*bytes))?;

    link.step(format!("restoring generation {number} ({})", size(*bytes)))?;
    let restore = |snapshot, excludes: &[String]| {
        let mut arguments = vec!["restore", "--no-lock", "--target=/target", snapshot];
        arguments.extend(excludes.iter().map(String::as_str));
        restic.run(SandboxAccess::Write(staging), &arguments)
    };
    restore(base, &excludes)?;
    restic::remove_listed(staging, &restic.dump(&stored.changes, &format!("/{REMOVED}"))?)?;
    restore(&stored.changes, &[])?;
    if !fs::symlink_metadata(staging.join(VOLUME)).is_ok_and(|top| top.is_dir()) {
        return Err(VolumeFailure::other(format!(
            "generation {number} does not contain a directory"
        )));
    }
    sync(staging)
}

fn check_space(directory: &Path, needed: u64) -> Result<()> {
    let found = rustix::fs::statvfs(directory).cannot("read the free space")?;
    let reserve = found.f_blocks * found.f_frsize / 100 * RESERVE_PERCENT;
    let usable = (found.f_bavail * found.f_frsize).saturating_sub(reserve);
    if needed <= usable {
        return Ok(());
    }
    Err(VolumeFailure::other(format!(
        "the restore needs {}, but only {} can be used without filling the card",
        size(needed),
        size(usable)
    )))
}

/// Makes everything on the file system of a path durable. restic does not sync what it restores.
pub(super) fn sync(path: &Path) -> Result<()> {
    let synced = File::open(path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    synced.cannot(format!("sync {}", path.display()))
}
