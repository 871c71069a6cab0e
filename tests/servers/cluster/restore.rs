//! Restores with K3s' flags: on the same board, on a new card, and with the token of the backup.

mod orders;
mod other_servers;
mod prompts;
mod undo;

use std::fs;

use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::support::machine::{CONFIGURATION, Machine, until};

const PATH: &str = "--cluster-reset-restore-path";

/// Makes a backup, and returns its name.
fn save(machine: &Machine) -> String {
    let output = machine.run(&["etcd-snapshot", "save"]);
    let name = output.strip_prefix("Snapshot ").and_then(|rest| rest.strip_suffix(" saved.\n"));
    name.unwrap_or_else(|| panic!("{output}")).to_owned()
}

/// Runs a restore, and returns its exit status and output.
fn restore(machine: &mut Machine, backup: &str, more: &[&str]) -> (i32, String) {
    machine.start_with(&[&["--cluster-reset", PATH, backup], more].concat());
    machine.ended()
}

fn revision(machine: &Machine) -> u64 {
    machine.json(&["get", "kept"])["header"]["revision"].as_u64().unwrap()
}

#[test]
fn backup_replaces_newer_data_and_the_others_join_again() {
    let mut cluster = Cluster::of(3, "");
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster.machines[0]);
    cluster.machines[0].run(&["etcd-snapshot", "verify", &backup]);
    let path = cluster.machines[0].db_dir().join("backups").join(&backup);
    let (mut bytes, damaged) = (fs::read(path).unwrap(), cluster.dir().join("damaged"));
    bytes[20_000] ^= 1;
    fs::write(&damaged, bytes).unwrap();
    let damaged = damaged.to_str().unwrap();
    let (status, output) = cluster.machines[0].command(&["etcd-snapshot", "verify", damaged]);
    assert!(status == 1 && output.contains("damaged file"), "{output}");
    cluster.machines[0].put("kept", "since");
    cluster.machines[0].put("late", "yes");
    let (before, token) = (revision(&cluster.machines[0]), cluster.machines[0].token());

    // While the other servers have a quorum, the restore would create a second cluster.
    cluster.machines[0].stop();
    let (status, output) = restore(&mut cluster.machines[0], &backup, &[]);
    assert!(status == CONFIGURATION && output.contains("pi-2"), "{output}");
    for at in [1, 2] {
        cluster.machines[at].stop();
    }
    let (status, output) = restore(&mut cluster.machines[0], &backup, &[]);
    assert_eq!(status, 0, "{output}");
    assert!(output.contains(&backup) && output.contains("pi-2"), "{output}");
    let (status, output) = restore(&mut cluster.machines[0], &backup, &[]);
    assert!(status != 0 && output.contains("reset-flag"), "only once: {output}");

    cluster.machines[0].up();
    let first = &cluster.machines[0];
    assert_eq!((first.value("kept").as_str(), first.value("late").as_str()), ("then", ""));
    assert!(before + 1_000_000 < revision(first), "clients have seen {before}");
    let (status, output) = first.etcdctl(&["get", "kept", "--rev", &before.to_string()]);
    assert!(status != 0 && output.contains("has been compacted"), "{output}");
    assert_eq!(first.token(), token);
    first.put("kept", "now");

    for at in [1, 2] {
        cluster.machines[at].start();
        cluster.machines[at].wait_for_with(EventId::SplitCluster, &["pi-1"]);
        cluster.machines[at].kill();
        let lines = cluster.machines[at].joining(&cluster.machines[0]);
        cluster.machines[at].configure(&lines);
        cluster.machines[at].run(&["join", "--yes"]);
        cluster.machines[at].up();
    }
    cluster.settled(3);
    cluster.all_have("kept", "now");
}

#[test]
fn rollout_that_a_backup_brings_back_is_cancelled() {
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    let rollout = |machine: &Machine| machine.cli(&["rollout", "status", "-o", "json"]).json();
    // The rollout stays pending, because no root unit runs its step here.
    until("the rollout starts", || machine.command(&["reboot", "--no-wait"]).0 == 0);
    let backup = save(machine);
    machine.stop();
    machine.up();
    until("the rollout is still running", || rollout(machine)["rollout"]["state"] == "running");

    machine.stop();
    let (status, output) = restore(machine, &backup, &[]);
    assert_eq!(status, 0, "{output}");
    machine.up();

    until("the rollout is cancelled", || rollout(machine)["rollout"]["state"] == "cancelled");
}

#[test]
fn new_card_needs_only_a_backup_and_its_token() {
    let mut cluster = Cluster::of(1, "cluster-init: true\ntoken: the-token-of-then\n");
    cluster.machines[0].put("kept", "then");
    let name = save(&cluster.machines[0]);
    let backup = cluster.dir().join("on-a-stick");
    fs::copy(cluster.machines[0].db_dir().join("backups").join(name), &backup).unwrap();
    let (token, backup) = (cluster.machines[0].token(), backup.to_str().unwrap().to_owned());
    cluster.machines[0].kill();
    fs::remove_dir_all(cluster.machines[0].db_dir()).unwrap();

    let machine = &mut cluster.machines[0];
    machine.configure("");
    let (status, output) = restore(machine, &backup, &["--token=another-token-than-then"]);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["token"]);
    let (status, output) = restore(machine, "no-such-backup", &[]);
    assert!(status == CONFIGURATION && output.contains("no-such-backup"), "{output}");
    let (status, output) = restore(machine, &backup, &["--token=the-token-of-then"]);
    assert_eq!(status, 0, "{output}");

    machine.up();
    assert_eq!(machine.value("kept"), "then");
    assert_eq!(machine.token(), token, "the line with which others join");
    machine.put("kept", "now");
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    cluster.add().configure(&lines);
    cluster.machines[1].up();
    cluster.all_have("kept", "now");
}

