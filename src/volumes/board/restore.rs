//! Gives the volumes of an app the data that their orders name: a generation, or a directory of
//! this board.
//!
//! The data of all volumes is prepared beside their paths, and takes their places only after all of
//! it is durable and the premises of all orders hold. After a power cut at any step the store hands
//! out the job again, which either finds a volume complete or starts over.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::ancestry::{self, Ancestry};
use super::client::JobLink;
use super::directories::Inspection;
use super::fetch::{copy_directory, fetch, sync};
use super::restic::Restic;
use super::{directories, location, replace};
use crate::board::instant::{self, remove_tree};
use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::protocol::{JobResult, SessionRequest, VolumeJob, VolumeTask};
use crate::model::records::{Generation, RestoreOrder};
use crate::model::snapshot_paths::VOLUME;
use crate::model::{generations, history};
use k3s_server_base::formatting::to_the_minute;

/// The state of one volume's restore.
enum Prepared {
    /// The volume has its data, and this is the summary.
    Done(String),
    /// This directory has to take the volume's place, with this history.
    Ready { source: PathBuf, ancestry: Box<Ancestry>, summary: String },
}

/// Runs the restores of a job. The results end with the first failure.
pub(super) fn run(link: &JobLink<'_>) -> Vec<JobResult> {
    let mut restores = Vec::new();
    for job in [link.job].into_iter().chain(&link.job.restored_with) {
        if let VolumeTask::Restore(order) = &job.task {
            restores.push((JobLink { job, ..*link }, order));
        }
    }

    let results = restore_together(&restores);
    for (link, _) in &restores {
        remove_staging(link.job);
    }
    results
}

