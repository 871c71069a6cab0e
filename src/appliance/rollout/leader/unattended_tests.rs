//! Tests the limits of what the cluster does without its operator.

use super::rules::barring;
use super::sequencing::OperatorRequest::Resume;
use crate::conditions::checks::rollouts;
use crate::rollout::RolloutAction::{self, Reboot, RestartK3s};
use crate::rollout::WindowState::{Closed, Open};
use crate::rollout::apps::{AppReport, MissingApp};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::test_cluster::{Fault, TestCluster, UPDATES, k3s};
use crate::rollout::{AUTO_UPGRADE, PassScope, RolloutPlan};

fn in_window(names: &str) -> TestCluster {
    let mut cluster = TestCluster::of(names);
    cluster.set_window(Open);
    cluster
}

fn open_next_window(cluster: &mut TestCluster) {
    cluster.set_window(Closed);
    assert_eq!(cluster.run_minutes(60), "");
    cluster.set_window(Open);
}

#[test]
fn only_an_automatic_upgrade_watches_its_first_board_and_reports_nothing_meanwhile() {
    let mut cluster = in_window("abcw");
    cluster.has_new_software = true;
    assert_eq!(cluster.roll_out("upgrade", UPDATES), "abcw");

    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "a");
    assert_eq!(cluster.run_minutes(25), "");
    assert_eq!(rollouts::evaluate(&cluster.view), []);
    assert_eq!(cluster.run_minutes(2), "bcw");
}

#[test]
fn command_goes_ahead_of_a_watch_and_resume_ends_it() {
    let mut cluster = in_window("abc");
    cluster.has_new_software = true;
    cluster.roll_out(AUTO_UPGRADE, UPDATES);
    assert_eq!(cluster.roll_out("restart", RestartK3s), "abc");

    cluster.request(Resume);
    assert_eq!(cluster.run_minutes(2), "bc");
}

#[test]
fn command_that_is_retried_after_an_outage_watches_its_first_board() {
    for mut cluster in [in_window("abc"), TestCluster::of("abc")] {
        cluster.has_new_software = true;
        cluster.faults.extend(["a", "b", "c"].map(|name| (name, Fault::NoInternet)));
        assert_eq!(cluster.roll_out("upgrade", UPDATES).len(), 1);

        cluster.faults.clear();
        assert_eq!(cluster.run_minutes(25).len(), 1);
        assert_eq!(cluster.run_minutes(20).len(), 2);
    }
}

#[test]
fn second_board_is_watched_too_if_the_first_had_no_test_pod() {
    let mut cluster = in_window("abcw");
    cluster.has_new_software = true;
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES).len(), 1);
    let unchecked = ["a", "b", "c"].map(|name| (name.to_owned(), "it is full".to_owned()));
    cluster.record.as_mut().unwrap().unchecked_pods.extend(unchecked);

    assert_eq!(cluster.run_minutes(40).len(), 1);
    assert_eq!(cluster.run_minutes(30).len(), 2);
}

#[test]
fn app_that_never_returns_lets_each_window_drain_the_next_board() {
    let mut cluster = in_window("abw");
    cluster.faults.extend(["a", "b", "w"].map(|name| (name, Fault::NewKernel)));
    let mut apps = AppReport::default();

    for (window, board) in ["a", "b", "w", "a"].into_iter().enumerate() {
        cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
        let rollout = cluster.record.as_ref().unwrap().id;
        assert_eq!(cluster.run_minutes(5), board.repeat(2));

        apps.drained.push(MissingApp {
            board: board.to_owned(),
            rollout,
            is_overdue: true,
            ..MissingApp::default()
        });
        cluster.view.apps = Some(apps.clone());
        assert_eq!(cluster.run_minutes(120), "");
        assert_eq!(cluster.drains, window + 1);
        open_next_window(&mut cluster);
    }
}

#[test]
fn window_goes_on_once_a_late_app_is_back() {
    for minutes_missing in [11, 60] {
        let mut cluster = in_window("abw");
        cluster.has_new_software = true;
        cluster.faults.insert("a", Fault::NewKernel);
        assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "aa");

        let rollout = cluster.record.as_ref().unwrap().id;
        let late =
            MissingApp { board: "a".into(), rollout, is_overdue: true, ..MissingApp::default() };
        cluster.view.apps = Some(AppReport { drained: vec![late], ..AppReport::default() });
        assert_eq!(cluster.run_minutes(minutes_missing), "");

        cluster.view.apps = Some(AppReport::default());
        assert_eq!(cluster.run_minutes(120), "bw", "after {minutes_missing} minutes");
    }
}

