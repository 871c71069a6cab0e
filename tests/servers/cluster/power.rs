//! Tests of power cuts that coincide with something else: a change of flags, a slow router, a
//! damaged or full SD card, or a board that was off. The cluster must recover by itself in any
//! start order, or log a fix that works.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::healing::damage;
use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId};
use crate::support::fixes::quoted;
use crate::support::lan::Lan;
use crate::support::machine::{Machine, until};
use crate::support::require;

/// Restarts the servers, so that each has a durable checkpoint as it would after half an hour.
fn checkpoints(cluster: &mut Cluster, which: &[usize]) {
    for at in which {
        cluster.machines[*at].stop();
        cluster.machines[*at].up();
    }
}

fn power_cut(cluster: &mut Cluster) {
    cluster.machines.iter_mut().filter(|machine| machine.runs()).for_each(Machine::kill);
}

#[test]
fn as_root_servers_that_boot_before_dhcp_recover() {
    let mut lan = Lan::new(3);
    let mut cluster = Cluster::that_finds_addresses(&lan, 3);
    cluster.serves("before");
    // Addresses arrive late for all servers, then new ones for two servers, then a new one for one
    // server.
    for (late, host) in [(vec![0, 1, 2], 1), (vec![0, 1], 2), (vec![2], 3)] {
        power_cut(&mut cluster);
        late.iter().for_each(|at| lan.take_address(*at));
        cluster.machines.iter_mut().for_each(Machine::start);
        cluster.machines[late[0]].wait_for(Code("waiting-for-majority"));
        for at in &late {
            lan.readdress(*at, host);
            cluster.machines[*at].address = lan.address(*at);
        }
        let ready: Vec<_> = cluster.machines.iter_mut().map(Machine::ready).collect();
        println!("{late:?} late: ready after {ready:?}");
        cluster.serves(&format!("late {late:?}"));
    }
}

const BEFORE: &str = "";
const AFTER: &str = "disable: [traefik, servicelb]\n";

/// When the power fails, the new value is in no, some or all configuration files, and one board may
/// have been off during the change.
#[test]
fn servers_start_after_a_power_cut_during_a_flag_change() {
    for (round, (files, off)) in [
        ([BEFORE, BEFORE, BEFORE], None),
        ([AFTER, BEFORE, BEFORE], None),
        ([AFTER, AFTER, AFTER], None),
        ([AFTER, AFTER, BEFORE], Some(2)),
        ([BEFORE, AFTER, AFTER], Some(1)),
    ]
    .into_iter()
    .enumerate()
    {
        let mut cluster = Cluster::of(3, "");
        checkpoints(&mut cluster, &[0, 1, 2]);
        if let Some(off) = off {
            cluster.machines[off].stop();
        }
        cluster.machines[0].run(&["flags", "set", "disable", "traefik,servicelb"]);
        for (machine, lines) in cluster.machines.iter().zip(files) {
            machine.configure(lines);
        }
        power_cut(&mut cluster);
        let order = [[0, 1, 2], [2, 1, 0], [1, 2, 0]][round % 3];
        order.iter().for_each(|at| cluster.machines[*at].start());
        for (machine, lines) in cluster.machines.iter_mut().zip(files) {
            machine.ready();
            if lines == BEFORE {
                machine.wait_for(EventId::FlagsOutdated);
            }
        }
        cluster.serves("after the cut");
    }
}

/// The server must get the current flags from the other servers' new addresses.
#[test]
fn server_that_was_off_gets_a_changed_flag_from_moved_servers() {
    let mut cluster = Cluster::of(3, "");
    let subnet = cluster.subnet();
    cluster.machines[2].stop();
    cluster.machines[0].run(&["flags", "set", "disable", "traefik,servicelb"]);
    for at in [0, 1] {
        cluster.machines[at].stop();
        cluster.machines[at].move_to(subnet.address(11 + u8::try_from(at).unwrap()));
        let server = cluster.machines[0].url();
        cluster.machines[at].configure(&format!("{AFTER}server: {server}\n"));
    }
    for at in [0, 1] {
        cluster.machines[at].start();
    }
    for at in [0, 1] {
        cluster.machines[at].ready();
    }
    cluster.machines[2].configure(AFTER);
    cluster.machines[2].up();
    cluster.serves("all three");
}

