//! The daemon's task that postpones the deletion of volumes, and ends that.
//!
//! It runs on every server, so it needs no handover. The first write wins, and the others fail
//! their comparison. While no claim is being deleted, the task does not wake.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{DEADLINE, Step, next_step};
use crate::failure::{Context as _, Result};
use crate::monitor::{BEFORE_ALL_WRITES, read_keys};
use crate::records::BackupPolicy;
use crate::state::{Volume, VolumeClusterState};
use k3s_server_appliance::boards::{ReportRegistry, record};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::Revision;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim};
use k3s_server_raft::{AppliedBatch, Node, StoreObserver};
use k3s_server_store::apply::Reply;
use k3s_server_store::command::Command;

/// The time between two looks while a last copy or a write is due, and while a pod still uses a
/// deleted claim.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_WHILE_USED: Duration = Duration::from_secs(30);

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Wakes the task in the moment in which a deletion is applied. Without a pod, Kubernetes releases
/// the volume two writes later.
#[derive(Clone, Default)]
pub struct ClaimDeletions(Arc<Notify>);

impl StoreObserver for ClaimDeletions {
    fn applied(&self, batch: &AppliedBatch) {
        let events = batch.events.iter().flat_map(|revision| &revision.events);
        if events.filter_map(|event| event.kv.as_ref()).any(is_part_of_deletion)
            || batch.events.iter().any(|revision| revision.are_omitted())
        {
            self.0.notify_one();
        }
    }

    fn restored(&self, _revision: Revision) {
        self.0.notify_one();
    }
}

fn is_part_of_deletion(written: &KeyValue) -> bool {
    if written.key.starts_with(PersistentVolumeClaim::PREFIX.as_bytes()) {
        let claim = PersistentVolumeClaim::read(&written.value);
        return claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_some());
    }
    written.key.starts_with(PersistentVolume::PREFIX.as_bytes())
        && PersistentVolume::read(&written.value).is_some_and(|volume| volume.is_postponed())
}

/// A PersistentVolume's name, and the revision of its last change.
type VolumeVersion = (String, i64);

fn version_of(volume: &Volume) -> VolumeVersion {
    (volume.name.clone(), volume.object.mod_revision)
}

/// The task's state between two iterations.
struct Postponer {
    node: Node,
    boards: ReportRegistry,
    /// The time at which this server first saw each released volume, by the UID of its claim. A
    /// power cut or a wrong clock therefore does not use up the deadline.
    released_at: BTreeMap<String, Instant>,
    /// The step that was taken for each volume, until that volume changes.
    taken: BTreeMap<VolumeVersion, Step>,
    /// The running writes, which must not delay the next deletion. Each returns its volume if it
    /// has to be repeated.
    writes: JoinSet<Option<VolumeVersion>>,
}

/// Runs the task for as long as the node runs.
pub async fn run(node: Node, boards: ReportRegistry, deletions: ClaimDeletions) {
    let clock = Arc::clone(&node.env().clock);
    let mut postponer = Postponer {
        node,
        boards,
        released_at: BTreeMap::new(),
        taken: BTreeMap::new(),
        writes: JoinSet::new(),
    };

    loop {
        let interval = postponer.iterate().unwrap_or_else(|failure| {
            task_health::failed(failure);
            Some(INTERVAL_WHILE_USED)
        });

        let woken = task_health::idle(deletions.0.notified());
        let Some(interval) = interval else {
            woken.await;
            continue;
        };
        tokio::select! {
            () = woken => {}
            () = clock.sleep(Timings::of_process().pause(interval)) => {}
        }
    }
}

impl Postponer {
    /// Takes the steps that are due, and returns the time after which further ones may be.
    fn iterate(&mut self) -> Result<Option<Duration>> {
        while let Some(ended) = self.writes.try_join_next() {
            if let Ok(Some(unwritten)) = ended {
                self.taken.remove(&unwritten);
            }
        }
        let Some(state) = blocking(|| self.read_state())? else { return Ok(None) };
        let now = self.node.env().clock.now();
        let earlier_releases = std::mem::take(&mut self.released_at);
        let earlier_steps = std::mem::take(&mut self.taken);

        let mut intervals = Vec::new();
        for volume in state.volumes.values() {
            let released_at = earlier_releases.get(&volume.claim_uid).copied().unwrap_or(now);
            if volume.awaits_last_copy() {
                self.released_at.insert(volume.claim_uid.clone(), released_at);
            }

            let Some(step) = next_step(&state, volume, now - released_at) else { continue };
            if earlier_steps.get(&version_of(volume)) != Some(&step) {
                self.take(step, volume);
            }
            self.taken.insert(version_of(volume), step);
            intervals.extend(interval_after(step, volume));
        }
        Ok(intervals.into_iter().min())
    }

    /// Reads the local store, unless the cluster has never copied a volume.
    fn read_state(&self) -> Result<Option<VolumeClusterState>> {
        if record::get::<BackupPolicy>(&self.node).cannot("read the policy")?.value.is_none() {
            return Ok(None);
        }
        let view = self.node.store().read().cannot("read the datastore")?;
        let keys = read_keys(&view, BEFORE_ALL_WRITES)?;
        let now = unix(self.node.env().clock.wall());
        VolumeClusterState::new(&keys, &self.boards.all(), now).map(Some)
    }

    fn take(&mut self, step: Step, volume: &Volume) {
        let claim = &volume.claim;
        let message = match step {
            Step::Wait => return,
            Step::Forgo(obstacle) => return tracing::info!("{claim}: {obstacle}"),
            Step::End(ending) => format!("{claim}: {ending}"),
            Step::Postpone => format!(
                "{claim}: the claim was deleted, and its volume stays for a last copy, at most {} \
                 minutes after its pods",
                DEADLINE.as_secs() / 60
            ),
        };

        let Some(transaction) = step.transaction(volume) else { return };
        let node = self.node.clone();
        let version = version_of(volume);
        self.writes.spawn(async move {
            let Some(has_changed_volume) = write(&node, transaction).await else {
                return Some(version);
            };
            if has_changed_volume {
                tracing::info!("{message}");
            }
            None
        });
    }
}

const fn interval_after(step: Step, volume: &Volume) -> Option<Duration> {
    match step {
        Step::Forgo(_) => None,
        Step::Wait if !volume.awaits_last_copy() => Some(INTERVAL_WHILE_USED),
        Step::Wait | Step::Postpone | Step::End(_) => Some(INTERVAL),
    }
}

/// Returns whether the comparison of a transaction held, or `None` without a quorum or with an
/// alarm, which have their own conditions.
async fn write(node: &Node, transaction: TxnRequest) -> Option<bool> {
    let deadline = node.env().clock.now() + WRITE_TIMEOUT;
    match node.propose(Command::Txn(transaction), deadline).await.ok()?.reply {
        Ok(Reply::Txn(response)) => Some(response.succeeded),
        Ok(_) | Err(_) => None,
    }
}
