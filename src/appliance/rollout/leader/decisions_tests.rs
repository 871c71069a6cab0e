//! Tests the rules with sequences of faults and commands.

use super::*;
use crate::boards::K3sState;
use crate::rollout::RolloutAction::{ApplyToken, Reboot, RestartK3s, SecretsEncrypt};
use crate::rollout::leader::rules::barring;
use crate::rollout::leader::rules::waiting::may_renew_alone;
use crate::rollout::leader::sequencing::OperatorRequest::{Cancel, Resume};
use crate::rollout::record::settings::BoardSettings;
use crate::rollout::test_cluster::{Fault, TestCluster, UPDATES, k3s};
use crate::rollout::{
    AUTO_UPGRADE, EncryptStep, JobOutcome, RolloutError, RolloutPass, WindowState,
};

const DAY: u32 = 24 * 60;

fn in_window(names: &str) -> TestCluster {
    let mut cluster = TestCluster::of(names);
    cluster.set_window(WindowState::Open);
    cluster
}

#[track_caller]
fn assert_updates_barred(cluster: &mut TestCluster) {
    assert!(matches!(cluster.begin(AUTO_UPGRADE, UPDATES), Err(RolloutError::Blocked(_))));
}

#[test]
fn outage_blocks_no_other_work_and_is_retried_in_the_window() {
    let mut cluster = in_window("abc");
    cluster.faults.insert("a", Fault::NoInternet);
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "a");

    cluster.faults.clear();
    cluster.set_window(WindowState::Closed);
    cluster.state("b").wants_renewal = true;
    assert_eq!(cluster.run_minutes(60), "b");
    assert_eq!(cluster.roll_out("token rotate", ApplyToken), "abc");

    cluster.set_window(WindowState::Open);
    assert_eq!(cluster.run_minutes(15), "bca");
    assert_eq!(cluster.summary(), "auto-upgrade: 3 of 3 done");
}

#[test]
fn retries_slow_down_to_about_one_a_day() {
    let mut cluster = TestCluster::of("a");
    cluster.faults.insert("a", Fault::NoInternet);
    cluster.roll_out("upgrade", UPDATES);

    assert_eq!([DAY, DAY].map(|minutes| cluster.run_minutes(minutes).len()), [7, 1]);
}

#[test]
fn absent_worker_holds_nothing_up_and_catches_up_in_the_window() {
    let mut cluster = in_window("abcw");
    cluster.switch_off("w");
    for (name, action) in [("upgrade", UPDATES), ("token rotate", ApplyToken), ("reboot", Reboot)] {
        assert_eq!(cluster.roll_out(name, action), "abc");
        assert_eq!(cluster.summary(), format!("{name}: 3 of 3 done, without w"));
    }

    cluster.set_window(WindowState::Closed);
    cluster.switch_on("w");
    assert_eq!(cluster.run_minutes(60), "");
    cluster.set_window(WindowState::Open);
    assert_eq!(cluster.run_minutes(60), "w");
}

#[test]
fn worker_gets_the_minor_versions_that_it_has_missed_in_order() {
    let mut cluster = TestCluster::of("aw");
    cluster.switch_off("w");
    for version in ["1.37.0", "1.37.1", "1.38.0"] {
        cluster.roll_out("upgrade", k3s(version));
    }

    cluster.switch_on("w");
    for version in ["1.37.1", "1.38.0"] {
        cluster.run_past("w");
        assert_eq!(cluster.record.as_ref().unwrap().steps[0].action, k3s(version));
    }
}

#[test]
fn step_waits_for_the_quorum_the_last_api_server_and_a_node_for_its_pods() {
    for (boards, off, action, expected) in [
        ("abc", &["c"][..], Reboot, ""),
        ("abcw", &["c"], UPDATES, "w"),
        ("abc", &["c"], RestartK3s, "ab"),
        ("abcde", &["c"], Reboot, "abde"),
        ("abcde", &["c", "d"], Reboot, ""),
        ("aw", &["w"], Reboot, "a"),
        ("aw", &["w"], RestartK3s, "a"),
    ] {
        let mut cluster = TestCluster::of(boards);
        off.iter().for_each(|name| cluster.switch_off(name));
        assert_eq!(cluster.roll_out("test", action), expected, "{boards} without {off:?}");
    }

    let mut cluster = TestCluster::of("ab");
    cluster.state("b").k3s = K3sState::Down;
    cluster.begin_plan(&RolloutPlan::one("restart", RestartK3s, PassScope::OneServer)).unwrap();
    assert_eq!(cluster.run_minutes(60), "");
}

