//! The simulated cluster: its datastore, Kubernetes, the apps, and the data on the cards.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;

use crate::model::annotations;
use crate::model::records::{BackupTarget, Generation, VolumeDirectory};
use crate::model::state::{OWN_PREFIX, Volume, VolumeClusterState};
use crate::rules::carry_over::RememberedVolumes;
use crate::state_tests::{self as objects, HOSTNAME, SELECTED};
use crate::tests;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::{
    ObjectReference, OwnerReference, PersistentVolume, Pod, Time, Workload,
};

/// The apps with their claims. One has two claims, and the other two share one.
pub const APPS: [(&str, &[&str]); 3] = [
    ("shop/shop", &["shop/data", "shop/log"]),
    ("home/notes", &["home/notes", "home/files"]),
    ("home/wiki", &["home/files"]),
];

/// The numbers of the writes that have led to some data. A write adds a row, or deletes all.
pub type Writes = BTreeSet<u32>;

/// A bug that the simulation plants, to show that its invariants can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A restore of the datastore brings back a volume's old node.
    NoCarryOver,
    /// Surveys report only the directory on the volume's node.
    OtherDirectoriesUnseen,
    /// A backup accepts any directory.
    AncestryUnchecked,
    /// A previous receiver deletes its repository once the new one has `keep` generations.
    ReceiversCountAlone,
    /// History belongs to the PersistentVolume, and not to the claim.
    FormerVolumesUnseen,
    /// Each claim is restored and moved alone.
    ClaimsAlone,
    /// A move is completed without a look at the directory that it leaves.
    MoveUnverified,
    /// The copies of a deleted or excluded volume are deleted after 30 days.
    CopiesExpire,
    /// The generation before a sharp shrink is kept only for five weeks.
    ShrinksExpire,
    /// A consistent generation deletes all earlier unverified ones.
    UnverifiedDropped,
}

#[derive(Clone, Debug, Default)]
pub struct Directory {
    pub volume: String,
    pub writes: Writes,
    /// The writes in the last state of its past, if they are certain.
    pub copied: Option<Writes>,
    pub restored_by: Option<u64>,
    /// What the agent stores about it.
    pub ancestry: VolumeDirectory,
}

/// The generations of each volume.
pub type Repositories = BTreeMap<String, Vec<(Generation, Writes)>>;

#[derive(Clone, Default)]
pub struct Card {
    pub directories: BTreeMap<PathBuf, Directory>,
    pub repositories: Repositories,
}

#[derive(Default)]
pub struct World {
    random: u64,
    pub fault: Option<Fault>,
    pub counter: u32,
    pub state: VolumeClusterState,
    pub objects: BTreeMap<Bytes, KeyValue>,
    revision: i64,
    pub remembered: RememberedVolumes,
    pub cards: [Card; 3],
    pub disk: Repositories,
    pub is_disk_unplugged: bool,
    /// The claim of every volume that has existed.
    pub claims: BTreeMap<String, String>,
    /// The writes that have deleted all rows.
    pub deletions: Writes,
    /// The generations that the owner has ordered deleted.
    pub forgotten: BTreeSet<String>,
    /// The generations that another cluster has made.
    pub adopted: BTreeSet<String>,
    /// The target that has no free space.
    pub full: Option<BackupTarget>,
    /// Whether the apps cannot be paused, so that their copies are unverified.
    pub are_apps_busy: bool,
    /// The claim whose restores fail.
    pub unrestorable: Option<&'static str>,
    pub has_host_paths: bool,
    pub are_apps_stopped: bool,
    /// Whether the apps never delete their rows by chance.
    pub are_rows_kept: bool,
    /// Whether a board loses its power instead of verifying the directory that a move leaves.
    pub fails_before_verifying: bool,
    /// The claim whose backups never end, and the board that is running one of them.
    pub endless_backup: Option<&'static str>,
    pub busy_board: Option<usize>,
    /// Whether the owner interrupts that backup when a command says how, and how often that was.
    pub follows_advice: bool,
    pub interruptions: u32,
    /// The number of times that a command has waited while a volume was held.
    pub polls_with_hold: u32,
    pub log: Vec<String>,
    pub violation: Option<String>,
}

pub fn path_of(volume: &str) -> PathBuf {
    format!("/srv/{volume}").into()
}

