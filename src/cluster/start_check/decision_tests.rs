//! Tests of `decision`, covering each way in which a card's data can be outdated.

use super::*;
use k3s_server_base::types::{LogIndex, Term};

const ME: NodeId = NodeId::new(1);
const B: NodeId = NodeId::new(2);
const C: NodeId = NodeId::new(3);

fn id(term: u64, leader: u64, index: u64) -> LogId {
    LogId { term: Term::new(term), leader: NodeId::new(leader), index: LogIndex::new(index) }
}

fn vote(term: u64, node: u64) -> Vote {
    Vote { term: Term::new(term), node: NodeId::new(node), committed: false }
}

fn voters(at: u64, ids: &[NodeId]) -> Voters {
    let set: BTreeSet<NodeId> = ids.iter().copied().collect();
    Voters { log_id: Some(id(1, 1, at)), configs: vec![set.clone()], members: set }
}

/// Returns a node in epoch 5 that voted for B in term 3, with a log up to index 100 and three
/// voters.
fn own() -> LocalState {
    LocalState {
        node: ME,
        epoch: 5,
        vote: Some(vote(3, 2)),
        last: Some(id(3, 2, 100)),
        voters: voters(1, &[ME, B, C]),
        known: BTreeMap::from([(ME, 4), (B, 7), (C, 7)]),
        reset_history: ResetHistory::default(),
        joining: false,
        wire_versions: 1..=1,
        format: 1,
    }
}

/// Returns the response of a member that remembers exactly what the node has.
fn response() -> PeerResponse {
    PeerResponse {
        epoch: 4,
        vote: Some(vote(3, 2)),
        acknowledged: Some(id(3, 2, 100)),
        voters: voters(1, &[ME, B, C]),
        last: Some(id(3, 2, 100)),
        wire_versions: Some(1..=1),
        format: 1,
        release: "1.0.0".to_owned(),
        ..PeerResponse::default()
    }
}

fn by(
    response: impl IntoIterator<Item = (NodeId, PeerResponse)>,
) -> BTreeMap<NodeId, PeerResponse> {
    response.into_iter().collect()
}

fn one(response: PeerResponse) -> StartupDecision {
    decide(&own(), &by([(B, response)]))
}

#[test]
fn node_that_matches_the_peers_records_may_take_part() {
    assert_eq!(one(response()), StartupDecision::Proceed);
    assert_eq!(decide(&own(), &by([(B, response()), (C, response())])), StartupDecision::Proceed);
}

#[test]
fn node_waits_without_a_majority() {
    let missing = BTreeSet::from([B, C]);
    assert_eq!(decide(&own(), &by([])), StartupDecision::Wait { missing });
    let five =
        LocalState { voters: voters(1, &[ME, B, C, NodeId::new(4), NodeId::new(5)]), ..own() };
    let missing = BTreeSet::from([C, NodeId::new(4), NodeId::new(5)]);
    assert_eq!(decide(&five, &by([(B, response())])), StartupDecision::Wait { missing });
}

/// Simulated seed 68: only the leader remembered what an old card image had acknowledged, and it
/// was slow to respond.
#[test]
fn node_waits_until_the_leader_has_responded() {
    let led = |leader| PeerResponse { leader: Some(leader), ..response() };
    assert_eq!(one(led(C)), StartupDecision::Wait { missing: BTreeSet::from([C]) });
    assert_eq!(decide(&own(), &by([(B, led(C)), (C, response())])), StartupDecision::Proceed);
    // The peers still report this node as their leader.
    assert_eq!(one(led(ME)), StartupDecision::Proceed);
    let joiner = LocalState { joining: true, ..own() };
    assert_eq!(decide(&joiner, &by([(B, led(C))])), StartupDecision::Proceed);
    // A refusal does not wait for the leader.
    let what = LostState::Epoch { here: 5, known: 9 };
    assert_eq!(
        one(PeerResponse { epoch: 9, ..led(C) }),
        StartupDecision::DataLost { what, who: B }
    );
}

#[test]
fn single_voter_needs_no_response() {
    let alone = LocalState { voters: voters(1, &[ME]), ..own() };
    assert_eq!(decide(&alone, &by([])), StartupDecision::Proceed);
}

