//! Finds out whether a backup fits on its card before it writes anything.

use serde::Deserialize;

use super::copy::{HOST, VolumeCopy};
use super::restic::SandboxAccess;
use crate::board::instant::Excludes;
use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::generations;
use crate::model::protocol::SpaceCheck;
use crate::model::snapshot_paths::VOLUME;

/// The space for a generation's two snapshots, their index, and the directories of new packs.
const GENERATION_OVERHEAD: u64 = 256 << 10;

/// The fields of a line of `restic backup --json --verbose=2` about one file or directory.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ItemMessage {
    data_size_in_repo: u64,
    metadata_size_in_repo: u64,
}

/// Returns the space that each volume of a job needs if the receiver has to free some first, and
/// `None` if the job can go on. Each volume comes with the most that its changes can take.
pub(super) fn shortage(volumes: &[(&VolumeCopy<'_>, u64)]) -> Result<Option<Vec<u64>>> {
    let Some(facts) = volumes.last().map(|(copy, _)| copy.restic.facts()) else { return Ok(None) };
    // Only a store with a limit answers a request for space.
    let Some((usable, limit)) = facts.card_space.zip(facts.card_limit) else { return Ok(None) };
    let fits = |sizes: &[u64]| {
        let checks = volumes.iter().map(|(copy, _)| copy.task.space_check);
        let mut required = checks.zip(sizes).map(|(check, bytes)| required_space(check, *bytes));
        required
            .try_fold(0, |sum: u64, bytes| sum.checked_add(bytes?))
            .is_some_and(|sum| sum <= usable)
    };

    let mut sizes: Vec<_> = volumes.iter().map(|(_, most)| most + GENERATION_OVERHEAD).collect();
    if fits(&sizes) {
        return Ok(None);
    }

    // Those sizes count unchanged parts of files, holes and excluded paths, and no compression.
    for ((copy, _), size) in volumes.iter().zip(&mut sizes) {
        *size = measure(copy, limit)? + GENERATION_OVERHEAD;
    }
    Ok(if fits(&sizes) { None } else { Some(sizes) })
}

/// Returns the usable space with which a backup of this size may begin, or `None` if it has to ask
/// the receiver in any case.
pub const fn required_space(check: SpaceCheck, bytes: u64) -> Option<u64> {
    match check {
        SpaceCheck::IfNeeded => Some(bytes),
        SpaceCheck::AlwaysAsk => None,
    }
}

/// Returns the bytes that a backup would add to its repository. It reads the changed files, writes
/// nothing, and stops as soon as the result exceeds `limit`.
fn measure(copy: &VolumeCopy<'_>, limit: u64) -> Result<u64> {
    copy.link.step("measuring the new data")?;
    let top = format!("/{VOLUME}");
    let newest = generations::complete(&copy.snapshots).pop();
    let parent = newest.map_or("--force".to_owned(), |it| format!("--parent={}", it.generation.id));
    let excludes = Excludes::new(&copy.task.options.excludes);
    let excludes: Vec<_> = excludes.for_restic().map(|it| format!("--exclude={it}")).collect();

    let mut arguments = vec!["backup", "--dry-run", "--json", "--verbose=2", HOST, &parent, &top];
    arguments.extend(excludes.iter().map(String::as_str));

    let mut bytes = 0;
    let access = SandboxAccess::Read(&copy.link.job.path, &top);
    let ended = copy.restic.stream(access, &arguments, &mut |line| {
        let item: ItemMessage = serde_json::from_str(line).unwrap_or_default();
        bytes += item.data_size_in_repo + item.metadata_size_in_repo;
        if bytes > limit {
            return Err(VolumeFailureKind::TooLarge.because("the volume exceeds the limit"));
        }
        Ok(())
    });
    if bytes <= limit {
        ended?;
    }
    Ok(bytes)
}
