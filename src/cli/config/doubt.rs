//! The reasons to believe that a valid file is not what the operator meant to apply.
//!
//! A file that arrives on standard input leaves no way to ask, so such a file is refused unless the
//! operator insists with `--force`.

use std::io::Write;

use crate::cli::failure::CommandFailure;
use k3s_server_settings::config::ValueOrigin;

const COMPLETE_FILE_FIX: &str =
    "apply the servers' complete file; `k3s-server config new-board` prints one";

/// The way to change a key that only K3s knows.
pub(super) const UNCHECKED_KEY_FIX: &str =
    "edit that line in /etc/k3s/config.yaml on each board, and run `k3s-server restart`";

/// A reason for a refusal that `--force` overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The file has text that is not read as a setting, or that a later line overrides.
    IgnoredLine(ValueOrigin),
    /// A value looks like a mistake, such as a variable that was not expanded.
    SuspiciousValue(ValueOrigin),
    /// The file has a new value of this key, which only K3s knows and a rollout cannot change.
    UncheckedKey(String),
    /// The file does not say which cluster it belongs to.
    PartOfFile,
    /// The file lacks these keys, which were most of the cluster's file, or its keys for servers.
    AnotherFile { missing: Vec<String> },
    /// The file lacks these keys, with which its previous version ended.
    CutOff { missing: Vec<String> },
    /// The file ends within the value of this key.
    EndsWithin(&'static str),
}

impl Doubt {
    fn why(&self) -> String {
        match self {
            Self::IgnoredLine(origin) => {
                format!("a setting would have no effect; see the warning for {origin}")
            }
            Self::SuspiciousValue(origin) => format!("the value at {origin} seems to be a mistake"),
            Self::UncheckedKey(key) => format!("no board would get the new value of {key}"),
            Self::AnotherFile { missing } => format!(
                "this does not seem to be the cluster's whole file, because it lacks {}",
                missing.join(", ")
            ),
            Self::CutOff { missing } => {
                format!("the file seems to be cut off, because it lacks {}", missing.join(", "))
            }
            Self::EndsWithin(key) => format!("the file seems to be cut off in the value of {key}"),
            Self::PartOfFile => {
                "the file has neither a token nor a server, so it seems to be a part of one, and \
                 the settings of the other part would be removed"
                    .to_owned()
            }
        }
    }

    fn fix(&self) -> String {
        match self {
            Self::IgnoredLine(_) | Self::SuspiciousValue(_) => {
                "correct that line as its warning says".to_owned()
            }
            Self::UncheckedKey(_) => UNCHECKED_KEY_FIX.to_owned(),
            Self::PartOfFile
            | Self::AnotherFile { .. }
            | Self::CutOff { .. }
            | Self::EndsWithin(_) => COMPLETE_FILE_FIX.to_owned(),
        }
    }
}

/// Refuses a file about which there are doubts. With `--force`, prints them as warnings instead.
pub(super) fn refuse_unless_forced(
    doubts: &[Doubt],
    is_forced: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    if is_forced || doubts.is_empty() {
        for doubt in doubts {
            writeln!(out, "WARNING: {}.", doubt.why())?;
        }
        return Ok(());
    }

    let reasons: Vec<_> = doubts.iter().map(Doubt::why).collect();
    let mut fixes: Vec<_> = doubts.iter().map(Doubt::fix).collect();
    fixes.dedup();

    let message = format!("nothing was changed: {}", reasons.join("; and "));
    let fix = format!("{}. If the file is right as it is, add `--force`", fixes.join("; "));
    Err(CommandFailure::configuration(message).fix(fix))
}
