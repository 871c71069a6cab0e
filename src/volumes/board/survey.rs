//! Compares the records with this board's directories and with its store's repositories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::client::{JobLink, StoreClient};
use super::restic::Restic;
use super::{directories, lineage, location};
use crate::failure::Result;
use crate::generations::{self, ResticSnapshot};
use crate::history;
use crate::protocol::{
    RepositoryContent, SessionRequest, SurveyFinding, SurveyJob, SurveyedTarget, VolumeJob,
};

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
    // A store of an earlier release refuses the request.
    let Ok(Some(SurveyJob { mut survey, mut volumes, targets, storage_paths, known_volumes })) =
        client.ask(None, "next-survey", &())?
    else {
        return Ok(());
    };
    let found = storage_paths.iter().flat_map(|path| lineage::volumes_in(path));
    volumes.extend(
        found.filter(|(name, _)| !known_volumes.contains(name)).map(|(_, job)| (job, true)),
    );
    for (job, examines) in volumes.into_iter().filter(|(job, _)| location::check(&job.path).is_ok())
    {
        let mut found = directories::find(&job, examines);
        found.sort_by(|a, b| a.path.cmp(&b.path));
        if !found.iter().eq(job.directories.iter().filter(|it| it.node == job.node)) {
            let finding =
                SurveyFinding::Directories { volume: job.volume, claim: job.claim, found };
            client.ask::<()>(None, "survey-finding", &finding)??;
        }
    }
    for surveyed in targets {
        match list(client, scratch, &surveyed) {
            Ok(()) if survey.listed.contains(&surveyed.target) => {}
            Ok(()) => survey.listed.push(surveyed.target),
            Err(failure) => survey.failures.push((surveyed.target, failure.message)),
        }
    }
    client.ask(None, "survey-result", &survey)?
}

/// Reports each repository of a target whose snapshots are not those of its record.
fn list(client: &StoreClient, scratch: &Path, surveyed: &SurveyedTarget) -> Result<()> {
    let SurveyedTarget { target, store, listings } = surveyed;
    let found: BTreeMap<String, String> = client.ask(Some(*store), "repositories", target)??;
    for volume in found.keys().chain(listings.keys()).collect::<BTreeSet<_>>() {
        let [recorded, listing] =
            [listings, &found].map(|it| it.get(volume).cloned().unwrap_or_default());
        if recorded == listing {
            continue;
        }
        let job = VolumeJob { store: Some(*store), ..VolumeJob::default() };
        let (volume, target) = (volume.clone(), target.clone());
        let session =
            SessionRequest { volume: volume.clone(), target: target.clone(), writes: false };
        let read = || Restic::open(&JobLink { client, job: &job, scratch }, &session)?.snapshots();
        let snapshots = if listing.is_empty() { Ok(Vec::new()) } else { read() };
        let content = snapshots.map(|snapshots| content(&snapshots));
        let finding = SurveyFinding::Repository { volume, target, recorded, content };
        client.ask::<()>(None, "survey-finding", &finding)??;
    }
    Ok(())
}
