//! Decides when a board compares the records with its directories and repositories, and how its
//! findings change a record. Every function is pure.
//!
//! Surveys make the records a cache: they rebuild what a restore of the datastore or a new cluster
//! lacks, and drop what a new card has lost.

use crate::protocol::{SessionRequest, SurveyFinding, SurveyJob, SurveyedTarget, VolumeTask};
use crate::records::{
    BackupTarget, BoardSurvey, DirectoryState, FOUND_WITHOUT_VOLUME, START_TIMEOUT, SURVEY_PREFIX,
    VolumeRecord,
};
use crate::state::{Volume, VolumeClusterState, VolumeHost};
use crate::{history, jobs, retention, schedule};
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
    board.is_up && !board.lacks_surveys && last.map_or(0, |last| last.serial) < serial
}

/// Returns the targets that a board lists: those that its store serves.
fn targets(state: &VolumeClusterState, board: &VolumeHost) -> Vec<BackupTarget> {
    let all = [BackupTarget::Server(board.name.clone())].into_iter().chain(state.second_target());
    all.filter(|it| board.store.is_some() && state.store_of(it).ok() == board.store).collect()
}

/// Returns the targets of a board's next survey, or `None` if no survey is due.
fn due(state: &VolumeClusterState, board: &VolumeHost) -> Option<Vec<BackupTarget>> {
    let (request, mut targets) = (&state.survey_request, targets(state, board));
    let is_recent = state.now.abs_diff(request.time) < START_TIMEOUT;
    if is_recent && is_awaited(state, board, request.serial) {
        return Some(targets);
    }
    if !state.is_enabled() || !board.is_up || board.lacks_surveys {
        return None;
    }
    let last = state.surveys.get(&board.node).filter(|_| is_current(state, &board.node));
    let Some(last) = last else { return Some(targets) };
    let has_failed = |target: &BackupTarget| last.failures.iter().any(|(it, _)| it == target);
    let is_new = |target: &BackupTarget| !last.listed.contains(target) && !has_failed(target);
    let has_new_target = !last.is_unsupported && targets.iter().any(is_new);
    if !has_new_target && state.now.abs_diff(last.time) < INTERVAL {
        return None;
    }
    let has_surplus = |target: &BackupTarget| {
        !last.unpruned.contains(target) && !retention::surplus(state, target).is_empty()
    };
    targets.retain(|target| is_new(target) || has_failed(target) || has_surplus(target));
    Some(targets)
}

/// Returns whether a board has a survey to make.
pub fn is_due(state: &VolumeClusterState, board: &VolumeHost) -> bool {
    due(state, board).is_some()
}

/// Returns whether a node may read a target's repositories, in order to list their generations.
pub fn may_list(state: &VolumeClusterState, node: &str, target: &BackupTarget) -> bool {
    state.board_of(node).and_then(|board| due(state, board)).is_some_and(|all| all.contains(target))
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
    let listing = |(name, (record, _)): (&String, &(VolumeRecord, i64))| {
        let repository = record.repository(&target)?;
        // These never equal a digest, so the repository is read again.
        let is_unknown = repository.unreadable.is_some()
            || (repository.listing.is_empty() && !repository.generations.is_empty());
        Some((name.clone(), format!("{}{}", repository.listing, if is_unknown { "?" } else { "" })))
    };
    let listings = state.records.iter().filter_map(listing).collect();
    Some(SurveyedTarget {
        store: board.store?,
        surplus: retention::surplus(state, &target),
        target,
        listings,
    })
}

