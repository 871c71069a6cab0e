//! The end of an instance of a node: the stop signal for its tasks, and what the process does next.

use std::net::IpAddr;

use thiserror::Error;
use tokio::sync::watch;

use crate::data_dir::DataDirError;
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::AdoptError;
use k3s_server_settings::config::ServerUrl;

/// The next step after an instance that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AfterInstance {
    /// The process exits.
    Stop,
    /// The process has completed its task and exits. The text has the operator's next steps.
    Done(String),
    /// Another instance starts under a new node id.
    RestartWithNewId,
    /// Another instance starts without a backoff, because an operator's order has ended this one.
    Restart,
    /// Another instance starts, and joins the server's previous cluster as a new member.
    JoinThrough(ServerUrl),
    /// Another instance starts at a new address.
    MoveTo(IpAddr),
}

/// The reason why no further instance can start.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The files that are needed to rejoin could not be written.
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

impl From<IdentityError> for RecoveryError {
    fn from(error: IdentityError) -> Self {
        Self::DataDir(error.into())
    }
}

/// Completes when the node must stop serving.
pub async fn stopped(mut stopping: watch::Receiver<bool>) {
    // A dropped sender also means stop.
    drop(stopping.wait_for(|stop| *stop).await);
}

/// Runs a task whose end does not end the instance, and completes when the node must stop serving.
pub async fn until_stopped(
    task: impl Future<Output = ()>,
    stopping: watch::Receiver<bool>,
) -> AfterInstance {
    tokio::select! {
        () = task => stopped(stopping).await,
        () = stopped(stopping.clone()) => {}
    }
    AfterInstance::Stop
}
