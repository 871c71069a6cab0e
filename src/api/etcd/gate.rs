//! The filter in front of all services. It rejects the certificates of removed servers and the
//! calls that this node cannot serve now. It also routes plain HTTP to the metrics and health
//! endpoints, and rewrites transport errors to match etcd's.
//!
//! A client certificate belongs to the server that issued it. Once that server is removed, no
//! member accepts the certificate, because an operator who removes a lost card also intends to
//! revoke the credentials on it.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode};
use tonic::codegen::Service;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::api::Api;
use super::budget::Account;
use super::error::EtcdError;
use super::intake;
use super::response_body;
use super::timeout::client_timeout;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::REMOVED;
use k3s_server_cluster::pki::Caller;
use k3s_server_raft::Role;
use k3s_server_store::apply;

/// The metadata key with which a client requires that the member has a leader.
const NEEDS_LEADER: &str = "hasleader";

/// The number of election timeouts without a leader after which streams that require a leader are
/// ended, and new ones are rejected. It is more than one, because reconnecting is expensive.
const ELECTIONS_WITHOUT_LEADER: u32 = 3;

/// The time that a call waits for the first leader after a start. etcd only opens its port once it
/// has one. If calls were rejected, every watch of an API server would retry within a millisecond.
const FIRST_LEADER: Duration = Duration::from_mins(1);

/// The path prefixes of etcd's own services. The health and reflection services are always
/// available.
const SERVICES: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];

/// The path prefix of the reflection service. It is the only third-party service with large
/// responses, which contain the descriptors of a file and all its imports.
const REFLECTION: &str = "/grpc.reflection.";
const REFLECTION_BYTES: u64 = 256 << 10;

/// The methods that a learner serves. A range must also be serializable, which its handler checks.
const LEARNER_METHODS: [&str; 3] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.KV/Range",
];

/// Returns whether the client requires that this member has a leader.
pub(super) fn needs_leader(metadata: &MetadataMap) -> bool {
    metadata.get(NEEDS_LEADER).is_some_and(|value| value == "true")
}

/// The filter that wraps all gRPC services and HTTP endpoints. Clones share their state.
///
/// It wraps the router instead of being one of its layers, because a layer would be cloned and
/// boxed for every call.
#[derive(Clone, Debug)]
pub struct Gate(Arc<GateInner>);

#[derive(Debug)]
struct GateInner {
    api: Api,
    services: Router,
    /// The metrics and health endpoints, for requests that are not gRPC.
    pages: Router,
}

impl Gate {
    pub(super) fn new(api: Api, services: Router, pages: Router) -> Self {
        Self(Arc::new(GateInner { api, services, pages }))
    }
}

impl Service<Request> for Gate {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let gate_inner = Arc::clone(&self.0);
        Box::pin(async move { Ok(pass(&gate_inner, request).await) })
    }
}

async fn pass(gate_inner: &GateInner, request: Request) -> Response {
    let GateInner { api, services, pages } = gate_inner;
    let owner = request.extensions().get::<Caller>().and_then(|caller| caller.identity);
    if let Some(why) = owner.and_then(|owner| removed(api, owner.node)) {
        let text = format!("{REMOVED}{why}");
        return if is_grpc(request.headers()) {
            Status::permission_denied(text).into_http::<tonic::body::Body>().into_response()
        } else {
            (StatusCode::FORBIDDEN, format!("{text}\n")).into_response()
        };
    }
    if !is_grpc(request.headers()) {
        let Ok(page) = pages.clone().call(request).await;
        return page;
    }
    if let Err(error) = admit(api, request.uri().path(), request.headers()).await {
        return refusal(error);
    }
    let path = request.uri().path().to_owned();
    let reflection = path.starts_with(REFLECTION);
    let permit = match request.extensions().get::<Account>() {
        Some(account) if reflection => {
            let deadline = api.own_deadline();
            match account.reserve(REFLECTION_BYTES, Some(deadline)).await {
                Ok(permit) => Some(permit),
                Err(error) => return refusal(error),
            }
        }
        Some(_) | None => None,
    };
    let (request, request_permit) = intake::meter(&api.parts().env.clock, api.settings(), request);
    let Ok(mut response) = services.clone().call(request).await;
    // A unary call has finished with its request. A stream's body keeps its own reference to the
    // permit.
    drop(request_permit);
    rewrite_status_as_etcd(response.headers_mut(), &path);
    match permit {
        Some(permit) => response_body::charge_body(response, permit),
        None => response_body::unwrap_body(response),
    }
}

