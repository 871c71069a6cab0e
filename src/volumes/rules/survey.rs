//! Decides when a board compares the records with its directories and repositories, and how its
//! findings change a record. Every function is pure.
//!
//! Surveys make the records a cache: they rebuild what a restore of the datastore or a new cluster
//! lacks, and drop what a new card has lost.

use std::collections::BTreeMap;

use crate::model::protocol::{
    SessionRequest, SurveyFinding, SurveyJob, SurveyedTarget, VolumeJob, VolumeTask,
};
use crate::model::records::{
    BackupTarget, BoardSurvey, DirectoryState, FOUND_WITHOUT_VOLUME, START_TIMEOUT, SURVEY_PREFIX,
    VolumeDirectory, VolumeRecord,
};
use crate::model::state::{Volume, VolumeClusterState, VolumeHost};
use crate::model::{history, repository_names};
use crate::rules::{jobs, retention, schedule};
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::{self, ObjectChange};
use k3s_server_settings::config::is_file_name;

/// The time between two looks at a board's directories, in seconds. Such a survey reads no
/// repository and normally no file of a volume.
const INTERVAL: u64 = 5 * 60;

/// Returns whether a node has made a survey since it started and the servers last changed.
pub fn is_current(state: &VolumeClusterState, node: &str) -> bool {
    state.survey_of(node).is_some_and(|survey| survey.time != 0)
}

/// Returns whether a board has yet to respond to the operator's request.
pub fn is_awaited(state: &VolumeClusterState, board: &VolumeHost, serial: u64) -> bool {
    let last = state.survey_of(&board.node);
    board.is_up && last.map_or(0, |last| last.serial) < serial
}

/// Returns the targets that a board lists: those that its store serves.
fn targets(state: &VolumeClusterState, board: &VolumeHost) -> Vec<BackupTarget> {
    let all = [BackupTarget::Server(board.name.clone())].into_iter().chain(state.second_target());
    all.filter(|it| board.store.is_some() && state.store_of(it).ok() == board.store).collect()
}

/// Returns the targets of a board's next survey, or `None` if no survey is due.
fn due_targets(state: &VolumeClusterState, board: &VolumeHost) -> Option<Vec<BackupTarget>> {
    let mut targets = targets(state, board);

    let request = &state.survey_request;
    let is_recent = state.now.abs_diff(request.time) < START_TIMEOUT;
    if is_recent && is_awaited(state, board, request.serial) {
        return Some(targets);
    }

    if !(state.is_enabled() || state.trial_server().is_some()) || !board.is_up {
        return None;
    }
    if !is_current(state, &board.node) {
        return Some(targets);
    }

    let last = state.surveys.get(&board.node)?;
    let has_new_target = targets.iter().any(|it| !last.has_tried(it));
    // Each survey is a write, and a cluster without volumes has no directory to look at.
    let is_idle = state.volumes.is_empty() && state.records.is_empty() && last.failures.is_empty();
    if !has_new_target && (is_idle || state.now.abs_diff(last.time) < INTERVAL) {
        return None;
    }

    targets.retain(|target| needs_listing(state, last, target));
    Some(targets)
}

/// Returns whether a periodic survey reads a target, because its content is unknown or some of its
/// generations can be deleted.
fn needs_listing(state: &VolumeClusterState, last: &BoardSurvey, target: &BackupTarget) -> bool {
    if !last.listed.contains(target) || last.has_failed(target) {
        return true;
    }
    !last.unpruned.contains(target) && !retention::surplus(state, target).is_empty()
}

/// Returns whether a board has a survey to make.
pub fn is_due(state: &VolumeClusterState, board: &VolumeHost) -> bool {
    due_targets(state, board).is_some()
}

/// Returns whether a node may read a target's repositories, in order to list their generations.
pub fn may_list(state: &VolumeClusterState, node: &str, target: &BackupTarget) -> bool {
    state
        .board_of(node)
        .and_then(|board| due_targets(state, board))
        .is_some_and(|all| all.contains(target))
}

/// Returns whether a node may open this session in order to delete generations in its survey.
pub fn may_prune(state: &VolumeClusterState, node: &str, session: &SessionRequest) -> bool {
    session.writes
        && may_list(state, node, &session.target)
        && retention::surplus(state, &session.target).contains_key(&session.volume)
}