#[test]
fn joint_membership_needs_both_majorities() {
    let mut changing = voters(9, &[ME, B, C]);
    let new = [B, C, NodeId::new(4)];
    changing.configs.push(new.into());
    let own = LocalState { voters: changing, ..own() };
    let missing = BTreeSet::from([C, NodeId::new(4)]);
    assert_eq!(decide(&own, &by([(B, response())])), StartupDecision::Wait { missing });
    assert_eq!(decide(&own, &by([(B, response()), (C, response())])), StartupDecision::Proceed);
}

/// Covers a week-old image, and a copied card that is started after its original.
#[test]
fn reused_epoch_is_lost_state() {
    for known in [5, 6, 100] {
        let what = LostState::Epoch { here: 5, known };
        assert_eq!(
            one(PeerResponse { epoch: known, ..response() }),
            StartupDecision::DataLost { what, who: B }
        );
    }
}

#[test]
fn missing_vote_is_lost_state() {
    for known in [vote(4, 1), vote(3, 3)] {
        let what = LostState::Vote { here: own().vote, known };
        let decision = one(PeerResponse { vote: Some(known), ..response() });
        assert_eq!(decision, StartupDecision::DataLost { what, who: B });
    }
    let none = LocalState { vote: None, last: None, ..own() };
    let decision = decide(&none, &by([(B, response())]));
    assert!(matches!(decision, StartupDecision::DataLost { what: LostState::Vote { .. }, .. }));
}

#[test]
fn committed_flag_of_a_vote_is_ignored() {
    let known = Vote { committed: true, ..vote(3, 2) };
    assert_eq!(one(PeerResponse { vote: Some(known), ..response() }), StartupDecision::Proceed);
}

#[test]
fn missing_acknowledged_entry_is_lost_state() {
    let known = id(3, 2, 101);
    let what = LostState::Entry { here: own().last, known };
    assert_eq!(
        one(PeerResponse { acknowledged: Some(known), ..response() }),
        StartupDecision::DataLost { what, who: B }
    );
    let empty = LocalState { last: None, ..own() };
    let decision = decide(&empty, &by([(B, response())]));
    assert!(matches!(decision, StartupDecision::DataLost { what: LostState::Entry { .. }, .. }));
}

/// The leader of term 3 truncated an entry that the leader of term 2 had sent and never committed.
#[test]
fn entry_that_a_later_leader_truncated_is_not_lost_state() {
    let replaced = PeerResponse { acknowledged: Some(id(2, 3, 140)), ..response() };
    assert_eq!(one(replaced.clone()), StartupDecision::Proceed);
    // The power failed between the truncation and the first new entry.
    let cut = LocalState { last: Some(id(2, 3, 90)), ..own() };
    assert_eq!(decide(&cut, &by([(B, replaced)])), StartupDecision::Proceed);
}

/// A leader sends the entries of earlier terms to a follower that is behind.
#[test]
fn entry_of_an_earlier_term_is_lost_if_the_current_leader_has_its_acknowledgement() {
    let known = id(2, 3, 140);
    let behind = LocalState { last: Some(id(2, 3, 90)), ..own() };
    let decide_under = |leader| {
        let remembers = PeerResponse {
            acknowledged: Some(known),
            acknowledged_under: Some(leader),
            ..response()
        };
        decide(&behind, &by([(B, remembers)]))
    };

    let what = LostState::Entry { here: behind.last, known };
    assert_eq!(decide_under(vote(3, 2)), StartupDecision::DataLost { what, who: B });
    assert_eq!(decide_under(vote(2, 3)), StartupDecision::Proceed);
}

#[test]
fn one_peer_is_enough_to_detect_lost_state() {
    let remembers = PeerResponse { epoch: 9, ..response() };
    for response in [[(B, remembers.clone()), (C, response())], [(B, response()), (C, remembers)]] {
        assert!(matches!(decide(&own(), &by(response)), StartupDecision::DataLost { .. }));
    }
}

