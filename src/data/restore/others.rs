//! Calls the other servers of a cluster from a command, with the cluster's CA.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{Credentials, HelloReply};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::peers::{CallMetadata, Peers};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki, PkiError};
use k3s_server_cluster::start_check::Finder;
use k3s_server_raft::{self as raft, Member};

use super::error::RestoreError;
use super::former::ReplacedHistory;

/// The answers, by node.
pub(super) type Answers = BTreeMap<NodeId, HelloReply>;

/// The way to the other servers.
pub(super) struct Others {
    pub(super) finder: Finder,
    peers: Peers,
}

impl Drop for Others {
    fn drop(&mut self) {
        self.peers.close();
    }
}

impl Others {
    /// For calls as this node. The certificates are issued into `scratch`.
    pub(super) async fn new(
        env: &Env,
        scratch: &Path,
        node: NodeId,
        authority: &Credentials,
    ) -> Result<Self, PkiError> {
        let cluster = ClusterId::new(authority.cluster);
        let tls = scratch.join(format!("tls-{cluster}"));
        Pki::adopt(env, &tls, cluster, &authority.authority_pem, &authority.authority_key_pem)
            .await?;
        let (pki, _issued) =
            Pki::establish(env, &tls, CertificateOwner { cluster, node }, &Names::loopback())
                .await?;
        let metadata = CallMetadata::new(cluster, 0, &*env.entropy);
        let (incarnation, own) = (metadata.incarnation, Member { id: node, ..Member::default() });
        let peers = Peers::new(pki, metadata, &own, Arc::clone(&env.entropy));
        let finder = Finder { cluster, node, incarnation, transport: Arc::new(peers.clone()) };
        Ok(Self { finder, peers })
    }

    /// Asks the members in `former`, then those that their answers name, and adds what they say.
    pub(super) async fn ask(&self, former: &mut ReplacedHistory) -> Answers {
        let Self { finder, .. } = self;
        let (mut asked, mut answers) = (vec![finder.node], Answers::new());
        loop {
            let mut next: Vec<Member> = former.members().cloned().collect();
            // A board whose card was replaced answers at the old address under another id.
            let strangers = finder.transport.strangers().into_iter();
            let strangers = strangers.filter(|id| next.iter().all(|member| member.id != *id));
            let strangers: Vec<_> =
                strangers.map(|id| Member { id, ..Member::default() }).collect();
            next.extend(strangers);
            next.retain(|member| !asked.contains(&member.id));
            if next.is_empty() {
                return answers;
            }
            asked.extend(next.iter().map(|member| member.id));
            for (who, reply) in finder.answers(&next).await {
                former.add_answer(finder.node, who, &reply);
                answers.insert(who, reply);
            }
        }
    }

    /// Tells the servers that will follow of the restore on the server `on`. Every command asks in
    /// the same order, so of two at once the first server decides which goes on.
    pub(super) async fn announce(
        &self,
        on: &str,
        former: &ReplacedHistory,
        answers: &Answers,
    ) -> Result<(), RestoreError> {
        let agreed = answers.iter().filter(|(who, _)| former.has_agreed(**who));
        for place in agreed.filter_map(|(_, answer)| answer.self_.clone()) {
            let reply = self.finder.announce_restore(&raft::member_from_wire(place), on).await;
            let expected = reply.unwrap_or_default().expects_restore;
            if !expected.is_empty() && expected != on {
                return Err(RestoreError::Another(expected));
            }
        }
        Ok(())
    }
}
