//! Makes conditions of findings: remembers since when each has been found without a break.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::condition::{Condition, Kind, Severity};

/// A start is told anew when the wall clock was set by more than this, in seconds.
const STEP: u64 = 5;

/// What one look finds wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    pub(super) board: Option<String>,
    pub(super) severity: Severity,
    pub(super) sentence: String,
    pub(super) remedy: String,
    /// How long it had been so before it could be found.
    pub(super) lasted: Duration,
    /// It is no condition until it has lasted so long.
    pub(super) patience: Duration,
    /// It is a notice until it has lasted so long.
    pub(super) excused: Duration,
}

impl Finding {
    /// A warning about the whole cluster that counts at once.
    pub(super) fn new(kind: Kind, sentence: String, remedy: &str) -> Self {
        Self {
            kind,
            board: None,
            severity: Severity::Warning,
            sentence,
            remedy: remedy.to_owned(),
            lasted: Duration::ZERO,
            patience: Duration::ZERO,
            excused: Duration::ZERO,
        }
    }

    pub(super) fn on(self, board: &str) -> Self {
        Self { board: Some(board.to_owned()), ..self }
    }

    /// As it is at this moment, without a tracker.
    pub(super) fn at(self, wall: i64) -> Condition {
        let Self { kind, board, severity, sentence, remedy, lasted, .. } = self;
        let since = wall.saturating_sub_unsigned(lasted.as_secs());
        Condition { id: kind.id().to_owned(), board, severity, since, sentence, remedy }
    }

    pub(super) fn with(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

/// A finding that lasts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    pub(super) began: Instant,
    pub(super) severity: Severity,
    since: i64,
}

/// The findings that last, each with its start.
#[derive(Debug, Default)]
pub(super) struct Tracker(BTreeMap<(Kind, Option<String>), Open>);

impl Tracker {
    /// What the last look found of this kind.
    pub(super) fn open(&self, kind: Kind) -> Option<Open> {
        self.0.iter().find(|((known, _), _)| *known == kind).map(|(_, open)| *open)
    }

    /// The conditions after this look. Of two findings with one key the first counts.
    pub(super) fn update(
        &mut self,
        found: Vec<Finding>,
        now: Instant,
        wall: i64,
    ) -> Vec<Condition> {
        let before = std::mem::take(&mut self.0);
        let mut conditions = Vec::new();
        for Finding { kind, board, severity, sentence, remedy, lasted, patience, excused } in found
        {
            let key = (kind, board.clone());
            if self.0.contains_key(&key) {
                continue;
            }
            let known = before.get(&key);
            let began = known.map_or(now.checked_sub(lasted).unwrap_or(now), |open| open.began);
            let age = now.saturating_duration_since(began);
            let severity = if age < excused { Severity::Notice } else { severity };
            let reckoned = wall.saturating_sub_unsigned(age.as_secs());
            let told = known.map(|open| open.since);
            let since = told.filter(|told| told.abs_diff(reckoned) <= STEP).unwrap_or(reckoned);
            self.0.insert(key, Open { began, severity, since });
            if patience <= age {
                let id = kind.id().to_owned();
                conditions.push(Condition { id, board, severity, since, sentence, remedy });
            }
        }
        conditions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_stays_follows_a_clock_that_is_set_and_is_new_after_a_break() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let finding = Finding {
            patience: Duration::from_secs(10),
            ..Finding::new(Kind::TooHot, "hot".to_owned(), "cool")
        };
        for (second, wall, count, since) in [
            (0, 100, 1, None),
            (10, 110, 2, Some(100)),
            (20, 121, 1, Some(100)),
            (30, 5_030, 1, Some(5_000)),
            (40, 5_040, 0, None),
            (50, 5_050, 1, None),
            (60, 5_060, 1, Some(5_050)),
        ] {
            let now = start + Duration::from_secs(second);
            let conditions = tracker.update(vec![finding.clone(); count], now, wall);
            let starts: Vec<i64> = conditions.iter().map(|one| one.since).collect();
            assert_eq!(starts, Vec::from_iter(since), "second {second}");
        }
    }
}