/// The router gives each board an address that another board had: both rotations, and one swap.
#[test]
fn boards_whose_addresses_were_rotated_find_each_other_without_names() {
    let mut cluster = Cluster::of(3, "");
    let first: Vec<_> = cluster.machines.iter().map(|machine| machine.address).collect();
    for places in [[1, 2, 0], [2, 0, 1], [1, 0, 2]] {
        power_cut(&mut cluster);
        for (machine, place) in cluster.machines.iter_mut().zip(places) {
            machine.move_to(first[place]);
            machine.configure("");
            machine.start();
        }
        let ready: Vec<_> = cluster.machines.iter_mut().map(Machine::ready).collect();
        println!("{places:?}: ready after {ready:?}");
        cluster.serves(&format!("{places:?}"));
    }
}

/// No server can find the others by itself, so the log must name the line to add.
#[test]
fn servers_that_all_moved_reconnect_by_the_logged_fix() {
    let mut cluster = Cluster::of(3, "");
    let subnet = cluster.subnet();
    power_cut(&mut cluster);
    for (machine, host) in cluster.machines.iter_mut().zip(21..) {
        machine.move_to(subnet.address(host));
        machine.configure("server: https://127.0.0.1:6443\n");
        machine.start();
    }
    let address = cluster.machines[0].address.to_string();
    let mut advice = String::new();
    for machine in &mut cluster.machines {
        advice = machine.wait_for_with(EventId::LeaderLost, &["server: https://ADDRESS"]);
    }
    for at in [1, 2] {
        cluster.machines[at].kill();
        let line = quoted(&advice, "server: https://").replace("ADDRESS", &address);
        cluster.machines[at].configure(&line);
        cluster.machines[at].start();
    }
    cluster.machines.iter_mut().for_each(|machine| {
        machine.ready();
    });
    cluster.serves("found");
}

/// A read finds the damage, as K3s' first list would. The test covers the newest and the first
/// server.
#[test]
fn damage_found_by_a_read_is_resynced() {
    let mut cluster = Cluster::of(3, "");
    let value = "x".repeat(20_000);
    for number in 0..40 {
        cluster.machines[0].put(&format!("k/{number}"), &value);
    }
    for at in [2, 0] {
        checkpoints(&mut cluster, &[at]);
        cluster.machines[at].kill();
        let old = cluster.machines[at].id();
        damage(&cluster, at);
        cluster.machines[at].start();
        let machine = &mut cluster.machines[at];
        until("a whole read", || {
            let (status, output) = machine.etcdctl(&["get", "k/", "--prefix", "--keys-only"]);
            if machine.has_ended() {
                machine.start();
            }
            status == 0 && output.matches("k/").count() == 40
        });
        until("the resync", || cluster.machines[at].id() != old);
        cluster.settled(3);
        cluster.machines[at].ready();
        cluster.serves("whole again");
    }
}

/// A small tmpfs that simulates an SD card.
struct SmallCard(PathBuf);

impl SmallCard {
    fn mount(at: &Path) -> Self {
        require::root();
        fs::create_dir_all(at).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=260m", "card"]).arg(at);
        let output = mount.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        Self(at.to_owned())
    }

    fn fill(&self) {
        let whole = vec![0; 1 << 20];
        let mut file = fs::File::create(self.0.join("filler")).unwrap();
        while std::io::Write::write_all(&mut file, &whole).is_ok() {}
    }

    fn free(&self) {
        fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallCard {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

#[test]
fn as_root_one_full_disk_does_not_stop_writes() {
    let mut cluster = Cluster::of(3, "");
    let card = SmallCard::mount(&cluster.dir().join("small"));
    let at = cluster.followers()[0];
    let other = cluster.leader();
    cluster.machines[at].stop();
    let db = card.0.join("db");
    cluster.machines[at].image(&db);
    cluster.machines[at].insert(db);
    cluster.machines[at].real_timings = true;
    cluster.machines[at].configure("");
    cluster.machines[at].up();
    for restarted in [false, true] {
        card.fill();
        cluster.machines[at].wait_for(Code("writes-continue"));
        cluster.machines[other].put("while full", &restarted.to_string());
        cluster.machines[at].put("through the full one", &restarted.to_string());
        if restarted {
            cluster.machines[at].kill();
            card.free();
            cluster.machines[at].up();
        } else {
            card.free();
        }
        cluster.serves("room again");
    }
    // One full card of three must not leave an alarm behind.
    let alarms = cluster.machines[other].ctl(&["alarm", "list"]);
    assert_eq!(alarms.trim(), "", "an alarm remains");
}
