//! The only access that a task of the feature process has to its server.
//!
//! Such a task is an ordinary client of etcd's API, so the limits of any client apply to its reads,
//! its [`KeyWatch`] and its writes. Its report sections go to the daemon as [`FeatureMessage`]s.

mod key_watch;
mod messages;

use std::any::Any;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::runtime::Handle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::boards::{self, ReportSection, ReportedBoard};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use k3s_server_base::proto::etcdserverpb::{
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest,
};
use k3s_server_base::task_health::{self, TaskFailure, TaskFault};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects;
use k3s_server_k3s::objects::view::{DatastoreView, RESPONSE_BYTES_MAX, RangeSource, ReadError};

pub use key_watch::KeyWatch;
pub use messages::{FeatureMessage, Leadership, MESSAGE_BYTES_MAX};

/// The error with which etcd's API refuses a compacted revision. Only its text distinguishes it
/// from a response that is too large.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// The limit for a section's JSON. A message has that text as a string, which at most doubles it.
const SECTION_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2 - 1_024;

/// A handle to the local server. Clones share their state.
#[derive(Clone)]
pub struct FeatureClient(Arc<Shared>);

struct Shared {
    target: ClientTarget,
    /// The connection for reads and writes, unless its last request has failed.
    channel: Mutex<Option<Channel>>,
    leadership: Mutex<Leadership>,
    reports: Mutex<Vec<ReportedBoard>>,
    published: Mutex<BTreeMap<&'static str, Box<dyn Any + Send>>>,
    /// The sections that were too large to publish, each with its size.
    oversized: Mutex<BTreeMap<&'static str, usize>>,
    daemon: Mutex<Box<dyn Write + Send>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FeatureClient {
    /// Creates a client that connects when it is first used. Its messages go to `daemon`.
    pub fn new(target: ClientTarget, daemon: Box<dyn Write + Send>) -> Self {
        Self(Arc::new(Shared {
            target,
            channel: Mutex::default(),
            leadership: Mutex::default(),
            reports: Mutex::default(),
            published: Mutex::default(),
            oversized: Mutex::default(),
            daemon: Mutex::new(daemon),
        }))
    }

    pub fn target(&self) -> &ClientTarget {
        &self.0.target
    }

    /// Returns what the daemon has last said of the leader.
    pub fn leadership(&self) -> Leadership {
        *lock(&self.0.leadership)
    }

    pub fn set_leadership(&self, leadership: Leadership) {
        *lock(&self.0.leadership) = leadership;
    }

    async fn channel(&self) -> Result<Channel, Status> {
        if let Some(channel) = lock(&self.0.channel).clone() {
            return Ok(channel);
        }
        let opened = self.0.target.open().await;
        let channel = opened.map_err(|error| Status::unavailable(error.to_string()))?;
        *lock(&self.0.channel) = Some(channel.clone());
        Ok(channel)
    }

    /// Converts the error of a read. The next request connects again, with the current
    /// certificates.
    fn failed(&self, cause: impl ToString) -> ReadError {
        *lock(&self.0.channel) = None;
        ReadError::Failed(cause.to_string())
    }

    /// Returns a view of the local server's current content.
    pub fn view(&self) -> DatastoreView<'_> {
        DatastoreView::new(self)
    }

    /// Returns every member with its report.
    pub async fn reports(&self) -> Result<Vec<ReportedBoard>, ReadError> {
        let channel = self.channel().await.map_err(|status| self.failed(status.message()))?;
        let earlier = lock(&self.0.reports).clone();
        let fetched = boards::fetch_reports_on(channel, &earlier).await;

        let reports = fetched.map_err(|error| self.failed(error))?;
        lock(&self.0.reports).clone_from(&reports);
        Ok(reports)
    }

    /// Returns the size and the alarms of the datastore.
    pub async fn status(&self) -> Result<StatusResponse, ReadError> {
        let call = async {
            MaintenanceClient::new(self.channel().await?).status(StatusRequest::default()).await
        };
        Ok(call.await.map_err(|status| self.failed(status.message()))?.into_inner())
    }

