//! The Maintenance service: status, alarms, hashes, backups and leadership transfers.

use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream;
use sha2::{Digest, Sha256};
use tonic::{Request, Response, Status};

use super::api::{Api, Call, Freshness, wrong_reply};
use super::error::{EtcdError, store_failed};
use super::response_body::{self, NoMessages};
use super::{BackupStream, CLUSTER_VERSION, VERSION};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::alarm_request::AlarmAction;
use k3s_server_base::proto::etcdserverpb::downgrade_request::DowngradeAction;
use k3s_server_base::proto::etcdserverpb::maintenance_server::Maintenance;
use k3s_server_base::types::{NodeId, Revision};
use k3s_server_cluster::status::{self, Outage};
use k3s_server_raft::Role;
use k3s_server_store::apply::Reply;
use k3s_server_store::command::Command;

/// The number of bytes in each message of a backup, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

/// The longest time that a member tries to catch up with the cluster before it hashes its keys.
const HASH_BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The gRPC service for etcd's Maintenance API.
#[derive(Debug)]
pub(super) struct MaintenanceService(pub(super) Api);

impl Api {
    /// Returns the active alarms with a linearizable read. etcd uses a write for this, so that each
    /// `endpoint health` costs an fsync.
    async fn alarms(
        &self,
        wanted: i32,
        deadline: Instant,
    ) -> Result<(Vec<pb::AlarmMember>, Revision), Status> {
        let freshness = self.barrier(deadline).await?;
        let view = self.view(&freshness)?;
        let alarms = view.alarms().map_err(|error| store_failed(&error))?;
        let any = i32::from(pb::AlarmType::None);
        let alarms = alarms
            .into_iter()
            .filter(|(_, alarm)| wanted == any || wanted == *alarm)
            .map(|(member, alarm)| pb::AlarmMember { member_id: member.get(), alarm })
            .collect();
        Ok((alarms, view.revision()))
    }