#[test]
fn removal_takes_precedence_over_other_decisions() {
    let reason = "removed by an operator".to_owned();
    let retired = PeerResponse { retired: Some(reason.clone()), epoch: 9, ..response() };
    assert_eq!(one(retired), StartupDecision::Retired { reason, who: B });
    let others = PeerResponse { voters: voters(50, &[B, C]), ..response() };
    assert!(matches!(one(others.clone()), StartupDecision::Retired { .. }));
    // A membership from before this node was added proves nothing.
    let newer = LocalState { voters: voters(60, &[ME, B, C]), ..own() };
    assert_eq!(decide(&newer, &by([(B, others)])), StartupDecision::Proceed);
}

/// The original is running. Its starts are on record too, but the copy must be refused as a copy.
#[test]
fn copy_of_a_running_node_is_reported_as_a_duplicate() {
    let found = "pi-1 at https://192.168.1.10:2380".to_owned();
    let alive = PeerResponse { duplicate: Some(found.clone()), epoch: 9, ..response() };
    assert_eq!(one(alive), StartupDecision::Duplicate { found, who: B });
}

#[test]
fn release_that_is_incompatible_with_a_majority_is_refused() {
    let newer =
        PeerResponse { wire_versions: Some(3..=4), release: "9.0".to_owned(), ..response() };
    let decision = decide(&own(), &by([(B, newer.clone()), (C, newer.clone())]));
    let StartupDecision::Incompatible { found, .. } = decision else { panic!("{decision:?}") };
    assert!(
        found.contains("9.0") && found.contains("3 to 4") && found.contains("version 1"),
        "{found}"
    );
    // One of three may have an incompatible release: the others are a quorum.
    assert_eq!(
        decide(&own(), &by([(B, newer.clone()), (C, response())])),
        StartupDecision::Proceed
    );
    assert!(
        matches!(one(newer.clone()), StartupDecision::Wait { .. }),
        "the third peer may be compatible"
    );
    let two = LocalState { voters: voters(1, &[ME, B]), ..own() };
    assert!(matches!(decide(&two, &by([(B, newer)])), StartupDecision::Incompatible { .. }));
}

#[test]
fn one_response_refuses_a_release_that_cannot_read_the_format() {
    let raised = PeerResponse { format: 2, ..response() };
    let decision = decide(&own(), &by([(B, raised.clone()), (C, response())]));
    let StartupDecision::Incompatible { found, who: B } = decision else { panic!("{decision:?}") };
    assert!(found.contains("format 2") && found.contains("format 1"), "{found}");
    let newer = LocalState { format: 2, ..own() };
    assert_eq!(decide(&newer, &by([(B, raised)])), StartupDecision::Proceed);
}

#[test]
fn flags_are_compared_with_the_peer_that_is_furthest_ahead() {
    let found = "service-cidr differs".to_owned();
    let differs = Some(found.clone());
    let behind =
        PeerResponse { flags_differ: differs.clone(), last: Some(id(2, 2, 50)), ..response() };
    let ahead = PeerResponse { last: Some(id(3, 2, 200)), ..response() };
    assert_eq!(decide(&own(), &by([(B, behind), (C, ahead.clone())])), StartupDecision::Proceed);
    let ahead = PeerResponse { flags_differ: differs, ..ahead };
    let decision = decide(&own(), &by([(B, response()), (C, ahead)]));
    assert_eq!(decision, StartupDecision::FlagsDiffer { found, who: C });
}

/// No member remembers a joiner, and it is in no membership.
#[test]
fn joiner_needs_one_response() {
    let joiner = LocalState {
        epoch: 1,
        vote: None,
        last: None,
        joining: true,
        voters: voters(1, &[B, C]),
        ..own()
    };
    let fresh = PeerResponse {
        epoch: 0,
        vote: None,
        acknowledged: None,
        voters: voters(1, &[B, C]),
        ..response()
    };
    assert_eq!(decide(&joiner, &by([(C, fresh.clone())])), StartupDecision::Proceed);
    assert!(matches!(decide(&joiner, &by([])), StartupDecision::Wait { .. }));
    let retired = PeerResponse { retired: Some("stuck".to_owned()), ..fresh };
    assert!(matches!(decide(&joiner, &by([(C, retired)])), StartupDecision::Retired { .. }));
}

/// The first server is alone, and its first membership is not durable yet.
#[test]
fn first_server_without_a_membership_takes_part() {
    let first_server =
        LocalState { epoch: 1, vote: None, last: None, voters: Voters::default(), ..own() };
    assert_eq!(decide(&first_server, &by([])), StartupDecision::Proceed);
}

