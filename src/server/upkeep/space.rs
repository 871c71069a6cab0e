//! Owns this node's NOSPACE alarm: raises it if too many servers are out of disk space or a write
//! exceeds the quota, and clears it when there is space again.
//!
//! One full disk does not stop the cluster. While a quorum has space, writes continue, and this
//! server catches up once it has space again. The alarm is part of the replicated state, so it
//! outlives the process and the card that raised it.
//!
//! # Invariants
//!
//! - One task proposes every change, as [`decide`] determines. It keeps the alarm's cause until a
//!   proposal to clear the alarm has succeeded, because one that timed out may still be committed.
//! - An alarm that a client has raised is not cleared before the next start.
//! - The leader clears the alarms of members that were removed or are down.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k3s_server_api::etcd::Api;
use k3s_server_base::announce;
use k3s_server_base::env::small_file;
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_base::limits::PEER_TIMEOUT;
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
    /// The disk is full, and the leader has until the end of the [`GRACE_PERIOD`] to report that a
    /// quorum has space.
    Undecided,
    /// The disk is full and no quorum has space, so writes must stop.
    BlocksWrites,
}

/// The use of the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuotaState {
    Free,
    /// So little is free that writes would stop again at once.
    NearlyFull,
    /// A write has just been rejected.
    Exceeded,
}

impl QuotaState {
    const fn of(in_use: u64, quota: u64) -> Self {
        if in_use < quota / 10 * 9 { Self::Free } else { Self::NearlyFull }
    }
}

/// The reason for this node's NOSPACE alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Disk,
    Quota,
}

/// The known state of this node's NOSPACE alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alarm {
    /// An earlier process may have raised the alarm, in an entry that is not applied yet.
    Inherited,
    /// The outcome of the last proposal is unknown.
    Unknown(Cause),
    Raised(Cause),
    Clear,
}

/// A change of the alarm, with the reason for which it is or was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proposal {
    Raise(Cause),
    Clear(Cause),
}

/// Returns the proposal that brings the alarm in line with the disk and the quota.
fn decide(alarm: Alarm, space: SpaceState, quota: QuotaState) -> Option<Proposal> {
    let cause = match alarm {
        Alarm::Unknown(cause) | Alarm::Raised(cause) => Some(cause),
        Alarm::Inherited | Alarm::Clear => None,
    };
    let is_needed_for_quota = cause == Some(Cause::Quota) && quota == QuotaState::NearlyFull;
    match space {
        // The write found no alarm, so an operator may have disarmed one that counts as raised.
        _ if quota == QuotaState::Exceeded => Some(Proposal::Raise(Cause::Quota)),
        SpaceState::BlocksWrites if alarm == Alarm::Raised(Cause::Disk) => None,
        SpaceState::BlocksWrites => Some(Proposal::Raise(Cause::Disk)),
        SpaceState::Undecided => None,
        SpaceState::Free | SpaceState::Full if is_needed_for_quota => None,
        SpaceState::Free | SpaceState::Full => cause.map(Proposal::Clear),
    }
}

/// Keeps this node's NOSPACE alarm in line with its disk space and its quota, for as long as the
/// node runs.
pub(crate) async fn maintain_space_alarm(node: Node, api: Api, quota_bytes: Option<u64>) {
    reserve_space_for_starts(&node).await;
    // Without a leader it is unknown whether the other servers have space.
    if task_health::idle(node.watch_status().wait_for(|status| status.leader.is_some()))
        .await
        .is_err()
    {
        return;
    }

    let mut alarm = Alarm::Inherited;
    let mut logged = SpaceState::Free;
    let mut short_since = None;
    let mut wanted = api.quota_alarm_wanted().subscribe();

    loop {
        let space = space_state(&node, &mut short_since);
        if space != logged && space != SpaceState::Undecided {
            log_space(&node, space);
            logged = space;
            reserve_space_for_starts(&node).await;
        }
        if space == SpaceState::Free {
            trouble::end(EventId::DiskFull);
        }

        if alarm == Alarm::Inherited && short_since.is_none() {
            alarm = inherited(&node).await;
        }
        let is_exceeded = *wanted.borrow();
        let quota = match quota_bytes {
            _ if is_exceeded => QuotaState::Exceeded,
            // A store read failure is reported elsewhere.
            Some(quota) if alarm != Alarm::Clear => {
                QuotaState::of(node.store().size().map_or(quota, |size| size.in_use), quota)
            }
            Some(_) | None => QuotaState::Free,
        };

        if let Some(proposal) = decide(alarm, space, quota) {
            alarm = carry_out(&node, proposal).await;
        }
        if is_exceeded {
            api.quota_alarm_wanted().send_replace(false);
        }

        tokio::select! {
            () = task_health::rest(&*node.env().clock, POLL_INTERVAL) => {}
            _ = wanted.wait_for(|wanted| *wanted) => {}
        }
    }
}

