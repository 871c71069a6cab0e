//! Translates the `h2` library's log lines about clients into messages for an operator.
//!
//! `h2` refuses some requests before our code sees them, and has no setting for that. All that is
//! left of it is a line of the library's own, which tells an operator nothing, or is not written at
//! all. This module takes these lines out of the log and keeps what they mean until [`Heard::tell`]
//! is called: a subscriber that handles a line cannot log another one at that moment.
//!
//! # Invariants
//!
//! - Only lines that are known here are taken out. A test sends real requests, so a library that
//!   words them again is noticed.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::Event;
use tracing::field::{Field, Visit};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};

/// Makes the library say what is taken out here: requests that break the rules are DEBUG to it.
pub(super) const FILTER: &str = "h2::server=debug";

/// What a line of the library means.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Meaning {
    /// A request names the server in a form that HTTP/2 does not have. With the words of the
    /// library, which show it.
    MalformedAuthority(String),
    /// Another rule is broken.
    Malformed(String),
    /// A connection is closed, because too many requests on it were given up.
    TooManyGivenUp,
}

impl Meaning {
    fn of(target: &str, line: &str) -> Option<Self> {
        if !target.starts_with("h2::") {
            return None;
        }
        if let Some(rule) = line.strip_prefix("malformed headers: ") {
            return Some(match rule.strip_prefix("malformed authority ") {
                Some(found) => Self::MalformedAuthority(found.to_owned()),
                None => Self::Malformed(rule.to_owned()),
            });
        }
        line.contains("streams reached limit").then_some(Self::TooManyGivenUp)
    }

    fn say(&self) {
        match self {
            Self::MalformedAuthority(found) => announce!(
                EventId::ClientOutdated,
                { fields::REASON } = %found,
                "requests of an old client are refused: etcd's client 3.5.0, as in K3s 1.22 to 1.23.1, and etcdctl 3.4 over http name the server in a form that HTTP/2 does not allow"
            ),
            Self::Malformed(rule) => tracing::info!(
                { fields::REASON } = %rule,
                "requests of a client are refused: they break the rules of HTTP/2"
            ),
            Self::TooManyGivenUp => announce!(
                EventId::ClientCutOff,
                "a client's connection was closed: it had given up more requests than this server remembers"
            ),
        }
    }
}

/// Distinct things that are remembered between two calls of [`Heard::tell`].
const KEPT_MAX: usize = 8;

/// What was heard and not told yet. Clones are the same.
#[derive(Clone, Debug, Default)]
pub(super) struct Heard(Arc<Mutex<Vec<Meaning>>>);

impl Heard {
    fn lock(&self) -> MutexGuard<'_, Vec<Meaning>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the line is one of those that are said in other words.
    pub(super) fn takes(&self, event: &Event<'_>) -> bool {
        let target = event.metadata().target();
        if !target.starts_with("h2::") {
            return false;
        }
        let mut line = Line::default();
        event.record(&mut line);
        let Some(meaning) = Meaning::of(target, &line.0) else { return false };
        let mut kept = self.lock();
        if kept.len() < KEPT_MAX && !kept.contains(&meaning) {
            kept.push(meaning);
        }
        true
    }

    /// Says it. Not to be called by a subscriber that is handling a line.
    pub(super) fn tell(&self) {
        let kept = std::mem::take(&mut *self.lock());
        kept.iter().for_each(Meaning::say);
    }
}

#[derive(Default)]
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_library_get_their_meaning() {
        let authority = "malformed headers: malformed authority (\"#initially=[a]\"): invalid";
        let found = Meaning::MalformedAuthority("(\"#initially=[a]\"): invalid".to_owned());
        let scheme = Meaning::Malformed("missing scheme".to_owned());
        let resets = "recv_reset; remotely-reset pending-accept streams reached limit (64)";
        for (target, line, expected) in [
            ("h2::server", authority, Some(found)),
            ("h2::server", "malformed headers: missing scheme", Some(scheme)),
            ("h2::proto::streams::recv", resets, Some(Meaning::TooManyGivenUp)),
            ("h2::proto::ping_pong", "recv PING ack that we never sent", None),
            ("k3s_server::wal", authority, None),
        ] {
            assert_eq!(Meaning::of(target, line), expected, "{line}");
        }
    }
}
