//! Reports which peers a starting server waits for.
//!
//! After a power cut that may last for hours, and what helps is a matter of seconds if the operator
//! is told.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crate::server::context::ProcessContext;
use k3s_server_appliance::conditions::Wait;
use k3s_server_appliance::notify::ConditionView;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::identity;
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::start_check::{self, LackOfSpace, PeerRecords};
use k3s_server_cluster::status::Outage;
use k3s_server_data::data_dir::DataDir;
use k3s_server_raft::Member;
use k3s_server_raft::storage::stored;

/// Servers that boot together find each other within this.
const PATIENCE: Duration = Duration::from_secs(10);

/// How often it is checked which peers answer.
const LOOK: Duration = Duration::from_secs(1);

/// Those with a vote, and the way to them.
pub(crate) struct Missed {
    /// With this server, unless there are none.
    members: Vec<Member>,
    own: NodeId,
    peers: Peers,
    book: Arc<PeerRecords>,
}

impl Missed {
    /// By what this server knows of its cluster. A new one that joins misses no member. One that
    /// has set its data aside misses those that it was told of.
    pub(crate) fn of(
        dir: &DataDir,
        own: &Member,
        contacts: Option<&StoredMembership>,
        peers: &Peers,
        book: &Arc<PeerRecords>,
    ) -> Self {
        let view = dir.store.read().ok();
        let tail = view.and_then(|view| stored::tail(&view, &dir.wal).ok()).unwrap_or_default();
        let mut members = match dir.identity.phase {
            identity::MembershipPhase::Joining { replaces: Some(former) } => {
                contacts.map(|told| start_check::others(told, former)).unwrap_or_default()
            }
            identity::MembershipPhase::Founding | identity::MembershipPhase::Member => {
                start_check::members(&tail.membership)
            }
            identity::MembershipPhase::Joining { .. }
            | identity::MembershipPhase::SettingAside { .. }
            | identity::MembershipPhase::GivenUp { .. } => Vec::new(),
        };
        members.retain(|member| !member.learner);
        if !members.is_empty() && members.iter().all(|member| member.id != own.id) {
            members.push(Member { learner: true, ..own.clone() });
        }
        Self { members, own: own.id, peers: peers.clone(), book: Arc::clone(book) }
    }

    /// Tells the journal, systemd's status line, `status`, the health port and the owner, for as
    /// long as it is polled.
    pub(crate) async fn tell(&self, context: &ProcessContext) -> Infallible {
        let clock = &context.env.clock;
        let since = clock.now();
        let (mut said, mut missed) = (String::new(), None);
        let shown = context.outlook.show(ConditionView::Unknown);
        loop {
            clock.sleep(LOOK).await;
            let (Self { members, own, .. }, lack) = (self, self.book.lack());
            if let Some(LackOfSpace { needed, free }) = lack {
                let (needed, free) = (needed >> 20, free >> 20);
                let sentence = format!(
                    "waiting for room: the cluster's data needs {needed} MiB, and {free} MiB are free; `k3s-server aside list` shows old data"
                );
                if said.is_empty() {
                    tracing::warn!("{sentence}");
                }
                context.notifier.status(&sentence);
                context.phases.set(StartupPhase::Meeting, sentence.clone());
                said = sentence;
            }
            if clock.now().saturating_duration_since(since) < PATIENCE || members.is_empty() {
                continue;
            }
            let others = members.iter().filter(|one| one.id != self.own);
            let silent = others.filter(|one| !self.peers.is_connected(one.id)).map(|one| one.id);
            let silent: BTreeSet<NodeId> = silent.collect();
            let outage = Outage::among(members, since, &silent);
            let mut splits = self.book.splits.all(clock.now());
            splits.retain(|split| !split.is_call);
            context.monitor.waits(&Wait {
                members,
                own: *own,
                outage: &outage,
                lack,
                splits: &splits,
            });
            let (sentence, remedy) = (outage.sentence(&**clock), outage.remedy());
            shown.set(ConditionView::waiting(&context.monitor));
            if lack.is_some() {
                continue;
            }
            if said != sentence {
                context.notifier.status(&sentence);
                context.phases.set(StartupPhase::Meeting, format!("{sentence}; {remedy}"));
                said.clone_from(&sentence);
            }
            if missed.as_ref() != Some(&silent) {
                announce!(EventId::LeaderLost, fix: remedy, "no quorum: {sentence}");
                missed = Some(silent);
            }
        }
    }
}
