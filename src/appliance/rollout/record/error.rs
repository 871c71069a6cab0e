//! Errors that prevent a rollout from starting or finishing, and their suggested fixes.

use std::collections::BTreeSet;

use thiserror::Error;

use crate::boards::record::RecordError;
use k3s_server_base::events::EventId;
use k3s_server_base::fix_steps::{self, Fixable};

/// The end of the reason for a stop after a server has left. The reasons are stored as text, which
/// other releases also write, so this phrase and the next must not change.
pub(crate) const LEFT_THE_CLUSTER: &str = "is no longer a member";

/// The reason of a cancellation that the operator has not requested.
pub(crate) const CANCELLED_BY_RESTORE: &str = "by a restore or a reset";

/// A part of the reason for a stop after a disruption budget has blocked a drain.
pub(crate) const REFUSED_BY_BUDGET: &str = "failed: the disruption budget ";

/// The end of the reason for a stop after a board has rejected new settings.
pub(crate) const REVERTED: &str = "the board has its previous settings again";

/// The part of the manual that has the other ways back from an update.
const MANUAL: &str =
    "\"Go back from a harmful update\" in /usr/share/doc/k3s-server/docs/rollout.md";

/// Returns the suggested fix for a rollout that has stopped for the reason `why`.
pub fn stopped_remedy(why: &str) -> &'static str {
    if why.ends_with(LEFT_THE_CLUSTER) {
        "run `k3s-server rollout resume` to continue with the remaining boards, after checking \
         with `k3s-server status` that enough servers are left; or end the rollout with \
         `k3s-server rollout cancel`"
    } else if why.ends_with(REVERTED) {
        "correct the file, and run `k3s-server config apply` with it again; or try the same \
         settings again with `k3s-server rollout resume`"
    } else if why.contains(REFUSED_BY_BUDGET) {
        "find out with `kubectl get poddisruptionbudgets -A` why the budget refuses, or raise \
         `drain-timeout` if it only needs longer, then run `k3s-server rollout resume`; or end the \
         rollout with `k3s-server rollout cancel`"
    } else {
        EventId::RolloutStopped.fix().unwrap_or_default()
    }
}

/// The boards that have an update which may be harmful.
#[derive(Debug)]
pub struct UpdatedBoards {
    pub(crate) names: Vec<String>,
    /// The Nodes of those that were harmed, unless no other Node could take the pods.
    pub(crate) nodes_to_drain: BTreeSet<String>,
    /// The servers among those that were harmed, unless no other server could take the address.
    pub(crate) harmed_servers: Vec<String>,
    /// A board that still has the previous packages.
    pub(crate) source: Option<String>,
}

/// Returns the fix for apt's updates that may have harmed a board, for a stop and for a bar.
/// `last_step` lets the updates go on.
pub(crate) fn harmful_update_fix(boards: &UpdatedBoards, last_step: &str) -> String {
    let names = boards.names.join(", ");
    let nodes = as_arguments(&boards.nodes_to_drain);
    let mut steps = Vec::new();

    // Without `--force`, one pod that has no controller would prevent the whole drain.
    if !nodes.is_empty() {
        steps.push(format!(
            "if apps fail, move them to the other boards: on a server, run \
             `kubectl drain {nodes} --force --ignore-daemonsets --delete-emptydir-data`, which also \
             deletes pods that have no controller"
        ));
    }
    // A drain does not move the cluster address, so requests would still enter that server.
    if !boards.harmed_servers.is_empty() {
        steps.push(format!(
            "if `k3s-server address` shows that {} holds the cluster address, run \
             `systemctl restart k3s` there, which hands it to another server",
            boards.harmed_servers.join(" or ")
        ));
    }

    steps.push(format!(
        "the update is on {names}; find its packages and their previous versions in \
         /var/log/apt/history.log there"
    ));
    steps.push(format!("on {names}, go back with `apt-get install PACKAGE=VERSION`"));
    if let Some(source) = &boards.source {
        steps.push(format!(
            "or, if apt no longer has that version, run `apt-get install dpkg-repack` and \
             `dpkg-repack PACKAGE` on {source}, copy the resulting file to {names}, and run \
             `apt-get install ./FILE` there"
        ));
    }
    steps.push(format!("or, for a kernel or without the previous package, see {MANUAL}"));

    // The hold follows the installation, which would end it.
    steps.push("on every board, run `apt-mark hold PACKAGE`".to_owned());
    steps.push(format!("on a server, run `k3s-server reboot {}`", as_arguments(&boards.names)));
    steps
        .push("or, if the update is not the cause, repair that board instead of going back".into());
    if !nodes.is_empty() {
        steps.push(format!("after a drain, run `kubectl uncordon {nodes}` on a server"));
    }
    steps.push(last_step.to_owned());
    fix_steps::numbered(steps)
}

