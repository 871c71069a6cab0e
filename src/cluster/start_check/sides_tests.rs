//! Tests of `sides`.

use k3s_server_base::proto::node::{Agreement, Member};
use k3s_server_base::types::{LogIndex, Term};

use super::*;
use crate::start_check::wire;

/// When the resets were made.
const AT: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;

/// Resets on node 1; those from 10 on are restores to which node 2 has agreed.
fn resets(ids: &[u64]) -> Vec<Reset> {
    let one = |id: &u64| Reset {
        id: *id,
        node: 1,
        calls: 10 <= *id,
        agreed: Vec::from_iter((10 <= *id).then_some(Agreement { node: 2, at_millis: AT })),
        left: [2, 3].map(|id| Member { id, ..Member::default() }).into(),
        at_millis: AT,
        ..Reset::default()
    };
    ids.iter().map(one).collect()
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

fn entry(index: u64) -> LogId {
    LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
}

/// A node, its members, and its resets.
type Node<'a> = (u64, &'a [u64], &'a [u64]);

const OLD: &[u64] = &[1, 2, 3];

/// Two nodes that meet a minute after the resets. This one has been off since before them.
#[derive(Clone)]
struct Meeting {
    node: u64,
    voters: Voters,
    past: Past,
    wall_millis: u64,
    served_millis: u64,
    yields_to: Option<u64>,
    other: u64,
    members: BTreeSet<NodeId>,
    replaced: BTreeSet<NodeId>,
    resets: Option<Vec<Reset>>,
    retired: Option<&'static str>,
    stays: bool,
}

impl Meeting {
    fn of(here: Node<'_>, there: Node<'_>) -> Self {
        Self {
            node: here.0,
            voters: Voters { log_id: None, configs: vec![ids(here.1)], members: ids(here.1) },
            past: Past { resets: resets(here.2), ..Past::default() },
            wall_millis: AT + MINUTE,
            served_millis: AT - MINUTE,
            yields_to: None,
            other: there.0,
            members: ids(there.1),
            replaced: BTreeSet::new(),
            resets: Some(resets(there.2)),
            retired: None,
            stays: true,
        }
    }

    fn has_served(self) -> Self {
        Self { served_millis: self.wall_millis, ..self }
    }

    fn with_reset(mut self, change: impl Fn(&mut Reset)) -> Self {
        self.resets.iter_mut().flatten().for_each(change);
        self
    }

    fn side(&self) -> &'static str {
        let Self { voters, past, members, replaced, .. } = self;
        let Self { wall_millis, yields_to, retired, stays, .. } = *self;
        let node = NodeId::new(self.node);
        let (joining, last) = (!voters.members.contains(&node), Some(entry(100)));
        let served_millis = Some(self.served_millis);
        let here =
            Here { node, voters, past, joining, last, wall_millis, served_millis, yields_to };
        let (node, resets) = (NodeId::new(self.other), self.resets.as_deref());
        match read(&here, &There { node, members, replaced, resets, retired, wall_millis, stays }) {
            Side::Same => "same",
            Side::LeftBehind { follows: false, .. } => "left behind",
            Side::LeftBehind { follows: true, .. } => "follows",
            Side::Ahead(_) => "ahead",
            Side::Joined(_) => "joined",
            Side::Called { .. } => "called",
            Side::Apart(_) => "apart",
        }
    }
}

#[test]
fn resets_on_record_decide_whatever_the_members_are() {
    let rows: [(&str, Node<'_>, Node<'_>, &str); 14] = [
        ("no reset", (1, OLD, &[]), (2, OLD, &[]), "same"),
        ("after two restores", (1, &[1], &[4, 5]), (2, OLD, &[]), "left behind"),
        ("it joined after the backup", (1, &[1], &[4]), (7, &[1, 7, 8], &[]), "left behind"),
        ("it missed only the second", (1, &[1], &[10, 4]), (7, &[1, 7], &[10]), "left behind"),
        ("it missed both", (1, &[1], &[10, 4]), (2, OLD, &[]), "follows"),
        ("a reset elsewhere", (2, OLD, &[]), (1, &[1], &[4]), "ahead"),
        ("a restore for all", (2, OLD, &[4]), (1, &[1], &[4, 10]), "joined"),
        ("the same, told by a third", (2, OLD, &[]), (8, &[8, 9], &[10]), "joined"),
        ("the same, and this node was off", (3, OLD, &[]), (1, &[1], &[10]), "called"),
        ("each side has its own", (2, &[2], &[11]), (1, &[1], &[10]), "apart"),
        ("a member that lags", (1, &[1, 7], &[10]), (7, &[], &[]), "same"),
        ("this node lags", (7, &[1, 7], &[]), (1, &[1, 7], &[10]), "same"),
        ("it joins the restored side", (7, &[1], &[]), (1, &[1], &[10]), "same"),
        ("it was joining the old side", (7, OLD, &[]), (9, &[9], &[10]), "called"),
    ];
    for (what, here, there, expected) in rows {
        assert_eq!(Meeting::of(here, there).side(), expected, "{what}");
    }
}

