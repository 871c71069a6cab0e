//! Tests of servers that recover without an operator: learners that the leader removed, and servers
//! with a damaged state file.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use k3s_server::limits;
use k3s_server::mvcc::backend::map::{Map, Root};
use k3s_server::mvcc::backend::space::{
    BLOCK_BYTES, BlockLocation, ZONE_BYTES, sector_offset, sectors_of,
};
use k3s_server::testkit::Random;

use crate::cluster::ledger::Load;
use crate::support::cluster::{Cluster, members};
use crate::support::events::{Code, EventId, assert_logged};
use crate::support::fixes::{quoted, word_with};
use crate::support::machine::{CONFIGURATION, Machine, until};

/// A variable that makes the leader remove a stalled learner after four seconds.
const SHORT_LEARNER_TIMEOUT: (&str, &str) = ("K3S_SERVER_TEST_LEARNER_SILENT", "4");

/// Variables that make a server scrub its disk continuously.
const SCRUB_OFTEN: [(&str, &str); 2] =
    [("K3S_SERVER_TEST_SCRUB", "3"), ("K3S_SERVER_TEST_REFILL_RETRY", "2")];

fn is_listed(cluster: &Cluster, at: usize, learner: bool) -> bool {
    let name = &cluster.machines[at].name;
    let listed = members(&cluster.machines[0]);
    listed.iter().any(|member| {
        member["name"] == name.as_str() && member["isLearner"].as_bool().unwrap_or(false) == learner
    })
}

/// Adds a machine and pauses it while it is a learner. That state lasts about a second, so a
/// machine that was promoted too early is removed, and the next one is tried.
fn paused_learner(cluster: &mut Cluster) -> usize {
    for _ in 0..10 {
        let at = cluster.machines.len();
        cluster.add();
        let lines = cluster.machines[at].joining(&cluster.machines[0]);
        let machine = &mut cluster.machines[at];
        machine.configure(&lines);
        machine.start();
        machine.wait_for(EventId::Admitted);
        machine.pause();
        // The list must be read now: if the paused machine were a voter, the quorum would be lost.
        if is_listed(cluster, at, true) {
            return at;
        }
        println!("{} had its vote already", cluster.machines[at].name);
        cluster.machines[at].resume();
        cluster.machines[at].ready();
        let id = format!("{:x}", cluster.machines[at].id());
        cluster.machines[0].ctl(&["member", "remove", &id]);
        assert_eq!(cluster.machines[at].ended().0, CONFIGURATION);
    }
    panic!("no learner could be stopped in time");
}

#[test]
fn stalled_learner_rejoins_unless_an_operator_removed_it() {
    let mut cluster = Cluster::empty();
    let first = cluster.add();
    first.environment.push(SHORT_LEARNER_TIMEOUT);
    first.configure("cluster-init: true\n");
    first.up();
    first.put("kept", "yes");

    for killed in [false, true] {
        let at = paused_learner(&mut cluster);
        let old = cluster.machines[at].id();
        if killed {
            cluster.machines[at].kill();
        }
        let name = cluster.machines[at].name.clone();
        cluster.machines[0].wait_for_with(EventId::LearnerGivenUp, &[&format!("peer={name}")]);
        let machine = &mut cluster.machines[at];
        if killed {
            machine.start();
        } else {
            machine.resume();
        }
        machine.wait_for(EventId::LearnerGivenUp);
        let ready = machine.ready();
        println!("back {ready:?} after it could (killed: {killed})");
        assert_ne!(cluster.machines[at].id(), old, "under a new id");
        assert!(cluster.machines[at].db_dir().join("given-up").is_dir());
        until("its vote", || is_listed(&cluster, at, false));
        assert_eq!(cluster.machines[at].value("kept"), "yes");
    }

    let at = paused_learner(&mut cluster);
    let id = format!("{:x}", cluster.machines[at].id());
    cluster.machines[0].ctl(&["member", "remove", &id]);
    cluster.machines[at].resume();
    let (status, output) = cluster.machines[at].ended();
    assert_eq!(status, CONFIGURATION, "{output}");
    assert_logged(&output, Code("member-removed"));
    let output = cluster.machines[at].refused();
    assert_logged(&output, Code("member-removed"));
}

