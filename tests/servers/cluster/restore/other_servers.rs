//! A restore and the other servers: older data never displaces it, `k3s-server restore` resyncs
//! the servers that it reaches, and a refused restore changes nothing.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::cluster::conditions::{listed, wait_for_condition};
use crate::support::cluster::Cluster;
use crate::support::decrypt::decrypt_as_in_the_manual;
use crate::support::events::{EventId, assert_logged, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::support::machine::{CONFIGURATION, Machine, until};

const FIRST: &str = "cluster-init: true\ntoken: the-token-of-then\n";

/// The page that a restore names when it brings the backup's CA back.
const STOLEN_CARD: &str = "docs/stolen-card.md";

fn authority_key(machine: &Machine) -> String {
    fs::read_to_string(machine.db_dir().join("tls/ca.key")).unwrap()
}

/// Makes a backup, and returns the path of a copy that outlives the card.
pub(super) fn save(cluster: &Cluster, name: &str) -> String {
    let machine = &cluster.machines[0];
    machine.run(&["etcd-snapshot", "save", "--name", name]);
    let made = fs::read_dir(machine.db_dir().join("backups")).unwrap().map(Result::unwrap);
    let mut made = made.filter(|file| file.file_name().to_string_lossy().starts_with(name));
    let copy = cluster.dir().join(name);
    fs::copy(made.next().unwrap().path(), &copy).unwrap();
    copy.to_str().unwrap().to_owned()
}

/// Restores with K3s' flags, and returns the exit status and the output.
fn reset_to(machine: &mut Machine, backup: &str) -> (i32, String) {
    machine.start_with(&["--cluster-reset", "--cluster-reset-restore-path", backup]);
    machine.ended()
}

pub(super) fn restored(machine: &mut Machine, backup: &str) -> String {
    let (status, output) = reset_to(machine, backup);
    assert_eq!(status, 0, "{output}");
    machine.up();
    output
}

fn new_card(machine: &mut Machine, lines: &str) {
    if machine.runs() {
        machine.kill();
    }
    fs::remove_dir_all(machine.db_dir()).unwrap();
    machine.configure(lines);
}

/// Returns three servers on which `kept` is `since`, and a backup in which it is `then`.
pub(super) fn three() -> (Cluster, String) {
    let cluster = Cluster::of(3, "");
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster, "older");
    cluster.machines[0].put("kept", "since");
    (cluster, backup)
}

pub(super) fn with_its_token(cluster: &Cluster) -> String {
    format!("cluster-init: true\ntoken: {}\n", cluster.machines[0].token())
}

/// Waits until the server responds with this value. The server may restart in the meantime.
pub(super) fn wait_for_value(machine: &Machine, key: &str, value: &str) {
    until(&format!("{key} is {value} on {}", machine.name), || {
        let (status, output) = machine.etcdctl(&["get", "--print-value-only", key]);
        status == 0 && output.trim() == value
    });
}

#[test]
fn second_restore_keeps_its_data_when_the_others_return() {
    let (mut cluster, older) = three();
    let newer = save(&cluster, "newer");
    cluster.machines.iter_mut().for_each(Machine::kill);
    restored(&mut cluster.machines[0], &newer);
    cluster.machines[0].stop();
    let output = restored(&mut cluster.machines[0], &older);
    assert!(output.contains("pi-2") && output.contains("pi-3"), "{output}");
    cluster.machines[0].put("after", "acknowledged");

    for other in &mut cluster.machines[1..] {
        other.start();
        other.wait_for_with(EventId::SplitCluster, &["pi-1"]);
    }

    let first = &cluster.machines[0];
    assert_eq!([first.value("kept"), first.value("after")], ["then", "acknowledged"]);
}

#[test]
fn server_that_was_removed_before_a_restore_stays_removed() {
    let mut cluster = Cluster::of(3, "");
    cluster.machines[2].stop();
    until("it is removed", || {
        cluster.machines[0].command(&["member", "remove", "pi-3", "--yes"]).0 == 0
    });
    let backup = save(&cluster, "without");
    cluster.machines[0].stop();
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines[0].up();
    cluster.machines[0].put("after", "acknowledged");
    wait_for_value(&cluster.machines[1], "after", "acknowledged");

    cluster.machines[2].start();
    let (status, output) = cluster.machines[2].ended();

    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, EventId::NodeRetired);
    cluster.settled(2);
    cluster.all_have("after", "acknowledged");
}

