//! The feature process's task that records deleted objects, and erases old records.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tonic::Code;

use super::assignment::{self, Now};
use super::steps::{self, Recorder, ServerState, Step};
use k3s_server_appliance::boards::record;
use k3s_server_appliance::feature_client::{FeatureClient, KeyWatch, Leadership};
use k3s_server_base::env::{Clock, host};
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::etcdserverpb::watch_create_request::FilterType;
use k3s_server_base::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::objects::view::ReadError;

pub use super::write_limit::WriteLimit;

/// The time for which deletions are collected before they are recorded together.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time for which Kubernetes keeps the history at least.
const HISTORY_MIN: Duration = Duration::from_mins(5);

/// Whether an iteration has left work that the next one can do at once.
#[derive(PartialEq, Eq)]
enum Work {
    Waits,
    Remains,
}

struct RecorderTask {
    client: FeatureClient,
    clock: Arc<dyn Clock>,
    quota_bytes: Option<u64>,
    recorder: Recorder,
    deletions: Option<KeyWatch>,
    /// The oldest revision whose deletions the history still has, as far as this task knows.
    oldest_revision: i64,
    /// Whether deletions may have waited in the history for long, because the backlog was full or
    /// no recorder ran.
    has_lagged: bool,
}

/// Runs the task for as long as the process runs. It blocks its thread. `stopped_for` is the time
/// for which this server's recorder has not worked before.
pub async fn run(
    client: FeatureClient,
    quota_bytes: Option<u64>,
    write_limit: WriteLimit,
    stopped_for: Duration,
) {
    let clock = host::env().clock;
    let recorder = Recorder::new(assignment::limit(quota_bytes), write_limit, clock.now());
    let mut task = RecorderTask {
        client,
        clock,
        quota_bytes,
        recorder,
        deletions: None,
        oldest_revision: 0,
        has_lagged: stopped_for >= HISTORY_MIN,
    };

    loop {
        let work = task.iterate().await.unwrap_or_else(|error| {
            task_health::failed(error);
            Work::Waits
        });
        if work == Work::Remains {
            task_health::idle(tokio::task::yield_now()).await;
        } else {
            task_health::idle(task.wait()).await;
        }
    }
}

impl RecorderTask {
    /// Waits until a deletion has arrived or records may have expired, and then for further
    /// deletions.
    async fn wait(&mut self) {
        while self.recorder.backlog.is_empty()
            && let Some(watch) = &mut self.deletions
        {
            let until_expiry =
                self.recorder.next_expiry().saturating_duration_since(self.clock.now());
            tokio::select! {
                response = watch.next() => self.receive(response),
                () = self.clock.sleep(until_expiry) => break,
            }
        }
        self.clock.sleep(Timings::of_process().pause(INTERVAL)).await;
    }

    async fn iterate(&mut self) -> Result<Work, ReadError> {
        if self.deletions.is_none() {
            self.watch_deletions().await?;
        }
        self.receive_waiting_deletions();

        // Without a leader a write would only wait, and nothing compacts the history.
        if self.client.leadership() == Leadership::NoLeader {
            return Ok(Work::Waits);
        }

        let server = self.server_state().await?;
        let transaction = match self.recorder.next_step(&self.client.view(), &server)? {
            Step::Rest => return Ok(Work::Waits),
            Step::ReadOn => return Ok(Work::Remains),
            Step::Write(transaction) => transaction,
        };

        match self.client.commit(transaction).await {
            Ok(true) => {
                self.recorder.written();
                return Ok(Work::Remains);
            }
            // Another server has written first.
            Ok(false) => {}
            Err(status) => {
                // A busy server or a full quota may take the same write later.
                if !record::may_have_happened(&status) && status.code() != Code::ResourceExhausted {
                    self.recorder.refused();
                }
                task_health::failed(format!("cannot write a record: {}", status.message()));
            }
        }
        Ok(Work::Waits)
    }

    async fn watch_deletions(&mut self) -> Result<(), ReadError> {
        let (cursor, _) = steps::stored_cursor(&self.client.view())?;
        let all_deletions = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: self.recorder.backlog.restart(cursor).max(self.oldest_revision),
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        };
        self.deletions = Some(KeyWatch::open(self.client.target(), vec![all_deletions]).await?);
        Ok(())
    }

    fn receive_waiting_deletions(&mut self) {
        while let Some(watch) = &mut self.deletions {
            if self.recorder.backlog.is_full() {
                self.has_lagged = true;
                return;
            }
            let Poll::Ready(response) = watch.poll() else { return };
            self.receive(response);
        }
    }

    /// Takes a response of the watch, or with `None` its end.
    fn receive(&mut self, response: Option<WatchResponse>) {
        let Some(response) = response else {
            self.deletions = None;
            return;
        };

        for deleted in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            self.recorder.backlog.add(deleted.mod_revision, &deleted.key);
        }
        if !response.fragment && !response.events.is_empty() {
            self.recorder.backlog.end_revision();
        }
        if response.canceled {
            self.deletions = None;
            self.oldest_revision = self.oldest_revision.max(response.compact_revision + 1);
            // A new watch usually begins below a compaction, because the cursor rarely moves.
            if std::mem::take(&mut self.has_lagged) {
                self.recorder.note_gap();
            }
        }
    }

    async fn server_state(&self) -> Result<ServerState, ReadError> {
        let status = self.client.status().await?;
        let in_use = status.db_size_in_use.cast_unsigned();
        Ok(ServerState {
            instant: self.clock.now(),
            now: Now {
                seconds: unix(self.clock.wall()),
                is_synchronized: self.clock.is_synchronized() == Some(true),
            },
            is_leader: self.client.leadership() == Leadership::ThisServer,
            is_full: self.quota_bytes.is_some_and(|quota| in_use >= quota - quota / 32),
            has_alarm: !status.errors.is_empty(),
        })
    }
}