#[test]
fn backup_replaces_damaged_data() {
    let mut cluster = Cluster::of(1, "");
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster.machines[0]);
    cluster.machines[0].stop();
    let state = cluster.machines[0].db_dir().join("state.redb");
    let length = fs::metadata(&state).unwrap().len();
    fs::write(&state, vec![0x5a; usize::try_from(length).unwrap()]).unwrap();
    let (status, output) = restore(&mut cluster.machines[0], &backup, &[]);
    assert_eq!(status, 0, "{output}");
    cluster.machines[0].up();
    until("the value", || cluster.machines[0].value("kept") == "then");
}

/// Watches and caches rely on revisions, so a revision must never be reused for other data.
#[test]
fn every_restore_continues_above_all_revisions_that_clients_have_seen() {
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    machine.put("kept", "then");
    let backup = save(machine);
    for round in 0..2 {
        machine.put("kept", "since");
        let before = revision(machine);
        machine.stop();
        let (status, output) = restore(machine, &backup, &[]);
        assert_eq!(status, 0, "{output}");
        machine.up();
        assert_eq!(machine.value("kept"), "then");
        assert!(
            before + 1_000_000 < revision(machine),
            "round {round}: clients have seen {before}"
        );
    }
}

/// An operator may write the new token into the files of all servers.
#[test]
fn server_that_was_off_while_the_token_was_rotated_starts_with_the_new_one() {
    let mut cluster = Cluster::of(3, "");
    let before = cluster.machines[0].token();
    let backup = save(&cluster.machines[0]);
    cluster.machines[2].stop();
    cluster.machines[0].rotate_token(&[]);
    until("the first server has the new token", || cluster.machines[0].token() != before);
    let first = &cluster.machines[0];
    let lines = format!("server: {}\ntoken: {}\n", first.url(), first.token());
    cluster.machines[2].configure(&lines);
    assert_eq!(cluster.machines[2].command(&["check"]).0, 0);
    cluster.machines[2].up();
    until("the third server has it, too", || {
        cluster.machines[2].token() == cluster.machines[0].token()
    });
    let output = cluster.machines[0].run(&["etcd-snapshot", "verify", &backup]);
    assert!(output.contains("previous token"), "{output}");
}

/// The operator keeps only the new token, and a server polls for it only every few seconds.
#[test]
fn backup_right_after_a_rotation_opens_with_the_new_token() {
    let cluster = Cluster::of(1, "");
    let machine = &cluster.machines[0];
    let before = machine.token();
    machine.rotate_token(&[]);
    let backup = save(machine);
    until("it has the new token", || machine.token() != before);
    let output = machine.run(&["etcd-snapshot", "verify", &backup]);
    assert!(!output.contains("previous token"), "{output}");
}

#[test]
fn restored_cluster_has_the_flags_of_the_backup_and_needs_its_networks() {
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    machine.put("kept", "then");
    let backup = save(machine);
    machine.run(&["flags", "set", "disable", "traefik"]);
    machine.put("kept", "since");
    machine.configure("cluster-init: true\nservice-cidr: 10.99.0.0/16\n");
    machine.stop();
    let (status, output) = restore(machine, &backup, &[]);
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_mentions(&output, &["service-cidr", "10.43.0.0/16"]);
    machine.configure("cluster-init: true\ndisable: traefik\n");
    let (status, output) = restore(machine, &backup, &[]);
    assert_eq!(status, 0, "{output}");
    assert_mentions(&output, &["disable", "traefik"]);
    machine.up();
    assert!(!machine.run(&["flags", "show", "-o", "yaml"]).contains("traefik"));
    assert_eq!(machine.value("kept"), "then");
}

#[test]
fn new_token_that_is_too_short_is_refused() {
    let cluster = Cluster::of(1, "");
    let (machine, file) = (&cluster.machines[0], cluster.dir().join("new-token"));
    let rotate = ["token", "rotate", "--new-token-file", file.to_str().unwrap()];
    fs::write(&file, "short\n").unwrap();
    let (status, output) = machine.command(&rotate);
    assert!(status != 0 && output.contains("--new-token-file"), "{output}");
    fs::write(&file, "a-much-longer-text\n").unwrap();
    machine.run(&rotate);
    until("it has the new token", || machine.token().ends_with("::server:a-much-longer-text"));
}

#[test]
fn rotation_makes_no_token_and_reads_one_from_standard_input() {
    let cluster = Cluster::of(1, "");
    let machine = &cluster.machines[0];
    let before = machine.token();

    let (status, output) = machine.command(&["token", "rotate"]);
    assert!(status == 64 && output.contains("--new-token-file"), "{output}");
    assert_eq!(machine.token(), before);

    let file = machine.new_token_file();
    let mut rotate = machine.program(&["token", "rotate", "--new-token-file", "-"]);
    let output = rotate.stdin(fs::File::open(&file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let given = fs::read_to_string(&file).unwrap();
    until("it has the new token", || machine.token().ends_with(&given));
}

#[test]
fn file_may_keep_the_token_from_before_a_rotation_also_after_a_restore() {
    let mut cluster = Cluster::of(1, "cluster-init: true\ntoken: the-token-of-then\n");
    let machine = &mut cluster.machines[0];
    let before = machine.token();
    machine.rotate_token(&[]);
    until("it has the new token", || machine.token() != before);
    let (backup, token) = (save(machine), machine.token());
    machine.stop();
    let (status, output) = restore(machine, &backup, &[]);
    assert_eq!(status, 0, "{output}");
    machine.up();
    assert_eq!(machine.token(), token);
}
