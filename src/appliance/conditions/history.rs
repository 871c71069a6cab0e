//! Keeps per-minute I/O statistics of one SD card for the last 24 hours, in memory.
//!
//! Every server keeps the history of every card, so the other servers still have a server's history
//! after it restarts. Minutes are counted on the monotonic clock, so setting the time has no
//! effect.

use std::collections::VecDeque;

use k3s_server_base::metrics::MICROS;

use super::sections::IoCounters;

const DAY_MINUTES: u64 = 24 * 60;

/// The uptime from which written bytes are counted. A first start writes 100 MiB, which would
/// distort the daily rate.
const SETTLED_MILLIS: u64 = 120_000;

/// The available graph scales, as (total minutes, minutes per bar). A short history uses a short
/// scale.
const SCALES: [(u64, u64); 3] = [(60, 1), (6 * 60, 5), (DAY_MINUTES, 15)];

/// The I/O statistics of a card over one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CardUsage {
    /// The time during which bytes were counted. Zero if the server sent no report or had just
    /// started.
    pub millis: u64,
    /// The number of WAL fsyncs.
    pub fsyncs: u64,
    /// The upper bound of the histogram bucket of the slowest fsync, in microseconds.
    pub slowest_micros: u64,
    fsync_micros: u64,
    datastore_bytes: u64,
    card_bytes: u64,
}

impl CardUsage {
    /// Returns the difference between two counter readings, or `None` if the node restarted in
    /// between.
    fn between(before: &IoCounters, now: &IoCounters) -> Option<Self> {
        if before.run != now.run {
            return None;
        }
        let mut usage = Self {
            millis: now.millis.checked_sub(before.millis)?,
            fsync_micros: now.fsync_micros.checked_sub(before.fsync_micros)?,
            datastore_bytes: now.datastore_bytes.checked_sub(before.datastore_bytes)?,
            card_bytes: (now.card_bytes.zip(before.card_bytes))
                .map_or(0, |(now, before)| now.saturating_sub(before)),
            ..Self::default()
        };
        if before.millis < SETTLED_MILLIS {
            usage = Self { fsync_micros: usage.fsync_micros, ..Self::default() };
        }
        for (bucket, (before, now)) in before.fsyncs.iter().zip(&now.fsyncs).enumerate() {
            if before < now {
                usage.fsyncs = usage.fsyncs.saturating_add(now - before);
                usage.slowest_micros = MICROS.get(bucket).copied().unwrap_or(u64::MAX);
            }
        }
        Some(usage)
    }

    fn add(&mut self, other: &Self) {
        self.millis = self.millis.saturating_add(other.millis);
        self.fsyncs = self.fsyncs.saturating_add(other.fsyncs);
        self.slowest_micros = self.slowest_micros.max(other.slowest_micros);
        self.fsync_micros = self.fsync_micros.saturating_add(other.fsync_micros);
        self.datastore_bytes = self.datastore_bytes.saturating_add(other.datastore_bytes);
        self.card_bytes = self.card_bytes.saturating_add(other.card_bytes);
    }

    /// Adds up the statistics of several periods.
    pub fn sum<'u>(parts: impl IntoIterator<Item = &'u Self>) -> Self {
        let mut sum = Self::default();
        parts.into_iter().for_each(|part| sum.add(part));
        sum
    }

    /// Returns the average fsync latency, or 0 if there was no fsync.
    pub fn average_micros(&self) -> u64 {
        self.fsync_micros.checked_div(self.fsyncs).unwrap_or(0)
    }

    /// Returns the datastore's write rate, in bytes per day.
    pub fn datastore_bytes_per_day(&self) -> u64 {
        self.per_day(self.datastore_bytes)
    }

    /// Returns the rate of all other writes to the card (K3s, pods, the journal, file system
    /// metadata), in bytes per day.
    pub fn other_bytes_per_day(&self) -> u64 {
        self.per_day(self.card_bytes.saturating_sub(self.datastore_bytes))
    }

    fn per_day(&self, bytes: u64) -> u64 {
        let per_day = (u128::from(bytes) * 86_400_000).checked_div(self.millis.into()).unwrap_or(0);
        per_day.try_into().unwrap_or(u64::MAX)
    }
}