#[test]
fn waiting_rollout_lets_another_go_first_and_continues_later() {
    let mut cluster = TestCluster::of("abc");
    cluster.switch_off("c");
    assert_eq!(cluster.roll_out("reboot", Reboot), "");
    assert_eq!(cluster.roll_out("token rotate", ApplyToken), "ab");

    cluster.switch_on("c");
    assert_eq!(cluster.run_minutes(5), "abc");
    assert_eq!(cluster.summary(), "reboot: 3 of 3 done");
}

#[test]
fn two_broken_boards_do_not_block_each_others_repair() {
    for action in [k3s("1.36.4"), RestartK3s, Reboot] {
        for (scope, expected) in [(PassScope::All, "aw"), (PassScope::Workers, "w")] {
            let mut cluster = TestCluster::of("aw");
            cluster.state("a").k3s = K3sState::Down;
            cluster.state("w").k3s = K3sState::Down;

            cluster.begin_plan(&RolloutPlan::one("repair", action.clone(), scope)).unwrap();
            assert_eq!(cluster.run_minutes(5), expected, "{action}");
        }
    }
}

#[test]
fn encryption_waits_for_no_worker_and_skips_no_server() {
    let passes = vec![
        RolloutPass { action: SecretsEncrypt(EncryptStep::RotateKeys), on: PassScope::OneServer },
        RolloutPass { action: RestartK3s, on: PassScope::Servers },
    ];
    let mut cluster = TestCluster::of("abcw");
    cluster.begin_plan(&RolloutPlan::of("encrypt", passes)).unwrap();
    cluster.run_past("a");

    cluster.switch_off("w");
    cluster.switch_off("b");
    assert_eq!(cluster.run_minutes(60), "ac");
    cluster.switch_on("b");
    assert_eq!(cluster.run_minutes(5), "b");
}

#[test]
fn hung_job_bars_its_update_but_not_certificates_or_restarts() {
    let mut cluster = in_window("awx");
    cluster.faults.insert("w", Fault::Hangs);
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "aw");
    assert!(may_renew_alone(&cluster.view, "a"));

    cluster.state("w").is_job_hung = true;
    cluster.state("a").wants_renewal = true;
    assert_eq!(cluster.run_minutes(5), "a");
    assert_eq!(cluster.roll_out("restart", RestartK3s), "ax");
    assert_updates_barred(&mut cluster);
}

#[test]
fn node_is_not_rebooted_while_no_server_can_drain_it() {
    let mut cluster = TestCluster::of("aw");
    cluster.faults.insert("a", Fault::Hangs);
    cluster.roll_out("upgrade", UPDATES);
    cluster.state("a").is_job_hung = true;
    cluster.run_minutes(1);

    assert_eq!(cluster.roll_out("reboot", Reboot), "");
}

#[test]
fn automatic_upgrade_skips_a_broken_board_until_it_is_repaired() {
    let mut cluster = in_window("awx");
    cluster.state("w").k3s = K3sState::Down;
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "ax");
    assert_eq!(cluster.summary(), "auto-upgrade: 2 of 2 done, without w");

    cluster.state("w").k3s = K3sState::Ready;
    assert_eq!(cluster.run_minutes(5), "w");
}

#[test]
fn settings_after_which_a_board_fell_silent_spread_only_once_corrected() {
    for (is_corrected, expected) in [(false, ""), (true, "ax")] {
        let mut cluster = TestCluster::of("awx");
        for name in ["a", "w", "x"] {
            cluster.state(name).settings = Some(BoardSettings::default());
        }
        let plan = RolloutPlan::one("config apply", RolloutAction::ApplySettings, PassScope::All);
        cluster.begin_plan(&plan).unwrap();
        cluster.run_past("w");
        cluster.switch_off("w");

        let mut again =
            sequencing::begin(cluster.record.as_ref(), &cluster.view, &plan, 1).unwrap();
        if !is_corrected {
            barring::keep_for_same_settings(&mut again, &cluster.view);
        }
        cluster.store(again);
        assert_eq!(cluster.run_minutes(5), expected);
    }
}

