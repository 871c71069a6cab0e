//! Translates the `h2` library's log lines about clients into messages for the operator.
//!
//! `h2` rejects some requests before our code sees them, and has no setting to change that. The
//! only trace is one of its own log lines, which is either cryptic or filtered out. This module
//! intercepts those lines and stores their meaning until [`InterceptedProblems::log_pending`] is
//! called, because a subscriber cannot log while it is handling another line.
//!
//! # Invariants
//!
//! - Only known lines are intercepted. A test sends real requests, so a change in the library's
//!   wording is noticed.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::Event;
use tracing::field::{Field, Visit};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};

/// The filter that enables the intercepted lines. `h2` logs malformed requests at DEBUG level.
pub(super) const FILTER: &str = "h2::server=debug";

/// The client problem that a log line of `h2` indicates.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ClientProblem {
    /// A request has an `:authority` that HTTP/2 does not allow. Holds the library's description.
    MalformedAuthority(String),
    /// A request violates another rule of HTTP/2.
    Malformed(String),
    /// A connection was closed because the client cancelled too many requests.
    TooManyResets,
}

impl ClientProblem {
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
        line.contains("streams reached limit").then_some(Self::TooManyResets)
    }

    fn log(&self) {
        match self {
            Self::MalformedAuthority(found) => announce!(
                EventId::ClientOutdated,
                { fields::REASON } = %found,
                "rejecting requests from an outdated client: the etcd client 3.5.0 (in K3s 1.22 \
                 to 1.23.1) and etcdctl 3.4 over http send an :authority header that HTTP/2 \
                 does not allow"
            ),
            Self::Malformed(rule) => tracing::info!(
                { fields::REASON } = %rule,
                "rejecting requests from a client that violates HTTP/2"
            ),
            Self::TooManyResets => announce!(
                EventId::ClientCutOff,
                "closed a client's connection because it cancelled too many requests"
            ),
        }
    }
}

/// The maximum number of distinct problems stored between two calls of
/// [`InterceptedProblems::log_pending`].
const KEPT_MAX: usize = 8;

/// A shared list of the problems that were intercepted but not yet logged.
#[derive(Clone, Debug, Default)]
pub(super) struct InterceptedProblems(Arc<Mutex<Vec<ClientProblem>>>);

impl InterceptedProblems {
    fn lock(&self) -> MutexGuard<'_, Vec<ClientProblem>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Intercepts `event` if it is a known line, and returns whether it did.
    pub(super) fn intercept(&self, event: &Event<'_>) -> bool {
        let target = event.metadata().target();
        if !target.starts_with("h2::") {
            return false;
        }
        let mut line = Line::default();
        event.record(&mut line);
        let Some(problem) = ClientProblem::of(target, &line.0) else { return false };
        let mut kept = self.lock();
        if kept.len() < KEPT_MAX && !kept.contains(&problem) {
            kept.push(problem);
        }
        true
    }

    /// Logs the stored problems. Must not be called while a subscriber is handling a line.
    pub(super) fn log_pending(&self) {
        let kept = std::mem::take(&mut *self.lock());
        kept.iter().for_each(ClientProblem::log);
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
    fn known_h2_log_lines_are_recognized() {
        let authority = "malformed headers: malformed authority (\"#initially=[a]\"): invalid";
        let found = ClientProblem::MalformedAuthority("(\"#initially=[a]\"): invalid".to_owned());
        let scheme = ClientProblem::Malformed("missing scheme".to_owned());
        let resets = "recv_reset; remotely-reset pending-accept streams reached limit (64)";
        for (target, line, expected) in [
            ("h2::server", authority, Some(found)),
            ("h2::server", "malformed headers: missing scheme", Some(scheme)),
            ("h2::proto::streams::recv", resets, Some(ClientProblem::TooManyResets)),
            ("h2::proto::ping_pong", "recv PING ack that we never sent", None),
            ("k3s_server::wal", authority, None),
        ] {
            assert_eq!(ClientProblem::of(target, line), expected, "{line}");
        }
    }
}
