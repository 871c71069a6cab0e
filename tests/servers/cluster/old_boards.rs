//! Tests of boards whose release is below `OLDEST_PEER`. The pretended release `old` has the same
//! protocol and data format as this one, and refuses nobody. `system::upgrading::old_boards` has
//! the cases that need K3s or a rollout.

use std::fs;

use k3s_server::client::block_on;
use k3s_server::env::host;
use k3s_server::join::worker_session::WorkerSession;

use crate::cluster::backups::save;
use crate::cluster::conditions::{listed, wait_for_condition};
use crate::cluster::joining::assert_untouched;
use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, assert_logged, assert_mentions, contains_all};
use crate::support::fixes::quoted;
use crate::support::machine::{Machine, until};

const OLD: Option<&str> = Some("old");
const CURRENT: Option<&str> = None;

/// The parts of every refusal: the old release, and the fix with this release.
const REFUSAL: [&str; 3] =
    ["0.9.0", concat!("install k3s-server ", env!("CARGO_PKG_VERSION")), "keeps its data"];

const TOKEN: &str = "token: one-secret-for-all-boards\n";

/// Starts a server that must exit with 78 because of a release.
fn assert_refused(machine: &mut Machine) {
    let output = machine.refused();
    assert_logged(&output, Code("incompatible-release"));
    assert_mentions(&output, &REFUSAL);
}

#[test]
fn old_spare_card_joins_only_after_its_upgrade() {
    let mut cluster = Cluster::of(1, "");
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    let spare = cluster.add();
    spare.configure(&lines);
    spare.release = OLD;

    assert_refused(spare);
    assert_untouched(spare.db_dir());
    cluster.machines[0].wait_for_with(EventId::JoinRefused, &REFUSAL);

    cluster.machines[1].release = CURRENT;
    cluster.machines[1].up();
    cluster.settled(2);
}

#[test]
fn old_spare_card_with_a_list_of_servers_waits_and_names_the_fix() {
    let mut cluster = Cluster::of(1, TOKEN);
    let server = cluster.machines[0].address;
    let spare = cluster.add();
    spare.configure(&format!("cluster-servers: [{}, {server}]\n{TOKEN}", spare.address));
    spare.release = OLD;

    spare.start();

    spare.wait_for_log_text(REFUSAL[1]);
    assert_untouched(spare.db_dir());
}

#[test]
fn new_card_does_not_join_an_old_cluster() {
    let mut cluster = Cluster::with(1, "", |machine| machine.release = OLD);
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    let spare = cluster.add();
    spare.configure(&lines);

    assert_refused(spare);
    assert_untouched(spare.db_dir());
}

/// Replaces the card of the first server, whose file has `cluster-init`, by an empty one.
fn assert_first_card_does_not_bootstrap(
    of_cluster: Option<&'static str>,
    of_card: Option<&'static str>,
) {
    let mut cluster = Cluster::with(3, TOKEN, |machine| machine.release = of_cluster);
    let first = &mut cluster.machines[0];
    first.kill();
    fs::remove_dir_all(first.db_dir()).unwrap();
    first.release = of_card;
    first.real_timings = true;

    first.start();

    first.wait_for_with(EventId::Joining, &["cluster-init"]);
    let (_, output) = first.ended();
    assert_logged(&output, Code("incompatible-release"));
    assert_mentions(&output, &REFUSAL);
}

#[test]
fn old_card_in_place_of_the_first_server_bootstraps_no_second_cluster() {
    assert_first_card_does_not_bootstrap(CURRENT, OLD);
}

#[test]
fn new_card_in_place_of_an_old_first_server_bootstraps_no_second_cluster() {
    assert_first_card_does_not_bootstrap(OLD, CURRENT);
}

#[test]
fn old_server_keeps_its_data_and_catches_up_after_its_upgrade() {
    let mut cluster = Cluster::of(3, "");
    let id = cluster.machines[2].id();
    cluster.machines[2].stop();
    cluster.machines[0].put("missed", "yes");

    cluster.machines[2].release = OLD;
    assert_refused(&mut cluster.machines[2]);
    cluster.machines[0].wait_for_with(EventId::Incompatible, &REFUSAL);
    cluster.serves("without it");

    cluster.machines[2].release = CURRENT;
    cluster.machines[2].up();
    assert_eq!(cluster.machines[2].id(), id);
    cluster.all_have("missed", "yes");
}

/// The card also lacks the server's last start, for which only the upgraded release may quarantine
/// its data.
#[test]
fn outdated_card_of_an_old_server_is_quarantined_only_after_its_upgrade() {
    let mut cluster = Cluster::of(3, "");
    let image = cluster.dir().join("image");
    cluster.machines[2].stop();
    cluster.machines[2].image(&image);
    cluster.machines[2].up();
    cluster.serves("after the image");
    let lines = cluster.machines[2].joining(&cluster.machines[0]);
    let old = &mut cluster.machines[2];
    old.kill();
    old.insert(image.clone());
    old.configure(&lines);

    old.release = OLD;
    assert_refused(old);
    assert!(old.logged(EventId::Quarantined).is_empty());
    assert!(image.join("state.redb").exists());

    old.release = CURRENT;
    old.up();
    old.wait_for(EventId::Quarantined);
    cluster.serves("again");
}

