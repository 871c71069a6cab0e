//! Tests of backups in S3: on-demand and scheduled uploads, storage errors, and restores.

use std::fs;

use k3s_server::backup::s3::objects::ObjectFolder;
use k3s_server::config::S3Texts;
use serde_json::Value;

use crate::cluster::backups::save;
use crate::cluster::storage::{Fault, Storage};
use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, assert_mentions};
use crate::support::machine::{Machine, until};

fn first_server_config(storage: &Storage, more: &str) -> String {
    format!("cluster-init: true\ntoken: the-token-of-then\n{}{more}", storage.lines())
}

/// Writes enough data for a multipart upload.
fn fill(machine: &Machine) {
    for at in 10..80 {
        machine.put(&format!("large/{at}"), &at.to_string().repeat(50_000));
    }
}

#[test]
fn backup_in_s3_is_restored_on_an_empty_disk() {
    let storage = Storage::new();
    let mut cluster = Cluster::of(1, &first_server_config(&storage, ""));
    fill(&cluster.machines[0]);
    let machine = &mut cluster.machines[0];
    let token = machine.token();
    storage.inject(Fault::Busy(2));
    let output = machine.run(&["etcd-snapshot", "save"]);
    let name = output.lines().next().unwrap().split_whitespace().nth(1).unwrap().to_owned();
    assert_eq!(output.matches(" saved.").count(), 1, "{output}");
    assert_mentions(&output, &["file://", "s3://backups/home/pi/"]);
    let here = fs::read(machine.db_dir().join("backups").join(&name)).unwrap();
    assert!(6 << 20 < here.len(), "{}", here.len());
    assert!(here == fs::read(storage.folder().join(&name)).unwrap());
    let list = machine.run(&["etcd-snapshot", "ls"]);
    assert!(list.contains(&format!("s3://backups/home/pi/{name}")), "{list}");

    machine.kill();
    fs::remove_dir_all(machine.db_dir()).unwrap();
    machine.configure(&storage.lines());
    let output = machine.run(&["etcd-snapshot", "verify", &name, "--token=the-token-of-then"]);
    assert_mentions(&output, &[&name]);
    let restore = ["--cluster-reset", "--cluster-reset-restore-path", &name];
    machine.start_with(&[&restore[..], &["--token=the-token-of-then"]].concat());
    let (status, output) = machine.ended();
    assert_eq!(status, 0, "{output}");
    machine.up();
    assert_eq!((machine.value("large/77").len(), machine.token()), (100_000, token));

    let output = machine.run(&["etcd-snapshot", "delete", &name]);
    assert_eq!((output, storage.names().len()), (format!("Snapshot {name} deleted.\n"), 0));
}

#[test]
fn archived_backup_is_listed_with_the_reason_and_is_never_deleted() {
    let storage = Storage::new();
    let name = save(&Machine::configured("pi-1", &storage.lines()).started(), &[]);
    storage.inject(Fault::Archived);
    let successor = Machine::configured("pi-1", &storage.lines()).started();

    let list = successor.run(&["etcd-snapshot", "ls"]);
    assert_mentions(&list, &[&name, "InvalidObjectState"]);
    let json = successor.cli(&["etcd-snapshot", "ls", "-o", "json"]).json();
    assert_eq!(json["items"][0]["status"]["readyToUse"], false);

    assert_ne!(successor.command(&["etcd-snapshot", "delete", &name]).0, 0);
    save(&successor, &["--name=later"]);
    assert_eq!(storage.names().len(), 2);

    storage.inject(Fault::None);
    let list = successor.run(&["etcd-snapshot", "ls", "-o", "json"]);
    assert!(list.contains("other-cluster") && !list.contains("InvalidObjectState"), "{list}");
}

/// The command takes K3s' S3 flags and passes them to the server.
#[test]
fn s3_error_is_reported_and_keeps_the_local_backup() {
    let storage = Storage::new();
    let cluster = Cluster::of(1, "");
    let machine = &cluster.machines[0];
    let lines = storage.lines();
    let value = |key: &str| {
        let line = lines.lines().find_map(|line| line.strip_prefix(&format!("{key}: ")));
        format!("--{}={}", key.trim_start_matches("etcd-"), line.unwrap())
    };
    let flags = ["etcd-s3-endpoint", "etcd-s3-bucket", "etcd-s3-access-key", "etcd-s3-secret-key"];
    let flags = flags.map(value);
    let command = |name, more: &[&str]| {
        let flags = flags.iter().map(String::as_str);
        let all: Vec<&str> = ["etcd-snapshot", name, "--s3"].into_iter().chain(flags).collect();
        machine.command(&[&all, more].concat())
    };
    let save = |more: &[&str]| command("save", more);
    let (status, output) = save(&[]);
    assert_eq!((status, output.matches("s3://").count()), (0, 1), "{output}");

    let refused = [
        (&["--s3-secret-key=wrong"][..], "etcd-s3-secret-key"),
        (&["--s3-endpoint=http://127.0.0.1:1"], "127.0.0.1:1"),
        (&["--s3-endpoint=a b"], "etcd-s3-endpoint"),
        (&["--s3-timeout=fast"], "etcd-s3-timeout"),
    ];
    for (flags, expected) in refused {
        let (status, output) = save(flags);
        assert!(status == 1 && output.contains(expected), "{flags:?}: {output}");
        assert_eq!(output.matches(" saved.").count(), 1, "{output}");
    }
    let (status, output) = command("ls", &["--s3-bucket=other"]);
    assert!(status == 1 && output.contains("etcd-s3-bucket"), "{output}");
    storage.inject(Fault::Full);
    let (status, output) = save(&[]);
    assert!(status == 1 && output.contains("XMinioStorageFull: says the test"), "{output}");
}