fn surveyed(
    state: &VolumeClusterState,
    board: &VolumeHost,
    target: BackupTarget,
) -> Option<SurveyedTarget> {
    let mut listings = BTreeMap::new();
    for (name, (record, _)) in &state.records {
        let Some(repository) = record.repository(&target) else { continue };
        let mut listing = repository.listing.clone();
        let lacks_digest = listing.is_empty() && !repository.generations.is_empty();
        if lacks_digest || repository.unreadable.is_some() {
            // The result never equals a digest, so the repository is read again.
            listing.push('?');
        }
        listings.insert(name.clone(), listing);
    }

    Some(SurveyedTarget {
        store: board.store?,
        surplus: retention::surplus(state, &target),
        target,
        listings,
    })
}

/// Returns the survey that a node has to make now.
pub fn next(state: &VolumeClusterState, node: &str) -> Option<SurveyJob> {
    let board = state.board_of(node)?;
    let targets: Vec<_> = due_targets(state, board)?
        .into_iter()
        .filter_map(|target| surveyed(state, board, target))
        .collect();

    let mut volumes: Vec<_> =
        state.volumes.values().cloned().chain(deleted_volumes(state)).collect();
    let configured = state.boards.iter().filter_map(|it| it.facts.as_ref()?.storage_path.clone());
    let storage_paths = volumes
        .iter()
        .filter(|volume| volume.exclusion.is_none())
        .filter_map(|volume| Some(volume.path.parent()?.to_owned()))
        .chain(configured)
        .collect();

    // Most deleted volumes have left nothing. The search of the storage paths finds what returns.
    volumes.retain(|it| state.volumes.contains_key(&it.name) || has_directory_on(state, it, node));

    Some(SurveyJob {
        survey: new_survey(state, board, &targets),
        volumes: directory_jobs(state, board, &volumes),
        targets,
        storage_paths,
        known_volumes: volumes.into_iter().map(|volume| volume.name).collect(),
    })
}

fn has_directory_on(state: &VolumeClusterState, volume: &Volume, node: &str) -> bool {
    let directories = &state.record(&volume.name).directories;
    directories.iter().any(|it| it.node == node && it.state != DirectoryState::Missing)
}

/// Returns the jobs that list the directories of these volumes on a board, each with whether the
/// operator wants its files examined.
fn directory_jobs(
    state: &VolumeClusterState,
    board: &VolumeHost,
    volumes: &[Volume],
) -> Vec<(VolumeJob, bool)> {
    let request = &state.survey_request;
    let is_requested = is_awaited(state, board, request.serial);
    let being_read = retention::being_read(state);

    let mut jobs = Vec::new();
    for volume in volumes {
        let record = state.record(&volume.name);
        let has_data =
            !record.repositories.is_empty() || has_directory_on(state, volume, &board.node);
        if volume.exclusion.is_some() && !has_data {
            continue;
        }

        let mut job = schedule::job_of(state, volume, &board.node, VolumeTask::List);
        job.is_of_other_node = volume.node != board.node;
        if !being_read.contains(&volume.name) {
            job.forgotten_directories.clone_from(&record.forgotten_directories);
        }
        jobs.push((job, is_requested && request.volumes.contains(&volume.name)));
    }
    jobs
}

/// Returns the record of a survey that begins now. The board adds its results for `targets`.
fn new_survey(
    state: &VolumeClusterState,
    board: &VolumeHost,
    targets: &[SurveyedTarget],
) -> BoardSurvey {
    let last = state.surveys.get(&board.node).filter(|last| last.member == board.member);
    let BoardSurvey { listed, mut unpruned, .. } = last.cloned().unwrap_or_default();
    unpruned.retain(|target| targets.iter().all(|surveyed| surveyed.target != *target));

    BoardSurvey {
        membership: state.membership(),
        unpruned,
        serial: state.survey_request.serial,
        time: state.now,
        member: board.member,
        listed,
        ..BoardSurvey::default()
    }
}

