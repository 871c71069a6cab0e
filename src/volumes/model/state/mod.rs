//! Reads the volumes, records and boards that the decisions of this package depend on.

mod datastore;
mod decoding;
mod passwords;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use crate::model::annotations::{BACKUP, InvalidAnnotation, PLAIN_CARDS};
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::pods::ClaimUser;
use crate::model::protocol::CopyOptions;
use crate::model::records::{
    BackupPolicy, BackupTarget, BoardSurvey, CardUsage, CrowdedTargets, RECORD_PREFIX, Repository,
    SurveyRequest, VolumeDirectory, VolumeRecord,
};
use crate::model::repository_names;
use crate::model::secrets::{SealedKeyring, StoreFacts};
use k3s_server_appliance::boards::record::{self, swapping_at};
use k3s_server_appliance::rollout::RegisteredWorkers;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::{NodeObject, PersistentVolume, PersistentVolumeClaim};
use k3s_server_k3s::objects::{self, Object as _};

pub use datastore::commit;
pub(crate) use datastore::{KeysRead, commit_on};

/// The prefix of k3s-server's own records.
pub const OWN_PREFIX: &str = record::PREFIX;

/// The prefixes of all keys that [`VolumeClusterState::new`] reads.
pub const PREFIXES: [&str; 4] =
    [OWN_PREFIX, NodeObject::PREFIX, PersistentVolume::PREFIX, PersistentVolumeClaim::PREFIX];

/// The node of a volume that is not tied to one. No Node can have this name.
pub const NO_NODE: &str = "(any)";

/// The time after which a job that has not reported its end is no longer waited for, in seconds.
const JOB_DURATION_MAX: u64 = 24 * 3_600;

/// The reason why a volume that is in use gets no copy although its owner has not excluded it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// It was made by hand or by another provisioner, and its owner has not included it.
    NotProvisioned,
    /// Its affinity does not select one node.
    NoNode,
    /// It has no file system.
    BlockDevice,
}

/// A PersistentVolume that is a directory on a board.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The claim as `NAMESPACE/NAME`.
    pub claim: String,
    /// The name of the Node that its affinity selects, or [`NO_NODE`].
    pub node: String,
    /// The directory.
    pub path: PathBuf,
    /// The time of its creation, in seconds since 1970.
    pub created_at: i64,
    /// The reason why it is not backed up, if it is not.
    pub exclusion: Option<&'static str>,
    /// The reason for a missing backup that the owner has to decide on.
    pub omission: Option<Omission>,
    /// Whether its claim was deleted. A new claim of that name has another volume.
    pub is_released: bool,
    /// The UID of the claim that it is or was bound to; empty if the next claim may get it.
    pub claim_uid: String,
    /// Whether a provisioner deletes its directory after its claim.
    pub is_disposable: bool,
    /// Whether `postponement` keeps the provisioner from that.
    pub is_postponed: bool,
    /// Whether its own annotation or that of its claim includes it.
    pub is_included: bool,
    /// Whether it is a `hostPath` volume, whose missing directory the kubelet may create.
    pub is_host_path: bool,
    /// Whether it has a node affinity, which its pods have to follow.
    pub is_pinned: bool,
    /// Whether a restore keeps pods from starting on it.
    pub is_held: bool,
    /// The arguments for `kubectl annotate` that name its claim, or itself if it has none.
    pub annotated_object: String,
    /// The annotations of the volume and its claim that are wrong.
    pub invalid_annotations: Vec<InvalidAnnotation>,
    /// How it is read, as far as its annotations say. `apps::copy_options` adds its pods.
    pub options: CopyOptions,
    /// The stored object, which a move changes.
    pub object: KeyValue,
}

impl Volume {
    /// Returns the name by which commands find it: its claim, unless another volume may have that.
    pub fn label(&self) -> &str {
        if self.is_released { &self.name } else { &self.claim }
    }

    /// Returns whether the volume's directory is this path on this node.
    pub fn is_at(&self, node: &str, path: &Path) -> bool {
        self.node == node && self.path == path
    }

    /// Returns whether it is in use, and its owner has not chosen to do without a copy of it.
    pub const fn needs_copy(&self) -> bool {
        !self.is_released && (self.exclusion.is_none() || self.omission.is_some())
    }

    /// Returns whether the provisioner may be deleting its directory.
    pub const fn is_being_deleted(&self) -> bool {
        self.is_released && self.is_disposable && !self.is_postponed
    }

