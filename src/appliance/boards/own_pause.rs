//! Detects that this process did not run for a while, as when it is stopped or its board hangs.
//!
//! No report arrives during such a pause, so its length says nothing about the other boards.

use std::time::{Duration, Instant};

use super::silence::{UNREACHABLE, UNRESPONSIVE};

/// A period in which this process did not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnPause {
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
}

impl OwnPause {
    pub(crate) fn length(self) -> Duration {
        self.ended - self.began
    }

    /// Returns whether a server's silence since `last_report` may be due to this pause alone. The
    /// server gets the usual time to respond, unless it was already unreachable before.
    pub(super) fn explains_silence(self, last_report: Instant, now: Instant) -> bool {
        let was_reachable = self.began < last_report + UNREACHABLE;
        was_reachable && last_report < self.ended && now < self.ended + UNREACHABLE
    }
}

/// A detector of gaps between calls that normally come at least once a second.
#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    /// The time of the last call, or `None` until the regular calls begin.
    last_call: Option<Instant>,
    last_pause: Option<OwnPause>,
}

impl PauseDetector {
    /// Records one of the regular calls.
    pub(super) fn tick(&mut self, now: Instant) {
        self.observe(now);
        self.last_call = Some(now);
    }

    /// Records that the process runs, and returns its last pause. After a pause, any task may be
    /// the first to run.
    pub(super) fn observe(&mut self, now: Instant) -> Option<OwnPause> {
        let last_call = self.last_call?;
        if now >= last_call + UNRESPONSIVE {
            self.last_pause = Some(OwnPause { began: last_call, ended: now });
        }
        self.last_call = Some(now.max(last_call));
        self.last_pause
    }
}