    async fn alarm(
        &self,
        request: pb::AlarmRequest,
        deadline: Instant,
    ) -> Result<pb::AlarmResponse, Status> {
        if request.action == i32::from(AlarmAction::Get) {
            let (alarms, revision) = self.alarms(request.alarm, deadline).await?;
            return Ok(pb::AlarmResponse { header: self.header_at(revision), alarms });
        }
        match self.propose(Command::Alarm(request), deadline).await? {
            (Reply::Alarm(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(response)
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    fn status_response(&self) -> Result<pb::StatusResponse, Status> {
        let view = self.view(&Freshness::Serializable)?;
        let size = self.parts().node.store().size().map_err(|error| store_failed(&error))?;
        let alarms = view.alarms().map_err(|error| store_failed(&error))?;
        let header = self.header_at(view.revision());
        let node = &self.parts().node;
        let status = status::status(node);
        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push(EtcdError::NoLeader.text().to_owned());
        }
        errors.extend(Outage::of(node).map(|outage| {
            format!(
                "{}; {}",
                outage.sentence(&*node.env().clock),
                outage.remedy_in_one_line(&status::own_name(node))
            )
        }));
        errors.extend(alarms.iter().map(|(member, alarm)| alarm_text(*member, *alarm)));
        Ok(pb::StatusResponse {
            header,
            version: VERSION.to_owned(),
            db_size: signed(size.total),
            leader: status.leader.map_or(0, NodeId::get),
            raft_index: status.committed.get(),
            raft_term: status.term.get(),
            raft_applied_index: status.applied.get(),
            errors,
            db_size_in_use: signed(size.in_use),
            is_learner: status.role == Role::Learner,
            storage_version: CLUSTER_VERSION.to_owned(),
            db_size_quota: self.settings().quota_bytes.map_or(-1, signed),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })
    }

    async fn hash_kv(&self, at: i64, call: &Call) -> Result<pb::HashKvResponse, Status> {
        // The caller compares members, so each one first catches up with the acknowledged writes. A
        // member that cannot catch up hashes its local state, as in etcd, because that is when the
        // hash is most useful.
        let barrier_deadline = call.deadline.min(self.now() + HASH_BARRIER_TIMEOUT);
        let freshness = self.barrier(barrier_deadline).await.unwrap_or(Freshness::Serializable);
        let view = self.view(&freshness)?;
        let header = self.header_at(view.revision());
        let at = (0 < at).then(|| Revision::new(at));
        let hashed = self.digest(call, view, move |view| view.hash_kv(at)).await?;
        let (hash, compacted, hashed_at) = hashed.map_err(EtcdError::from)?;
        Ok(pb::HashKvResponse {
            header,
            hash,
            compact_revision: compacted.get(),
            hash_revision: hashed_at.get(),
        })
    }

    async fn move_leader(&self, to: NodeId, deadline: Instant) -> Result<(), Status> {
        {
            let status = self.status();
            if status.role != Role::Leader {
                return Err(EtcdError::NotLeader.into());
            }
            let voter = status.members.iter().any(|member| member.id == to && !member.learner);
            if !voter {
                return Err(EtcdError::BadLeaderTransferee.into());
            }
            if to == status.node {
                return Ok(());
            }
        }
        let moved = self.parts().node.transfer_leader(to, deadline).await;
        Ok(moved.map_err(EtcdError::from)?)
    }
}

/// Formats an alarm as etcd does: in protobuf's text form, with a trailing space.
fn alarm_text(member: NodeId, alarm: i32) -> String {
    let id = member.get();
    match pb::AlarmType::try_from(alarm) {
        Ok(pb::AlarmType::None) => format!("memberID:{id} "),
        Ok(known) => format!("memberID:{id} alarm:{} ", known.as_str_name()),
        Err(_) => format!("memberID:{id} alarm:{alarm} "),
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Checks a downgrade request. Validating the previous release as a target responds as etcd does.
/// An actual downgrade is refused, because no older etcd can read these files.
fn downgrade(request: &pb::DowngradeRequest) -> Result<(), EtcdError> {
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate | DowngradeAction::Enable)
            if !is_version(&request.version) =>
        {
            Err(EtcdError::WrongDowngradeVersionFormat)
        }
        Ok(DowngradeAction::Validate) if is_previous(&request.version) => Ok(()),
        Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
            Err(EtcdError::InvalidDowngradeTarget)
        }
        Ok(DowngradeAction::Cancel) => Err(EtcdError::NoInflightDowngrade),
        Err(_) => Err(EtcdError::UnknownMethod),
    }
}

/// Returns whether `target` is the minor release before the etcd version that this server reports.
fn is_previous(target: &str) -> bool {
    let minor = |text: &str| {
        let mut parts = text.split('.').map(|part| part.parse::<u32>().ok());
        parts.next().flatten().zip(parts.next().flatten())
    };
    let ours = minor(super::CLUSTER_VERSION);
    ours.zip(minor(target))
        .is_some_and(|(ours, target)| (ours.0, ours.1) == (target.0, target.1 + 1))
}

/// Returns whether `text` has the form `major.minor` or `major.minor.patch`.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    let number = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (2..=3).contains(&parts.len()) && parts.iter().all(number)
}

/// The state of a backup stream. Each blob is read only when the client is ready for it.
enum Sending {
    Data { backup: BackupStream, left: u64, hash: Sha256 },
    Hash(Sha256),
    Done,
}

impl Sending {
    fn start(backup: BackupStream) -> Self {
        let left = backup.bytes;
        Self::Data { backup, left, hash: Sha256::new() }.settle()
    }

    /// Advances to sending the hash if no data is left.
    fn settle(self) -> Self {
        match self {
            Self::Data { left: 0, hash, .. } => Self::Hash(hash),
            Self::Data { .. } | Self::Hash(_) | Self::Done => self,
        }
    }