/// A card's history, divided into bars of equal duration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageGraph {
    /// The total time that the bars cover.
    pub hours: u64,
    /// The bars, oldest first. The last bar ends now.
    pub bars: Vec<CardUsage>,
}

/// The per-minute statistics of one card for the last 24 hours.
#[derive(Debug, Default)]
pub(super) struct CardHistory {
    last: Option<IoCounters>,
    minutes: VecDeque<(u64, CardUsage)>,
}

impl CardHistory {
    /// Adds the change since the previous counter reading to `minute`. Repeated readings are
    /// ignored.
    pub(super) fn record(&mut self, minute: u64, counters: &IoCounters) {
        if self.last.as_ref() == Some(counters) {
            return;
        }
        let before = self.last.replace(counters.clone());
        let Some(usage) = before.and_then(|before| CardUsage::between(&before, counters)) else {
            return;
        };
        while self.minutes.front().is_some_and(|(old, _)| old + DAY_MINUTES <= minute) {
            self.minutes.pop_front();
        }
        match self.minutes.back_mut() {
            Some((last, sum)) if *last == minute => sum.add(&usage),
            Some(_) | None => self.minutes.push_back((minute, usage)),
        }
    }

    /// Returns the last `count` minutes up to `minute`, newest first, each with its age in minutes.
    pub(super) fn last(&self, minute: u64, count: u64) -> impl Iterator<Item = (u64, &CardUsage)> {
        let aged = self.minutes.iter().rev();
        aged.map(move |(at, usage)| (minute.saturating_sub(*at), usage))
            .take_while(move |(age, _)| *age < count)
    }

    /// Builds the graph that ends at `minute`. The scale depends only on `minute`, so all servers'
    /// graphs share it.
    pub(super) fn graph(&self, minute: u64) -> UsageGraph {
        let fitting = SCALES.into_iter().find(|(span, _)| minute < *span);
        let (span, width) = fitting.unwrap_or(SCALES[SCALES.len() - 1]);
        let mut bars: Vec<CardUsage> = (0..span / width).map(|_| CardUsage::default()).collect();
        for (age, usage) in self.last(minute, span) {
            if let Some(bar) = usize::try_from(age / width).ok().and_then(|at| bars.get_mut(at)) {
                bar.add(usage);
            }
        }
        bars.reverse();
        UsageGraph { hours: span / 60, bars }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::counters;

    #[test]
    fn keeps_only_the_last_day_and_computes_daily_rates() {
        let mut history = CardHistory::default();
        for third in 0..3 * 3 * DAY_MINUTES {
            history.record(third / 3, &counters(1, third * 20));
            history.record(third / 3, &counters(1, third * 20));
        }
        assert_eq!(history.minutes.len(), 1_440);
        assert!(history.minutes.capacity() * size_of::<(u64, CardUsage)>() < 128 << 10);

        let graph = history.graph(3 * DAY_MINUTES - 1);
        assert_eq!((graph.hours, graph.bars.len()), (24, 96));
        assert!(graph.bars.iter().all(|bar| bar.millis == 900_000));
        let day = CardUsage::sum(&graph.bars);
        assert_eq!((day.fsyncs, day.average_micros(), day.slowest_micros), (86_400, 3_000, 4_000));
        assert_eq!(
            (day.datastore_bytes_per_day(), day.other_bytes_per_day()),
            (86_400 * 4_096, 86_400 * 1_000)
        );
    }

    #[test]
    fn restarts_and_missing_reports_leave_gaps_rather_than_peaks() {
        let mut history = CardHistory::default();
        for (minute, run, seconds) in [(0, 1, 0), (1, 1, 60), (5, 2, 900), (6, 2, 960)] {
            history.record(minute, &counters(run, seconds));
        }
        let graph = history.graph(7);
        let fsyncs: Vec<u64> = graph.bars[52..].iter().map(|bar| bar.fsyncs).collect();
        assert_eq!((graph.hours, fsyncs), (1, vec![0, 60, 0, 0, 0, 0, 60, 0]));
        assert_eq!(
            CardUsage::sum(&graph.bars).millis,
            60_000,
            "bytes written during startup are not counted"
        );
        assert_eq!(CardUsage::sum(&history.graph(2 * DAY_MINUTES).bars), CardUsage::default());
    }
}
