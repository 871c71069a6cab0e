//! Decides which message is due. Pure: time is an argument.
//!
//! It compares what holds with what was told, and keeps no queue. So a receiver that was down for a
//! day gets what matters then, and any server can go on where another one has stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::conditions::{Condition, Kind};

/// The wait before an end is told doubles with each return of a condition, this often at most.
const DOUBLINGS_MAX: u32 = 9;

/// What a server that has restarted needs minutes to find again, with doublings that outlast it.
const SLOW_TO_FIND: [(Kind, u32); 3] =
    [(Kind::BackupOld, 6), (Kind::BackupFailed, 6), (Kind::WorkerAway, 3)];

/// A condition that returns after so many delays does not flap: six hours.
const CALM_DELAYS: u32 = 720;

/// The last message about one condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Told {
    /// Counts the messages about it, so that two servers know whose entry is newer.
    count: u64,
    /// How often it has returned soon after its end.
    flaps: u32,
    pub(super) is_over: bool,
    pub(super) condition: Condition,
}

/// What the cluster has told, by id and board.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger(BTreeMap<String, Told>);

/// What this server has seen of one condition.
#[derive(Debug)]
struct Sighting {
    /// The last look that did not show it to be absent.
    at: Instant,
    /// For how long it has been an alarm. Absences shorter than the delay do not reset this.
    alarm_for: Duration,
    /// It was absent for a long time before that.
    was_calm: bool,
    /// As of the last look, if it was an alarm then.
    alarm: Option<Condition>,
}

impl Sighting {
    const fn new(at: Instant) -> Self {
        Self { at, alarm_for: Duration::ZERO, was_calm: false, alarm: None }
    }
}

/// Compares the conditions with the messages that were sent.
#[derive(Debug)]
pub(super) struct Teller {
    delay: Duration,
    seen: BTreeMap<String, Sighting>,
    pub(super) ledger: Ledger,
}

fn key(condition: &Condition) -> String {
    // Each restore is news of its own.
    let about =
        if condition.is_news() { Some(&condition.sentence) } else { condition.board.as_ref() };
    format!("{}/{}", condition.id, about.map_or("", String::as_str))
}

impl Teller {
    /// A condition is told when it has lasted for `delay`, and so is its end.
    pub(super) fn new(delay: Duration) -> Self {
        Self { delay, seen: BTreeMap::new(), ledger: Ledger::default() }
    }

    /// Takes over what another server knows better.
    pub(super) fn merge(&mut self, theirs: Ledger) {
        // The two sides of a partition may count alike. An end that is told twice does no harm.
        let rank = |told: &Told| (told.count, !told.is_over, told.condition.severity);
        for (key, told) in theirs.0 {
            let own = self.ledger.0.entry(key).or_insert_with(|| told.clone());
            if rank(&told) <= rank(own) {
                continue;
            }
            // A server that started alone has counted from the beginning, and its end is still due.
            if !own.is_over && told.is_over && told.condition.since < own.condition.since {
                own.count = told.count + 1;
            } else {
                *own = told;
            }
        }
    }

    /// Takes the list of conditions as it is now.
    pub(super) fn look(&mut self, now: Instant, conditions: &[Condition]) {
        let holding: BTreeMap<String, &Condition> =
            conditions.iter().map(|condition| (key(condition), condition)).collect();
        for key in holding.keys().chain(self.ledger.0.keys()) {
            self.seen.entry(key.clone()).or_insert_with(|| Sighting::new(now));
        }
        let is_unknown = |told: &Told| {
            let away =
                |one: &Condition| one.is(Kind::ServerAway) && one.board == told.condition.board;
            !told.is_over && conditions.iter().any(away)
        };
        for (key, seen) in &mut self.seen {
            let (gap, was_alarm) = (now.duration_since(seen.at), seen.alarm.take().is_some());
            match holding.get(key) {
                Some(condition) if condition.is_alarm() || condition.is_news() => {
                    if was_alarm {
                        seen.alarm_for += gap;
                    } else if self.delay <= gap {
                        seen.alarm_for = Duration::ZERO;
                        seen.was_calm = self.delay * CALM_DELAYS <= gap;
                    }
                    (seen.at, seen.alarm) = (now, Some((*condition).clone()));
                }
                // Expected for now, as in a rollout: neither begun nor over.
                Some(_) => (seen.at, seen.alarm_for) = (now, Duration::ZERO),
                // A board that is away says nothing of its card.
                None if self.ledger.0.get(key).is_some_and(is_unknown) => seen.at = now,
                None => {}
            }
        }
    }

    /// The list is not known now, so the time since the last look is no absence.
    pub(super) fn cannot_look(&mut self, now: Instant) {
        self.seen.values_mut().for_each(|seen| seen.at = now);
    }

    /// The next message: the most urgent begin, else an end.
    pub(super) fn due(&self, now: Instant) -> Option<Told> {
        let due = self.seen.iter().filter_map(|(key, seen)| {
            let told = self.ledger.0.get(key);
            match &seen.alarm {
                Some(alarm) => self.begin(seen, alarm, told),
                None => self.end(now.duration_since(seen.at), told?),
            }
        });
        due.rev().max_by_key(|told| (!told.is_over, told.condition.severity))
    }

    fn begin(&self, seen: &Sighting, alarm: &Condition, told: Option<&Told>) -> Option<Told> {
        let (count, flaps) = match told {
            _ if seen.alarm_for < self.delay => return None,
            None => (0, 0),
            Some(told) if told.is_over && seen.was_calm => (told.count, 0),
            Some(told) if told.is_over => (told.count, told.flaps.saturating_add(1)),
            Some(told) if told.condition.severity < alarm.severity => (told.count, told.flaps),
            Some(_) => return None,
        };
        Some(Told { count: count + 1, flaps, is_over: false, condition: alarm.clone() })
    }

