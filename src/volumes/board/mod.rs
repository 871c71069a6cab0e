//! The agent: root's part on a server or a worker. It asks a store for jobs until there are none.
//!
//! `backup`, `restore`, `free_space` and `survey` implement the jobs. Before a backup, `encryption`
//! and `needed_space` check its target. `restic` runs restic in a sandbox, with a
//! `cache`. `ancestry` stores the history of each directory, `directories` describes them,
//! `replace` renames them, `omissions` tells what a restore may leave out, and `client` calls the
//! stores.
//!
//! `files` reads single paths for the operator, with `open_generation` and `destination`.

mod ancestry;
mod backup;
mod cache;
mod client;
mod copy;
mod destination;
mod directories;
mod encryption;
mod fetch;
mod files;
mod free_space;
pub mod instant;
mod location;
pub mod memory;
mod needed_space;
mod omissions;
mod open_generation;
mod replace;
mod restic;
mod restore;
mod sandbox;
mod survey;

pub use files::{CopyReader, FoundPath};
pub use location::protect_data_directories;
#[cfg(test)]
pub(crate) use needed_space::required_space;

use std::fs::File;
use std::path::Path;

use self::client::{JobLink, StoreClient};
use self::directories::Inspection;
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::model::protocol::{JobResult, VolumeJob, VolumeTask};
use k3s_server_appliance::boards::volume_jobs::{AgentRequest, UnreachableStores};
use k3s_server_base::announce;
use k3s_server_base::events::EventId;

/// Takes the daemon's request from its runtime directory, and does this board's jobs. `scratch` is
/// a private directory in memory.
pub fn run(daemon_directory: &Path, scratch: &Path) -> Result<()> {
    let lock = File::open(scratch).cannot(format!("open {}", scratch.display()))?;
    lock.try_lock().cannot("exclude other agents on this board")?;
    let request = AgentRequest::take(daemon_directory).cannot("read the daemon's request")?;
    let client =
        StoreClient::connect(request, &UnreachableStores::beside(daemon_directory), scratch)?;
    loop {
        // A survey that fails must not keep the board from its backups.
        if let Err(failure) = survey::run(&client, scratch) {
            tracing::info!("the survey of this board is postponed: {failure}");
        }
        let Some(job) = client.next_job()? else { return Ok(()) };
        for mut result in work(&JobLink { client: &client, job: &job, scratch }) {
            let is_examined = job.task == VolumeTask::Verify;
            result.outcome = result.outcome.map_err(|failure| with_fix_for(&job, failure));
            if !is_examined {
                log(&result);
            }
            let is_volume = location::check(&result.job.path).is_ok();
            let inspection = if is_examined { Inspection::Files } else { Inspection::Records };
            result.directories = is_volume.then(|| directories::find(&result.job, inspection));
            client.report(&result)?;
        }
    }
}

/// Does a job, and returns its result and those of its companions.
fn work(link: &JobLink<'_>) -> Vec<JobResult> {
    let job = link.job;
    let outcome = match &job.task {
        VolumeTask::Backup(task) => {
            if let Some(result) = backup::omitted(job, task) {
                return vec![result];
            }

            let mut results = Vec::new();
            let mut volumes = Vec::new();
            for job in [job].into_iter().chain(&task.companions) {
                let VolumeTask::Backup(task) = &job.task else { continue };
                match directories::check(job).and_then(|()| encryption::check(job, task)) {
                    Ok(()) => volumes.push((JobLink { job, ..*link }, task)),
                    Err(failure) => results.push(JobResult::new(job.clone(), Err(failure))),
                }
            }
            results.extend(backup::run(&volumes));
            // The operator's command ends with the result of its own volume, so that comes last.
            results.sort_by_key(|result| result.job.volume == job.volume);
            return results;
        }
        VolumeTask::Restore(_) => return restore::run(link),
        VolumeTask::FreeSpace(task) => return vec![free_space::run(link, task)],
        VolumeTask::Quarantine => directories::check(job).and_then(|()| restore::quarantine(job)),
        // Every result describes the directories.
        VolumeTask::Verify | VolumeTask::List => Ok(String::new()),
    };
    vec![JobResult::new(job.clone(), outcome)]
}

/// Adds the fix of a failure whose fix depends on the job.
fn with_fix_for(job: &VolumeJob, failure: VolumeFailure) -> VolumeFailure {
    let VolumeJob { node, claim, task, .. } = job;
    if failure.kind == VolumeFailureKind::NotInstalled {
        return failure.with_fix(format!("run `apt install restic bubblewrap` on {node}"));
    }
    if failure.kind == VolumeFailureKind::Damaged && matches!(task, VolumeTask::Restore(_)) {
        return failure.with_fix(format!(
            "choose another generation from `k3s-server volume list {claim}`, and restore it with \
             --at; older ones, and those on another target, may be whole"
        ));
    }
    failure
}

fn log(JobResult { job, outcome, measured_bytes, is_omitted, .. }: &JobResult) {
    let claim = &job.claim;
    match (&job.task, outcome) {
        // The step has logged what it has deleted.
        (VolumeTask::FreeSpace(_), Ok(_)) => {}
        (VolumeTask::Backup(_), Err(waiting)) if measured_bytes.is_some() => {
            tracing::info!("{claim}: {waiting}");
        }
        (VolumeTask::Backup(_), Ok(reason)) if *is_omitted => tracing::info!("{claim}: {reason}"),
        (VolumeTask::Backup(_), Ok(done)) => announce!(EventId::VolumeBackedUp, "{claim}: {done}"),
        (_, Ok(done)) => {
            announce!(EventId::VolumeDirectoryChanged, "{claim}: {done}");
        }
        (_, Err(failure)) => {
            let fix = failure.fix(claim).map(|fix| fix.replace('\n', " "));
            let fix = fix.as_deref().or(EventId::VolumeJobFailed.fix());
            announce!(EventId::VolumeJobFailed, fix: fix, "{claim}: {failure}");
        }
    }
}
