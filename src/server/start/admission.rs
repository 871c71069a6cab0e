//! The startup steps between starting Raft and being ready: admission to the cluster, and recording
//! this start and this node's addresses.
//!
//! Peers and clients are already served while these steps run. Each step is retried until it
//! succeeds, and a permanent failure stops the server.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::server::error::RunError;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::admit_reply::Result as Answer;
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::cluster_reply::Result as Recorded;
use k3s_server_base::proto::node::{AdmitReply, Boot, ClusterChange};
use k3s_server_base::systemd::{Latch, Notifier};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::NodeId;
use k3s_server_base::versions;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::admission::{self, AdmissionAttempt};
use k3s_server_cluster::join::flags::{self, FlagCompatibility};
use k3s_server_cluster::start_check::lost_quorum::lost_quorum_message;
use k3s_server_data::recovery::instance_end::{AfterInstance, stopped};
use k3s_server_data::recovery::rejoin::Rejoin;
use k3s_server_data::recovery::{removal, restored, stale_image};
use k3s_server_raft::transport::Transport;
use k3s_server_raft::{Member, Node, Role, SnapshotProgress};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};
use k3s_server_store::apply::{self, Reply};
use k3s_server_store::command::Command;

/// The initial retry delay, which doubles up to `PAUSE_LAST`.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_LAST: Duration = Duration::from_secs(5);
/// The number of attempts between log entries about a step that is still failing.
const LOG_EVERY_ATTEMPTS: u32 = 8;
/// The time to keep requesting admission before reporting that no leader can be elected. Other
/// servers may still be starting.
const STRANDED_AFTER: Duration = Duration::from_secs(5);
/// The timeout for one proposal.
const PROPOSAL: Duration = Duration::from_secs(10);
/// The interval at which a joining server logs its progress.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A node that is running its final startup steps.
pub(crate) struct FinalStartup {
    pub(crate) node: Node,
    pub(crate) identity: Identity,
    pub(crate) member: Member,
    /// The members that a joining server learned about during the join.
    pub(crate) contacts: Vec<Member>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) flags: Arc<CriticalFlags>,
    pub(crate) path: PathBuf,
    /// Gives the node a new id.
    pub(crate) rejoin: Rejoin,
    /// Receives a joining server's progress, for systemd's status line.
    pub(crate) notifier: Notifier,
}

/// The outcome of one admission attempt.
enum Step {
    Done,
    /// The attempt should be retried, for the given reason.
    Backoff(String),
}

/// The reason why a node abandons its startup steps.
enum StartupAbort {
    /// The node has lost acknowledged state and must rejoin with a new id.
    Forgot,
    /// The node was removed from the cluster, for the given reason.
    Retired(String),
    Failed(RunError),
}

impl From<RunError> for StartupAbort {
    fn from(error: RunError) -> Self {
        Self::Failed(error)
    }
}

impl FinalStartup {
    /// Runs all steps, sets the latch, and then waits until the server stops, because a service
    /// that returns counts as failed.
    pub(crate) async fn run(
        self,
        settled: Latch,
        stopping: watch::Receiver<bool>,
    ) -> Result<AfterInstance, RunError> {
        let env = self.node.env().clone();
        let path = self.path.clone();
        let store = self.node.store().clone();
        if let ControlFlow::Break(next) = self.settle().await? {
            return Ok(next);
        }
        let is_noted = restored::note(&env, &path, &store).await;
        settled.set();

        let remaining_work = async {
            stale_image::log_diverged_writes(env.clone(), path.clone(), store.clone()).await;
            if !is_noted {
                restored::retry_note(&env, &path, &store).await;
            }
        };
        let stopped = stopped(stopping);
        tokio::pin!(stopped);
        tokio::select! {
            () = remaining_work => stopped.await,
            () = &mut stopped => {}
        }
        Ok(AfterInstance::Stop)
    }

