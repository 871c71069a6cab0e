//! Configuration problems, each with its origin, its key, the value found, the value expected and a
//! fix.
//!
//! Validation always runs to the end, so one run shows every problem. A problem holds structured
//! data, and only its [`fmt::Display`] implementation assembles the text.

use std::collections::HashSet;
use std::fmt;

use super::key::ConfigKey;
use super::keys;
use super::origin::ValueOrigin;
use super::secret::REDACTED;
pub use super::severity::ProblemSeverity;

/// The nature of a problem. Code decides by this, and never by the wording of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The file or a value cannot be used.
    Invalid,
    /// A line, or a part of it, has no effect.
    LineIgnored,
    /// A value is used, but is probably not what its author meant.
    SuspiciousValue,
    /// A setting disagrees with another one, or with the cluster.
    Conflict,
    /// A setting does not fit this host's addresses or files.
    Host,
    /// Others can read a secret or the datastore.
    Exposed,
    /// The setting works, and the message only explains it or suggests a better way.
    Advice,
}

/// One error, warning or note about the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub severity: ProblemSeverity,
    pub kind: ProblemKind,
    /// The key whose own value is at fault. A problem between several keys has none.
    pub key: Option<&'static ConfigKey>,
    /// The key that an unknown name was probably meant to be.
    pub suggested_key: Option<&'static ConfigKey>,
    /// The place where the offending value was set.
    pub origin: ValueOrigin,
    /// The description of the problem, which begins with the key if there is one.
    pub what: String,
    /// The offending text, never a secret.
    pub found: Option<String>,
    /// A description of a valid value.
    pub expected: Option<String>,
    /// The suggested fix.
    pub fix: Option<String>,
}

impl Problem {
    /// Creates an error, which prevents a start.
    pub fn error(origin: ValueOrigin, what: impl Into<String>) -> Self {
        Self::new(ProblemSeverity::Error, ProblemKind::Invalid, origin, what)
    }

    /// Creates a warning, which does not prevent a start.
    pub fn warning(kind: ProblemKind, origin: ValueOrigin, what: impl Into<String>) -> Self {
        Self::new(ProblemSeverity::Warning, kind, origin, what)
    }

    /// Creates an informational note.
    pub fn note(origin: ValueOrigin, what: impl Into<String>) -> Self {
        Self::new(ProblemSeverity::Note, ProblemKind::Advice, origin, what)
    }

    fn new(
        severity: ProblemSeverity,
        kind: ProblemKind,
        origin: ValueOrigin,
        what: impl Into<String>,
    ) -> Self {
        Self {
            severity,
            kind,
            key: None,
            suggested_key: None,
            origin,
            what: what.into(),
            found: None,
            expected: None,
            fix: None,
        }
    }

    /// Names the key whose value is at fault.
    #[must_use]
    pub fn about(mut self, key: &str) -> Self {
        self.key = keys::find(key);
        self
    }

    /// Returns whether the value of this key is at fault.
    pub fn is_about(&self, key: &str) -> bool {
        self.key.is_some_and(|it| it.name == key)
    }

    /// Names the key that was probably meant.
    #[must_use]
    pub fn suggests(mut self, key: &str) -> Self {
        self.suggested_key = keys::find(key);
        self
    }

    /// Changes the severity.
    #[must_use]
    pub fn at(mut self, severity: ProblemSeverity) -> Self {
        self.severity = severity;
        self
    }

    /// Adds the offending text.
    #[must_use]
    pub fn found(mut self, found: impl Into<String>) -> Self {
        self.found = Some(printable(&found.into(), FOUND_CHARS_MAX));
        self
    }

    /// Adds a description of a valid value.
    #[must_use]
    pub fn expected(mut self, expected: impl Into<String>) -> Self {
        self.expected = Some(expected.into());
        self
    }

    /// Adds the suggested fix.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(printable(&fix.into(), FIX_CHARS_MAX));
        self
    }
}

/// The maximum length of user text that a message repeats.
const FOUND_CHARS_MAX: usize = 200;

/// The maximum length of a fix. It is generous, because a truncated fix cannot be followed.
const FIX_CHARS_MAX: usize = 1000;

/// Redacts the user information before `@` in any URL, because it may contain a password.
fn without_passwords(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        shown.push_str(before);
        shown.push_str("://");
        // Use the last `@`, because a password may contain others.
        let end = after.find(['/', ' ', '"', '\'']).unwrap_or(after.len());
        rest = match after[..end].rfind('@') {
            Some(at) => {
                shown.push_str(REDACTED);
                &after[at..]
            }
            None => after,
        };
    }
    shown + rest
}

