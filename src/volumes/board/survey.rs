//! Compares the records with this board's directories and with its store's repositories, and
//! deletes what the survey names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::client::{JobLink, StoreClient};
use super::directories::Inspection;
use super::restic::Restic;
use super::{ancestry, directories, location, replace};
use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::generations::{self, ResticSnapshot};
use crate::model::history;
use crate::model::protocol::{
    RepositoryContent, SessionRequest, SurveyFinding, SurveyJob, SurveyedTarget, VolumeJob,
};
use crate::rules::retention::{DeletableSnapshots, ForgottenDirectory};
use crate::rules::survey::needs_report;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;

/// Returns what a record stores about a repository with these snapshots.
pub(super) fn content(snapshots: &[ResticSnapshot]) -> RepositoryContent {
    let all = generations::complete(snapshots).into_iter().map(|it| it.generation);
    let claim = snapshots.iter().rev().find_map(|snapshot| snapshot.value("claim"));
    RepositoryContent {
        claim: claim.unwrap_or_default().to_owned(),
        generations: history::for_record(all.collect()),
        listing: generations::listing(snapshots.iter().map(|it| it.id.as_str())),
    }
}

/// Makes the survey that is due, if one is.
pub(super) fn run(client: &StoreClient, scratch: &Path) -> Result<()> {
    let Some(SurveyJob { mut survey, mut volumes, targets, storage_paths, known_volumes }) =
        client.ask(None, "next-survey", &())??
    else {
        return Ok(());
    };
    let found = storage_paths.iter().flat_map(|path| ancestry::volumes_in(path));
    volumes.extend(
        found.filter(|(name, _)| !known_volumes.contains(name)).map(|(_, job)| (job, true)),
    );
    for (job, examines) in volumes.into_iter().filter(|(job, _)| location::check(&job.path).is_ok())
    {
        delete_directories(&job);
        let inspection = if examines { Inspection::Files } else { Inspection::Records };
        let mut found = directories::find(&job, inspection);
        found.sort_by(|a, b| a.path.cmp(&b.path));
        if needs_report(&job, &found) {
            let finding =
                SurveyFinding::Directories { volume: job.volume, claim: job.claim, found };
            client.ask::<()>(None, "survey-finding", &finding)??;
        }
    }
    for surveyed in targets {
        if !prune(client, scratch, &surveyed) {
            survey.unpruned.push(surveyed.target.clone());
        }
        match list(client, scratch, &surveyed) {
            Ok(()) if survey.listed.contains(&surveyed.target) => {}
            Ok(()) => survey.listed.push(surveyed.target),
            Err(failure) => survey.failures.push((surveyed.target, failure.message)),
        }
    }
    client.ask(None, "survey-result", &survey)?
}

fn delete_directories(job: &VolumeJob) {
    if job.forgotten_directories.is_empty() || directories::check(job).is_err() {
        return;
    }
    for directory in ForgottenDirectory::among(job, &directories::find(job, Inspection::Records)) {
        let claim = &job.claim;
        let path = directory.path().display();
        match replace::delete(job, &directory) {
            Ok(()) => announce!(EventId::VolumeCopiesDeleted, "{claim}: deleted {path}"),
            Err(failure) => tracing::warn!("{claim}: {failure}"),
        }
    }
}

/// Deletes the surplus generations on a target, and returns whether that has succeeded.
fn prune(client: &StoreClient, scratch: &Path, surveyed: &SurveyedTarget) -> bool {
    let SurveyedTarget { target, store, surplus, .. } = surveyed;
    let job = VolumeJob { store: Some(*store), ..VolumeJob::default() };
    let link = JobLink { client, job: &job, scratch };

    let mut is_done = true;
    for volume in surplus.keys() {
        if let Err(failure) = prune_repository(&link, surveyed, volume) {
            tracing::warn!("{volume}: cannot delete old generations on {target}: {failure}");
            is_done = false;
        }
    }
    is_done
}

fn prune_repository(link: &JobLink<'_>, surveyed: &SurveyedTarget, volume: &str) -> Result<()> {
    let SurveyedTarget { target, surplus, .. } = surveyed;
    let restic = Restic::open(link, &SessionRequest::writing(volume, target))?;
    let Some(deletable) = DeletableSnapshots::in_survey(&restic.snapshots()?, surveyed, volume)
    else {
        return Ok(());
    };

    restic.delete(restic.check()?, &deletable, &["--max-unused=5%"])?;
    announce!(
        EventId::VolumeCopiesDeleted,
        "{volume}: deleted {} of its generations on {target}",
        surplus[volume].len()
    );
    Ok(())
}

/// Reports each repository of a target whose snapshots are not those of its record.
fn list(client: &StoreClient, scratch: &Path, surveyed: &SurveyedTarget) -> Result<()> {
    let SurveyedTarget { target, store, listings, .. } = surveyed;
    let found: BTreeMap<String, String> = client.ask(Some(*store), "repositories", target)??;
    let job = VolumeJob { store: Some(*store), ..VolumeJob::default() };
    let link = JobLink { client, job: &job, scratch };

    for volume in found.keys().chain(listings.keys()).collect::<BTreeSet<_>>() {
        let recorded = listings.get(volume).cloned().unwrap_or_default();
        let listing = found.get(volume).cloned().unwrap_or_default();
        if recorded == listing {
            continue;
        }

        let snapshots = if listing.is_empty() {
            Ok(Vec::new())
        } else {
            let session = SessionRequest::reading(volume, target);
            Restic::open(&link, &session).and_then(|restic| restic.snapshots())
        };
        // A lack of memory on this board does not make the repository unreadable.
        if let Err(failure) = &snapshots
            && failure.kind == VolumeFailureKind::LowMemory
        {
            return Err(failure.clone());
        }

        let finding = SurveyFinding::Repository {
            volume: volume.clone(),
            target: target.clone(),
            recorded,
            found: listing,
            content: snapshots.map(|snapshots| content(&snapshots)),
        };
        client.ask::<()>(None, "survey-finding", &finding)??;
    }
    Ok(())
}