/// Prepares all volumes, then checks the premises of all, and only then installs them.
fn restore_together(restores: &[(JobLink<'_>, &RestoreOrder)]) -> Vec<JobResult> {
    let mut all_prepared = Vec::new();
    for (link, order) in restores {
        match prepare(link, order) {
            Ok(prepared) => all_prepared.push(prepared),
            Err(failure) => return vec![JobResult::new(link.job.clone(), Err(failure))],
        }
    }

    for ((link, order), prepared) in restores.iter().zip(&all_prepared) {
        if let Err(failure) = check_premises(link, order, prepared) {
            return vec![JobResult::new(link.job.clone(), Err(failure))];
        }
    }

    let mut results = Vec::new();
    for ((link, _), prepared) in restores.iter().zip(all_prepared) {
        let outcome = install(link.job, prepared);
        let has_failed = outcome.is_err();
        results.push(JobResult::new(link.job.clone(), outcome));
        if has_failed {
            break;
        }
    }
    results
}

fn remove_staging(job: &VolumeJob) {
    // An exchange that has begun needs the rest of the restored entries.
    if directories::check(job).is_err() || Ancestry::read(job, &job.path).exchange.is_some() {
        return;
    }
    if let Err(failure) = remove_tree(&replace::staging(job)) {
        tracing::warn!("{failure}");
    }
}

fn prepare(link: &JobLink<'_>, order: &RestoreOrder) -> Result<Prepared> {
    let job = link.job;
    directories::check(job)?;
    if let Some(exchange) = Ancestry::read(job, &job.path).exchange {
        check_unused(link, "ending an interrupted restore")?;
        replace::end_exchange(job)?;
        remove_tree(&replace::staging(job))?;
        // The volume now has the data that the operator chose last.
        if !order.basis.is_explicit
            && let Some((_, summary)) = exchange.result.restored_by
        {
            return Ok(Prepared::Done(summary));
        }
    }

    // The result of this request may have been lost, and the app may have written since.
    if let Some((request, summary)) = Ancestry::read(job, &job.path).restored_by
        && Some(request) == job.request
    {
        sync(&job.path)?;
        return Ok(Prepared::Done(summary));
    }

    match &order.basis.directory {
        Some(directory) => use_directory(link, order, directory),
        None => use_generation(link, order),
    }
}

/// Prepares a restore from a directory of this board, which may be that of another volume.
fn use_directory(link: &JobLink<'_>, order: &RestoreOrder, path: &Path) -> Result<Prepared> {
    let job = link.job;
    location::check(path)?;
    let is_own = order.source == job.volume;
    let is_unrelated =
        is_own && path != job.path && !ancestry::renamed(job).iter().any(|renamed| renamed == path);
    if !path.is_dir() || is_unrelated {
        let message = format!("{} is no longer there", path.display());
        return Err(VolumeFailureKind::Outdated.because(message));
    }

    let source_volume =
        VolumeJob { volume: order.source.clone(), path: path.to_owned(), ..VolumeJob::default() };
    let found = Ancestry::read(if is_own { job } else { &source_volume }, path);
    // The directory still has changes that no generation has, so it gets no fingerprint.
    let past = history::after_restore(job, order, &found.ancestors, &job.known);
    let ancestry = Ancestry::new(job, past, String::new()).into();
    if path == job.path {
        let summary = format!("kept the directory on {} as it is", order.node);
        return Ok(Prepared::Ready { source: path.to_owned(), ancestry, summary });
    }

    ancestry::create_state_directory(job)?;
    let staging = replace::staging(job);
    let can_be_renamed =
        parent_device(path) == parent_device(&staging) && !location::is_mount_point(&source_volume);
    let mut source = path.to_owned();
    let mut summary = format!("restored {}", path.display());
    if !can_be_renamed {
        link.step(format!("copying {}", path.display()))?;
        let devices = copy_directory(path, directories::measure(path).bytes, &staging)?;
        if devices > 0 {
            summary += &format!(", apart from its devices ({devices} in all)");
        }
        source = staging.join(VOLUME);
    }
    Ok(Prepared::Ready { source, ancestry, summary })
}

fn parent_device(path: &Path) -> Option<u64> {
    Some(fs::metadata(path.parent()?).ok()?.dev())
}

/// Prepares a restore by fetching the ordered generation into the staging directory.
fn use_generation(link: &JobLink<'_>, order: &RestoreOrder) -> Result<Prepared> {
    let job = link.job;
    check_unused(link, "reading the repository")?;
    let restic = Restic::open(link, &SessionRequest::reading(&order.source, &order.target))?;

    let stored = generations::complete(&restic.snapshots()?);
    let all: Vec<_> = stored.iter().map(|it| it.generation.clone()).collect();
    let chosen = history::ordered(order, &all);
    let chosen = stored.iter().find(|it| Some(&it.generation) == chosen).ok_or_else(|| {
        VolumeFailureKind::Outdated
            .because(format!("{} does not have that generation", order.target))
    })?;
    let generation = &chosen.generation;
    let summary = restore_summary(job, generation);

    ancestry::create_state_directory(job)?;
    let staging = replace::staging(job);
    fetch(link, &restic, chosen, &staging)?;
    let source = staging.join(VOLUME);

    let origin = generation.past.as_deref().unwrap_or_default();
    let past = history::after_restore(job, order, origin, &[&all[..], &job.known].concat());
    let ancestry = Ancestry::new(job, past, directories::measure(&source).fingerprint);
    let ancestry = Ancestry { restored_from: Some(generation.id.clone()), ..ancestry }.into();
    Ok(Prepared::Ready { source, ancestry, summary })
}

/// Describes the restore of a generation. It must be called before the storage path is created.
fn restore_summary(job: &VolumeJob, generation: &Generation) -> String {
    let mark = if generation.is_unverified { "the unverified " } else { "" };
    let time = to_the_minute(generation.time);
    let mut summary = format!("restored {mark}generation {} of {time}", generation.number);

    if let Some(storage) = job.path.parent().filter(|storage| !storage.exists()) {
        let existing = storage.ancestors().find(|it| it.exists()).unwrap_or(storage).display();
        summary += &format!("; created {} on the file system of {existing}", storage.display());
    }
    summary
}

/// Fails if the request was replaced, or if a pod may be using the existing directory.
fn check_unused(link: &JobLink<'_>, step: &str) -> Result<()> {
    let pods = link.step(step)?;
    let path = &link.job.path;
    if pods.is_empty() || !path.exists() {
        return Ok(());
    }
    let message = format!("{} is in use by the pods {}", path.display(), pods.join(", "));
    Err(VolumeFailureKind::InUse.because(message))
}

/// Checks what the plan has assumed. A disk may have returned, or an app may have run, since then.
fn check_premises(link: &JobLink<'_>, order: &RestoreOrder, prepared: &Prepared) -> Result<()> {
    let job = link.job;
    let Prepared::Ready { source, .. } = prepared else { return Ok(()) };
    if *source == job.path {
        return link.step("keeping the directory").map(drop);
    }
    directories::check(job)?;
    if !order.basis.is_explicit {
        history::check_superseded(
            order,
            &[Inspection::Records, Inspection::Files]
                .map(|it| directories::describe(job, &job.path, it)),
        )?;
    }
    check_unused(link, "renaming the restored directory")
}

/// Puts the prepared directory in the place of the volume's, and returns the summary.
fn install(job: &VolumeJob, prepared: Prepared) -> Result<String> {
    let (source, mut ancestry, mut summary) = match prepared {
        Prepared::Done(summary) => return Ok(summary),
        Prepared::Ready { source, ancestry, summary } => (source, *ancestry, summary),
    };

    let kept = if source == job.path { None } else { replace::kept_path(job) };
    if let Some(kept) = &kept {
        summary += &format!("; the previous data is in {}", kept.display());
    }

    ancestry.restored_by = job.request.map(|request| (request, summary.clone()));
    if source == job.path {
        ancestry::write(job, vec![(&source, ancestry)])?
    } else {
        let replacement = replace::Replacement { directory: &source, ancestry };
        replace::run(job, kept.as_deref(), Some(replacement))?
    }
    Ok(summary)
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
