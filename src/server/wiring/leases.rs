//! Forwards lease requests from the member that a client is connected to, to the leader. Only the
//! leader knows the remaining time of a lease.

use std::time::Instant;

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use k3s_server_api::etcd::error::EtcdError;
use k3s_server_api::etcd::{Api, LeaderLeases};
use k3s_server_base::env::BoxFuture;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::node::lease_reply::Reply;
use k3s_server_base::proto::node::lease_request::Request;
use k3s_server_base::proto::node::{LeaseReply, LeaseRequest, RpcError};
use k3s_server_base::types::{LeaseId, NodeId};
use k3s_server_raft::Node;
use k3s_server_raft::transport::{CallError, Method, Refused};

/// Sends lease requests to the leader.
pub(crate) struct LeasesOfLeader {
    pub(crate) node: Node,
}

impl LeasesOfLeader {
    async fn forward(
        &self,
        leader: NodeId,
        request: Request,
        deadline: Instant,
    ) -> Result<Reply, Status> {
        let members = self.node.status().members;
        let Some(leader) = members.iter().find(|member| member.id == leader) else {
            return Err(EtcdError::NoLeader.into());
        };
        let request = LeaseRequest { request: Some(request) }.encode_to_vec();
        let left = deadline.saturating_duration_since(self.node.env().clock.now());
        let response = self
            .node
            .call_leader(leader, Method::Lease, request.into(), left.min(PEER_TIMEOUT))
            .await
            .ok_or(EtcdError::LeaderChanged)?
            .map_err(|error| status_of(&error))?;
        match LeaseReply::decode(response).ok().and_then(|response| response.reply) {
            Some(Reply::Error(error)) => {
                Err(Status::new(Code::from_i32(error.code), error.message))
            }
            Some(reply) => Ok(reply),
            None => Err(EtcdError::LeaderChanged.into()),
        }
    }
}

/// Converts a transport error to an etcd status. A renewal is safe to retry, so an unknown outcome
/// is treated as a plain failure.
fn status_of(error: &CallError) -> Status {
    match error {
        CallError::Interrupted(_) => EtcdError::TimedOut.into(),
        CallError::Unreachable(_) => EtcdError::NoLeader.into(),
        CallError::Refused(_) => EtcdError::LeaderChanged.into(),
    }
}

impl LeaderLeases for LeasesOfLeader {
    fn renew(
        &self,
        leader: NodeId,
        id: LeaseId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<i64, Status>> {
        Box::pin(async move {
            match self.forward(leader, Request::Renew(id.get()), deadline).await? {
                Reply::Renewed(ttl) => Ok(ttl),
                Reply::TimeToLive(_) | Reply::Error(_) => Err(EtcdError::LeaderChanged.into()),
            }
        })
    }

    fn time_to_live(
        &self,
        leader: NodeId,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<pb::LeaseTimeToLiveResponse, Status>> {
        Box::pin(async move {
            match self.forward(leader, Request::TimeToLive(request), deadline).await? {
                Reply::TimeToLive(response) => Ok(response),
                Reply::Renewed(_) | Reply::Error(_) => Err(EtcdError::LeaderChanged.into()),
            }
        })
    }
}

/// Handles, on the leader, a lease request that another member has forwarded.
pub(crate) async fn handle_forwarded(api: &Api, request: Bytes) -> Result<Bytes, Refused> {
    let request = LeaseRequest::decode(request)
        .map_err(|error| Refused::Malformed(error.to_string()))?
        .request
        .ok_or_else(|| Refused::Malformed("the lease request is empty".to_owned()))?;
    let deadline = api.now() + PEER_TIMEOUT;
    let response = match request {
        Request::Renew(id) => api.renew_here(LeaseId::new(id), deadline).await.map(Reply::Renewed),
        Request::TimeToLive(request) => {
            api.time_to_live_here(&request, deadline).await.map(Reply::TimeToLive)
        }
    };
    let reply = response.unwrap_or_else(|status| {
        let code = i32::from(status.code());
        let message = status.message().to_owned();
        Reply::Error(RpcError { code, message })
    });
    Ok(LeaseReply { reply: Some(reply) }.encode_to_vec().into())
}