    /// Runs a transaction, and returns whether its comparisons held.
    pub async fn commit(&self, mut transaction: TxnRequest) -> Result<bool, Status> {
        if task_health::has_planted_fault("oversize") {
            transaction.compare.push(objects::absent(vec![b'x'; 1_600_000].into()));
        }
        Ok(KvClient::new(self.channel().await?).txn(transaction).await?.into_inner().succeeded)
    }

    /// Sets a section of the server's report.
    pub fn publish<S: ReportSection>(&self, section: &S) {
        if self.published::<S>().as_ref() == Some(section) {
            return;
        }

        let json = serde_json::to_string(section).unwrap_or_default();
        if json.len() > SECTION_BYTES_MAX {
            self.withdraw::<S>();
            lock(&self.0.oversized).insert(S::NAME, json.len());
            return;
        }
        lock(&self.0.oversized).remove(S::NAME);
        lock(&self.0.published).insert(S::NAME, Box::new(section.clone()));
        self.send(&FeatureMessage::Section { name: S::NAME.to_owned(), json });
    }

    /// Removes a section from the server's report.
    pub fn withdraw<S: ReportSection>(&self) {
        lock(&self.0.oversized).remove(S::NAME);
        if lock(&self.0.published).remove(S::NAME).is_some() {
            let json = serde_json::Value::Null.to_string();
            self.send(&FeatureMessage::Section { name: S::NAME.to_owned(), json });
        }
    }

    /// Returns a failure for each section that is missing because of its size.
    pub fn failures(&self) -> Vec<TaskFailure> {
        let failure = |(section, &bytes)| TaskFailure {
            name: format!("report on {section}"),
            fault: TaskFault::ReportTooLarge { bytes, limit: SECTION_BYTES_MAX },
        };
        lock(&self.0.oversized).iter().map(failure).collect()
    }

    /// Returns the section that this process has published last.
    pub fn published<S: ReportSection>(&self) -> Option<S> {
        lock(&self.0.published).get(S::NAME)?.downcast_ref().cloned()
    }

    /// Sends a message to the daemon. If that has ended, this process is about to end too.
    pub fn send(&self, message: &FeatureMessage) {
        let line = serde_json::to_string(message).unwrap_or_default() + "\n";
        drop(lock(&self.0.daemon).write_all(line.as_bytes()));
    }
}

impl RangeSource for FeatureClient {
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, ReadError> {
        let call = async {
            let client = KvClient::new(self.channel().await?);
            client.max_decoding_message_size(RESPONSE_BYTES_MAX).range(request).await
        };
        match blocking(|| Handle::current().block_on(call)) {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.message() == COMPACTED => Err(ReadError::Compacted),
            Err(status) if status.code() == Code::OutOfRange => Err(ReadError::TooLarge),
            Err(status) => Err(self.failed(status.message())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::boards::volume_jobs::VolumeJobs;
    use k3s_server_cluster::pki::ClientPaths;

    #[test]
    fn oversized_section_replaces_its_earlier_value_by_a_failure_until_it_fits_again() {
        let unused = PathBuf::new;
        let files = ClientPaths { authority: unused(), certificate: unused(), key: unused() };
        let target = ClientTarget { endpoints: Vec::new(), files };
        let client = FeatureClient::new(target, Box::new(std::io::sink()));
        let small = VolumeJobs::default();
        let large = VolumeJobs { bucket: Some("x".repeat(SECTION_BYTES_MAX)), ..small.clone() };

        client.publish(&small);
        client.publish(&large);
        assert_eq!(client.published::<VolumeJobs>(), None);
        assert_eq!(client.failures()[0].name, "report on volume-jobs");

        client.publish(&small);
        assert_eq!(client.published(), Some(small));
        assert_eq!(client.failures(), []);
    }
}
