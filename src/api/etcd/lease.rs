//! The Lease service.
//!
//! Grants and revocations are written to the log. Only the leader serves renewals and remaining
//! times, after it has confirmed its leadership. Other nodes forward these requests to the leader.
//! `expiry` explains why this is sufficient.

use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, Stream};
use prost::Message as _;
use tonic::{Code, Request, Response, Status, Streaming};

use super::api::{Api, Call, Extent, Freshness, wrong_reply};
use super::error::{EtcdError, store_failed};
use super::response_body::{Meter, MeteredResponse};
use super::{LeaderLeases, gate, validate};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::lease_server::Lease;
use k3s_server_base::types::{LeaseId, NodeId, Term};
use k3s_server_raft::{ReadError, Role};
use k3s_server_store::apply::{QueryError as ReadFailure, Reply, ResponseBudget as _};
use k3s_server_store::command::{Command, lease_id_from};
use k3s_server_store::lease::RenewError;
use k3s_server_store::mvcc::ReadTxn;

/// The TTL that etcd reports for a lease that does not exist.
const NO_SUCH_LEASE: i64 = -1;

/// The delay before a lease request is retried, unless the node's status changes sooner.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The gRPC service for etcd's Lease API.
#[derive(Debug)]
pub(super) struct LeaseService(pub(super) Api);

/// The node that currently serves lease requests.
enum LeaseHost {
    Here,
    There(NodeId),
}