/// Flips a bit in a block of the state file that is in use.
pub fn damage(cluster: &Cluster, at: usize) {
    let path = cluster.machines[at].db_dir().join("state.redb");
    let blocks = blocks_in_use(&fs::read(&path).unwrap());
    flip_bit(&path, blocks[blocks.len() / 2]);
}

fn flip_bit(path: &Path, block: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, block + 99).unwrap();
    file.write_all_at(&[byte[0] ^ 8], block + 99).unwrap();
}

/// Returns the offsets of the blocks that a state file uses.
fn blocks_in_use(state: &[u8]) -> Vec<u64> {
    let part = |offset: u64, len: usize| {
        let begin = usize::try_from(offset).unwrap();
        &state[begin..begin + len]
    };
    let roots =
        Root::OFFSETS.into_iter().filter_map(|offset| Root::decode(part(offset, BLOCK_BYTES)));
    let root = roots.max_by_key(|root| root.number).unwrap();
    let zone = |zone: &u32| part(sector_offset(sectors_of(*zone).start), ZONE_BYTES);
    let map: Vec<u8> = root.zones[0].iter().flat_map(zone).copied().collect();
    let places = Map::decode(&map, root.id).unwrap().places;
    let used = places.iter().filter(|place| **place != BlockLocation::NONE);
    used.map(|place| place.offset()).collect()
}

fn restart_with_scrubbing(cluster: &mut Cluster, at: usize) {
    cluster.machines[at].stop();
    cluster.machines[at].environment.extend(SCRUB_OFTEN);
    cluster.machines[at].up();
    cluster.settled(3);
}

/// Returns a single server with a backup, after a read of a damaged block has stopped it.
///
/// The blocks are intact again, because a debug build of redb reads the whole file when it opens
/// it. Only the server's own record therefore tells of the damage.
fn stopped_by_damage() -> Cluster {
    let mut cluster = Cluster::of(1, "");
    let server = &mut cluster.machines[0];
    server.run(&["etcd-snapshot", "save"]);
    // The data is larger than the cache, so a backup must read from the file.
    let random = &mut Random::new(1);
    let value: String = (0..60_000).map(|_| format!("{:016x}", random.next_u64())).collect();
    for number in 0..=limits::STATE_CACHE_BYTES_MAX / value.len() + 4 {
        server.put(&format!("k/{number}"), &value);
    }
    server.stop();
    let path = server.db_dir().join("state.redb");
    let blocks = blocks_in_use(&fs::read(&path).unwrap());
    let flip_bits = || blocks.iter().step_by(50).for_each(|block| flip_bit(&path, *block));
    server.up();

    flip_bits();
    assert_ne!(server.command(&["etcd-snapshot", "save"]).0, 0);
    assert_logged(&server.ended().1, EventId::StateDamaged);
    flip_bits();

    cluster
}

#[test]
fn single_server_remembers_damage_until_the_printed_restore() {
    let mut cluster = stopped_by_damage();
    let server = &mut cluster.machines[0];
    server.up();
    server.wait_until("reports its card", |it| it.cli_status().has("card-damaged"));

    let fix = server.cli_status().condition("card-damaged").unwrap().remedy.clone();
    let run = |server: &Machine, command: &str| {
        server.run(&command.split(' ').skip(1).collect::<Vec<_>>())
    };
    let list = run(server, quoted(&fix, "k3s-server etcd-snapshot"));
    let restore =
        quoted(&fix, "k3s-server restore").replace("BACKUP", word_with(&list, "on-demand"));
    // Under systemd, the command stops and starts the server by itself.
    server.stop();
    run(server, &format!("{restore} --yes"));

    server.up();
    server.run(&["etcd-snapshot", "save"]);
    assert!(!server.cli_status().has("card-damaged"));
}