/// Returns the survey that a node has to make now.
pub fn next(state: &VolumeClusterState, node: &str) -> Option<SurveyJob> {
    let (board, request) = (state.board_of(node)?, &state.survey_request);
    let targets: Vec<_> =
        due(state, board)?.into_iter().filter_map(|it| surveyed(state, board, it)).collect();
    let is_requested = is_awaited(state, board, request.serial);
    let all: Vec<_> = state.volumes.values().cloned().chain(deleted_volumes(state)).collect();
    let configured = state.boards.iter().filter_map(|it| it.facts.as_ref()?.storage_path.clone());
    let storage_paths = all
        .iter()
        .filter(|it| it.exclusion.is_none())
        .filter_map(|it| Some(it.path.parent()?.to_owned()))
        .chain(configured);
    let has_directory = |name: &str| {
        state
            .record(name)
            .directories
            .iter()
            .any(|it| it.node == node && it.state != DirectoryState::Missing)
    };
    // Most deleted volumes have left nothing. The search of the storage paths finds what returns.
    let known =
        all.iter().filter(|it| state.volumes.contains_key(&it.name) || has_directory(&it.name));
    let volumes = known.clone().filter(|it| {
        it.exclusion.is_none()
            || !state.record(&it.name).repositories.is_empty()
            || has_directory(&it.name)
    });
    let being_read = retention::being_read(state);
    let volumes = volumes.map(|volume| {
        let mut job = schedule::job_of(state, volume, node, VolumeTask::List);
        if !being_read.contains(&volume.name) {
            job.forgotten_directories.clone_from(&state.record(&volume.name).forgotten_directories);
        }
        (job, is_requested && request.volumes.contains(&volume.name))
    });
    let last = state.surveys.get(node).filter(|last| last.member == board.member);
    let mut unpruned = last.map(|last| last.unpruned.clone()).unwrap_or_default();
    unpruned.retain(|target| targets.iter().all(|it| it.target != *target));
    let survey = BoardSurvey {
        membership: state.membership(),
        can_verify: true,
        unpruned,
        serial: request.serial,
        time: state.now,
        member: board.member,
        listed: last.map(|last| last.listed.clone()).unwrap_or_default(),
        ..BoardSurvey::default()
    };
    Some(SurveyJob {
        survey,
        volumes: volumes.collect(),
        targets,
        storage_paths: storage_paths.collect(),
        known_volumes: known.map(|it| it.name.clone()).collect(),
    })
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

/// Returns the name and the new record of the volume that a node's finding is about, unless the
/// finding is outdated or the node may not report it.
pub fn apply(
    state: &VolumeClusterState,
    node: &str,
    finding: SurveyFinding,
) -> Option<(String, VolumeRecord)> {
    let record_of = |name: &str| {
        let mut record = state.record(name).clone();
        if !state.volumes.contains_key(name) && !state.records.contains_key(name) {
            record.expires_at = Some(FOUND_WITHOUT_VOLUME);
        }
        record
    };
    match finding {
        SurveyFinding::Directories { volume: name, claim, mut found } => {
            let mut record = record_of(&name);
            found.truncate(DIRECTORIES_MAX);
            record.set_directories(node, &found);
            let Some(volume) = state.volumes.get(&name) else {
                if record.claim.is_empty() {
                    record.claim = claim;
                }
                return is_file_name(&name).then_some((name, record));
            };
            let can_be_copied = |record: &VolumeRecord| {
                let own = record.directory(&volume.node, &volume.path)?;
                let is_newest = history::lacks(&own.past, &record.generations()).is_none();
                Some(own.state == DirectoryState::Present && is_newest)
            };
            if (can_be_copied(state.record(&name)), can_be_copied(&record))
                == (Some(false), Some(true))
            {
                jobs::clear_directory_failures(&mut record);
            }
            jobs::note_directory_change(state, volume, &mut record);
            record.claim.clone_from(&volume.claim);
            Some((name, record))
        }
        SurveyFinding::Repository { volume: name, target, recorded, content } => {
            let mut record = record_of(&name);
            let listing = record.repository(&target).map_or("", |it| &it.listing);
            if listing != recorded.trim_end_matches('?') || !may_list(state, node, &target) {
                return None;
            }

            let repository = record.repository_mut(&target);
            match content {
                Ok(content) => {
                    (repository.generations, repository.listing) =
                        (content.generations, content.listing);
                    repository.unreadable = None;
                    if record.claim.is_empty() {
                        // Only the notice on an unreadable repository can have been dismissed.
                        record.is_dismissed = false;
                        record.claim = content.claim;
                    }
                }
                Err(failure) => repository.unreadable = Some(failure.message),
            }
            Some((name, record))
        }
    }
}

/// The number of directories of one volume that a board can report.
pub const DIRECTORIES_MAX: usize = 32;

/// Returns the transaction that stores a node's survey.
pub fn storing(node: &str, survey: &BoardSurvey) -> TxnRequest {
    let stored = KeyValue { key: format!("{SURVEY_PREFIX}{node}").into(), ..KeyValue::default() };
    let change = ObjectChange::Write(serde_json::to_vec(survey).unwrap_or_default());
    TxnRequest { compare: Vec::new(), ..objects::unless_changed(&stored, change) }
}