#[test]
fn package_does_not_lift_the_bar_of_updates_that_fail_their_check() {
    let mut cluster = in_window("abc");
    cluster.has_new_software = true;
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "a");
    let harmed = serde_json::json!({ "upgrade": {
        "job": 1,
        "before": { "change": "apt", "node": "worked", "pod": "worked" },
        "result": { "harmed": "an add-on fails" },
        "repeats_left": 8,
    } });
    cluster.state("a").facts.pod_check = serde_json::from_value(harmed).unwrap();

    cluster.begin("upgrade", RolloutAction::Upgrade(Upgrade::Packages(Vec::new()))).unwrap();
    cluster.state("a").facts.pod_check = None;

    assert_eq!(cluster.run_minutes(120), "abc");
}

#[test]
fn next_drain_waits_while_the_apps_of_the_last_one_are_unknown() {
    let mut cluster = in_window("abw");
    cluster.faults.extend(["a", "b", "w"].map(|name| (name, Fault::NewKernel)));
    cluster.view.apps = None;
    cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
    assert_eq!(cluster.run_minutes(60), "aa");

    cluster.view.apps = Some(AppReport::default());
    assert_eq!(cluster.run_minutes(10), "bbww");
}

#[test]
fn worker_catches_up_on_a_window_only_while_that_window_is_open() {
    for (window, expected) in [(Some(Open), "w"), (Some(Closed), ""), (None, "")] {
        let mut cluster = in_window("aw");
        cluster.switch_off("w");
        cluster.roll_out(AUTO_UPGRADE, UPDATES);

        cluster.state("a").window = window;
        cluster.switch_on("w");
        assert_eq!(cluster.run_minutes(60), expected, "{window:?}");
    }
}

#[test]
fn turning_the_window_off_ends_its_rollout() {
    let mut cluster = in_window("abw");
    cluster.has_new_software = true;
    cluster.roll_out(AUTO_UPGRADE, UPDATES);

    cluster.state("a").window = None;
    assert_eq!(cluster.run_minutes(60), "");
    assert_eq!(rollouts::evaluate(&cluster.view), []);
}

#[test]
fn worker_follows_a_downgrade_that_it_has_missed_unless_it_got_another_release_by_hand() {
    for (on_worker, expected) in [("1.36.4+k3s1", "w"), ("1.36.5+k3s1", "")] {
        let mut cluster = TestCluster::of("aw");
        cluster.roll_out("upgrade", k3s("1.36.4"));
        cluster.switch_off("w");
        assert_eq!(cluster.roll_out("upgrade", k3s("1.36.3")), "a");

        cluster.switch_on("w");
        cluster.state("w").facts.k3s = on_worker.parse().ok();
        assert_eq!(cluster.run_minutes(60), expected, "{on_worker}");
    }
}

fn with_refused_reboot(mut cluster: TestCluster) -> TestCluster {
    cluster.state("w").facts.boot = Some("first".to_owned());
    cluster.refuses_drains = true;
    cluster.begin_plan(&RolloutPlan::one("reboot", Reboot, PassScope::Workers)).unwrap();
    cluster.run_minutes(200);
    assert_eq!(cluster.drains, 1);
    cluster
}

#[test]
fn drain_that_has_evicted_a_pod_is_retried_once_a_window_until_a_reboot_by_hand() {
    let mut cluster = with_refused_reboot(in_window("aw"));
    open_next_window(&mut cluster);
    cluster.run_minutes(200);
    assert_eq!(cluster.drains, 2);

    cluster.state("w").facts.boot = Some("second".to_owned());
    open_next_window(&mut cluster);
    cluster.run_minutes(200);
    assert_eq!(cluster.drains, 2);
    assert_eq!(rollouts::evaluate(&cluster.view), []);
}

#[test]
fn without_a_window_only_the_operator_repeats_such_a_drain() {
    let mut cluster = with_refused_reboot(TestCluster::of("aw"));
    assert!(!cluster.record.as_ref().unwrap().awaits_retry());

    cluster.refuses_drains = false;
    cluster.request(Resume);
    assert_eq!(cluster.run_minutes(5), "w");
}

#[test]
fn single_server_boots_its_new_kernel_without_a_drain_while_its_worker_is_off() {
    let mut cluster = in_window("aw");
    cluster.faults.insert("a", Fault::NewKernel);
    cluster.switch_off("w");

    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "aa");
    assert_eq!(cluster.drains, 0);
}

#[test]
fn restore_soon_after_a_good_upgrade_bars_nothing() {
    for was_seen_stopping in [false, true] {
        let mut cluster = in_window("ab");
        cluster.roll_out("upgrade", UPDATES);
        if was_seen_stopping {
            cluster.switch_off("b");
            let suspect = barring::suspect_upgrades(cluster.record.as_ref(), &cluster.view);
            cluster.store(barring::carry_over(cluster.record.as_ref(), &suspect, 2));
            cluster.switch_on("b");
        }

        cluster.view.history = Some(2);
        let rejoining = cluster.view.boards.pop().unwrap();
        cluster.run_minutes(1);
        cluster.view.boards.push(rejoining);
        cluster.run_minutes(1);

        assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "ab");
    }
}
