//! The feature process's task that postpones the deletion of volumes, and ends that.
//!
//! It runs on every server, so it needs no handover. The first write wins, and the others fail
//! their comparison. While no claim is being deleted, the task reads nothing but its watch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::{DEADLINE, Step, next_step};
use crate::daemon::monitor::reading::BoundedState;
use crate::model::failure::{Context as _, Result};
use crate::model::records::BackupPolicy;
use crate::model::state::{Volume, VolumeClusterState};
use k3s_server_appliance::boards::record;
use k3s_server_appliance::feature_client::{FeatureClient, KeyWatch};
use k3s_server_base::env::{Clock, host};
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::etcdserverpb::{TxnRequest, WatchResponse};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim};

/// The time between two looks while a last copy or a write is due, and while a pod still uses a
/// deleted claim.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_WHILE_USED: Duration = Duration::from_secs(30);

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Wakes the task in the moment in which a claim is deleted. Without a pod, Kubernetes releases the
/// volume two writes later.
#[derive(Default)]
struct ClaimDeletions(Option<KeyWatch>);

impl ClaimDeletions {
    /// Starts the watch unless it runs. Its first response wakes the task, which then reads what
    /// has happened before.
    async fn open(&mut self, client: &FeatureClient) -> Result<()> {
        if self.0.is_none() {
            let prefixes = [PersistentVolumeClaim::PREFIX, PersistentVolume::PREFIX];
            let watch = KeyWatch::of_prefixes(client.target(), &prefixes).await;
            self.0 = Some(watch.cannot("watch the claims")?);
        }
        Ok(())
    }

    /// Waits until a deletion has made a step, or the watch has ended.
    async fn wait(&mut self) {
        let Some(watch) = &mut self.0 else { return std::future::pending().await };
        let mut response = watch.next().await;
        let mut is_due = false;

        while let Some(received) = response.filter(|received| !received.canceled) {
            is_due |= may_need_step(&received);
            response = match watch.poll() {
                Poll::Ready(next) => next,
                Poll::Pending if is_due => return,
                Poll::Pending => watch.next().await,
            };
        }
        self.0 = None;
    }
}

fn may_need_step(response: &WatchResponse) -> bool {
    let mut written = response.events.iter().filter_map(|event| event.kv.as_ref());
    response.created || written.any(is_part_of_deletion)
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
    client: FeatureClient,
    clock: Arc<dyn Clock>,
    /// The time at which this server first saw each released volume, by the UID of its claim. A
    /// power cut or a wrong clock therefore does not use up the deadline.
    released_at: BTreeMap<String, Instant>,
    /// The step that was taken for each volume, until that volume changes.
    taken: BTreeMap<VolumeVersion, Step>,
    /// The running writes, which must not delay the next deletion. Each returns its volume if it
    /// has to be repeated.
    writes: JoinSet<Option<VolumeVersion>>,
}

/// Runs the task for as long as the process runs. It blocks its thread.
pub async fn run(client: FeatureClient) {
    let clock = host::env().clock;
    let mut deletions = ClaimDeletions::default();
    let mut postponer = Postponer {
        client,
        clock: Arc::clone(&clock),
        released_at: BTreeMap::new(),
        taken: BTreeMap::new(),
        writes: JoinSet::new(),
    };

    loop {
        let opened = deletions.open(&postponer.client).await;
        let iterated = postponer.iterate().await;
        let interval = opened.and(iterated).unwrap_or_else(|failure| {
            task_health::failed(failure);
            Some(INTERVAL)
        });

        let woken = task_health::idle(deletions.wait());
        match interval {
            None => woken.await,
            Some(interval) => tokio::select! {
                () = woken => {}
                () = clock.sleep(Timings::of_process().pause(interval)) => {}
            },
        }
        // A server that ends each watch at once must not be asked again without a pause.
        if deletions.0.is_none() {
            clock.sleep(Timings::of_process().pause(INTERVAL)).await;
        }
    }
}

impl Postponer {
    /// Takes the steps that are due, and returns the time after which further ones may be.
    async fn iterate(&mut self) -> Result<Option<Duration>> {
        while let Some(ended) = self.writes.try_join_next() {
            if let Ok(Some(unwritten)) = ended {
                self.taken.remove(&unwritten);
            }
        }
        let Some(state) = self.read_state().await? else { return Ok(None) };
        let now = self.clock.now();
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

    /// Reads the state, unless the cluster has never copied a volume. The monitor names the objects
    /// that are left out.
    async fn read_state(&self) -> Result<Option<VolumeClusterState>> {
        let policy = record::get_in::<BackupPolicy>(&self.client.view());
        if policy.cannot("read the policy")?.value.is_none() {
            return Ok(None);
        }

        let reports = self.client.reports().await.cannot("read the servers' reports")?;
        let read = BoundedState::read(&self.client.view(), &reports, unix(self.clock.wall()))?;
        Ok(Some(read.state))
    }

    fn take(&mut self, step: Step, volume: &Volume) {
        let claim = &volume.claim;
        let message = match step {
            Step::Wait => return,
            Step::Skip(obstacle) => return tracing::info!("{claim}: {obstacle}"),
            Step::End(ending) => format!("{claim}: {ending}"),
            Step::Postpone => format!(
                "{claim}: the claim was deleted, and its volume stays for a last copy, at most {} \
                 minutes after its pods",
                DEADLINE.as_secs() / 60
            ),
        };

        let Some(transaction) = step.transaction(volume) else { return };
        let client = self.client.clone();
        let version = version_of(volume);
        self.writes.spawn(async move {
            let Some(has_changed_volume) = write(&client, transaction).await else {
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
        Step::Skip(_) => None,
        Step::Wait if !volume.awaits_last_copy() => Some(INTERVAL_WHILE_USED),
        Step::Wait | Step::Postpone | Step::End(_) => Some(INTERVAL),
    }
}

/// Returns whether the comparison of a transaction held, or `None` without a quorum or with an
/// alarm, which have their own conditions.
async fn write(client: &FeatureClient, transaction: TxnRequest) -> Option<bool> {
    tokio::time::timeout(WRITE_TIMEOUT, client.commit(transaction)).await.ok()?.ok()
}