impl Api {
    pub(super) async fn grant(
        &self,
        mut request: pb::LeaseGrantRequest,
        call: &Call,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let slot = self.admit_write(&request)?;
        self.check_quota(&request).await?;
        if request.id == 0 {
            request.id = lease_id_from(self.parts().env.entropy.next_u64()).get();
        }
        request.ttl = validate::ttl(request.ttl)?;
        match self.write(Command::LeaseGrant(request), slot, call).await? {
            (Reply::LeaseGrant(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(response)
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    async fn revoke(
        &self,
        request: pb::LeaseRevokeRequest,
        call: &Call,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        let slot = self.admit_write(&request)?;
        match self.write(Command::LeaseRevoke(request), slot, call).await? {
            (Reply::LeaseRevoke(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(response)
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    fn host(&self) -> Result<LeaseHost, EtcdError> {
        let status = self.status();
        match (status.role, status.leader) {
            (Role::Leader, _) => Ok(LeaseHost::Here),
            (Role::Follower | Role::Candidate | Role::Learner, Some(leader)) => {
                Ok(LeaseHost::There(leader))
            }
            (Role::Follower | Role::Candidate | Role::Learner, None) => Err(EtcdError::NoLeader),
        }
    }

    /// Renews a lease once. The header is created before the renewal, so that a revocation at a
    /// later revision cannot appear to precede it.
    async fn keep_alive(
        &self,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let header = self.header_now()?;
        let deadline = self.own_deadline();
        let id = LeaseId::new(request.id);
        let ttl = loop {
            let renewed = match self.host() {
                Ok(LeaseHost::Here) => self.renew_here(id, deadline).await,
                Ok(LeaseHost::There(leader)) => match &self.parts().leader_leases {
                    Some(leases) => leases.renew(leader, id, deadline).await,
                    None => Err(EtcdError::LeaderChanged.into()),
                },
                Err(error) => Err(error.into()),
            };
            match renewed {
                Ok(ttl) => break ttl,
                Err(status) => self.wait_before_retry(status, deadline).await?,
            }
        };
        Ok(pb::LeaseKeepAliveResponse { header, id: request.id, ttl })
    }

    /// Waits before a failed lease request is retried, or returns the error if it must not be
    /// retried. These requests are idempotent, and there is no leader during an election. As in
    /// etcd, the client therefore sees no error before the deadline.
    async fn wait_before_retry(&self, status: Status, deadline: Instant) -> Result<(), Status> {
        let clock = &self.parts().env.clock;
        let stopped = status.message() == EtcdError::Stopped.text();
        if status.code() != Code::Unavailable || stopped || deadline <= clock.now() {
            return Err(status);
        }
        let mut node = self.watch_status();
        tokio::select! {
            // The channel closes when this node stops.
            changed = node.changed() => changed.map_err(|_closed| EtcdError::Stopped.into()),
            () = clock.sleep(RETRY_DELAY) => Ok(()),
        }
    }

    /// Renews a lease on this node, which must be the leader. Returns the TTL, or 0 if the lease
    /// does not exist. This also serves the renewals that other members forward.
    pub async fn renew_here(&self, id: LeaseId, deadline: Instant) -> Result<i64, Status> {
        let leases = &self.parts().leases;
        loop {
            let mut changes = leases.watch_changes();
            let term = self.confirm_term(deadline).await?;
            match leases.renew(id, term) {
                Ok(ttl) => return Ok(ttl),
                Err(RenewError::NotFound) => return Ok(0),
                Err(RenewError::NotLeader) => return Err(EtcdError::LeaderChanged.into()),
                Err(RenewError::ClearCheckpoint) => {
                    let checkpoint = pb::LeaseCheckpoint { id: id.get(), remaining_ttl: 0 };
                    let request = pb::LeaseCheckpointRequest { checkpoints: vec![checkpoint] };
                    self.propose(Command::LeaseCheckpoint(request), deadline).await?;
                    if leases.renew(id, term) == Err(RenewError::ClearCheckpoint) {
                        wait_for_change(self, &mut changes, deadline).await?;
                    }
                }
                // A revocation or a checkpoint of the lease is in flight, and its result determines
                // the response.
                Err(RenewError::Expired | RenewError::CheckpointUnderWay) => {
                    wait_for_change(self, &mut changes, deadline).await?;
                }
            }
        }
    }

    /// Returns the term in which this node's lease timers run, after a quorum has confirmed that
    /// the node still leads that term. Otherwise a deposed leader could grant time that its
    /// successor does not honour.
    async fn confirm_term(&self, deadline: Instant) -> Result<Term, Status> {
        let term = self.parts().leases.term().ok_or(EtcdError::LeaderChanged)?;
        match self.parts().node.leads_in(term, deadline).await {
            Ok(_barrier) => Ok(term),
            // This node now leads another term, or is no longer the leader.
            Err(ReadError::NoLeader) => Err(EtcdError::LeaderChanged.into()),
            Err(error) => Err(EtcdError::from(error).into()),
        }
    }

    /// Returns the remaining time of a lease from this node, which must be the leader. This serves
    /// the requests that other members forward.
    pub async fn time_to_live_here(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let call = Call { deadline, latest: deadline, account: self.budget().open() };
        Ok(self.own_time_to_live(request, &call).await?.payload)
    }

    async fn own_time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::LeaseTimeToLiveResponse>, Status> {
        let term = self.confirm_term(call.deadline).await?;
        let id = LeaseId::new(request.id);
        let header = self.header_now()?;
        let lease = self.parts().leases.lease(id, term).map_err(|_| EtcdError::LeaderChanged)?;

        let mut payload =
            pb::LeaseTimeToLiveResponse { header, id: request.id, ..Default::default() };
        let Some(lease) = lease else {
            payload.ttl = NO_SUCH_LEASE;
            return Ok(MeteredResponse { payload, permit: None });
        };
        payload.ttl = lease.remaining_secs;
        payload.granted_ttl = lease.ttl_secs;
        if !request.keys {
            return Ok(MeteredResponse { payload, permit: None });
        }

        let read_keys = move |view: &ReadTxn, meter: &Meter| {
            let keys = view.lease_keys(id)?;
            let bytes = keys.iter().map(|key| 2 * key.len() + size_of::<Bytes>()).sum();
            if meter.keep(bytes) { Ok(Ok(keys)) } else { Err(ReadFailure::OverBudget) }
        };
        // Everything that was committed before the confirmation is applied, so the local store is
        // recent enough.
        let (keys, _, permit) =
            self.read(call, &Freshness::Serializable, Extent::ManyKeys, read_keys).await?;
        payload.keys = keys;
        Ok(MeteredResponse::new(payload, permit))
    }

    async fn time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::LeaseTimeToLiveResponse>, Status> {
        loop {
            let result = match (self.host(), &self.parts().leader_leases) {
                (Ok(LeaseHost::Here), _) => self.own_time_to_live(&request, call).await,
                (Ok(LeaseHost::There(leader)), Some(leases)) => {
                    self.forward_time_to_live(leader, &**leases, request, call).await
                }
                (Ok(LeaseHost::There(_)), None) => Err(EtcdError::LeaderChanged.into()),
                (Err(error), _) => Err(error.into()),
            };
            match result {
                Ok(payload) => return Ok(payload),
                Err(status) => self.wait_before_retry(status, call.deadline).await?,
            }
        }
    }

    async fn forward_time_to_live(
        &self,
        leader: NodeId,
        leases: &dyn LeaderLeases,
        request: pb::LeaseTimeToLiveRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::LeaseTimeToLiveResponse>, Status> {
        let revision = self.revision()?;
        let mut payload = leases.time_to_live(leader, request, call.deadline).await?;
        payload.header = self.header_at(revision);
        let permit =
            call.account.reserve(payload.encoded_len() as u64, Some(call.deadline)).await?;
        Ok(MeteredResponse::new(payload, permit))
    }

    async fn leases(
        &self,
        call: &Call,
    ) -> Result<MeteredResponse<pb::LeaseLeasesResponse>, Status> {
        const BYTES_PER_LEASE: u64 = 64;
        let bytes = self.parts().leases.statistics().alive as u64 * BYTES_PER_LEASE;
        let permit = call.account.reserve(bytes, Some(call.deadline)).await?;
        let view = self.view(&super::api::Freshness::Serializable)?;
        let ids = if self.parts().leases.term().is_some() {
            self.parts().leases.leases()
        } else {
            let records = view.leases().map_err(|error| store_failed(&error))?;
            records.into_iter().map(|record| record.id).collect()
        };
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.get() }).collect();
        let header = self.header_at(view.revision());
        Ok(MeteredResponse::new(pb::LeaseLeasesResponse { header, leases }, permit))
    }
}

async fn wait_for_change(
    api: &Api,
    changes: &mut tokio::sync::watch::Receiver<()>,
    deadline: Instant,
) -> Result<(), Status> {
    let left = deadline.saturating_duration_since(api.now());
    tokio::select! {
        changed = changes.changed() => changed.map_err(|_| EtcdError::Stopped.into()),
        () = api.parts().env.clock.sleep(left) => Err(EtcdError::TimedOut.into()),
    }
}

type KeepAlives = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let call = self.0.call(&request);
        Ok(Response::new(self.0.grant(request.into_inner(), &call).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let call = self.0.call(&request);
        Ok(Response::new(self.0.revoke(request.into_inner(), &call).await?))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAlives>, Status> {
        let api = self.0.clone();
        let needs_leader = gate::needs_leader(request.metadata());
        let end = {
            let api = api.clone();
            async move {
                let lost = async {
                    if needs_leader {
                        gate::leader_lost(&api).await;
                    } else {
                        std::future::pending().await
                    }
                };
                tokio::select! {
                    () = lost => EtcdError::NoLeader,
                    () = api.stopped() => EtcdError::Stopped,
                }
            }
        };
        let state = (api, request.into_inner(), end.boxed());
        let responses = stream::try_unfold(state, |(api, mut requests, mut end)| async move {
            let request = tokio::select! {
                request = requests.message() => request?,
                error = &mut end => return Err(error.into()),
            };
            let Some(request) = request else { return Ok(None) };
            let response = tokio::select! {
                response = api.keep_alive(request) => response?,
                error = &mut end => return Err(error.into()),
            };
            Ok(Some((response, (api, requests, end))))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let call = self.0.call(&request);
        Ok(self.0.time_to_live(request.into_inner(), &call).await?.respond())
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let call = self.0.call(&request);
        Ok(self.0.leases(&call).await?.respond())
    }
}
