//! Reports which peers a starting server is waiting for.
//!
//! After a power cut the wait may last for hours, although the operator could often fix the cause
//! in seconds.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::server::context::ProcessContext;
use k3s_server_appliance::boards::config_report::Refusal;
use k3s_server_appliance::conditions::BlockedStartup;
use k3s_server_appliance::notify::ConditionView;
use k3s_server_appliance::workers::refusal;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::{Order, StoredMembership};
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::identity;
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::split_brain::{orders, splits};
use k3s_server_cluster::start_check::{self, LackOfSpace, PeerRecords};
use k3s_server_cluster::status::{NODE_IP_FIX, Outage, missing_address};
use k3s_server_data::data_dir::DataDir;
use k3s_server_raft::Member;
use k3s_server_raft::storage::stored;
use k3s_server_settings::config::Config;

/// The delay before missing peers are reported. Servers that boot together find each other within
/// this time.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The interval at which the peers' reachability is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a new server tells the cluster again that it waits. The receiver keeps
/// that only in memory, and each report costs it a check of the token.
const REFUSAL_INTERVAL: Duration = Duration::from_mins(5);

/// The voters that a starting server may be waiting for, and its connections to them.
pub(crate) struct MissingPeers {
    /// The voters, plus this server. Empty if no voters are known.
    members: Vec<Member>,
    /// The members from which a new server has to get its data. Empty for any other server.
    contacts: Vec<Member>,
    own: Member,
    peers: Peers,
    peer_records: Arc<PeerRecords>,
}

impl MissingPeers {
    /// Determines the voters from what this server knows of its cluster. A new joining server knows
    /// none. A server that has quarantined its data uses the members that it learned about from its
    /// peers.
    pub(crate) fn of(
        dir: &DataDir,
        own: &Member,
        contacts: Option<&StoredMembership>,
        peers: &Peers,
        peer_records: &Arc<PeerRecords>,
    ) -> Self {
        let view = dir.store.read().ok();
        let tail = view.and_then(|view| stored::tail(&view, &dir.wal).ok()).unwrap_or_default();
        let mut members = match dir.identity.phase {
            identity::MembershipPhase::Joining { replaces: Some(previous) } => contacts
                .map(|membership| start_check::others(membership, previous))
                .unwrap_or_default(),
            identity::MembershipPhase::Bootstrapping | identity::MembershipPhase::Member => {
                start_check::members(&tail.membership)
            }
            identity::MembershipPhase::Joining { .. }
            | identity::MembershipPhase::Quarantining { .. }
            | identity::MembershipPhase::GivenUp { .. } => Vec::new(),
        };
        members.retain(|member| !member.learner);
        if !members.is_empty() && members.iter().all(|member| member.id != own.id) {
            members.push(Member { learner: true, ..own.clone() });
        }

        let mut contacts = match contacts {
            Some(membership) if members.is_empty() => start_check::others(membership, own.id),
            Some(_) | None => Vec::new(),
        };
        contacts.retain(|member| !member.learner);
        Self {
            members,
            contacts,
            own: own.clone(),
            peers: peers.clone(),
            peer_records: Arc::clone(peer_records),
        }
    }

    /// Reports the wait to the journal, systemd, `status`, the health endpoint and the notifier,
    /// until the future is dropped.
    pub(crate) async fn report_wait(
        &self,
        context: &ProcessContext,
        config: &Config,
    ) -> Infallible {
        let clock = &context.env.clock;
        let since = clock.now();
        let own = self.members.iter().find(|member| member.id == self.own.id);
        let name = own.map_or("a running server", |member| &member.name);
        let mut reporter = WaitReporter {
            context,
            name,
            status: String::new(),
            logged_split: None,
            logged_peers: None,
            refusal_sent_at: None,
        };
        let condition_view = context.condition_view.show(ConditionView::Unknown);

        loop {
            clock.sleep(POLL_INTERVAL).await;

            let lack = self.peer_records.lack_of_space();
            if let Some(lack) = lack {
                reporter.report_lack_of_space(lack);
            }
            if clock.now().saturating_duration_since(since) < REPORT_DELAY {
                continue;
            }
            if self.members.is_empty() {
                if lack.is_none() {
                    let contacts = self.unreachable_contacts();
                    reporter.report_unreachable_contacts(&contacts, config).await;
                }
                continue;
            }

            let unreachable = self.unreachable_peers();
            let outage = Outage {
                missing_address: missing_address(&self.own),
                ..Outage::among(&self.members, since, &unreachable)
            };
            let splits = self.peer_records.splits.all(clock.now());
            let order = self.peer_records.order();
            context.monitor.publish_blocked_startup(&BlockedStartup {
                members: &self.members,
                own: self.own.id,
                outage: &outage,
                lack,
                splits: &splits,
                order: order.as_ref(),
            });
            condition_view.set(ConditionView::waiting(&context.monitor));

            let split = splits::describe(&splits);
            reporter.log_split(split.as_deref());
            if let Some(blocker) = describe_blocker(order.as_ref(), split.as_deref()) {
                reporter.set_status(blocker);
            }
            if lack.is_none() && order.is_none() && split.is_none() {
                reporter.report_outage(&outage, unreachable);
            }
        }
    }