/// Makes text safe to print: one line of bounded length, without control characters or URL
/// passwords.
fn printable(text: &str, chars_max: usize) -> String {
    let text = without_passwords(text);
    let mut shown: String = text
        .chars()
        .take(chars_max)
        .flat_map(|c| if c.is_control() { c.escape_default().collect::<Vec<_>>() } else { vec![c] })
        .collect();
    if text.chars().nth(chars_max).is_some() {
        shown.push('…');
    }
    shown
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.origin != ValueOrigin::Default {
            write!(f, "{}: ", self.origin)?;
        }
        if self.severity != ProblemSeverity::Error {
            write!(f, "{}: ", self.severity.name())?;
        }
        f.write_str(&self.what)?;
        match (&self.found, &self.expected) {
            (Some(found), Some(expected)) => write!(f, ": found {found}, expected {expected}")?,
            (Some(found), None) => write!(f, ": found {found}")?,
            (None, Some(expected)) => write!(f, ": expected {expected}")?,
            (None, None) => {}
        }
        if let Some(fix) = &self.fix {
            write!(f, "\n  fix: {fix}")?;
        }
        Ok(())
    }
}

/// All problems found while loading a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems(Vec<Problem>);

impl Problems {
    /// Adds one problem.
    pub fn push(&mut self, problem: Problem) {
        self.0.push(problem);
    }

    /// Adds several problems.
    pub fn extend(&mut self, problems: impl IntoIterator<Item = Problem>) {
        self.0.extend(problems);
    }

    /// Adds all problems from another list.
    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// Keeps only the problems for which `is_kept` holds.
    pub fn retain(&mut self, is_kept: impl FnMut(&Problem) -> bool) {
        self.0.retain(is_kept);
    }

    /// Returns whether any problem prevents a start.
    pub fn has_errors(&self) -> bool {
        self.0.iter().any(|problem| problem.severity == ProblemSeverity::Error)
    }

    /// Iterates over the problems that prevent a start.
    pub fn errors(&self) -> impl Iterator<Item = &Problem> {
        self.0.iter().filter(|problem| problem.severity == ProblemSeverity::Error)
    }

    /// Returns whether there are no problems at all.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the problems in their current order.
    pub fn iter(&self) -> std::slice::Iter<'_, Problem> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Problem> {
        self.0.iter_mut()
    }

    /// Sorts by severity and then by origin, keeping the order of problems with the same origin. A
    /// problem that was reported as an error is not repeated as a warning.
    #[must_use]
    pub fn sorted(mut self) -> Self {
        self.0.sort_by(|a, b| (a.severity, &a.origin).cmp(&(b.severity, &b.origin)));
        let mut seen = HashSet::new();
        self.0.retain(|problem| {
            seen.insert((problem.origin.clone(), problem.what.clone(), problem.found.clone()))
        });
        self
    }
}

impl From<Problem> for Problems {
    fn from(problem: Problem) -> Self {
        Self(vec![problem])
    }
}

impl<'a> IntoIterator for &'a Problems {
    type Item = &'a Problem;
    type IntoIter = std::slice::Iter<'a, Problem>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            problem.fmt(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_in_urls_are_not_repeated() {
        for (text, shown) in [
            ("https://user:secret@host:6443", "https://********@host:6443"),
            ("https://s@cret@host", "https://********@host"),
            ("a https://x@y, http://secret@z/@", "a https://********@y, http://********@z/@"),
            ("https://host/path@2", "https://host/path@2"),
            ("user@host", "user@host"),
            ("://", "://"),
        ] {
            let problem = Problem::error(ValueOrigin::Default, "x").found(text).fix(text);
            assert_eq!(problem.to_string(), format!("x: found {shown}\n  fix: {shown}"));
        }
    }

    #[test]
    fn an_error_is_not_repeated_as_a_warning() {
        let mut problems = Problems::default();
        let odd =
            Problem::warning(ProblemKind::Advice, ValueOrigin::CommandLine, "x is odd").found("y");
        problems.push(odd.clone());
        problems.push(odd.clone().at(ProblemSeverity::Error));
        problems.push(odd.clone().found("z"));

        let sorted = problems.sorted();
        let severities: Vec<_> = sorted.iter().map(|problem| problem.severity).collect();
        assert_eq!(severities, [ProblemSeverity::Error, ProblemSeverity::Warning]);
    }

    #[test]
    fn text_names_place_found_expected_and_fix() {
        let problem = Problem::error(ValueOrigin::CommandLine, "token is odd")
            .found("a\u{1b}[2J\nb")
            .expected("c")
            .fix("write d");

        assert_eq!(
            problem.to_string(),
            "command line: token is odd: found a\\u{1b}[2J\\nb, expected c\n  fix: write d"
        );
    }

    #[test]
    fn endless_values_are_truncated_in_messages() {
        let problem = Problem::error(ValueOrigin::Default, "x").found("é".repeat(1_000));

        assert_eq!(problem.found.unwrap().chars().count(), FOUND_CHARS_MAX + 1);
    }
}