    fn end(&self, absent_for: Duration, told: &Told) -> Option<Told> {
        let slow = SLOW_TO_FIND.iter().find(|(kind, _)| told.condition.is(*kind));
        let least = slow.map_or(0, |(_, doublings)| *doublings);
        let wait = self.delay * (1 << told.flaps.clamp(least, DOUBLINGS_MAX));
        let is_due = !told.is_over && !told.condition.is_news() && wait <= absent_for;
        is_due.then(|| Told { count: told.count + 1, is_over: true, ..told.clone() })
    }

    /// The receiver has this message.
    pub(super) fn delivered(&mut self, told: Told) {
        self.merge(Ledger([(key(&told.condition), told)].into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::Severity::{self, Critical, Notice, Warning};

    const DELAY: u64 = 30;

    fn condition(kind: Kind, severity: Severity) -> Condition {
        let (id, board) = (kind.id().to_owned(), Some("pi-2".to_owned()));
        Condition { id, board, severity, since: 0, sentence: String::new(), remedy: String::new() }
    }

    /// A teller whose receiver takes everything.
    struct Run(Teller, Instant);

    impl Run {
        fn new() -> Self {
            Self(Teller::new(Duration::from_secs(DELAY)), Instant::now())
        }

        fn lasts(&mut self, seconds: u64, conditions: &[Condition]) -> Vec<String> {
            let mut said = Vec::new();
            for _ in 0..seconds {
                self.1 += Duration::from_secs(1);
                self.0.look(self.1, conditions);
                while let Some(told) = self.0.due(self.1) {
                    let state = if told.is_over { "end" } else { told.condition.severity.word() };
                    said.push(format!("{state} {}", told.condition.id));
                    self.0.delivered(told);
                }
            }
            said
        }
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn begin_worsening_and_end_are_told_once_and_a_short_one_never() {
        let (mut run, full) = (Run::new(), |severity| [condition(Kind::CardFull, severity)]);
        assert_eq!(run.lasts(DELAY - 1, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(DELAY + 1, &[]), NOTHING);
        assert_eq!(run.lasts(DELAY - 1, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(600, &full(Warning)), ["warning card-full"]);
        assert_eq!(run.lasts(600, &full(Critical)), ["critical card-full"]);
        assert_eq!(run.lasts(600, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(600, &[]), ["end card-full"]);
    }

    #[test]
    fn board_in_its_turn_is_no_alarm_and_what_it_had_before_does_not_end() {
        let mut run = Run::new();
        let (hot, away) = (condition(Kind::TooHot, Warning), Kind::ServerAway);
        assert_eq!(run.lasts(60, &[hot]), ["warning too-hot"]);
        assert_eq!(run.lasts(600, &[condition(away, Notice)]), NOTHING);
        assert_eq!(run.lasts(600, &[condition(away, Warning)]), ["warning server-away"]);
        assert_eq!(run.lasts(60, &[]), ["end server-away", "end too-hot"]);
    }

    #[test]
    fn flapping_at_any_pace_is_told_but_is_no_flood() {
        for (on, off) in [(2, 2), (20, 20), (40, 40), (60, 300), (120, 1_800), (60, 3_600)] {
            let (mut run, mut said) = (Run::new(), Vec::new());
            for _ in 0..86_400 / (on + off) {
                said.extend(run.lasts(on, &[condition(Kind::UnderVoltage, Warning)]));
                said.extend(run.lasts(off, &[]));
            }
            assert!((1..=16).contains(&said.len()), "{on} s in {off} s: {} a day", said.len());

            run.lasts(86_400, &[]);
            run.lasts(60, &[condition(Kind::UnderVoltage, Warning)]);
            assert_eq!(run.lasts(DELAY, &[]), ["end under-voltage"], "calm again");
        }
    }

    #[test]
    fn what_a_server_told_while_it_was_alone_ends_although_the_others_have_counted_further() {
        let (mut others, mut alone) = (Run::new(), Run::new());
        let outage = |since| [Condition { since, ..condition(Kind::NoQuorum, Critical) }];
        others.lasts(60, &outage(1));
        others.lasts(60, &[]);
        assert_eq!(alone.lasts(60, &outage(2)), ["critical no-quorum"]);

        alone.0.merge(others.0.ledger.clone());
        others.0.merge(alone.0.ledger.clone());
        assert_eq!(others.lasts(60, &[]), ["end no-quorum"]);
    }

    #[test]
    fn another_server_goes_on_from_the_ledger() {
        let (mut first, mut second) = (Run::new(), Run::new());
        let slow = [condition(Kind::CardSlow, Warning)];
        assert_eq!(first.lasts(60, &slow), ["warning card-slow"]);
        second.0.merge(first.0.ledger.clone());
        assert_eq!(second.lasts(60, &slow), NOTHING);
        assert_eq!(second.lasts(60, &[]), ["end card-slow"]);

        second.0.merge(first.0.ledger.clone());
        first.0.merge(second.0.ledger.clone());
        assert_eq!([first.lasts(60, &[]), second.lasts(60, &[])].concat(), NOTHING);
    }

    #[test]
    fn trouble_with_backups_that_a_restart_forgets_is_not_over() {
        let (mut run, late) = (Run::new(), [condition(Kind::BackupOld, Warning)]);
        assert_eq!(run.lasts(60, &late), ["warning backup-old"]);
        assert!(run.lasts(25 * 60, &[]).is_empty() && run.lasts(60, &late).is_empty());
        assert_eq!(run.lasts(35 * 60, &[]), ["end backup-old"]);
    }
}
