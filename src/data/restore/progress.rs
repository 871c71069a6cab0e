//! The progress that a restore reports to the operator.

use std::fmt;

use k3s_server_raft::Member;

use super::peer_client::names;
use crate::conversion::ConversionProgress;

/// The progress of a restore.
#[derive(Clone, Copy, Debug)]
pub enum RestoreProgress<'a> {
    /// These servers have been asked, and have not responded so far.
    Waiting(&'a [Member]),
    /// These servers have not described their quarantined data, and may be restarting.
    WaitingForRestart(&'a [Member]),
    /// The backup is being converted.
    Converting(ConversionProgress),
}

/// A callback that receives the progress of a restore.
pub type ProgressReporter<'a> = dyn FnMut(RestoreProgress<'_>) + 'a;

impl fmt::Display for RestoreProgress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(servers) => write!(f, "Waiting for a response from {}.", names(*servers)),
            Self::WaitingForRestart(servers) => write!(
                f,
                "Waiting for {}, which may be restarting and may have newer quarantined data.",
                names(*servers)
            ),
            Self::Converting(progress) => progress.fmt(f),
        }
    }
}