#[test]
fn worker_refuses_an_old_server() {
    let cluster = Cluster::with(1, "", |machine| machine.release = OLD);
    let address = cluster.any().at(2380).parse().unwrap();

    let opened = block_on(WorkerSession::open(&host::env(), address)).unwrap();

    let error = opened.err().expect("a refusal");
    assert!(error.is_incompatible(), "{error}");
    assert_mentions(&error.to_string(), &REFUSAL);
}

#[test]
fn upgraded_server_is_neither_reset_nor_restored_beside_an_old_quorum() {
    let mut cluster = Cluster::with(3, "", |machine| machine.release = OLD);
    let first = &mut cluster.machines[0];
    let backup = save(first, &[]);
    first.stop();
    first.release = CURRENT;

    let restore = first.cli(&["restore", "--yes", &backup]).output();
    assert_mentions(&restore, &["pi-2", "pi-3", "second cluster"]);

    let reset = first.try_start(&["--cluster-reset"]).output();
    assert_logged(&reset, Code("reset-refused-by-majority"));
}

#[test]
fn restore_is_refused_beside_an_old_server_without_a_quorum() {
    let mut cluster = Cluster::with(3, "", |machine| machine.release = OLD);
    let backup = save(&cluster.machines[0], &[]);
    cluster.machines[2].stop();
    let first = &mut cluster.machines[0];
    first.stop();
    first.release = CURRENT;

    let restore = first.cli(&["restore", "--yes", &backup]).output();
    assert_mentions(&restore, &["pi-2", "second cluster"]);
}

#[test]
fn old_servers_that_were_off_during_a_restore_are_reported_as_a_split_brain() {
    let mut cluster = Cluster::with(3, "", |machine| machine.release = OLD);
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster.machines[0], &[]);
    cluster.machines[0].put("kept", "since");
    cluster.machines.iter_mut().for_each(Machine::stop);
    let (restored, old) = cluster.machines.split_first_mut().unwrap();
    restored.release = CURRENT;
    restored.run(&["restore", "--yes", &backup]);
    restored.up();

    old.iter_mut().for_each(Machine::start);

    let split = until("both servers are named", || {
        let split = listed(restored, "split-cluster", None)?;
        let sentence = split["sentence"].as_str().unwrap();
        contains_all(sentence, &["pi-2", "pi-3", REFUSAL[0]]).then_some(split)
    });
    assert_eq!(split["severity"], "critical");
    assert_eq!(listed(restored, "server-away", Some("pi-2")), None);

    // The fix: upgrade both servers, and then run the printed command.
    old.iter_mut().for_each(Machine::stop);
    for machine in old.iter_mut() {
        machine.release = CURRENT;
        machine.start();
    }
    until("both releases are accepted", || {
        let split = wait_for_condition(restored, "split-cluster", None);
        let sentence = split["sentence"].as_str().unwrap();
        contains_all(sentence, &["pi-2", "pi-3"]) && !sentence.contains(REFUSAL[0])
    });
    let command = quoted(split["remedy"].as_str().unwrap(), "k3s-server resolve-split");
    let arguments: Vec<&str> = command.split(' ').skip(1).chain(["--yes"]).collect();
    restored.run(&arguments);
    cluster.settled(3);
    cluster.all_have("kept", "then");
}

#[test]
fn old_cluster_outlasts_its_first_upgraded_server_and_serves_again_with_the_second() {
    let mut cluster = Cluster::with(3, "", |machine| machine.release = OLD);
    cluster.machines[0].put("before", "yes");
    let ids: Vec<u64> = cluster.machines.iter().map(Machine::id).collect();

    cluster.machines[0].stop();
    cluster.machines[0].release = CURRENT;
    assert_refused(&mut cluster.machines[0]);
    cluster.serves("two old servers");
    cluster.machines[1].put("meanwhile", "yes");
    until("the old cluster names the fix", || {
        let shows_fix = |machine: &Machine| {
            let status = machine.cli(&["status", "-o", "json"]).out;
            status.contains("server-refused") && status.contains(REFUSAL[1])
        };
        cluster.machines[1..].iter().any(shows_fix)
    });

    // The second server waits for the first, which may have been upgraded too.
    cluster.machines[1].stop();
    cluster.machines[1].release = CURRENT;
    cluster.machines[1].start();
    cluster.machines[1].wait_for(Code("waiting-for-majority"));
    cluster.machines[0].up();
    cluster.machines[1].ready();
    cluster.machines[0].put("two new servers", "yes");

    cluster.machines[2].stop();
    cluster.machines[2].release = CURRENT;
    cluster.machines[2].up();
    for key in ["before", "meanwhile", "two new servers"] {
        cluster.all_have(key, "yes");
    }
    assert_eq!(cluster.machines.iter().map(Machine::id).collect::<Vec<_>>(), ids);
}
