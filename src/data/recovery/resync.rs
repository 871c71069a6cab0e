//! Resyncs a running server from its peers after damage was found on its card.
//!
//! The server asks the leader to remove it, which the leader does only if the others have a quorum
//! without it. The server then quarantines its data and rejoins empty. It acts even if no read has
//! needed the damaged data yet, because the peers still have all of it.
//!
//! # Invariants
//!
//! - The leader serializes the removals through the log. If two servers find damage at once, only
//!   one leaves.
//! - A card that is damaged again soon after a resync is failing. The server only reports this,
//!   because weekly resyncs would wear out its card and those of its peers.
//! - A server without other voters only reports the damage.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;

use super::instance_end::RecoveryError;
use super::instance_end::{AfterInstance, stopped};
use super::rejoin::Rejoin;
use super::removal;
use crate::data_dir::stamp;
use k3s_server_base::announce;
use k3s_server_base::env::{Env, Open};
use k3s_server_base::events::{EventId, FAILING_CARD_REMEDY, fields};
use k3s_server_base::limits;
use k3s_server_base::timings::Timings;
use k3s_server_raft::{ChangeError, Node, RetirementReason};
use k3s_server_store::mvcc::{BackendFailure, FailureKind};

/// The timeout for the leader to remove this node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The inputs of [`run`].
pub struct ResyncTask {
    /// The disk, clock and source of randomness.
    pub env: Env,
    /// The running node.
    pub node: Node,
    /// The handle that gives the node a new id.
    pub rejoin: Rejoin,
    /// The data directory.
    pub path: PathBuf,
    /// The retry interval.
    pub timings: Timings,
    /// The number of damaged blocks that the last scrub has found.
    pub damaged: watch::Receiver<u64>,
}

/// The inputs of [`decide`].
#[derive(Clone, Debug)]
struct ResyncFacts {
    /// The number of other voters.
    others: usize,
    /// Whether this node is a voter.
    votes: bool,
    wall: SystemTime,
    /// The time of the last resync.
    last: Option<SystemTime>,
    /// The free bytes on the card. `needed` is the space that a resync takes.
    free: u64,
    needed: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    /// Resync, if the leader agrees.
    Resync,
    /// Retry later, for the given reason.
    Wait(String),
    /// Do not resync. The text has the reason and the fix.
    Stay(String),
}

fn decide(situation: &ResyncFacts) -> Decision {
    let ResyncFacts { others, votes, wall, last, free, needed } = situation;
    if *others == 0 {
        return Decision::Stay(format!("no other server has the data: {FAILING_CARD_REMEDY}"));
    }
    if let Some(last) = last {
        // If the clock was set back, the last resync counts as recent.
        let ago = wall.duration_since(*last).unwrap_or_default();
        if ago < limits::RESYNC_INTERVAL_MIN {
            return Decision::Stay(format!(
                "it was already resynced {} days ago, so it is failing: replace it",
                ago.as_secs() / 86_400
            ));
        }
    }
    if !votes {
        return Decision::Wait("this server is still receiving the cluster's data".to_owned());
    }
    if free < needed {
        return Decision::Wait(format!(
            "for a resync, this server needs {} MiB of free space, and the card has {}: delete old `quarantine-…` directories in the data directory, or replace the card",
            needed >> 20,
            free >> 20
        ));
    }
    Decision::Resync
}

/// Waits for damage and acts on it. Returns when the server stops or must start over.
pub async fn run(
    mut resync: ResyncTask,
    stopping: watch::Receiver<bool>,
) -> Result<AfterInstance, RecoveryError> {
    let node = resync.node.clone();
    let rejoin = resync.rejoin.clone();
    tokio::select! {
        ended = resync.watch() => ended,
        ended = replace_lost_state(&node, &rejoin) => ended,
        () = stopped(stopping) => Ok(AfterInstance::Stop),
    }
}

/// Returns whether the peers can replace what the failure has lost, so that only [`run`] needs to
/// act on it.
pub fn is_recoverable_from_peers(node: &Node, failure: &BackendFailure) -> bool {
    let status = node.status();
    let others = status.members.iter().filter(|one| !one.learner && one.id != status.node);
    failure.fault() == FailureKind::Damaged && others.count() > 0
}

/// Waits until a read hits a damaged block, after which the node cannot continue. The node resyncs
/// if the others have a quorum without it. Otherwise the process exits, and the next one votes
/// until the block is read again.
async fn replace_lost_state(node: &Node, rejoin: &Rejoin) -> Result<AfterInstance, RecoveryError> {
    let failure = node.store().failed().await;
    if !is_recoverable_from_peers(node, &failure) {
        return std::future::pending().await;
    }
    announce!(
        EventId::StateDamaged,
        { fields::PATH } = %node.store().path().display(),
        { fields::REASON } = %failure,
        "{failure}; requesting a resync from the other servers"
    );
    match node.leave_to_rejoin_via_peers(node.env().clock.now() + REMOVAL_TIMEOUT).await {
        Ok(()) => {
            let reason = RetirementReason::Resyncing.as_str().to_owned();
            removal::announce_retired(&reason);
            rejoin.retired(reason).await
        }
        Err(error) => Err(RecoveryError::Failed(format!("{failure}; {error}"))),
    }
}

