//! How an instance of a node ends: the stop signal for its tasks, and what the process does next.

use std::net::IpAddr;

use thiserror::Error;
use tokio::sync::watch;

use crate::data_dir::DataDirError;
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::AdoptError;
use k3s_server_settings::config::ServerUrl;

/// What comes after an instance that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// The process ends.
    Stop,
    /// The process ends, because it has done what it was started for; what the operator does now.
    Done(String),
    /// Another instance, as a node with another id.
    BeginAnew,
    /// Another instance, as a new member of the cluster to which this server belonged.
    JoinThrough(ServerUrl),
    /// Another instance, at another address.
    MoveTo(IpAddr),
}

/// Why no other instance follows.
#[derive(Debug, Error)]
pub enum HealError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// What is needed to join again could not be kept.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// The cluster has removed this node, for this reason.
    #[error("{0}")]
    Retired(String),
    /// Another server runs with this node's identity.
    #[error("{0}")]
    Duplicate(String),
    /// The state is lost, and the other servers cannot replace it now.
    #[error("{0}")]
    Failed(String),
}

impl From<IdentityError> for HealError {
    fn from(error: IdentityError) -> Self {
        Self::DataDir(error.into())
    }
}

/// Completes when the node is to stop serving.
pub async fn stopped(mut stopping: watch::Receiver<bool>) {
    // A sender that is gone means the same.
    drop(stopping.wait_for(|stop| *stop).await);
}
