//! Formats the message that a user sees when critical flags differ.
//!
//! Each flag gets a block with the local value and its origin, and the cluster's value with when
//! and by which server it was set. The lines to write follow, ready to copy. Everything except
//! those lines is wrapped to fit a terminal.

use std::fmt;
use std::time::SystemTime;

use jiff::Timestamp;

use crate::config::{ValueOrigin, upstream_reading};
use k3s_server_base::wrap::hanging;

use super::compare::{ClusterSide, FlagMismatch, Mismatches};
use super::flag::Flag;
use super::value::FlagValue;

impl FlagMismatch {
    /// Returns the configuration line that fixes this mismatch, or a comment that says to remove
    /// the key.
    pub fn line(&self) -> String {
        line(self.flag, self.cluster.value())
    }

    /// Describes the mismatch and its fix in one sentence, for the journal.
    pub fn sentence(&self) -> String {
        let Self { flag, here, origin, cluster, .. } = self;
        let place = self.cluster_location();
        let value = cluster.value();
        let fix = if value.is_empty() {
            format!("remove `{flag}`")
        } else {
            format!("write `{}`", self.line())
        };
        format!("{flag} is {here} here ({origin}) and {value} in the cluster ({place}); {fix}")
    }

    fn cluster_location(&self) -> String {
        match &self.cluster {
            ClusterSide::Recorded(recorded) => {
                format!("since {}, set by {}", date(recorded.since), recorded.set_by)
            }
            ClusterSide::Default(_) => "default; the record predates this flag".to_owned(),
        }
    }
}

impl ClusterSide {
    /// Returns the formatted time at which the value was set, unless the default applies.
    pub fn since(&self) -> Option<String> {
        match self {
            Self::Recorded(recorded) => Some(date(recorded.since)),
            Self::Default(_) => None,
        }
    }
}

/// Returns the configuration line that gives a flag this value.
pub fn line(flag: Flag, value: &FlagValue) -> String {
    if value.is_empty() {
        return format!("# no `{flag}`: remove it");
    }
    match value {
        FlagValue::Set(words) => {
            format!("{flag}: [{}]", words.iter().cloned().collect::<Vec<_>>().join(", "))
        }
        FlagValue::Text(text) if !is_plain(text) => format!("{flag}: {}", quoted(text)),
        FlagValue::Networks(_) | FlagValue::Addresses(_) if !is_plain(&value.text()) => {
            format!("{flag}: {}", quoted(&value.text()))
        }
        FlagValue::Switch(_)
        | FlagValue::Text(_)
        | FlagValue::Networks(_)
        | FlagValue::Addresses(_) => {
            format!("{flag}: {}", value.text())
        }
    }
}

/// Returns whether every YAML parser reads the unquoted text unchanged. That excludes numbers,
/// booleans and text with YAML punctuation.
fn is_plain(text: &str) -> bool {
    let harmless = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '/' | '_');
    let first = text.chars().next();
    text.chars().all(harmless)
        && first.is_some_and(|c| c.is_ascii_alphanumeric())
        && upstream_reading(text).is_none()
        && text.parse::<f64>().is_err()
}

/// Quotes text for YAML, whose escape sequences include JSON's.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats a time in UTC, to the minute.
pub fn date(time: SystemTime) -> String {
    format_utc(time, "%Y-%m-%d %H:%M UTC")
}

/// Formats only the date of a time, in UTC.
pub fn day(time: SystemTime) -> String {
    format_utc(time, "%Y-%m-%d")
}

fn format_utc(time: SystemTime, format: &str) -> String {
    match Timestamp::try_from(time) {
        Ok(timestamp) => timestamp.strftime(format).to_string(),
        Err(_) => "an invalid date".to_owned(),
    }
}

impl fmt::Display for Mismatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let settings = if self.0.len() == 1 { "setting differs" } else { "settings differ" };
        writeln!(f, "{} {settings} from the cluster; nothing was changed", self.0.len())?;
        for mismatch in &self.0 {
            let here = format!("{} ({})", mismatch.here, mismatch.origin);
            let there = format!("{} ({})", mismatch.cluster.value(), mismatch.cluster_location());
            writeln!(f, "  {}", mismatch.flag)?;
            writeln!(f, "{}", hanging("    here     ", &here))?;
            writeln!(f, "{}", hanging("    cluster  ", &there))?;
        }
        self.fix(f)
    }
}

impl Mismatches {
    fn fix(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let in_files = |mismatch: &&FlagMismatch| {
            matches!(mismatch.origin, ValueOrigin::File(_) | ValueOrigin::Default)
        };
        if self.0.iter().any(|mismatch| in_files(&mismatch)) {
            writeln!(f, "  fix: in this server's configuration file, write")?;
            for mismatch in self.0.iter().filter(in_files) {
                writeln!(f, "         {}", mismatch.line())?;
            }
        }
        for mismatch in self.0.iter().filter(|mismatch| !in_files(mismatch)) {
            let name = mismatch.flag.name();
            let value = mismatch.cluster.value();
            match (&mismatch.origin, value.is_empty()) {
                (ValueOrigin::Environment(variable), true) => {
                    writeln!(f, "  fix: unset {variable}")?
                }
                (ValueOrigin::Environment(variable), false) => {
                    writeln!(f, "  fix: set {variable}={}", value.text())?;
                }
                (_, true) => writeln!(f, "  fix: omit --{name}")?,
                (_, false) => writeln!(f, "  fix: start with --{name}={}", value.text())?,
            }
        }
        f.write_str("       then start this server again")
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use expect_test::expect;

    use super::super::tests::flags;

    #[test]
    fn text_shows_both_sides_and_the_lines_to_write() {
        let at = UNIX_EPOCH + Duration::from_hours(496092);
        let there = "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n\
            disable: [traefik, servicelb]\n";
        let (cluster, _) = flags(there).found(at, "pi-1");
        let here = "disable-helm-controller: true\nsystem-default-registry: registry.example\ndisable: traefik\n";

        let mismatches = flags(here).matches(&cluster).unwrap_err();

        expect![[r#"
            5 settings differ from the cluster; nothing was changed
              cluster-cidr
                here     10.42.0.0/16 (default)
                cluster  10.42.0.0/16, fd00:42::/56 (since 2026-08-05 12:00 UTC, set by
                         pi-1)
              service-cidr
                here     10.43.0.0/16 (default)
                cluster  10.43.0.0/16, fd00:43::/112 (since 2026-08-05 12:00 UTC, set by
                         pi-1)
              disable
                here     traefik (config.yaml:3:10)
                cluster  servicelb, traefik (since 2026-08-05 12:00 UTC, set by pi-1)
              disable-helm-controller
                here     true (config.yaml:1:26)
                cluster  false (since 2026-08-05 12:00 UTC, set by pi-1)
              system-default-registry
                here     registry.example (config.yaml:2:26)
                cluster  (none) (since 2026-08-05 12:00 UTC, set by pi-1)
              fix: in this server's configuration file, write
                     cluster-cidr: "10.42.0.0/16,fd00:42::/56"
                     service-cidr: "10.43.0.0/16,fd00:43::/112"
                     disable: [servicelb, traefik]
                     disable-helm-controller: false
                     # no `system-default-registry`: remove it
                   then start this server again"#]]
        .assert_eq(&mismatches.to_string());
    }
}