#[test]
fn restore_needs_a_card_that_was_not_removed_and_the_current_token() {
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster, "older");
    let [live, retired] = &mut cluster.machines[..] else { unreachable!("two servers") };
    let previous = live.token();
    live.put("kept", "since");
    until("it is removed", || live.command(&["member", "remove", "pi-2", "--yes"]).0 == 0);
    retired.ended();

    // The removed card is refused although its token is still the cluster's.
    let before = retired.contents();
    let (status, output) = retired.command(&["restore", &backup, "--yes"]);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["pi-1", "--trial"]);
    assert!(retired.contents() == before);

    // An empty card gets the CA key from the backup, but only the previous token.
    live.rotate_token(&[]);
    until("the new token", || live.token() != previous);
    new_card(retired, &format!("cluster-init: true\ntoken: {previous}\n"));
    let (status, output) = retired.command(&["restore", &backup, "--yes"]);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["--token="]);
    assert_eq!(live.value("kept"), "since");

    retired.configure(&format!("cluster-init: true\ntoken: {}\n", live.token()));
    retired.run(&["restore", &backup, "--yes", &format!("--token={previous}")]);
    retired.up();
    wait_for_value(live, "kept", "then");
}

#[test]
fn restore_names_no_server_that_was_removed_after_the_backup() {
    let (mut cluster, backup) = three();
    let restore = |cluster: &mut Cluster| {
        cluster.machines[0].stop();
        let output = cluster.machines[0].run(&["restore", &backup, "--yes"]);
        cluster.machines[0].up();
        cluster.machines[0].put("kept", "again");
        wait_for_value(&cluster.machines[1], "kept", "again");
        output
    };
    // The backup and the record of this restore then know pi-3 under an earlier id.
    restore(&mut cluster);
    wait_for_value(&cluster.machines[2], "kept", "again");
    cluster.settled(3);
    cluster.machines[2].stop();
    until("it is removed", || {
        cluster.machines[0].command(&["member", "remove", "pi-3", "--yes"]).0 == 0
    });

    for _ in 0..2 {
        let output = restore(&mut cluster);
        // The command asks pi-3 before it learns of the removal, and may report that wait.
        let report: String = output.lines().filter(|line| !line.starts_with("Waiting")).collect();
        assert!(report.contains("pi-2") && !report.contains("pi-3"), "{output}");
        cluster.settled(2);
        wait_for_condition(&cluster.machines[0], "restored", None);
        assert_eq!(listed(&cluster.machines[0], "server-away", Some("pi-3")), None);
    }
}

#[test]
fn new_card_is_refused_beside_a_quorum_and_then_joins_it() {
    let (mut cluster, backup) = three();
    let lines = with_its_token(&cluster);
    let joining = cluster.machines[2].joining(&cluster.machines[0]);
    let machine = &mut cluster.machines[2];
    new_card(machine, &lines);

    let (status, output) = reset_to(machine, &backup);
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_mentions(&output, &["cluster-reset", "pi-1", "pi-2"]);
    assert_eq!(reset_to(machine, "mistyped").0, CONFIGURATION);
    let (status, output) =
        machine.command(&["restore", &backup, "--yes", "--token=not-the-one-of-then"]);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["token"]);
    let (status, output) = machine.command(&["restore", &backup]);
    assert_eq!(status, 1, "{output}");
    assert_mentions(&output, &["pi-2", "--yes"]);

    assert!(!machine.db_dir().exists(), "{:?}", fs::read_dir(machine.db_dir()).map(Vec::from_iter));
    machine.configure(&joining);
    machine.up();
    assert_eq!(machine.value("kept"), "since");
}

#[test]
fn both_sides_of_a_restore_on_a_new_card_report_a_split_brain() {
    let (mut cluster, backup) = three();
    let (lines, token) = (with_its_token(&cluster), cluster.machines[0].token());
    cluster.machines.iter_mut().for_each(Machine::kill);
    new_card(&mut cluster.machines[0], &lines);
    let (status, output) = reset_to(&mut cluster.machines[0], &backup);
    assert!(status == 0 && output.contains("pi-2"), "{output}");
    cluster.machines[1..].iter_mut().for_each(Machine::start);
    wait_for_value(&cluster.machines[1], "kept", "since");

    cluster.machines[0].up();

    cluster.machines.iter_mut().for_each(|machine| drop(machine.wait_for(EventId::SplitCluster)));
    assert_eq!(cluster.machines[0].value("kept"), "then");
    assert_eq!(cluster.machines[0].token(), token);
}

