//! Reads the volumes, records and boards that the decisions of this package depend on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use crate::failure::{Context as _, Result, VolumeFailure};
use crate::protocol::{CopyOptions, store_address};
use crate::records::{BackupPolicy, BackupTarget, RECORD_PREFIX, VolumeRecord};
use k3s_server_appliance::boards::record::ClusterRecord;
use k3s_server_appliance::boards::volume_jobs::VolumeJobs;
use k3s_server_appliance::boards::{self, ReportedBoard, silence};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_appliance::rollout::{BoardState, RegisteredWorkers, RolloutReport, RolloutView};
use k3s_server_base::env::host;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::response_op::Response;
use k3s_server_base::proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::node_sync::volumes::{self, LocalVolume};
use k3s_server_k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim};
use k3s_server_k3s::objects::{self, Object, ObjectChange};

/// The annotation on a claim that excludes its volume, with the value `false`.
pub const ANNOTATION: &str = "k3s-server.io/backup";

const PROVISIONED_BY: (&str, &str) = ("pv.kubernetes.io/provisioned-by", "rancher.io/local-path");

/// The prefixes of all keys that [`VolumeClusterState::new`] reads.
pub const PREFIXES: [&str; 3] =
    ["/k3s-server/", PersistentVolume::PREFIX, PersistentVolumeClaim::PREFIX];

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A PersistentVolume that is a directory on one node.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The claim as `NAMESPACE/NAME`.
    pub claim: String,
    /// The node that its affinity names.
    pub node: String,
    /// The directory.
    pub path: PathBuf,
    /// The time of its creation, in seconds since 1970.
    pub created_at: i64,
    /// The reason why it is not backed up, if it is not.
    pub exclusion: Option<&'static str>,
    /// How it is read.
    pub options: CopyOptions,
    /// The names of the other volumes that its pods use on the same node.
    pub companions: Vec<String>,
    /// The stored object, which a move changes.
    pub object: KeyValue,
}

/// A server or a worker.
#[derive(Clone, Debug, Default)]
pub struct VolumeHost {
    /// The name with which it authenticates.
    pub name: String,
    /// The name of its Node.
    pub node: String,
    /// Whether it holds the datastore.
    pub is_server: bool,
    /// Whether its reports arrive.
    pub is_up: bool,
    /// The time since a server last reported.
    pub silent_for: Duration,
    /// The address of its store; `None` for a worker, and for a release without volume backups.
    pub store: Option<SocketAddr>,
    /// Whether its store can reach S3.
    pub has_s3: bool,
}

/// The state of the cluster at one revision.
#[derive(Clone, Default)]
pub struct VolumeClusterState {
    /// The policy; `None` if backups were never turned on.
    pub policy: Option<BackupPolicy>,
    /// The volumes by name.
    pub volumes: BTreeMap<String, Volume>,
    /// The records by the name of their volume, each with its revision.
    pub records: BTreeMap<String, (VolumeRecord, i64)>,
    /// The servers by name, then the workers.
    pub boards: Vec<VolumeHost>,
    /// The digests of the workers' keys.
    pub workers: RegisteredWorkers,
    /// The local time, in seconds since 1970.
    pub now: i64,
}