    fn step(self) -> std::io::Result<Option<(pb::SnapshotResponse, Self)>> {
        let version = CLUSTER_VERSION.to_owned();
        match self {
            Self::Data { mut backup, left, mut hash } => {
                let size = usize::try_from(left).map_or(BLOB_BYTES, |left| left.min(BLOB_BYTES));
                let mut blob = vec![0; size];
                backup.reader.read_exact(&mut blob)?;
                hash.update(&blob);
                let left = left.saturating_sub(size as u64);
                let blob = blob.into();
                let response =
                    pb::SnapshotResponse { header: None, remaining_bytes: left, blob, version };
                Ok(Some((response, Self::Data { backup, left, hash }.settle())))
            }
            Self::Hash(hash) => {
                let blob = hash.finalize().to_vec().into();
                let response =
                    pb::SnapshotResponse { header: None, remaining_bytes: 0, blob, version };
                Ok(Some((response, Self::Done)))
            }
            Self::Done => Ok(None),
        }
    }
}

async fn off_thread<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    let result = done.map_err(|_| Status::from(EtcdError::Stopped))?;
    result.map_err(|error| Status::unknown(format!("{what}: {error}")))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type SnapshotStream = NoMessages<pb::SnapshotResponse>;

    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let deadline = self.0.deadline(request.metadata());
        Ok(Response::new(self.0.alarm(request.into_inner(), deadline).await?))
    }

    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        Ok(Response::new(self.0.status_response()?))
    }

    async fn defragment(
        &self,
        _request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // Wait for a running compaction, so that the space it frees is reclaimed too. Its client
        // may already have received the response.
        let running = Arc::clone(self.0.compacting()).lock_owned().await;
        let defragment = self.0.parts().defragment.clone();
        // The thread holds the lock, so that a client that times out and retries does not queue a
        // rewrite of the whole file with each attempt.
        let rewrite = move || {
            let _running = running;
            defragment()
        };
        off_thread("defragment", rewrite).await?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let call = self.0.call(&request);
        let pb::HashKvResponse { header, hash, .. } = self.0.hash_kv(0, &call).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let call = self.0.call(&request);
        Ok(Response::new(self.0.hash_kv(request.into_inner().revision, &call).await?))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let account = self.0.call(&request).account;
        let slot = self.0.backup_slot()?;
        let source = self.0.parts().backup.clone();
        // The thread holds the slot, because it continues if the client cancels the call.
        let (backup, slot) = off_thread("snapshot", move || Ok((source()?, slot))).await?;
        let sending = (Sending::start(backup), account, slot);
        Ok(response_body::stream(stream::try_unfold(
            sending,
            |(sending, account, slot)| async move {
                let permit = account.reserve(BLOB_BYTES as u64, None).await?;
                let blob = off_thread("snapshot", move || sending.step()).await?;
                Ok(blob.map(|(blob, sending)| {
                    (response_body::frame(vec![blob], permit), (sending, account, slot))
                }))
            },
        )))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let deadline = self.0.deadline(request.metadata());
        self.0.move_leader(NodeId::new(request.into_inner().target_id), deadline).await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        downgrade(request.get_ref())?;
        let revision = self.0.view(&Freshness::Serializable)?.revision();
        let version = super::CLUSTER_VERSION.to_owned();
        Ok(Response::new(pb::DowngradeResponse { header: self.0.header_at(revision), version }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blobs(bytes: usize, claimed: u64) -> std::io::Result<Vec<pb::SnapshotResponse>> {
        let data: Vec<u8> = (0..bytes).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let reader = Box::new(std::io::Cursor::new(data));
        let mut sending = Sending::start(BackupStream { bytes: claimed, reader });
        let mut out = Vec::new();
        while let Some((blob, next)) = sending.step()? {
            out.push(blob);
            sending = next;
        }
        Ok(out)
    }

    #[test]
    fn backup_is_sent_in_blobs_and_ends_with_the_hash_of_all() {
        let sent = blobs(100_000, 100_000).unwrap();
        let sizes: Vec<_> = sent.iter().map(|b| (b.blob.len(), b.remaining_bytes)).collect();
        assert_eq!(
            sizes,
            [(32_768, 67_232), (32_768, 34_464), (32_768, 1_696), (1_696, 0), (32, 0)]
        );
        let data: Vec<u8> = sent[..4].iter().flat_map(|b| b.blob.to_vec()).collect();
        assert_eq!(sent[4].blob, Sha256::digest(&data).to_vec());
        assert_eq!(sent[0].version, "3.6.0");
    }

    #[test]
    fn empty_backup_is_only_a_hash_and_a_short_one_is_an_error() {
        assert_eq!(blobs(0, 0).unwrap().len(), 1);
        assert!(blobs(10, 11).is_err());
    }

    #[test]
    fn alarms_read_as_in_etcd() {
        assert_eq!(alarm_text(NodeId::new(11), 1), "memberID:11 alarm:NOSPACE ");
        assert_eq!(alarm_text(NodeId::new(11), 2), "memberID:11 alarm:CORRUPT ");
    }

    #[test]
    fn downgrades_are_validated_but_never_started() {
        let ask = |action, version: &str| {
            downgrade(&pb::DowngradeRequest { action, version: version.to_owned() })
        };
        assert_eq!(ask(0, "3.5"), Ok(()));
        assert_eq!(ask(0, "3.4"), Err(EtcdError::InvalidDowngradeTarget));
        assert_eq!(ask(1, "3.5.0"), Err(EtcdError::InvalidDowngradeTarget));
        for bad in ["", "3", "v3.5", "3.5.0.1", "3..5", "three.five"] {
            assert_eq!(ask(0, bad), Err(EtcdError::WrongDowngradeVersionFormat), "{bad}");
        }
        assert_eq!(ask(2, ""), Err(EtcdError::NoInflightDowngrade));
        assert_eq!(ask(9, ""), Err(EtcdError::UnknownMethod));
    }
}