    /// Returns whether its claim is gone, and its directory only stays for a last copy.
    pub const fn awaits_last_copy(&self) -> bool {
        self.is_postponed && self.is_disposable && self.is_released && !self.claim_uid.is_empty()
    }

    /// Returns the command with which its owner does without a copy of it.
    pub fn exclusion_command(&self) -> String {
        format!("kubectl annotate --overwrite {} {BACKUP}=false", one_line(&self.annotated_object))
    }

    /// Returns the command with which its owner asks for copies that it does not get by default.
    pub fn inclusion_command(&self) -> String {
        format!("kubectl annotate --overwrite {} {BACKUP}=true", one_line(&self.annotated_object))
    }

    /// Returns the command with which its owner allows copies on cards although it is encrypted.
    pub fn plain_cards_command(&self) -> String {
        let object = one_line(&self.annotated_object);
        format!("kubectl annotate --overwrite {object} {PLAIN_CARDS}=true")
    }

    /// Returns the namespace of its claim.
    pub fn namespace(&self) -> &str {
        self.claim.split('/').next().unwrap_or_default()
    }
}

/// A server or a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// The address of its store; `None` for a worker, and until a server has seen backups begin.
    pub store: Option<SocketAddr>,
    /// Whether its store can reach S3.
    pub has_s3: bool,
    /// The bucket and the folder of its settings for S3.
    pub bucket: Option<String>,
    /// Its member id; 0 for a worker.
    pub member: u64,
    /// What a server has reported about its store.
    pub facts: Option<StoreFacts>,
}

impl VolumeHost {
    /// Returns whether a reboot erases the repositories on its card.
    pub fn is_store_volatile(&self) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.is_volatile)
    }
}

/// The facts about a PersistentVolumeClaim.
#[derive(Clone, Debug, Default)]
pub struct ClaimFacts {
    pub uid: String,
    /// The revision of its last change.
    pub revision: i64,
    /// The UID of the pod whose ephemeral volume this is.
    pub owning_pod: Option<String>,
    /// Whether its annotation forbids pausing its pods, wherever its volume is.
    pub is_pause_forbidden: bool,
    /// Its annotations on backups.
    pub annotations: BTreeMap<String, String>,
    /// Whether it has a volume, of any kind.
    pub is_bound: bool,
    /// Whether it was deleted, and only waits for its pods to end.
    pub is_deleted: bool,
}

/// The state of the cluster at one revision.
#[derive(Clone, Default)]
pub struct VolumeClusterState {
    /// The policy; `None` until backups are first turned on or off.
    pub policy: Option<BackupPolicy>,
    /// The encrypted passwords.
    pub sealed: Option<SealedKeyring>,
    /// The revision of `policy`.
    pub policy_revision: i64,
    /// The revision of `sealed`.
    pub sealed_revision: i64,
    /// Whether a rollout is unfinished, so that the servers may differ in their settings.
    pub has_rollout: bool,
    /// A number that every restore or reset of the datastore changes; `None` while the server is
    /// starting.
    pub history: Option<u32>,
    /// The Nodes that can be decoded.
    pub nodes: Vec<NodeObject>,
    /// The claims by `NAMESPACE/NAME`.
    pub claims: BTreeMap<String, ClaimFacts>,
    /// The volumes by name.
    pub volumes: BTreeMap<String, Volume>,
    /// The records by the name of their volume, each with its revision.
    pub records: BTreeMap<String, (VolumeRecord, i64)>,
    /// The last survey of each node.
    pub surveys: BTreeMap<String, BoardSurvey>,
    /// What the copies take on the card of each server, by its name.
    pub cards: BTreeMap<String, CardUsage>,
    /// The operator's last request for surveys.
    pub survey_request: SurveyRequest,
    /// The revision of `survey_request`.
    pub survey_request_revision: i64,
    /// The targets that old copies are about to fill.
    pub crowded: CrowdedTargets,
    /// The revision of `crowded`.
    pub crowded_revision: i64,
    /// The time at which the hold on each volume was last renewed.
    pub holds: BTreeMap<String, i64>,
    /// The recorded deletion that has the Secrets of each deleted claim's volume.
    pub deletions: BTreeMap<String, i64>,
    /// The pods and their templates, after [`Self::read_pods`].
    pub users: Vec<ClaimUser>,
    /// The keys of the pods that cannot be decoded.
    pub unreadable_pods: Vec<String>,
    /// The servers by name, then the workers.
    pub boards: Vec<VolumeHost>,
    /// The digests of the workers' keys.
    pub workers: RegisteredWorkers,
    /// The local time, in seconds since 1970.
    pub now: i64,
}