fn as_arguments<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    let words: Vec<_> = names.into_iter().map(|name| fix_steps::quoted(name)).collect();
    words.join(" ")
}

/// The reason why a rollout cannot start or did not finish.
#[derive(Debug, Error)]
pub enum RolloutError {
    /// The rollout record could not be read or written.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The command's output could not be written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The server has not read its store yet.
    #[error("this server is still starting")]
    Starting,
    /// Another rollout is unfinished, and only one can run at a time.
    #[error("another rollout has not finished: {0}")]
    Busy(String),
    /// The operator named a node that does not exist.
    #[error("found no {kind} {name:?}, expected one of: {known}")]
    Unknown {
        /// The kind of node that was looked up.
        kind: &'static str,
        /// The name that the operator gave.
        name: String,
        /// The existing names, separated by commas.
        known: String,
    },
    /// There is no rollout to pause, resume or cancel.
    #[error("no rollout is in progress")]
    Idle,
    /// A node's step failed, or the node did not come back.
    #[error("the rollout has stopped: {0}")]
    Stopped(String),
    /// A step with apt's updates failed, so a package may harm the next board, too.
    #[error("the rollout has stopped: {why}")]
    UpdateFailed { why: String, boards: Box<UpdatedBoards> },
    /// A step has met an obstacle, and has harmed no board.
    #[error("the rollout has stopped, and will be retried automatically: {0}")]
    Postponed(String),
    /// The first step of an automatic rollout would have to wait.
    #[error("{0}")]
    Blocked(String),
    /// The rollout had to wait, and has yielded to another one.
    #[error("the rollout had to wait and has let another one go first; it continues later")]
    Deferred,
    /// None of the boards to restart or reboot could take its step.
    #[error("nothing was done, because no job could start on {0}")]
    AllSkipped(String),
    /// The rollout was cancelled before its last step.
    #[error("the rollout was cancelled {0}")]
    Cancelled(String),
    /// A newer rollout has overwritten the record, so the result is unknown.
    #[error("this rollout has been replaced by a newer one")]
    Replaced,
}

impl Fixable for RolloutError {
    fn fix(&self) -> Option<String> {
        Some(match self {
            Self::Record(RecordError::Connection(error)) => error.fix(),
            Self::Busy(_) => {
                "if it is paused, continue it with `k3s-server rollout resume`; wait for it to \
                 finish with `k3s-server rollout status --watch`, or cancel it with \
                 `k3s-server rollout cancel`"
                    .to_owned()
            }
            Self::Stopped(why) => stopped_remedy(why).to_owned(),
            Self::UpdateFailed { boards, .. } => harmful_update_fix(
                boards,
                "on a server, run `k3s-server rollout resume`, or end the rollout with \
                 `k3s-server rollout cancel`",
            ),
            Self::Postponed(why) if why.contains(REFUSED_BY_BUDGET) => {
                stopped_remedy(why).to_owned()
            }
            Self::Postponed(_) => {
                "remove the cause if it lasts; `k3s-server rollout resume` retries at once, and \
                 `k3s-server rollout cancel` ends the retries"
                    .to_owned()
            }
            Self::Deferred | Self::AllSkipped(_) => {
                "run `k3s-server rollout status` to see the state of each board".to_owned()
            }
            Self::Record(_)
            | Self::Io(_)
            | Self::Blocked(_)
            | Self::Starting
            | Self::Unknown { .. }
            | Self::Idle
            | Self::Cancelled(_)
            | Self::Replaced => return None,
        })
    }
}
