//! The steps between taking part and being ready: admission, and recording this start and this
//! address in the cluster.
//!
//! Runs beside everything else: other nodes and clients are answered meanwhile. Each step is tried
//! until it is done; what cannot be done ends the server with the reason.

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
use k3s_server_cluster::start_check::lost_quorum::stranded;
use k3s_server_data::recovery::instance_end::{Next, stopped};
use k3s_server_data::recovery::rejoin::Rejoin;
use k3s_server_data::recovery::{removal, restored, stale_image};
use k3s_server_raft::transport::Transport;
use k3s_server_raft::{Member, Node, Role, SnapshotProgress};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};
use k3s_server_store::apply::{self, Reply};
use k3s_server_store::command::Command;

/// Between two attempts.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_LAST: Duration = Duration::from_secs(5);
/// Attempts between two lines of the journal that say the same.
const MENTION_EVERY: u32 = 8;
/// Attempts to be admitted before it is said that no leader can be elected: others may still be
/// starting.
const STRANDED_AFTER: Duration = Duration::from_secs(5);
/// How long one proposal may take.
const PROPOSAL: Duration = Duration::from_secs(10);
/// How often the journal hears how far a joiner is.
const WRITTEN_EVERY: Duration = Duration::from_secs(10);

/// A node on its last steps.
pub(crate) struct Settling {
    pub(crate) node: Node,
    pub(crate) identity: Identity,
    pub(crate) member: Member,
    /// Members as they were named to a joiner.
    pub(crate) contacts: Vec<Member>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) flags: Arc<CriticalFlags>,
    pub(crate) path: PathBuf,
    /// Gives the node a new id.
    pub(crate) rejoin: Rejoin,
    /// Hears how far a joiner is.
    pub(crate) notifier: Notifier,
}

/// What an attempt came to.
enum Step {
    Done,
    /// Not now; why.
    Backoff(String),
}

/// Why a node stops settling.
enum Stop {
    /// It has forgotten something, and goes on as another one.
    Forgot,
    /// It was retired, for this reason.
    Retired(String),
    Failed(RunError),
}

impl From<RunError> for Stop {
    fn from(error: RunError) -> Self {
        Self::Failed(error)
    }
}

impl Settling {
    /// Takes all steps, opens the latch, and then rests until the server stops: a service that ends
    /// is taken for a failure.
    pub(crate) async fn run(
        self,
        settled: Latch,
        stopping: watch::Receiver<bool>,
    ) -> Result<Next, RunError> {
        let (env, path, store) =
            (self.node.env().clone(), self.path.clone(), self.node.store().clone());
        if let ControlFlow::Break(next) = self.settle().await? {
            return Ok(next);
        }
        restored::note(&env, &path, &store).await;
        settled.set();
        let stopped = stopped(stopping);
        tokio::pin!(stopped);
        tokio::select! {
            () = stale_image::tell_what_only_it_had(env, path, store) => stopped.await,
            () = &mut stopped => {}
        }
        Ok(Next::Stop)
    }

