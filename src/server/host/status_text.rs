//! Periodic reporting: the status line in `systemctl status`, and log entries for leadership,
//! alarms and suppressed messages.

use std::collections::BTreeSet;
use std::time::Duration;

use k3s_server_base::announce;
use k3s_server_base::env::{Clock, Env};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::systemd::Notifier;
use k3s_server_base::task_health;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::status::{self, NodeStatus, Outage, WriteStatus, written_today};
use k3s_server_host::telemetry::repeat::RepeatFilter;
use k3s_server_raft::{Node, Status};

/// The interval at which the status line and the alarms are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Formats the status line for `systemctl status`, with the node's role, lag and fsync latency.
fn sentence(node_status: &NodeStatus, clock: &dyn Clock) -> String {
    let status = &node_status.status;
    let voters = status.voters();
    let servers = if voters == 1 { "server" } else { "servers" };
    let mut status_line = format!("{} of {voters} {servers}", status.role.word());

    if let Some(outage) = &node_status.outage {
        status_line.push_str(&format!(", {}", outage.sentence(clock)));
    } else if node_status.writes() == WriteStatus::Wait {
        status_line.push_str(", no leader: writes are blocked");
    } else if status.leader != Some(status.node) {
        let leader = status.leader_name().unwrap_or_default();
        status_line.push_str(&format!(", leader is {leader}"));
    }
    status_line.push_str(&format!(", term {}", status.term));

    let lag = status.committed.get().saturating_sub(status.applied.get());
    if lag > 0 {
        let entries = if lag == 1 { "entry" } else { "entries" };
        status_line.push_str(&format!(", {lag} {entries} behind"));
    }
    if node_status.log.fsync_latency_micros.count > 0 {
        let millis = node_status.barrier_seconds(0.99) * 1e3;
        status_line.push_str(&format!(", fsync p99 {millis:.0} ms"));
    }

    for broken in node_status.broken_links.iter().filter(|broken| broken.last_seen.is_none()) {
        status_line.push_str(&format!("; {}", broken.link.describe(status)));
    }
    if let Some(notice) = &node_status.notice {
        status_line.push_str(&format!("; {notice}"));
    }
    status_line
}

/// Keeps systemd's `STATUS=` up to date, and logs changes of leader and quorum.
pub(crate) async fn report_status(node: Node, notifier: Notifier) {
    let mut status_changes = node.watch_status();
    let mut quorum_changes = node.watch_quorum_loss();

    let mut status_line = String::new();
    let mut logged_leader = None;
    let mut logged_outage = None;

    loop {
        quorum_changes.borrow_and_update();
        status_changes.borrow_and_update();
        let raft_status = node.status();
        let node_status = NodeStatus::of(&node);

        let text = sentence(&node_status, &*node.env().clock);
        if status_line != text {
            notifier.status(&text);
            status_line = text;
        }

        if needs_logging(&raft_status, logged_leader) {
            announce_leader(&raft_status, logged_leader.is_some());
            logged_leader = Some(raft_status.leader);
        }
        announce_outage(&node, logged_outage.as_ref(), node_status.outage.as_ref());
        logged_outage = node_status.outage;

        tokio::select! {
            changed = status_changes.changed() => if changed.is_err() { return },
            changed = quorum_changes.changed() => if changed.is_err() { return },
            () = task_health::rest(&*node.env().clock, REFRESH_INTERVAL) => {}
        }
    }
}

/// Returns whether the current leader still has to be logged. A resyncing server learns its
/// leader's id before it has the member list, so logging waits until the name is known.
fn needs_logging(status: &Status, logged_leader: Option<Option<NodeId>>) -> bool {
    let is_member = |leader| status.members.iter().any(|member| member.id == leader);
    logged_leader != Some(status.leader) && status.leader.is_none_or(is_member)
}

fn announce_leader(status: &Status, had_one: bool) {
    match status.leader_name() {
        Some(name) => announce!(
            EventId::LeaderChanged,
            { fields::TERM } = status.term.get(),
            { fields::LEADER } = name.as_str(),
            "leader is {name}, term {}",
            status.term
        ),
        None if had_one => announce!(EventId::LeaderLost, "no leader; writes are blocked"),
        None => {}
    }
}

/// Logs the loss of quorum whenever the set of unreachable servers changes, and logs the recovery.
fn announce_outage(node: &Node, before: Option<&Outage>, now: Option<&Outage>) {
    match (before, now) {
        (None, None) => {}
        (Some(_), None) if status::status(node).leader.is_some() => {
            tracing::info!(
                { fields::CODE } = "quorum-restored",
                "a majority of the servers is reachable again; writes have resumed"
            );
        }
        (Some(_), None) => {}
        (before, Some(now)) if before.is_some_and(|before| before.silent == now.silent) => {}
        (_, Some(now)) => announce!(
            EventId::LeaderLost,
            fix: now.remedy_in_one_line(&status::own_name(node)).as_str(),
            "no quorum: {}",
            now.sentence(&*node.env().clock)
        ),
    }
}

