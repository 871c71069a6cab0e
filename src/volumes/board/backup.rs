//! Adds one generation to the repository of each volume of a job, if its history allows that.

use std::fs;
use std::io::ErrorKind;

use super::client::JobLink;
use super::copy::{self, VolumeCopy};
use super::lineage::Lineage;
use super::restic::SandboxAccess;
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{self, StoredGeneration};
use crate::instant;
use crate::protocol::BackupTask;
use crate::records::Generation;
use k3s_server_appliance::conditions::formatting::size;

/// Every so many backups, one of [`CHECK_PARTS`] parts of the repository is read and verified: all
/// of it in a week, at the default interval. restic would otherwise keep referring to damaged data.
const CHECK_EVERY: u32 = 4;
const CHECK_PARTS: u32 = 7;

/// Runs a backup. `found` receives the repository's generations whenever they could be listed, even
/// if the backup fails.
pub(super) fn run(
    link: &JobLink<'_>,
    task: &BackupTask,
    found: &mut Option<Vec<Generation>>,
) -> Result<String> {
    let mut copy = VolumeCopy::open(link, task)?;
    // The check comes first. A generation in a damaged repository may refer to the damaged data,
    // and must not push out the older ones.
    let added = check(&copy).and_then(|()| add_generation(&mut copy));
    // A failed attempt leaves data behind. The other failures may mean that the store is gone.
    let kind = added.as_ref().err().map(|failure| failure.kind);
    let cleaned = match kind {
        None | Some(VolumeFailureKind::Inconsistent | VolumeFailureKind::Full) => {
            copy.clean_up(kind)
        }
        Some(_) => Ok(()),
    };
    *found = Some(listed(&copy));
    let Generation { number, bytes, .. } = added?;
    cleaned?;
    let summary = format!("generation {number} ({}) is on {}", size(bytes), task.target);
    Ok([vec![summary], copy.notes].concat().join("; "))
}

fn listed(copy: &VolumeCopy<'_>) -> Vec<Generation> {
    generations::complete(&copy.snapshots).into_iter().map(|it| it.generation).collect()
}

fn add_generation(copy: &mut VolumeCopy<'_>) -> Result<Generation> {
    let (job, force) = (copy.link.job, copy.task.force);
    if fs::symlink_metadata(&job.path).is_err_and(|it| it.kind() == ErrorKind::NotFound) {
        let message = format!("{} is missing", job.path.display());
        return Err(VolumeFailureKind::Missing.because(message));
    }
    instant::check_file_system(&job.path)?;
    let known = [job.known.clone(), listed(copy)].concat();
    if let Some(newest) = Lineage::read(job).lacks(&known).filter(|_| !force) {
        return Err(VolumeFailureKind::Diverged.because(format!(
            "{} is not the directory that generation {} was copied from or restored to, so it may \
             hold older data",
            job.path.display(),
            newest.number
        )));
    }
    let newest = known.iter().max_by_key(|generation| generation.number);
    copy.had_data = newest.is_some_and(|newest| 0 < newest.bytes) && !force;
    let (number, mut added) = (newest.map_or(1, |newest| newest.number + 1), None);
    let results = copy::run(std::slice::from_mut(copy), &mut |_, copied| {
        let (id, bytes, is_unverified) = (copied.id.clone(), copied.bytes, copied.is_unverified);
        let generation = Generation { number, id, time: job.time, bytes, is_unverified };
        // The lineage comes first, so that it covers the generation whenever the power fails.
        Lineage::read(job).write(job, &job.path, std::slice::from_ref(&generation))?;
        added = Some(generation.clone());
        let unverified = copied.unverified_ctimes;
        Ok(StoredGeneration { generation, changes: String::new(), unverified }.tags())
    });
    results.into_iter().collect::<Result<()>>()?;
    added.ok_or_else(|| VolumeFailure::other("no copy was made"))
}

/// Verifies a part of the repository if that is due. A failure repeats the same part next time.
fn check(copy: &VolumeCopy<'_>) -> Result<()> {
    if copy.task.successes % CHECK_EVERY != CHECK_EVERY - 1 {
        return Ok(());
    }
    copy.link.step("checking the repository")?;
    let part = copy.task.successes / CHECK_EVERY % CHECK_PARTS + 1;
    let subset = format!("--read-data-subset={part}/{CHECK_PARTS}");
    copy.restic.run(SandboxAccess::Nothing, &["check", &subset]).map_err(|failure| {
        let is_damage = failure.message.contains("repository contains errors");
        if is_damage { VolumeFailureKind::Damaged.because(failure.message) } else { failure }
    })
}
