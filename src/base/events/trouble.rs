//! Keeps this process's unresolved errors and its current notice, so that the status can show them
//! to a user who has not read the journal.
//!
//! An error is resolved when the matching success event is logged, or when the component that
//! failed calls [`end`]. A transient error, which describes one occurrence rather than a lasting
//! state, also expires once it has not recurred for an hour.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::EventId;
use crate::env::Clock;

/// The time for which a transient error is shown after its last occurrence.
const TRANSIENT_SHOWN_FOR: Duration = Duration::from_hours(1);

/// An error that this process has logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedError {
    /// The logged message.
    pub text: String,
    /// The wall-clock time at which the error was logged.
    pub at: SystemTime,
}

/// Success events, each with the errors that it resolves.
const ENDS: [(EventId, &[EventId]); 5] = {
    use EventId as E;
    [
        (E::Ready, &[E::Quarantined, E::MajorityForgot, E::StateDamaged, E::LogCorrupt]),
        (E::LeaderChanged, &[E::MajorityForgot]),
        (E::BackupWritten, &[E::BackupFailed]),
        (E::CertificateRenewed, &[E::CertificateProblem]),
        (E::Reloaded, &[E::ConfigurationError]),
    ]
};

fn ended_by(event: EventId) -> &'static [EventId] {
    ENDS.iter().find(|(success, _)| *success == event).map_or(&[], |(_, errors)| errors)
}

/// Returns whether an error describes a lasting state: it is logged once and stays active until it
/// is resolved.
pub const fn is_state(event: EventId) -> bool {
    use EventId as E;
    matches!(
        event,
        E::DiskFull
            | E::StateDamaged
            | E::Quarantined
            | E::MajorityForgot
            | E::SplitCluster
            | E::CertificateProblem
            | E::ConfigurationError
    )
}

/// The latest error for each event, oldest first. All errors without an event id share the key
/// `None`.
#[derive(Debug, Default)]
struct Errors(Vec<(Option<EventId>, Instant, LoggedError)>);

impl Errors {
    fn remember(&mut self, event: Option<EventId>, text: &str, clock: &dyn Clock) {
        self.0.retain(|(known, ..)| *known != event);
        self.0.push((event, clock.now(), LoggedError { text: text.to_owned(), at: clock.wall() }));
    }

    fn end(&mut self, over: &[EventId]) {
        self.0.retain(|(event, ..)| event.is_none_or(|event| !over.contains(&event)));
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|(event, logged_at, _)| {
            event.is_some_and(is_state) || now < *logged_at + TRANSIENT_SHOWN_FOR
        });
    }

    fn last(&self) -> Option<LoggedError> {
        self.0.last().map(|(.., trouble)| trouble.clone())
    }
}

static ERRORS: Mutex<Errors> = Mutex::new(Errors(Vec::new()));
static NOTICE: Mutex<Option<String>> = Mutex::new(None);

fn errors() -> MutexGuard<'static, Errors> {
    ERRORS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records a message that was logged at the error level.
pub fn remember(event: Option<EventId>, text: &str, clock: &dyn Clock) {
    errors().remember(event, text, clock);
}

/// Resolves the errors that this event ends. Called for each event logged below the error level.
pub fn resolve_by(event: EventId) {
    errors().end(ended_by(event));
}

/// Resolves the error that was logged with this event.
pub fn end(error: EventId) {
    errors().end(&[error]);
}

/// Drops transient errors that have not recurred for an hour. Call this every few seconds.
pub fn expire(now: Instant) {
    errors().expire(now);
}

/// Sets or clears the notice that the status shows until it is replaced.
pub fn notice(text: Option<String>) {
    *NOTICE.lock().unwrap_or_else(PoisonError::into_inner) = text;
}

/// Returns the current notice, as set by [`notice`].
pub fn current_notice() -> Option<String> {
    NOTICE.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Returns the events of all unresolved errors that describe a lasting state.
pub fn lasting() -> Vec<EventId> {
    errors().0.iter().filter_map(|(event, ..)| event.filter(|event| is_state(*event))).collect()
}

/// Returns this process's most recent unresolved error.
pub fn last() -> Option<LoggedError> {
    errors().last()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::ManualClock;

    fn shown(errors: &Errors) -> Option<String> {
        errors.last().map(|trouble| trouble.text)
    }

    #[test]
    fn resolving_an_error_reveals_an_older_unresolved_one() {
        let (mut errors, clock) = (Errors::default(), ManualClock::new());
        errors.remember(Some(EventId::DiskFull), "full", &clock);
        errors.remember(Some(EventId::BackupFailed), "no backup", &clock);
        errors.end(ended_by(EventId::Ready));
        assert_eq!(shown(&errors).as_deref(), Some("no backup"));
        errors.end(ended_by(EventId::BackupWritten));
        assert_eq!(shown(&errors).as_deref(), Some("full"));
        errors.end(&[EventId::DiskFull]);
        assert_eq!(shown(&errors), None);
    }

    #[test]
    fn transient_errors_expire_unless_repeated_and_lasting_ones_never_do() {
        let (mut errors, clock) = (Errors::default(), ManualClock::new());
        errors.remember(Some(EventId::SplitCluster), "split", &clock);
        for _ in 0..3 {
            errors.remember(None, "odd", &clock);
            clock.advance(TRANSIENT_SHOWN_FOR / 2);
            errors.expire(clock.now());
            assert_eq!(shown(&errors).as_deref(), Some("odd"));
        }
        clock.advance(TRANSIENT_SHOWN_FOR);
        errors.expire(clock.now());
        assert_eq!(shown(&errors).as_deref(), Some("split"));
    }
}
