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
//! - Any other alarm of this node is cleared when there is room, whichever process has raised it,
//!   and however late it is applied.
//! - The leader clears the alarms of members that cannot: they have left, or are off.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k3s_server_base::announce;
use k3s_server_base::env::small_file;
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_base::proto::etcdserverpb::alarm_request::AlarmAction;
use k3s_server_base::proto::etcdserverpb::{AlarmRequest, AlarmType};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::identity;
use k3s_server_raft::{Node, Role};
use k3s_server_store::command::Command;

/// How long changing an alarm may take.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one attempt to apply the whole log may take.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the room is looked at. It costs a look at two flags.
const LOOK: Duration = Duration::from_millis(500);

/// How long the leader has to say whether the others have room.
const PATIENCE: Duration = Duration::from_secs(2);

/// How often the leader looks for alarms of absent members.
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

/// What is known of the alarm for this node's card.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alarm {
    /// An earlier process may have raised it, in an entry that is not applied yet.
    Inherited,
    /// The last proposal had no outcome.
    Unknown,
    Raised,
    Clear,
}

impl Alarm {
    /// Whether it has to be proposed to make it as wanted.
    fn differs_from(self, raised: bool) -> bool {
        match self {
            Self::Inherited | Self::Clear => raised,
            Self::Unknown => true,
            Self::Raised => !raised,
        }
    }
}

/// Runs for as long as the node does.
pub(crate) async fn keep_space_alarm(node: Node, quota_bytes: Option<u64>) {
    keep_room_for_starts(&node).await;
    // Before that the leader cannot say whether the others have room.
    if task_health::idle(node.watch_status().wait_for(|status| status.leader.is_some()))
        .await
        .is_err()
    {
        return;
    }
    let own = node.status().node;
    let mut alarm = Alarm::Inherited;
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
        if standing != before {
            tell(&node, standing);
            before = standing;
            keep_room_for_starts(&node).await;
        }
        if standing == Standing::Room {
            trouble::end(EventId::DiskFull);
        }
        // Until the patience is over, an alarm from before the start is left as it is.
        if alarm == Alarm::Inherited && short_since.is_none() {
            alarm = inherited(&node, quota_bytes).await;
        }
        let wanted = standing == Standing::Stops;
        if alarm.differs_from(wanted) {
            alarm = match propose_alarm(&node, own, wanted).await {
                true if wanted => Alarm::Raised,
                true => Alarm::Clear,
                false => Alarm::Unknown,
            };
        }
        task_health::rest(&*node.env().clock, LOOK).await;
    }
}

/// What the process before has left, once all of it is applied here.
async fn inherited(node: &Node, quota_bytes: Option<u64>) -> Alarm {
    if node.catch_up(node.env().clock.now() + CATCH_UP_TIMEOUT).await.is_err() {
        return Alarm::Inherited;
    }
    // An alarm of a quota is still needed if the quota is used up.
    let is_over =
        quota_bytes.is_some_and(|quota| node.store().size().is_ok_and(|size| quota <= size.total));
    if !is_over && alarmed(node).contains(&node.status().node) {
        Alarm::Raised
    } else {
        Alarm::Clear
    }
}

/// A start counts itself in `node.json`, which takes a block.
async fn keep_room_for_starts(node: &Node) {
    let path = node.store().path().with_file_name(identity::FILE);
    if let Err(error) = small_file::keep_spare(node.env(), &path).await {
        tracing::debug!(%error, "no spare for {}; tried again when there is room", path.display());
    }
}

fn tell(node: &Node, standing: Standing) {
    let path = node.store().path().display();
    match standing {
        Standing::Room => tracing::info!("there is room on the card again"),
        Standing::Full => announce!(
            EventId::DiskFull,
            { fields::CODE } = "writes-continue",
            { fields::PATH } = %path,
            "the card is nearly full; the other servers have room, so writes go on. This server falls behind when the rest is used up, and catches up by itself when there is room"
        ),
        Standing::Stops => announce!(
            EventId::DiskFull,
            { fields::CODE } = "writes-refused",
            { fields::PATH } = %path,
            "the card is nearly full; writes are refused until there is room"
        ),
    }
}

/// Clears the alarms of members that have left, or have not answered at two looks. If writes still
/// have to stop, the members that run have alarms of their own.
pub(crate) async fn clear_alarms_of_former_members(node: Node) {
    let mut absent_before = BTreeSet::new();
    loop {
        task_health::rest(&*node.env().clock, Timings::of_process().pause(ALARM_CHECK_INTERVAL))
            .await;
        let status = node.status();
        let mut absent = if status.role == Role::Leader { alarmed(&node) } else { BTreeSet::new() };
        if !absent.is_empty() {
            absent = &absent - &node.alive().await;
        }
        for id in &absent {
            if status.member(*id).is_none() || absent_before.contains(id) {
                propose_alarm(&node, *id, false).await;
            }
        }
        absent_before = absent;
    }
}

/// What has raised the alarm. A store that cannot be read tells it elsewhere.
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
