//! The Admin service, with the RPCs that k3s-server's own commands need and etcd's API lacks.
//!
//! The service runs on port 2379, so every caller has a client certificate of the cluster and can
//! already read and write all data.
//!
//! # Invariants
//!
//! - A flag is changed by a single compare-and-set in the log, so concurrent changes do not
//!   overwrite each other.
//! - Every change of a flag, including a refused one, is logged with the client that requested it.

use std::time::Instant;

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::api::{Api, wrong_reply};
use super::error::store_failed;
use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::formatting::unix;
use k3s_server_base::metrics::backups::BackupsSeen;
use k3s_server_base::metrics::process;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::proto::node::admin_server::Admin;
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::cluster_reply::Result as ClusterResult;
use k3s_server_base::proto::node::{
    BackupStatus, BackupsReply, BackupsRequest, BoardsReply, BrokenLink, ChangeFlagReply,
    ChangeFlagRequest, ClusterChange, FlagsReply, FlagsRequest, KnownNode, NodesReply,
    NodesRequest, Nothing, ServerStatus, ServerStatusRequest, SetFlag,
};
use k3s_server_base::proto::node::{TestMessagesReply, TestMessagesRequest};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::pki::Caller;
use k3s_server_cluster::status::{NodeStatus, own_name};
use k3s_server_raft as raft;
use k3s_server_settings::critical_flags::{ChangeRefused, ClusterFlags, FlagChange, change, line};
use k3s_server_store::apply::{self, Reply};
use k3s_server_store::command::Command;

/// The number of attempts to change a flag while other clients change flags concurrently. This many
/// consecutive conflicts do not occur in practice.
const ATTEMPTS: usize = 8;

/// The gRPC service for k3s-server's own commands.
#[derive(Debug)]
pub(super) struct AdminService(pub(super) Api);

fn refused(refusal: &ChangeRefused) -> Status {
    let text = refusal.to_string();
    match refusal {
        ChangeRefused::Never { .. } | ChangeRefused::Same { .. } => {
            Status::failed_precondition(text)
        }
        ChangeRefused::Unknown { .. } | ChangeRefused::Invalid(_) => Status::invalid_argument(text),
    }
}

fn unreadable(error: impl ToString) -> Status {
    Status::data_loss(error.to_string())
}

fn unrecorded() -> Status {
    Status::failed_precondition("the cluster has not recorded its critical flags yet")
}

impl AdminService {
    fn record(&self) -> Result<Bytes, Status> {
        let view = self.0.parts().node.store().read().map_err(|error| store_failed(&error))?;
        let record = apply::flags(&view).map_err(|error| store_failed(&error))?;
        Ok(record.unwrap_or_default())
    }

    fn own_name(&self) -> String {
        let status = self.0.status();
        status.name_of(status.node)
    }

    /// Returns the name of the server whose certificate the caller used, for messages.
    fn name_of(&self, caller: Option<&Caller>) -> String {
        let Some(caller) = caller else { return self.own_name() };
        let Some(identity) = caller.identity else {
            return format!("{} (without a certificate)", self.own_name());
        };
        let status = self.0.status();
        status.member(identity.node).map_or_else(|| identity.to_string(), |one| one.name.clone())
    }

    async fn change_flag(
        &self,
        request: &ChangeFlagRequest,
        by: &str,
        deadline: Instant,
    ) -> Result<FlagChange, Status> {
        for _ in 0..ATTEMPTS {
            let _barrier = self.0.barrier(deadline).await?;
            let expected = self.record()?;
            if expected.is_empty() {
                return Err(unrecorded());
            }
            let record = ClusterFlags::decode(&expected).map_err(unreadable)?;
            let now = self.0.parts().env.clock.wall();
            let changed = change(&record, &request.flag, &request.value, now, by)
                .map_err(|refusal| refused(&refusal))?;
            let set = SetFlag {
                flags: changed.record.encode().into(),
                expected,
                flag: changed.flag.name().to_owned(),
            };
            let change = ClusterChange { change: Some(Change::SetFlag(set)) };
            let (reply, _) = self.0.propose(Command::Cluster(change), deadline).await?;
            let Reply::Cluster(cluster_reply) = reply else { return Err(wrong_reply(&reply)) };
            if cluster_reply.result() == ClusterResult::Done {
                return Ok(changed);
            }
        }
        Err(Status::aborted(
            "another client is changing the critical flags at the same time; check their \
             current values and try again",
        ))
    }
}

/// Logs a flag change, or its refusal, on the server that received the request. A successful change
/// is also part of the replicated record on every server.
fn audit(request: &ChangeFlagRequest, by: &str, from: &str, result: &Result<FlagChange, Status>) {
    match result {
        Ok(changed) => announce!(
            EventId::FlagChanged,
            { fields::FLAG } = changed.flag.name(),
            { fields::VALUE_CLUSTER } = %changed.new,
            { fields::BY } = by,
            { fields::ADDRESS } = from,
            "{} changed from {} to {} by {by}, from {from}",
            changed.flag,
            changed.old,
            changed.new
        ),
        Err(status) => tracing::warn!(
            { fields::FLAG } = request.flag.as_str(),
            { fields::BY } = by,
            { fields::ADDRESS } = from,
            { fields::REASON } = status.message(),
            "refused to change {:?} for {by} at {from}: {}",
            request.flag,
            status.message()
        ),
    }
}

fn broken_link(broken: &raft::BrokenLink, status: &raft::Status, clock: &dyn Clock) -> BrokenLink {
    let last_seen = broken.last_seen.and_then(|at| clock.wall().checked_sub(clock.now() - at));
    BrokenLink {
        what: broken.link.describe(status),
        remedy: broken.link.fix().to_owned(),
        last_seen: last_seen.map_or(0, unix),
    }
}

