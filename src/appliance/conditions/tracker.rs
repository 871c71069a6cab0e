//! Turns findings into conditions by tracking how long each has been present without interruption.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::condition::{Condition, Kind, Severity};

/// The change of the wall clock, in seconds, above which a condition's start time is recomputed.
const CLOCK_STEP_SECONDS: u64 = 5;

/// The number of conditions of one kind that a list has.
const OF_ONE_KIND_MAX: usize = 20;

/// A problem detected by one run of the checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of the condition.
    #[serde(serialize_with = "write_kind", deserialize_with = "read_kind")]
    pub kind: Kind,
    /// The affected board, or `None` for the whole cluster.
    pub board: Option<String>,
    /// See [`Condition::app`].
    pub app: Option<String>,
    /// The severity of the condition.
    pub severity: Severity,
    /// The description of the problem.
    pub sentence: String,
    /// The fix.
    pub remedy: String,
    /// See [`Condition::is_independent`].
    pub is_independent: bool,
    /// The time for which the problem already existed when it was detected.
    pub(super) lasted: Duration,
    /// The time for which the problem must persist before it becomes a condition.
    pub(super) grace_period: Duration,
    /// The time for which the condition is only a notice.
    pub(super) warning_after: Duration,
}

fn write_kind<S: Serializer>(kind: &Kind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(kind.id())
}

fn read_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Kind, D::Error> {
    let id = String::deserialize(deserializer)?;
    let kind = Kind::ALL.iter().find(|kind| kind.id() == id);
    kind.copied().ok_or_else(|| D::Error::custom(format!("no condition has the id {id}")))
}

impl Finding {
    /// Creates a cluster-wide warning without a grace period.
    pub fn new(kind: Kind, sentence: String, remedy: &str) -> Self {
        Self {
            kind,
            board: None,
            app: None,
            severity: Severity::Warning,
            sentence,
            remedy: remedy.to_owned(),
            is_independent: false,
            lasted: Duration::ZERO,
            grace_period: Duration::ZERO,
            warning_after: Duration::ZERO,
        }
    }

    pub(super) fn on(self, board: &str) -> Self {
        Self { board: Some(board.to_owned()), ..self }
    }

    pub(super) fn about(self, app: &str) -> Self {
        Self { app: Some(app.to_owned()), ..self }
    }

    /// Converts the finding directly into a condition, without tracking it. `wall` is the current
    /// time.
    pub fn at(self, wall: i64) -> Condition {
        let since = wall.saturating_sub_unsigned(self.lasted.as_secs());
        self.into_condition(since)
    }

    fn into_condition(self, since: i64) -> Condition {
        let Self { kind, board, app, severity, sentence, remedy, is_independent, .. } = self;
        Condition {
            id: kind.id().to_owned(),
            board,
            app,
            severity,
            since,
            sentence,
            remedy,
            is_independent,
        }
    }

    pub(super) fn with(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

/// The tracked state of a finding that is still present.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenFinding {
    pub(super) began: Instant,
    pub(super) severity: Severity,
    since: i64,
}

/// What identifies a finding.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FindingKey {
    kind: Kind,
    board: Option<String>,
    app: Option<String>,
}

/// The findings that are still present, each with its start time.
#[derive(Debug, Default)]
pub(crate) struct FindingTracker(BTreeMap<FindingKey, OpenFinding>);

impl FindingTracker {
    /// Returns the first finding of this kind from the previous update.
    pub(super) fn open(&self, kind: Kind) -> Option<OpenFinding> {
        self.0.iter().find(|(key, _)| key.kind == kind).map(|(_, open)| *open)
    }

    /// Records the current findings and returns the active conditions. If two findings have the
    /// same kind, node and app, the first is used.
    pub(super) fn update(
        &mut self,
        found: Vec<Finding>,
        now: Instant,
        wall: i64,
    ) -> Vec<Condition> {
        let before = std::mem::take(&mut self.0);
        let mut conditions = Vec::new();
        for finding in found {
            let key = FindingKey {
                kind: finding.kind,
                board: finding.board.clone(),
                app: finding.app.clone(),
            };
            if self.0.contains_key(&key) {
                continue;
            }

            let known = before.get(&key);
            let began =
                known.map_or(now.checked_sub(finding.lasted).unwrap_or(now), |open| open.began);
            let age = now.saturating_duration_since(began);
            let severity =
                if age < finding.warning_after { Severity::Notice } else { finding.severity };

            let computed = wall.saturating_sub_unsigned(age.as_secs());
            let previous = known.map(|open| open.since);
            let since = previous
                .filter(|previous| previous.abs_diff(computed) <= CLOCK_STEP_SECONDS)
                .unwrap_or(computed);

            self.0.insert(key, OpenFinding { began, severity, since });
            if age >= finding.grace_period {
                conditions.push(finding.with(severity).into_condition(since));
            }
        }
        limit_per_kind(conditions)
    }
}

/// Keeps the most severe conditions of each kind, in their order. The last one of a kind counts the
/// others.
pub fn limit_per_kind(conditions: Vec<Condition>) -> Vec<Condition> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for (position, condition) in conditions.into_iter().enumerate() {
        kinds.entry(condition.id.clone()).or_default().push((position, condition));
    }

    let mut kept = Vec::new();
    for mut of_kind in kinds.into_values() {
        let others = of_kind.len().saturating_sub(OF_ONE_KIND_MAX);
        if others > 0 {
            of_kind.sort_by_key(|(_, condition)| Reverse(condition.severity));
            of_kind.truncate(OF_ONE_KIND_MAX);
            let (_, last) = &mut of_kind[OF_ONE_KIND_MAX - 1];
            last.sentence.push_str(&format!(" (and {others} more of this kind)"));
        }
        kept.extend(of_kind);
    }

    kept.sort_by_key(|(position, _)| *position);
    kept.into_iter().map(|(_, condition)| condition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_above_the_limit_of_their_kind_are_counted_and_the_worst_stay() {
        let on_board = |number: usize| {
            let severity = if number == 2_999 { Severity::Critical } else { Severity::Warning };
            Finding::new(Kind::TooHot, "hot".to_owned(), "cool")
                .on(&number.to_string())
                .with(severity)
        };
        let mut found: Vec<_> = (0..3_000).map(on_board).collect();
        found.push(Finding::new(Kind::NoQuorum, "lost".to_owned(), "wait"));

        let conditions = FindingTracker::default().update(found, Instant::now(), 0);

        assert_eq!(conditions.len(), 21);
        assert_eq!(conditions[18].sentence, "hot (and 2980 more of this kind)");
        assert_eq!(conditions[19].board.as_deref(), Some("2999"));
        assert_eq!(conditions[20].sentence, "lost");
    }

    #[test]
    fn start_time_is_stable_follows_clock_steps_and_resets_after_a_gap() {
        let mut tracker = FindingTracker::default();
        let start = Instant::now();
        let finding = Finding {
            grace_period: Duration::from_secs(10),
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