/// The fields of any object's metadata that [`objects::schema`] does not read.
#[derive(Clone, PartialEq, prost::Message)]
struct Created {
    #[prost(message, required, tag = "1")]
    metadata: CreatedMetadata,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CreatedMetadata {
    #[prost(message, required, tag = "8")]
    creation: objects::schema::Time,
}

impl Object for Created {
    const PREFIX: &'static str = PersistentVolume::PREFIX;
}

impl Object for AnnotatedClaim {
    const PREFIX: &'static str = PersistentVolumeClaim::PREFIX;
}

#[derive(Clone, PartialEq, prost::Message)]
struct AnnotatedClaim {
    #[prost(message, required, tag = "1")]
    metadata: objects::schema::ObjectMeta,
}

impl VolumeClusterState {
    /// Builds the state from the keys below [`PREFIXES`] and from the servers' reports.
    pub fn new(keys: &[KeyValue], reports: &[ReportedBoard], now: i64) -> Result<Self> {
        let keys: BTreeMap<&[u8], &KeyValue> = keys.iter().map(|one| (&*one.key, one)).collect();
        let workers = cluster_record(&keys)?.unwrap_or_default();
        let policy = cluster_record(&keys)?;
        let mut state = Self { policy, workers, boards: boards(reports), now, ..Self::default() };
        for stored in keys.values() {
            let key = String::from_utf8_lossy(&stored.key);
            if let Some(name) = key.strip_prefix(RECORD_PREFIX) {
                let record = serde_json::from_slice(&stored.value).cannot(format!("read {key}"))?;
                state.records.insert(name.to_owned(), (record, stored.mod_revision));
            } else if key.starts_with(PersistentVolume::PREFIX) {
                // An unreadable volume must not be mistaken for a deleted one.
                let object = PersistentVolume::read(&stored.value).ok_or("it is not protobuf");
                let object = object.cannot(format!("read {key}"))?;
                let volume = volume(stored, &object, &keys);
                state.volumes.extend(volume.map(|volume| (volume.name.clone(), volume)));
            }
        }
        Ok(state)
    }

    /// Reads the state through a server. With `is_local`, the read needs no quorum and may be
    /// stale.
    pub async fn read(datastore: &ClientTarget, is_local: bool) -> Result<Self> {
        let range = |prefix: &&'static str| {
            let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
            let key = Bytes::from_static(prefix.as_bytes());
            let range =
                RangeRequest { key, range_end, serializable: is_local, ..Default::default() };
            RequestOp { request: Some(Request::RequestRange(range)) }
        };
        let request =
            TxnRequest { success: PREFIXES.iter().map(range).collect(), ..Default::default() };
        let channel = datastore.open().await.cannot("reach the datastore")?;
        let mut client = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = client.txn(request).await.map_err(|status| status.message().to_owned());
        let mut keys = Vec::new();
        for one in response.cannot("read the datastore")?.into_inner().responses {
            if let Some(Response::ResponseRange(range)) = one.response {
                keys.extend(range.kvs);
            }
        }
        let reports = boards::fetch_reports(datastore).await.cannot("read the servers' reports")?;
        Self::new(&keys, &reports, unix(host::env().clock.wall()))
    }

    /// Returns the policy, or a failure if backups were never turned on.
    pub fn policy(&self) -> Result<&BackupPolicy> {
        self.policy
            .as_ref()
            .ok_or_else(|| VolumeFailure::other("volume backups were never turned on"))
    }

    /// Returns a volume's record; an empty one if it has none.
    pub fn record(&self, volume: &str) -> VolumeRecord {
        self.records.get(volume).map(|(record, _)| record.clone()).unwrap_or_default()
    }

    /// Returns the board that runs a node.
    pub fn board_of(&self, node: &str) -> Option<&VolumeHost> {
        self.boards.iter().find(|board| board.node == node)
    }

    /// Returns the address of a running store that serves a target.
    pub fn store_of(&self, target: &BackupTarget) -> Result<SocketAddr> {
        let serves = |board: &&VolumeHost| match target {
            BackupTarget::Server(name) | BackupTarget::Disk { server: name, .. } => {
                board.name == *name
            }
            BackupTarget::S3 => board.has_s3,
        };
        let running = self.boards.iter().filter(|board| board.is_up);
        running.filter(serves).find_map(|board| board.store).ok_or_else(|| {
            VolumeFailure::other(match target {
                BackupTarget::S3 => "no running server has usable etcd-s3 settings".to_owned(),
                BackupTarget::Server(name) | BackupTarget::Disk { server: name, .. } => {
                    format!("the server {name} is unreachable, or too old for volume backups")
                }
            })
        })
    }

    /// Returns whether a target still belongs to the cluster, so that its copies count.
    pub fn has_target(&self, target: &BackupTarget) -> bool {
        let is_member =
            |name: &String| self.boards.iter().any(|one| one.is_server && one.name == *name);
        let second = self.policy.as_ref().and_then(|policy| policy.second_target.as_ref());
        match target {
            BackupTarget::Server(name) => is_member(name),
            BackupTarget::Disk { server, .. } => second == Some(target) && is_member(server),
            BackupTarget::S3 => second == Some(target),
        }
    }