#[test]
fn scheduled_uploads_resume_after_an_s3_error() {
    let storage = Storage::new();
    storage.inject(Fault::Full);
    let schedule = "etcd-snapshot-schedule-cron: \"@every 1s\"\netcd-s3-retention: 2\n";
    let mut cluster = Cluster::empty();
    let machine = cluster.add();
    machine.configure(&first_server_config(&storage, schedule));
    machine.environment.push(("K3S_SERVER_TEST_BACKUP", "1"));
    machine.up();
    machine.wait_for_with(EventId::BackupFailed, &["XMinioStorageFull"]);
    assert_eq!(storage.names().len(), 0);
    storage.inject(Fault::None);
    until("three backups have come, and one has gone", || {
        let names = storage.names();
        names.len() == 2 && 3 <= machine.logged(Code("backup-uploaded")).len()
    });
    // On a slow host the uploads would never catch up with the newest backup.
    machine.stop();
    machine.set("etcd-snapshot-schedule-cron: \"@every 24h\"\n");
    machine.up();
    until("status lists the copy in S3", || {
        let status: Value = serde_json::from_str(&machine.run(&["status", "-o", "json"])).unwrap();
        status["server"]["backup"]["servers"] == serde_json::json!(["pi-1", "S3"])
    });
}

#[test]
fn s3_retention_covers_only_this_clusters_backups() {
    let storage = Storage::new();
    let lines = storage.lines().replace("home/pi", "./home//pi/");
    let nightly = ["--name=nightly", "--snapshot-compress"];
    let neighbour = Machine::configured("cellar", &lines).started();
    let mut stay = vec![save(&neighbour, &nightly[..1]), "nightly-cellar-1700000000".to_owned()];
    fs::write(storage.folder().join(&stay[1]), "a file of the owner").unwrap();
    let mut machine = Machine::configured("shed", &lines).started();
    let old = [save(&machine, &nightly), save(&machine, &nightly[..1])];
    machine.stop();
    let renamed = fs::read_to_string(machine.config()).unwrap().replace(": shed", ": attic");
    fs::write(machine.config(), renamed).unwrap();
    machine.up();
    stay.push(save(&machine, &nightly));

    machine.run(&["etcd-snapshot", "prune", "--name=nightly", "--s3-retention=1"]);
    let (status, output) = machine.command(&["etcd-snapshot", "delete", &stay[0]]);

    assert!(status == 1 && output.contains(&stay[0]), "{output}");
    stay.sort();
    assert_eq!(storage.names(), stay);
    for name in old {
        machine
            .wait_for_with(EventId::BackupDeleted, &[&format!("path=s3://backups/home/pi/{name}")]);
        assert!(
            machine.db_dir().join("backups").join(name).exists(),
            "the local retention is five"
        );
    }
}

#[test]
fn s3_tls_errors_name_the_setting_that_fixes_them() {
    let dir = tempfile::tempdir().unwrap();
    let certificate = dir.path().join("nas.crt");
    let (plain, encrypted) = (Storage::new(), Storage::self_signed(&certificate));
    let machine = Machine::configured("pi-1", &plain.lines()).started();
    let save = |storage: &Storage, host: &str, flag: &str| {
        let endpoint = format!("--s3-endpoint={host}:{}", storage.port());
        machine.command(&["etcd-snapshot", "save", &endpoint, flag])
    };
    let trust = format!("--s3-endpoint-ca={}", certificate.display());

    for (storage, host, flag, remedy) in [
        (&plain, "127.0.0.1", "--s3-skip-ssl-verify", "etcd-s3-insecure: true"),
        (&encrypted, "127.0.0.1", "--s3", "etcd-s3-endpoint-ca"),
        (&encrypted, "localhost", &trust, "etcd-s3-endpoint"),
    ] {
        let (status, output) = save(storage, host, flag);
        assert!(status == 1 && output.contains(remedy), "{flag}: {output}");
        assert_eq!(output.contains("endpoint-ca"), remedy.ends_with("-ca"), "{flag}: {output}");
    }
    for (storage, flag) in [(&plain, "--s3-insecure"), (&encrypted, &trust)] {
        let (status, output) = save(storage, "127.0.0.1", flag);
        assert_eq!((status, storage.names().len()), (0, 1), "{flag}: {output}");
    }
}

#[test]
fn ranges_share_one_connection_and_are_right_however_the_service_sends_them() {
    let storage = Storage::new();
    let lines = storage.lines();
    let s3 = S3Texts::new(lines.lines().filter_map(|line| line.split_once(": "))).read().unwrap();
    let folder = ObjectFolder::open(&s3, "volumes").unwrap();
    let content: Vec<u8> = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
    folder.write("pack", &content).unwrap();
    let read_ranges = |fault| {
        storage.inject(fault);
        for (from, length) in [(7, 1_500_000), (0, 9), (235, 468), (1_999_990, 99), (2_000_000, 9)]
        {
            let read = folder.read("pack", from as u64, length as u64).unwrap().unwrap();
            assert!(read == content[from..content.len().min(from + length)], "{fault:?} at {from}");
        }
    };

    read_ranges(Fault::None);
    read_ranges(Fault::RangeWithStatusOk);
    assert_eq!(storage.connections(), 1);
    read_ranges(Fault::RangeIgnored);
    read_ranges(Fault::CutOff);
}