#[test]
fn command_run_twice_resyncs_all_online_servers_and_restores_the_token() {
    let (mut cluster, backup) = three();
    let token = cluster.machines[0].token();
    cluster.machines[0].rotate_token(&[]);
    until("all have a new token", || cluster.machines.iter().all(|one| one.token() != token));
    // This server's file has `server:`. The command is refused while the server holds its lock.
    let (status, output) = cluster.machines[1].command(&["restore", &backup, "--yes"]);
    assert_eq!(status, 1, "{output}");
    cluster.machines[1].stop();
    for _ in 0..2 {
        let output = cluster.machines[1].run(&["restore", &backup, "--yes"]);
        assert!(output.contains("pi-1 (") && output.contains("pi-3 ("), "{output}");
    }

    cluster.machines[1].up();
    cluster.machines[1].put("after", "acknowledged");
    wait_for_value(&cluster.machines[0], "after", "acknowledged");
    wait_for_value(&cluster.machines[2], "after", "acknowledged");

    cluster.settled(3);
    cluster.all_have("kept", "then");
    cluster.all_have("after", "acknowledged");
    until("all have the token of then", || cluster.machines.iter().all(|one| one.token() == token));
    for machine in &cluster.machines {
        for event in [EventId::SplitCluster, EventId::Quarantined, EventId::LoneCluster] {
            assert_eq!(machine.logged(event), [""; 0]);
        }
    }
}

/// The backup names none of the present servers, so the command reaches none of them.
#[test]
fn quorum_that_a_new_card_does_not_know_keeps_its_data_until_the_split_is_resolved() {
    let mut cluster = Cluster::of(1, "");
    cluster.machines[0].put("kept", "then");
    let (backup, lines) = (save(&cluster, "alone"), with_its_token(&cluster));
    cluster.machines[0].put("kept", "since");
    for at in [1, 2] {
        cluster.add();
        let joining = cluster.machines[at].joining(&cluster.machines[0]);
        cluster.machines[at].configure(&joining);
        cluster.machines[at].up();
    }
    cluster.settled(3);
    new_card(&mut cluster.machines[0], &lines);

    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines[0].up();

    cluster.machines.iter_mut().for_each(|machine| drop(machine.wait_for(EventId::SplitCluster)));
    assert_eq!(cluster.machines[1].value("kept"), "since");
    cluster.machines[1].run(&["resolve-split", "--yes"]);
    cluster.machines.iter().for_each(|machine| wait_for_value(machine, "kept", "then"));
    cluster.settled(3);
}

/// All cards were flashed anew, and have formed a cluster before the backup was found.
#[test]
fn servers_resync_from_the_backup_of_another_cluster() {
    let old = Cluster::of(1, "token: the-token-of-then\n");
    old.machines[0].put("kept", "then");
    let backup = save(&old, "old");
    let mut cluster = Cluster::of(2, "");
    let key_before = authority_key(&cluster.machines[0]);
    cluster.machines[0].stop();

    let output =
        cluster.machines[0].run(&["restore", &backup, "--yes", "--token=the-token-of-then"]);
    cluster.machines[0].up();

    assert_eq!(authority_key(&cluster.machines[0]), key_before);
    assert!(output.contains("CAs") && !output.contains(STOLEN_CARD), "{output}");
    wait_for_value(&cluster.machines[1], "kept", "then");
    until("the token of then", || cluster.machines[1].token().ends_with(":the-token-of-then"));
}

/// A card of the previous cluster could decrypt that record, and open the new CA with the token.
#[test]
fn later_backups_lack_the_token_that_the_previous_authority_has_encrypted() {
    let old = Cluster::of(1, "");
    let first_token = old.machines[0].token();
    old.machines[0].rotate_token(&[]);
    until("the new token", || old.machines[0].token() != first_token);
    let record = old.machines[0].json(&["get", "/k3s-server/token"]);
    let encrypted = BASE64.decode(record["kvs"][0]["value"].as_str().unwrap()).unwrap();
    let token = old.machines[0].token();
    let has_record = |backup: &str| {
        let snapshot = fs::read(decrypt_as_in_the_manual(backup.as_ref(), &token)).unwrap();
        snapshot.windows(encrypted.len()).any(|bytes| bytes == encrypted)
    };
    let backup = save(&old, "old");
    assert!(has_record(&backup));
    let password = token.rsplit(':').next().unwrap();
    let mut cluster = Cluster::of(2, &format!("token: {password}\n"));
    cluster.machines[0].stop();

    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines[0].up();

    assert!(!has_record(&save(&cluster, "later")));
    assert!(cluster.machines[0].token().ends_with(password));
}

