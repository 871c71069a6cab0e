//! Remembers for the status what the journal said, because the status is often read without it: the
//! last error that is not over, and a notice that holds for as long as the server runs.
//!
//! An error is over when the journal tells the success that ends it, or when the part that failed
//! says so. One that tells of a moment and not of a state is also over when it has not been
//! repeated for an hour.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::EventId;
use crate::env::Clock;

/// How long an error of a moment is shown.
const MOMENT_SHOWN: Duration = Duration::from_secs(3_600);

/// Something that went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// What the journal says.
    pub text: String,
    /// When.
    pub at: SystemTime,
}

/// Successes, and the errors that each ends.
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

/// Whether an error is said once, and holds until something ends it.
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

/// The last error of each event, oldest first; `None` stands for all without an event.
#[derive(Debug, Default)]
struct Errors(Vec<(Option<EventId>, Instant, Trouble)>);

impl Errors {
    fn remember(&mut self, event: Option<EventId>, text: &str, clock: &dyn Clock) {
        self.0.retain(|(known, ..)| *known != event);
        self.0.push((event, clock.now(), Trouble { text: text.to_owned(), at: clock.wall() }));
    }

    fn end(&mut self, over: &[EventId]) {
        self.0.retain(|(event, ..)| event.is_none_or(|event| !over.contains(&event)));
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|(event, said, _)| event.is_some_and(is_state) || now < *said + MOMENT_SHOWN);
    }

    fn last(&self) -> Option<Trouble> {
        self.0.last().map(|(.., trouble)| trouble.clone())
    }
}

static ERRORS: Mutex<Errors> = Mutex::new(Errors(Vec::new()));
static NOTICE: Mutex<Option<String>> = Mutex::new(None);

fn errors() -> MutexGuard<'static, Errors> {
    ERRORS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// This was said as an error.
pub fn remember(event: Option<EventId>, text: &str, clock: &dyn Clock) {
    errors().remember(event, text, clock);
}

/// This was said, and not as an error.
pub fn heard(event: EventId) {
    errors().end(ended_by(event));
}

/// The error of this event is over.
pub fn end(error: EventId) {
    errors().end(&[error]);
}

/// Forgets the errors of moments that are long past. To be called every few seconds.
pub fn expire(now: Instant) {
    errors().expire(now);
}

/// This holds from now on, until something else does.
pub fn notice(text: Option<String>) {
    *NOTICE.lock().unwrap_or_else(PoisonError::into_inner) = text;
}

/// What holds now.
pub fn standing() -> Option<String> {
    NOTICE.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The events whose errors are not over.
pub fn lasting() -> Vec<EventId> {
    errors().0.iter().filter_map(|(event, ..)| event.filter(|event| is_state(*event))).collect()
}

/// The last error of this process that is not over.
pub fn last() -> Option<Trouble> {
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
    fn error_that_is_over_makes_way_for_an_older_one_that_is_not() {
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
    fn error_of_a_moment_expires_unless_it_is_repeated_and_a_state_never_does() {
        let (mut errors, clock) = (Errors::default(), ManualClock::new());
        errors.remember(Some(EventId::SplitCluster), "split", &clock);
        for _ in 0..3 {
            errors.remember(None, "odd", &clock);
            clock.advance(MOMENT_SHOWN / 2);
            errors.expire(clock.now());
            assert_eq!(shown(&errors).as_deref(), Some("odd"));
        }
        clock.advance(MOMENT_SHOWN);
        errors.expire(clock.now());
        assert_eq!(shown(&errors).as_deref(), Some("split"));
    }
}