#[test]
fn error_that_has_passed_is_forgotten_after_a_scrub() {
    let mut cluster = stopped_by_damage();
    let server = &mut cluster.machines[0];
    server.up();
    server.wait_until("reports its card", |it| it.cli_status().has("card-damaged"));
    server.stop();
    server.environment.extend(SCRUB_OFTEN);
    server.up();
    server.wait_for(EventId::ScrubCompleted);
    server.wait_until("reports nothing", |it| !it.cli_status().has("card-damaged"));
}

#[test]
fn damage_found_by_a_scrub_is_resynced_only_once() {
    let mut cluster = Cluster::of(3, "");
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(300);
    drop(load.stop());
    cluster.machines[0].put("kept", "yes");
    let mut used = Vec::new();
    for role in ["follower", "leader"] {
        let at = cluster.followers().into_iter().find(|at| !used.contains(at)).unwrap();
        used.push(at);
        restart_with_scrubbing(&mut cluster, at);
        if role == "leader" {
            let id = format!("{:x}", cluster.machines[at].id());
            let leader = cluster.leader();
            cluster.machines[leader].ctl(&["move-leader", &id]);
            assert_eq!(cluster.leader(), at);
        }
        let old = cluster.machines[at].id();
        let others = cluster.followers_without(at);
        let load = Load::start(others.iter().map(|at| &cluster.machines[*at]));
        damage(&cluster, at);
        cluster.machines[at].wait_for(EventId::Quarantined);
        cluster.machines[at].wait_for(EventId::StateDamaged);
        until("a new id", || cluster.machines[at].id() != old);
        until("its vote", || is_listed_as(&cluster, others[0], cluster.machines[at].id()));
        cluster.machines[at].ready();
        load.wait_for_writes(20);
        let meanwhile = load.stop();
        println!("{role}: longest gap {:?} during the resync", meanwhile.gap);
        cluster.settled(3);
        meanwhile.check(&cluster.machines[at]);
        cluster.all_have("kept", "yes");
        cluster.serves(role);

        // New damage so soon means that the SD card is failing, so there is no second resync.
        let new = cluster.machines[at].id();
        damage(&cluster, at);
        cluster.machines[at].wait_for(Code("resync-refused"));
        assert_eq!(cluster.machines[at].id(), new);
        cluster.serves("as it is");
        // The operator replaces the card.
        let lines = cluster.machines[at].joining(&cluster.machines[others[0]]);
        cluster.machines[at].kill();
        fs::remove_dir_all(cluster.machines[at].db_dir()).unwrap();
        cluster.machines[at].environment.clear();
        cluster.machines[at].configure(&lines);
        cluster.machines[at].up();
        cluster.settled(3);
    }
}

fn is_listed_as(cluster: &Cluster, through: usize, id: u64) -> bool {
    let listed = members(&cluster.machines[through]);
    listed.iter().any(|member| member["ID"] == id && member["isLearner"] != true)
}

#[test]
fn resync_waits_until_the_other_servers_have_a_majority() {
    let mut cluster = Cluster::of(3, "");
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(300);
    let ledger = load.stop();
    let [at, dead] = cluster.followers()[..] else { panic!("three") };
    restart_with_scrubbing(&mut cluster, at);
    let old = cluster.machines[at].id();
    cluster.machines[dead].kill();
    damage(&cluster, at);
    cluster.machines[at].wait_for(Code("resync-postponed"));
    cluster.serves("two of three");
    assert_eq!(cluster.machines[at].id(), old);

    cluster.machines[dead].up();
    cluster.machines[at].wait_for(EventId::Quarantined);
    until("a new id", || cluster.machines[at].id() != old);
    let through = cluster.leader();
    until("its vote", || is_listed_as(&cluster, through, cluster.machines[at].id()));
    cluster.settled(3);
    cluster.machines[at].ready();
    ledger.check(&cluster.machines[at]);
    cluster.serves("three of three");
}
