//! A server's identity does not depend on its address, and cannot be duplicated by copying its SD
//! card. These tests move servers, and copy, roll back or erase their data.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::cluster::ledger::Load;
use crate::support::cluster::{Cluster, members};
use crate::support::events::{Code, EventId, assert_logged, assert_mentions, find};
use crate::support::fixes::expect_fix;
use crate::support::lan::Lan;
use crate::support::machine::{CONFIGURATION, Machine, until};

/// Waits until every server lists exactly the current addresses of the machines.
fn wait_for_current_addresses(cluster: &Cluster) {
    let mut expected: Vec<(String, String, String)> = cluster
        .machines
        .iter()
        .map(|machine| (machine.name.clone(), machine.peer_url(), machine.client_url()))
        .collect();
    expected.sort();
    for machine in &cluster.machines {
        until(&format!("{} knows all new addresses", machine.name), || {
            // A server that is changing its address does not respond for a moment.
            let (status, output) = machine.etcdctl(&["member", "list", "-w", "json"]);
            let list: serde_json::Value = match serde_json::from_str(&output) {
                Ok(list) if status == 0 => list,
                Ok(_) | Err(_) => return false,
            };
            let mut listed: Vec<_> = list["members"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|member| {
                    let text = |value: &serde_json::Value| value.as_str().unwrap_or("").to_owned();
                    let urls = (&member["peerURLs"][0], &member["clientURLs"][0]);
                    (text(&member["name"]), text(urls.0), text(urls.1))
                })
                .collect();
            listed.sort();
            listed == expected
        });
    }
}

#[test]
fn cluster_follows_members_to_other_addresses() {
    let mut cluster = Cluster::of(3, "");
    let subnet = cluster.subnet();
    cluster.machines[0].put("before", "yes");
    // First one server moves, then two including the leader, then all three.
    for (round, moving) in [vec![2], vec![0, 1], vec![0, 1, 2]].into_iter().enumerate() {
        let round = u8::try_from(round).unwrap();
        let ids: Vec<u64> = cluster.machines.iter().map(Machine::id).collect();
        for at in &moving {
            cluster.machines[*at].stop();
        }
        for at in &moving {
            let number = 10 * (round + 1) + u8::try_from(*at).unwrap();
            cluster.machines[*at].move_to(subnet.address(number));
        }
        for at in &moving {
            // Without DNS, the operator must name another server only when all of them have moved.
            let other = cluster.machines[(at + 1) % 3].url();
            let hint = format!("server: {other}\n");
            let lines = if moving.len() == 3 { hint.as_str() } else { "" };
            cluster.machines[*at].configure(lines);
            cluster.machines[*at].start();
        }
        let began = Instant::now();
        for at in &moving {
            cluster.machines[*at].ready();
        }
        wait_for_current_addresses(&cluster);
        println!("{} moved: known everywhere after {:?}", moving.len(), began.elapsed());
        cluster.serves(&format!("after move {round}"));
        let now: Vec<u64> = cluster.machines.iter().map(Machine::id).collect();
        assert_eq!(ids, now, "the ids must not change with the addresses");
    }
    cluster.all_have("before", "yes");
}

#[test]
fn as_root_cluster_follows_members_from_ipv4_to_ipv6_one_by_one() {
    let lan = Lan::new(3);
    lan.add_ipv6();
    let mut cluster = Cluster::of_places(&lan, 3);
    cluster.machines[0].put("before", "yes");
    for at in 0..3 {
        let machine = &mut cluster.machines[at];
        machine.stop();
        machine.ipv6 = Some(Lan::ipv6(at));
        machine.configure("");
        machine.up();
        wait_for_current_addresses(&cluster);
        cluster.serves(&format!("{} of 3 on IPv6", at + 1));
    }
    cluster.all_have("before", "yes");
}

/// Returns a machine at another address with the same name and a copy of the original's data.
fn clone_machine(cluster: &Cluster, of: usize) -> Machine {
    let original = &cluster.machines[of];
    let dir = cluster.dir().join("copies");
    let mut copy = Machine::new(&dir, &original.name, cluster.subnet().address(77));
    let card = dir.join("card");
    original.image(&card);
    copy.insert(card);
    copy.configure("");
    copy
}

