//! Asks the other servers of a cluster what they know, before a restore. Changes nothing there.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{Credentials, HelloReply};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::peers::{CallMetadata, Peers};
use k3s_server_cluster::pki::{Names, Owner, Pki, PkiError};
use k3s_server_cluster::raft::Member;
use k3s_server_cluster::start_check::Finder;

use super::former::Former;

/// The answers, by node.
pub(super) type Answers = BTreeMap<NodeId, HelloReply>;

/// Asks the members in `former`, then those that their answers name, and adds what they say. The
/// certificates for it are issued into `scratch`.
pub(super) async fn ask(
    env: &Env,
    scratch: &Path,
    (node, authority): (NodeId, &Credentials),
    former: &mut Former,
) -> Result<Answers, PkiError> {
    let cluster = ClusterId::new(authority.cluster);
    let tls = scratch.join(format!("tls-{cluster}"));
    Pki::adopt(env, &tls, cluster, &authority.authority_pem, &authority.authority_key_pem).await?;
    let (pki, _issued) =
        Pki::establish(env, &tls, Owner { cluster, node }, &Names::loopback()).await?;
    let metadata = CallMetadata::new(cluster, 0, &*env.entropy);
    let (incarnation, own) = (metadata.incarnation, Member { id: node, ..Member::default() });
    let peers = Peers::new(pki, metadata, &own, Arc::clone(&env.entropy));
    let finder = Finder { cluster, node, incarnation, transport: Arc::new(peers.clone()) };
    let (mut asked, mut answers) = (vec![node], Answers::new());
    loop {
        let mut next: Vec<Member> = former.members().cloned().collect();
        // A board whose card was replaced answers at the old address under another id.
        let strangers = finder.transport.strangers().into_iter();
        let strangers = strangers.filter(|id| next.iter().all(|member| member.id != *id));
        let strangers: Vec<_> = strangers.map(|id| Member { id, ..Member::default() }).collect();
        next.extend(strangers);
        next.retain(|member| !asked.contains(&member.id));
        if next.is_empty() {
            peers.close();
            return Ok(answers);
        }
        asked.extend(next.iter().map(|member| member.id));
        for (who, reply) in finder.answers(&next).await {
            former.add_answer(node, &reply);
            answers.insert(who, reply);
        }
    }
}
