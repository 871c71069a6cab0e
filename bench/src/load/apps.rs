//! Simulates what add-ons, GitOps and a CronJob write in addition to an idle cluster.
//!
//! The intervals are the programs' defaults. The numbers and sizes of the objects, and the writes
//! of one reconciliation or Job, are estimates.

use std::time::{Duration, Instant};

use etcd_client::Client;
use tokio::task::JoinSet;

use super::kubernetes::{EVENT_BYTES, EVENT_TTL_SECONDS, Object, renew};
use super::{Random, Recorder};

/// Controllers that each renew the Lease of their leader election.
struct Controllers {
    name: &'static str,
    count: usize,
    retry_seconds: f64,
}

const CONTROLLERS: [Controllers; 2] = [
    Controllers { name: "flux", count: 4, retry_seconds: 5.0 },
    // An operator that sets no period has that of Kubernetes' own controllers.
    Controllers { name: "operator", count: 8, retry_seconds: 2.0 },
];

const KUSTOMIZATIONS: u32 = 40;
/// The interval of the Kustomization that `flux bootstrap` writes.
const RECONCILE_INTERVAL: Duration = Duration::from_mins(10);
const STATUS_UPDATES_PER_RECONCILIATION: usize = 3;

/// The shortest schedule that a CronJob can have.
const JOB_INTERVAL: Duration = Duration::from_mins(1);
const STATUS_UPDATES_PER_JOB: usize = 6;

/// The time between two status updates, which is too long for them to share an fsync.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the clients, which run until the recorder stops them.
pub fn spawn(connections: &[Client], recorder: &Recorder) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let mut random = Random::new(5);

    for Controllers { name, count, retry_seconds } in CONTROLLERS {
        for (number, client) in connections.iter().cycle().take(count).enumerate() {
            let lease = Object::new(format!("/registry/leases/{name}/{number}"), 480);
            let phase = random.fraction();
            tasks.spawn(renew(client.clone(), recorder.clone(), lease, retry_seconds, phase));
        }
    }

    tasks.spawn(Writer::new(&connections[0], recorder, random.next()).reconcile());
    tasks.spawn(Writer::new(&connections[0], recorder, random.next()).run_jobs());
    tasks
}

/// A controller that updates objects and records events.
struct Writer {
    client: Client,
    recorder: Recorder,
    random: Random,
    event_lease: i64,
}

impl Writer {
    fn new(client: &Client, recorder: &Recorder, seed: u64) -> Self {
        Self {
            client: client.clone(),
            recorder: recorder.clone(),
            random: Random::new(seed),
            event_lease: 0,
        }
    }

    /// Reconciles the Kustomizations, spread evenly over their interval.
    async fn reconcile(mut self) {
        let keys = (0..KUSTOMIZATIONS).map(|number| format!("/registry/kustomizations/{number}"));
        let mut objects: Vec<_> = keys.map(|key| Object::new(key, 4_000)).collect();

        let mut due = Instant::now();
        loop {
            self.grant_event_lease().await;
            for object in &mut objects {
                if !self.recorder.pause_until(due).await {
                    return;
                }
                due += RECONCILE_INTERVAL / KUSTOMIZATIONS;

                for _ in 0..STATUS_UPDATES_PER_RECONCILIATION {
                    self.update(object).await;
                }
                self.record_event().await;
            }
        }
    }

    /// Runs one Job with one pod in each interval, and deletes both.
    async fn run_jobs(mut self) {
        let mut due = Instant::now();
        while self.recorder.pause_until(due).await {
            due += JOB_INTERVAL;
            self.grant_event_lease().await;

            let name = self.random.next();
            let mut job = Object::new(format!("/registry/jobs/cron/{name:x}"), 2_000);
            let mut pod = Object::new(format!("/registry/pods/cron/{name:x}"), 4_000);
            for _ in 0..STATUS_UPDATES_PER_JOB {
                self.update(&mut job).await;
                self.update(&mut pod).await;
                self.record_event().await;
            }

            for object in [job, pod] {
                if let Err(error) = self.client.delete(object.key, None).await {
                    self.recorder.failed(&error);
                }
            }
        }
    }

    async fn update(&mut self, object: &mut Object) {
        let mut client = self.client.kv_client();
        object.update(&mut client, &self.recorder, "status", &mut self.random, 0).await;
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }

    async fn grant_event_lease(&mut self) {
        match self.client.lease_grant(EVENT_TTL_SECONDS, None).await {
            Ok(lease) => self.event_lease = lease.id(),
            Err(error) => self.recorder.failed(&error),
        }
    }

    async fn record_event(&mut self) {
        let key = format!("/registry/events/apps/event.{:016x}", self.random.next());
        let mut event = Object::new(key, EVENT_BYTES);
        let mut client = self.client.kv_client();
        event
            .update(&mut client, &self.recorder, "event", &mut self.random, self.event_lease)
            .await;
    }
}
