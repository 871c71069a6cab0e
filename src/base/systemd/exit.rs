//! The exit statuses, for systemd and scripts.

use std::process::ExitCode;

/// The exit status of a command, which systemd and scripts rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Done,
    /// The command failed, and a retry may help.
    Failed,
    /// The command line is invalid (`EX_USAGE`). The unit is not restarted.
    Usage,
    /// The configuration is wrong (`EX_CONFIG`). The unit is not restarted.
    Configuration,
    /// The reader has closed the output, as `| head` does. A shell reports the same status for a
    /// program that `SIGPIPE` has ended.
    OutputClosed,
}

impl Exit {
    /// Returns the numeric exit status. The unit lists 64 and 78 in `RestartPreventExitStatus=`.
    pub const fn status(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 64,
            Self::Configuration => 78,
            Self::OutputClosed => 141,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.status())
    }
}
