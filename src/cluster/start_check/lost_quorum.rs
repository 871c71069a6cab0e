//! Decides whether a cluster can still elect a leader after servers have lost their votes and
//! entries.
//!
//! A server with an old card image rejoins under a new id as a learner, which the leader must
//! admit. If so many servers do this at once that the rest is no quorum, there is no leader to
//! admit them. This is safe, but the cluster stays down until the operator chooses the data to
//! keep.
//!
//! This module does no I/O. Its message is logged both by the servers that wait for admission and
//! by the remaining members.

use std::collections::BTreeSet;

use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;
use k3s_server_raft::majority;

/// Returns the message for the operator if no leader can be elected. `lost_data` are the voters
/// that will not return under their old ids, and `responding` are the voters that respond under
/// theirs.
pub fn lost_quorum_message(
    members: &[Member],
    lost_data: &BTreeSet<NodeId>,
    responding: &BTreeSet<NodeId>,
) -> Option<String> {
    let voters: Vec<&Member> = members.iter().filter(|member| !member.learner).collect();
    let needed = majority(voters.len());

    let mut intact = Vec::new();
    let mut without_data = Vec::new();
    let mut missing = Vec::new();
    for voter in &voters {
        let name = voter.name.as_str();
        if lost_data.contains(&voter.id) {
            without_data.push(name);
        } else if responding.contains(&voter.id) {
            intact.push(name);
        } else {
            missing.push(name);
        }
    }
    if without_data.is_empty() || intact.len() >= needed {
        return None;
    }

    let mut text = format!(
        "no quorum: {needed} of {} voting servers are needed; servers that have lost data: {}",
        voters.len(),
        without_data.join(", ")
    );
    if !missing.is_empty() {
        text.push_str(&format!("; servers that do not respond: {}", missing.join(", ")));
    }
    if !intact.is_empty() {
        text.push_str(&format!("; intact servers: {}", intact.join(", ")));
    }
    text.push_str(". ");

    let survivor = if intact.is_empty() {
        "the server with the newest data".to_owned()
    } else {
        intact.join(" or ")
    };
    if !missing.is_empty() {
        text.push_str(&format!("Start {}. If that is not possible: ", missing.join(", ")));
    }
    text.push_str(&format!(
        "Put the newest card of {} back in, if it still exists. Otherwise, on {survivor}: stop \
         k3s-server, remove `server` from its configuration file, run `runuser -u \
         k3s-server -- k3s-server server --cluster-reset`, and start it again. The servers \
         that have lost data then resync from it",
        without_data.join(" or ")
    ));
    Some(text)
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn members(voters: u64, learners: u64) -> Vec<Member> {
        let member = |id: u64| Member {
            id: NodeId::new(id),
            name: format!("pi-{id}"),
            learner: voters < id,
            ..Member::default()
        };
        (1..=voters + learners).map(member).collect()
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    fn message(voters: u64, lost_data: &[u64], responding: &[u64]) -> Option<String> {
        lost_quorum_message(&members(voters, 2), &ids(lost_data), &ids(responding))
    }

    #[test]
    fn quorum_is_lost_only_if_the_intact_voters_are_no_majority() {
        for (voters, lost_data, responding, expected) in [
            (3, &[3][..], &[1, 2][..], false),
            (3, &[3], &[1], true),
            (3, &[2, 3], &[1], true),
            (3, &[2, 3], &[1, 2, 3], true),
            (3, &[], &[1], false),
            (5, &[4, 5], &[1, 2, 3], false),
            (5, &[3, 4, 5], &[1, 2], true),
            (1, &[], &[1], false),
            // Learners and unknown nodes have no vote.
            (3, &[4], &[1], false),
            (3, &[3], &[1, 4, 9], true),
        ] {
            let text = message(voters, lost_data, responding);
            assert_eq!(text.is_some(), expected, "{voters} {lost_data:?} {responding:?}: {text:?}");
        }
    }

    #[test]
    fn message_names_the_missing_servers_and_the_fix() {
        expect!["no quorum: 2 of 3 voting servers are needed; servers that have lost data: pi-2, pi-3; intact servers: pi-1. Put the newest card of pi-2 or pi-3 back in, if it still exists. Otherwise, on pi-1: stop k3s-server, remove `server` from its configuration file, run `runuser -u k3s-server -- k3s-server server --cluster-reset`, and start it again. The servers that have lost data then resync from it"]
            .assert_eq(&message(3, &[2, 3], &[1]).unwrap());
        expect!["no quorum: 2 of 3 voting servers are needed; servers that have lost data: pi-3; servers that do not respond: pi-1, pi-2. Start pi-1, pi-2. If that is not possible: Put the newest card of pi-3 back in, if it still exists. Otherwise, on the server with the newest data: stop k3s-server, remove `server` from its configuration file, run `runuser -u k3s-server -- k3s-server server --cluster-reset`, and start it again. The servers that have lost data then resync from it"]
            .assert_eq(&message(3, &[3], &[]).unwrap());
    }
}
