//! Adds one generation to the repository of each volume of a job, if its history allows that.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::ancestry::{self, Ancestry};
use super::client::JobLink;
use super::copy::{self, Copied, VolumeCopy};
use super::directories::Measurement;
use super::restic::SandboxAccess;
use super::{directories, needed_space, survey};
use crate::board::{instant, memory};
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::generations::{self, StoredGeneration};
use crate::model::history;
use crate::model::protocol::{BackupOccasion, BackupTask, JobResult, SessionRequest, VolumeJob};
use crate::model::records::Generation;
use crate::rules::new_volumes;
use k3s_server_base::formatting::size;

/// Every so many backups, one of [`CHECK_PARTS`] parts of the repository is read and verified: all
/// of it in a week, at the default interval. restic would otherwise keep referring to damaged data.
const CHECK_EVERY: u32 = 4;
const CHECK_PARTS: u32 = 7;

/// A generation that is about to be made.
struct Planned {
    generation: Generation,
    /// The fingerprint of the directory before the copy. A later change must not count as copied.
    fingerprint: String,
    /// The most that it can add to its repository.
    changed_bytes: u64,
}

/// Returns the result of a backup that its occasion does not need now, or `None` if it has to run.
pub(super) fn omitted(job: &VolumeJob, task: &BackupTask) -> Option<JobResult> {
    let reason = match task.occasion {
        BackupOccasion::NewVolume
            if [job].into_iter().chain(&task.companions).all(is_unchanged) =>
        {
            "no file has changed since its last backup"
        }
        BackupOccasion::DeletedClaim(_) if directories::is_short_of_space(&job.path) => {
            "it gets no last copy, because its card is short of space"
        }
        BackupOccasion::Regular | BackupOccasion::NewVolume | BackupOccasion::DeletedClaim(_) => {
            return None;
        }
    };
    Some(JobResult { is_omitted: true, ..JobResult::new(job.clone(), Ok(reason.to_owned())) })
}

fn is_unchanged(job: &VolumeJob) -> bool {
    directories::check(job).is_ok()
        && Ancestry::read(job, &job.path).fingerprint
            == Some(directories::measure(&job.path).fingerprint)
}

/// Backs up volumes at one instant, and returns the result of each. A volume that cannot be backed
/// up does not keep the others from it, but an I/O error while they are staged fails all of them.
pub(super) fn run(volumes: &[(JobLink<'_>, &BackupTask)]) -> Vec<JobResult> {
    let mut results = Vec::new();
    let mut copies = Vec::new();
    let mut plans = Vec::new();
    for (link, task) in volumes {
        let mut copy = match open_checked(link, task) {
            Ok(copy) => copy,
            Err(failed) => {
                results.push(*failed);
                continue;
            }
        };
        match prepare(&mut copy) {
            Ok(planned) => {
                copies.push(copy);
                plans.push(planned);
            }
            Err(failure) => results.push(result(&copy, Err(failure))),
        }
    }
    if copies.is_empty() {
        return results;
    }
    if let Some(postponed) = postponed_for_space(&mut copies, &plans) {
        results.extend(postponed);
        return results;
    }

    let links: Vec<_> = copies.iter().map(|copy| copy.link).collect();
    let describe =
        &mut |index: usize, copied: &Copied| describe(links[index], &mut plans[index], copied);
    let outcomes = copy::run(&mut copies, describe);
    for ((mut copy, planned), outcome) in copies.into_iter().zip(plans).zip(outcomes) {
        let outcome = finish(&mut copy, planned, outcome);
        results.push(result(&copy, outcome));
    }
    results
}

/// Opens and checks a volume's repository, because a new generation would refer to its damaged
/// data. If the operator has asked for that, a damaged repository gets a successor.
fn open_checked<'a>(
    link: &'a JobLink<'a>,
    task: &'a BackupTask,
) -> std::result::Result<VolumeCopy<'a>, Box<JobResult>> {
    let not_opened = |failure| Box::new(JobResult::new(link.job.clone(), Err(failure)));
    let request = SessionRequest::writing(&link.job.volume, &task.target);
    let failed = match VolumeCopy::open(link, task, &request) {
        Ok(copy) => match check(&copy) {
            Ok(()) => return Ok(copy),
            Err(failure) => Box::new(result(&copy, Err(failure))),
        },
        Err(failure) => not_opened(failure),
    };

    let is_damaged = failed.outcome.as_ref().is_err_and(|it| it.kind == VolumeFailureKind::Damaged);
    if !is_damaged || !task.exceptions.replaces_damaged {
        return Err(failed);
    }

    let request = SessionRequest { starts_successor: true, ..request };
    let mut copy = VolumeCopy::open(link, task, &request).map_err(not_opened)?;
    copy.notes.push("it is in a new repository, and the damaged one is kept".to_owned());
    Ok(copy)
}

