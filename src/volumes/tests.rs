//! Tests the pure decisions on a cluster of three servers and a worker.

use std::time::Duration;

use crate::failure::{VolumeFailure, VolumeFailureKind};
use crate::generations::{self, BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::protocol::{JobResult, SessionRequest, VolumeTask};
use crate::records::{
    BackupPolicy, BackupTarget, Generation, RestoreOrder, VolumeAction, VolumeRecord, VolumeRequest,
};
use crate::restore_plan::{self, ClaimUsage, GenerationChoice, RestoreOptions, RestoreStep};
use crate::state::{Volume, VolumeClusterState, VolumeHost};
use crate::{operator, overview, schedule};
use k3s_server_appliance::conditions::Severity;
use k3s_server_k3s::objects::schema::Pod;

const NOW: i64 = 1_800_000_000;
const HOUR: i64 = 3_600;

/// Returns a cluster whose only volume, `pv`, is on `pi-1` and has no copy.
pub(crate) fn cluster() -> VolumeClusterState {
    let board = |number: u8| VolumeHost {
        name: format!("pi-{number}"),
        node: format!("pi-{number}"),
        is_server: number < 4,
        is_up: true,
        store: (number < 4).then_some(([127, 0, 0, number], 2382).into()),
        ..VolumeHost::default()
    };
    let policy = BackupPolicy {
        is_enabled: true,
        enabled_at: NOW,
        interval_seconds: 6 * 3_600,
        keep: 2,
        ..BackupPolicy::default()
    };
    let [name, claim, node] = ["pv", "home/data", "pi-1"].map(str::to_owned);
    let volumes = [(name.clone(), Volume { name, claim, node, ..Volume::default() })].into();
    let boards = (1..=4).map(board).collect();
    VolumeClusterState {
        policy: Some(policy),
        volumes,
        boards,
        now: NOW,
        ..VolumeClusterState::default()
    }
}

fn server(name: &str) -> BackupTarget {
    BackupTarget::Server(name.to_owned())
}

fn generation(number: u64, time: i64) -> Generation {
    Generation { number, id: format!("{number:08x}"), time, bytes: 1, ..Generation::default() }
}

fn record(state: &mut VolumeClusterState) -> &mut VolumeRecord {
    &mut state.records.entry("pv".to_owned()).or_default().0
}

fn receiver(state: &VolumeClusterState) -> BackupTarget {
    schedule::targets(state, &state.volumes["pv"]).remove(0)
}

/// Runs the job that is due on `pi-1`.
fn attempt(state: &mut VolumeClusterState, failure: Option<VolumeFailureKind>) {
    let (job, volume) = (schedule::next_job(state, "pi-1").unwrap(), state.volumes["pv"].clone());
    schedule::record_start(record(state), &job);
    let generations = failure.is_none().then(|| vec![generation(1, job.time)]);
    let outcome = failure.map_or(Ok(String::new()), |kind| Err(kind.because("cause")));
    let result = JobResult { generations, ..JobResult::new(job, outcome) };
    schedule::record_result(record(state), &volume, "pi-1", &result);
}

fn conditions(state: &VolumeClusterState) -> Vec<(String, Severity)> {
    overview::report(state).conditions.into_iter().map(|it| (it.id, it.severity)).collect()
}

fn request_move(state: &mut VolumeClusterState, node: &str) {
    let (source, target, node) = ("pv".to_owned(), server("pi-2"), node.to_owned());
    let order = RestoreOrder {
        source,
        target,
        generation: None,
        node,
        only_if_missing: false,
        basis: None,
    };
    let (action, progress) = (VolumeAction::Restore(order), String::new());
    record(state).request =
        Some(VolumeRequest { id: 7, action, time: NOW, starts: 0, progress, outcome: None });
}

#[test]
fn a_backup_is_due_at_first_and_after_each_interval_on_the_volumes_node_only() {
    let mut state = cluster();
    assert_eq!(schedule::next_job(&state, "pi-2"), None);
    attempt(&mut state, None);
    for (hours, is_due) in [(0, false), (5, false), (6, true), (-1, false), (-100, true)] {
        state.now = NOW + hours * HOUR;
        assert_eq!(schedule::next_job(&state, "pi-1").is_some(), is_due, "{hours}");
    }
    state.volumes.get_mut("pv").unwrap().exclusion = Some("excluded");
    assert_eq!(schedule::next_job(&state, "pi-1"), None);
}

#[test]
fn failures_back_off_and_become_conditions_until_a_backup_succeeds() {
    let mut state = cluster();
    attempt(&mut state, None);
    state.now += 6 * HOUR;
    let inconsistent = |severity| ("volume-backup-inconsistent".to_owned(), severity);
    for (minutes, severity) in [(15, Severity::Notice), (30, Severity::Warning)] {
        attempt(&mut state, Some(VolumeFailureKind::Inconsistent));
        assert_eq!(conditions(&state), [inconsistent(severity)]);
        state.now += minutes * 60 - 1;
        assert_eq!(schedule::next_job(&state, "pi-1"), None);
        state.now += 1;
    }
    state.now += HOUR;
    let overdue = ("volume-backup-overdue".to_owned(), Severity::Warning);
    assert_eq!(conditions(&state), [inconsistent(Severity::Warning), overdue]);
    assert!(overview::report(&state).volumes[0].has_copy);
    attempt(&mut state, None);
    assert_eq!(conditions(&state), []);
}

#[test]
fn attempts_on_a_full_target_back_off_to_a_week_and_others_to_the_interval() {
    for (kind, hours) in [(VolumeFailureKind::Full, 7 * 24), (VolumeFailureKind::Other, 6)] {
        let mut state = cluster();
        state.boards.truncate(2);
        for _ in 0..12 {
            state.now += 30 * 24 * HOUR;
            attempt(&mut state, Some(kind));
        }
        state.now += hours * HOUR - 1;
        assert_eq!(schedule::next_job(&state, "pi-1"), None, "{kind:?}");
        state.now += 1;
        assert!(schedule::next_job(&state, "pi-1").is_some(), "{kind:?}");
    }
}

#[test]
fn copies_expire_30_days_after_their_volume_is_deleted_and_only_by_a_synchronized_clock() {
    let (mut state, mut record) = (cluster(), VolumeRecord::default());
    let volumes = std::mem::take(&mut state.volumes);
    for (days, is_clock_right, expected) in [
        (-99, false, false),
        (0, true, false),
        (29, true, false),
        (30, false, false),
        (30, true, true),
    ] {
        state.now = NOW + days * 24 * HOUR;
        let is_expired = schedule::update_retention(&state, "pv", &mut record, is_clock_right);
        assert_eq!(is_expired, expected, "after {days} days");
    }
    state.volumes = volumes;
    assert!(!schedule::update_retention(&state, "pv", &mut record, true));
    assert_eq!(record.expires_at, None);
}

#[test]
fn a_move_blocks_backups_only_while_its_destination_is_reachable() {
    let mut state = cluster();
    request_move(&mut state, "pi-4");
    assert!(schedule::is_being_restored(&state, &state.record("pv")));
    state.boards[3].is_up = false;
    assert!(!schedule::is_being_restored(&state, &state.record("pv")));
}

#[test]
fn a_volume_without_a_copy_is_a_condition_only_while_backups_are_on() {
    let mut state = cluster();
    assert_eq!(conditions(&state), []);
    state.now += 2 * HOUR;
    assert_eq!(conditions(&state), [("volume-backup-overdue".to_owned(), Severity::Warning)]);
    state.policy.as_mut().unwrap().is_enabled = false;
    assert_eq!(conditions(&state), []);
    assert_eq!(schedule::next_job(&state, "pi-1"), None);
}

#[test]
fn the_receiver_stays_through_a_reboot_and_changes_when_it_is_gone_or_full() {
    let mut state = cluster();
    record(&mut state).repository_mut(&server("pi-3")).generations.push(generation(1, NOW));
    state.boards[2].is_up = false;
    state.boards[2].silent_for = Duration::from_mins(10);
    assert_eq!(receiver(&state), server("pi-3"));
    state.boards[2].silent_for = Duration::from_hours(2);
    assert_eq!(receiver(&state), server("pi-2"));
    state.boards[2] = cluster().boards.remove(2);
    let full = Some(VolumeFailureKind::Full.because(""));
    record(&mut state).repository_mut(&server("pi-3")).failure = full;
    assert_eq!(receiver(&state), server("pi-2"));
}

#[test]
fn an_old_repository_is_superseded_only_by_a_full_set_of_newer_generations() {
    let mut state = cluster();
    record(&mut state).repository_mut(&server("pi-1")).generations.push(generation(1, NOW));
    assert!(!overview::report(&state).volumes[0].has_copy);
    for (number, expected) in [(2, false), (3, true)] {
        record(&mut state)
            .repository_mut(&server("pi-2"))
            .generations
            .push(generation(number, NOW));
        let (volume, all) = (&state.volumes["pv"], state.record("pv").repositories);
        assert_eq!(schedule::is_superseded(&state, volume, &all[0]), expected);
        assert!(!schedule::is_superseded(&state, volume, &all[1]));
    }
}

#[test]
fn only_the_owner_writes_and_only_the_destination_of_a_restore_reads() {
    let allowed = |state: &VolumeClusterState, writes| {
        let session = SessionRequest { volume: "pv".to_owned(), target: server("pi-2"), writes };
        let nodes = ["pi-1", "pi-2", "pi-3", "pi-4"].into_iter();
        nodes.filter(|node| schedule::may_open(state, node, &session)).collect::<Vec<_>>()
    };
    let mut state = cluster();
    assert_eq!((allowed(&state, true), allowed(&state, false)), (vec!["pi-1"], vec![]));
    request_move(&mut state, "pi-4");
    assert_eq!((allowed(&state, true), allowed(&state, false)), (vec![], vec!["pi-4"]));
}

#[test]
fn a_request_lapses_if_its_board_is_off_and_fails_if_it_is_interrupted_repeatedly() {
    let mut state = cluster();
    request_move(&mut state, "pi-4");
    state.now += HOUR;
    assert_eq!(schedule::next_job(&state, "pi-4"), None);
    state.now = NOW;
    for _ in 0..=schedule::STARTS_MAX {
        let job = schedule::next_job(&state, "pi-4").unwrap();
        assert!(matches!(job.task, VolumeTask::Restore(_)));
        schedule::record_start(record(&mut state), &job);
    }
    assert!(matches!(state.record("pv").request.unwrap().outcome, Some(Err(VolumeFailure { .. }))));
}

#[test]
fn a_move_needs_a_node_that_is_confirmed_down_or_an_app_that_is_stopped() {
    let mut pod = Pod::default();
    pod.spec.node_name = "pi-1".to_owned();
    // Whether the app runs, the Node is marked, and the board reports; and whether it may move.
    let cases = [
        (true, false, true, false),
        (true, false, false, false),
        (true, true, true, false),
        (true, true, false, true),
        (false, false, true, true),
    ];
    for (runs, is_node_marked_down, is_up, expected) in cases {
        let mut state = cluster();
        state.boards[0].is_up = is_up;
        let pods = runs.then(|| (pod.clone(), Default::default())).into_iter().collect();
        let (usage, volume) = (ClaimUsage { pods, is_node_marked_down }, &state.volumes["pv"]);
        assert_eq!(restore_plan::check(&state, volume, &usage, "pi-4").is_ok(), expected);
        assert!(restore_plan::check(&state, volume, &usage, "pi-9").is_err());
    }
}

#[test]
fn a_generation_is_chosen_by_number_and_never_silently_replaced_by_an_older_one() {
    let mut state = cluster();
    let older = vec![generation(1, NOW), generation(2, NOW + HOUR)];
    record(&mut state).repository_mut(&server("pi-2")).generations = older;
    record(&mut state).repository_mut(&server("pi-3")).generations = vec![generation(3, NOW + 5)];
    let chosen = |state: &VolumeClusterState, at| {
        let options = RestoreOptions { at, ..RestoreOptions::default() };
        let plan = restore_plan::plan(state, &state.volumes["pv"], &options, false).ok()?;
        let RestoreStep::Order(order) = plan.step else { panic!("{plan:?}") };
        u64::from_str_radix(&order.basis?.id, 16).ok()
    };
    assert_eq!(chosen(&state, GenerationChoice::Newest), Some(3));
    assert_eq!(chosen(&state, GenerationChoice::NotAfter(NOW)), Some(1));
    assert_eq!(chosen(&state, GenerationChoice::Number(4)), None);
    state.boards[2].is_up = false;
    assert_eq!(chosen(&state, GenerationChoice::Newest), None);
    assert_eq!(chosen(&state, GenerationChoice::Number(2)), Some(2));

    state.boards[2].is_up = true;
    let unverified = Generation { is_unverified: true, ..generation(4, NOW + 2 * HOUR) };
    record(&mut state).repository_mut(&server("pi-3")).generations.push(unverified);
    assert_eq!(chosen(&state, GenerationChoice::Newest), Some(3));
    assert_eq!(chosen(&state, GenerationChoice::NotAfter(NOW + 3 * HOUR)), Some(2));
    assert_eq!(chosen(&state, GenerationChoice::Number(4)), Some(4));

    let twin = Generation { id: "000000ff".to_owned(), ..generation(3, NOW) };
    record(&mut state).repository_mut(&server("pi-2")).generations.push(twin);
    assert_eq!(chosen(&state, GenerationChoice::Newest), None);
    assert_eq!(chosen(&state, GenerationChoice::Number(3)), None);
    assert_eq!(chosen(&state, GenerationChoice::Id(0xff)), Some(0xff));
}

#[test]
fn a_claim_is_found_by_any_of_its_names_unless_that_is_ambiguous() {
    let mut state = cluster();
    let deleted = VolumeRecord { claim: "home/data".to_owned(), ..VolumeRecord::default() };
    state.records.insert("old".to_owned(), (deleted, 1));
    for (text, name) in [("data", "pv"), ("home/data", "pv"), ("pv", "pv"), ("old", "old")] {
        assert_eq!(operator::resolve(&state, text).unwrap(), name);
    }
    let twin = Volume { name: "pv2".into(), claim: "media/data".into(), ..Volume::default() };
    state.volumes.insert("pv2".to_owned(), twin);
    assert!(operator::resolve(&state, "data").is_err());
    state.volumes.get_mut("pv").unwrap().is_released = true;
    assert_eq!(operator::resolve(&state, "data").unwrap(), "pv2");
    assert_eq!(operator::resolve_except(&state, "home/data", "pv").unwrap(), "old");
}

#[test]
fn a_move_off_a_board_that_is_not_confirmed_down_names_the_taint() {
    let (mut state, mut pod) = (cluster(), Pod::default());
    pod.spec.node_name = "pi-1".to_owned();
    state.boards[0].is_up = false;
    let usage = ClaimUsage { pods: vec![(pod, Default::default())], is_node_marked_down: false };
    let failure = restore_plan::check(&state, &state.volumes["pv"], &usage, "pi-4").unwrap_err();
    assert!(failure.fix.unwrap().contains("kubectl taint node pi-1 "));
}

#[test]
fn a_condition_counts_volumes_and_not_their_targets() {
    let mut state = cluster();
    state.policy.as_mut().unwrap().second_target = Some(BackupTarget::S3);
    state.now += 2 * HOUR;
    assert!(!overview::report(&state).conditions[0].sentence.contains("more"));
}

#[test]
fn retention_counts_only_complete_generations_and_spares_foreign_snapshots() {
    let snapshot = |id: &str, tags| ResticSnapshot { id: id.to_owned(), tags };
    let base = |number: u64| snapshot(&format!("{number:08x}ff"), vec![BASE_TAG.to_owned()]);
    let changes = |number| {
        let (generation, changes) = (generation(number, -(number as i64)), format!("c{number}"));
        let stored = StoredGeneration { generation, changes, unverified: Some((-1, 2)) };
        snapshot(&stored.changes, stored.tags())
    };
    let mut all = vec![changes(3), base(3), base(1), changes(1), base(2), changes(2)];
    all.extend([base(4), base(5), changes(6), snapshot("manual", Vec::new())]);
    let complete = generations::complete(&all);
    assert_eq!(complete.iter().map(|it| it.generation.number).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(complete[0].unverified, Some((-1, 2)));
    let obsolete = crate::retention::obsolete(
        &all,
        crate::retention::Retention { keep: 2, has_calendar: false },
    );
    assert_eq!(obsolete, ["00000001ff", "c1", "00000004ff", "00000005ff", "c6"]);
}

#[test]
fn the_schedules_backup_after_a_restore_completes_only_the_request_for_that_backup() {
    let is_completed = |follows_restore, is_outdated, is_running| {
        let (mut record, target) = (VolumeRecord::default(), BackupTarget::S3);
        let repository = record.repository_mut(&target);
        repository.generations.push(Generation::default());
        (repository.is_outdated, repository.is_running) = (is_outdated, is_running);
        let action = VolumeAction::Backup { target, force: false, follows_restore };
        let (progress, outcome) = (String::new(), None);
        record.request =
            Some(VolumeRequest { id: 1, action, time: 0, starts: 0, progress, outcome });
        schedule::complete_backup_after_restore(&mut record, "copied");
        record.request.unwrap().outcome.is_some()
    };
    assert!(is_completed(true, false, false));
    assert!(!is_completed(true, true, false), "the target lacks the restored data");
    assert!(!is_completed(true, false, true), "the backup has not ended");
    assert!(!is_completed(false, false, false), "the operator wants a new generation");
}
