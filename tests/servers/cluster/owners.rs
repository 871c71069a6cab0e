//! Tests of what operators do with SD cards: restore an image of the first server, copy it to other
//! boards, reset one server while the others run, or bootstrap a second cluster by mistake. No
//! acknowledged write may be lost, and a split brain must be reported.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::conditions::{listed, wait_for_condition};
use crate::cluster::ledger::{Ledger, Load};
use crate::support::cluster::{Cluster, members};
use crate::support::events::{Code, EventId, assert_logged, contains_all, entries};
use crate::support::fixes::expect_fix;
use crate::support::machine::{CONFIGURATION, Machine, until};

/// Starts a cluster of three, and returns it with an image of the first server from before the
/// others joined.
fn with_an_image_of_the_first_server() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::empty();
    for _ in 0..3 {
        cluster.add();
    }
    cluster.machines[0].configure("cluster-init: true\n");
    cluster.machines[0].up();
    cluster.machines[0].put("first", "yes");
    cluster.machines[0].stop();
    let image = cluster.dir().join("image");
    cluster.machines[0].image(&image);
    cluster.machines[0].up();
    for at in [1, 2] {
        let lines = cluster.machines[at].joining(&cluster.machines[0]);
        cluster.machines[at].configure(&lines);
        cluster.machines[at].up();
    }
    cluster.settled(3);
    (cluster, image)
}

fn cluster_id(machine: &Machine) -> String {
    let status = machine.cli(&["status", "-o", "json"]).json();
    status["disk"]["cluster"].as_str().unwrap().to_owned()
}

fn directories(machine: &Machine, begins: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(machine.db_dir()).unwrap().map(|entry| entry.unwrap().path());
    let begins = |path: &Path| path.file_name().unwrap().to_str().unwrap().starts_with(begins);
    paths.filter(|path| begins(path)).collect()
}

/// Waits until the server `by` lists three voters. Another server may still be rejoining.
fn wait_for_three_voters(cluster: &Cluster, by: usize) {
    until("three voters", || {
        let (status, output) = cluster.machines[by].etcdctl(&["member", "list", "-w", "json"]);
        let list: Value = serde_json::from_str(&output).unwrap_or_default();
        let voters = list["members"].as_array().into_iter().flatten();
        status == 0 && voters.filter(|member| member["isLearner"] != true).count() == 3
    });
}

/// Writes to the cluster, kills the servers in `cut`, and restores the first server's image.
fn put_back(cluster: &mut Cluster, image: PathBuf, cut: &[usize]) -> Ledger {
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(60);
    let ledger = load.stop();
    for at in cut {
        cluster.machines[*at].kill();
    }
    cluster.machines[0].insert(image);
    cluster.machines[0].configure("cluster-init: true\n");
    ledger
}

/// Asserts that the first server detects the rollback and resyncs without losing an acknowledged
/// write.
fn assert_resyncs(mut cluster: Cluster, ledger: &Ledger) -> Cluster {
    cluster.machines[0].wait_for(EventId::Quarantined);
    // The instance with the old image stays ready for a moment. Only its successor is admitted.
    cluster.machines[0].wait_for(EventId::Admitted);
    wait_for_three_voters(&cluster, 1);
    for machine in &mut cluster.machines {
        machine.ready();
    }
    cluster.machines.iter().for_each(|machine| ledger.check(machine));
    cluster.serves("with the old image filled again");
    assert_eq!(directories(&cluster.machines[0], "quarantine-").len(), 1);
    cluster
}

#[test]
fn first_servers_image_that_served_alone_is_resynced() {
    let (mut cluster, image) = with_an_image_of_the_first_server();
    let ledger = put_back(&mut cluster, image, &[0, 1, 2]);
    // While it is alone, its start counter passes the value that the other servers have recorded.
    for _ in 0..4 {
        cluster.machines[0].up();
        cluster.machines[0].kill();
    }
    cluster.machines[0].up();
    cluster.machines[0].put("alone", "yes");
    cluster.machines[1].start();
    cluster.machines[2].start();
    let mut cluster = assert_resyncs(cluster, &ledger);
    cluster.machines[0].wait_for_with(EventId::SetAside, &["only-here.txt"]);
    let report = directories(&cluster.machines[0], "quarantine-")[0].join("only-here.txt");
    let report = fs::read_to_string(report).unwrap();
    assert!(report.contains(" alone\n") && !report.contains(" first\n"), "{report}");
    assert_eq!(cluster.machines[1].value("alone"), "", "from another history");
}