    /// Returns the transaction that replaces or deletes a record, unless it has changed since it
    /// was read.
    pub fn replacing(&self, volume: &str, record: Option<&VolumeRecord>) -> TxnRequest {
        let mod_revision = self.records.get(volume).map_or(0, |(_, revision)| *revision);
        let key = format!("{RECORD_PREFIX}{volume}").into();
        let write = |record| ObjectChange::Write(serde_json::to_vec(record).unwrap_or_default());
        let change = record.map_or(ObjectChange::Delete, write);
        objects::unless_changed(&KeyValue { key, mod_revision, ..KeyValue::default() }, change)
    }
}

/// Runs a transaction, and returns whether its comparisons held.
pub async fn commit(datastore: &ClientTarget, transaction: TxnRequest) -> Result<bool> {
    let mut client = KvClient::new(datastore.open().await.cannot("reach the datastore")?);
    let response = client.txn(transaction).await.map_err(|status| status.message().to_owned());
    Ok(response.cannot("write to the datastore")?.into_inner().succeeded)
}

fn cluster_record<R: ClusterRecord>(keys: &BTreeMap<&[u8], &KeyValue>) -> Result<Option<R>> {
    let key = format!("/k3s-server/{}", R::NAME);
    let read = keys.get(key.as_bytes()).map(|stored| serde_json::from_slice(&stored.value));
    read.transpose().cannot(format!("read {key}"))
}

fn volume(
    stored: &KeyValue,
    object: &PersistentVolume,
    keys: &BTreeMap<&[u8], &KeyValue>,
) -> Option<Volume> {
    let LocalVolume { node, claim, name, path, .. } = volumes::volume(&stored.value)?;
    let claim_object = keys.get(&*PersistentVolumeClaim::key(&claim));
    let claim_object = claim_object.and_then(|claim| AnnotatedClaim::read(&claim.value));
    let annotation = claim_object.as_ref().and_then(|it| it.metadata.annotations.get(ANNOTATION));
    let (key, provisioner) = PROVISIONED_BY;
    let exclusion = if object.metadata.annotations.get(key).is_none_or(|it| it != provisioner) {
        Some("not a local-path volume")
    } else if annotation.is_some_and(|value| value.eq_ignore_ascii_case("false")) {
        Some("excluded by its annotation")
    } else {
        None
    };
    let created_at = Created::read(&stored.value)?.metadata.creation.seconds;
    let claim = if claim.is_empty() { name.clone() } else { claim };
    let (path, object) = (path.into(), stored.clone());
    Some(Volume { name, claim, node, path, created_at, exclusion, object, ..Volume::default() })
}

fn boards(reports: &[ReportedBoard]) -> Vec<VolumeHost> {
    let view = RolloutView::of(reports);
    // A board reports the name of its Node itself, so it may not claim that of another board.
    let node = |name: &str, state: Option<&BoardState>| {
        let reported = state.and_then(|state| state.facts.node.as_ref()).map(|it| it.as_str());
        reported.filter(|node| view.board(node).is_none()).unwrap_or(name).to_owned()
    };
    let servers = reports.iter().map(|report| {
        let (name, jobs) = (&report.member.name, report.section::<VolumeJobs>());
        let address = report.member.peer_urls.iter().find_map(|url| store_address(url));
        VolumeHost {
            name: name.clone(),
            node: node(name, report.section::<RolloutReport>().map(|it| it.board).as_ref()),
            is_server: true,
            is_up: report.has_reported && report.silent_for < silence::UNREACHABLE,
            silent_for: report.silent_for,
            store: address.filter(|_| jobs.is_some() || !report.has_reported),
            has_s3: jobs.is_some_and(|jobs| jobs.has_s3),
        }
    });
    let workers = view.boards.iter().filter(|board| board.is_worker).map(|board| VolumeHost {
        name: board.name.clone(),
        node: node(&board.name, board.state.as_ref()),
        is_up: board.state.is_some(),
        ..VolumeHost::default()
    });
    servers.chain(workers).collect()
}