    /// Takes all steps, unless this node has to become another one.
    pub(crate) async fn settle(mut self) -> Result<ControlFlow<Next>, RunError> {
        let joins = self.identity.phase.joins();
        match self.steps().await {
            Ok(()) => {}
            Err(Stop::Failed(error)) => return Err(error),
            Err(Stop::Forgot) => return Ok(ControlFlow::Break(self.rejoin.begin().await?)),
            Err(Stop::Retired(reason)) => {
                removal::announce_retired(&reason);
                return Ok(ControlFlow::Break(self.rejoin.retired(reason).await?));
            }
        }
        if joins {
            filled(&self.node, |progress| self.notifier.status(progress)).await;
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn steps(&mut self) -> Result<(), Stop> {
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
        self.known_as_started().await?;
        self.found_here().await?;
        Ok(())
    }

    async fn pause(&self, attempt: u32, what: &str, why: &str) {
        if attempt.is_multiple_of(MENTION_EVERY) && 0 < attempt {
            tracing::info!("still {what}: {why}");
        }
        let longest = Timings::of_process().pause(PAUSE_LAST);
        let pause = PAUSE_FIRST.saturating_mul(1 << attempt.min(8)).min(longest);
        self.node.env().clock.sleep(pause).await;
    }

    /// Asks the leader to make this node a member, until it does.
    async fn admitted(&self) -> Result<(), Stop> {
        let own = self.flags.encode(&self.member.name);
        let mut request = admission::request(&self.member, own, self.identity.phase.replaces());
        let (clock, mut told) = (Arc::clone(&self.node.env().clock), None);
        let begin = clock.now();
        for attempt in 0_u32.. {
            if self.node.status().has_admitted(self.member.id) {
                return Ok(());
            }
            let why = match admission::ask(&*self.transport, &self.contacts, &request).await {
                AdmissionAttempt::Nobody { why, there } => {
                    if STRANDED_AFTER <= clock.now().saturating_duration_since(begin) {
                        self.tell_if_stranded(&there, &mut told);
                    }
                    why
                }
                // It is let in as the member that it was, with the flags that it has to have from
                // now on.
                AdmissionAttempt::Answered(reply)
                    if self.is_outdated(&reply) && request.flags != reply.flags =>
                {
                    request.flags = reply.flags;
                    continue;
                }
                AdmissionAttempt::Answered(reply) => match self.judge(reply)? {
                    Step::Done => return Ok(()),
                    Step::Backoff(why) => why,
                },
            };
            self.pause(attempt, "waiting to be admitted", &why).await;
        }
        Ok(())
    }

    /// Says so, once, if no leader can be elected any more because too many have forgotten what
    /// they promised.
    fn tell_if_stranded(&self, there: &BTreeSet<NodeId>, told: &mut Option<String>) {
        let namesake = self.contacts.iter().find(|member| member.name == self.member.name);
        let forgot: BTreeSet<NodeId> =
            self.identity.phase.replaces().into_iter().chain(namesake.map(|one| one.id)).collect();
        let text = stranded(&self.contacts, &forgot, there);
        if let Some(text) = text
            && told.as_ref() != Some(&text)
        {
            announce!(EventId::MajorityForgot, "{text}");
            *told = Some(text);
        }
    }

    /// Whether a former member is refused for what the cluster had before a change on purpose.
    fn is_outdated(&self, reply: &AdmitReply) -> bool {
        reply.result() == Answer::FlagsDiffer
            && self.identity.phase.replaces().is_some()
            && matches!(matching::start(&self.flags, &reply.flags), Ok(Some(_outdated)))
    }

    fn judge(&self, reply: AdmitReply) -> Result<Step, Stop> {
        match reply.result() {
            Answer::Admitted => {
                announce!(EventId::Admitted, "admitted by the leader; being filled with its data");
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
            Answer::Retired => Err(Stop::Retired(reply.detail)),
            Answer::Incompatible => Err(RunError::Incompatible(reply.detail).into()),
            Answer::Later | Answer::Unknown => Ok(Step::Backoff(reply.detail)),
        }
    }

    /// Waits until this node's own store says that it is a member, and there is a leader. The log
    /// may say so by an entry that the leader's card has lost again.
    async fn is_member(&self) {
        let mut status = self.node.watch_status();
        let settled = status
            .wait_for(|status| status.leader.is_some() && status.has_admitted(self.member.id));
        // A node that is gone needs no more steps.
        drop(settled.await);
    }

    /// Compares with the record as the leader has it, and makes the record if this node bootstraps
    /// the cluster.
    async fn flags_match(&self) -> Result<(), Stop> {
        for attempt in 0_u32.. {
            let deadline = self.node.env().clock.now() + PROPOSAL;
            let why = match self.node.read_barrier(deadline).await {
                // A learner may not ask for fsyncs everywhere; what it has been sent is compared.
                Err(error) => error.to_string(),
                Ok(_barrier) => {
                    let name = &self.member.name;
                    match flags::establish(&self.node, &self.flags, name, deadline).await {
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

    /// Tells the cluster that this start has happened. One that is known already came from another
    /// card.
    async fn known_as_started(&self) -> Result<(), Stop> {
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
                    // The first one may have been written after all.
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
                                "this is start number {} of the card, but number {} is known already",
                                self.identity.epoch,
                                reply.epoch
                            );
                            return Err(Stop::Forgot);
                        }
                        Recorded::Retired => return Err(Stop::Retired(self.retired_because()?)),
                        Recorded::Conflict => "the leader runs another release".to_owned(),
                    },
                    Ok(other) => format!("an answer to something else: {other:?}"),
                    Err(refusal) => format!("{refusal:?}"),
                },
            };
            self.pause(attempt, "telling the cluster of this start", &why).await;
        }
        Ok(())
    }

    /// The words of this node's record, which says that it is retired.
    fn retired_because(&self) -> Result<String, Stop> {
        let view = self.node.store().read().map_err(RunError::from)?;
        let record = apply::node(&view, self.member.id).map_err(RunError::from)?;
        Ok(record.unwrap_or_default().retired_reason)
    }

    /// The name by which the cluster is to know this node: a new one that another member has is
    /// left to that one. A member is never kept from serving by it: host names come and go.
    fn name_beside<'a>(&'a self, members: &[Member], known: &'a Member) -> &'a str {
        let wanted = &self.member.name;
        let namesake = members.iter().find(|one| one.name == *wanted && one.id != known.id);
        match namesake {
            Some(namesake) if known.name != *wanted => {
                tracing::warn!(
                    { fields::CODE } = "rename-refused",
                    "{wanted} is the name of node {} at {} already, so the cluster goes on calling this server {}: K3s needs a name of its own for each board",
                    namesake.id,
                    namesake.peer_urls.join(", "),
                    known.name
                );
                &known.name
            }
            Some(_) | None => wanted,
        }
    }

    /// Has the cluster's record of this node's name and addresses corrected, if they have changed.
    async fn found_here(&self) -> Result<(), Stop> {
        for attempt in 0_u32.. {
            let members = self.node.status().members;
            let Some(known) = members.iter().find(|one| one.id == self.member.id) else {
                return Ok(());
            };
            let name = self.name_beside(&members, known);
            let same = known.name == name
                && known.peer_urls == self.member.peer_urls
                && known.client_urls == self.member.client_urls;
            if same {
                return Ok(());
            }
            let (learner, replaces) = (known.learner, known.replaces);
            let wanted = Member { name: name.to_owned(), learner, replaces, ..self.member.clone() };
            let deadline = self.node.env().clock.now() + PROPOSAL;
            match self.node.update_member(&wanted, deadline).await {
                Ok(()) => {
                    let addresses = self.member.peer_urls.join(", ");
                    announce!(
                        EventId::MembersChanged,
                        "the cluster knows this node at {addresses}"
                    );
                    return Ok(());
                }
                Err(error) => {
                    self.pause(attempt, "telling the cluster of new addresses", &error.to_string())
                        .await;
                }
            }
        }
        Ok(())
    }
}

/// Waits until a joiner has everything and its vote; says how far it is, to the journal less often.
async fn filled(node: &Node, say: impl Fn(&str)) {
    let mut status = node.watch_status();
    let mut written: Option<Instant> = None;
    loop {
        {
            let now = status.borrow_and_update();
            let own = now.members.iter().find(|one| one.id == now.node && !one.learner);
            // For a moment both vote: this one, and the one whose place it takes.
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
            let text = how_far(&progress, left);
            say(&text);
            let now = node.env().clock.now();
            if written.is_none_or(|before| before + WRITTEN_EVERY <= now) {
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

fn how_far(progress: &SnapshotProgress, left: Duration) -> String {
    let (percent, rate) = (progress.percent(), progress.bytes_per_second() / 1024);
    format!("joining: {percent} % of the data is here, {rate} KiB/s, {} s left", left.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joiner_says_how_much_how_fast_and_how_long() {
        let elapsed = Duration::from_secs(2);
        let progress =
            SnapshotProgress { records: 250, records_estimate: 1_000, bytes: 1 << 20, elapsed };
        assert_eq!(
            how_far(&progress, progress.remaining().unwrap()),
            "joining: 25 % of the data is here, 512 KiB/s, 6 s left"
        );
        let nothing_yet = SnapshotProgress { records: 0, ..progress };
        assert_eq!(nothing_yet.remaining(), None, "nothing to reckon with");
    }
}