/// All three cards lose power and return in any order, so each node responds while it is checking.
#[test]
fn whole_cluster_that_lost_power_comes_back() {
    // The peers have restarted too, and remember only the epoch.
    let outdated = PeerResponse { vote: None, acknowledged: None, ..response() };
    assert_eq!(one(outdated), StartupDecision::Proceed);
}

/// The first server's card was imaged before the others joined. The image is alone in its
/// membership, and serves.
#[test]
fn response_of_an_old_image_is_ignored() {
    let predates_this_node = PeerResponse {
        epoch: 0,
        vote: None,
        acknowledged: None,
        // The image has advanced its term while it ran alone.
        voters: Voters { log_id: Some(id(90, 2, 900)), ..voters(900, &[B]) },
        last: Some(id(90, 2, 950)),
        flags_differ: Some("everything".to_owned()),
        leader: None,
        ..response()
    };
    let missing = BTreeSet::from([B, C]);
    assert_eq!(one(predates_this_node.clone()), StartupDecision::Wait { missing });
    assert_eq!(
        decide(&own(), &by([(B, predates_this_node), (C, response())])),
        StartupDecision::Proceed
    );
    // The peer's card has fewer starts than this node has on record.
    let older = PeerResponse { own_epoch: Some(6), ..response() };
    assert!(matches!(one(older), StartupDecision::Wait { .. }));
    assert_eq!(one(PeerResponse { own_epoch: Some(7), ..response() }), StartupDecision::Proceed);
}

/// One of three was off while another was replaced. It does not know the new member, and is needed
/// for a quorum.
#[test]
fn lagging_node_counts_towards_the_quorum() {
    let replaced = LocalState { voters: voters(50, &[ME, C]), ..own() };
    let behind =
        PeerResponse { epoch: 0, voters: voters(1, &[B, C, NodeId::new(4)]), ..response() };
    let behind = PeerResponse { vote: None, acknowledged: None, ..behind };
    assert_eq!(decide(&replaced, &by([(C, behind)])), StartupDecision::Proceed);
}

#[test]
fn image_from_before_a_member_joined_is_lost_state() {
    let d = NodeId::new(4);
    let own = LocalState {
        voters: voters(1, &[ME, B]),
        known: BTreeMap::from([(ME, 4), (B, 7)]),
        ..own()
    };
    let later = PeerResponse {
        epoch: 0,
        vote: None,
        acknowledged: None,
        voters: voters(9, &[ME, B, d]),
        ..response()
    };
    let what = LostState::Member { known: d };
    assert_eq!(decide(&own, &by([(B, later.clone())])), StartupDecision::DataLost { what, who: B });
    assert_eq!(own.forgot_while_running(&later), Some(what));
    // A node that was removed since is on record.
    let known = BTreeMap::from([(ME, 4), (B, 7), (d, 2)]);
    let own = LocalState { known, ..own };
    assert_eq!(own.forgot_while_running(&later), None);
    assert_eq!(own.forgot_while_running(&PeerResponse { epoch: 5, ..later.clone() }), None);
    let what = LostState::Epoch { here: 5, known: 6 };
    assert_eq!(own.forgot_while_running(&PeerResponse { epoch: 6, ..later }), Some(what));
}

/// One of three was cut off and reset. Neither side stops the other.
#[test]
fn reset_on_another_server_does_not_stop_a_majority() {
    let reset = "the cluster was reset to pi-2 (2) alone";
    let left =
        PeerResponse { retired: Some(reset.to_owned()), voters: voters(90, &[B]), ..response() };
    assert_eq!(decide(&own(), &by([(B, left.clone()), (C, response())])), StartupDecision::Proceed);
    let alone = one(left);
    assert!(alone.may_change(), "the other peers may still respond");
    assert_eq!(alone, StartupDecision::Retired { reason: reset.to_owned(), who: B });
    let removed =
        PeerResponse { retired: Some("removed from the cluster".to_owned()), ..response() };
    let decision = decide(&own(), &by([(B, removed), (C, response())]));
    assert!(matches!(&decision, StartupDecision::Retired { .. }) && !decision.may_change());
}
