//! Reports which peers a starting server is waiting for.
//!
//! After a power cut the wait may last for hours, although the operator could often fix the cause
//! in seconds.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crate::server::context::ProcessContext;
use k3s_server_appliance::conditions::BlockedStartup;
use k3s_server_appliance::notify::ConditionView;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::{Order, StoredMembership};
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::identity;
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::split_brain::{orders, splits};
use k3s_server_cluster::start_check::{self, LackOfSpace, PeerRecords};
use k3s_server_cluster::status::Outage;
use k3s_server_data::data_dir::DataDir;
use k3s_server_raft::Member;
use k3s_server_raft::storage::stored;

/// The delay before missing peers are reported. Servers that boot together find each other within
/// this time.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The interval at which the peers' reachability is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The voters that a starting server may be waiting for, and its connections to them.
pub(crate) struct MissingPeers {
    /// The voters, plus this server. Empty if no voters are known.
    members: Vec<Member>,
    own: NodeId,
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
        Self { members, own: own.id, peers: peers.clone(), peer_records: Arc::clone(peer_records) }
    }

    /// Reports the wait to the journal, systemd, `status`, the health endpoint and the notifier,
    /// until the future is dropped.
    pub(crate) async fn report_wait(&self, context: &ProcessContext) -> Infallible {
        let clock = &context.env.clock;
        let since = clock.now();
        let (mut last_logged, mut missed) = (String::new(), None);
        let mut logged_split = None;
        let shown = context.condition_view.show(ConditionView::Unknown);
        loop {
            clock.sleep(POLL_INTERVAL).await;
            let (Self { members, own, .. }, lack) = (self, self.peer_records.lack_of_space());
            if let Some(LackOfSpace { needed, free }) = lack {
                let (needed, free) = (needed >> 20, free >> 20);
                let sentence = format!(
                    "waiting for disk space: the cluster's data needs {needed} MiB, but only \
                     {free} MiB are free; `k3s-server quarantine list` shows old data that \
                     you can delete"
                );
                if last_logged.is_empty() {
                    tracing::warn!("{sentence}");
                }
                context.notifier.status(&sentence);
                context.phases.set(StartupPhase::Meeting, sentence.clone());
                last_logged = sentence;
            }
            if clock.now().saturating_duration_since(since) < REPORT_DELAY || members.is_empty() {
                continue;
            }
            let others = members.iter().filter(|one| one.id != self.own);
            let silent = others.filter(|one| !self.peers.is_connected(one.id)).map(|one| one.id);
            let silent: BTreeSet<NodeId> = silent.collect();
            let outage = Outage::among(members, since, &silent);
            let (splits, order) =
                (&self.peer_records.splits.all(clock.now()), self.peer_records.order());
            let order = order.as_ref();
            context.monitor.publish_blocked_startup(&BlockedStartup {
                members,
                own: *own,
                outage: &outage,
                lack,
                splits,
                order,
            });
            let (sentence, fix) = (outage.sentence(&**clock), outage.remedy());
            shown.set(ConditionView::waiting(&context.monitor));
            let split = splits::describe(splits);
            if let Some(split) = split.as_ref().filter(|_| split != logged_split) {
                announce!(EventId::SplitCluster, "{split}");
            }
            if let Some(sentence) = describe_blocker(order, split.as_deref()) {
                context.notifier.status(&sentence);
                context.phases.set(StartupPhase::Meeting, sentence.clone());
                last_logged = sentence;
            }
            logged_split = split;
            if lack.is_some() || order.is_some() || logged_split.is_some() {
                continue;
            }
            if last_logged != sentence {
                context.notifier.status(&sentence);
                context.phases.set(StartupPhase::Meeting, format!("{sentence}; {fix}"));
                last_logged.clone_from(&sentence);
            }
            if missed.as_ref() != Some(&silent) {
                announce!(EventId::LeaderLost, fix: fix, "no quorum: {sentence}");
                missed = Some(silent);
            }
        }
    }
}

/// Describes the order or the split brain that keeps this server waiting, together with the fix.
fn describe_blocker(order: Option<&Order>, split: Option<&str>) -> Option<String> {
    let Some(order) = order else {
        let fix = EventId::SplitCluster.remedy().unwrap_or_default();
        return Some(format!("{} (split-cluster, critical); {fix}", split?));
    };
    Some(format!(
        "waiting for the data of {}, as ordered; to keep this server's data instead, delete the \
         file `{}` in its data directory and restart k3s-server",
        orders::sources(order),
        orders::FILE
    ))
}
