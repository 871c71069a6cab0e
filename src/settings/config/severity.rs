//! The severities of configuration problems.

/// The effect that a problem has on the server's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemSeverity {
    /// The server does not start.
    Error,
    /// The server starts, but the operator should check the setting.
    Warning,
    /// The message is only informational.
    Note,
}

impl ProblemSeverity {
    /// Returns the lower-case name used in text and JSON output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}
