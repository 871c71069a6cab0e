//! Decides which progress reports of an import are passed on.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use crate::conversion::ConversionProgress;

/// The interval between two reports of the same stage.
const INTERVAL: Duration = Duration::from_secs(2);

/// The last report that was passed on, and its time.
#[derive(Default)]
pub(super) struct ReportPace {
    last: Option<(ConversionProgress, Instant)>,
}

impl ReportPace {
    /// Returns whether to pass a report on. The first one of a stage always is, because some stages
    /// make no further report.
    pub(super) fn admits(&mut self, progress: ConversionProgress, now: Instant) -> bool {
        if let Some((last, time)) = &self.last
            && discriminant(last) == discriminant(&progress)
            && now < *time + INTERVAL
        {
            return false;
        }

        self.last = Some((progress, now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conversion::ConversionProgress::{Checking, Converting};

    #[test]
    fn new_stage_is_reported_at_once_and_the_same_stage_every_two_seconds() {
        let began = Instant::now();
        let mut pace = ReportPace::default();

        for (seconds, progress, expected) in [
            (0, Converting(0), true),
            (1, Converting(40), false),
            (2, Converting(80), true),
            (3, Converting(99), false),
            (3, Checking, true),
        ] {
            let now = began + Duration::from_secs(seconds);
            assert_eq!(pace.admits(progress, now), expected, "{progress} after {seconds} s");
        }
    }
}
