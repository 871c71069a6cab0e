//! Carries out one step that frees space on this server's card. `card_limit` decides on the steps.

use std::collections::BTreeSet;

use super::client::JobLink;
use super::restic::Restic;
use super::survey;
use crate::model::failure::Result;
use crate::model::generations::{self, ResticSnapshot};
use crate::model::protocol::{
    JobResult, PruningStep, PruningTask, SessionRequest, UNUSED_PERCENT_MAX,
};
use crate::rules::retention::DeletableSnapshots;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::formatting::to_the_minute;

/// Does a step, and returns its result with the generations that the repository has afterwards.
pub(super) fn run(link: &JobLink<'_>, task: &PruningTask) -> JobResult {
    let mut result = JobResult::new(link.job.clone(), Ok(String::new()));
    if let Err(failure) = carry_out(link, task, &mut result) {
        result.outcome = Err(failure);
    }
    result
}

fn carry_out(link: &JobLink<'_>, task: &PruningTask, result: &mut JobResult) -> Result<()> {
    let request = SessionRequest::writing(&link.job.volume, &task.target);
    let restic = Restic::open(link, &SessionRequest { frees_space: true, ..request })?;
    let snapshots = restic.snapshots()?;
    describe(&snapshots, result);

    // If the record is outdated, the result corrects it, and the store decides again.
    let Some(deletable) = DeletableSnapshots::for_space(&snapshots, task) else { return Ok(()) };
    if let PruningStep::Measure(ids) = &task.step {
        result.measured_bytes = Some(restic.stored_bytes(&snapshots_of(ids, &snapshots))?);
        return Ok(());
    }

    let limits = [
        format!("--max-unused={UNUSED_PERCENT_MAX}%"),
        format!("--max-repack-size={}", task.repack_bytes),
    ];
    let deleted = restic.delete(restic.check()?, &deletable, &[&limits[0], &limits[1]]);
    if !deletable.ids().is_empty() {
        let remaining = restic.snapshots()?;
        describe(&remaining, result);
        log_deletion(link, task, &snapshots, &remaining);
    }
    deleted
}

fn describe(snapshots: &[ResticSnapshot], result: &mut JobResult) {
    let content = survey::content(snapshots);
    result.generations = Some(content.generations);
    result.listing = content.listing;
}

/// Returns the ids of both snapshots of each of these generations.
fn snapshots_of(ids: &BTreeSet<String>, snapshots: &[ResticSnapshot]) -> Vec<String> {
    let mut generations = generations::complete(snapshots);
    generations.retain(|stored| ids.contains(&stored.generation.id));
    generations.into_iter().flat_map(|stored| [stored.generation.id, stored.changes]).collect()
}

fn log_deletion(
    link: &JobLink<'_>,
    task: &PruningTask,
    before: &[ResticSnapshot],
    after: &[ResticSnapshot],
) {
    let remaining = generations::complete(after);
    for stored in generations::complete(before).iter().filter(|it| !remaining.contains(it)) {
        announce!(
            EventId::VolumeCopiesDeleted,
            "{}: deleted generation {} of {} on {}, because that card needs the space",
            link.job.claim,
            stored.generation.number,
            to_the_minute(stored.generation.time),
            task.target
        );
    }
}
