//! Tests the pure decisions on a cluster of three servers and a worker.

use std::time::Duration;

use crate::model::failure::{VolumeFailure, VolumeFailureKind};
use crate::model::generations::{self, BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::model::pods::ClaimUser;
use crate::model::protocol::{JobResult, Retention, SessionRequest, SurveyFinding, VolumeTask};
use crate::model::records::{
    BackupExceptions, BackupPolicy, BackupTarget, BoardSurvey, DirectoryState, Generation,
    Repository, RestoreBasis, RestoreOrder, SpaceRequest, SpaceStage, VolumeAction,
    VolumeDirectory, VolumeRecord, VolumeRequest,
};
use crate::model::state::{Volume, VolumeClusterState, VolumeHost};
use crate::rules::carry_over::RememberedVolumes;
use crate::rules::restore::advice::VolumeRestore;
use crate::rules::restore::command::{self, GenerationChoice, RestoreCommand};
use crate::rules::{jobs, old_copies, report, retention, schedule, survey};
use k3s_server_appliance::conditions::Severity;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::{NodeObject, ObjectCondition, Taint};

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

fn surveyed() -> VolumeClusterState {
    let mut state = cluster();
    let survey = BoardSurvey { time: NOW, ..BoardSurvey::default() };
    state.surveys = state.boards.iter().map(|it| (it.node.clone(), survey.clone())).collect();
    state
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

fn apply(state: &mut VolumeClusterState, transaction: TxnRequest) {
    for operation in transaction.success {
        let Some(Request::RequestPut(put)) = operation.request else { continue };
        state.add(&KeyValue { key: put.key, value: put.value, ..KeyValue::default() }).unwrap();
    }
}

/// Runs the job that is due on `pi-1`.
fn attempt(state: &mut VolumeClusterState, failure: Option<VolumeFailureKind>) {
    let job = schedule::next_job(state, "pi-1").unwrap();
    apply(state, jobs::start(state, job.clone()).0);
    let generations = failure.is_none().then(|| vec![generation(1, job.time)]);
    let outcome = failure.map_or(Ok(String::new()), |kind| Err(kind.because("cause")));
    let result = JobResult { generations, ..JobResult::new(job, outcome) };
    apply(state, jobs::finish(state, "pi-1", &result).unwrap());
}

fn conditions(state: &VolumeClusterState) -> Vec<(String, Severity)> {
    report::report(state).conditions.into_iter().map(|it| (it.id, it.severity)).collect()
}

fn request_move(state: &mut VolumeClusterState, node: &str) {
    let (source, target, node) = ("pv".to_owned(), server("pi-2"), node.to_owned());
    let basis = RestoreBasis { is_explicit: true, ..RestoreBasis::default() };
    let order = RestoreOrder { source, target, generation: Some(1), node, basis };
    record(state).request = Some(VolumeRequest::new(7, VolumeAction::Restore(order), NOW));
}

/// Starts the restore that is due on `pi-1`, and records that it fails after `meanwhile`.
fn fail_restore(
    state: &mut VolumeClusterState,
    kind: VolumeFailureKind,
    meanwhile: fn(&mut VolumeClusterState),
) {
    let job = schedule::next_job(state, "pi-1").unwrap();
    assert!(matches!(job.task, VolumeTask::Restore(_)), "{job:?}");
    apply(state, jobs::start(state, job.clone()).0);
    meanwhile(state);
    let result = JobResult::new(job, Err(kind.because("cause")));
    apply(state, jobs::finish(state, "pi-1", &result).unwrap());
}

#[test]
fn an_interrupted_restore_starts_three_times_and_another_failure_is_final() {
    for (kind, starts) in [(VolumeFailureKind::Interrupted, 3), (VolumeFailureKind::Other, 1)] {
        let mut state = cluster();
        request_move(&mut state, "pi-1");

        (0..starts).for_each(|_| fail_restore(&mut state, kind, |_| ()));

        let outcome = record(&mut state).request.clone().unwrap().outcome;
        assert_eq!(outcome, Some(Err(kind.because("cause"))));
    }
}

#[test]
fn only_a_restore_from_another_volume_ends_the_first_day_of_a_new_one() {
    for (source, is_still_new) in [("pv", true), ("earlier", false)] {
        let mut state = cluster();
        record(&mut state).created_at = Some(NOW - HOUR);
        request_move(&mut state, "pi-1");
        if let VolumeAction::Restore(order) =
            &mut record(&mut state).request.as_mut().unwrap().action
        {
            source.clone_into(&mut order.source);
        }

        let job = schedule::next_job(&state, "pi-1").unwrap();
        let result = JobResult::new(job, Ok(String::new()));
        let finished = jobs::finish(&state, "pi-1", &result).unwrap();
        apply(&mut state, finished);

        let is_new = crate::rules::new_volumes::is_new(&state, &state.volumes["pv"]);
        assert_eq!(is_new, is_still_new, "{source}");
    }
}

#[test]
fn volume_that_undelete_has_created_again_inherits_the_data_of_its_earlier_generations() {
    for (copied_at, has_inherited_data) in [(NOW - HOUR, true), (NOW + HOUR, false)] {
        let volume = Volume { created_at: NOW, ..cluster().volumes["pv"].clone() };
        let mut record = VolumeRecord::default();
        record.repository_mut(&server("pi-2")).generations = vec![generation(1, copied_at)];

        crate::rules::new_volumes::note_restore(&mut record, &volume, "pv");

        assert_eq!(record.has_inherited_data, has_inherited_data);
    }
}

#[test]
fn a_restore_waits_a_quarter_of_an_hour_for_its_source() {
    let mut state = cluster();
    request_move(&mut state, "pi-1");
    fail_restore(&mut state, VolumeFailureKind::Other, |state| state.boards[1].is_up = false);

    for (is_up, minutes, is_due) in [(false, 14, false), (true, 0, true), (false, 15, true)] {
        state.boards[1].is_up = is_up;
        state.boards[1].silent_for = Duration::from_mins(minutes);
        assert_eq!(schedule::next_job(&state, "pi-1").is_some(), is_due, "{minutes}");
    }

    fail_restore(&mut state, VolumeFailureKind::Other, |_| ());
    assert_eq!(record(&mut state).pending(NOW), None);
}

#[test]
fn only_a_restore_that_a_running_board_has_to_carry_out_holds_up_rollouts() {
    let mut state = cluster();
    let job = schedule::next_job(&state, "pi-1").unwrap();
    let (start_of_backup, _) = jobs::start(&state, job);
    apply(&mut state, start_of_backup);
    assert_eq!(jobs::restored_claim(&state), None);

    request_move(&mut state, "pi-3");
    record(&mut state).request.as_mut().unwrap().starts = 1;
    for (is_up, hours, expected) in
        [(true, 23, Some("home/data")), (false, 0, None), (true, 24, None)]
    {
        state.boards[2].is_up = is_up;
        state.now = NOW + hours * HOUR;
        assert_eq!(jobs::restored_claim(&state), expected, "{hours}");
    }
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
    assert!(report::report(&state).volumes[0].has_copy);
    attempt(&mut state, None);
    assert_eq!(conditions(&state), []);
}

#[test]
fn attempts_on_a_full_target_back_off_to_a_week_and_others_to_the_interval() {
    for (kind, hours) in [
        (VolumeFailureKind::Full, 7 * 24),
        (VolumeFailureKind::TooLarge, 7 * 24),
        (VolumeFailureKind::Other, 6),
    ] {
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
fn first_files_of_an_empty_volume_are_copied_without_waiting_for_the_interval() {
    for (copied_bytes, is_due) in [(0, true), (1, false)] {
        let mut state = cluster();
        attempt(&mut state, None);
        record(&mut state).repositories[0].generations[0].bytes = copied_bytes;
        state.now += 300;
        assert_eq!(schedule::next_job(&state, "pi-1"), None);

        let found = vec![VolumeDirectory::default()];
        let finding =
            SurveyFinding::Directories { volume: "pv".into(), claim: String::new(), found };
        *record(&mut state) = survey::apply(&state, "pi-1", finding).unwrap().1;
        assert_eq!(schedule::next_job(&state, "pi-1").is_some(), is_due);
    }
}

#[test]
fn lasting_failure_is_one_warning_however_late_the_copy_gets() {
    use VolumeFailureKind::{Damaged, NotInstalled, Refused, TooLarge, UnsupportedFileSystem};
    for kind in [Damaged, NotInstalled, Refused, TooLarge, UnsupportedFileSystem] {
        let mut state = cluster();
        state.boards.truncate(2);
        attempt(&mut state, Some(kind));
        state.now += 24 * HOUR;
        let expected = [("volume-backup-failed".to_owned(), Severity::Warning)];
        assert_eq!(conditions(&state), expected, "{kind:?}");
    }
}

#[test]
fn volume_without_a_copy_changes_the_headline_once_it_is_no_longer_new() {
    let mut state = cluster();
    state.volumes.get_mut("pv").unwrap().created_at = NOW;
    assert!(!report::report(&state).lacks_copies);
    state.now += HOUR / 2;
    assert!(report::report(&state).lacks_copies);

    let cases: [(Case, bool); 5] = [
        (("backups have not begun", |it| it.policy = None), true),
        (("copied", |it| attempt(it, None)), false),
        (("turned off", |it| it.policy.as_mut().unwrap().is_enabled = false), false),
        (("excluded", |it| it.volumes.get_mut("pv").unwrap().exclusion = Some("")), false),
        (("a warning says so", |it| it.now += HOUR), false),
    ];
    for ((case, change), expected) in cases {
        let mut state = state.clone();
        change(&mut state);
        assert_eq!(report::report(&state).lacks_copies, expected, "{case}");
    }
}

#[test]
fn cluster_without_volumes_repeats_no_survey() {
    let mut state = surveyed();
    for board in &state.boards {
        state.surveys.get_mut(&board.node).unwrap().listed.push(server(&board.name));
    }
    state.now += HOUR;
    assert!(state.boards.iter().all(|board| survey::is_due(&state, board)));
    state.volumes.clear();
    assert!(state.boards.iter().all(|board| !survey::is_due(&state, board)));
}

#[test]
fn a_move_blocks_backups_only_while_its_destination_is_reachable() {
    let mut state = cluster();
    request_move(&mut state, "pi-4");
    assert!(schedule::is_being_restored(&state, "pv"));
    state.boards[3].is_up = false;
    assert!(!schedule::is_being_restored(&state, "pv"));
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
fn a_released_volume_without_a_copy_is_not_reported_under_the_name_of_its_claim() {
    let mut state = cluster();
    let volume = state.volumes.get_mut("pv").unwrap();
    volume.is_released = true;
    volume.is_included = true;
    state.now += 2 * HOUR;

    let report = report::report(&state);

    let sentence = &report.conditions[0].sentence;
    assert!(sentence.contains(" pv ") && !sentence.contains("home/data"), "{sentence}");
    assert!(report.volumes[0].note.contains("released"));
}

#[test]
fn no_fix_deletes_or_moves_the_claim_of_an_unregistered_worker_that_is_ready() {
    let mut state = surveyed();
    state.volumes.get_mut("pv").unwrap().node = "pi-5".to_owned();
    repository(&mut state, "pi-2").generations.push(generation(1, NOW));
    assert_eq!(conditions(&state), [("volume-directory-missing".to_owned(), Severity::Warning)]);

    let mut node = NodeObject::default();
    node.metadata.name = "pi-5".to_owned();
    node.status.conditions.push(ObjectCondition { kind: "Ready".into(), status: "True".into() });
    state.nodes.push(node);
    assert_eq!(conditions(&state), []);

    state.now += 8 * HOUR;
    assert_eq!(conditions(&state), [("volume-backup-overdue".to_owned(), Severity::Warning)]);
    let report = report::report(&state);
    let fix = &report.conditions[0].remedy;
    assert!(fix.contains("kubectl annotate") && !fix.contains("delete"), "{fix}");
    assert_eq!(report.volumes[0].move_command, None);

    // A worker with an agent token also keeps its claim while it reboots.
    let node = state.nodes.last_mut().unwrap();
    node.status.conditions.clear();
    node.metadata.annotations.insert("k3s.io/node-args".into(), "agent/agent-token".into());
    assert!(conditions(&state).iter().all(|(id, _)| id != "volume-directory-missing"));
}

#[test]
fn the_receiver_stays_through_a_reboot_and_changes_when_it_is_gone_or_full() {
    let mut state = cluster();
    record(&mut state).repository_mut(&server("pi-3")).generations.push(generation(1, NOW));
    state.boards[2].is_up = false;
    state.boards[2].silent_for = Duration::from_mins(10);
    assert_eq!(receiver(&state), server("pi-3"));
    assert_eq!(schedule::targets_now(&state, &state.volumes["pv"]), [server("pi-2")]);
    assert!(!report::report(&state).volumes[0].has_copy);
    state.boards[2].silent_for = Duration::from_hours(2);
    assert_eq!(receiver(&state), server("pi-2"));
    state.boards[2] = cluster().boards.remove(2);
    let full = Some(VolumeFailureKind::Full.because(""));
    repository(&mut state, "pi-3").failure = full;
    repository(&mut state, "pi-3").failures = 1;
    assert_eq!(receiver(&state), server("pi-3"), "that card first frees more space");
    repository(&mut state, "pi-3").failures = 2;
    assert_eq!(receiver(&state), server("pi-2"));
}

#[test]
fn a_previous_receiver_keeps_its_repository_while_the_rule_keeps_a_generation_of_it() {
    // Whether `keep` is explicit, the size of the old generation, and the days until it can go.
    for (is_keep_explicit, bytes, days) in [(true, 1, 2), (false, 1, 7), (true, 1 << 20, 99)] {
        let mut state = surveyed();
        state.policy.as_mut().unwrap().is_keep_explicit = is_keep_explicit;
        record(&mut state)
            .repository_mut(&server("pi-1"))
            .generations
            .push(Generation { bytes, ..generation(1, NOW) });
        assert!(!report::report(&state).volumes[0].has_copy);
        for day in 1..=u64::min(days, 50) {
            let next = generation(day + 1, NOW + day.cast_signed() * 24 * HOUR);
            repository(&mut state, "pi-2").generations.push(next);
            repository(&mut state, "pi-2").successes += 1;
            let all = state.record("pv").repositories.iter();
            let can_go = all.map(|it| {
                retention::is_superseded(&state, &state.volumes["pv"], it, &server("pi-2"))
            });
            assert!(can_go.eq([day == days, false]), "day {day} of {days}");
        }
    }
}

#[test]
fn a_previous_receiver_keeps_its_repository_for_a_day_after_a_restore() {
    let mut state = surveyed();
    state.policy.as_mut().unwrap().is_keep_explicit = true;
    for (target, number) in [("pi-3", 1), ("pi-2", 2), ("pi-2", 3)] {
        let generations = &mut record(&mut state).repository_mut(&server(target)).generations;
        generations.push(generation(number, NOW));
    }
    repository(&mut state, "pi-2").successes = 2;
    request_move(&mut state, "pi-1");
    record(&mut state).request.as_mut().unwrap().outcome = Some(Ok(String::new()));
    for (hours, can_go) in [(23, false), (24, true)] {
        state.now = NOW + hours * HOUR;
        let (volume, previous) = (&state.volumes["pv"], &state.record("pv").repositories[0]);
        assert_eq!(retention::is_superseded(&state, volume, previous, &server("pi-2")), can_go);
    }
}

/// A named change of the cluster's state.
type Case = (&'static str, fn(&mut VolumeClusterState));

fn repository<'a>(state: &'a mut VolumeClusterState, name: &str) -> &'a mut Repository {
    record(state).repository_mut(&server(name))
}

#[test]
fn a_previous_receiver_keeps_its_repository_while_anything_about_the_new_one_is_in_doubt() {
    fn is_superseded(state: &VolumeClusterState) -> bool {
        let previous = &state.record("pv").repositories[0];
        retention::is_superseded(state, &state.volumes["pv"], previous, &server("pi-2"))
    }

    let mut state = surveyed();
    state.policy.as_mut().unwrap().is_keep_explicit = true;
    repository(&mut state, "pi-3").generations = vec![generation(1, NOW)];
    repository(&mut state, "pi-2").generations = vec![generation(2, NOW), generation(3, NOW)];
    repository(&mut state, "pi-2").successes = 2;
    assert!(is_superseded(&state));

    let doubts: [Case; 12] = [
        ("it has just asked for space there", |it| {
            let previous = repository(it, "pi-3");
            previous.generations.clear();
            previous.attempted_at = NOW;
            previous.space_request = Some(SpaceRequest { bytes: 1, stage: SpaceStage::Waiting });
        }),
        ("new copy was only listed", |it| repository(it, "pi-2").successes = 0),
        ("new copy is being checked", |it| repository(it, "pi-2").is_running = true),
        ("new copy is damaged", |it| {
            repository(it, "pi-2").failure = Some(VolumeFailure::damaged(""))
        }),
        ("old copy is damaged", |it| {
            repository(it, "pi-3").failure = Some(VolumeFailure::damaged(""))
        }),
        ("receiver is off", |it| it.boards[1].is_up = false),
        ("receiver has restarted", |it| it.surveys.get_mut("pi-2").unwrap().time = 0),
        ("receiver has a new card", |it| it.boards[1].member = 9),
        ("new copy is unreadable", |it| repository(it, "pi-2").unreadable = Some("EIO".into())),
        ("old copy is unreadable", |it| repository(it, "pi-3").unreadable = Some("EIO".into())),
        ("unrelated data", |it| repository(it, "pi-2").generations[1].past = Some(Vec::new())),
        ("pending restore", |it| request_move(it, "pi-4")),
    ];
    for (doubt, change) in doubts {
        let mut state = state.clone();
        change(&mut state);
        assert!(!is_superseded(&state), "{doubt}");
    }
}

/// Returns a cluster with two generations of the deleted volume `pv`, which are 31 days old.
fn with_long_deleted_volume() -> VolumeClusterState {
    let mut state = surveyed();
    state.volumes.clear();

    let time = NOW - 31 * 24 * HOUR;
    let copies = repository(&mut state, "pi-2");
    copies.generations = vec![generation(1, time - HOUR), generation(2, time)];
    copies.successes = 2;
    state
}

#[test]
fn only_continued_generations_of_a_long_unused_volume_are_surplus() {
    let state = with_long_deleted_volume();
    assert_eq!(retention::surplus(&state, &server("pi-2"))["pv"], [generation(1, 0).id].into());

    let reasons_to_keep: [Case; 8] = [
        ("in use", |it| it.volumes = cluster().volumes),
        ("recent", |it| it.now -= 24 * HOUR),
        ("of another cluster", |it| repository(it, "pi-2").successes = 0),
        ("unreadable", |it| repository(it, "pi-2").unreadable = Some("EIO".into())),
        ("damaged", |state| {
            repository(state, "pi-2").failure = Some(VolumeFailureKind::Damaged.because(""));
        }),
        ("before a shrink", |it| repository(it, "pi-2").generations[0].bytes = 1 << 20),
        ("not continued", |it| repository(it, "pi-2").generations[1].past = Some(Vec::new())),
        ("being restored", |it| request_move(it, "pi-4")),
    ];
    for (reason, change) in reasons_to_keep {
        let mut state = state.clone();
        change(&mut state);
        assert!(retention::surplus(&state, &server("pi-2")).is_empty(), "{reason}");
    }
}

#[test]
fn one_survey_thins_a_limited_number_of_repositories() {
    let mut state = with_long_deleted_volume();
    for number in 0..20 {
        state.records.insert(format!("pv-{number}"), state.records["pv"].clone());
    }

    assert_eq!(retention::surplus(&state, &server("pi-2")).len(), 16);
}

#[test]
fn a_restore_of_the_datastore_undoes_no_setting_and_an_empty_cluster_removes_none() {
    let state = cluster();
    let mut remembered = RememberedVolumes::default();
    remembered.observe(&state, 9);
    let mut restored = BackupPolicy {
        second_target: Some(BackupTarget::S3),
        keep: 50,
        ..state.policy.clone().unwrap()
    };
    assert!(remembered.undone_policy(Some(&restored), 5) == state.policy);
    restored.server_secret = "of the lost cluster".into();
    assert!(remembered.undone_policy(Some(&restored), 5).is_none());
}

#[test]
fn only_the_owner_writes_and_only_the_destination_of_a_restore_reads() {
    let allowed = |state: &VolumeClusterState, writes| {
        let session = SessionRequest { writes, ..SessionRequest::reading("pv", &server("pi-2")) };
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
    for _ in 0..=jobs::STARTS_MAX {
        let job = schedule::next_job(&state, "pi-4").unwrap();
        assert!(matches!(job.task, VolumeTask::Restore(_)));
        let (transaction, _) = jobs::start(&state, job);
        apply(&mut state, transaction);
    }
    assert!(matches!(
        state.record("pv").request.clone().unwrap().outcome,
        Some(Err(VolumeFailure { .. }))
    ));
}

#[test]
fn a_move_needs_a_node_that_is_confirmed_down_or_an_app_that_is_stopped() {
    let pod = crate::state_tests::pod("app", "pi-1", &[("data", false)]);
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
        state
            .users
            .extend(runs.then(|| ClaimUser::of(pod.clone(), Some(KeyValue::default()), |_| false)));
        let mut node = NodeObject::default();
        node.metadata.name = "pi-1".into();
        let taint = Taint { key: "board.k3s-server.io/off".into(), ..Taint::default() };
        node.spec.taints.extend(is_node_marked_down.then_some(taint));
        state.nodes.push(node);
        let checked = jobs::check_stopped(&state, &state.volumes["pv"]);
        assert_eq!(checked.is_ok(), expected);
        let fix = checked.err().and_then(|failure| failure.fix).unwrap_or_default();
        assert_eq!(fix.contains("kubectl taint node pi-1 "), !is_up && !expected);
    }
}

#[test]
fn a_generation_is_chosen_by_number_and_never_silently_replaced_by_an_older_one() {
    let mut state = cluster();
    let older = vec![generation(1, NOW), generation(2, NOW + HOUR)];
    record(&mut state).repository_mut(&server("pi-2")).generations = older;
    record(&mut state).repository_mut(&server("pi-3")).generations = vec![generation(3, NOW + 5)];
    let chosen = |state: &VolumeClusterState, at| {
        let command =
            &RestoreCommand { claim: Some("data".into()), at, ..RestoreCommand::default() };
        let data = VolumeRestore { state, volume: &state.volumes["pv"], command }
            .select(command.intent())
            .ok()?;
        u64::from_str_radix(&data.candidate()?.id, 16).ok()
    };
    assert_eq!(chosen(&state, None), Some(3));
    assert_eq!(chosen(&state, Some(GenerationChoice::NotAfter(NOW))), Some(1));
    assert_eq!(chosen(&state, Some(GenerationChoice::Number(4))), None);
    state.boards[2].is_up = false;
    assert_eq!(chosen(&state, None), None);
    assert_eq!(chosen(&state, Some(GenerationChoice::Number(2))), Some(2));

    state.boards[2].is_up = true;
    let unverified = Generation { is_unverified: true, ..generation(4, NOW + 2 * HOUR) };
    record(&mut state).repository_mut(&server("pi-3")).generations.push(unverified);
    assert_eq!(chosen(&state, None), Some(3));
    assert_eq!(chosen(&state, Some(GenerationChoice::NotAfter(NOW + 3 * HOUR))), Some(2));
    assert_eq!(chosen(&state, Some(GenerationChoice::Number(4))), Some(4));

    let twin = Generation { id: "000000ff".to_owned(), ..generation(3, NOW) };
    record(&mut state).repository_mut(&server("pi-2")).generations.push(twin);
    assert_eq!(chosen(&state, None), None);
    assert_eq!(chosen(&state, Some(GenerationChoice::Number(3))), None);
    assert_eq!(chosen(&state, Some(GenerationChoice::Id(0xff))), Some(0xff));
}

#[test]
fn a_claim_is_found_by_any_of_its_names_unless_that_is_ambiguous() {
    let mut state = cluster();
    let deleted = VolumeRecord { claim: "home/data".to_owned(), ..VolumeRecord::default() };
    state.records.insert("old".to_owned(), (deleted, 1));
    for (text, name) in [("data", "pv"), ("home/data", "pv"), ("pv", "pv"), ("old", "old")] {
        assert_eq!(command::resolve(&state, text).unwrap(), name);
    }
    let twin = Volume { name: "pv2".into(), claim: "media/data".into(), ..Volume::default() };
    state.volumes.insert("pv2".to_owned(), twin);
    assert!(command::resolve(&state, "data").is_err());
    state.volumes.get_mut("pv").unwrap().is_released = true;
    assert_eq!(command::resolve(&state, "data").unwrap(), "pv2");
    assert_eq!(command::named(&state, "home/data").unwrap(), ["pv", "old"]);
}

#[test]
fn a_condition_counts_volumes_and_not_their_targets() {
    let mut state = cluster();
    state.policy.as_mut().unwrap().second_target = Some(BackupTarget::S3);
    state.now += 2 * HOUR;
    assert!(!report::report(&state).conditions[0].sentence.contains("more"));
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
    let obsolete = retention::DeletableSnapshots::after_backup(
        &all,
        &Retention { keep: 2, is_keep_explicit: true, ..Retention::default() },
    );
    assert_eq!(obsolete.ids(), ["00000001ff", "c1", "00000004ff", "00000005ff", "c6"]);
}

#[test]
fn the_schedules_backup_after_a_restore_completes_only_the_request_for_that_backup() {
    let is_completed = |follows_restore, is_outdated, is_running| {
        let (mut record, target) = (VolumeRecord::default(), BackupTarget::S3);
        let repository = record.repository_mut(&target);
        repository.generations.push(Generation::default());
        (repository.is_outdated, repository.is_running) = (is_outdated, is_running);
        let exceptions = BackupExceptions::default();
        let action = VolumeAction::Backup { target, force: false, follows_restore, exceptions };
        record.request = Some(VolumeRequest::new(1, action, 0));
        jobs::complete_backup_after_restore(&mut record, "copied");
        record.request.unwrap().outcome.is_some()
    };
    assert!(is_completed(true, false, false));
    assert!(!is_completed(true, true, false), "the target lacks the restored data");
    assert!(!is_completed(true, false, true), "the backup has not ended");
    assert!(!is_completed(false, false, false), "the operator wants a new generation");
}

#[test]
fn board_is_recorded_only_for_a_volume_that_it_has_or_should_have() {
    let state = cluster();
    for (node, directory_state, is_recorded) in [
        ("pi-1", DirectoryState::Missing, true),
        ("pi-4", DirectoryState::Missing, false),
        ("pi-4", DirectoryState::Empty, true),
        ("pi-4", DirectoryState::Present, true),
    ] {
        let found = vec![VolumeDirectory {
            node: node.into(),
            state: directory_state,
            ..Default::default()
        }];
        let (mut job, _) = survey::next(&state, node).unwrap().volumes.remove(0);
        assert_eq!(survey::needs_report(&job, &found), is_recorded);

        // A record that 0.7.0 has stored has an entry for every board.
        let released = VolumeRecord { directories: found.clone(), ..VolumeRecord::default() };
        let tidied = old_copies::tidied(&state, "pv", &released).unwrap();
        let finding = SurveyFinding::Directories {
            volume: "pv".into(),
            claim: String::new(),
            found: found.clone(),
        };
        let (_, record) = survey::apply(&state, node, finding).unwrap();
        assert_eq!(record.directories == found, is_recorded);
        assert_eq!(tidied.directories, record.directories);

        job.directories = record.directories;
        assert!(!survey::needs_report(&job, &found));
    }
}