    /// Returns the name and the peer URLs of each contact to which there is no connection.
    fn unreachable_contacts(&self) -> Vec<String> {
        let unreachable = self.contacts.iter().filter(|member| !self.peers.is_connected(member.id));
        unreachable.map(|it| format!("{} ({})", it.name, it.peer_urls.join(", "))).collect()
    }

    fn unreachable_peers(&self) -> BTreeSet<NodeId> {
        self.members
            .iter()
            .map(|member| member.id)
            .filter(|id| *id != self.own.id && !self.peers.is_connected(*id))
            .collect()
    }
}

/// The reporter of a blocked startup. It remembers its last reports, so that it logs only changes.
struct WaitReporter<'a> {
    context: &'a ProcessContext,
    /// The name of this server.
    name: &'a str,
    /// The last status text. It is empty until something has been reported.
    status: String,
    logged_split: Option<String>,
    /// The unreachable peers at the last message about the quorum.
    logged_peers: Option<BTreeSet<NodeId>>,
    /// The time of the last report to the cluster, while there are unreachable contacts.
    refusal_sent_at: Option<Instant>,
}

impl WaitReporter<'_> {
    fn set_status(&mut self, sentence: String) {
        self.context.notifier.status(&sentence);
        self.context.phases.set(StartupPhase::Meeting, sentence.clone());
        self.status = sentence;
    }

    fn report_lack_of_space(&mut self, lack: LackOfSpace) {
        let sentence = format!(
            "waiting for disk space: the cluster's data needs {} MiB, but only {} MiB are free; \
             `k3s-server quarantine list` shows old data that you can delete",
            lack.needed >> 20,
            lack.free >> 20
        );

        if self.status.is_empty() {
            tracing::warn!("{sentence}");
        }
        self.set_status(sentence);
    }

    /// Reports the servers that a new one cannot reach, although one of them has let it join.
    async fn report_unreachable_contacts(&mut self, contacts: &[String], config: &Config) {
        if contacts.is_empty() {
            if self.refusal_sent_at.take().is_some() {
                self.set_status("waiting for the other servers to admit this one".to_owned());
            }
            return;
        }

        let reason = format!("it cannot reach {}", contacts.join(", "));
        let sentence = format!("this server waits to join, because {reason}");
        let fix = format!(
            "start those servers, and open that port in their firewalls; or, if the new server is \
             in another network, {NODE_IP_FIX}"
        );
        if self.status != sentence {
            tracing::warn!("{sentence}; {fix}");
            self.context.notifier.status(&sentence);
            self.context.phases.set(StartupPhase::Meeting, format!("{sentence}; fix: {fix}"));
            self.status = sentence;
        }

        let now = self.context.env.clock.now();
        if self.refusal_sent_at.is_some_and(|at| now < at + REFUSAL_INTERVAL) {
            return;
        }
        self.refusal_sent_at = Some(now);
        let refusal = Refusal { reason, fix, ..Refusal::default() };
        Box::pin(refusal::report(config, &self.context.env, refusal)).await;
    }

    fn log_split(&mut self, split: Option<&str>) {
        if split != self.logged_split.as_deref()
            && let Some(split) = split
        {
            announce!(EventId::SplitCluster, "{split}");
        }
        self.logged_split = split.map(str::to_owned);
    }

    fn report_outage(&mut self, outage: &Outage, unreachable: BTreeSet<NodeId>) {
        // The outage may have begun long before this start, so the sentence has no time.
        let sentence = format!("writes are blocked, waiting for {}", outage.awaited());

        if self.status != sentence {
            self.context.notifier.status(&sentence);
            self.status.clone_from(&sentence);
        }
        // The fix also changes when this server's address comes or goes.
        let fix = outage.fix(self.name);
        self.context.phases.set(StartupPhase::Meeting, format!("{sentence}; fix: {fix}"));

        if self.logged_peers.as_ref() != Some(&unreachable) {
            let fix = outage.remedy_in_one_line(self.name);
            announce!(EventId::LeaderLost, fix: fix, "no quorum: {sentence}");
            self.logged_peers = Some(unreachable);
        }
    }
}

/// Describes the order or the split brain that keeps this server waiting, together with the fix.
fn describe_blocker(order: Option<&Order>, split: Option<&str>) -> Option<String> {
    let Some(order) = order else {
        let fix = EventId::SplitCluster.fix().unwrap_or_default();
        return Some(format!("{} (split-cluster, critical); {fix}", split?));
    };
    Some(format!(
        "waiting for the data of {}, as ordered; to keep this server's data instead, delete the \
         file `{}` in its data directory and restart k3s-server",
        orders::sources(order),
        orders::FILE
    ))
}
