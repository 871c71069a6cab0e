//! Fixes for problems between three servers. The steps share one cluster, which is slow to start.

use std::fs;

use super::{copy, corrupt, failed_start, move_away, text};
use crate::commands::{bare, three_servers};
use crate::support::events::{Code, EventId, assert_logged, find};
use crate::support::fixes::expect_fix;
use crate::support::machine::Machine;

#[test]
fn cluster_of_three_recovers_from_each_problem_by_its_fix() {
    let mut three = three_servers("", &[]);
    lost_majority(&mut three);
    refused_removal(&mut three);
    let [first, second, third] = &mut three;
    let joining = format!("server: {}\ntoken: {}\n", first.url(), first.token());
    removed_server(first, third, &joining);
    copied_card(second, &joining);
    needless_reset(third, &joining);
    damaged_log(first, third, &joining);
}

fn lost_majority([first, second, third]: &mut [Machine; 3]) {
    let before = first.printed().len();
    third.kill();
    second.kill();
    assert_eq!(first.quorum(), (3, 1));
    // An election without a result has the same event, but names no server.
    let outage = |first: &Machine| {
        find(&first.printed()[before..], EventId::LeaderLost, &["pi-2", "pi-3"]).pop()
    };
    first.wait_until("logs the outage", |first| outage(first).is_some());
    expect_fix(&outage(first).unwrap(), &["2380"]);
    let status = first.cli(&["status"]);
    assert!(status.status == 1 && status.out.contains("2380"), "{status:?}");

    second.up();
    third.up();
    first.wait_until("serves again", |first| first.cli(&["status"]).status == 0);
    assert_eq!(first.quorum(), (3, 3));
}

fn refused_removal([first, second, third]: &mut [Machine; 3]) {
    third.stop();
    let refused = first.cli(&["member", "remove", "pi-2", "--yes"]);
    assert_eq!(refused.status, 1, "{refused:?}");
    let logged = find(&(first.log() + &second.log()), EventId::ChangeRefused, &[]);
    expect_fix(&logged.concat(), &["k3s-server member list"]);
    third.up();
    assert_eq!(first.quorum(), (3, 3));
}

fn removed_server(first: &Machine, third: &mut Machine, joining: &str) {
    first.cli(&["member", "remove", "pi-3", "--yes"]).done();
    assert_logged(&third.ended().1, EventId::NodeRetired);
    let checked = third.cli(&["check"]);
    assert_eq!(checked.status, 78, "{checked:?}");
    expect_fix(&checked.output(), &["`server`", "`token`"]);
    let output = failed_start(third);
    assert_logged(&output, Code("member-removed"));
    expect_fix(&output, &["`server`", "`token`"]);

    move_away(third.db_dir());
    third.configure(joining);
    third.up();
    assert_eq!(first.quorum().0, 3);
}

fn copied_card(original: &Machine, joining: &str) {
    let mut copied = Machine::configured("pi-4", "");
    copy(original.db_dir(), copied.db_dir());
    let output = failed_start(&copied);
    assert_logged(&output, Code("duplicate-identity"));
    expect_fix(&output, &["`k3s-server join`"]);
    copied.configure(joining);
    copied.run(&["join", "--yes"]);
    copied.up();

    expect_fix(&copied.wait_for_with(EventId::EvenVoters, &["count=4"]), &[]);
    original.cli(&["member", "remove", "pi-4", "--yes"]).done();
    copied.ended();
    assert_eq!(original.quorum().0, 3);
}

fn needless_reset(third: &mut Machine, joining: &str) {
    third.stop();
    third.configure("");
    let output = third.try_start(&["--cluster-reset"]).output();
    assert_logged(&output, Code("reset-refused-by-majority"));
    expect_fix(&output, &["cluster-reset"]);
    third.up();
    third.configure(joining);
}

/// `wal repair` is meant for a single server: a member must not forget acknowledged entries.
fn damaged_log(first: &Machine, third: &mut Machine, joining: &str) {
    third.stop();
    corrupt(&third.db_dir().join("wal/slot-00.wal"), 4_096, 4_096);
    let refused = bare(&["wal", "repair", text(third.db_dir())]);
    assert_eq!(refused.status, 1, "{refused:?}");
    assert!(!expect_fix(&refused.output(), &[]).contains("--accept-data-loss"), "{refused:?}");
    first.cli(&["member", "remove", "pi-3", "--yes"]).done();
    fs::remove_dir_all(third.db_dir()).unwrap();
    third.configure(joining);
    third.up();
    assert_eq!(first.quorum().0, 3);
}
