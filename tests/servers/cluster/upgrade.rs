//! Tests of mixed releases: a rolling upgrade under load, and the refusal of incompatible releases.
//!
//! A process can pretend to be another release (`k3s_server::versions::own`). `next` has one more
//! wire version and one more data format. `far` shares no wire version with this release.

use crate::cluster::joining::assert_untouched;
use crate::cluster::ledger::Load;
use crate::support::cluster::Cluster;
use crate::support::etcd::http_get;
use crate::support::events::{
    Code, EventId, assert_logged, assert_mentions, contains_all, entries, find,
};
use crate::support::machine::{Machine, until};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

fn format(machine: &Machine) -> u64 {
    let page = http_get(&format!("{}:2381", machine.address), "/metrics").unwrap_or_default();
    let line = page.lines().find_map(|line| line.strip_prefix("k3s_server_cluster_format "));
    line.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
}

fn restart_as(machine: &mut Machine, release: Option<&'static str>) {
    machine.stop();
    machine.release = release;
    machine.up();
}

#[test]
fn rolling_upgrade_can_be_undone_until_the_last_server() {
    let mut cluster = Cluster::of(3, "");
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(50);
    for (at, release) in [(0, Some("next")), (1, Some("next")), (1, None), (1, Some("next"))] {
        restart_as(&mut cluster.machines[at], release);
        load.wait_for_writes(50);
        for machine in &cluster.machines {
            assert_eq!(format(machine), 1, "{}: not all are upgraded", machine.name);
        }
    }
    restart_as(&mut cluster.machines[2], Some("next"));
    for machine in &cluster.machines {
        until("the next format", || format(machine) == 2);
    }
    load.wait_for_writes(50);
    cluster.machines[0].wait_for_with(EventId::FormatRaised, &["count=2"]);
    // The first server to be upgraded used the common wire version, and now uses the newest.
    cluster.machines[0].wait_until("has used both versions", |first| {
        contains_all(&first.printed(), &["version=1\n", "version=2\n"])
    });

    // The old release now refuses its own data directory.
    let old = &mut cluster.machines[1];
    old.stop();
    old.release = None;
    let output = old.refused();
    assert_logged(&output, Code("data-format-too-new"));
    assert_mentions(&output, &["98.0.0-pretended"]);
    old.release = Some("next");
    old.up();
    load.wait_for_writes(50);
    let ledger = load.stop();
    println!("{} writes acknowledged, longest gap {:?}", ledger.promises(), ledger.gap);
    cluster.settled(3);
    for machine in &cluster.machines {
        ledger.check(machine);
    }
}

/// An old image or an empty disk has no record of the new format, so the other servers must refuse
/// the old release.
#[test]
fn cluster_refuses_a_release_that_cannot_read_its_format() {
    let mut cluster = Cluster::of(3, "");
    for at in [0, 1] {
        restart_as(&mut cluster.machines[at], Some("next"));
    }
    cluster.machines[2].stop();
    let image = cluster.dir().join("image");
    cluster.machines[2].image(&image);
    cluster.machines[2].release = Some("next");
    cluster.machines[2].up();
    for machine in &cluster.machines {
        until("the next format", || format(machine) == 2);
    }
    let old = &mut cluster.machines[2];
    old.kill();
    let card = old.db_dir().to_owned();
    old.insert(image.clone());
    old.configure("");
    old.release = None;
    // The image also lacks the server's last start, but its data must not be quarantined for that.
    let output = old.refused();
    assert_logged(&output, Code("incompatible-release"));
    assert!(image.join("state.redb").exists());
    let has_logged = |machine: &Machine| {
        !find(&machine.printed(), EventId::Incompatible, &["peer=pi-3", RELEASE]).is_empty()
    };
    assert!(cluster.machines.iter().any(has_logged), "no server logged it");
    let old = &mut cluster.machines[2];
    old.insert(card);
    old.configure("");
    old.release = Some("next");
    old.up();
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    let joiner = cluster.add();
    joiner.configure(&lines);
    let output = joiner.refused();
    assert_logged(&output, Code("incompatible-release"));
    assert_untouched(joiner.db_dir());
    cluster.machines[0].wait_for_with(EventId::JoinRefused, &[RELEASE]);
    cluster.machines[3].release = Some("next");
    cluster.machines[3].up();
    cluster.settled(4);
    cluster.serves("four");
}

#[test]
fn release_without_a_common_wire_version_is_refused() {
    let mut cluster = Cluster::of(3, "");
    let far = &mut cluster.machines[2];
    far.stop();
    far.release = Some("far");
    let output = far.refused();
    let both = ["99.0.0-pretended", RELEASE];
    let names_both = |log: &str| entries(log).iter().any(|entry| contains_all(entry, &both));
    assert_logged(&output, Code("incompatible-release"));
    assert!(names_both(&output), "{output}");
    assert!(
        cluster.machines[..2].iter().any(|it| names_both(&it.printed())),
        "no server logged it"
    );
    cluster.machines[0].put("meanwhile", "served");

    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    let joiner = cluster.add();
    joiner.configure(&lines);
    joiner.release = Some("far");
    let output = joiner.refused();
    assert_logged(&output, Code("incompatible-release"));
    assert!(names_both(&output), "{output}");
    assert_untouched(joiner.db_dir());
    cluster.machines[0].wait_for_with(EventId::JoinRefused, &both);
    cluster.machines[0].wait_for(EventId::Incompatible);

    let back = &mut cluster.machines[2];
    back.release = None;
    back.up();
    cluster.serves("again");
}
