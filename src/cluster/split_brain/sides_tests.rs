//! Tests of `sides`.

use k3s_server_base::proto::node::{
    Agreement, LogId, Member, Membership, OtherSide, Resets, StoredMembership,
};

use super::*;

/// A node's id, its members, and the ids of its resets.
type Node<'a> = (u64, &'a [u64], &'a [u64]);

const OLD: &[u64] = &[1, 2, 3];

/// Returns resets that were all made on node 1.
fn records(ids: &[u64]) -> Vec<Reset> {
    ids.iter().map(|id| Reset { id: *id, node: 1, ..Reset::default() }).collect()
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

struct LocalState {
    node: NodeId,
    members: BTreeSet<NodeId>,
    reset_history: ResetHistory,
    joining: bool,
}

fn local((node, members, resets): Node<'_>) -> LocalState {
    LocalState {
        node: NodeId::new(node),
        members: ids(members),
        reset_history: ResetHistory { resets: records(resets), ..ResetHistory::default() },
        joining: !members.contains(&node),
    }
}

fn reply((node, members, resets): Node<'_>) -> HelloReply {
    let member = |id: &u64| Member { id: *id, ..Member::default() };
    let members = members.iter().map(member).collect();
    let membership = Some(Membership { configs: Vec::new(), members });
    HelloReply {
        self_: Some(member(&node)),
        membership: Some(StoredMembership { log_id: None, membership }),
        resets: Some(Resets { all: records(resets) }),
        serves: true,
        ..HelloReply::default()
    }
}

fn side(own: &LocalState, reply: &HelloReply) -> &'static str {
    let peer = NodeId::new(reply.self_.as_ref().unwrap().id);
    let (members, reset_history) = (&own.members, &own.reset_history);
    let own = OwnSide { node: own.node, members, reset_history, joining: own.joining };
    match compare(own, peer, reply) {
        Side::Same => "same",
        Side::Other(_) => "other",
        Side::Retired(_) => "retired",
    }
}

#[test]
fn recorded_resets_decide_the_side() {
    let rows: [(&str, Node<'_>, Node<'_>, &str); 13] = [
        ("no reset", (1, OLD, &[]), (2, OLD, &[]), "same"),
        ("the peer missed two resets", (1, &[1], &[4, 5]), (2, OLD, &[]), "other"),
        ("the peer joined after the backup", (1, &[1], &[4]), (7, &[1, 7, 8], &[]), "other"),
        ("the peer missed the second", (1, &[1], &[4, 5]), (7, &[1, 7], &[4]), "other"),
        ("this node missed a reset", (2, OLD, &[]), (1, &[1], &[4]), "other"),
        ("a third node reports it", (2, OLD, &[]), (8, &[8, 9], &[4]), "other"),
        ("each side has its own reset", (2, &[2], &[5]), (1, &[1], &[4]), "other"),
        ("a new member lags", (1, &[1, 7], &[4]), (7, &[], &[]), "same"),
        ("this node lags", (7, &[1, 7], &[]), (1, &[1, 7], &[4]), "same"),
        ("this node joins the new side", (7, &[1], &[]), (1, &[1], &[4]), "same"),
        ("this node was joining the old side", (7, OLD, &[]), (9, &[9], &[4]), "other"),
        ("a copy of this card was reset", (1, OLD, &[]), (8, &[1, 8, 9], &[4]), "other"),
        ("the peer's copy was reset", (8, &[1, 8, 9], &[4]), (1, OLD, &[]), "other"),
    ];
    for (case, own, peer, expected) in rows {
        assert_eq!(side(&local(own), &reply(peer)), expected, "{case}");
    }
}

#[test]
fn agreements_recorded_by_earlier_releases_have_no_effect() {
    let agreed = vec![Agreement { node: 2, at_millis: u64::MAX }];
    let restore = Reset { id: 4, calls: true, followed: true, agreed, ..Reset::default() };
    let peer = HelloReply { resets: Some(Resets { all: vec![restore] }), ..reply((1, &[1], &[])) };
    assert_eq!(side(&local((2, OLD, &[])), &peer), "other");
}

#[test]
fn order_matches_only_a_serving_peer_with_the_named_restore_or_side() {
    let (old, restored) = (reply((2, OLD, &[])), reply((1, &[1], &[4])));
    let restored_again = reply((1, &[1], &[4, 5]));
    for (case, peer, target, expected) in [
        ("the restore", &restored, 4, true),
        ("a later restore of that side", &restored_again, 4, true),
        ("another restore", &restored, 5, false),
        ("the old side", &old, 4, false),
        ("the old side, by its id", &old, id(&old), true),
        ("a side that has gone further", &restored_again, id(&restored), false),
        ("not serving yet", &HelloReply { serves: false, ..restored.clone() }, 4, false),
        ("ordered itself", &HelloReply { yields: true, ..restored.clone() }, 4, false),
    ] {
        assert_eq!(serves_target(peer, target), expected, "{case}");
    }
}

#[test]
fn another_side_can_stop_a_removed_node_but_cannot_make_it_resync() {
    let retired = |reason: &str| HelloReply {
        retired: true,
        retired_reason: reason.to_owned(),
        ..reply((1, &[1], &[4]))
    };
    let own = local((2, OLD, &[]));
    assert_eq!(side(&own, &retired(RetirementReason::Removed.as_str())), "retired");
    for reason in [
        RetirementReason::Resyncing.as_str(),
        RetirementReason::GivenUp.as_str(),
        "replaced by pi-2",
    ] {
        assert_eq!(side(&own, &retired(reason)), "other", "{reason}");
    }
}

#[test]
fn empty_server_has_a_side_only_if_it_reports_another_one() {
    let empty = reply((7, &[], &[]));
    assert!(!has_side(&empty));
    assert!(has_side(&HelloReply { last: Some(LogId::default()), ..empty.clone() }));
    assert!(has_side(&HelloReply { other_sides: vec![OtherSide::default()], ..empty }));
}

#[test]
fn retirements_decide_after_a_reset_that_has_no_record() {
    let mut own = local((1, &[1, 5, 6], &[]));
    own.reset_history.left_behind = ids(&[2]);
    assert_eq!(side(&own, &reply((7, &[1, 5, 7], &[]))), "same", "joined while this node was off");
    assert_eq!(side(&own, &reply((7, &[1, 2, 7], &[]))), "other");

    let retired_reason = "the cluster was reset to pi-1 (1) alone".to_owned();
    let peer = HelloReply { retired: true, retired_reason, ..reply((1, &[1], &[])) };
    assert_eq!(side(&local((2, OLD, &[])), &peer), "retired");
}
