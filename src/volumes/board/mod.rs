//! The agent: root's part on a server or a worker. It asks a store for jobs until there are none.
//!
//! `backup` and `restore` implement the jobs, `restic` runs restic in a sandbox, `lineage` tracks
//! which generations a directory descends from, and `client` calls the stores.

mod backup;
mod client;
mod copy;
mod fetch;
mod lineage;
mod location;
mod restic;
mod restore;
mod sandbox;

use std::fs::File;
use std::path::Path;

use self::client::{JobLink, StoreClient};
use crate::failure::{Context as _, Result};
use crate::protocol::{JobResult, VolumeJob, VolumeTask};
use k3s_server_appliance::boards::volume_jobs::AgentRequest;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;

/// Takes the daemon's request from its runtime directory, and does this board's jobs. `scratch` is
/// a private directory in memory.
pub fn run(daemon_directory: &Path, scratch: &Path) -> Result<()> {
    let lock = File::open(scratch).cannot(format!("open {}", scratch.display()))?;
    lock.try_lock().cannot("exclude other agents on this board")?;
    let request = AgentRequest::take(daemon_directory).cannot("read the daemon's request")?;
    let client = StoreClient::connect(request, scratch)?;
    while let Some(job) = client.next_job()? {
        let link = JobLink { client: &client, job: &job, scratch };
        let (mut generations, mut is_skipped) = (None, false);
        let outcome = location::check(&job.path).and_then(|()| match &job.task {
            VolumeTask::Backup(task) => backup::run(&link, task, &mut generations),
            VolumeTask::Restore(order) if order.only_if_missing && restore::is_present(&job)? => {
                is_skipped = true;
                Ok("its directory is present, and was left as it is".to_owned())
            }
            VolumeTask::Restore(order) => restore::run(&link, order),
            VolumeTask::Quarantine => restore::quarantine(&job),
        });
        if !is_skipped {
            log(&job, &outcome);
        }
        client.report(&JobResult { job, generations, is_skipped, outcome })?;
    }
    Ok(())
}

fn log(job: &VolumeJob, outcome: &Result<String>) {
    let claim = &job.claim;
    match (&job.task, outcome) {
        (VolumeTask::Backup(_), Ok(done)) => announce!(EventId::VolumeBackedUp, "{claim}: {done}"),
        (VolumeTask::Restore(_) | VolumeTask::Quarantine, Ok(done)) => {
            announce!(EventId::VolumeDirectoryChanged, "{claim}: {done}");
        }
        (_, Err(failure)) => {
            let fix = failure.kind.remedy().or(EventId::VolumeJobFailed.remedy());
            announce!(EventId::VolumeJobFailed, fix: fix, "{claim}: {failure}");
        }
    }
}
