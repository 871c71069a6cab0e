//! Why a rollout does not begin or end, and what the operator can do.

use thiserror::Error;

use crate::boards::record::RecordError;
use k3s_server_base::events::EventId;

/// What to do about a rollout that has stopped.
pub const STOPPED_REMEDY: &str = match EventId::RolloutStopped.remedy() {
    Some(remedy) => remedy,
    None => "",
};

/// Why a rollout does not begin or end.
#[derive(Debug, Error)]
pub enum RolloutError {
    /// The datastore.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The output.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The server has not read its store yet.
    #[error("this server is still starting")]
    Starting,
    /// One at a time.
    #[error("another rollout is not over: {0}")]
    Busy(String),
    /// It would never report.
    #[error("{0} runs a release of k3s-server without rollouts")]
    Older(String),
    /// A name that was given.
    #[error("found no {kind} {name:?}, expected one of: {known}")]
    Unknown {
        /// Board or worker.
        kind: &'static str,
        /// As given.
        name: String,
        /// Those that there are.
        known: String,
    },
    /// Nothing to pause, resume or cancel.
    #[error("no rollout is under way")]
    Idle,
    /// A board has failed, or has not come back.
    #[error("the rollout has stopped: {0}")]
    Stopped(String),
    /// It has ended before its last step.
    #[error("the rollout was cancelled {0}")]
    Cancelled(String),
    /// It is over, and how is no longer known.
    #[error("another rollout has taken the place of this one")]
    Replaced,
}

impl RolloutError {
    /// What the operator can do.
    pub fn remedy(&self) -> Option<String> {
        Some(match self {
            Self::Record(RecordError::Connection(error)) => error.remedy(),
            Self::Busy(_) => {
                "wait for its end with `k3s-server rollout status --watch`, or end it with `k3s-server rollout cancel`".to_owned()
            }
            Self::Older(_) => "install this release on that server by hand, once".to_owned(),
            Self::Stopped(_) => STOPPED_REMEDY.to_owned(),
            Self::Record(_)
            | Self::Io(_)
            | Self::Starting
            | Self::Unknown { .. }
            | Self::Idle
            | Self::Cancelled(_)
            | Self::Replaced => return None,
        })
    }
}
