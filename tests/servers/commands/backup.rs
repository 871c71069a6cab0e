//! Tests of `etcd-snapshot` and of scheduled backups.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use sha2::{Digest, Sha256};

use crate::support::decrypt::decrypt_as_in_the_manual;
use crate::support::events::{EventId, assert_mentions};
use crate::support::machine::Machine;

/// Settings with which a backup is always due. `FAST_CHECKS` makes a server check every second.
const OFTEN: &str = "etcd-snapshot-schedule-cron: \"@every 1s\"\netcd-snapshot-retention: 2\n";
const FAST_CHECKS: (&str, &str) = ("K3S_SERVER_TEST_BACKUP", "1");

fn backups(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn local_backups(server: &Machine) -> BTreeSet<String> {
    backups(&server.db_dir().join("backups"))
}

#[test]
fn etcd_snapshot_commands_work_as_in_k3s() {
    let mut server = Machine::configured("pi-1", "").started();
    let saved = server.cli(&["etcd-snapshot", "save"]).done();
    let name = saved.strip_prefix("Snapshot ").unwrap().strip_suffix(" saved.\n").unwrap();
    assert!(name.starts_with("on-demand-pi-1-"), "{saved}");
    let packed = ["etcd-snapshot", "save", "--name", "before", "--snapshot-compress"];
    let packed = server.cli(&packed).done();
    assert!(
        packed.starts_with("Snapshot before-pi-1-") && packed.contains(".zip saved."),
        "{packed}"
    );

    // etcd's format: whole pages, followed by their SHA-256.
    let path = server.db_dir().join("backups").join(name);
    let bytes = fs::read(&path).unwrap();
    let snapshot = fs::read(decrypt_as_in_the_manual(&path, &server.token())).unwrap();
    let (data, sum) = snapshot.split_at(snapshot.len() - 32);
    assert_eq!((data.len() % 512, Sha256::digest(data).as_slice()), (0, sum));

    let list = server.cli(&["etcd-snapshot", "ls"]).done();
    let head: Vec<&str> = list.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(head, ["Name", "Location", "Size", "Created"]);
    assert_eq!(list.lines().count(), 3, "{list}");
    let json = server.cli(&["etcd-snapshot", "list", "-o", "json"]).json();
    let items = json["items"].as_array().unwrap();
    let first = items.iter().find(|item| item["spec"]["snapshotName"] == name).unwrap();
    assert_eq!(first["kind"], "ETCDSnapshotFile");
    assert_eq!(first["status"]["size"], bytes.len().to_string());
    let status = server.cli(&["status", "--details"]).out;
    assert!(status.contains("before-pi-1-"), "{status}");

    let gone = server.cli(&["etcd-snapshot", "delete", name]).done();
    assert_eq!(gone, format!("Snapshot {name} deleted.\n"));
    let unknown = server.cli(&["etcd-snapshot", "delete", name]);
    assert_eq!((unknown.status, unknown.err), (1, format!("Snapshot {name} not found.\n")));
    for _ in 0..2 {
        server.cli(&["etcd-snapshot", "save"]).done();
    }
    let pruned = server.cli(&["etcd-snapshot", "prune", "--snapshot-retention", "1"]).done();
    assert_eq!(pruned.lines().count(), 1, "{pruned}");
    assert_eq!(local_backups(&server).len(), 2, "one backup of each name remains");

    server.stop();
    server.up();
    server.wait_until("lists the backups after a restart", |server| {
        server.cli(&["status", "--details"]).out.contains("on-demand-pi-1-")
    });
}

#[test]
fn unwritable_backup_directory_is_reported_in_log_status_and_metrics() {
    let server = Machine::configured("pi-1", "").started();
    let dir = server.db_dir().join("no/such/place");
    let refused = server.cli(&["etcd-snapshot", "save", "--dir", dir.to_str().unwrap()]);
    assert_eq!(refused.status, 1);
    let place = dir.display().to_string();
    assert!(refused.err.contains(&place) && refused.err.contains("os error 2"), "{refused:?}");
    assert_mentions(&server.logged(EventId::BackupFailed).concat(), &[&place]);
    let status = server.cli(&["status", "-o", "json"]).json();
    assert_mentions(&status["server"]["backup"]["trouble"].to_string(), &[&place]);
    let metrics = server.get("/metrics");
    assert!(metrics.contains("k3s_server_backups_failed_total 1\n"), "{metrics}");
    let relative = server.cli(&["etcd-snapshot", "save", "--dir", "here"]);
    assert!(relative.status == 1 && relative.err.contains("here"), "{relative:?}");
    let name = server.cli(&["etcd-snapshot", "save", "--name", "../x"]);
    assert!(name.status == 1 && name.err.contains("../x"), "{name:?}");
}

/// No command lists an unfinished backup, so it would use space for ever.
#[test]
fn next_backup_removes_unfinished_backup_files() {
    let server = Machine::configured("pi-1", "").started();
    let dir = server.db_dir().join("backups");
    fs::create_dir_all(&dir).unwrap();
    let [cut, foreign, growing] =
        ["s-pi-1-17.zip.unfinished", "novel.unfinished", "s-pi-2-18.unfinished"]
            .map(|name| dir.join(name));
    for old in [&cut, &foreign] {
        fs::File::create(old).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
    fs::write(&growing, "").unwrap();
    server.cli(&["etcd-snapshot", "save"]).done();
    assert_eq!([cut, foreign, growing].map(|file| file.exists()), [false, true, true]);
}

#[test]
fn scheduled_backups_move_to_the_new_leader() {
    let mut servers = super::three_servers(OFTEN, &[FAST_CHECKS]);
    let backup_creators = |servers: &[Machine]| -> Vec<usize> {
        let made = |server: &Machine| !server.logged(EventId::BackupWritten).is_empty();
        (0..servers.len()).filter(|at| made(&servers[*at])).collect()
    };
    servers[0]
        .wait_until("made three backups", |first| 3 <= first.logged(EventId::BackupWritten).len());
    assert_eq!(backup_creators(&servers), [0], "the first server leads");
    assert!(local_backups(&servers[0]).len() <= 3, "{:?}", local_backups(&servers[0]));
    let list = servers[1].cli(&["etcd-snapshot", "ls"]).done();
    assert!(list.contains("file://pi-1/"), "{list}");

    let [first, second, third] = &mut servers;
    second.wait_until("one of the others has a copy", |second| {
        [second, &*third].iter().any(|server| !local_backups(server).is_empty())
    });
    first.kill();
    second.wait_until("another one makes backups", |second| {
        [second, &*third].iter().any(|server| !server.logged(EventId::BackupWritten).is_empty())
    });
}
