//! Tests that what a rollout leaves undone is a condition, and that its fix ends it.

use super::*;
use crate::conditions::examples::board;
use crate::rollout::leader::sequencing::OperatorRequest::{Cancel, Resume};
use crate::rollout::test_cluster::{Fault, TestCluster, UPDATES, k3s};
use crate::rollout::{AUTO_UPGRADE, JobOutcome, RolloutAction, WindowState};

fn warnings(cluster: &TestCluster) -> Vec<Kind> {
    let mut found = evaluate(&cluster.view);
    found.retain(|it| it.severity == Severity::Warning && it.grace_period.is_zero());
    found.iter().map(|finding| finding.kind).collect()
}

#[test]
fn cancelled_upgrade_is_a_warning_until_its_command_has_run() {
    let mut cluster = TestCluster::of("aw");
    cluster.begin("upgrade", UPDATES).unwrap();
    cluster.run_past("a");
    cluster.request(Cancel);

    assert_eq!(cluster.run_minutes(60), "");
    assert_eq!(warnings(&cluster), [Kind::UpgradeMissed]);
    assert!(evaluate(&cluster.view)[0].remedy.contains("`k3s-server upgrade`"));

    cluster.roll_out("upgrade", UPDATES);
    assert_eq!(evaluate(&cluster.view), []);
}

const RESTORE: &str = "the volume home/photos is being restored";

#[test]
fn rollout_waits_for_a_restore_with_a_notice_and_then_goes_on() {
    let mut cluster = TestCluster::of("abcw");
    cluster.view.operator_work = Some(RESTORE.to_owned());
    assert!(cluster.begin(AUTO_UPGRADE, UPDATES).is_err(), "the window tries again later");
    cluster.begin("reboot", RolloutAction::Reboot).unwrap();

    assert_eq!(cluster.run_minutes(180), "");
    let [found] = &evaluate(&cluster.view)[..] else { panic!("expected one finding") };
    assert_eq!((found.kind, found.severity), (Kind::RolloutWaiting, Severity::Notice));
    assert!(found.sentence.contains(RESTORE), "{found:?}");

    cluster.view.operator_work = None;
    assert_eq!(cluster.run_minutes(10), "abcw");
}

#[test]
fn restore_that_begins_during_an_upgrade_postpones_its_reboot() {
    let mut cluster = TestCluster::of("abc");
    cluster.faults.insert("a", Fault::NewKernel);
    cluster.begin("upgrade", UPDATES).unwrap();
    while cluster.state("a").job.is_none() {
        cluster.tick();
    }
    cluster.view.operator_work = Some(RESTORE.to_owned());

    assert_eq!((cluster.run_minutes(180).as_str(), cluster.drains), ("", 0));

    cluster.view.operator_work = None;
    // A retry begins with the other boards.
    let started = cluster.run_minutes(30);
    assert_eq!((started.as_str(), cluster.drains), ("bcaa", 1), "{}", cluster.summary());
}

#[test]
fn stop_and_bar_name_the_same_boards_and_a_hold_on_every_board() {
    for (failing, updated) in [("a", "a"), ("b", "a b")] {
        let mut cluster = TestCluster::of("abw");
        cluster.faults.insert(failing, Fault::Fails);
        cluster.roll_out("upgrade", UPDATES);
        let stop = evaluate(&cluster.view).remove(0);
        cluster.request(Cancel);
        let bar = evaluate(&cluster.view).remove(0);

        assert_eq!((stop.kind, bar.kind), (Kind::RolloutStopped, Kind::UpgradeBarred));
        assert!(stop.remedy.contains(&format!("`k3s-server reboot {updated}`")), "{stop:?}");
        let steps_but_last = |fix: &str| fix.rsplit_once('\n').unwrap().0.to_owned();
        assert_eq!(steps_but_last(&stop.remedy), steps_but_last(&bar.remedy));
    }
}

#[test]
fn fix_begins_with_a_drain_only_if_another_node_can_take_the_pods() {
    for (boards, has_other) in [("aw", true), ("a", false)] {
        let mut cluster = TestCluster::of(boards);
        cluster.state("a").facts.node = "node-a".parse().ok();
        cluster.faults.insert("a", Fault::Fails);
        cluster.roll_out("upgrade", UPDATES);

        let fix = evaluate(&cluster.view).remove(0).remedy;
        let first_step = fix.lines().next().unwrap();
        assert_eq!(first_step.contains("`kubectl drain node-a "), has_other, "{fix}");
        assert_eq!(fix.contains("`kubectl uncordon node-a`"), has_other, "{fix}");
        assert_eq!(fix.contains("`dpkg-repack PACKAGE` on w"), has_other, "{fix}");
    }
}

