//! Tests of disks that another program fills, and of power cuts while they are full.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::events::Code;
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;
use crate::support::require;

/// A small tmpfs that simulates an SD card.
struct Card(PathBuf);

impl Card {
    /// Moves a machine's data onto a new tmpfs.
    fn of(machine: &mut Machine) -> Self {
        require::root();
        let at = machine.dir.join("card");
        fs::create_dir(&at).unwrap();
        let mounted = CommandResult::of(
            Command::new("mount").args(["-t", "tmpfs", "-o", "size=140m", "card"]).arg(&at),
        );
        assert_eq!(mounted.status, 0, "{}", mounted.output());
        let card = Self(at);
        machine.stop();
        machine.image(&card.db());
        machine.insert(card.db());
        machine.configure("");
        machine.up();
        card
    }

    fn db(&self) -> PathBuf {
        self.0.join("db")
    }

    /// Fills the file system to its last block.
    fn fill(&self) {
        let path = self.0.join("other");
        let mut file = fs::File::options().create(true).append(true).open(path).unwrap();
        let chunk = vec![0; 1 << 20];
        while file.write_all(&chunk).is_ok() {}
    }

    fn free(&self) {
        fs::remove_file(self.0.join("other")).unwrap();
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

fn wait_for_a_write(machine: &Machine) {
    until("writes go on", || machine.etcdctl(&["put", "room", "again"]).0 == 0);
}

fn alarms(machine: &Machine) -> usize {
    machine.ctl(&["alarm", "list"]).matches("NOSPACE").count()
}

#[test]
fn as_root_nospace_alarms_end_when_space_was_freed_during_a_power_cut() {
    let mut cluster = Cluster::of(3, "");
    let cards: Vec<Card> = cluster.machines.iter_mut().map(Card::of).collect();
    for returning in [3, 2] {
        cards.iter().for_each(Card::fill);
        until("three alarms", || alarms(&cluster.machines[0]) == 3);
        cluster.machines.iter_mut().for_each(Machine::kill);
        cards.iter().for_each(Card::free);

        cluster.machines[..returning].iter_mut().for_each(Machine::start);

        for machine in &mut cluster.machines[..returning] {
            machine.ready();
        }
        wait_for_a_write(&cluster.machines[0]);
        assert_eq!(alarms(&cluster.machines[0]), 0);
    }
}

#[test]
fn as_root_server_restarts_on_a_completely_full_disk() {
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    let card = Card::of(machine);
    machine.put("kept", "yes");
    let exists = |name: &str| Path::exists(&card.db().join(name));
    until("a spare block", || exists("node.json.spare"));
    for _ in 0..3 {
        card.fill();
        until("the ballast is released", || !exists("ballast"));
        machine.kill();
        card.fill();

        machine.up();

        assert_eq!(machine.value("kept"), "yes");
    }
    machine.wait_for(Code("writes-refused"));
    let last_error =
        || machine.cli(&["status", "-o", "json"]).json()["server"]["last_error"].take();
    assert!(last_error().is_string());

    card.free();

    wait_for_a_write(machine);
    until("no last error", || last_error().is_null());
}
