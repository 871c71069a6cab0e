//! Raises the cluster's NOSPACE alarm for this node's card, if too many cards are full, and clears
//! it when there is room.
//!
//! One full card does not stop the others: while a quorum has room, writes go on, and this server
//! catches up when it has room again (`raft::storage::room`). The alarm stands in the replicated
//! state, so it outlives the process that raised it, and the card.
//!
//! # Invariants
//!
//! - An alarm that a quota raised while this process runs stays until an operator clears it, as in
//!   etcd.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::etcdserverpb::alarm_request::AlarmAction;
use k3s_server_base::proto::etcdserverpb::{AlarmRequest, AlarmType};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::raft::{Node, Role};
use k3s_server_store::command::Command;

/// How long changing an alarm may take.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

/// How often is looked at the room. It costs a look at two flags.
const LOOK: Duration = Duration::from_millis(500);

/// How long the leader has to say whether the others have room.
const PATIENCE: Duration = Duration::from_secs(2);

/// How often the leader looks for alarms of members that have left.
const ALARM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What this server's card means for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// It has room.
    Room,
    /// It is full, and a quorum has room.
    Full,
    /// It is full, and so are too many others.
    Stops,
}

/// Runs for as long as the node does.
pub(crate) async fn keep_space_alarm(node: Node, quota_bytes: Option<u64>) {
    // Before that the state may be from long ago.
    if node.watch_status().wait_for(|status| status.leader.is_some()).await.is_err() {
        return;
    }
    let own = node.status().node;
    // An alarm of a quota is still needed if the quota is used up.
    let is_over =
        quota_bytes.is_some_and(|quota| node.store().size().is_ok_and(|size| quota <= size.total));
    let mut raised = !is_over && alarmed(&node).contains(&own);
    let (mut before, mut short_since) = (Standing::Room, None::<Instant>);
    loop {
        let now = node.env().clock.now();
        let short_for = if node.is_short_of_room() {
            now.saturating_duration_since(*short_since.get_or_insert(now))
        } else {
            short_since = None;
            Duration::ZERO
        };
        let standing = match (node.is_full(), PATIENCE <= short_for) {
            (_, true) => Standing::Stops,
            (true, false) if short_since.is_none() => Standing::Full,
            (true, false) => before,
            (false, false) => Standing::Room,
        };
        let wanted = standing == Standing::Stops;
        if wanted != raised && propose_alarm(&node, own, wanted).await {
            raised = wanted;
        }
        if standing != before {
            tell(&node, standing);
            before = standing;
        }
        node.env().clock.sleep(LOOK).await;
    }
}

fn tell(node: &Node, standing: Standing) {
    let path = node.store().path().display();
    match standing {
        Standing::Room => tracing::info!("there is room on the card again"),
        Standing::Full => announce!(
            EventId::DiskFull,
            { fields::PATH } = %path,
            "the card is nearly full; the other servers have room, so writes go on. This server falls behind when the rest is used up, and catches up by itself when there is room"
        ),
        Standing::Stops => announce!(
            EventId::DiskFull,
            { fields::PATH } = %path,
            "the card is nearly full; writes are refused until there is room"
        ),
    }
}

/// Clears what members have left behind that are members no more: their cards were replaced.
pub(crate) async fn clear_alarms_of_former_members(node: Node) {
    loop {
        node.env().clock.sleep(ALARM_CHECK_INTERVAL).await;
        let status = node.status();
        if status.role != Role::Leader {
            continue;
        }
        for former in alarmed(&node).into_iter().filter(|id| status.member(*id).is_none()) {
            propose_alarm(&node, former, false).await;
        }
    }
}

/// Who has raised the alarm. A store that cannot be read tells it elsewhere.
fn alarmed(node: &Node) -> BTreeSet<NodeId> {
    let no_space = i32::from(AlarmType::Nospace);
    let alarms = node.store().read().and_then(|view| view.alarms()).unwrap_or_default();
    alarms.into_iter().filter(|(_, kind)| *kind == no_space).map(|(member, _)| member).collect()
}

/// Whether the alarm is now as wanted.
async fn propose_alarm(node: &Node, member: NodeId, raise: bool) -> bool {
    let action = if raise { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let request = AlarmRequest {
        action: action.into(),
        member_id: member.get(),
        alarm: AlarmType::Nospace.into(),
    };
    let deadline = node.env().clock.now() + ALARM_TIMEOUT;
    let proposed = node.propose(Command::Alarm(request), deadline).await;
    if let Err(error) = &proposed {
        tracing::warn!(%error, raise, "the NOSPACE alarm could not be changed; it is tried again");
    }
    proposed.is_ok()
}
