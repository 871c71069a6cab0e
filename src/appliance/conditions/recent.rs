//! Derives the status page's recent events from the difference between two overviews.

use std::time::Instant;

use super::checks::cluster_feature_checks::ClusterOverview;
use super::condition::{Condition, Kind, Severity};
use super::overview::HealthOverview;
use super::servers::BoardOverview;
use k3s_server_base::formatting::{one_line, size};

/// A change in the cluster that this server observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentEvent {
    /// The time at which this server observed the change.
    pub at: Instant,
    /// The severity, if the event is the start of a condition.
    pub severity: Option<Severity>,
    /// A one-sentence description, without a full stop.
    pub sentence: String,
}

/// Returns the events that lead from `before` to `now`, in the order in which they are listed.
pub(super) fn between(
    before: &HealthOverview,
    now: &HealthOverview,
    at: Instant,
) -> Vec<RecentEvent> {
    let plain = |sentence| RecentEvent { at, severity: None, sentence };
    let began = now.conditions.iter().rev().filter(|new| {
        !is_transient(new)
            && !before
                .conditions
                .iter()
                .any(|old| old.key() == new.key() && new.severity <= old.severity)
    });
    let began = began.map(|new| RecentEvent {
        at,
        severity: Some(new.severity),
        sentence: new.sentence.clone(),
    });
    let ended = before
        .conditions
        .iter()
        .filter(|old| !is_transient(old) && !old.is_past_event())
        .filter_map(|old| end(old, now));
    let others = boards(before, now).into_iter().chain(backup(before, now));
    let others = others.chain(shared(&before.shared, &now.shared));
    ended.chain(others).map(plain).chain(began).collect()
}

/// Returns whether the condition appears briefly at every server start, and so is not worth an
/// event.
fn is_transient(condition: &Condition) -> bool {
    condition.is(Kind::Unknown)
}

/// Describes the end of the condition `old`, if it has ended. The local conditions of an
/// unreachable server are unknown rather than resolved.
fn end(old: &Condition, now: &HealthOverview) -> Option<String> {
    if now.conditions.iter().any(|new| new.key() == old.key()) {
        return None;
    }
    let board = now.boards.iter().find(|board| Some(&board.name) == old.board.as_ref());
    match board {
        Some(board) if old.is(Kind::ServerAway) => {
            Some(format!("{} is responding again", board.name))
        }
        Some(board) if board.measurements.is_none() => None,
        None if old.is(Kind::ServerAway) => None,
        _ if old.is(Kind::NoQuorum) => Some("The quorum is restored".to_owned()),
        _ => Some(format!("Resolved: {}", old.sentence)),
    }
}

fn boards(before: &HealthOverview, now: &HealthOverview) -> Vec<String> {
    let mut events = Vec::new();
    if before.boards.is_empty() {
        return events;
    }
    for old in before.boards.iter().filter(|old| now.boards.iter().all(|new| new.id != old.id)) {
        events.push(format!("{} has left the cluster", old.name));
    }
    for new @ BoardOverview { name, .. } in &now.boards {
        let old = before.boards.iter().find(|old| old.id == new.id);
        if old.is_none() {
            events.push(format!("{name} has joined the cluster"));
        }
        if new.is_leader && !old.is_some_and(|old| old.is_leader) {
            events.push(format!("{name} has become the leader"));
        }
    }
    events
}

fn shared(before: &ClusterOverview, now: &ClusterOverview) -> Vec<String> {
    let holder = now.holder().filter(|new| before.holder() != Some(new));
    let current_node = now.current_node().filter(|new| before.current_node() != Some(new));
    let ended = before.rollout.as_ref().filter(|_| now.rollout.is_none());
    let events = [
        holder.map(|holder| format!("{holder} has taken over the cluster address")),
        current_node
            .and_then(|_| now.rollout_summary())
            .map(|summary| format!("Rollout {summary}")),
        ended.map(|rollout| format!("The rollout \"{}\" has ended", rollout.name)),
    ];
    events.iter().flatten().map(|sentence| one_line(sentence)).collect()
}

fn backup(before: &HealthOverview, now: &HealthOverview) -> Option<String> {
    let new = now.backup.as_ref()?;
    let started = before.boards.iter().filter_map(|board| board.measurements.as_ref());
    // A backup that predates the previous measurements is not new; this server only just learned of
    // it.
    let is_fresh =
        started.map(|measurements| measurements.clock).min().is_some_and(|then| then <= new.made);
    (is_fresh && before.backup.as_ref().is_none_or(|old| old.order() < new.order()))
        .then(|| format!("A backup of {} was created", size(new.bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{WALL, board, condition};
    use crate::conditions::sections::BackupSummary;

    #[test]
    fn local_condition_is_not_resolved_while_its_server_is_unreachable() {
        let warning = |kind| vec![condition(kind, Some("pi-2"), Severity::Warning, 0)];
        let well = HealthOverview::of(&[board(1), board(2)]);
        let hot = HealthOverview { conditions: warning(Kind::TooHot), ..well.clone() };
        let mut unreachable =
            HealthOverview { conditions: warning(Kind::ServerAway), ..well.clone() };
        unreachable.boards[1].unreachable_for = Some(crate::boards::silence::UNREACHABLE);
        unreachable.boards[1].measurements = None;
        unreachable.boards[0].is_leader = true;
        let backup = |made| HealthOverview {
            backup: Some(BackupSummary { made, bytes: 2_048, ..BackupSummary::default() }),
            ..well.clone()
        };
        let old = backup(WALL - 600);
        let fresh = backup(WALL + 1);
        let alone = HealthOverview::of(&[board(1)]);
        let sequence = [&well, &hot, &hot, &unreachable, &hot, &old, &well, &fresh, &alone, &well];
        let events = sequence.windows(2).flat_map(|two| between(two[0], two[1], Instant::now()));
        assert_eq!(
            events.map(|event| event.sentence).collect::<Vec<_>>(),
            [
                "too-hot",
                "pi-1 has become the leader",
                "server-away",
                "pi-2 is responding again",
                "too-hot",
                "Resolved: too-hot",
                "A backup of 2.0 KiB was created",
                "pi-2 has left the cluster",
                "pi-2 has joined the cluster",
            ]
        );
    }
}
