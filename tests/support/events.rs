//! Finds the entries of a server's text log by their stable identifiers, never by their wording.
//!
//! A catalogued event has the field `event=NAME`. A message that has no event, or shares one with
//! other messages, may have the field `code=NAME`.

use std::fmt::Debug;

pub use k3s_server::events::EventId;

use super::machine::Machine;

/// The value of a log entry's `code` field. The tidy tests check that the product has each code
/// that a test names, so that a typing error cannot make a negative assertion pass.
#[derive(Clone, Copy, Debug)]
pub struct Code(pub &'static str);

/// An identifier of log entries: an [`EventId`] or a [`Code`].
pub trait Marker: Copy + Debug {
    /// Returns the `name=value` field that matching entries have in the text log.
    fn text_field(self) -> String;
    /// Returns the `NAME=value` match that selects the same entries with `journalctl`.
    fn journal_field(self) -> String;
}

impl Marker for EventId {
    fn text_field(self) -> String {
        format!("event={self:?}")
    }

    fn journal_field(self) -> String {
        format!("MESSAGE_ID={self}")
    }
}

impl Marker for Code {
    fn text_field(self) -> String {
        format!("code={}", self.0)
    }

    fn journal_field(self) -> String {
        format!("K3S_CODE={}", self.0)
    }
}

/// Splits a log into its entries. The indented lines of an entry, such as `fix:`, stay with it.
pub fn entries(log: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for line in log.split_inclusive('\n') {
        match entries.last_mut() {
            Some(entry) if line.starts_with(' ') => entry.push_str(line),
            _ => entries.push(line.to_owned()),
        }
    }
    entries
}

/// Returns the entries that have the marker and contain all of `data`, oldest first.
pub fn find(log: &str, marker: impl Marker, data: &[&str]) -> Vec<String> {
    let field = marker.text_field();
    let mut found = entries(log);
    found.retain(|entry| {
        entry.split_whitespace().any(|word| word == field) && contains_all(entry, data)
    });
    found
}

/// Returns the value of an entry's field, up to the first space.
pub fn field<'a>(entry: &'a str, name: &str) -> Option<&'a str> {
    entry.split_whitespace().rev().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

pub fn contains_all(text: &str, data: &[&str]) -> bool {
    data.iter().all(|part| text.contains(part))
}

/// Asserts that a message carries all of `data`: names, paths, keys, values or commands.
#[track_caller]
pub fn assert_mentions(text: &str, data: &[&str]) {
    assert!(contains_all(text, data), "expected {data:?} in:\n{text}");
}

/// Asserts that one line of a message has exactly these numbers, in any order.
#[track_caller]
pub fn assert_numbers<const N: usize>(text: &str, mut expected: [u64; N]) {
    let numbers = |line: &str| {
        let words = line.split_whitespace().map(|word| word.trim_matches([',', ';', ':', '.']));
        let mut numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        numbers.sort_unstable();
        numbers
    };
    expected.sort_unstable();
    assert!(
        text.lines().any(|line| numbers(line) == expected),
        "expected {expected:?} in:\n{text}"
    );
}

/// Asserts that a log has an entry with the marker.
#[track_caller]
pub fn assert_logged(log: &str, marker: impl Marker) {
    assert!(!find(log, marker, &[]).is_empty(), "expected {marker:?} in:\n{log}");
}

impl Machine {
    /// Returns the entries with the marker that the current process has logged.
    pub fn logged(&self, marker: impl Marker) -> Vec<String> {
        find(&self.printed(), marker, &[])
    }

    /// Waits until the current process has logged an entry with the marker, and returns the entry.
    pub fn wait_for(&mut self, marker: impl Marker) -> String {
        self.wait_for_with(marker, &[])
    }

    /// Waits for an entry that has the marker and contains all of `data`, and returns the entry.
    pub fn wait_for_with(&mut self, marker: impl Marker, data: &[&str]) -> String {
        let found = |machine: &Self| find(&machine.printed(), marker, data);
        let what = format!("logged {marker:?} with {data:?}");
        self.wait_until(&what, |machine| !found(machine).is_empty());
        found(self).remove(0)
    }
}