impl World {
    pub fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut world = Self { random: seed, fault, state: tests::cluster(), ..Self::default() };
        world.has_host_paths = world.below(3) == 0;
        let disk = BackupTarget::Disk { server: "pi-3".into(), path: "/mnt".into() };
        let disk = (world.below(2) == 0).then_some(disk);
        let is_keep_explicit = world.below(3) != 0;
        world.state.boards.truncate(3);
        (1..).zip(&mut world.state.boards).for_each(|(id, board)| board.member = 1 << id);
        let policy = world.state.policy.as_mut().unwrap();
        policy.second_target = disk;
        policy.is_keep_explicit = is_keep_explicit;
        policy.keep = if is_keep_explicit { 2 } else { 8 };
        for (app, claims) in APPS {
            let template = pod(app, claims, "");
            let mut workload =
                Workload { metadata: template.metadata.clone(), ..Default::default() };
            workload.spec.template = template;
            world.put(objects::stored(app, &workload));
        }
        world.provision(APPS[0].1, 0);
        world.provision(APPS[1].1, 1);
        world
    }

    /// Returns a number below a limit (SplitMix64).
    pub fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from(mixed >> 40).unwrap() % limit
    }

    pub fn unique(&mut self) -> u32 {
        self.state.now += 1;
        self.counter += 1;
        self.counter
    }

    /// Records the first violation of an invariant.
    pub fn check(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(violation());
            self.log.push("VIOLATION".to_owned());
        }
    }

    fn put(&mut self, mut stored: KeyValue) {
        self.revision += 1;
        stored.mod_revision = self.revision;
        stored.create_revision =
            self.objects.get(&stored.key).map_or(self.revision, |it| it.create_revision);
        if stored.key.ends_with(b"/volume-survey-request") {
            self.state.survey_request = serde_json::from_slice(&stored.value).unwrap();
        } else if stored.key.starts_with(OWN_PREFIX.as_bytes()) {
            self.state.add(&stored).unwrap();
        } else {
            self.objects.insert(stored.key.clone(), stored);
            self.read_objects();
        }
    }

    pub fn delete(&mut self, key: &Bytes) {
        self.objects.remove(key);
        self.read_objects();
    }

    fn read_objects(&mut self) {
        self.state.volumes.clear();
        self.state.users.clear();
        self.objects.values().for_each(|stored| self.state.add(stored).unwrap());
        self.remembered.observe(&self.state, 1);
    }

    /// Applies a transaction. Nothing runs between a read and its write, so the comparisons hold.
    pub fn apply(&mut self, transaction: TxnRequest) {
        for request in transaction.success.into_iter().filter_map(|it| it.request) {
            if let Request::RequestPut(put) = request {
                self.put(KeyValue { key: put.key, value: put.value, ..KeyValue::default() });
            } else if let Request::RequestDeleteRange(delete) = request {
                self.delete(&delete.key);
            }
        }
    }

    /// Returns the state as the product sees it.
    pub fn view(&self) -> VolumeClusterState {
        let mut state = self.state.clone();
        if self.fault == Some(Fault::FormerVolumesUnseen) {
            state.records.retain(|name, _| self.state.volumes.contains_key(name));
        }
        state
    }

    /// Gives claims new volumes on a board, as local-path-provisioner does.
    pub fn provision(&mut self, claims: &[&str], board: usize) {
        let node = self.state.boards[board].node.clone();
        for claim in claims {
            let name = format!("pv-{}", self.unique());
            let mut volume = objects::volume(&name, &[(SELECTED, &node)], &[(HOSTNAME, &node)]);
            let (namespace, short) = claim.split_once('/').unwrap();
            volume.spec.claim = Some(ObjectReference {
                namespace: namespace.into(),
                name: short.into(),
                uid: String::new(),
            });
            volume.metadata.creation_timestamp =
                Some(Time { seconds: self.state.now, nanos: None });
            volume.spec.source.host_path =
                volume.spec.source.local.take_if(|_| self.has_host_paths);
            self.put(objects::stored(&name, &volume));
            self.create_directory(board, &name);
            self.claims.insert(name, (*claim).to_owned());
        }
    }

    /// Sets or removes the annotation that excludes a claim's volume.
    pub fn exclude(&mut self, claim: &str, is_excluded: bool) {
        let Volume { name, object, .. } = self.volume(claim).clone();
        let mut volume = PersistentVolume::read(&object.value).unwrap();
        volume.metadata.annotations.insert(annotations::BACKUP.into(), (!is_excluded).to_string());
        self.put(objects::stored(&name, &volume));
    }

    pub fn create_directory(&mut self, board: usize, volume: &str) {
        let ancestry = VolumeDirectory {
            identity: self.unique().to_string(),
            born_at: Some(self.state.now),
            ..Default::default()
        };
        let empty = Directory { volume: volume.to_owned(), ancestry, ..Directory::default() };
        self.cards[board].directories.entry(path_of(volume)).or_insert(empty);
    }

    pub fn volume(&self, claim: &str) -> &Volume {
        self.state.bound_volumes().find(|volume| volume.claim == claim).unwrap()
    }

    /// Returns the index of a node's board, if that runs.
    pub fn running(&self, node: &str) -> Option<usize> {
        self.state.boards.iter().position(|board| board.node == node && board.is_up)
    }

    pub fn live(&self, claim: &str) -> Option<&Directory> {
        let volume = self.volume(claim);
        self.cards[self.running(&volume.node)?].directories.get(&volume.path)
    }

    /// Does the work of an app's controller, the scheduler and the kubelet. Returns the board on
    /// which the app runs then.
    pub fn start(&mut self, (app, claims): (&str, &[&str])) -> Option<usize> {
        let volumes: Vec<_> = claims.iter().map(|claim| self.volume(claim).clone()).collect();
        let found = self.objects.get(&Pod::key(app)).map(|it| Pod::read(&it.value).unwrap());
        let node = found.as_ref().map_or(&volumes[0].node, |pod| &pod.spec.node_name).clone();
        let board = self.running(&node)?;
        match found {
            Some(pod) if pod.metadata.deletion_timestamp.is_some() || self.are_apps_stopped => {
                self.delete(&Pod::key(app));
                return self.start((app, claims));
            }
            Some(_) => {}
            None if self.are_apps_stopped
                || volumes.iter().any(|it| it.is_held || it.node != node) =>
            {
                return None;
            }
            None => self.put(objects::stored(app, &pod(app, claims, &node))),
        }
        for volume in volumes.iter().filter(|volume| volume.is_host_path) {
            self.create_directory(board, &volume.name);
        }
        volumes
            .iter()
            .all(|it| self.cards[board].directories.contains_key(&it.path))
            .then_some(board)
    }

    /// Lets every app that can run write once to each of its claims.
    pub fn run_apps(&mut self) {
        for app in APPS {
            let Some(board) = self.start(app) else { continue };
            let write = self.unique();
            if self.below(40) == 0 && !self.are_rows_kept {
                self.deletions.insert(write);
            }
            for claim in app.1 {
                let path = self.volume(claim).path.clone();
                let directory = self.cards[board].directories.get_mut(&path).unwrap();
                directory.writes.insert(write);
                directory.ancestry.changed_at = self.state.now;
            }
        }
        self.state.now += 1;
    }

    /// Returns the size of the rows that some writes have left.
    pub fn bytes(&self, writes: &Writes) -> u64 {
        let rows = writes.iter().rev().take_while(|it| !self.deletions.contains(it)).count();
        4096 * rows as u64 + u64::from(!writes.is_empty())
    }

    /// Returns the repositories on all cards and the disk, or only those that can be read now.
    pub fn repositories(&self, only_reachable: bool) -> impl Iterator<Item = &Repositories> {
        let is_up = move |board: &usize| !only_reachable || self.state.boards[*board].is_up;
        let has_disk = is_up(&2) && !(only_reachable && self.is_disk_unplugged);
        (0..3)
            .filter(is_up)
            .map(|it| &self.cards[it].repositories)
            .chain(has_disk.then_some(&self.disk))
    }

    /// Returns the generations and directories of all volumes of a claim.
    pub fn data_of(&self, claim: &str, only_reachable: bool) -> Vec<&Writes> {
        let own =
            self.repositories(only_reachable).flatten().filter(|it| self.claims[it.0] == claim);
        let boards = (0..3).filter(|board| !only_reachable || self.state.boards[*board].is_up);
        let directories = boards.flat_map(|board| self.cards[board].directories.values());
        let directories = directories.filter(|it| self.claims[&it.volume] == claim);
        own.flat_map(|it| it.1).map(|it| &it.1).chain(directories.map(|it| &it.writes)).collect()
    }
}

fn pod(app: &str, claims: &[&str], node: &str) -> Pod {
    let (namespace, name) = app.split_once('/').unwrap();
    let mounts: Vec<_> = claims.iter().map(|it| (it.split_once('/').unwrap().1, false)).collect();
    let mut pod = objects::pod(name, node, &mounts);
    pod.metadata.namespace = namespace.into();
    pod.metadata.owners.push(OwnerReference { is_controller: true, ..Default::default() });
    pod
}