#[test]
fn first_servers_image_is_resynced_by_a_running_cluster() {
    for all in [false, true] {
        let (mut cluster, image) = with_an_image_of_the_first_server();
        let cut: &[usize] = if all { &[0, 1, 2] } else { &[0] };
        let ledger = put_back(&mut cluster, image, cut);
        if all {
            cluster.machines[1].start();
            cluster.machines[2].up();
        }
        cluster.machines[0].start();
        assert_resyncs(cluster, &ledger);
    }
}

#[test]
fn copies_of_the_first_card_join_it() {
    let mut cluster = Cluster::empty();
    for _ in 0..3 {
        cluster.add();
    }
    cluster.machines[0].configure("cluster-init: true\n");
    cluster.machines[0].up();
    cluster.machines[0].put("first", "yes");
    cluster.machines[0].stop();
    let token = cluster.dir().join("token");
    fs::copy(cluster.machines[0].token_file(), &token).unwrap();
    for at in [1, 2] {
        let card = cluster.dir().join(format!("copy-{at}"));
        cluster.machines[0].image(&card);
        cluster.machines[at].insert(card);
        let server = cluster.machines[0].url();
        let lines = format!("server: {server}\ntoken-file: {}\n", token.display());
        cluster.machines[at].configure(&lines);
    }
    // The copies start first, so the original cannot reject them yet.
    for at in [1, 2, 0] {
        cluster.machines[at].start();
    }
    let original = cluster.machines[0].url();
    for at in [1, 2] {
        cluster.machines[at].wait_for_with(EventId::SetAside, &[&original]);
    }
    wait_for_three_voters(&cluster, 0);
    for machine in &mut cluster.machines {
        machine.ready();
    }
    cluster.all_have("first", "yes");
    cluster.serves("three boards from one card");
    assert_eq!(directories(&cluster.machines[1], "former-").len(), 1);
}

#[test]
fn reset_is_refused_beside_a_healthy_majority_and_two_sides_name_each_other() {
    let mut cluster = Cluster::of(3, "");
    let at = cluster.followers()[0];
    cluster.machines[at].stop();
    cluster.machines[at].configure("");
    cluster.machines[at].start_with(&["--cluster-reset"]);
    let (status, output) = cluster.machines[at].ended();
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, Code("reset-refused-by-majority"));
    cluster.machines[at].up();
    cluster.serves("nothing was reset");

    // From this server's point of view, the others are unreachable.
    cluster.machines[at].stop();
    for other in cluster.followers_without(at) {
        cluster.machines[other].pause();
    }
    cluster.machines[at].start_with(&["--cluster-reset"]);
    let (status, output) = cluster.machines[at].ended();
    assert_eq!(status, 0, "{output}");
    for other in cluster.followers_without(at) {
        cluster.machines[other].resume();
    }
    cluster.machines[at].up();
    cluster.machines[at].put("side", "one");
    let others = cluster.followers_without(at);
    until("the others have a leader", || cluster.machines[others[0]].kv().value("side"));
    cluster.machines[others[0]].put("side", "two");
    for machine in &mut cluster.machines {
        expect_fix(&machine.wait_for(EventId::SplitCluster), &["k3s-server "]);
    }
    assert_eq!(cluster.machines[at].value("side"), "one");
    assert_eq!(cluster.machines[others[1]].value("side"), "two");

    for machine in &cluster.machines {
        assert_eq!(wait_for_condition(machine, "split-cluster", None)["severity"], "critical");
    }

    // The operator resolves the split brain on a server of the larger partition.
    let (status, output) = cluster.machines[others[0]].command(&["resolve-split"]);
    assert!(status == 1 && output.contains("--yes"), "{output}");
    cluster.machines[others[0]].run(&["resolve-split", "--yes"]);
    for machine in &cluster.machines {
        until("it has the other side's data", || {
            machine.etcdctl(&["get", "side"]).1.contains("one")
        });
        until("the split is over", || listed(machine, "split-cluster", None).is_none());
    }
    cluster.settled(3);
    let (status, output) = cluster.machines[at].command(&["resolve-split", "--yes"]);
    assert!(status == 1 && cluster.machines[at].value("side") == "one", "{output}");
}