fn record(path: &Path) -> PathBuf {
    path.join("refilled")
}

impl ResyncTask {
    async fn watch(&mut self) -> Result<AfterInstance, RecoveryError> {
        loop {
            if self.damaged.wait_for(|damaged| *damaged > 0).await.is_err() {
                return std::future::pending().await;
            }
            let mut last_logged = None;
            // Retry until a scrub finds no damage, or this server starts over.
            while *self.damaged.borrow_and_update() > 0 {
                let (why, again) = match self.situation().map(|now| decide(&now)) {
                    Ok(Decision::Resync) => match self.resync().await {
                        Ok(ended) => return ended,
                        Err(why) => (why, true),
                    },
                    Ok(Decision::Wait(why)) => (why, true),
                    Ok(Decision::Stay(why)) => (why, false),
                    Err(why) => (why, true),
                };
                if last_logged.as_ref() != Some(&why) {
                    announce!(
                        EventId::StateDamaged,
                        { fields::CODE } = if again { "resync-postponed" } else { "resync-refused" },
                        { fields::PATH } = %self.path.display(),
                        { fields::REASON } = %why,
                        "this server's card is damaged, but stays in use: {why}"
                    );
                    last_logged = Some(why);
                }
                tokio::select! {
                    changed = self.damaged.changed() => if changed.is_err() {
                        return std::future::pending().await;
                    },
                    () = self.env.clock.sleep(self.timings.resync_retry), if again => {}
                }
            }
        }
    }

    fn situation(&self) -> Result<ResyncFacts, String> {
        let status = self.node.status();
        let voters = || status.members.iter().filter(|member| !member.learner);
        let io = |error: std::io::Error| error.to_string();
        let disk = &self.env.disk;
        let state = disk.open(self.node.store().path(), Open::Read).map_err(io)?;
        Ok(ResyncFacts {
            others: voters().filter(|member| member.id != status.node).count(),
            votes: voters().any(|member| member.id == status.node),
            wall: self.env.clock.wall(),
            last: stamp::read(&self.env, &record(&self.path)).map_err(io)?,
            free: disk.free_bytes(&self.path).map_err(io)?,
            needed: state.len().map_err(io)?
                + limits::WAL_SLOTS_MIN as u64 * limits::WAL_SEGMENT_BYTES
                + limits::SPACE_ENOUGH_BYTES,
        })
    }

    /// Asks the leader to remove this node, and begins to rejoin. The outer error is the reason for
    /// a refusal.
    async fn resync(&self) -> Result<Result<AfterInstance, RecoveryError>, String> {
        let env = &self.env;
        // Record the resync first, so that a crash cannot cause a second one.
        let now = env.clock.wall();
        stamp::write(env, &record(&self.path), now).await.map_err(|error| error.to_string())?;
        let removed = self.node.leave_to_rejoin(env.clock.now() + REMOVAL_TIMEOUT).await;
        let Err(error) = removed else {
            let reason = RetirementReason::Resyncing.as_str().to_owned();
            removal::announce_retired(&reason);
            return Ok(self.rejoin.retired(reason).await);
        };
        if error == ChangeError::TimedOut {
            // The node may have been removed and disconnected. In that case, the peers report the
            // removal at its next request.
            env.clock.sleep(REMOVAL_TIMEOUT).await;
        }
        let removed = env.disk.remove(&record(&self.path));
        Err(removed.err().map_or(error.to_string(), |error| error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn resync_needs_other_voters_free_space_and_no_recent_resync() {
        let wall = UNIX_EPOCH + 20_000 * DAY;
        let usual = ResyncFacts {
            others: 2,
            votes: true,
            wall,
            last: None,
            free: 10 << 30,
            needed: 1 << 30,
        };
        let last = |last| ResyncFacts { last: Some(last), ..usual.clone() };
        for (what, situation, expected) in [
            ("usual", usual.clone(), None),
            ("one of two", ResyncFacts { others: 1, ..usual.clone() }, None),
            ("long ago", last(wall - 22 * DAY), None),
            ("alone", ResyncFacts { others: 0, ..usual.clone() }, Some("Replace a failing card")),
            ("a week ago", last(wall - 8 * DAY), Some("8 days")),
            ("clock set back", last(wall + 900 * DAY), Some("0 days")),
            ("learner", ResyncFacts { votes: false, ..usual.clone() }, Some("receiving")),
            ("full", ResyncFacts { free: 1 << 20, ..usual.clone() }, Some("needs 1024 MiB")),
        ] {
            match (decide(&situation), expected) {
                (Decision::Resync, None) => {}
                (Decision::Wait(why) | Decision::Stay(why), Some(text)) => {
                    assert!(why.contains(text), "{what}: {why}");
                }
                (decision, _) => panic!("{what}: {decision:?}"),
            }
        }
    }
}
