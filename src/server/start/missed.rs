//! Reports which peers a starting server waits for.
//!
//! After a power cut that may last for hours, and what helps is a matter of seconds if the operator
//! is told.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use crate::server::context::ProcessContext;
use k3s_server_appliance::notify::View;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::systemd::Phase;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::raft::Member;
use k3s_server_cluster::raft::storage::stored;
use k3s_server_cluster::start_check;
use k3s_server_cluster::status::Outage;
use k3s_server_data::data_dir::DataDir;

/// Servers that boot together find each other within this.
const PATIENCE: Duration = Duration::from_secs(10);

/// How often it is checked which peers answer.
const LOOK: Duration = Duration::from_secs(1);

/// Those with a vote, and the way to them.
pub(crate) struct Missed {
    voters: Vec<Member>,
    own: NodeId,
    peers: Peers,
}

impl Missed {
    /// By what this server knows of its cluster. One that joins waits for one other server, not for
    /// a quorum: no member is missed.
    pub(crate) fn of(dir: &DataDir, peers: &Peers) -> Self {
        let view = dir.store.read().ok();
        let tail = view.and_then(|view| stored::tail(&view, &dir.wal).ok()).unwrap_or_default();
        let mut voters = start_check::members(&tail.membership);
        voters.retain(|member| !member.learner && !dir.identity.phase.joins());
        Self { voters, own: dir.identity.node, peers: peers.clone() }
    }

    /// Tells the journal, systemd's status line, `status`, the health port and the owner, for as
    /// long as it is polled.
    pub(crate) async fn tell(&self, context: &ProcessContext) -> Infallible {
        let clock = &context.env.clock;
        let since = clock.now();
        let (mut said, mut missed) = (String::new(), None);
        let shown = context.outlook.show(View::Unknown);
        loop {
            clock.sleep(LOOK).await;
            if clock.now().saturating_duration_since(since) < PATIENCE || self.voters.is_empty() {
                continue;
            }
            let others = self.voters.iter().filter(|one| one.id != self.own);
            let silent = others.filter(|one| !self.peers.is_connected(one.id)).map(|one| one.id);
            let silent: BTreeSet<NodeId> = silent.collect();
            let outage = Outage::among(&self.voters, since, &silent);
            context.monitor.waits(&self.voters, self.own, &outage);
            let (sentence, remedy) = (outage.sentence(&**clock), outage.remedy());
            shown.set(View::waiting(&context.monitor));
            if said != sentence {
                context.notifier.status(&sentence);
                context.phases.set(Phase::Meeting, format!("{sentence}; {remedy}"));
                said.clone_from(&sentence);
            }
            if missed.as_ref() != Some(&silent) {
                announce!(EventId::LeaderLost, fix: remedy, "no quorum: {sentence}");
                missed = Some(silent);
            }
        }
    }
}