#[test]
fn server_that_bootstrapped_by_mistake_joins_only_on_command() {
    let mut cluster = Cluster::of(1, "");
    cluster.add().configure("");
    cluster.machines[1].up();
    cluster.machines[1].put("lone", "yes");
    let lines = cluster.machines[1].joining(&cluster.machines[0]);
    cluster.machines[1].configure(&lines);
    for _ in 0..2 {
        cluster.machines[1].stop();
        cluster.machines[1].up();
        let other = cluster_id(&cluster.machines[0]);
        cluster.machines[1].wait_for_with(EventId::LoneCluster, &[&other]);
        assert_eq!(cluster.machines[1].value("lone"), "yes");
    }
    let (status, output) = cluster.machines[1].command(&["join"]);
    assert_eq!(status, 1, "without a terminal there is no confirmation: {output}");
    let (status, output) = cluster.machines[1].command(&["join", "--yes"]);
    assert_eq!(status, 0, "{output}");
    cluster.machines[1].stop();
    cluster.machines[1].up();
    cluster.settled(2);
    assert_eq!(members(&cluster.machines[1]).len(), 2);
    assert_eq!(directories(&cluster.machines[1], "former-").len(), 1);
    cluster.serves("joined");
}

#[test]
fn cluster_of_two_with_an_erased_server_recovers_by_a_reset() {
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].put("kept", "yes");
    let lines = cluster.machines[1].joining(&cluster.machines[0]);
    cluster.machines[1].kill();
    fs::remove_dir_all(cluster.machines[1].db_dir()).unwrap();
    cluster.machines[1].configure(&lines);
    cluster.machines[1].start();
    for machine in &mut cluster.machines {
        machine.wait_for_with(EventId::MajorityForgot, &["pi-2", "--cluster-reset"]);
    }
    let first = &mut cluster.machines[0];
    first.stop();
    first.start_with(&["--cluster-reset"]);
    let (status, output) = first.ended();
    assert_eq!(status, 0, "{output}");
    first.up();
    cluster.machines[1].ready();
    cluster.settled(2);
    cluster.all_have("kept", "yes");
}

/// The first server's SD card dies, and the new card gets the same configuration file.
#[test]
fn erased_first_server_rejoins_despite_cluster_init() {
    const TOKEN: &str = "token: one-secret-for-all-boards\n";
    let mut cluster = Cluster::empty();
    for _ in 0..3 {
        cluster.add();
    }
    cluster.machines[0].configure(&format!("cluster-init: true\n{TOKEN}"));
    cluster.machines[0].up();
    let server = cluster.machines[0].url();
    for at in [1, 2] {
        cluster.machines[at].real_timings = true;
        cluster.machines[at].configure(&format!("server: {server}\n{TOKEN}"));
        cluster.machines[at].up();
    }
    cluster.settled(3);
    // The advice to replace `cluster-init`, so that a new card joins.
    cluster.machines[0].wait_until("advises the list", |first| {
        entries(&first.printed())
            .iter()
            .any(|it| contains_all(it, &["cluster-servers: ", "cluster-init"]))
    });
    cluster.machines[0].put("kept", "yes");
    cluster.machines[0].kill();
    fs::remove_dir_all(cluster.machines[0].db_dir()).unwrap();
    cluster.machines[0].real_timings = true;
    cluster.machines[0].start();
    cluster.machines[0].wait_for_with(EventId::Joining, &["cluster-init"]);
    cluster.machines[0].ready();
    assert_eq!(members(&cluster.machines[0]).len(), 3, "the old card still votes");
    wait_for_three_voters(&cluster, 0);
    cluster.all_have("kept", "yes");
}