/// Returns the state of the disk. `short_since` tracks the start of the grace period.
fn space_state(node: &Node, short_since: &mut Option<Instant>) -> SpaceState {
    if !node.is_short_of_space() {
        *short_since = None;
        return if node.is_full() { SpaceState::Full } else { SpaceState::Free };
    }
    let now = node.env().clock.now();
    let grace_end = *short_since.get_or_insert(now) + GRACE_PERIOD;
    if now < grace_end { SpaceState::Undecided } else { SpaceState::BlocksWrites }
}

/// Determines the alarm state that the previous process left, after applying the whole log.
async fn inherited(node: &Node) -> Alarm {
    if node.catch_up(node.env().clock.now() + PEER_TIMEOUT).await.is_err() {
        return Alarm::Inherited;
    }
    // The cause is not stored. The quota's alarm ends only when both disk and quota have space.
    let is_raised = alarmed(node).contains(&node.status().node);
    if is_raised { Alarm::Raised(Cause::Quota) } else { Alarm::Clear }
}

/// Proposes a change of this node's alarm, and returns the alarm's state afterwards.
async fn carry_out(node: &Node, proposal: Proposal) -> Alarm {
    let own = node.status().node;
    match proposal {
        Proposal::Raise(cause) if propose_alarm(node, own, true).await => Alarm::Raised(cause),
        Proposal::Clear(_) if propose_alarm(node, own, false).await => {
            tracing::info!("cleared this server's NOSPACE alarm, because there is space again");
            Alarm::Clear
        }
        Proposal::Raise(cause) | Proposal::Clear(cause) => Alarm::Unknown(cause),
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
        SpaceState::Undecided => {}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_follows_its_cause_even_if_a_proposal_had_no_outcome() {
        use Alarm::{Inherited, Raised, Unknown};
        use Cause::{Disk, Quota};
        use Proposal::{Clear, Raise};
        use SpaceState::{BlocksWrites, Free, Full, Undecided};
        let percent = |in_use| QuotaState::of(in_use, 100);
        for (alarm, space, quota, expected) in [
            (Alarm::Clear, Free, percent(99), None),
            (Alarm::Clear, Full, percent(0), None),
            (Alarm::Clear, Undecided, percent(0), None),
            (Alarm::Clear, BlocksWrites, percent(0), Some(Raise(Disk))),
            (Alarm::Clear, Free, QuotaState::Exceeded, Some(Raise(Quota))),
            (Inherited, Free, percent(0), None),
            (Inherited, BlocksWrites, percent(0), Some(Raise(Disk))),
            (Raised(Quota), Free, QuotaState::Exceeded, Some(Raise(Quota))),
            (Raised(Quota), Free, percent(90), None),
            (Raised(Quota), Free, percent(89), Some(Clear(Quota))),
            (Raised(Quota), Undecided, percent(0), None),
            (Unknown(Quota), Free, percent(90), None),
            (Unknown(Quota), Free, percent(89), Some(Clear(Quota))),
            (Raised(Disk), BlocksWrites, percent(0), None),
            (Raised(Disk), Full, percent(99), Some(Clear(Disk))),
            (Unknown(Disk), BlocksWrites, percent(0), Some(Raise(Disk))),
            (Unknown(Disk), Free, percent(0), Some(Clear(Disk))),
        ] {
            assert_eq!(decide(alarm, space, quota), expected, "{alarm:?}, {space:?}, {quota:?}");
        }
    }
}