#[test]
fn restore_that_brings_the_backups_authority_back_says_so_before_and_afterwards() {
    let mut old = Cluster::of(1, "token: the-token-of-then\n");
    let backup = save(&old, "old");
    let old_key = authority_key(&old.machines[0]);
    old.machines[0].stop();
    let restore = ["restore", &backup, "--token=the-token-of-then"];
    let confirmed = [&restore[..], &["--yes"]].concat();
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    machine.stop();

    let (status, prompt) = machine.command(&restore);
    assert!(status != 0 && prompt.contains(STOLEN_CARD), "{prompt}");
    assert_ne!(authority_key(machine), old_key);

    let output = machine.run(&confirmed);
    assert_eq!(output.matches(STOLEN_CARD).count(), 2, "{output}");
    assert_eq!(authority_key(machine), old_key);

    // The server has that CA by now, so a second restore brings none back.
    machine.up();
    machine.stop();
    let output = machine.run(&confirmed);
    assert!(!output.contains(STOLEN_CARD), "{output}");

    new_card(machine, FIRST);
    assert_mentions(&restored(machine, &backup), &[STOLEN_CARD]);
    assert_eq!(authority_key(machine), old_key);
}

#[test]
fn snapshot_of_k3s_on_a_new_card_gives_the_server_the_token_that_opens_it() {
    let mut cluster = Cluster::of(1, "");
    // K3s names its keys after the first digits of the password's SHA-256.
    let name = k3s_server::k3s::token::bootstrap::name("the-token-of-then");
    cluster.machines[0].put(&name, "encrypted");
    let snapshot = save(&cluster, "snapshot");
    as_etcd_writes_it(&snapshot, &cluster.machines[0].token());
    let machine = &mut cluster.machines[0];
    new_card(machine, "cluster-init: true\ntoken: not-the-one-of-then\n");

    let (status, output) = reset_to(machine, &snapshot);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["token"]);
    assert!(!machine.db_dir().exists());
    machine.configure(FIRST);
    restored(machine, &snapshot);

    assert!(machine.token().ends_with("::server:the-token-of-then"));
    assert_eq!(machine.value(&name), "encrypted");
}

/// Decrypts a backup, renames our own bucket so that it is ignored, and updates the checksum.
fn as_etcd_writes_it(path: &str, token: &str) {
    use sha2::{Digest, Sha256};
    let mut bytes = fs::read(decrypt_as_in_the_manual(path.as_ref(), token)).unwrap();
    bytes.truncate(bytes.len() - 32);
    let at = bytes.windows(10).rposition(|name| name == b"k3s-server").unwrap();
    bytes[at + 9] = b'x';
    let sum = Sha256::digest(&bytes);
    bytes.extend(sum);
    fs::write(path, bytes).unwrap();
}

#[test]
fn backup_from_before_a_rotation_opens_with_the_token_that_the_server_has_kept() {
    let mut cluster = Cluster::of(1, "");
    cluster.machines[0].put("kept", "then");
    let backup = save(&cluster, "before");
    let machine = &mut cluster.machines[0];
    let token = machine.token();
    machine.rotate_token(&[]);
    until("it has the new token", || machine.token() != token);
    machine.stop();

    assert_mentions(&restored(machine, &backup), &["token"]);

    assert_eq!((machine.value("kept"), machine.token()), ("then".to_owned(), token));
}

#[test]
fn lone_server_starts_with_a_new_token_that_only_its_log_or_state_has() {
    let mut cluster = Cluster::of(1, "token: the-token-of-then\n");
    let file = cluster.dir().join("new-token");
    let machine = &mut cluster.machines[0];
    for (new, end) in
        [("only-in-the-log", Machine::kill as fn(&mut _)), ("only-in-the-state", Machine::stop)]
    {
        let before = fs::read(machine.token_file()).unwrap();
        fs::write(&file, new).unwrap();
        machine.run(&["token", "rotate", "--new-token-file", file.to_str().unwrap()]);
        end(machine);
        // This holds whether or not the server has had the time to replace it.
        fs::write(machine.token_file(), before).unwrap();
        machine.configure(&format!("cluster-init: true\ntoken: {new}\n"));

        machine.up();

        assert!(machine.token().ends_with(new));
    }
}