fn backup_status(seen: BackupsSeen) -> BackupStatus {
    let overdue_secs = seen.overdue.as_secs();
    let trouble = seen.trouble.unwrap_or_default();
    let Some(newest) = seen.newest else {
        return BackupStatus { overdue_secs, trouble, ..BackupStatus::default() };
    };
    let is_in_s3 = seen.in_s3.as_ref() == Some(&newest.name);
    BackupStatus {
        name: newest.name,
        made: unix(newest.made),
        bytes: newest.bytes,
        servers: newest.servers.into_iter().chain(is_in_s3.then(|| "S3".to_owned())).collect(),
        overdue_secs,
        trouble,
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn flags(&self, request: Request<FlagsRequest>) -> Result<Response<FlagsReply>, Status> {
        if !request.get_ref().local {
            let deadline = self.0.deadline(request.metadata());
            let _barrier = self.0.barrier(deadline).await?;
        }
        let name = self.own_name();
        let own = self.0.parts().flags.encode(&name).into();
        Ok(Response::new(FlagsReply { record: self.record()?, own, name }))
    }

    async fn change_flag(
        &self,
        request: Request<ChangeFlagRequest>,
    ) -> Result<Response<ChangeFlagReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let by = self.name_of(caller.as_ref());
        let from = caller.map_or_else(|| "here".to_owned(), |caller| caller.remote.to_string());
        let request = request.into_inner();
        let service = Self(self.0.clone());
        let changed = self.0.run_to_completion(async move {
            // With the client's deadline, a change could be committed after it was logged as
            // refused.
            let result = service.change_flag(&request, &by, service.0.own_deadline()).await;
            audit(&request, &by, &from, &result);
            result
        });
        let FlagChange { flag, old, new, .. } = changed.await?;
        let old = old.to_string();
        let line = line(flag, &new);
        Ok(Response::new(ChangeFlagReply { old, new: new.to_string(), line }))
    }

    async fn status(
        &self,
        _request: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatus>, Status> {
        let parts = self.0.parts();
        let (node_status, stored) = NodeStatus::with_store(&parts.node);
        let stored = stored.map_err(|error| store_failed(&error))?;
        let process = process::read();
        let alarm =
            |(member, kind): &(NodeId, AlarmType)| format!("{} ({member})", kind.as_str_name());
        let status = &node_status.status;
        let outage = node_status.outage.as_ref();
        let link = |broken| broken_link(broken, status, &*parts.env.clock);
        Ok(Response::new(ServerStatus {
            cluster: status.cluster.get(),
            node: status.node.get(),
            name: status.name_of(status.node),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            role: status.role.word().to_owned(),
            leader: status.leader.map_or(0, NodeId::get),
            term: status.term.get(),
            last: status.last_index.get(),
            committed: status.committed.get(),
            applied: status.applied.get(),
            checkpoint: node_status.raft.checkpoint_index.get(),
            revision: stored.revision.get(),
            store_bytes: stored.size.in_use,
            quota_bytes: parts.settings.quota_bytes.unwrap_or(0),
            barriers: node_status.log.fsync_latency_micros.count,
            barrier_p50: node_status.fsync_latency_micros(0.5),
            barrier_p90: node_status.fsync_latency_micros(0.9),
            barrier_p99: node_status.fsync_latency_micros(0.99),
            barrier_slowest: node_status.fsync_latency_micros(1.0),
            written: node_status.written.bytes,
            written_since: unix(node_status.written.since),
            alarms: stored.alarms.iter().map(alarm).collect(),
            last_error_at: node_status.last_error.as_ref().map_or(0, |trouble| unix(trouble.at)),
            last_error: node_status.last_error.map(|trouble| trouble.text).unwrap_or_default(),
            notice: node_status.notice.unwrap_or_default(),
            writes_wait: outage.map_or_else(String::new, |one| one.sentence(&*parts.env.clock)),
            writes_wait_remedy: outage
                .map_or_else(String::new, |one| one.fix(&own_name(&parts.node))),
            broken_links: node_status.broken_links.iter().map(link).collect(),
            pid: std::process::id(),
            resident_bytes: process.resident_bytes.unwrap_or(0),
            backups: Some(backup_status(node_status.backups)),
        }))
    }

    async fn backups(
        &self,
        request: Request<BackupsRequest>,
    ) -> Result<Response<BackupsReply>, Status> {
        // A backup is saved or deleted first on the card and then in S3.
        let backups = self.0.parts().backups.clone();
        let steps = async move { backups.execute(request.into_inner()).await };
        Ok(Response::new(self.0.run_to_completion(steps).await?))
    }

    async fn boards(&self, request: Request<Nothing>) -> Result<Response<BoardsReply>, Status> {
        Ok(Response::new((self.0.parts().boards)(request.into_parts().0).await))
    }

    async fn test_messages(
        &self,
        request: Request<TestMessagesRequest>,
    ) -> Result<Response<TestMessagesReply>, Status> {
        Ok(Response::new((self.0.parts().test_messages)(request.into_inner()).await))
    }

    async fn nodes(&self, _request: Request<NodesRequest>) -> Result<Response<NodesReply>, Status> {
        let view = self.0.parts().node.store().read().map_err(|error| store_failed(&error))?;
        let nodes = apply::nodes(&view).map_err(|error| store_failed(&error))?;
        let known = |(id, record): (NodeId, _)| KnownNode { id: id.get(), record: Some(record) };
        Ok(Response::new(NodesReply { nodes: nodes.into_iter().map(known).collect() }))
    }
}