/// The configuration file may hold the token from before a rotation.
#[test]
fn erased_first_server_with_an_old_token_does_not_bootstrap() {
    let mut cluster = Cluster::of(3, "");
    let file = cluster.dir().join("new-token");
    fs::write(&file, "another-secret-for-all-boards\n").unwrap();
    let old = cluster.machines[0].token();
    let old = old.rsplit(':').next().unwrap().to_owned();
    cluster.machines[0].run(&["token", "rotate", "--new-token-file", file.to_str().unwrap()]);
    for machine in &cluster.machines {
        until("it has the new token", || !machine.token().ends_with(&old));
    }
    cluster.machines[0].kill();
    fs::remove_dir_all(cluster.machines[0].db_dir()).unwrap();
    cluster.machines[0].configure(&format!("cluster-init: true\ntoken: {old}\n"));
    cluster.machines[0].real_timings = true;
    cluster.machines[0].start();
    cluster.machines[0].wait_for_with(EventId::Joining, &["cluster-init"]);
    assert_logged(&cluster.machines[0].ended().1, Code("join-wrong-password"));
}

/// Two of three servers are rolled back. The third may have the only copy of a write, so no server
/// continues without the operator.
#[test]
fn two_old_images_after_a_power_cut_recover_by_a_reset() {
    let mut cluster = Cluster::of(3, "");
    let images = [0, 1].map(|at| {
        let image = cluster.dir().join(format!("image-{at}"));
        cluster.machines[at].stop();
        cluster.machines[at].image(&image);
        cluster.machines[at].up();
        image
    });
    cluster.machines[2].put("newest", "yes");
    for machine in &mut cluster.machines {
        machine.kill();
    }
    for (at, image) in images.into_iter().enumerate() {
        cluster.machines[at].insert(image);
        let lines = if at == 0 { "cluster-init: true\n" } else { "" };
        cluster.machines[at].configure(lines);
    }
    for machine in &mut cluster.machines {
        machine.start();
    }
    for machine in &mut cluster.machines {
        machine.wait_for_with(EventId::MajorityForgot, &["pi-3", "--cluster-reset"]);
    }
    cluster.machines[2].stop();
    cluster.machines[2].configure("");
    cluster.machines[2].start_with(&["--cluster-reset"]);
    let (status, output) = cluster.machines[2].ended();
    assert_eq!(status, 0, "{output}");
    cluster.machines[2].up();
    cluster.machines[0].ready();
    cluster.machines[1].ready();
    cluster.settled(3);
    cluster.all_have("newest", "yes");
}

/// The first board is erased and bootstraps again. The second one still has the old data, and waits
/// for a quorum that will never form.
#[test]
fn server_of_a_replaced_cluster_logs_the_join_command() {
    let mut cluster = Cluster::of(2, "");
    for machine in &mut cluster.machines {
        machine.kill();
    }
    fs::remove_dir_all(cluster.machines[0].db_dir()).unwrap();
    cluster.machines[0].up();
    cluster.machines[1].start();
    let new = cluster_id(&cluster.machines[0]);
    cluster.machines[1].wait_for_with(EventId::LoneCluster, &[&new, "k3s-server join"]);
}

#[test]
fn first_servers_image_is_resynced_every_time() {
    let (mut cluster, image) = with_an_image_of_the_first_server();
    for round in ["once", "twice"] {
        let card = cluster.dir().join(round);
        crate::support::machine::copy_dir(&image, &card);
        let ledger = put_back(&mut cluster, card, &[0]);
        cluster.machines[0].start();
        cluster.machines[0].wait_for(EventId::Admitted);
        let own = cluster.machines[0].id();
        until("it has replaced the node before it", || {
            let members = members(&cluster.machines[1]);
            members.len() == 3 && members.iter().any(|member| member["ID"] == own)
        });
        cluster.machines[0]
            .wait_until("is ready", |own| own.get("/readyz").starts_with("HTTP/1.1 200"));
        cluster = assert_resyncs(cluster, &ledger);
    }
}
