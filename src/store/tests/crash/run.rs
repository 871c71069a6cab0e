//! A harness that runs a log on a fault-injecting disk, and keeps its model up to date.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k3s_server_base::testkit::{self, FaultDisk, ManualClock};
use k3s_server_base::types::{ClusterId, LogIndex, NodeId};
use k3s_server_store::wal::{
    LogEntry, LogIdentity, LogRecord, Recovery, Urgency, Wal, WalOpenError, WalOptions,
};

use crate::model::Model;

pub(crate) const DIR: &str = "/data/wal";

/// The size of the largest payload that fits into a slot in these tests.
pub(crate) const PAYLOAD_MAX: u64 = 48 * 1024;

pub(crate) const IDENTITY: LogIdentity =
    LogIdentity { cluster: ClusterId::new(0xc1), node: NodeId::new(0x0de) };

pub(crate) fn options() -> WalOptions {
    WalOptions {
        linger: Duration::from_millis(1),
        segment_bytes: 64 * 1024,
        slots_min: 2,
        slots_max: 4,
        cache_bytes: 2000,
        fill_pause: Duration::ZERO,
        ..WalOptions::default()
    }
}

pub(crate) fn disk() -> FaultDisk {
    FaultDisk::with_dir(Path::new("/data"))
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// A running log, with the history of its appends and the number of acknowledged ones.
pub(crate) struct Run {
    pub(crate) wal: Wal,
    pub(crate) recovery: Recovery,
    writer: tokio::task::JoinHandle<()>,
    /// The model after each append. The first element is the model before any append.
    pub(crate) history: Vec<Model>,
    acknowledged: Arc<AtomicUsize>,
    order: Arc<Mutex<Vec<usize>>>,
}

/// The history of a log that has crashed, and the number of its acknowledged appends.
pub(crate) struct Crashed {
    pub(crate) history: Vec<Model>,
    pub(crate) acknowledged: usize,
}

impl Run {
    pub(crate) async fn open(disk: &FaultDisk, seed: u64) -> Result<Self, WalOpenError> {
        let env = testkit::env(disk, &ManualClock::new(), seed);
        let (wal, recovery, writer) = Wal::open(&env, Path::new(DIR), IDENTITY, options()).await?;
        let history = vec![read(&wal)];
        Ok(Self {
            wal,
            recovery,
            writer: tokio::spawn(writer.run()),
            history,
            acknowledged: Arc::default(),
            order: Arc::default(),
        })
    }

    pub(crate) fn model(&self) -> &Model {
        self.history.last().unwrap()
    }

    pub(crate) fn append(&mut self, records: Vec<LogRecord>) {
        let mut model = self.model().clone();
        for record in &records {
            model.apply(record);
        }
        let number = self.history.len();
        let (acknowledged, order) = (Arc::clone(&self.acknowledged), Arc::clone(&self.order));
        let done = move |result: Result<_, _>| {
            order.lock().unwrap().push(number);
            if result.is_ok() {
                acknowledged.store(number, Ordering::Relaxed);
            }
        };
        self.wal.append(records, Urgency::Urgent, done).unwrap();
        self.history.push(model);
        if self.wal.failed().is_none() {
            assert_eq!(
                self.wal.hard_state(),
                self.model().state,
                "the appended state is not visible immediately"
            );
        }
    }

    pub(crate) async fn flush(&self) -> bool {
        self.wal.flush().await.is_ok()
    }

    /// Runs each append of the script with its own fsync, and stops at the first failure.
    pub(crate) async fn follow(&mut self, script: &[Vec<LogRecord>]) {
        for records in script {
            self.append(records.clone());
            if !self.flush().await {
                return;
            }
        }
    }

    pub(crate) async fn close(self) {
        self.wal.close().await.unwrap();
        self.writer.await.unwrap();
    }

    /// Aborts the writer as a crash would, and checks that all callbacks were called in order.
    pub(crate) async fn crash(self) -> Crashed {
        self.writer.abort();
        self.writer.await.ok();
        let order = self.order.lock().unwrap();
        assert!(order.is_sorted(), "the callbacks ran out of order: {order:?}");
        assert_eq!(order.len(), self.history.len() - 1, "not every callback was called");
        let acknowledged = self.acknowledged.load(Ordering::Relaxed);
        Crashed { history: self.history, acknowledged }
    }
}

/// Reads the whole log in small batches, and returns it as a model.
pub(crate) fn read(wal: &Wal) -> Model {
    let mut model = Model { state: wal.hard_state(), ..Model::default() };
    let mut next = LogIndex::new(0);
    loop {
        let entries = wal.entries(next..LogIndex::new(u64::MAX), 5000).unwrap();
        let Some(last) = entries.last() else { return model };
        next = last.id.index.next();
        insert(&mut model, entries);
    }
}

fn insert(model: &mut Model, entries: Vec<LogEntry>) {
    for entry in entries {
        model.entries.insert(entry.id.index.get(), entry);
    }
}

impl Crashed {
    /// Opens the log on `disk`, checks that it matches an allowed state of the history, and returns
    /// its contents.
    pub(crate) async fn check(&self, disk: &FaultDisk, seed: u64, label: &str) -> Model {
        let run = match Run::open(disk, seed).await {
            Ok(run) => run,
            Err(error) => panic!("{label}: cannot open the log: {error}"),
        };
        let found = run.model().clone();
        self.check_model(&found, label);
        run.crash().await;
        found
    }

    /// Asserts that `found` contains all acknowledged appends and matches the history. Returns the
    /// smallest matching number of appends.
    pub(crate) fn check_model(&self, found: &Model, label: &str) -> usize {
        let possible = &self.history[self.acknowledged..];
        match possible.iter().position(|model| model == found) {
            Some(position) => self.acknowledged + position,
            None => panic!(
                "{label}: {} of {} appends were acknowledged, found {:?} with entries {:?}, \
                 expected one of {:?}",
                self.acknowledged,
                self.history.len() - 1,
                found.state,
                found.entries.keys(),
                possible
                    .iter()
                    .map(|m| (m.state, m.entries.keys().collect::<Vec<_>>()))
                    .collect::<Vec<_>>(),
            ),
        }
    }
}

/// Checks that the log accepts an entry, and still has it after a clean shutdown.
pub(crate) async fn check_usable(disk: &FaultDisk, seed: u64, label: &str) {
    let mut run = Run::open(disk, seed).await.unwrap();
    let records = vec![crate::model::entry(9, run.model().next_index(), "after the crash")];
    run.append(records);
    assert!(run.flush().await, "{label}: cannot write after recovery");
    let expected = run.model().clone();
    run.close().await;
    let run = Run::open(disk, seed + 1).await.unwrap();
    assert!(run.recovery.clean, "{label}: the clean shutdown was not recognized");
    assert_eq!(*run.model(), expected, "{label}");
    run.close().await;
}