/// Returns the reason for a node's permanent removal, if this node knows of one. Current members
/// are not looked up.
fn removed(api: &Api, node: NodeId) -> Option<String> {
    if api.status().members.iter().any(|member| member.id == node) {
        return None;
    }
    // A read error can be ignored here. The store then serves nothing, and its failure channel
    // stops the node.
    let record = api.parts().node.store().read().and_then(|view| apply::node(&view, node));
    record.ok().flatten().filter(|record| record.retired).map(|record| record.retired_reason)
}

fn refusal(error: EtcdError) -> Response {
    Status::from(error).into_http::<tonic::body::Body>().into_response()
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(http::header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    kind.is_some_and(|kind| kind.starts_with("application/grpc"))
}

async fn admit(api: &Api, path: &str, headers: &HeaderMap) -> Result<(), EtcdError> {
    if !SERVICES.iter().any(|service| path.starts_with(service)) {
        return Ok(());
    }
    let (role, leader) = {
        let status = api.status();
        (status.role, status.leader)
    };
    if role == Role::Learner && !LEARNER_METHODS.contains(&path) {
        return Err(EtcdError::NotSupportedForLearner);
    }
    let needs_leader = headers.get(NEEDS_LEADER).is_some_and(|value| value == "true");
    if needs_leader && api.parts().node.watch_quorum_loss().borrow().is_some() {
        return Err(EtcdError::NoLeader);
    }
    if needs_leader && leader.is_none() { await_leader(api, headers).await } else { Ok(()) }
}

/// Waits until there is a leader, and fails with `NoLeader` after a timeout.
async fn await_leader(api: &Api, headers: &HeaderMap) -> Result<(), EtcdError> {
    let never_had_one = api.parts().node.stats().leader_changes == 0;
    let wait_limit = if never_had_one { FIRST_LEADER } else { wait_limit(api) };
    let wait_limit =
        client_timeout(headers).map_or(wait_limit, |requested| requested.min(wait_limit));
    let mut status = api.watch_status();
    tokio::select! {
        found = status.wait_for(|status| status.leader.is_some()) => {
            found.map(drop).map_err(|_closed| EtcdError::Stopped)
        }
        () = api.stopped() => Err(EtcdError::Stopped),
        () = api.parts().env.clock.sleep(wait_limit) => Err(EtcdError::NoLeader),
    }
}

fn wait_limit(api: &Api) -> Duration {
    api.settings().election_timeout * ELECTIONS_WITHOUT_LEADER
}

/// Completes when there has been no leader for three election timeouts, or when the quorum is lost.
pub(super) async fn leader_lost(api: &Api) {
    let mut quorum_loss = api.parts().node.watch_quorum_loss();
    tokio::select! {
        () = no_leader(api) => {}
        _lost = quorum_loss.wait_for(Option::is_some) => {}
    }
}

async fn no_leader(api: &Api) {
    let mut status = api.watch_status();
    loop {
        if status.wait_for(|status| status.leader.is_none()).await.is_err() {
            return;
        }
        tokio::select! {
            () = api.parts().env.clock.sleep(wait_limit(api)) => return,
            found = status.wait_for(|status| status.leader.is_some()) => {
                if found.is_err() {
                    return;
                }
            }
        }
    }
}

/// Rewrites the errors that tonic produces before a service sees a call into the wording of
/// grpc-go, and so of etcd.
fn rewrite_status_as_etcd(headers: &mut HeaderMap, path: &str) {
    let Some(status) = Status::from_header_map(headers) else { return };
    let rewritten =
        too_large(&status).or_else(|| unreadable(&status, path)).or_else(|| unknown(&status, path));
    if let Some(rewritten) = rewritten {
        let mut replaced = HeaderMap::new();
        if rewritten.add_header(&mut replaced).is_ok() {
            headers.extend(replaced);
        }
    }
}

/// Converts tonic's error for a message that cannot be decoded, and returns `None` for any other
/// status. Only transactions can exceed the decoder's recursion limit, and etcd reports their
/// excessive nesting as too many operations.
fn unreadable(status: &Status, path: &str) -> Option<Status> {
    const TXN: &str = "/etcdserverpb.KV/Txn";
    if status.code() != Code::Internal {
        return None;
    }
    let what = status.message().strip_prefix("failed to decode Protobuf message: ")?;
    if path == TXN && what.ends_with("recursion limit reached") {
        return Some(EtcdError::TooManyOps.into());
    }
    Some(Status::internal(format!("grpc: error unmarshalling request: {what}")))
}

/// Adds etcd's text to an empty `Unimplemented` status.
fn unknown(status: &Status, path: &str) -> Option<Status> {
    const OURS: [&str; 8] = [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "etcdserverpb.Auth",
        "v3lockpb.Lock",
        "v3electionpb.Election",
    ];
    if status.code() != Code::Unimplemented || !status.message().is_empty() {
        return None;
    }
    let (service, method) = path.strip_prefix('/')?.rsplit_once('/')?;
    let text = if OURS.contains(&service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    };
    Some(Status::unimplemented(text))
}

/// Converts tonic's error for a message above the size limit, and returns `None` for any other
/// status.
pub(super) fn too_large(status: &Status) -> Option<Status> {
    if status.code() != Code::OutOfRange {
        return None;
    }
    let rest = status.message().strip_prefix("Error, decoded message length too large: found ")?;
    let (found, rest) = rest.split_once(" bytes, the limit is: ")?;
    let limit = rest.strip_suffix(" bytes")?;
    let text = format!("grpc: received message larger than max ({found} vs. {limit})");
    Some(Status::resource_exhausted(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_message_is_refused_with_grpc_gos_error() {
        let ours = Status::out_of_range(
            "Error, decoded message length too large: found 3000000 bytes, the limit is: 2097152 bytes",
        );
        let mut headers = HeaderMap::new();
        ours.add_header(&mut headers).unwrap();
        rewrite_status_as_etcd(&mut headers, "/etcdserverpb.KV/Put");
        let rewritten = Status::from_header_map(&headers).unwrap();
        assert_eq!(rewritten.code(), Code::ResourceExhausted);
        assert_eq!(
            rewritten.message(),
            "grpc: received message larger than max (3000000 vs. 2097152)"
        );
    }

    #[test]
    fn undecodable_message_is_refused_with_grpc_gos_error() {
        let original =
            Status::internal("failed to decode Protobuf message: PutRequest.key: buffer underflow");
        let rewritten = unreadable(&original, "/etcdserverpb.KV/Put").unwrap();
        assert_eq!(rewritten.code(), Code::Internal);
        assert_eq!(
            rewritten.message(),
            "grpc: error unmarshalling request: PutRequest.key: buffer underflow"
        );
        assert!(unreadable(&Status::internal("etcdserver: x"), "/etcdserverpb.KV/Put").is_none());
    }

    #[test]
    fn transaction_nested_too_deep_to_decode_has_too_many_operations() {
        let original = Status::internal(
            "failed to decode Protobuf message: TxnRequest.success: recursion limit reached",
        );
        let rewritten = unreadable(&original, "/etcdserverpb.KV/Txn").unwrap();
        assert_eq!(rewritten.code(), Code::InvalidArgument);
        assert_eq!(rewritten.message(), "etcdserver: too many operations in txn request");
    }

    #[test]
    fn errors_name_unknown_methods_and_services() {
        let text = |path| unknown(&Status::unimplemented(""), path).unwrap().message().to_owned();
        assert_eq!(text("/etcdserverpb.KV/No"), "unknown method No for service etcdserverpb.KV");
        assert_eq!(text("/x.Y/No"), "unknown service x.Y");
        let original = Status::unimplemented("range stream: custom sort");
        assert!(unknown(&original, "/etcdserverpb.KV/RangeStream").is_none());
    }

    #[test]
    fn other_statuses_pass_unchanged() {
        let compacted = Status::from(EtcdError::Compacted);
        assert!(too_large(&compacted).is_none());
        let mut headers = HeaderMap::new();
        compacted.add_header(&mut headers).unwrap();
        let before = headers.clone();
        rewrite_status_as_etcd(&mut headers, "/etcdserverpb.KV/Put");
        assert_eq!(headers, before);
    }
}
