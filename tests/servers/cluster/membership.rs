//! Tests of adding, promoting, updating and removing members, with `etcdctl` and with `k3s-server`.

use std::time::Instant;

use crate::support::cluster::{Cluster, members};
use crate::support::events::{Code, assert_logged, assert_mentions, assert_numbers, contains_all};
use crate::support::fixes::expect_fix;
use crate::support::machine::{CONFIGURATION, until};

#[test]
fn etcdctl_member_commands_behave_as_in_etcd() {
    let cluster = Cluster::of(3, "");
    let machine = cluster.any();
    let absent = format!("https://{}:2380", cluster.subnet().address(99));
    let (status, output) =
        machine.etcdctl(&["member", "add", "pi-9", &format!("--peer-urls={absent}")]);
    assert!(status != 0, "a voter that does not run would count at once: {output}");
    let added =
        machine.json(&["member", "add", "pi-9", "--learner", &format!("--peer-urls={absent}")]);
    let id = format!("{:x}", added["member"]["ID"].as_u64().unwrap());
    assert_eq!(members(machine).len(), 4);
    let (status, output) = machine.etcdctl(&["member", "promote", &id]);
    assert!(
        status != 0
            && output.contains("can only promote a learner member which is in sync with leader"),
        "{output}"
    );
    let (status, output) = machine.command(&["member", "promote", &id]);
    assert!(
        status != 0
            && contains_all(
                &output,
                &[&id, "can only promote a learner member which is in sync with leader"]
            ),
        "{output}"
    );
    let (status, output) = machine.command(&["member", "promote", "pi-1"]);
    assert!(status != 0 && output.contains("pi-1"), "{output}");
    let moved = format!("https://{}:2380", cluster.subnet().address(98));
    machine.ctl(&["member", "update", &id, &format!("--peer-urls={moved}")]);
    let list = members(machine);
    let learner = list.iter().find(|member| member["isLearner"] == true).unwrap();
    assert_eq!(learner["peerURLs"][0], moved.as_str(), "{learner}");
    machine.ctl(&["member", "remove", &id]);
    assert_eq!(members(machine).len(), 3);
    let (status, output) = machine.etcdctl(&["member", "remove", &id]);
    assert!(status != 0 && output.contains("member not found"), "{output}");
    let (status, output) = machine.etcdctl(&["member", "promote", &format!("{:x}", machine.id())]);
    assert!(status != 0 && output.contains("can only promote a learner"), "{output}");
    cluster.serves("three");
}

#[test]
fn removal_that_would_lose_the_majority_is_refused() {
    let mut cluster = Cluster::of(3, "");
    let away = cluster.followers()[0];
    cluster.machines[away].kill();
    let staying = cluster.followers()[0];
    let name = cluster.machines[staying].name.clone();
    let (status, output) = cluster.any().command(&["member", "remove", &name, "--yes"]);
    println!("{output}");
    assert_ne!(status, 0);
    // The numbers of voters, of voters needed for a majority, and of responding voters, both now
    // and after the removal.
    assert_numbers(&output, [3, 2, 2]);
    assert_numbers(&output, [2, 2, 1]);
    let id = format!("{:x}", cluster.machines[staying].id());
    let (status, output) = cluster.any().etcdctl(&["member", "remove", &id]);
    assert!(
        status != 0 && output.contains("unhealthy") || output.contains("not enough started"),
        "{output}"
    );
    // The dead member can be removed.
    let dead = cluster.machines[away].name.clone();
    let output = cluster.any().run(&["member", "remove", &dead, "--yes"]);
    println!("{output}");
    assert_eq!(cluster.any().quorum(), (2, 2));
    cluster.serves("two");
    // The removed member learns of its removal when it starts.
    let (status, output) = {
        cluster.machines[away].start();
        cluster.machines[away].ended()
    };
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, Code("member-removed"));
    expect_fix(&output, &["`server`"]);
}

#[test]
fn last_voter_is_never_removed() {
    let cluster = Cluster::of(1, "");
    let (status, output) = cluster.any().command(&["member", "remove", "pi-1", "--yes"]);
    assert_ne!(status, 0, "{output}");
    assert_numbers(&output, [0, 1, 0]);
    cluster.serves("still");
}

#[test]
fn removed_member_rejoins_only_with_an_empty_directory() {
    let mut cluster = Cluster::of(3, "");
    let leaving = cluster.followers()[0];
    let old = cluster.machines[leaving].id();
    let name = cluster.machines[leaving].name.clone();
    cluster.machines[cluster.leader()].run(&["member", "remove", &name, "--yes"]);
    let began = Instant::now();
    let (status, output) = cluster.machines[leaving].ended();
    println!("stopped {:?} after it was removed", began.elapsed());
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, Code("member-removed"));
    expect_fix(&output, &["`server`", "`token`"]);
    let output = cluster.machines[leaving].refused();
    assert_logged(&output, Code("member-removed"));

    let through = cluster.leader();
    let lines = cluster.machines[leaving].joining(&cluster.machines[through]);
    let machine = &mut cluster.machines[leaving];
    std::fs::rename(machine.db_dir(), machine.dir.join("old-db")).unwrap();
    machine.configure(&lines);
    machine.up();
    assert_ne!(machine.id(), old, "ids are never reused");
    cluster.settled(3);
    cluster.serves("back");
}

#[test]
fn removed_leader_hands_over_first() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let name = cluster.machines[leader].name.clone();
    let other = cluster.followers()[0];
    let began = Instant::now();
    cluster.machines[other].run(&["member", "remove", &name, "--yes"]);
    let (status, output) = cluster.machines[leader].ended();
    assert_eq!(status, CONFIGURATION, "{output}");
    cluster.machines[other].put("after", "yes");
    println!("written {:?} after the leader's removal was asked for", began.elapsed());
    until("two members", || members(cluster.any()).len() == 2);
    cluster.serves("two");
}

#[test]
fn member_that_removes_itself_reports_success() {
    let mut cluster = Cluster::of(4, "");
    for (leads, left) in [(true, 3), (false, 2)] {
        let at = if leads { cluster.leader() } else { cluster.followers()[0] };
        let machine = &mut cluster.machines[at];
        let output = machine.run(&["member", "remove", &machine.name, "--yes"]);
        assert_mentions(&output, &[&machine.name]);
        assert_eq!(machine.ended().0, CONFIGURATION);
        cluster.settled(left);
    }
}
