//! Finds the servers that have not rejoined since a reset or a restore. They are no longer members,
//! so no other check would report them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::overview::HealthOverview;
use super::sections::MissingServers;
use crate::boards::record::{self, ClusterRecord, RecordError};
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::node::{NodeRecord, Reset};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::split_brain::left_behind;

/// The ids of the missing servers that the operator has removed with `member remove`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct GivenUp(BTreeSet<u64>);

impl ClusterRecord for GivenUp {
    const NAME: &'static str = left_behind::GIVEN_UP_RECORD;
}

/// Returns the servers that have not rejoined since `reset`. A reset without a time was made by a
/// release that did not track them, possibly years ago, and is ignored.
pub(super) fn missed(
    reset: &Reset,
    nodes: &[(NodeId, NodeRecord)],
    given_up: &GivenUp,
) -> Vec<MissingServers> {
    let left = left_behind::awaited(reset, nodes, &given_up.0).into_iter();
    let left = left.filter(|_| 0 < reset.at_millis);
    left.map(|one| MissingServers { id: one.id, name: one_line(&one.name) }).collect()
}

/// Stops reporting the server with this name as missing. Returns whether it was reported.
pub async fn give_up(connection: &ClientTarget, name: &str) -> Result<bool, RecordError> {
    let missed = HealthOverview::of(&crate::boards::fetch_reports(connection).await?).left_behind;
    let Some(server) = missed.iter().find(|one| one.name == name) else { return Ok(false) };
    record::discard_unreadable::<GivenUp>(connection).await?;
    loop {
        let before = record::get_through::<GivenUp>(connection).await?;
        let mut given_up = before.value.unwrap_or_default();
        given_up.0.insert(server.id);
        if record::swap_through(connection, before.revision, Some(&given_up)).await? {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::proto::node::Member;
    use k3s_server_raft::RetirementReason;

    use super::*;

    #[test]
    fn server_is_missed_until_it_has_started_in_the_cluster_again_or_is_given_up() {
        let member = |id| Member { id, name: format!("pi-{id}"), ..Member::default() };
        let reset = Reset { left: (2..=5).map(member).collect(), at_millis: 1, ..Reset::default() };
        let node = |id, name: &str, reason: String| {
            let name = name.to_owned();
            let retired = !reason.is_empty();
            (
                NodeId::new(id),
                NodeRecord { name, retired, retired_reason: reason, ..NodeRecord::default() },
            )
        };
        let by_reset = k3s_server_raft::reset::reason(&reset);
        let nodes = [
            node(2, "pi-2", by_reset),
            node(13, "pi-3", String::new()),
            node(14, "pi-4", RetirementReason::Removed.as_str().to_owned()),
            node(1, "pi-2", RetirementReason::Resyncing.as_str().to_owned()),
        ];
        let given_up = GivenUp([5].into());
        assert_eq!(
            missed(&reset, &nodes, &given_up),
            [MissingServers { id: 2, name: "pi-2".to_owned() }]
        );
        assert_eq!(missed(&Reset { at_millis: 0, ..reset }, &nodes, &given_up), []);
    }
}