#[test]
fn fix_drains_only_the_harmed_board_and_moves_the_address_only_from_a_server() {
    for (failing, is_server) in [("b", true), ("w", false)] {
        let mut cluster = TestCluster::of("abw");
        for board in ["a", "b", "w"] {
            cluster.state(board).facts.node = format!("node-{board}").parse().ok();
        }
        cluster.faults.insert(failing, Fault::Fails);
        cluster.roll_out("upgrade", UPDATES);

        let fix = evaluate(&cluster.view).remove(0).remedy;
        assert!(fix.contains(&format!("`kubectl drain node-{failing} --force")), "{fix}");
        assert_eq!(fix.contains(&format!("{failing} holds the cluster address")), is_server);
    }
}

#[test]
fn worker_that_is_off_is_no_sign_that_an_update_has_spread() {
    let mut cluster = TestCluster::of("abw");
    cluster.switch_off("w");
    cluster.roll_out("upgrade", UPDATES);
    cluster.faults.insert("a", Fault::Fails);
    cluster.roll_out("upgrade", UPDATES);
    cluster.request(Cancel);

    let bar =
        evaluate(&cluster.view).into_iter().find(|it| it.kind == Kind::UpgradeBarred).unwrap();
    assert!(bar.remedy.contains("`k3s-server reboot a`"), "{bar:?}");
}

#[test]
fn board_that_has_missed_a_release_is_no_reason_to_go_back() {
    let mut cluster = TestCluster::of("aw");
    cluster.roll_out("upgrade", k3s("1.36.3"));
    cluster.begin("upgrade", k3s("1.36.4")).unwrap();
    cluster.run_past("a");
    cluster.request(Cancel);
    cluster.run_minutes(60);

    let missed = evaluate(&cluster.view).remove(0);
    assert_eq!(missed.kind, Kind::UpgradeMissed);
    assert!(!missed.remedy.contains("1.36.3"), "{missed:?}");
}

#[test]
fn failure_stays_a_warning_during_other_rollouts_and_after_a_cancellation() {
    for (request, expected) in [(Resume, vec![]), (Cancel, vec![Kind::UpgradeBarred])] {
        let mut cluster = TestCluster::of("aw");
        cluster.faults.insert("a", Fault::Fails);
        cluster.roll_out("upgrade", UPDATES);
        cluster.roll_out("restart", RolloutAction::RestartK3s);
        assert_eq!(warnings(&cluster), [Kind::RolloutStopped]);

        cluster.faults.clear();
        cluster.request(request);
        cluster.run_minutes(5);
        assert_eq!(warnings(&cluster), expected);
    }
}

#[test]
fn condition_of_an_obstacle_is_not_interrupted_by_the_next_window() {
    let mut cluster = TestCluster::of("aw");
    cluster.set_window(WindowState::Open);
    cluster.faults.insert("w", Fault::NoInternet);
    cluster.roll_out(AUTO_UPGRADE, UPDATES);

    cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
    for board in ["a", "w"] {
        cluster.run_past(board);
        assert_eq!(warnings(&cluster), [Kind::RolloutStopped]);
    }

    cluster.faults.clear();
    cluster.run_minutes(15);
    assert_eq!(evaluate(&cluster.view), []);
}

#[test]
fn hung_job_of_a_cancelled_rollout_is_a_warning() {
    let mut cluster = TestCluster::of("aw");
    cluster.faults.insert("a", Fault::Hangs);
    cluster.roll_out("upgrade", UPDATES);
    cluster.request(Cancel);

    cluster.state("a").is_job_hung = true;
    assert_eq!(warnings(&cluster), [Kind::JobStuck, Kind::UpgradeMissed, Kind::UpgradeMissed]);

    cluster.state("a").job.as_mut().unwrap().outcome = Some(JobOutcome::Done);
    cluster.run_minutes(1);
    let boards: Vec<_> = evaluate(&cluster.view).into_iter().filter_map(|it| it.board).collect();
    assert_eq!(boards, ["w"]);
}

#[test]
fn overdue_updates_are_reported_from_the_freshest_report() {
    let late = OverdueUpgrades { boards: vec!["pi-4".to_owned()], channel_error: None };
    let mut silent = board(2).with(&late);
    silent.silent_for = Duration::from_hours(1);

    assert!(overdue(&[board(1), silent.clone()]).unwrap().sentence.contains("pi-4"));
    assert_eq!(overdue(&[silent, board(1).with(&OverdueUpgrades::default())]), None);
}