/// Returns the volumes that only a record describes, as far as a survey needs them.
fn deleted_volumes(state: &VolumeClusterState) -> impl Iterator<Item = Volume> {
    let deleted = state.records.iter().filter(|(name, _)| !state.volumes.contains_key(*name));
    deleted.filter_map(|(name, (record, _))| {
        Some(Volume {
            name: name.clone(),
            claim: record.claim.clone(),
            path: record.path()?.to_owned(),
            is_released: true,
            ..Volume::default()
        })
    })
}

/// Returns whether a board has to report the directories that it has found for a job. It does not
/// report that it lacks the volume of another board.
pub fn needs_report(job: &VolumeJob, found: &[VolumeDirectory]) -> bool {
    let recorded = job.directories.iter().filter(|directory| directory.node == job.node);
    if job.is_of_other_node && VolumeDirectory::show_nothing(recorded.clone().chain(found)) {
        return false;
    }
    !recorded.eq(found)
}

/// Returns the name and the new record of the volume that a node's finding is about, unless the
/// finding is outdated or the node may not report it.
pub fn apply(
    state: &VolumeClusterState,
    node: &str,
    finding: SurveyFinding,
) -> Option<(String, VolumeRecord)> {
    match finding {
        SurveyFinding::Directories { volume: name, claim, mut found } => {
            let mut record = record_for_finding(state, &name);
            found.truncate(DIRECTORIES_MAX);
            record.set_directories(node, &found);

            let Some(volume) = state.volumes.get(&name) else {
                if !is_file_name(&name) {
                    return None;
                }
                if record.claim.is_empty() {
                    record.claim = claim;
                }
                return Some((name, record));
            };

            if can_be_copied(volume, state.record(&name)) == Some(false)
                && can_be_copied(volume, &record) == Some(true)
            {
                jobs::clear_directory_failures(&mut record);
            }
            record.drop_unrelated_boards(&volume.node);
            jobs::note_directory_change(state, volume, &mut record);
            record.claim.clone_from(&volume.claim);
            Some((name, record))
        }
        SurveyFinding::Repository { volume: name, target, recorded, found, content } => {
            let mut record = record_for_finding(state, &name);
            let listing = record.repository(&target).map_or("", |it| &it.listing);
            if listing != recorded.trim_end_matches('?') || !may_list(state, node, &target) {
                return None;
            }

            let repository = record.repository_mut(&target);
            match content {
                Ok(content) => {
                    repository.generations = content.generations;
                    repository.listing = content.listing;
                    repository.unreadable = None;
                    if record.claim.is_empty() {
                        // Only the notice on an unreadable repository can have been dismissed.
                        record.is_dismissed = false;
                        record.claim = content.claim;
                    }
                }
                Err(failure) => repository.unreadable = Some(failure.message),
            }

            // A deletion compares the files, and restic does not list all of a damaged
            // repository's.
            if repository_names::volume_of_earlier(&name).is_some() {
                record.repository_mut(&target).listing = found;
            }
            Some((name, record))
        }
    }
}

/// Returns a copy of a volume's record, or a new record for data that the cluster did not know.
fn record_for_finding(state: &VolumeClusterState, name: &str) -> VolumeRecord {
    let mut record = state.record(name).clone();
    if !state.volumes.contains_key(name) && !state.records.contains_key(name) {
        record.expires_at = Some(FOUND_WITHOUT_VOLUME);
    }
    record
}

/// Returns whether a volume's directory has files and descends from all generations; `None` if the
/// record does not describe that directory.
fn can_be_copied(volume: &Volume, record: &VolumeRecord) -> Option<bool> {
    let directory = record.directory(&volume.node, &volume.path)?;
    let is_newest = history::lacks(&directory.past, &record.generations()).is_none();
    Some(directory.state == DirectoryState::Present && is_newest)
}

/// The number of directories of one volume that a board can report.
pub const DIRECTORIES_MAX: usize = 32;

/// Returns the transaction that stores a node's survey.
pub fn storing(node: &str, survey: &BoardSurvey) -> TxnRequest {
    let stored = KeyValue { key: format!("{SURVEY_PREFIX}{node}").into(), ..KeyValue::default() };
    let change = ObjectChange::Write(serde_json::to_vec(survey).unwrap_or_default());
    TxnRequest { compare: Vec::new(), ..objects::unless_changed(&stored, change) }
}
