//! Restores a generation beside a volume's path, and renames it into place.
//!
//! No pod can start on a partial restore, because the path appears in one rename after everything
//! is durable. After a power cut at any step the store hands out the job again, which either finds
//! the restore complete or starts over.

use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags};

use super::client::JobLink;
use super::fetch::{fetch, sync};
use super::lineage::{self, Lineage};
use super::restic::Restic;
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{self, StoredGeneration};
use crate::instant::remove_tree;
use crate::instant::{self, VOLUME};
use crate::protocol::{SessionRequest, VolumeJob};
use crate::records::{Generation, RestoreOrder};
use k3s_server_appliance::conditions::formatting::to_the_minute;

/// Returns whether a volume has its data, so that a restore of missing volumes skips it. Fails if
/// the directory holds other data, which only a restore that names the claim may replace.
pub(super) fn is_present(job: &VolumeJob) -> Result<bool> {
    let lineage = Lineage::read(job);
    let is_resumed = lineage.restored_by.as_ref().is_some_and(|it| Some(it.0) == job.request);
    if is_resumed || !job.path.exists() {
        return Ok(false);
    }
    let is_empty = fs::read_dir(&job.path).is_ok_and(|mut entries| entries.next().is_none());
    let newest = job.known.iter().max_by_key(|generation| generation.number);
    match (is_empty, lineage.lacks(&job.known)) {
        (true, _) => Ok(newest.is_none_or(|newest| newest.bytes == 0)),
        (false, None) => Ok(true),
        (false, Some(_)) => {
            let message = format!("{} holds other data than its copy", job.path.display());
            Err(VolumeFailureKind::Diverged.because(message))
        }
    }
}

/// Runs a restore, and returns its summary.
pub(super) fn run(link: &JobLink<'_>, order: &RestoreOrder) -> Result<String> {
    let job = link.job;
    let lineage = Lineage::read(job);
    if let Some((_, summary)) = lineage.restored_by.as_ref().filter(|it| Some(it.0) == job.request)
    {
        return sync(&job.path).map(|()| summary.clone());
    }
    check_unused(link, "reading the repository")?;
    let (volume, target) = (order.source.clone(), order.target.clone());
    let restic = Restic::open(link, &SessionRequest { volume, target, writes: false })?;
    let all = generations::complete(&restic.snapshots()?);
    let wanted =
        |it: &&StoredGeneration| order.generation.is_none_or(|n| n == it.generation.number);
    let missing =
        || VolumeFailure::other(format!("{} does not have that generation", order.target));
    let chosen = all.iter().rfind(wanted).ok_or_else(missing)?;

    lineage::create_state_directory(job)?;
    let staging = lineage::state_directory(job).join(format!("{}.restoring", job.volume));
    let installed = fetch(link, &restic, chosen, &staging).and_then(|()| {
        let known = all.iter().map(|it| it.generation.clone()).chain(job.known.clone());
        install(link, &chosen.generation, &staging.join(VOLUME), &known.collect::<Vec<_>>())
    });
    let removed = remove_tree(&staging);
    installed.and_then(|summary| removed.map(|()| summary))
}

/// Fails if the request was replaced, or if a pod may be using the existing directory.
fn check_unused(link: &JobLink<'_>, step: &str) -> Result<()> {
    let (pods, path) = (link.step(step)?, &link.job.path);
    if pods.is_empty() || !path.exists() {
        return Ok(());
    }
    let message = format!("{} is in use by the pods {}", path.display(), pods.join(", "));
    Err(VolumeFailureKind::InUse.because(message))
}

/// Puts a restored directory in the place of the volume's.
fn install(
    link: &JobLink<'_>,
    generation: &Generation,
    restored: &Path,
    known: &[Generation],
) -> Result<String> {
    let job = link.job;
    check_unused(link, "renaming the restored directory")?;
    let (number, time) = (generation.number, to_the_minute(generation.time));
    let mut summary = format!("restored generation {number} of {time}");
    let kept = job.path.exists().then(|| quarantine_path(job));
    summary.extend(kept.iter().map(|kept| format!("; the previous data is in {}", kept.display())));
    // The operator's choice supersedes every generation, including those that are newer.
    let mut lineage = Lineage::default();
    lineage.restored_by = job.request.map(|request| (request, summary.clone()));
    lineage.write(job, restored, known)?;
    if let Some(kept) = kept {
        rename(&job.path, &kept)?;
    }
    rename(restored, &job.path)?;
    sync(&job.path).map(|()| summary)
}

/// Renames the directory of a volume that now lives on another node, so that no pod starts on it.
pub(super) fn quarantine(job: &VolumeJob) -> Result<String> {
    if !job.path.exists() {
        return Ok("the volume was moved away, and left no directory on this board".to_owned());
    }
    // On a network file system this directory could be the one that the new node uses.
    instant::check_file_system(&job.path)?;
    let kept = quarantine_path(job);
    rename(&job.path, &kept)?;
    sync(&kept)?;
    Ok(format!("the volume was moved away; its data on this board is in {}", kept.display()))
}

fn quarantine_path(job: &VolumeJob) -> PathBuf {
    let time = Timestamp::from_second(job.time).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ");
    let name = job.path.file_name().unwrap_or_default().display();
    job.path.with_file_name(format!("{name}.replaced-{time}"))
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    let renamed = rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE);
    renamed.cannot(format!("rename {} to {}", from.display(), to.display()))
}