#[test]
fn copied_card_beside_its_original_is_refused_in_both_orders() {
    for original_first in [true, false] {
        let mut cluster = Cluster::of(3, "");
        let at = cluster.followers()[0];
        cluster.machines[at].stop();
        let mut copy = clone_machine(&cluster, at);
        let original = &mut cluster.machines[at];
        let (first, second) =
            if original_first { (original, &mut copy) } else { (&mut copy, original) };
        first.up();
        for attempt in 0..2 {
            let began = Instant::now();
            second.start();
            let (status, output) = second.ended();
            println!("attempt {attempt} refused after {:?}", began.elapsed());
            assert_eq!(status, CONFIGURATION, "{output}");
            assert_logged(&output, Code("duplicate-identity"));
            assert!(output.contains(&first.address.to_string()), "where it is: {output}");
            expect_fix(&output, &["`server`"]);
        }
        first.put("safe", "yes");
        assert_eq!(members(first).len(), 3);
        for machine in cluster.machines.iter().filter(|machine| machine.runs()) {
            assert_eq!(machine.value("safe"), "yes");
        }
    }
}

#[test]
fn renamed_copy_that_starts_first_is_refused_and_then_joins_as_a_new_server() {
    let mut cluster = Cluster::of(2, "");
    cluster.machines[1].stop();
    let mut copy = clone_machine(&cluster, 1);
    copy.set(&copy.joining(&cluster.machines[0]));
    for name in ["pi-1", "pi-9"] {
        copy.set(&format!("node-name: {name}\n"));
        let output = copy.refused();
        assert_logged(&output, Code("duplicate-identity"));
        expect_fix(&output, &["`k3s-server join`"]);
    }
    cluster.machines[1].up();
    copy.run(&["join", "--yes"]);
    copy.up();
    assert_eq!(members(&copy).len(), 3);
}

#[test]
fn rolled_back_server_is_quarantined_and_resynced() {
    let mut cluster = Cluster::of(3, "");
    for role in ["follower", "leader"] {
        let leader = cluster.leader();
        let at = if role == "leader" { leader } else { cluster.followers()[0] };
        cluster.machines[at].stop();
        let image = cluster.dir().join(format!("image-{role}"));
        cluster.machines[at].image(&image);
        cluster.machines[at].up();
        let load = Load::start(&cluster.machines);
        load.wait_for_writes(60);
        let ledger = load.stop();
        let old = cluster.machines[at].id();
        cluster.machines[at].kill();
        cluster.machines[at].insert(image);
        cluster.machines[at].configure("");
        let began = Instant::now();
        cluster.machines[at].up();
        println!("old image of a {role} back after {:?}", began.elapsed());
        let machine = &cluster.machines[at];
        let output = machine.printed();
        assert_logged(&output, EventId::Quarantined);
        assert_mentions(&machine.logged(EventId::SetAside).concat(), &["/quarantine-"]);
        let quarantined: Vec<PathBuf> = fs::read_dir(machine.db_dir())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("quarantine-"))
            .collect();
        assert_eq!(quarantined.len(), 1, "{quarantined:?}");
        assert!(quarantined[0].join("state.redb").exists());
        assert_ne!(machine.id(), old, "it comes back under a new id");
        cluster.settled(3);
        cluster.machines.iter().for_each(|machine| ledger.check(machine));
        cluster.serves(role);
    }
}

#[test]
fn erased_server_replaces_its_old_member() {
    let mut cluster = Cluster::of(3, "");
    let at = cluster.followers()[0];
    let through = cluster.leader();
    let lines = cluster.machines[at].joining(&cluster.machines[through]);
    let old = cluster.machines[at].id();
    cluster.machines[through].put("kept", "yes");
    // The name of a running server cannot be taken.
    let address = cluster.subnet().address(66);
    let mut same_name_machine =
        Machine::new(&cluster.dir().join("namesakes"), &cluster.machines[at].name, address);
    same_name_machine.configure(&lines);
    let output = same_name_machine.refused();
    assert_logged(&output, Code("name-taken"));

    cluster.machines[at].kill();
    fs::remove_dir_all(cluster.machines[at].db_dir()).unwrap();
    cluster.machines[at].configure(&lines);
    let ready = cluster.machines[at].up();
    cluster.settled(3);
    println!("an emptied card is back in {ready:?}");
    assert_ne!(cluster.machines[at].id(), old);
    let listed = members(cluster.any());
    assert!(listed.iter().all(|member| member["ID"] != old), "{listed:?}");
    cluster.all_have("kept", "yes");
    cluster.serves("full again");
}

#[test]
fn copy_of_a_dead_server_replaces_it_for_good() {
    let mut cluster = Cluster::of(3, "");
    let at = cluster.followers()[0];
    cluster.machines[at].stop();
    let mut copy = clone_machine(&cluster, at);
    cluster.machines[at].up();
    cluster.machines[at].put("newer than the copy", "yes");
    cluster.machines[at].kill();

    copy.up();
    cluster.settled(3);
    assert_eq!(copy.value("newer than the copy"), "yes");

    cluster.machines[at].start();
    let (status, output) = cluster.machines[at].ended();
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, Code("member-removed"));
    cluster.serves("with the copy");
    assert_eq!(copy.value("serves/pi-1"), "with the copy");
}

