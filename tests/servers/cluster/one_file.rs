//! Tests of clusters whose servers all have the same file, with `cluster-servers`.

use std::fs;

use super::joining::assert_untouched;
use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, assert_mentions};
use crate::support::fixes::quoted;
use crate::support::machine::{Machine, until};
use crate::support::status::Status;

const WAITING: Code = Code("waiting-to-join");

fn list(machines: &[Machine]) -> String {
    let addresses: Vec<_> = machines.iter().map(|machine| machine.address.to_string()).collect();
    format!("cluster-servers: [{}]\n", addresses.join(", "))
}

/// Returns stopped machines whose file lists the first `listed` of them.
fn configured(count: usize, listed: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    for _ in 0..count {
        cluster.add();
    }
    let file = format!("token: a-long-secret-text\n{}", list(&cluster.machines[..listed]));
    cluster.machines.iter().for_each(|machine| machine.configure(&file));
    cluster
}

fn start_all(cluster: &mut Cluster) {
    cluster.machines.iter_mut().filter(|machine| !machine.runs()).for_each(Machine::start);
    for machine in &mut cluster.machines {
        machine.ready();
    }
    cluster.settled(cluster.machines.len());
}

fn replace_card(machine: &mut Machine) {
    machine.kill();
    fs::remove_dir_all(machine.db_dir()).unwrap();
}

#[test]
fn cluster_forms_with_the_last_listed_server_and_takes_a_new_first_card() {
    let mut cluster = configured(4, 3);
    let last = cluster.machines[1].address.to_string();
    for at in [3, 0, 2] {
        cluster.machines[at].start();
        cluster.machines[at].wait_for_with(WAITING, &[&last]);
        assert_untouched(cluster.machines[at].db_dir());
    }
    start_all(&mut cluster);
    cluster.serves("first day");
    cluster.machines[0].put("kept", "yes");

    replace_card(&mut cluster.machines[0]);
    // This line is left over from a file without the list.
    cluster.machines[0].set("cluster-init: true\n");
    cluster.machines[0].run(&["check"]);
    start_all(&mut cluster);

    cluster.all_have("kept", "yes");
}

#[test]
fn two_new_cards_wait_for_the_old_server_and_join_after_its_reset() {
    let mut cluster = configured(3, 3);
    start_all(&mut cluster);
    cluster.machines[2].put("kept", "yes");
    let [first, second, old] = &mut cluster.machines[..] else { unreachable!("three machines") };
    old.stop();
    replace_card(first);
    replace_card(second);
    for new in [first, second] {
        new.start();
        new.wait_for_with(WAITING, &[&old.address.to_string()]);
    }

    old.start();
    old.wait_for(EventId::MajorityForgot);
    old.stop();
    old.run(&["server", "--cluster-reset"]);
    start_all(&mut cluster);

    cluster.all_have("kept", "yes");
}

#[test]
fn data_of_k3s_prevents_a_new_cluster_until_the_operator_decides() {
    let mut cluster = configured(2, 2);
    let [first, second] = &mut cluster.machines[..] else { unreachable!("two machines") };
    let database = second.dir.join("k3s/server/db");
    fs::create_dir_all(&database).unwrap();
    let sqlite = rusqlite::Connection::open(database.join("state.db")).unwrap();
    sqlite.execute_batch("CREATE TABLE kine (id); INSERT INTO kine VALUES (1)").unwrap();
    second.set(&format!("data-dir: {}/k3s\n", second.dir.display()));
    second.start();
    first.start();

    let message = first.wait_for_with(WAITING, &["pi-2", "state.db"]);

    assert_untouched(first.db_dir());
    second.stop();
    second.set(&format!("{}\n", quoted(&message, "cluster-init-empty")));
    start_all(&mut cluster);
}

