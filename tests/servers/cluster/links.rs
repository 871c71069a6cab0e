//! Network partitions, in one direction or both. Every connected majority goes on writing, and no
//! server returns stale data. The simulator asserts how long the recovery takes.

use std::time::Instant;

use crate::support::cluster::Cluster;
use crate::support::lan::Lan;
use crate::support::machine::{Machine, until};

/// A function that cuts links, given the leader and the two followers.
type Cut = fn(&mut Lan, usize, [usize; 2]);

/// The name of a partition, its cut, and whether the leader and each follower must be able to
/// write.
type Shape = (&'static str, Cut, [bool; 3]);

const SHAPES: &[Shape] = &[
    ("follower alone", |lan, _, [one, _]| lan.isolate(one), [true, false, true]),
    ("leader alone", |lan, leader, _| lan.isolate(leader), [false, true, true]),
    // Each follower still forms a quorum with the leader.
    ("bridge between followers", |lan, _, [one, other]| lan.cut(one, other), [true, true, true]),
    (
        "nothing from the leader to one",
        |lan, leader, [one, _]| lan.cut_one_way(leader, one),
        [true, false, true],
    ),
    (
        "nothing from one to the leader",
        |lan, leader, [one, _]| lan.cut_one_way(one, leader),
        [true, false, true],
    ),
    (
        "nothing from the leader to any follower",
        |lan, leader, [one, other]| {
            lan.cut_one_way(leader, one);
            lan.cut_one_way(leader, other);
        },
        [false, true, true],
    ),
    (
        "nothing from any follower to the leader",
        |lan, leader, [one, other]| {
            lan.cut_one_way(one, leader);
            lan.cut_one_way(other, leader);
        },
        [false, true, true],
    ),
];

#[test]
fn as_root_majority_writes_while_a_follower_is_partitioned() {
    run_partitions(SHAPES.iter().filter(|shape| shape.2[0]));
}

#[test]
fn as_root_partitioned_leader_is_replaced() {
    run_partitions(SHAPES.iter().filter(|shape| !shape.2[0]));
}

/// Tries one write. The timeout is short, because a write that went to the old leader never ends.
fn writes(machine: &Machine, key: &str) -> bool {
    machine.etcdctl(&["put", key, "yes", "--command-timeout=3s"]).0 == 0
}

fn run_partitions<'a>(shapes: impl Iterator<Item = &'a Shape>) {
    let mut lan = Lan::new(3);
    let cluster = Cluster::of_places(&lan, 3);
    for (round, (name, cut, must_write)) in shapes.enumerate() {
        let leader = cluster.leader();
        let others = cluster.followers_without(leader);
        let members = [leader, others[0], others[1]];
        cluster.machines[leader].put("shape", &format!("before {round}"));
        cut(&mut lan, leader, [others[0], others[1]]);
        let began = Instant::now();
        for (at, must) in members.iter().zip(must_write) {
            if !must {
                continue;
            }
            let key = format!("cut/{round}/{at}");
            let machine = &cluster.machines[*at];
            until(&format!("{name}: a write through {}", machine.name), || writes(machine, &key));
            machine.put("shape", &format!("during {round}"));
        }
        let wrote = began.elapsed();
        for (at, must) in members.iter().zip(must_write) {
            if !must {
                // The read may time out or fail, but it must not return a stale value.
                let arguments = ["get", "shape", "--print-value-only", "--command-timeout=1s"];
                let (status, output) = cluster.machines[*at].etcdctl(&arguments);
                assert!(
                    status != 0 || output.trim() == format!("during {round}"),
                    "{name}: {output}"
                );
            }
        }
        lan.heal();
        let healed = Instant::now();
        for at in members {
            let key = format!("healed/{round}/{at}");
            until(&format!("{name}: a write after the repair"), || {
                writes(&cluster.machines[at], &key)
            });
        }
        println!(
            "{name}: a majority wrote after {wrote:?}, all three {:?} after",
            healed.elapsed()
        );
        cluster.all_have("shape", &format!("during {round}"));
    }
}
