//! Tests of the default output of `status`.

use std::time::Duration;

use expect_test::expect;

use super::summary::Summary;
use k3s_server_appliance::boards::{K3sHealth, K3sState};
use k3s_server_appliance::conditions::{
    BoardMeasurements, BoardOverview, Condition, Finding, HealthOverview, Kind, Severity,
    VolumeCopy, VolumeOverview,
};
use k3s_server_appliance::rollout::{BoardState, RolloutBoard};
use k3s_server_k3s::node_sync::volumes::LocalVolume;
use k3s_server_undelete::records::client::DeletionIndex;

const NOW: i64 = 1_800_000_000;

fn server(number: u8) -> BoardOverview {
    let measurements = BoardMeasurements {
        celsius: Some(52),
        free_bytes: Some(20 << 30),
        ..BoardMeasurements::default()
    };
    BoardOverview {
        name: format!("pi-{number}"),
        host: format!("192.168.178.{number}"),
        is_voter: true,
        has_reported: true,
        k3s: Some(K3sHealth { state: K3sState::Ready, ..K3sHealth::default() }),
        measurements: Some(measurements),
        ..BoardOverview::default()
    }
}

/// Returns three servers with eight volumes, whose copies are up to eight hours old.
fn healthy_home() -> HealthOverview {
    let volume = |number: i64| VolumeOverview {
        name: format!("pvc-{number}"),
        claim: format!("app-{number}/data"),
        node: "pi-1".to_owned(),
        has_copy: true,
        copies: vec![VolumeCopy {
            target: "pi-2".to_owned(),
            time: NOW - number * 3_600,
            ..VolumeCopy::default()
        }],
        ..VolumeOverview::default()
    };
    HealthOverview {
        boards: (1..=3).map(server).collect(),
        volumes: (1..=8).map(volume).collect(),
        tolerated_failures: 1,
        old_copies_bytes: Some(1 << 20),
        ..HealthOverview::default()
    }
}

fn summary(overview: &HealthOverview, volumes: Option<&[LocalVolume]>) -> String {
    let worker = RolloutBoard {
        name: "pi-4".to_owned(),
        state: Some(BoardState { k3s: K3sState::Ready, ..BoardState::default() }),
        ..RolloutBoard::default()
    };
    let summary = Summary {
        overview,
        workers: &[worker],
        volumes,
        deletions: &DeletionIndex::default(),
        backup: "the newest is 3 hours old, on pi-1, pi-2".to_owned(),
        local_problems: String::new(),
        now: NOW,
    };
    summary.text()
}

fn text(overview: &HealthOverview) -> String {
    let local = |known: &VolumeOverview| LocalVolume {
        node: known.node.clone(),
        claim: known.claim.clone(),
        name: known.name.clone(),
        size: "1Gi".to_owned(),
        path: "/data".to_owned(),
    };
    summary(overview, Some(&Vec::from_iter(overview.volumes.iter().map(local))))
}

fn condition(kind: Kind, severity: Severity, sentence: &str, fix: &str) -> Condition {
    Condition { severity, ..Finding::new(kind, sentence.to_owned(), fix).at(NOW) }
}

#[test]
fn healthy_home_is_a_headline_the_boards_and_three_lines() {
    expect![[r#"
        All is well. The cluster can tolerate 1 server failure.

        BOARD  ROLE    ONLINE  K3S    ADDRESS        TEMP   FREE
        pi-1   server  yes     ready  192.168.178.1  52 °C  20.0 GiB
        pi-2   server  yes     ready  192.168.178.2  52 °C  20.0 GiB
        pi-3   server  yes     ready  192.168.178.3  52 °C  20.0 GiB
        pi-4   worker  yes     ready  -              -      -

        backups:  the newest is 3 hours old, on pi-1, pi-2
        volumes:  8 of 8 have a copy, at most 8 hours old
        apps:     no pod is reported as failing
    "#]]
    .assert_eq(&text(&healthy_home()));
}

#[test]
fn dead_board_fits_on_a_screen_with_the_most_urgent_condition_last() {
    let mut overview = healthy_home();
    overview.tolerated_failures = 0;
    overview.boards[1].unreachable_for = Some(Duration::from_mins(10));
    overview.boards[1].k3s = None;
    overview.boards[1].measurements = None;
    overview.volumes[0].has_copy = false;
    overview.volumes[0].copies[0].is_unreachable = true;
    overview.volumes[1].has_copy = false;
    overview.volumes[1].copies.clear();
    overview.conditions = vec![
        condition(Kind::ServerAway, Severity::Warning, "pi-2 is away", "check its cable"),
        condition(Kind::PodsWaiting, Severity::Notice, "Pods wait", ""),
    ];

    expect![[r#"
        The cluster needs attention. No redundancy: a server failure stops writes.

        BOARD  ROLE    ONLINE  K3S    ADDRESS        TEMP   FREE
        pi-1   server  yes     ready  192.168.178.1  52 °C  20.0 GiB
        pi-2   server  NO      -      192.168.178.2  -      -
        pi-3   server  yes     ready  192.168.178.3  52 °C  20.0 GiB
        pi-4   worker  yes     ready  -              -      -

        backups:  the newest is 3 hours old, on pi-1, pi-2
        volumes:  6 of 8 have a copy; none for app-2/data; unreachable for app-1/data
        apps:     not all pods can run; see below

        NOTICE: Pods wait (pods-waiting, since 2027-01-15 08:00 UTC)
        WARNING: pi-2 is away (server-away, since 2027-01-15 08:00 UTC)
          fix: check its cable
    "#]]
    .assert_eq(&text(&overview));
}

#[test]
fn long_output_ends_with_the_headline_and_the_most_urgent_condition() {
    let mut overview = healthy_home();
    overview.conditions = vec![condition(Kind::CardFull, Severity::Critical, "Full", "free space")];
    let notice = condition(Kind::UpdatesOverdue, Severity::Notice, "Old", "upgrade");
    overview.conditions.extend(vec![notice; 10]);

    let text = text(&overview);

    let lines: Vec<_> = text.lines().collect();
    let [first, .., headline, urgent, fix] = lines[..] else { panic!("{text}") };
    assert_eq!([first, headline], [&overview.headline(); 2]);
    assert!(urgent.starts_with("CRITICAL: Full") && fix == "  fix: free space", "{text}");
}

#[test]
fn nothing_is_claimed_about_unread_volumes_or_about_pods_without_k3s() {
    let mut overview = healthy_home();
    overview.boards.iter_mut().for_each(|board| board.k3s = None);

    let text = summary(&overview, None);

    assert!(text.contains("cannot be read") && text.contains("unknown"), "{text}");
}