/// Plans a generation, and creates its repository if there is none.
fn prepare(copy: &mut VolumeCopy<'_>) -> Result<Planned> {
    memory::check(0)?;
    let planned = plan(copy)?;
    if !copy.restic.facts().is_initialized {
        copy.restic.run(SandboxAccess::Nothing, &["init"])?;
    }
    Ok(planned)
}

/// Returns the results of a job that has to ask its card for space, or `None` if it can go on. All
/// its volumes wait, because they are copied at one instant. An early copy is omitted instead.
fn postponed_for_space(copies: &mut [VolumeCopy<'_>], plans: &[Planned]) -> Option<Vec<JobResult>> {
    let changes = plans.iter().map(|planned| planned.changed_bytes);
    let sizes = match needed_space::shortage(&Vec::from_iter(copies.iter().zip(changes))) {
        Ok(shortage) => shortage?,
        Err(failure) => {
            return Some(copies.iter().map(|copy| result(copy, Err(failure.clone()))).collect());
        }
    };

    if copies.iter().any(|copy| is_omitted_for_space(copy, sizes.iter().sum())) {
        let omitted = |copy: &VolumeCopy<'_>| {
            let reason =
                format!("it gets no early copy, because {} is short of space", copy.task.target);
            JobResult { is_omitted: true, ..result(copy, Ok(reason)) }
        };
        return Some(copies.iter().map(omitted).collect());
    }

    let mut results = Vec::new();
    for (copy, bytes) in copies.iter_mut().zip(sizes) {
        // The owner may have lowered the retention in order to make space.
        if let Err(failure) = copy.apply_retention() {
            results.push(result(copy, Err(failure)));
            continue;
        }
        let waiting = format!("asking {} for {} of space", copy.task.target, size(bytes));
        let waiting = result(copy, Err(VolumeFailureKind::Full.because(waiting)));
        results.push(JobResult { measured_bytes: Some(bytes), ..waiting });
    }
    Some(results)
}

/// Returns whether this is an early copy that does not ask for the `bytes` which its job needs.
fn is_omitted_for_space(copy: &VolumeCopy<'_>, bytes: u64) -> bool {
    let newest = generations::complete(&copy.snapshots).pop().map(|stored| stored.generation);
    let limit = copy.restic.facts().card_limit.unwrap_or(0);
    copy.task.occasion == BackupOccasion::NewVolume
        && !new_volumes::may_ask_for_space(newest.as_ref(), bytes, limit)
}

fn result(copy: &VolumeCopy<'_>, outcome: Result<String>) -> JobResult {
    use VolumeFailureKind::{Inconsistent, Refused};
    if outcome.as_ref().is_err_and(|it| !matches!(it.kind, Inconsistent | Refused)) {
        copy.restic.discard_cache();
    }
    let content = survey::content(&copy.snapshots);
    let generations = Some(content.generations);
    let listing = content.listing;
    JobResult { generations, listing, ..JobResult::new(copy.link.job.clone(), outcome) }
}

/// Checks that the directory may be backed up, and returns its next generation.
fn plan(copy: &mut VolumeCopy<'_>) -> Result<Planned> {
    let job = copy.link.job;
    let force = copy.task.force;
    let ancestry = Ancestry::read(job, &job.path);
    check_directory(&job.path, &ancestry)?;

    let stored = generations::complete(&copy.snapshots);
    let copied_at = stored.last().map_or(i64::MIN, |newest| newest.generation.time);
    let listed = stored.into_iter().map(|it| it.generation);
    let known: Vec<_> = job.known.iter().cloned().chain(listed).collect();
    let past = Some(history::before_backup(job, &ancestry.ancestors, &known, force)?);
    let newest = known.iter().max_by_key(|generation| generation.number);

    let Measurement { fingerprint, changed_bytes, .. } =
        directories::measure_since(&job.path, copied_at);
    // A directory that is as it was restored may be empty, because the operator chose that.
    let is_unchanged = ancestry.fingerprint.as_ref() == Some(&fingerprint);
    copy.had_data = newest.is_some_and(|newest| newest.bytes > 0) && !force && !is_unchanged;

    let number = newest.map_or(1, |newest| newest.number + 1);
    let generation = Generation {
        number,
        time: job.time,
        node: job.node.clone(),
        past,
        app: copy.task.options.app.clone(),
        ..Generation::default()
    };
    Ok(Planned { generation, fingerprint, changed_bytes })
}