impl VolumeClusterState {
    /// Returns the stored volume as it is after a move to a node; `None` if nothing changes.
    pub fn moved(&self, volume: &Volume, node: &str) -> Result<Option<Vec<u8>>> {
        if volume.node == node {
            return Ok(None);
        }
        objects::volume::moved(&volume.object.value, node, &self.nodes).cannot("move the volume")
    }

    /// Returns the policy, or a failure if backups have not begun.
    pub fn policy(&self) -> Result<&BackupPolicy> {
        self.policy.as_ref().filter(|policy| policy.has_begun()).ok_or_else(|| {
            VolumeFailure::other("this cluster has not copied any volume yet")
                .with_fix("run `k3s-server volume enable`")
        })
    }

    /// Returns whether an agent may be working with a key or a password that it got earlier.
    pub fn has_running_job(&self) -> bool {
        self.records.iter().any(|(name, (record, _))| {
            let board = self.volumes.get(name).and_then(|volume| self.board_of(&volume.node));
            let mut started = record.repositories.iter().filter(|it| it.is_running);
            record.pending(self.now).is_some_and(|request| request.starts > 0)
                || (board.is_some_and(|board| board.is_up)
                    && started.any(|it| self.now.abs_diff(it.attempted_at) < JOB_DURATION_MAX))
        })
    }

    /// Returns whether the store of the named server is the one that serves a target.
    pub fn is_served_by(&self, target: &BackupTarget, server: &str) -> bool {
        let own = self.boards.iter().find(|board| board.name == server).and_then(|it| it.store);
        own.is_some() && self.store_of(target).ok() == own
    }

    /// Returns a volume's record; an empty one if it has none.
    pub fn record(&self, volume: &str) -> &VolumeRecord {
        static EMPTY: LazyLock<VolumeRecord> = LazyLock::new(VolumeRecord::default);
        self.records.get(volume).map_or(&EMPTY, |(record, _)| record)
    }