#[test]
fn existing_cluster_changes_to_the_list_and_prints_its_shared_settings() {
    const PATH: &str = "default-local-storage-path";
    let mut cluster = Cluster::of(2, "");
    let file = format!("token: {}\n{}", cluster.machines[0].token(), list(&cluster.machines));
    let shared = format!("{PATH}: /mnt/ssd\nauto-upgrade: Sun 03:00\nnode-label: [a=b]\n");
    let differences = |machine: &Machine| {
        let status = Status::parse(&machine.command(&["status", "-o", "json"]).1);
        status.condition("settings-differ").map(|it| it.sentence.clone())
    };
    for (machine, more) in cluster.machines.iter_mut().zip([&*shared, ""]) {
        machine.stop();
        machine.configure(&format!("{file}{more}"));
        machine.up();
    }
    let [first, second] = &mut cluster.machines[..] else { unreachable!("two machines") };
    until("both differences are named", || {
        differences(first).is_some_and(|it| it.contains(PATH) && it.contains("auto-upgrade"))
    });

    let printed = first.run(&["config", "new-board"]);

    assert_mentions(&printed, &["cluster-servers: [", "/mnt/ssd", "Sun 03:00", "node-label"]);
    assert!(!printed.contains("a=b") && !printed.contains("K10"), "{printed}");
    second.stop();
    second.configure(&printed);
    second.up();
    until("the warning ends", || differences(first).is_none());
}

#[test]
fn card_of_another_cluster_is_named_and_no_new_card_chooses_between_them() {
    let mut cluster = configured(3, 3);
    let all = list(&cluster.machines);
    for machine in &mut cluster.machines[..2] {
        machine.set(&list(std::slice::from_ref(machine)));
        machine.up();
        machine.stop();
        machine.set(&all);
        machine.up();
    }
    let [first, second, new] = &mut cluster.machines[..] else { unreachable!("three machines") };
    first.put("kept", "yes");
    new.start();
    new.wait_for_with(WAITING, &["k3s-server join"]);
    second.wait_for_with(EventId::LoneCluster, &["k3s-server join"]);

    second.run(&["join", "--yes"]);
    second.stop();
    start_all(&mut cluster);

    cluster.all_have("kept", "yes");
}

#[test]
fn mistyped_or_empty_list_bootstraps_nothing() {
    for lines in
        ["cluster-server: [a, b]", "cluster_servers: a", "cluster-servers: []", "cluster-servers:"]
    {
        let mut machine =
            Machine::configured("pi-1", &format!("token: a-long-secret-text\n{lines}"));
        assert_mentions(&machine.refused(), &["cluster-servers"]);
        assert_untouched(machine.db_dir());
    }
}

#[test]
fn card_with_a_published_token_joins_and_restores_but_does_not_bootstrap() {
    const PUBLISHED: &str = "token: the-token-of-the-cluster\n";
    let mut cluster = configured(2, 1);
    let [first, second] = &mut cluster.machines[..] else { unreachable!("two machines") };
    let make_card = |it: &Machine| fs::write(it.config().with_file_name(".adopted"), "").unwrap();
    first.set(PUBLISHED);
    first.up();
    assert_mentions(&first.log(), &["token rotate"]);
    first.put("kept", "yes");
    first.run(&["etcd-snapshot", "save"]);
    let backup = first.config().with_file_name("backup");
    let saved = fs::read_dir(first.db_dir().join(k3s_server_base::layout::BACKUPS)).unwrap();
    let saved = saved.map(|entry| entry.unwrap().path()).find(|path| path.is_file());
    fs::copy(saved.unwrap(), &backup).unwrap();

    replace_card(first);
    second.configure(&format!("{PUBLISHED}cluster-init: true\n"));
    for machine in [&mut *first, &mut *second] {
        make_card(machine);
        machine.start();
        machine.wait_for_with(WAITING, &["example"]);
        assert_untouched(machine.db_dir());
        machine.stop();
    }

    first.run(&["restore", "--yes", backup.to_str().unwrap()]);
    second.configure(&format!("{PUBLISHED}{}", list(std::slice::from_ref(first))));
    start_all(&mut cluster);
    assert_eq!(cluster.machines[1].value("kept"), "yes");
}