#[test]
fn job_that_succeeds_after_its_timeout_needs_no_operator() {
    let mut cluster = TestCluster::of("ab");
    cluster.faults.insert("a", Fault::Hangs);
    cluster.roll_out("upgrade", UPDATES);
    assert_eq!(cluster.run_minutes(180), "");

    cluster.state("a").job.as_mut().unwrap().outcome = Some(JobOutcome::Done);
    assert_eq!(cluster.run_minutes(45), "b");
}

#[test]
fn failed_update_reaches_no_other_board_until_it_has_succeeded_on_the_same_one() {
    let mut cluster = in_window("awx");
    cluster.faults.insert("w", Fault::Fails);
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "aw");
    assert_eq!(cluster.roll_out("restart", RestartK3s), "awx");
    cluster.request(Cancel);
    assert_eq!(cluster.run_minutes(60), "");
    assert_updates_barred(&mut cluster);
    assert_eq!(cluster.roll_out("upgrade", UPDATES), "w");

    cluster.faults.clear();
    assert_eq!(cluster.roll_out("upgrade", UPDATES), "wax");
    assert_eq!(cluster.view.backlog.deferred, []);
}

#[test]
fn board_that_dies_soon_after_its_update_bars_it_even_when_removed_or_replaced() {
    let endings: [fn(&mut TestCluster); 2] = [
        |cluster| cluster.view.boards.retain(|board| board.name != "w"),
        |cluster| {
            cluster.switch_on("w");
            cluster.state("w").job = None;
        },
    ];
    for ending in endings {
        let mut cluster = in_window("awx");
        cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
        cluster.run_past("w");
        cluster.switch_off("w");
        assert_eq!(cluster.run_minutes(60), "");
        assert_updates_barred(&mut cluster);

        ending(&mut cluster);
        assert_eq!(cluster.run_minutes(60), "");
        assert_updates_barred(&mut cluster);
        cluster.request(Resume);
        assert_eq!(cluster.run_minutes(5), "x");
    }
}

#[test]
fn worker_that_goes_off_long_after_its_update_is_only_absent() {
    let mut cluster = in_window("aw");
    cluster.roll_out(AUTO_UPGRADE, UPDATES);
    cluster.run_minutes(30);

    cluster.switch_off("w");
    assert_eq!(cluster.roll_out(AUTO_UPGRADE, UPDATES), "a");
}

#[test]
fn restore_starts_no_catch_up_and_forgets_no_reported_failure() {
    let mut cluster = in_window("aw");
    cluster.switch_off("w");
    cluster.roll_out("upgrade", k3s("1.36.4"));
    let backup = cluster.record.clone().unwrap();
    cluster.faults.insert("a", Fault::Fails);
    cluster.roll_out(AUTO_UPGRADE, UPDATES);

    cluster.store(backup);
    cluster.view.history = Some(2);
    cluster.switch_on("w");
    assert_eq!(cluster.run_minutes(60), "");
    assert_updates_barred(&mut cluster);
}

#[test]
fn automatic_upgrade_starts_no_step_after_its_window() {
    let mut cluster = in_window("abc");
    cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
    cluster.run_past("a");

    cluster.set_window(WindowState::Closed);
    assert_eq!(cluster.run_minutes(60), "");
    assert_eq!(cluster.view.backlog.missed.len(), 2);
}

