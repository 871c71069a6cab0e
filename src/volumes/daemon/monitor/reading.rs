//! Reads the state one object at a time, within a fixed amount of memory.

use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::records::RECORD_PREFIX;
use crate::model::state::{ClaimFacts, OWN_PREFIX, Volume, VolumeClusterState};
use k3s_server_appliance::boards::ReportedBoard;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::memory::{ENTRY_BYTES, LeftOut, MemoryShare};
use k3s_server_k3s::objects::schema::{NodeObject, PersistentVolume, PersistentVolumeClaim};
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan};

/// The memory for the objects of each kind. Half of it holds about 1,500 ordinary volumes, or 5,000
/// claims.
const NODES_BYTES_MAX: usize = 4 << 20;
const CLAIMS_BYTES_MAX: usize = 4 << 20;
const VOLUMES_BYTES_MAX: usize = 10 << 20;

/// The state at one revision, without the objects that had no room.
#[derive(Default)]
pub(crate) struct BoundedState {
    pub(crate) state: VolumeClusterState,
    pub(crate) revision: i64,
    /// Whether the cluster has a PersistentVolume of any kind.
    pub(crate) has_volume_objects: bool,
    pub(crate) left_out: LeftOut,
    /// The error of the first PersistentVolume that is missing because it cannot be decoded.
    pub(crate) undecodable: Option<VolumeFailure>,
}

impl BoundedState {
    /// Reads the state. Blocks.
    pub(crate) fn read(
        view: &DatastoreView<'_>,
        reports: &[ReportedBoard],
        now: i64,
    ) -> Result<Self> {
        let state = of_own_keys(view, reports, now, |_| true)?;
        let mut read = Self { state, revision: view.revision(), ..Self::default() };
        read.add_nodes(view)?;
        let lacks_nodes = !read.left_out.is_empty();
        let lacks_claims = read.add_claims(view)?;

        // A volume whose deletion is postponed must not be displaced, or its directory would stay.
        let mut of_postponed = MemoryShare::new(VOLUMES_BYTES_MAX);
        let mut of_others = MemoryShare::new(VOLUMES_BYTES_MAX);
        each(view, PersistentVolume::PREFIX, |stored| {
            read.has_volume_objects = true;
            let name = name_of(&stored, PersistentVolume::PREFIX);
            if let Err(failure) = read.state.add(&stored) {
                read.undecodable.get_or_insert(failure);
                return read.remove_volume(&name);
            }

            let Some(volume) = read.state.volumes.get(&name) else { return };
            // Nothing may conclude that an object is gone because it was left out.
            let may_lack_claim = lacks_claims && !read.state.claims.contains_key(&volume.claim);
            let may_lack_node = lacks_nodes && !read.has_node(&volume.node);
            let is_uncertain = (may_lack_claim || may_lack_node) && !volume.is_released;

            let share = if volume.is_postponed { &mut of_postponed } else { &mut of_others };
            if is_uncertain || !share.admit(volume_bytes(volume)) {
                read.remove_volume(&name);
                read.left_out.add(&stored.key);
            }
        })?;
        Ok(read)
    }

    /// Removes a volume with its record, which would otherwise pass for that of a deleted one.
    fn remove_volume(&mut self, name: &str) {
        self.state.volumes.remove(name);
        self.state.records.remove(name);
    }

    fn has_node(&self, name: &str) -> bool {
        self.state.nodes.iter().any(|node| node.metadata.name == name)
    }

    /// Adds the Nodes. Those of the boards have memory of their own.
    fn add_nodes(&mut self, view: &DatastoreView<'_>) -> Result<()> {
        let mut of_boards = MemoryShare::new(NODES_BYTES_MAX);
        let mut of_others = MemoryShare::new(NODES_BYTES_MAX);

        each(view, NodeObject::PREFIX, |stored| {
            let Some(node) = NodeObject::read_for_placement(&stored.value) else { return };
            let is_board = self.state.board_of(&node.metadata.name).is_some();
            let share = if is_board { &mut of_boards } else { &mut of_others };
            if share.admit(node.memory_bytes()) {
                self.state.nodes.push(node);
            } else {
                self.left_out.add(&stored.key);
            }
        })
    }

    /// Adds the claims, and returns whether one was left out. Those without a volume have memory of
    /// their own.
    fn add_claims(&mut self, view: &DatastoreView<'_>) -> Result<bool> {
        let mut of_bound = MemoryShare::new(CLAIMS_BYTES_MAX);
        let mut of_unbound = MemoryShare::new(CLAIMS_BYTES_MAX);
        let mut lacks_claims = false;

        each(view, PersistentVolumeClaim::PREFIX, |stored| {
            let name = name_of(&stored, PersistentVolumeClaim::PREFIX);
            // Only a record or a volume can fail to be added.
            drop(self.state.add(&stored));
            let Some(claim) = self.state.claims.get(&name) else { return };

            let share = if claim.is_bound { &mut of_bound } else { &mut of_unbound };
            if !share.admit(name.len() + claim_bytes(claim)) {
                self.state.claims.remove(&name);
                self.left_out.add(&stored.key);
                lacks_claims = true;
            }
        })?;
        Ok(lacks_claims)
    }
}

/// Reads the policy and the passwords, without any volume or its record. Blocks.
pub(super) fn without_volumes(
    view: &DatastoreView<'_>,
    reports: &[ReportedBoard],
    now: i64,
) -> Result<VolumeClusterState> {
    of_own_keys(view, reports, now, |key| !key.starts_with(RECORD_PREFIX.as_bytes()))
}

fn of_own_keys(
    view: &DatastoreView<'_>,
    reports: &[ReportedBoard],
    now: i64,
    is_wanted: fn(&[u8]) -> bool,
) -> Result<VolumeClusterState> {
    let mut keys = Vec::new();
    each(view, OWN_PREFIX, |stored| {
        if is_wanted(&stored.key) {
            keys.push(stored);
        }
    })?;
    VolumeClusterState::new(&keys, reports, now)
}

fn each(view: &DatastoreView<'_>, prefix: &str, mut see: impl FnMut(KeyValue)) -> Result<()> {
    let read = view.each(KeySpan::under(prefix), &mut |stored| {
        see(stored);
        Ok(())
    });
    read.cannot(format!("read {prefix}"))
}

fn name_of(stored: &KeyValue, prefix: &str) -> String {
    String::from_utf8_lossy(&stored.key).trim_prefix(prefix).to_owned()
}

fn claim_bytes(claim: &ClaimFacts) -> usize {
    let annotation_bytes = |(key, value): (&String, &String)| ENTRY_BYTES + key.len() + value.len();
    let annotations: usize = claim.annotations.iter().map(annotation_bytes).sum();
    let owner = claim.owning_pod.as_ref().map_or(0, String::len);
    size_of::<ClaimFacts>() + ENTRY_BYTES + claim.uid.len() + owner + annotations
}

fn volume_bytes(volume: &Volume) -> usize {
    let texts = volume.name.len() + 2 * volume.claim.len() + volume.path.as_os_str().len();
    let excludes = volume.options.excludes.iter().map(|pattern| ENTRY_BYTES + pattern.len());
    size_of::<Volume>() + volume.object.value.len() + texts + excludes.sum::<usize>()
}
