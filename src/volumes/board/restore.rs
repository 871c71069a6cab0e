//! Gives a volume the data that an order names: a generation, or a directory of this board.
//!
//! A generation is restored beside the volume's path, and takes its place after everything is
//! durable. After a power cut at any step the store hands out the job again, which either finds the
//! restore complete or starts over.

use std::path::Path;

use super::client::JobLink;
use super::fetch::{fetch, sync};
use super::lineage::{self, Lineage};
use super::restic::Restic;
use super::{directories, replace};
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::instant::{self, VOLUME, remove_tree};
use crate::protocol::{SessionRequest, VolumeJob};
use crate::records::{DirectoryState, RestoreOrder};
use crate::{generations, history};
use k3s_server_appliance::conditions::formatting::to_the_minute;

/// Returns the summary of this job's request, if it has already been carried out.
fn earlier_summary(job: &VolumeJob) -> Option<String> {
    let restored_by = Lineage::read(job, &job.path).restored_by;
    restored_by.filter(|it| Some(it.0) == job.request).map(|(_, summary)| summary)
}

/// Returns whether a volume has its data, so that a restore of missing volumes skips it. Fails if
/// the directory holds other data, which only a restore that names the claim may replace.
pub(super) fn is_present(job: &VolumeJob) -> Result<bool> {
    let found = directories::describe(job, &job.path, false);
    let newest = job.known.iter().max_by_key(|generation| generation.number);
    match found.state {
        _ if earlier_summary(job).is_some() => Ok(false),
        DirectoryState::Missing | DirectoryState::Unmounted(_) => Ok(false),
        DirectoryState::Empty => Ok(newest.is_none_or(|newest| newest.bytes == 0)),
        DirectoryState::Present if history::lacks(&found.past, &job.known).is_none() => Ok(true),
        DirectoryState::Present => {
            let message = format!("{} holds other data than its copy", job.path.display());
            Err(VolumeFailureKind::Diverged.because(message))
        }
    }
}

/// Runs a restore, and returns its summary.
pub(super) fn run(link: &JobLink<'_>, order: &RestoreOrder) -> Result<String> {
    let job = link.job;
    if let Some(exchange) = Lineage::read(job, &job.path).exchange {
        check_unused(link, "ending an interrupted restore")?;
        replace::end_exchange(job)?;
        remove_tree(&replace::staging(job))?;
        // The volume now has the data that the operator chose last.
        let is_explicit = order.basis.as_ref().is_none_or(|basis| basis.is_explicit);
        if let Some((_, summary)) = exchange.result.restored_by.filter(|_| !is_explicit) {
            return Ok(summary);
        }
    }
    if let Some(summary) = earlier_summary(job) {
        return sync(&job.path).map(|()| summary);
    }
    match order.basis.as_ref().and_then(|basis| basis.directory.as_ref()) {
        Some(directory) => use_directory(link, order, directory),
        None => use_generation(link, order),
    }
}

fn use_directory(link: &JobLink<'_>, order: &RestoreOrder, path: &Path) -> Result<String> {
    let job = link.job;
    let is_ours = path == job.path || lineage::renamed(job).iter().any(|it| it == path);
    if !is_ours || !path.is_dir() {
        return Err(VolumeFailure::other(format!("{} is no longer there", path.display())));
    }
    let found = Lineage::read(job, path);
    // The directory still has changes that no generation has, so it gets no fingerprint.
    let past = history::after_restore(job, order, &found.ancestors, &job.known);
    let mut lineage = Lineage::new(job, past, String::new());
    if path != job.path {
        return install(link, order, path, lineage, format!("restored {}", path.display()));
    }
    link.step("keeping the directory")?;
    let summary = format!("kept the directory on {} as it is", order.node);
    lineage.restored_by = job.request.map(|request| (request, summary.clone()));
    lineage::write(job, vec![(path, lineage)]).map(|()| summary)
}

fn use_generation(link: &JobLink<'_>, order: &RestoreOrder) -> Result<String> {
    let job = link.job;
    check_unused(link, "reading the repository")?;
    let (volume, target) = (order.source.clone(), order.target.clone());
    let restic = Restic::open(link, &SessionRequest { volume, target, writes: false })?;
    let stored = generations::complete(&restic.snapshots()?);
    let all: Vec<_> = stored.iter().map(|it| it.generation.clone()).collect();
    let chosen = history::ordered(order, &all);
    let chosen = stored.iter().find(|it| Some(&it.generation) == chosen).ok_or_else(|| {
        VolumeFailure::other(format!("{} does not have that generation", order.target))
    })?;
    let generation = &chosen.generation;
    let mark = if generation.is_unverified { "the unverified " } else { "" };
    let (number, time) = (generation.number, to_the_minute(generation.time));
    let mut summary = format!("restored {mark}generation {number} of {time}");
    if let Some(storage) = job.path.parent().filter(|storage| !storage.exists()) {
        let existing = storage.ancestors().find(|it| it.exists()).unwrap_or(storage).display();
        summary += &format!("; created {} on the file system of {existing}", storage.display());
    }

    lineage::create_state_directory(job)?;
    let staging = replace::staging(job);
    let installed = fetch(link, &restic, chosen, &staging).and_then(|()| {
        let (restored, known) = (staging.join(VOLUME), [&all[..], &job.known].concat());
        let origin = generation.past.as_deref().unwrap_or_default();
        let past = history::after_restore(job, order, origin, &known);
        let lineage = Lineage::new(job, past, directories::measure(&restored).fingerprint);
        install(link, order, &restored, lineage, summary)
    });
    // An exchange that has begun needs the rest of the restored entries.
    let is_needed = Lineage::read(job, &job.path).exchange.is_some();
    let removed = if is_needed { Ok(()) } else { remove_tree(&staging) };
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

/// Puts a directory in the place of the volume's.
fn install(
    link: &JobLink<'_>,
    order: &RestoreOrder,
    source: &Path,
    mut lineage: Lineage,
    mut summary: String,
) -> Result<String> {
    let job = link.job;
    check_unused(link, "renaming the restored directory")?;
    directories::check_mounted(job)?;
    // A disk may have returned, or an app may have run, since the order was decided.
    if let Some(basis) = order.basis.as_ref().filter(|basis| !basis.is_explicit) {
        let [quick, exact] = [false, true].map(|it| directories::describe(job, &job.path, it));
        let is_superseded =
            [quick.id(), exact.id()].iter().any(|id| basis.supersedes.iter().any(|it| it == id));
        if exact.state == DirectoryState::Present && !is_superseded {
            let message =
                format!("{} has data that the restore did not know of", job.path.display());
            return Err(VolumeFailureKind::Diverged
                .because(message)
                .with_fix("repeat the command"));
        }
    }
    let kept = replace::kept_path(job);
    summary.extend(kept.iter().map(|kept| format!("; the previous data is in {}", kept.display())));
    lineage.restored_by = job.request.map(|request| (request, summary.clone()));
    replace::run(job, kept.as_deref(), Some((source, lineage))).map(|()| summary)
}

/// Renames the directory of a volume that now lives on another node, so that no pod starts on it.
pub(super) fn quarantine(job: &VolumeJob) -> Result<String> {
    replace::end_exchange(job)?;
    let Some(kept) = replace::kept_path(job) else {
        return Ok("the volume was moved away, and left no directory on this board".to_owned());
    };
    // On a network file system this directory could be the one that the new node uses.
    instant::check_file_system(&job.path)?;
    replace::run(job, Some(&kept), None)?;
    Ok(format!("the volume was moved away; its data on this board is in {}", kept.display()))
}
