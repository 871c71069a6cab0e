//! Finds members that have moved: a member that has heard from one knows where it is, and tells the
//! others.
//!
//! Two members that get other addresses at the same moment know each other's old ones only. A third
//! one, which both have greeted from their new addresses, knows both.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use super::wire;
use k3s_server_base::proto::node::{HelloReply, HelloRequest, OtherSide};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_raft::Member;
use k3s_server_raft::transport::{Method, Transport};

/// How long one other may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks for members that cannot be reached.
#[derive(Clone)]
pub struct Finder {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// The number of this run of the process.
    pub incarnation: u64,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
}

impl Finder {
    /// Where members are that `via` has heard from since it started; nothing if it does not answer.
    pub async fn ask(&self, via: &Member) -> Vec<Member> {
        let seen = self.probe(via).await.unwrap_or_default().seen;
        seen.iter().map(|member| wire::member(member, false)).collect()
    }

    /// Which of these answer under their own identity.
    pub async fn answering(&self, members: &[Member]) -> BTreeSet<NodeId> {
        self.answers(members).await.into_iter().map(|(id, _)| id).collect()
    }

    /// What those of them say.
    pub async fn answers(&self, members: &[Member]) -> Vec<(NodeId, HelloReply)> {
        let asked = members.iter().filter(|member| member.id != self.node);
        let asked = asked.map(|member| async { Some((member.id, self.probe(member).await?)) });
        futures_util::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Tells a server that a backup is about to be restored on the server `on`.
    pub async fn announce_restore(&self, to: &Member, on: &str) -> Option<HelloReply> {
        self.call(to, HelloRequest { restores: on.to_owned(), ..self.request() }).await
    }

    /// Tells a server to set its data aside and join that side.
    pub async fn order_to_yield(&self, to: &Member, side: &OtherSide) -> Option<HelloReply> {
        self.call(to, HelloRequest { yield_to: side.id, ..self.request() }).await
    }

    async fn probe(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, self.request()).await
    }

    fn request(&self) -> HelloRequest {
        wire::probe_request(self.cluster, self.node, self.incarnation)
    }

    async fn call(&self, to: &Member, request: HelloRequest) -> Option<HelloReply> {
        let request = request.encode_to_vec().into();
        let answer = self.transport.call(to, Method::Hello, request, ANSWER_TIMEOUT).await;
        HelloReply::decode(answer.ok()?).ok()
    }
}
