//! Raises the NOSPACE alarm for this node if too many servers are out of disk space, and clears it
//! when there is space again.
//!
//! One full disk does not stop the cluster. While a quorum has space, writes continue, and this
//! server catches up once it has space again. The alarm is part of the replicated state, so it
//! outlives the process and the card that raised it.
//!
//! # Invariants
//!
//! - An alarm that the quota raised is left to `etcd::quota`.
//! - Any other alarm of this node is cleared when there is space, whichever process raised it and
//!   however late its log entry is applied.
//! - The leader clears the alarms of members that were removed or are down.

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

/// The timeout for raising or clearing an alarm.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for one attempt to apply the whole log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which free space is checked, which only reads two flags.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time that the leader gets to report that the other servers have space, before the alarm is
/// raised.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The interval at which the leader checks for alarms of absent members.
const ALARM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The state of this server's disk space, and its effect on the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SpaceState {
    /// The disk has free space.
    Free,
    /// The disk is full, but a quorum still has space.
    Full,
    /// The disk is full and no quorum has space, so writes must stop.
    BlocksWrites,
}

/// The known state of this node's NOSPACE alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alarm {
    /// An earlier process may have raised the alarm, in an entry that is not applied yet.
    Inherited,
    /// The outcome of the last proposal is unknown.
    Unknown,
    Raised,
    Clear,
}

impl Alarm {
    /// Returns whether a proposal is needed to bring the alarm into the wanted state.
    fn differs_from(self, raised: bool) -> bool {
        match self {
            Self::Inherited | Self::Clear => raised,
            Self::Unknown => true,
            Self::Raised => !raised,
        }
    }
}

/// Keeps this node's NOSPACE alarm in line with its disk space, for as long as the node runs.
pub(crate) async fn maintain_space_alarm(node: Node, quota_bytes: Option<u64>) {
    reserve_space_for_starts(&node).await;
    // Without a leader it is unknown whether the other servers have space.
    if task_health::idle(node.watch_status().wait_for(|status| status.leader.is_some()))
        .await
        .is_err()
    {
        return;
    }
    let own = node.status().node;
    let mut alarm = Alarm::Inherited;
    let (mut before, mut short_since) = (SpaceState::Free, None::<Instant>);
    loop {
        let now = node.env().clock.now();
        let short_for = if node.is_short_of_space() {
            now.saturating_duration_since(*short_since.get_or_insert(now))
        } else {
            short_since = None;
            Duration::ZERO
        };
        let space = match (node.is_full(), GRACE_PERIOD <= short_for) {
            (_, true) => SpaceState::BlocksWrites,
            (true, false) if short_since.is_none() => SpaceState::Full,
            (true, false) => before,
            (false, false) => SpaceState::Free,
        };
        if space != before {
            log_space(&node, space);
            before = space;
            reserve_space_for_starts(&node).await;
        }
        if space == SpaceState::Free {
            trouble::end(EventId::DiskFull);
        }
        // An alarm from before this start is left unchanged until the grace period has ended.
        if alarm == Alarm::Inherited && short_since.is_none() {
            alarm = inherited(&node, quota_bytes).await;
        }
        let wanted = space == SpaceState::BlocksWrites;
        if alarm.differs_from(wanted) {
            alarm = match propose_alarm(&node, own, wanted).await {
                true if wanted => Alarm::Raised,
                true => Alarm::Clear,
                false => Alarm::Unknown,
            };
        }
        task_health::rest(&*node.env().clock, POLL_INTERVAL).await;
    }
}

/// Determines the alarm state that the previous process left, after applying the whole log.
async fn inherited(node: &Node, quota_bytes: Option<u64>) -> Alarm {
    if node.catch_up(node.env().clock.now() + CATCH_UP_TIMEOUT).await.is_err() {
        return Alarm::Inherited;
    }
    // An alarm raised by the quota must stay while the quota is exceeded.
    let is_over =
        quota_bytes.is_some_and(|quota| node.store().size().is_ok_and(|size| quota <= size.in_use));
    if !is_over && alarmed(node).contains(&node.status().node) {
        Alarm::Raised
    } else {
        Alarm::Clear
    }
}

/// Reserves a spare block for `node.json`, which every start rewrites to count itself.
async fn reserve_space_for_starts(node: &Node) {
    let path = node.store().path().with_file_name(identity::FILE);
    if let Err(error) = small_file::keep_spare(node.env(), &path).await {
        tracing::debug!(%error, "cannot reserve a spare block for {}; retrying when there is free space", path.display());
    }
}

fn log_space(node: &Node, space: SpaceState) {
    let path = node.store().path().display();
    match space {
        SpaceState::Free => tracing::info!("the disk has free space again"),
        SpaceState::Full => announce!(
            EventId::DiskFull,
            { fields::CODE } = "writes-continue",
            { fields::PATH } = %path,
            "the disk is nearly full, but the other servers have space, so writes continue. \
             This server will fall behind when its remaining space is used up, and will \
             catch up automatically once there is free space"
        ),
        SpaceState::BlocksWrites => announce!(
            EventId::DiskFull,
            { fields::CODE } = "writes-refused",
            { fields::PATH } = %path,
            "the disk is nearly full; writes are rejected until there is free space"
        ),
    }
}

/// Clears, on the leader, the alarms of members that were removed or were unreachable at two
/// consecutive checks. If writes must still be stopped, the running members have their own alarms.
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

/// Returns the members that have raised the NOSPACE alarm. A store read failure is reported
/// elsewhere.
fn alarmed(node: &Node) -> BTreeSet<NodeId> {
    let no_space = i32::from(AlarmType::Nospace);
    let alarms = node.store().read().and_then(|view| view.alarms()).unwrap_or_default();
    alarms.into_iter().filter(|(_, kind)| *kind == no_space).map(|(member, _)| member).collect()
}

/// Proposes to raise or clear a member's alarm, and returns whether that succeeded.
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
        tracing::warn!(%error, raise, "cannot change the NOSPACE alarm; retrying");
    }
    proposed.is_ok()
}