    /// Runs all steps. Returns `Break` if the node must restart with a new id.
    pub(crate) async fn settle(mut self) -> Result<ControlFlow<AfterInstance>, RunError> {
        let joins = self.identity.phase.joins();
        match self.steps().await {
            Ok(()) => {}
            Err(StartupAbort::Failed(error)) => return Err(error),
            Err(StartupAbort::Forgot) => return Ok(ControlFlow::Break(self.rejoin.begin().await?)),
            Err(StartupAbort::Retired(reason)) => {
                removal::announce_retired(&reason);
                return Ok(ControlFlow::Break(self.rejoin.retired(reason).await?));
            }
        }
        if joins {
            wait_until_voter(&self.node, |progress| self.notifier.status(progress)).await;
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn steps(&mut self) -> Result<(), StartupAbort> {
        if self.identity.phase.joins() {
            self.admitted().await?;
        }
        self.is_member().await;
        let env = self.node.env().clone();
        self.identity = self
            .identity
            .become_member(&env, &self.path)
            .await
            .map_err(|error| RunError::DataDir(error.into()))?;
        self.flags_match().await?;
        self.record_start().await?;
        self.update_member_record().await?;
        Ok(())
    }

    async fn pause(&self, attempt: u32, what: &str, why: &str) {
        if attempt.is_multiple_of(LOG_EVERY_ATTEMPTS) && attempt > 0 {
            tracing::info!("still {what}: {why}");
        }
        let longest = Timings::of_process().pause(PAUSE_LAST);
        let pause = PAUSE_FIRST.saturating_mul(1 << attempt.min(8)).min(longest);
        self.node.env().clock.sleep(pause).await;
    }

    /// Requests membership from the leader until it is granted.
    async fn admitted(&self) -> Result<(), StartupAbort> {
        let own = self.flags.encode(&self.member.name);
        let mut request = admission::request(&self.member, own, self.identity.phase.replaces());
        let clock = Arc::clone(&self.node.env().clock);
        let mut logged = None;
        let begin = clock.now();
        for attempt in 0_u32.. {
            if self.node.status().has_admitted(self.member.id) {
                return Ok(());
            }
            let why = match admission::request_admission(&*self.transport, &self.contacts, &request)
                .await
            {
                AdmissionAttempt::Unavailable { why, responding: there } => {
                    if STRANDED_AFTER <= clock.now().saturating_duration_since(begin) {
                        self.log_if_stranded(&there, &mut logged);
                    }
                    why
                }
                // A former member with outdated flags is readmitted, by sending the cluster's
                // current flags.
                AdmissionAttempt::Responded(reply)
                    if self.is_outdated(&reply) && request.flags != reply.flags =>
                {
                    request.flags = reply.flags;
                    continue;
                }
                AdmissionAttempt::Responded(reply) => match self.handle_reply(reply)? {
                    Step::Done => return Ok(()),
                    Step::Backoff(why) => why,
                },
            };
            self.pause(attempt, "waiting to be admitted", &why).await;
        }
        Ok(())
    }

    /// Logs, once, that no leader can be elected because too many servers have lost acknowledged
    /// state.
    fn log_if_stranded(&self, there: &BTreeSet<NodeId>, logged: &mut Option<String>) {
        let namesake = self.contacts.iter().find(|member| member.name == self.member.name);
        let forgot: BTreeSet<NodeId> =
            self.identity.phase.replaces().into_iter().chain(namesake.map(|one| one.id)).collect();
        let text = lost_quorum_message(&self.contacts, &forgot, there);
        if let Some(text) = text
            && logged.as_ref() != Some(&text)
        {
            announce!(EventId::MajorityForgot, "{text}");
            *logged = Some(text);
        }
    }

    /// Returns whether a former member was rejected only for having flag values that the cluster
    /// used before an operator changed them.
    fn is_outdated(&self, reply: &AdmitReply) -> bool {
        reply.result() == Answer::FlagsDiffer
            && self.identity.phase.replaces().is_some()
            && matches!(matching::start(&self.flags, &reply.flags), Ok(Some(_outdated)))
    }

    fn handle_reply(&self, reply: AdmitReply) -> Result<Step, StartupAbort> {
        match reply.result() {
            Answer::Admitted => {
                announce!(
                    EventId::Admitted,
                    "admitted by the leader; receiving the cluster's data"
                );
                Ok(Step::Done)
            }
            Answer::FlagsDiffer => match matching::against(&self.flags, &reply.flags) {
                Err(error @ FlagsError::Differ(_)) => {
                    error.announce();
                    Err(RunError::Flags(error).into())
                }
                Ok(_) | Err(_) => Ok(Step::Backoff(reply.detail)),
            },
            Answer::NameTaken => Err(RunError::NameTaken(reply.detail).into()),
            Answer::Retired => Err(StartupAbort::Retired(reply.detail)),
            Answer::Incompatible => Err(RunError::Incompatible(reply.detail).into()),
            Answer::Later | Answer::Unknown => Ok(Step::Backoff(reply.detail)),
        }
    }

    /// Waits until there is a leader and this node's own store lists it as a member. The log is not
    /// enough, because it may contain an entry that the leader's disk has since lost.
    async fn is_member(&self) {
        let mut status = self.node.watch_status();
        let settled = status
            .wait_for(|status| status.leader.is_some() && status.has_admitted(self.member.id));
        // The wait fails only if the node has stopped, and then no further steps are needed.
        drop(settled.await);
    }

    /// Compares the critical flags with the leader's record, or creates the record if this node is
    /// bootstrapping the cluster.
    async fn flags_match(&self) -> Result<(), StartupAbort> {
        for attempt in 0_u32.. {
            let deadline = self.node.env().clock.now() + PROPOSAL;
            let why = match self.node.read_barrier(deadline).await {
                // A learner may be unable to run a read barrier. It compares the record that it has
                // received.
                Err(error) => error.to_string(),
                Ok(_barrier) => {
                    let name = &self.member.name;
                    let compared = async {
                        flags::correct(&self.node, &self.flags, &self.path, deadline).await?;
                        flags::establish(&self.node, &self.flags, name, deadline).await
                    };
                    match compared.await {
                        Ok(FlagCompatibility::Equal) => {
                            announce!(EventId::FlagsMatch, "critical flags match the cluster's");
                            return Ok(());
                        }
                        Ok(FlagCompatibility::Outdated) => return Ok(()),
                        Err(flags::EstablishFlagsError::Flags(error @ FlagsError::Differ(_))) => {
                            error.announce();
                            return Err(RunError::Flags(error).into());
                        }
                        Err(error) => error.to_string(),
                    }
                }
            };
            self.pause(attempt, "comparing critical flags", &why).await;
        }
        Ok(())
    }

    /// Records this start in the cluster. If the start number is already recorded, another copy of
    /// this card used it.
    async fn record_start(&self) -> Result<(), StartupAbort> {
        let boot = Boot {
            node: self.identity.node.get(),
            epoch: self.identity.epoch,
            name: self.member.name.clone(),
            release: versions::own().name.to_owned(),
            wire_version: *versions::own().wire.end(),
            format: versions::own().format,
        };
        let command = Command::Cluster(ClusterChange { change: Some(Change::Boot(boot)) });
        let mut unsure = false;
        for attempt in 0_u32.. {
            let deadline = self.node.env().clock.now() + PROPOSAL;
            let why = match self.node.propose(command.clone(), deadline).await {
                Err(error) => {
                    // The failed proposal may have been committed after all.
                    unsure = true;
                    error.to_string()
                }
                Ok(outcome) => match outcome.reply {
                    Ok(Reply::Cluster(reply)) => match reply.result() {
                        Recorded::Done => return Ok(()),
                        Recorded::StaleEpoch if unsure && reply.epoch == self.identity.epoch => {
                            return Ok(());
                        }
                        Recorded::StaleEpoch => {
                            announce!(
                                EventId::Quarantined,
                                "this card is at start number {}, but the cluster has already \
                                 recorded number {}",
                                self.identity.epoch,
                                reply.epoch
                            );
                            return Err(StartupAbort::Forgot);
                        }
                        Recorded::Retired => {
                            return Err(StartupAbort::Retired(self.retired_because()?));
                        }
                        Recorded::Conflict => "the leader runs a different release".to_owned(),
                    },
                    Ok(other) => format!("unexpected reply: {other:?}"),
                    Err(refusal) => format!("{refusal:?}"),
                },
            };
            self.pause(attempt, "recording this start in the cluster", &why).await;
        }
        Ok(())
    }

    /// Returns the reason for this node's removal from its record.
    fn retired_because(&self) -> Result<String, StartupAbort> {
        let view = self.node.store().read().map_err(RunError::from)?;
        let record = apply::node(&view, self.member.id).map_err(RunError::from)?;
        Ok(record.unwrap_or_default().retired_reason)
    }

    /// Returns the name to record for this node. If another member already has the configured name,
    /// the previous name is kept. A name conflict never stops a member from serving, because host
    /// names can change by accident.
    fn name_to_record<'a>(&'a self, members: &[Member], known: &'a Member) -> &'a str {
        let wanted = &self.member.name;
        let namesake = members.iter().find(|one| one.name == *wanted && one.id != known.id);
        match namesake {
            Some(namesake) if known.name != *wanted => {
                tracing::warn!(
                    { fields::CODE } = "rename-refused",
                    "node {} at {} already has the name {wanted}, so the cluster keeps calling \
                     this server {}; K3s needs a unique name for each board",
                    namesake.id,
                    namesake.peer_urls.join(", "),
                    known.name
                );
                &known.name
            }
            Some(_) | None => wanted,
        }
    }

    /// Updates the cluster's record of this node's name and addresses, if they have changed.
    async fn update_member_record(&self) -> Result<(), StartupAbort> {
        for attempt in 0_u32.. {
            let members = self.node.status().members;
            let Some(known) = members.iter().find(|one| one.id == self.member.id) else {
                return Ok(());
            };

            let name = self.name_to_record(&members, known);
            let same = known.name == name
                && known.peer_urls == self.member.peer_urls
                && known.client_urls == self.member.client_urls;
            if same {
                return Ok(());
            }

            let learner = known.learner;
            let replaces = known.replaces;
            let wanted = Member { name: name.to_owned(), learner, replaces, ..self.member.clone() };
            let deadline = self.node.env().clock.now() + PROPOSAL;
            match self.node.update_member(&wanted, deadline).await {
                Ok(()) => {
                    let addresses = self.member.peer_urls.join(", ");
                    announce!(
                        EventId::MembersChanged,
                        "the cluster now lists this node at {addresses}"
                    );
                    return Ok(());
                }
                Err(error) => {
                    self.pause(
                        attempt,
                        "recording the new addresses in the cluster",
                        &error.to_string(),
                    )
                    .await;
                }
            }
        }
        Ok(())
    }
}

/// Waits until a joining node has all data and is a voter. Reports the progress through `report`,
/// and less often to the journal.
async fn wait_until_voter(node: &Node, report: impl Fn(&str)) {
    let mut status = node.watch_status();
    let mut written: Option<Instant> = None;
    loop {
        {
            let now = status.borrow_and_update();
            let own = now.members.iter().find(|one| one.id == now.node && !one.learner);
            // This node and the one that it replaces are briefly both voters.
            let is_alone = |own: &Member| {
                own.replaces.is_none_or(|old| now.members.iter().all(|one| one.id != old))
            };
            if now.leader.is_some() && own.is_some_and(is_alone) && now.role != Role::Learner {
                return;
            }
        }

        if let Some(progress) = node.stats().receiving
            && let Some(left) = progress.remaining()
        {
            let text = describe_progress(&progress, left);
            report(&text);
            let now = node.env().clock.now();
            if written.is_none_or(|before| before + PROGRESS_LOG_INTERVAL <= now) {
                tracing::info!("{text}");
                written = Some(now);
            }
        }

        let tick = node.env().clock.sleep(Duration::from_secs(1));
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            () = tick => {}
        }
    }
}

fn describe_progress(progress: &SnapshotProgress, left: Duration) -> String {
    let percent = progress.percent();
    let rate = progress.bytes_per_second() / 1024;
    format!("joining: {percent} % of the data received, {rate} KiB/s, {} s left", left.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_progress_shows_percent_rate_and_time_left() {
        let elapsed = Duration::from_secs(2);
        let progress =
            SnapshotProgress { records: 250, records_estimate: 1_000, bytes: 1 << 20, elapsed };
        assert_eq!(
            describe_progress(&progress, progress.remaining().unwrap()),
            "joining: 25 % of the data received, 512 KiB/s, 6 s left"
        );
        let nothing_yet = SnapshotProgress { records: 0, ..progress };
        assert_eq!(nothing_yet.remaining(), None, "nothing to reckon with");
    }
}