#[test]
fn as_root_running_servers_follow_their_hosts_to_other_addresses() {
    let mut lan = Lan::new(3);
    let mut cluster = Cluster::that_finds_addresses(&lan, 3);
    cluster.serves("where they began");
    let leader = cluster.leader();
    for at in [cluster.followers()[0], leader] {
        let began = Instant::now();
        lan.readdress(at, 2);
        cluster.machines[at].address = lan.address(at);
        wait_for_current_addresses(&cluster);
        println!("found at another address after {:?}", began.elapsed());
        cluster.serves("elsewhere");
    }
    assert_eq!(members(&cluster.machines[0]).len(), 3);

    // A flapping address is ignored, and the address that remains is adopted.
    let at = cluster.followers()[0];
    let moves = |cluster: &Cluster| {
        find(&cluster.machines[at].printed(), EventId::MembersChanged, &[" address="]).len()
    };
    let before = moves(&cluster);
    for host in [3, 4, 3, 4, 3, 4, 3, 4] {
        lan.readdress(at, host);
        // The flapping period, which is shorter than the time for which an address must be stable.
        std::thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(moves(&cluster), before, "an address that does not stay is not followed");
    cluster.machines[at].address = lan.address(at);
    wait_for_current_addresses(&cluster);
    assert_eq!(moves(&cluster), before + 1);
    cluster.serves("at last");
}

#[test]
fn two_rolled_back_servers_block_writes_until_a_reset() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let others = cluster.followers();
    let image = |at: usize| PathBuf::from(format!("image-{at}"));
    for at in others.iter().copied() {
        let to = cluster.dir().join(image(at));
        cluster.machines[at].stop();
        cluster.machines[at].image(&to);
        cluster.machines[at].up();
    }
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(60);
    let ledger = load.stop();
    // The server that keeps its data has every acknowledged write.
    let stays = leader;
    ledger.check(&cluster.machines[stays]);
    for at in others.iter().copied() {
        cluster.machines[at].kill();
    }
    for at in others.iter().copied() {
        let card = cluster.dir().join(image(at));
        cluster.machines[at].insert(card);
        cluster.machines[at].configure("");
        cluster.machines[at].start();
    }
    let names: Vec<String> = others.iter().map(|at| cluster.machines[*at].name.clone()).collect();
    for at in [stays, others[0], others[1]] {
        cluster.machines[at].wait_for_with(EventId::MajorityForgot, &["--cluster-reset"]);
    }
    assert_mentions(
        &cluster.machines[stays].wait_for(EventId::MajorityForgot),
        &[&names[0], &names[1]],
    );
    let (status, output) =
        cluster.machines[stays].etcdctl(&["put", "a", "b", "--command-timeout=3s"]);
    assert_ne!(status, 0, "written without a majority: {output}");

    let survivor = &mut cluster.machines[stays];
    survivor.stop();
    survivor.start_with(&["--cluster-reset"]);
    let (status, output) = survivor.ended();
    assert_eq!(status, 0, "{output}");
    survivor.up();
    for at in others {
        cluster.machines[at].ready();
    }
    cluster.settled(3);
    cluster.machines.iter().for_each(|machine| ledger.check(machine));
    cluster.serves("three again");
}

#[test]
fn old_image_rejoins_repeatedly_unless_its_successor_was_removed() {
    let mut cluster = Cluster::of(3, "");
    let (leader, at) = (cluster.leader(), cluster.followers()[0]);
    let image = cluster.dir().join("image");
    cluster.machines[at].stop();
    cluster.machines[at].image(&image);
    cluster.machines[at].up();
    let put_back = |machine: &Machine| {
        fs::remove_dir_all(machine.db_dir()).unwrap();
        crate::support::machine::copy_dir(&image, machine.db_dir());
    };
    for round in ["first", "second", "third"] {
        cluster.machines[leader].put("round", round);
        let before = cluster.machines[at].id();
        cluster.machines[at].kill();
        put_back(&cluster.machines[at]);
        cluster.machines[at].up();
        cluster.settled(3);
        assert!(members(&cluster.machines[leader]).iter().all(|member| member["ID"] != before));
        cluster.all_have("round", round);
        let status = cluster.machines[at].cli(&["status", "-o", "json"]).json();
        assert_eq!(status["server"].get("last_error"), Some(&serde_json::Value::Null), "{status}");
    }
    cluster.machines[at].kill();
    cluster.machines[leader].run(&["member", "remove", &cluster.machines[at].name, "--yes"]);
    put_back(&cluster.machines[at]);
    let output = cluster.machines[at].refused();
    assert_logged(&output, Code("member-removed"));
}
