//! Every directory and bucket gets its backups, and those of a lost cluster lead back to its data.

use std::fs;

use crate::cluster::backups::{OFTEN, ONCE, check_often, names, save};
use crate::cluster::storage::Storage;
use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::{expect_fix, quoted};
use crate::support::machine::{Machine, until};
use crate::support::status::Status;

const LOST: &str = "backups-of-other-cluster";

fn status(machine: &Machine) -> Status {
    Status::parse(&machine.cli(&["status", "-o", "json"]).out)
}

#[test]
fn bucket_and_disk_of_a_follower_get_the_scheduled_backup() {
    let storage = Storage::new();
    let mut cluster = Cluster::with(1, ONCE, check_often);
    cluster.machines[0].wait_for(EventId::BackupWritten);
    let disk = cluster.dir().join("usb");
    check_often(cluster.add());
    let joining = cluster.machines[1].joining(&cluster.machines[0]);
    let follower = &mut cluster.machines[1];
    follower.configure(&format!(
        "{joining}{ONCE}{}backup-copies: 0\netcd-snapshot-dir: {}\n",
        storage.lines(),
        disk.display()
    ));

    follower.up();

    until("the bucket has a backup", || storage.names().len() == 1);
    until("the missing disk is reported", || status(follower).has("backup-failed"));
    fs::create_dir(&disk).unwrap();
    until("the report has ended", || !status(follower).has("backup-failed"));
    until("the upload has left no file", || names(&follower.db_dir().join("uploading")).is_empty());
    assert_eq!(names(&disk), names(&cluster.machines[0].db_dir().join("backups")));
}

#[test]
fn bucket_gets_backups_while_the_directory_fails() {
    let storage = Storage::new();
    let lines = format!("{ONCE}{}etcd-snapshot-dir: /dev/null/nas\n", storage.lines());
    let mut machine = Machine::configured("pi-1", &lines);
    check_often(&mut machine);
    machine.up();
    until("the scheduled backup is in the bucket", || storage.names().len() == 1);

    // The command is refused while the schedule retries.
    until("a requested backup is in the bucket", || {
        let (status, output) = machine.command(&["etcd-snapshot", "save"]);
        assert_eq!(status, 1, "{output}");
        storage.names().len() == 2
    });
    until("the directory is reported", || status(&machine).has("backup-failed"));
}

#[test]
fn new_cluster_keeps_offers_and_restores_the_backups_of_a_lost_one() {
    let password = "/registry/secrets/kube-system/pi-2.node-password.k3s";
    let storage = Storage::new();
    let file = format!("token: a-long-secret-text\n{}", storage.lines());
    let lost = Machine::configured("pi-1", &file).started();
    lost.put(password, "of the lost card");
    let older = save(&lost, &["--name=etcd-snapshot"]);
    lost.put("kept", "yes");
    let newest = save(&lost, &["--name=etcd-snapshot", "--snapshot-compress"]);
    drop(lost);
    assert_mentions(&Machine::configured("pi-1", &file).run(&["etcd-snapshot", "ls"]), &[&newest]);

    let mut cluster = Cluster::empty();
    for at in 0..3 {
        check_often(cluster.add());
        let start = match at {
            0 => "cluster-init: true".to_owned(),
            _ => format!("server: {}", cluster.machines[0].url()),
        };
        cluster.machines[at].configure(&format!("{start}\n{file}{OFTEN}"));
        cluster.machines[at].up();
    }
    cluster.settled(3);
    let second = &mut cluster.machines[1];
    until("the new cluster has backups", || 4 <= storage.names().len());
    second.command(&["etcd-snapshot", "prune", "--name=etcd-snapshot", "--snapshot-retention=1"]);
    let list = second.run(&["etcd-snapshot", "ls"]);
    let marked = list.lines().filter(|line| line.contains("another cluster"));
    assert_eq!(
        Vec::from_iter(marked.map(|line| line.split(' ').next().unwrap())),
        [&older, &newest]
    );
    expect_fix(&second.command(&["restore", "--yes", "latest"]).1, &[&newest]);

    until("the backups are offered", || status(second).has(LOST));
    let fix = status(second).condition(LOST).unwrap().remedy.clone();
    let command = quoted(&fix, "k3s-server restore").split(' ').skip(1);
    second.stop();
    second.run(&Vec::from_iter(command.chain(["--yes"])));
    second.up();

    for machine in &cluster.machines {
        until("the data is back", || machine.kv().value("kept").is_ok_and(|value| value == "yes"));
        until("the offer has ended", || !status(machine).has(LOST));
    }
    assert_eq!(cluster.machines[1].value(password), "");
}
