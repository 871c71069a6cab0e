//! The operator's commands: status, members, critical flags, backups, and the check of a
//! configuration.
//!
//! # Shape
//!
//! [`k3s_server_cluster::client`] calls port 2379 with a client certificate. [`flags`],
//! [`members`], [`backups`] and [`check`] are one command each: ask, decide what to say (pure),
//! print. [`run`] is the way in.
//!
//! # Invariants
//!
//! - Nothing here writes to a data directory: whatever changes is changed by the cluster itself.
//! - A refusal says what the server said, and the numbers behind it.
//!
//! # Not here
//!
//! The command line (`cli`); the answers (`etcd`).

pub mod backups;
pub mod check;
pub mod flags;
pub mod members;
pub mod status;

mod member_node;
mod overview;
mod rights;
pub(crate) mod table;

use std::io::{self, Write};

use thiserror::Error;
use tonic::Response;
use tonic::transport::Channel;

use self::members::MemberError;
use k3s_server_appliance::rollout::RolloutError;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ServerStatus, ServerStatusRequest};
use k3s_server_cluster::client::{self, Connection, ConnectionError};

/// What is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Print the flags.
    FlagsShow,
    /// Give a flag another value.
    FlagsSet {
        /// Which.
        flag: String,
        /// As on a command line.
        value: String,
        /// The command follows its rollout to the end.
        waits: bool,
    },
    /// Make, list or remove backups.
    Backups(backups::Order),
    /// Print the members.
    MemberList,
    /// Remove a member, by name or id.
    MemberRemove {
        /// Name or id.
        member: String,
        /// Without asking.
        yes: bool,
    },
    /// Give a learner its vote.
    MemberPromote {
        /// Name or id.
        member: String,
    },
}

/// Form of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// For people.
    Table,
    /// For programs.
    Json,
    /// For a configuration file.
    Yaml,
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
async fn majority(channel: &Channel) -> Result<(), AdminError> {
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

/// Asks a person a question that is answered by yes or no.
pub type Confirm<'a> = &'a dyn Fn(&str) -> bool;

/// Does it.
pub fn run(
    connection: &Connection,
    action: &Action,
    format: Format,
    confirm: Confirm<'_>,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    client::block_on(async {
        match action {
            Action::FlagsShow => flags::show(connection, format, out).await,
            Action::FlagsSet { flag, value, waits } => {
                flags::set(connection, flag, value, *waits, out).await
            }
            Action::Backups(order) => backups::run(connection, order, format, out).await,
            Action::MemberList => members::list(connection, format, out).await,
            Action::MemberRemove { member, yes } => {
                let sure: Confirm<'_> = if *yes { &|_| true } else { confirm };
                members::remove(connection, member, sure, out).await
            }
            Action::MemberPromote { member } => members::promote(connection, member, out).await,
        }
    })?
}
