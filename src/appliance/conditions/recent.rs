//! Tells what has happened in the cluster from the difference between two overviews.

use std::time::Instant;

use super::cluster_feature_checks::ClusterOverview;
use super::condition::{Condition, Kind, Severity};
use super::formatting::{one_line, size};
use super::overview::Overview;
use super::servers::BoardOverview;

/// Something that happened while this server ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// When this server saw it.
    pub at: Instant,
    /// That of a condition that began; `None` for everything else.
    pub severity: Option<Severity>,
    /// One sentence, without a full stop.
    pub sentence: String,
}

/// What lies between the two, in the order of telling.
pub(super) fn between(before: &Overview, now: &Overview, at: Instant) -> Vec<Event> {
    let plain = |sentence| Event { at, severity: None, sentence };
    let began = now.conditions.iter().rev().filter(|new| {
        !is_passing(new)
            && !before
                .conditions
                .iter()
                .any(|old| old.key() == new.key() && new.severity <= old.severity)
    });
    let began =
        began.map(|new| Event { at, severity: Some(new.severity), sentence: new.sentence.clone() });
    let ended = before
        .conditions
        .iter()
        .filter(|old| !is_passing(old) && !old.is_news())
        .filter_map(|old| end(old, now));
    let others = boards(before, now).into_iter().chain(backup(before, now));
    let others = others.chain(shared(&before.shared, &now.shared));
    ended.chain(others).map(plain).chain(began).collect()
}

/// Every start of a server has it for a moment.
fn is_passing(condition: &Condition) -> bool {
    condition.is(Kind::Unknown)
}

/// What a board found of itself is unknown while it is silent, and not over.
fn end(old: &Condition, now: &Overview) -> Option<String> {
    if now.conditions.iter().any(|new| new.key() == old.key()) {
        return None;
    }
    let board = now.boards.iter().find(|board| Some(&board.name) == old.board.as_ref());
    match board {
        Some(board) if old.is(Kind::ServerAway) => Some(format!("{} answers again", board.name)),
        Some(board) if board.vitals.is_none() => None,
        None if old.is(Kind::ServerAway) => None,
        _ if old.is(Kind::NoQuorum) => Some("The quorum is back".to_owned()),
        _ => Some(format!("Over: {}", old.sentence)),
    }
}

fn boards(before: &Overview, now: &Overview) -> Vec<String> {
    let mut said = Vec::new();
    if before.boards.is_empty() {
        return said;
    }
    for old in before.boards.iter().filter(|old| now.boards.iter().all(|new| new.id != old.id)) {
        said.push(format!("{} has left the cluster", old.name));
    }
    for new @ BoardOverview { name, .. } in &now.boards {
        let old = before.boards.iter().find(|old| old.id == new.id);
        if old.is_none() {
            said.push(format!("{name} has joined the cluster"));
        }
        if new.is_leader && !old.is_some_and(|old| old.is_leader) {
            said.push(format!("{name} has become the leader"));
        }
    }
    said
}

fn shared(before: &ClusterOverview, now: &ClusterOverview) -> Vec<String> {
    let holder = now.holder().filter(|new| before.holder() != Some(new));
    let turn = now.turn().filter(|new| before.turn() != Some(new));
    let ended = before.rollout.as_ref().filter(|_| now.rollout.is_none());
    let said = [
        holder.map(|holder| format!("{holder} has taken the cluster's address")),
        turn.and_then(|_| now.rollout_summary()).map(|summary| format!("Rollout {summary}")),
        ended.map(|rollout| format!("The rollout \"{}\" is over", rollout.name)),
    ];
    said.iter().flatten().map(|sentence| one_line(sentence)).collect()
}

fn backup(before: &Overview, now: &Overview) -> Option<String> {
    let new = now.backup.as_ref()?;
    let started = before.boards.iter().filter_map(|board| board.vitals.as_ref());
    // One that is merely heard of now is older than the measurements before.
    let is_fresh = started.map(|vitals| vitals.clock).min().is_some_and(|then| then <= new.made);
    (is_fresh && before.backup.as_ref().is_none_or(|old| old.name != new.name))
        .then(|| format!("A backup of {} was made", size(new.bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{WALL, board, condition};
    use crate::conditions::sections::BackupSummary;

    #[test]
    fn a_board_that_goes_and_returns_is_told_and_its_heat_is_not_over_meanwhile() {
        let warning = |kind| vec![condition(kind, Some("pi-2"), Severity::Warning, 0)];
        let well = Overview::of(&[board(1), board(2)]);
        let hot = Overview { conditions: warning(Kind::TooHot), ..well.clone() };
        let mut away = Overview { conditions: warning(Kind::ServerAway), ..well.clone() };
        (away.boards[1].away_for, away.boards[1].vitals) =
            (Some(crate::boards::silence::AWAY), None);
        away.boards[0].is_leader = true;
        let backup = |made| Overview {
            backup: Some(BackupSummary { made, bytes: 2_048, ..BackupSummary::default() }),
            ..well.clone()
        };
        let (old, fresh, alone) = (backup(WALL - 600), backup(WALL + 1), Overview::of(&[board(1)]));
        let story = [&well, &hot, &hot, &away, &hot, &old, &well, &fresh, &alone, &well];
        let events = story.windows(2).flat_map(|two| between(two[0], two[1], Instant::now()));
        assert_eq!(
            events.map(|event| event.sentence).collect::<Vec<_>>(),
            [
                "too-hot",
                "pi-1 has become the leader",
                "server-away",
                "pi-2 answers again",
                "too-hot",
                "Over: too-hot",
                "A backup of 2.0 KiB was made",
                "pi-2 has left the cluster",
                "pi-2 has joined the cluster",
            ]
        );
    }
}