    /// Returns whether a volume exists and is not excluded, so that it gets new copies.
    pub fn gets_new_copies(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|volume| volume.exclusion.is_none())
    }

    /// Returns whether the volume with this name exists, and [awaits](Volume::awaits_last_copy) it.
    pub fn awaits_last_copy(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(Volume::awaits_last_copy)
    }

    /// Returns a running server that has yet to read its copies, because the servers have changed,
    /// the datastore was restored, or the second target is new. The records may lack the newest
    /// ones.
    pub fn reading_server(&self) -> Option<&VolumeHost> {
        if !self.is_enabled() {
            return None;
        }
        self.boards
            .iter()
            .filter(|board| board.is_server && board.is_up)
            .find(|server| !self.has_read_copies(server))
    }

    fn has_read_copies(&self, server: &VolumeHost) -> bool {
        let Some(survey) = self.survey_of(&server.node) else { return false };
        let second_target = self.second_target().filter(|it| self.is_served_by(it, &server.name));
        second_target.is_none_or(|target| survey.has_tried(&target))
    }

    /// Returns the volumes whose claims exist.
    pub fn bound_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(|volume| !volume.is_released)
    }

    /// Returns the names of the other volumes that a volume's claim has had.
    pub fn other_volumes(&self, volume: &Volume) -> Vec<&str> {
        let all = self.records.iter().filter(|(name, (record, _))| {
            record.claim == volume.claim && **name != volume.name && !volume.is_released
        });
        all.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the names and the records of a volume's damaged repositories that have a successor.
    pub fn earlier_repositories<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a VolumeRecord)> {
        let all = self.records.iter().map(|(name, (record, _))| (name.as_str(), record));
        all.filter(move |(name, _)| repository_names::volume_of_earlier(name) == Some(volume))
    }

    /// Returns whether this cluster has written the successor of the repository with this name, and
    /// so has made that repository too.
    pub fn has_succeeded(&self, name: &str, target: &BackupTarget) -> bool {
        let Some(volume) = repository_names::volume_of_earlier(name) else { return false };
        self.record(volume).repository(target).is_some_and(Repository::is_written)
    }

    /// Returns whether a repository may be another cluster's, because no password of this one has
    /// ever opened it.
    pub fn is_foreign(&self, name: &str, repository: &Repository) -> bool {
        repository.unreadable.is_some()
            && repository.generations.is_empty()
            && !self.has_succeeded(name, &repository.target)
    }

    /// Returns the directory that a volume's pods get, as its board has last reported it.
    pub fn live_directory(&self, volume: &Volume) -> Option<&VolumeDirectory> {
        self.record(&volume.name).directory(&volume.node, &volume.path)
    }

    /// Returns whether a volume gets no copy on a card, because it is on an encrypted device and no
    /// annotation allows one. A card holds the password beside the copies.
    pub fn is_kept_off_cards(&self, volume: &Volume) -> bool {
        !volume.options.are_plain_cards_allowed
            && self.live_directory(volume).is_some_and(|it| it.is_encrypted)
    }

    /// Returns the server of a trial restore, if this cluster is one.
    pub fn trial_server(&self) -> Option<&VolumeHost> {
        self.boards.iter().find(|board| board.facts.as_ref().is_some_and(|facts| facts.is_trial))
    }

    /// Returns whether a server's store has a job that frees space on its card.
    pub fn has_space_job(&self, server: &str) -> bool {
        self.cards.get(server).is_some_and(|usage| usage.has_job)
    }

    /// Returns the repositories without a volume that this cluster has never been able to read.
    pub fn unreadable_copies(&self) -> impl Iterator<Item = (&String, &Repository)> {
        self.records.iter().filter_map(|(name, (record, _))| {
            let is_unread =
                |it: &&Repository| self.is_foreign(name, it) && self.has_target(&it.target);
            let found = record.repositories.iter().find(is_unread)?;
            (!self.volumes.contains_key(name) && !record.is_dismissed).then_some((name, found))
        })
    }

    /// Returns whether backups are scheduled.
    pub fn is_enabled(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.is_enabled)
    }

    /// Returns the disk or the bucket that gets copies too.
    pub fn second_target(&self) -> Option<BackupTarget> {
        self.policy.as_ref()?.second_target.clone()
    }

    /// Returns whether a running board is this node.
    pub fn is_up(&self, node: &str) -> bool {
        self.board_of(node).is_some_and(|board| board.is_up)
    }

    /// Returns whether a node is a ready worker that no board of the cluster stands for, as with an
    /// agent token. Its volumes work, but get no backups.
    pub fn is_unregistered_worker(&self, node: &str) -> bool {
        let object = self.nodes.iter().find(|object| object.metadata.name == node);
        self.board_of(node).is_none() && object.is_some_and(|it| it.is_ready() && !it.is_server())
    }

    /// Returns the member ids of all servers as one number. A restore of the datastore changes it.
    pub fn membership(&self) -> u64 {
        self.boards.iter().fold(0, |all, board| all ^ board.member)
    }

    /// Returns a node's survey, unless it is from before the servers last changed.
    pub fn survey_of(&self, node: &str) -> Option<&BoardSurvey> {
        self.surveys.get(node).filter(|survey| survey.membership == self.membership())
    }

    /// Returns the running server that lists a target in its surveys.
    pub fn surveyor_of(&self, target: &BackupTarget) -> Option<&VolumeHost> {
        let store = self.store_of(target).ok()?;
        self.boards.iter().find(|board| board.store == Some(store))
    }

    /// Returns the reason why a target cannot be read now, if there is one.
    pub fn obstacle(&self, target: &BackupTarget) -> Option<String> {
        if !self.has_target(target) {
            return Some(format!("{target} is no longer a target"));
        } else if let Err(failure) = self.store_of(target) {
            return Some(failure.message);
        }
        let mut failures = self.surveys.get(&self.surveyor_of(target)?.node)?.failures.iter();
        failures.find(|(failed, _)| failed == target).map(|(_, cause)| cause.clone())
    }

    /// Returns the board that runs a node.
    pub fn board_of(&self, node: &str) -> Option<&VolumeHost> {
        self.boards.iter().find(|board| board.node == node)
    }

    /// Returns the address of a running store that serves a target.
    pub fn store_of(&self, target: &BackupTarget) -> Result<SocketAddr> {
        let serves =
            |board: &&VolumeHost| target.server().map_or(board.has_s3, |it| it == board.name);
        let running = self.boards.iter().filter(|board| board.is_up);
        running.filter(serves).find_map(|board| board.store).ok_or_else(|| {
            VolumeFailure::other(match target {
                BackupTarget::S3 => "no running server has usable etcd-s3 settings".to_owned(),
                BackupTarget::Server(name) | BackupTarget::Disk { server: name, .. } => {
                    format!("the server {name} is unreachable, or has not started its store")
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
        swapping_at(format!("{RECORD_PREFIX}{volume}").into(), mod_revision, record)
    }
}
