//! Writes values that other modules keep onto the metrics page during a scrape.
//!
//! Collectors use this for values that a module tracks anyway, such as sizes, positions and the
//! log's histograms. These are read once per scrape instead of being copied continuously.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use super::histogram::{MICROS_PER_SECOND, Observations};

/// A metric's name, help text and value. Counters are named without `_total`.
pub type MetricRow<V> = (&'static str, &'static str, V);

/// A set of label names and values, with the metric's value for them. Label values must come from a
/// closed set, such as the members' ids.
pub type Labelled<V> = (Vec<(&'static str, String)>, V);

/// A writer for a collector's part of the metrics page.
#[derive(Debug)]
pub struct Page<'a>(DescriptorEncoder<'a>);

impl<'a> Page<'a> {
    /// Creates a page that writes to a collector's encoder.
    pub const fn new(encoder: DescriptorEncoder<'a>) -> Self {
        Self(encoder)
    }

    /// Writes one gauge for each row.
    pub fn gauges<V: EncodeGaugeValue>(&mut self, rows: &[MetricRow<V>]) -> fmt::Result {
        for (name, help, value) in rows {
            let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
            encoder.encode_gauge(value)?;
        }
        Ok(())
    }

    /// Writes one counter for each row.
    pub fn counters(&mut self, rows: &[MetricRow<u64>]) -> fmt::Result {
        for (name, help, value) in rows {
            self.counter(name, help, &ConstCounter::new(*value))?;
        }
        Ok(())
    }

    /// Writes a counter of seconds, which may be fractional.
    pub fn seconds_counter(&mut self, (name, help, seconds): MetricRow<f64>) -> fmt::Result {
        self.counter(name, help, &ConstCounter::new(seconds))
    }

    fn counter(&mut self, name: &str, help: &str, value: &impl EncodeMetric) -> fmt::Result {
        value.encode(self.0.encode_descriptor(name, help, None, MetricType::Counter)?)
    }

    /// Writes a gauge with one label, and one sample for each value of that label.
    pub fn labelled(
        &mut self,
        (name, help, label): MetricRow<&'static str>,
        values: &[(&'static str, u64)],
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (of, value) in values {
            encoder.encode_family(&[(label, *of)])?.encode_gauge(value)?;
        }
        Ok(())
    }

    /// Writes a histogram of counts.
    pub fn counts(&mut self, (name, help, seen): MetricRow<&Observations>) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        seen.encode(&mut encoder, 1.0)
    }

    /// Writes a histogram of microseconds, converted to seconds.
    pub fn seconds(&mut self, (name, help, seen): MetricRow<&Observations>) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        seen.encode(&mut encoder, MICROS_PER_SECOND)
    }

    /// Writes a counter with one sample for each set of labels.
    pub fn counters_by(&mut self, name: &str, help: &str, rows: &[Labelled<u64>]) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in rows {
            ConstCounter::new(*value).encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// Writes a gauge with one sample for each set of labels.
    pub fn gauges_by<V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        rows: &[Labelled<V>],
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in rows {
            encoder.encode_family(labels)?.encode_gauge(value)?;
        }
        Ok(())
    }

    /// Writes a histogram of microseconds, converted to seconds, for each set of labels.
    pub fn seconds_by(
        &mut self,
        name: &str,
        help: &str,
        rows: &[Labelled<Observations>],
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (labels, seen) in rows {
            seen.encode(&mut encoder.encode_family(labels)?, MICROS_PER_SECOND)?;
        }
        Ok(())
    }
}
