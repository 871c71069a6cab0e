//! Reads a host's journal by event id or code.

use serde_json::Value;

use super::host::Host;
use crate::support::events::{Marker, contains_all};
use crate::support::machine::until;

/// One entry of the journal.
#[derive(Clone, Debug)]
pub struct Entry(Value);

impl Entry {
    /// Returns a field such as `MESSAGE` or `K3S_REMEDY`, or an empty string without that field.
    pub fn field(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_default()
    }

    /// Returns the time at which the entry was sent, in microseconds. All hosts of a lab share one
    /// clock.
    pub fn time(&self) -> u64 {
        self.field("_SOURCE_REALTIME_TIMESTAMP").parse().unwrap()
    }
}

/// Returns the entries with the marker, oldest first. `boot` is `0`, or `-1` for the previous boot.
pub fn logged_in(host: &Host, boot: &str, marker: impl Marker) -> Vec<Entry> {
    let field = marker.journal_field();
    let lines = host.shell(&format!("journalctl --sync; journalctl -b {boot} -a -o json {field}"));
    lines.lines().filter_map(|line| serde_json::from_str(line).ok()).map(Entry).collect()
}

/// Returns the entries of the current boot that have the marker, oldest first.
pub fn logged(host: &Host, marker: impl Marker) -> Vec<Entry> {
    logged_in(host, "0", marker)
}

/// Waits for an entry that has the marker and all of `data` in its fields, and returns the entry.
pub fn wait_for(host: &Host, marker: impl Marker, data: &[&str]) -> Entry {
    let mut found = None;
    until(&format!("{} logs {marker:?} with {data:?}", host.name()), || {
        let mut all = logged(host, marker).into_iter();
        found = all.find(|entry| contains_all(&entry.0.to_string(), data));
        found.is_some()
    });
    found.unwrap()
}

/// Waits until the host's server serves as one of `count` voters.
pub fn wait_for_voters(host: &Host, count: u64) {
    until(&format!("{} is one of {count} voters", host.name()), || {
        let status = host.status();
        status.serves && status.json["server"]["members"]["voters"] == count
    });
}