#[test]
fn worker_is_forgotten_only_if_it_is_silent_and_its_node_was_deleted() {
    let review = |cluster: &TestCluster, workers: &RegisteredWorkers, nodes: &str| {
        let nodes = nodes.chars().map(|name| (name.to_string(), None)).collect();
        cluster.leader.review_workers(workers, &cluster.view, &nodes, cluster.now)
    };
    let mut cluster = TestCluster::of("awxyz");
    let keys = "wxyz".chars().map(|name| (name.to_string(), String::new())).collect();
    let workers =
        review(&cluster, &RegisteredWorkers { keys, ..RegisteredWorkers::default() }, "wxy")
            .unwrap();

    // x still reports, y keeps its Node, and that of z was deleted before it was recorded.
    for name in ["w", "y", "z"] {
        cluster.switch_off(name);
    }
    cluster.run_minutes(2);
    assert_eq!(review(&cluster, &workers, "y"), None);

    cluster.run_minutes(2);
    assert_eq!(review(&cluster, &workers, "y").unwrap().keys.into_keys().collect::<String>(), "xy");
}

/// Returns a cluster whose worker w has died during an automatic update.
fn with_worker_killed_by_update() -> TestCluster {
    let mut cluster = in_window("awx");
    cluster.faults.insert("w", Fault::Hangs);
    cluster.roll_out(AUTO_UPGRADE, UPDATES);
    cluster.switch_off("w");
    cluster
}

#[test]
fn board_that_dies_in_a_cancelled_update_bars_it_with_a_new_card() {
    let mut cluster = with_worker_killed_by_update();
    cluster.request(Cancel);
    cluster.run_minutes(60);

    cluster.switch_on("w");
    cluster.state("w").job = None;
    cluster.run_minutes(60);

    assert_updates_barred(&mut cluster);
}

#[test]
fn update_that_has_killed_a_board_stays_barred_after_a_restore() {
    use crate::rollout::leader::rules::barring::{carry_over, suspect_upgrades};
    let mut cluster = with_worker_killed_by_update();
    cluster.run_minutes(60);

    let suspect = suspect_upgrades(cluster.record.as_ref(), &cluster.view);
    cluster.store(carry_over(None, &suspect, 1));
    cluster.run_minutes(60);

    assert_updates_barred(&mut cluster);
}

#[test]
fn worker_that_was_off_before_its_job_arrived_needs_no_operator() {
    let mut cluster = in_window("awx");
    cluster.roll_out("restart", RestartK3s);
    cluster.begin(AUTO_UPGRADE, UPDATES).unwrap();
    cluster.run_past("a");
    let record = cluster.record.clone().unwrap();
    let timeouts = cluster.leader.timeouts;
    let assigned = sequencing::step(&record, &cluster.view, &WaitTimes::default(), &timeouts);
    cluster.store(assigned.unwrap());

    cluster.switch_off("w");
    assert_eq!(cluster.run_minutes(60), "");

    cluster.switch_on("w");
    assert_eq!(cluster.run_minutes(15), "wx");
}

#[test]
fn obstacle_on_one_worker_does_not_hold_up_the_next() {
    let mut cluster = TestCluster::of("awx");
    cluster.faults.insert("w", Fault::NoInternet);

    assert_eq!(cluster.roll_out("upgrade", k3s("1.36.4")), "aw");
    assert_eq!(cluster.run_minutes(15), "xw");
}

#[test]
fn missed_package_outlasts_apt_updates() {
    use crate::rollout::record::upgrade::{FileStatement, KeyPair, Upgrade, UpgradeFileKind};
    let file = KeyPair::of_seed(&[1; 32]).unwrap().sign(FileStatement {
        kind: UpgradeFileKind::Deb,
        label: "hello 2".to_owned(),
        checksum: "0".repeat(64).parse().unwrap(),
        length: 1,
        holder: Vec::new(),
    });
    let mut cluster = in_window("aw");
    cluster.switch_off("w");
    cluster.roll_out("upgrade", RolloutAction::Upgrade(Upgrade::Packages(vec![file])));
    cluster.roll_out(AUTO_UPGRADE, UPDATES);

    cluster.switch_on("w");

    assert_eq!(cluster.run_minutes(5), "ww");
}

#[test]
fn updates_that_lack_the_quorum_do_not_hold_up_k3s() {
    let mut cluster = in_window("abcw");
    cluster.switch_off("c");
    let passes = [UPDATES, k3s("1.36.4")].map(|action| RolloutPass { action, on: PassScope::All });

    cluster.begin_plan(&RolloutPlan::of(AUTO_UPGRADE, passes.into())).unwrap();

    assert_eq!(cluster.run_minutes(10), "wabw");
}
