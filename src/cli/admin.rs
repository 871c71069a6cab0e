//! The errors and the quorum check shared by commands that connect to a running server.

use std::io;

use thiserror::Error;
use tonic::Response;
use tonic::transport::Channel;

use super::failure::CommandFailure;
use k3s_server_appliance::boards::record::may_have_happened;
use k3s_server_appliance::rollout::RolloutError;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ServerStatus, ServerStatusRequest};
use k3s_server_cluster::client::ConnectionError;

/// A name or id that does not identify exactly one member.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MemberError {
    /// No member has that name or id.
    #[error("no member has the name or id {0:?}")]
    Unknown(String),
    /// Several members have that name.
    #[error("several members are named {name:?}; use one of their ids: {}", ids.join(" or "))]
    Ambiguous {
        name: String,
        /// The ids of the members with that name.
        ids: Vec<String>,
    },
}

/// The failure of a command that connects to a running server.
#[derive(Debug, Error)]
pub enum AdminError {
    /// No server could be reached.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// A server rejected the request.
    #[error("{0}")]
    Refused(String),
    /// The request was not sent, because the cluster has no quorum.
    #[error("nothing was changed: {why}")]
    Waits {
        /// The servers that are unreachable, and since when.
        why: String,
        /// The fix that the server suggests.
        remedy: String,
    },
    /// The member is unknown or ambiguous.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The rollout that applies the change to every board failed.
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    /// A change was sent, and no response has confirmed or rejected it.
    #[error("the change was not confirmed, and may still take effect: {why}")]
    Unconfirmed {
        why: String,
        /// The command that shows whether it did.
        check: &'static str,
    },
    /// The operator did not confirm.
    #[error("not confirmed; nothing was changed")]
    NotConfirmed,
    /// The output could not be written, or the async runtime could not be started.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl AdminError {
    /// Returns the conversion for the failure of a request that changes the cluster.
    pub(super) fn of_change(check: &'static str) -> impl Fn(tonic::Status) -> Self {
        move |status| match may_have_happened(&status) {
            true => Self::Unconfirmed { why: status.message().to_owned(), check },
            false => status.into(),
        }
    }
}

impl Fixable for AdminError {
    fn fix(&self) -> Option<String> {
        match self {
            Self::Connection(error) => Some(error.fix()),
            Self::Rollout(error) => error.fix(),
            Self::Waits { remedy, .. } => Some(remedy.clone()),
            Self::Unconfirmed { check, .. } => Some(format!(
                "check the result with `k3s-server {check}`, and run this command again if needed"
            )),
            Self::Member(_) => Some("`k3s-server member list` shows names and ids".to_owned()),
            Self::NotConfirmed => Some(super::prompt::HOW_TO_CONFIRM.to_owned()),
            Self::Refused(_) | Self::Io(_) => None,
        }
    }
}

impl From<tonic::Status> for AdminError {
    fn from(status: tonic::Status) -> Self {
        Self::Refused(status.message().to_owned())
    }
}

/// Fails immediately if the server reports that the cluster has no quorum, so that a command does
/// not wait for a timeout.
pub(super) async fn majority(channel: &Channel) -> Result<(), AdminError> {
    let status = AdminClient::new(channel.clone()).status(ServerStatusRequest {}).await;
    match status.map(Response::into_inner) {
        Ok(ServerStatus { writes_wait: why, writes_wait_remedy: remedy, .. })
            if !why.is_empty() =>
        {
            Err(AdminError::Waits { why, remedy })
        }
        // If the server cannot report this (a real etcd, for example), send the request anyway.
        Ok(_) | Err(_) => Ok(()),
    }
}

impl From<AdminError> for CommandFailure {
    fn from(error: AdminError) -> Self {
        if let AdminError::Io(error) = error {
            return error.into();
        }
        Self::of(&error)
    }
}