/// Logs the alarms that are raised or cleared anywhere in the cluster.
pub(crate) async fn report_alarms(node: Node) {
    let mut known: BTreeSet<(NodeId, AlarmType)> = BTreeSet::new();
    loop {
        // A store read failure is reported elsewhere.
        if let Ok(alarms) = node.store().read().and_then(|view| view.alarms()) {
            let now = alarms
                .into_iter()
                .filter_map(|(member, kind)| Some((member, AlarmType::try_from(kind).ok()?)))
                .collect();
            announce_alarms(&node.status(), &known, &now);
            known = now;
        }
        task_health::rest(&*node.env().clock, REFRESH_INTERVAL).await;
    }
}

fn announce_alarms(
    status: &Status,
    before: &BTreeSet<(NodeId, AlarmType)>,
    now: &BTreeSet<(NodeId, AlarmType)>,
) {
    for (member, kind) in now.difference(before) {
        let alarm = kind.as_str_name();
        let member = status.name_of(*member);
        announce!(
            EventId::AlarmRaised,
            { fields::ALARM } = alarm,
            { fields::PEER } = member.as_str(),
            "{member} has raised the alarm {alarm}"
        );
    }
    for (member, kind) in before.difference(now) {
        let alarm = kind.as_str_name();
        let member = status.name_of(*member);
        announce!(
            EventId::AlarmCleared,
            { fields::ALARM } = alarm,
            { fields::PEER } = member.as_str(),
            "the alarm {alarm} of {member} was cleared"
        );
    }
}

/// Periodically logs the number of suppressed log entries, and updates the daily count of written
/// bytes.
pub(crate) async fn update_counts(env: Env, repeats: RepeatFilter) {
    loop {
        task_health::rest(&*env.clock, REFRESH_INTERVAL).await;
        repeats.log_pending();
        let _so_far = written_today(env.clock.wall());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::metrics::{Histogram, MICROS};
    use k3s_server_base::testkit::ManualClock;
    use k3s_server_base::types::{LogIndex, Term};
    use k3s_server_raft::{Member, Role};
    use k3s_server_store::wal;

    fn member(id: u64, name: &str) -> Member {
        Member { id: NodeId::new(id), name: name.to_owned(), ..Member::default() }
    }

    fn status(role: Role, leader: Option<u64>) -> Status {
        Status {
            node: NodeId::new(1),
            role,
            term: Term::new(7),
            leader: leader.map(NodeId::new),
            committed: LogIndex::new(120),
            applied: LogIndex::new(120),
            members: vec![member(1, "pi-1"), member(2, "pi-2"), member(3, "pi-3")].into(),
            ..Status::default()
        }
    }

    #[test]
    fn leader_is_logged_once_and_by_name() {
        let nobody = Some(None);
        let pi_2 = Some(Some(NodeId::new(2)));
        let filling = Status { members: [].into(), ..status(Role::Follower, Some(2)) };
        for (status, logged_leader, expected) in [
            (&status(Role::Follower, None), None, true),
            (&status(Role::Follower, None), nobody, false),
            (&filling, nobody, false),
            (&status(Role::Follower, Some(2)), nobody, true),
            (&status(Role::Follower, Some(2)), pi_2, false),
            (&status(Role::Leader, Some(1)), pi_2, true),
            (&status(Role::Follower, None), pi_2, true),
        ] {
            assert_eq!(
                needs_logging(status, logged_leader),
                expected,
                "{:?} after {logged_leader:?}",
                status.leader
            );
        }
    }

    #[test]
    fn status_line_shows_role_leader_term_lag_and_fsync_latency() {
        let none = Histogram::new(&MICROS).snapshot();
        let barriers = Histogram::new(&MICROS);
        barriers.observe(15_000);
        let barriers = barriers.snapshot();
        let lagging = Status { applied: LogIndex::new(100), ..status(Role::Follower, Some(2)) };
        for (status, barriers, expected) in [
            (status(Role::Leader, Some(1)), &none, "leader of 3 servers, term 7"),
            (
                status(Role::Leader, Some(1)),
                &barriers,
                "leader of 3 servers, term 7, fsync p99 16 ms",
            ),
            (lagging, &none, "follower of 3 servers, leader is pi-2, term 7, 20 entries behind"),
            (
                status(Role::Candidate, None),
                &none,
                "candidate of 3 servers, no leader: writes are blocked, term 7",
            ),
        ] {
            let log = wal::WalStats {
                fsync_latency_micros: barriers.clone(),
                ..wal::WalStats::default()
            };
            let node_status = NodeStatus { status, log, ..NodeStatus::default() };
            assert_eq!(sentence(&node_status, &ManualClock::new()), expected);
        }
    }
}