#[test]
fn a_node_that_has_served_since_follows_only_what_it_has_agreed_to_lately() {
    let restored: Node<'_> = (1, &[1], &[10]);
    let (reached, missed) = ((2, OLD, &[][..]), (3, OLD, &[][..]));
    assert_eq!(Meeting::of(reached, restored).has_served().side(), "joined");
    assert_eq!(Meeting::of(missed, restored).has_served().side(), "apart");
    assert_eq!(Meeting::of(missed, (1, &[1], &[4])).has_served().side(), "apart");

    let later = Meeting { wall_millis: AT + 61 * MINUTE, ..Meeting::of(reached, restored) };
    assert_eq!(later.side(), "called", "it was off meanwhile");
    assert_eq!(later.has_served().side(), "apart", "the restored board was off meanwhile");
}

#[test]
fn time_counts_from_the_first_reset_that_separates_the_sides() {
    let copy = Meeting::of((3, OLD, &[]), (9, &[9], &[4, 10]));
    let copy = copy.with_reset(|one| one.at_millis -= if one.calls { 0 } else { 10 * MINUTE });
    assert_eq!(copy.side(), "apart");
}

#[test]
fn the_log_shows_that_nothing_was_served_where_a_clock_does_not() {
    let unsure = Meeting::of((3, OLD, &[]), (1, &[1], &[10])).has_served();
    let upto = |index| move |one: &mut Reset| one.last = Some(wire::wire_log_id(entry(index)));
    assert_eq!(unsure.clone().with_reset(upto(100)).side(), "called");
    assert_eq!(unsure.with_reset(upto(99)).side(), "apart");

    let off = Meeting::of((3, OLD, &[]), (9, &[9], &[10]));
    assert_eq!(off.with_reset(|one| one.at_millis *= 2).side(), "apart", "a clock that runs ahead");
}

#[test]
fn a_node_is_called_when_its_quorum_has_gone_over() {
    let moved = |voters, replaced: &[u64]| Meeting {
        replaced: ids(replaced),
        ..Meeting::of((3, voters, &[]), (1, &[1, 7], &[10])).has_served()
    };
    assert_eq!(moved(OLD, &[2]).side(), "called");
    assert_eq!(moved(&[1, 2, 3, 4, 5], &[2]).side(), "apart");
    assert_eq!(moved(OLD, &[2]).with_reset(|one| one.agreed.clear()).side(), "apart");
}

#[test]
fn any_side_yields_to_the_one_that_the_owner_means_if_that_one_stays() {
    let (old, restored): (Node<'_>, Node<'_>) = ((3, OLD, &[]), (1, &[1], &[10]));
    for (here, there) in [(old, restored), (restored, old), ((2, &[2], &[11]), restored)] {
        let split = Meeting::of(here, there).has_served();
        let yields = Meeting { yields_to: Some(id(&resets(there.2))), ..split.clone() };
        assert_eq!(yields.side(), "joined");
        assert_eq!(Meeting { stays: false, ..yields }.side(), split.side());
        assert_eq!(
            Meeting { yields_to: Some(id(&resets(&[77]))), ..split.clone() }.side(),
            split.side()
        );
    }
}

#[test]
fn removal_on_either_side_keeps_a_node_from_following() {
    let (old, restored): (Node<'_>, Node<'_>) = ((2, &[2, 3], &[]), (1, &[1], &[10]));
    let retired = Some(Leaving::Removed.words());
    assert_eq!(Meeting { retired, ..Meeting::of(old, restored) }.side(), "ahead");
    assert_eq!(Meeting { retired, ..Meeting::of(restored, old) }.side(), "left behind");
    let past = Past { removed: ids(&[1]), ..Past::default() };
    assert_eq!(Meeting { past, ..Meeting::of(old, restored) }.side(), "apart");
    let retired = Some(Leaving::SetAside.words());
    assert_eq!(Meeting { retired, ..Meeting::of(old, restored) }.side(), "joined");
}

#[test]
fn records_of_older_releases_make_no_node_follow() {
    let older =
        |one: &mut Reset| *one = Reset { id: one.id, followed: one.calls, ..Reset::default() };
    assert_eq!(Meeting::of((2, OLD, &[]), (1, &[1], &[10])).with_reset(older).side(), "apart");
    assert_eq!(Meeting::of((2, OLD, &[]), (1, &[1], &[4])).with_reset(older).side(), "ahead");
}

#[test]
fn retirements_decide_where_a_release_keeps_no_record_of_resets() {
    let past = Past { left_behind: ids(&[2]), ..Past::default() };
    let meeting = Meeting::of((1, &[1], &[]), (7, &[1, 2, 7], &[]));
    assert_eq!(Meeting { past, ..meeting }.side(), "left behind");

    let silent = |shown: &[u64]| Meeting {
        past: Past { resets: resets(&[10]), left_behind: ids(&[2]), ..Past::default() },
        resets: None,
        ..Meeting::of((1, &[1, 5, 6], &[]), (7, shown, &[]))
    };
    assert_eq!(silent(&[1, 5, 7]).side(), "same", "it joined while this node was off");
    assert_eq!(silent(&[1, 2, 7]).side(), "left behind");

    let retired = Some("the cluster was reset to pi-1 (1) alone");
    assert_eq!(Meeting { retired, ..Meeting::of((2, OLD, &[]), (1, &[1], &[])) }.side(), "ahead");
}
