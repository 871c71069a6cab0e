//! `status` and the status page show the backups that the operator needs after servers have died.

use std::fs;

use serde_json::{Value, json};

use super::conditions::shows;
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, until};

fn status(machine: &Machine) -> Value {
    machine.cli(&["status", "-o", "json"]).json()
}

/// Returns the names of a server's own backups, newest first.
fn own_backups(machine: &Machine) -> Vec<String> {
    let status = status(machine);
    let files = status["own_backups"]["files"].as_array().into_iter().flatten();
    files.map(|file| file["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn server_that_starts_alone_shows_its_own_backups() {
    let mut cluster = Cluster::of(3, "");
    for _ in 0..8 {
        cluster.machines[0].run(&["etcd-snapshot", "save"]);
    }
    let names = own_backups(&cluster.machines[0]);
    assert_eq!(names.len(), 8);
    let texts: Vec<&str> = names.iter().map(String::as_str).collect();

    cluster.machines.iter_mut().for_each(Machine::kill);
    let machine = &mut cluster.machines[0];
    assert_eq!(own_backups(machine), names, "while the server is stopped");
    machine.start();

    shows(machine, "/", &[&format!("File{}", names[0]), "no-quorum"]);
    let page = shows(machine, "/", &texts);
    assert!(!page.contains("meeting") && !page.contains("began"), "{page}");
    assert_mentions(&machine.command(&["status"]).1, &texts);
}

#[test]
fn newest_backup_stays_known_when_its_only_holder_dies() {
    let mut cluster = Cluster::of(3, "backup-copies: 0\n");
    let [first, _, third] = &mut cluster.machines[..] else { unreachable!() };
    third.run(&["etcd-snapshot", "save"]);
    let name = own_backups(third).remove(0);
    until("pi-1 knows the backup", || status(first)["cluster"]["backup"]["name"] == name);

    third.kill();

    until("pi-3 is away", || status(first)["cluster"]["backup"]["servers_away"] == json!(["pi-3"]));
    assert_eq!(status(first)["cluster"]["backup"]["servers"], json!([]));
    assert_mentions(&first.run(&["status"]), &["pi-3 (away)"]);
    assert_mentions(&first.run(&["status", "--details"]), &[&name, "(away)"]);
    shows(first, "/", &[&name, "pi-3 (away)"]);
}

#[test]
fn own_backups_on_the_page_follow_a_save_and_a_deletion_without_a_schedule() {
    let server = Machine::configured("pi-1", "etcd-disable-snapshots: true\n").started();
    shows(&server, "/", &["class=\"own\""]);
    server.run(&["etcd-snapshot", "save", "--name", "older"]);
    server.run(&["etcd-snapshot", "save", "--name", "newer"]);
    shows(&server, "/", &["older-pi-1-", "newer-pi-1-"]);
    let older = own_backups(&server).remove(1);

    server.run(&["etcd-snapshot", "delete", &older]);

    let page = shows(&server, "/", &["newer-pi-1-"]);
    assert!(!page.contains(&older), "{page}");
}

/// Waits until the page and `status` of each machine call this backup the newest.
fn all_show_newest<'a>(machines: impl IntoIterator<Item = &'a Machine>, name: &str) {
    for machine in machines {
        shows(machine, "/", &[&format!("File{name}")]);
        until(&format!("{} reports {name}", machine.name), || {
            let status = status(machine);
            [&status["cluster"], &status["server"]].iter().all(|it| it["backup"]["name"] == name)
        });
    }
}

/// Makes a backup of this series, and returns its name.
fn save(machine: &Machine, series: &str) -> String {
    machine.run(&["etcd-snapshot", "save", "--name", series]);
    own_backups(machine).remove(0)
}

#[test]
fn previous_backup_is_the_newest_on_every_server_after_a_deletion() {
    let cluster = Cluster::of(2, "");
    let [first, second] = &cluster.machines[..] else { unreachable!() };
    let names = ["oldest", "middle", "newest"].map(|series| save(second, series));
    all_show_newest([first, second], &names[2]);

    first.run(&["etcd-snapshot", "delete", &names[2]]);
    all_show_newest([first, second], &names[1]);

    // Only the page of pi-1 is read first, because `status` on pi-2 would list the directory.
    fs::remove_file(second.db_dir().join("backups").join(&names[1])).unwrap();
    all_show_newest([first, second], &names[0]);
}

#[test]
fn restarted_server_knows_the_newest_backup_without_a_schedule_and_without_its_holder() {
    let mut cluster = Cluster::of(3, "etcd-disable-snapshots: true\n");
    let [first, second, holder] = &mut cluster.machines[..] else { unreachable!() };
    let name = save(holder, "only");

    holder.stop();
    holder.up();
    all_show_newest([&*holder, first, second], &name);

    holder.kill();
    shows(second, "/", &["pi-3 (away)"]);
    first.stop();
    first.up();
    all_show_newest([&*first], &name);
    shows(first, "/", &["pi-3 (away)"]);
}
