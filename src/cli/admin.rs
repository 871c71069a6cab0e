//! What the commands that ask a running server have in common: their errors, and the check for a
//! quorum.

use std::io;

use thiserror::Error;
use tonic::Response;
use tonic::transport::Channel;

use super::failure::CommandFailure;
use k3s_server_appliance::rollout::RolloutError;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ServerStatus, ServerStatusRequest};
use k3s_server_cluster::client::ConnectionError;

/// Which member is meant cannot be told.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MemberError {
    /// No member has that name or id.
    #[error("no member is called {0:?}, and none has it as its id")]
    Unknown(String),
    /// Several have that name.
    #[error("several members are called {name:?}: use an id, {}", ids.join(" or "))]
    Ambiguous {
        /// The name.
        name: String,
        /// The member that has it.
        ids: Vec<String>,
    },
}

/// Why a command did not do what was asked.
#[derive(Debug, Error)]
pub enum AdminError {
    /// No server could be asked.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// A server said no.
    #[error("{0}")]
    Refused(String),
    /// It would wait for a quorum that is not there.
    #[error("nothing was changed: {why}")]
    Waits {
        /// For which servers, and since when.
        why: String,
        /// What helps.
        remedy: String,
    },
    /// There is no such member, or it cannot be told which is meant.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The change does not reach every board.
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    /// The operator did not confirm.
    #[error("nothing was changed")]
    NotConfirmed,
    /// The output cannot be written, or a runtime cannot be had.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl AdminError {
    /// What the operator can do.
    pub fn remedy(&self) -> Option<String> {
        match self {
            Self::Connection(error) => Some(error.remedy()),
            Self::Rollout(error) => error.remedy(),
            Self::Waits { remedy, .. } => Some(remedy.clone()),
            Self::Member(_) => Some("`k3s-server member list` shows names and ids".to_owned()),
            Self::NotConfirmed => Some(
                "answer `y` on a terminal; in a script, or over ssh without -t, add --yes"
                    .to_owned(),
            ),
            Self::Refused(_) | Self::Io(_) => None,
        }
    }
}

impl From<tonic::Status> for AdminError {
    fn from(status: tonic::Status) -> Self {
        Self::Refused(status.message().to_owned())
    }
}

/// Refuses at once what would wait for a quorum in vain, as the server knows already.
pub(super) async fn majority(channel: &Channel) -> Result<(), AdminError> {
    let status = AdminClient::new(channel.clone()).status(ServerStatusRequest {}).await;
    match status.map(Response::into_inner) {
        Ok(ServerStatus { writes_wait: why, writes_wait_remedy: remedy, .. })
            if !why.is_empty() =>
        {
            Err(AdminError::Waits { why, remedy })
        }
        // A server that cannot say, such as a real etcd, is asked for the thing itself.
        Ok(_) | Err(_) => Ok(()),
    }
}

impl From<AdminError> for CommandFailure {
    fn from(error: AdminError) -> Self {
        if let AdminError::Io(error) = error {
            return error.into();
        }
        Self::failed(error.to_string()).remedied(error.remedy())
    }
}