/// Fails unless a volume's directory is complete, and on a supported file system.
fn check_directory(path: &Path, ancestry: &Ancestry) -> Result<()> {
    let is_absent = fs::symlink_metadata(path).is_err_and(|it| it.kind() == ErrorKind::NotFound);
    if is_absent || ancestry.exchange.is_some() {
        let state = if is_absent { "missing" } else { "only partly restored" };
        return Err(VolumeFailureKind::Missing.because(format!("{} is {state}", path.display())));
    }
    instant::check_file_system(path)
}

/// Returns the tags of a generation. The ancestry is written first, so that the directory descends
/// from the generation whenever the power fails.
fn describe(link: &JobLink<'_>, planned: &mut Planned, copied: &Copied) -> Result<Vec<String>> {
    let job = link.job;
    let generation = &mut planned.generation;
    generation.id = copied.id.clone();
    generation.bytes = copied.bytes;
    generation.is_unverified = copied.is_unverified;
    let past = generation.past.iter().flatten().chain([&generation.id]).cloned().collect();
    let restored_by = Ancestry::read(job, &job.path).restored_by;
    let ancestry = Ancestry { restored_by, ..Ancestry::new(job, past, String::new()) };
    ancestry::write(job, vec![(&job.path, ancestry)])?;
    let generation = generation.clone();
    let unverified = copied.unverified_ctimes;
    let mut tags = StoredGeneration { generation, changes: String::new(), unverified }.tags();
    tags.extend([format!("claim={}", job.claim), format!("volume={}", job.volume)]);
    Ok(tags)
}

/// Removes what is obsolete after an attempt, and returns the summary.
fn finish(copy: &mut VolumeCopy<'_>, planned: Planned, outcome: Result<()>) -> Result<String> {
    // A failed attempt leaves data behind. The other failures may mean that the store is gone.
    let kind = outcome.as_ref().err().map(|failure| failure.kind);
    let cleaned = match kind {
        None | Some(VolumeFailureKind::Inconsistent | VolumeFailureKind::Full) => {
            copy.clean_up(kind)
        }
        Some(_) => Ok(()),
    };
    outcome?;
    // The new generation may refer to the damaged data, so it is not announced.
    if let Err(failure) = &cleaned
        && failure.kind == VolumeFailureKind::Damaged
    {
        return Err(failure.clone());
    }

    let job = copy.link.job;
    let Generation { number, bytes, is_unverified, .. } = planned.generation;
    let stored = format!("generation {number} ({}) is on {}", size(bytes), copy.task.target);
    let stored = [vec![stored], copy.notes.clone()].concat().join("; ");
    if is_unverified {
        let message = format!("its files did not hold still, so only the unverified {stored}");
        return Err(VolumeFailureKind::Inconsistent.because(message));
    }
    let ancestry =
        Ancestry { fingerprint: Some(planned.fingerprint), ..Ancestry::read(job, &job.path) };
    ancestry::write(job, vec![(&job.path, ancestry)])?;

    match cleaned {
        Ok(()) => Ok(stored),
        Err(failure) if failure.kind == VolumeFailureKind::Refused => {
            let message = format!("{stored}, but the old ones stay: {failure}");
            Err(VolumeFailure { message, ..failure })
        }
        Err(failure) => Err(failure),
    }
}

/// Checks the repository, and verifies a part of its data if that is due. A failure repeats the
/// same part next time.
fn check(copy: &VolumeCopy<'_>) -> Result<()> {
    if !copy.restic.facts().is_initialized {
        return Ok(());
    }

    copy.link.step("checking the repository")?;
    if copy.task.successes % CHECK_EVERY != CHECK_EVERY - 1 {
        return copy.restic.check().map(drop);
    }
    let part = copy.task.successes / CHECK_EVERY % CHECK_PARTS + 1;
    copy.restic.check_with_data(part, CHECK_PARTS).map(drop)
}
