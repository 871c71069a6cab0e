//! Links that are cut, in one direction or both: every majority that can talk to each other goes
//! on, and no server serves stale data. The simulator asserts how long that takes.

use std::time::Instant;

use crate::support::cluster::Cluster;
use crate::support::lan::Lan;
use crate::support::machine::{Machine, until};

/// Which links are cut, given the leader and the two others.
type Cut = fn(&mut Lan, usize, [usize; 2]);

/// A name, the cut, and who must be able to write: the leader, the others.
type Shape = (&'static str, Cut, [bool; 3]);

const SHAPES: &[Shape] = &[
    ("follower alone", |lan, _, [one, _]| lan.isolate(one), [true, false, true]),
    ("leader alone", |lan, leader, _| lan.isolate(leader), [false, true, true]),
    // Every server still has a quorum with the one in the middle.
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
fn as_root_cutting_a_follower_off_disturbs_nobody_else() {
    play(SHAPES.iter().filter(|shape| shape.2[0]));
}

#[test]
fn as_root_cutting_the_leader_off_makes_another_one() {
    play(SHAPES.iter().filter(|shape| !shape.2[0]));
}

/// Tries one write. The timeout is short, because a write that went to the old leader never ends.
fn writes(machine: &Machine, key: &str) -> bool {
    machine.etcdctl(&["put", key, "yes", "--command-timeout=3s"]).0 == 0
}

fn play<'a>(shapes: impl Iterator<Item = &'a Shape>) {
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
                // It may wait or fail; what it must not do is to answer with the past.
                let arguments = ["get", "shape", "--print-value-only", "--command-timeout=1s"];
                let (status, said) = cluster.machines[*at].etcdctl(&arguments);
                assert!(status != 0 || said.trim() == format!("during {round}"), "{name}: {said}");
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
