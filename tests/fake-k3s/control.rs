//! The file with which a test decides how the next start of the fake goes.

use std::fmt;

use crate::{Result, read_or_empty};

/// The behaviour of `k3s server` and `k3s agent` at their start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Becomes ready as soon as the datastore allows.
    Normal,
    /// Logs [`Self::HANGING`] and never becomes ready.
    Hang,
    /// Waits before it starts normally.
    Slow { seconds: u64 },
    /// Exits at once.
    Exit { status: u8 },
}

impl Start {
    /// The control file. It is on the host's disk, so it survives a reboot.
    pub const FILE: &str = "/etc/fake-k3s-start";
    /// The message that a hanging start logs.
    pub const HANGING: &str = "hanging on request";

    pub(crate) fn read() -> Result<Self> {
        Self::parse(&read_or_empty(Self::FILE))
    }

    fn parse(text: &str) -> Result<Self> {
        Ok(match text.split_whitespace().collect::<Vec<_>>()[..] {
            [] | ["normal"] => Self::Normal,
            ["hang"] => Self::Hang,
            ["slow", seconds] => Self::Slow { seconds: seconds.parse()? },
            ["exit", status] => Self::Exit { status: status.parse()? },
            _ => return Err(format!("{} has the unknown control {text:?}", Self::FILE).into()),
        })
    }
}

/// The content of the control file.
impl fmt::Display for Start {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Normal => write!(out, "normal"),
            Self::Hang => write!(out, "hang"),
            Self::Slow { seconds } => write!(out, "slow {seconds}"),
            Self::Exit { status } => write!(out, "exit {status}"),
        }
    }
}
