//! Counts the bytes that this process has written to the card since midnight (UTC).
//!
//! Card wear is measured in bytes per day, but the process counts from its start. Periodic calls of
//! [`Today::update`] therefore record the total at midnight. Any bytes that were written before
//! the first call count towards the day of that call.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::types::unix_seconds;

const DAY: u64 = 24 * 60 * 60;

/// The daily write counter of this process.
pub static TODAY: Today = Today::new();

/// A counter of the bytes that this process has written to the card since midnight (UTC).
#[derive(Debug)]
pub struct Today(Mutex<Option<Mark>>);

#[derive(Clone, Copy, Debug)]
struct Mark {
    day: u64,
    /// The total at the start of the day, or zero on the day on which the process started.
    before: u64,
    /// The time at which counting began for this day.
    since: SystemTime,
}

/// The number of bytes written since a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BytesWritten {
    pub bytes: u64,
    /// The start of the count: midnight, or the start of the process.
    pub since: SystemTime,
}

impl Default for BytesWritten {
    fn default() -> Self {
        Self { bytes: 0, since: UNIX_EPOCH }
    }
}

impl Today {
    const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Returns today's count. `total` is the number of bytes written since the process started.
    pub fn update(&self, wall: SystemTime, total: u64) -> BytesWritten {
        let seconds = unix_seconds(wall);
        let day = seconds / DAY;
        let mut mark = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let first = Mark { day, before: 0, since: wall };
        let now = match *mark {
            None => first,
            Some(mark) if mark.day == day => mark,
            Some(mark) if mark.day + 1 == day => {
                Mark { day, before: total, since: UNIX_EPOCH + Duration::from_secs(day * DAY) }
            }
            // The clock was set, so keep the count and only change its date.
            Some(mark) => Mark { day, since: wall, ..mark },
        };
        *mark = Some(now);
        BytesWritten { bytes: total.saturating_sub(now.before), since: now.since }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(day: u64, second: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(day * DAY + second)
    }

    #[test]
    fn a_new_day_begins_at_zero_and_a_clock_that_is_set_does_not() {
        let today = Today::new();
        assert_eq!(today.update(at(0, 5), 10).bytes, 10);
        assert_eq!(
            today.update(at(20_000, 5), 30),
            BytesWritten { bytes: 30, since: at(20_000, 5) }
        );
        assert_eq!(
            today.update(at(20_000, 100), 90),
            BytesWritten { bytes: 90, since: at(20_000, 5) }
        );
        assert_eq!(
            today.update(at(20_001, 60), 100),
            BytesWritten { bytes: 0, since: at(20_001, 0) }
        );
        assert_eq!(today.update(at(20_001, 90), 107).bytes, 7);
    }
}
