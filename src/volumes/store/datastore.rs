//! A store's client of the datastore. It keeps its connection and the decoded state between
//! requests, because every board's survey would otherwise fetch and decode all volumes.
//!
//! # Invariants
//!
//! - Each call of [`DatastoreClient::state`] makes a linearizable read, and fetches the reports.
//!   The kept state only saves the keys that this read shows to be unchanged.
//! - A connection or a state that was part of a failed call is not used again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::transport::Channel;

use crate::model::failure::{Context as _, Result};
use crate::model::routine_writes::{self, WriteEffect};
use crate::model::state::{self, KeysRead, VolumeClusterState};
use k3s_server_appliance::boards::record::{self, ClusterRecord, RevisedRecord};
use k3s_server_appliance::boards::{self, ReportedBoard};
use k3s_server_base::env::host;
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::Consistency::Linearizable;

/// The client, which all requests and tasks of a store share.
pub(super) struct DatastoreClient {
    target: ClientTarget,
    connection: Mutex<Option<Channel>>,
    /// The result of the last read. A read takes it out, so a concurrent one fetches all keys, and
    /// need not wait.
    known: Mutex<Option<KnownState>>,
}

/// A state with what it was built from.
struct KnownState {
    state: Arc<VolumeClusterState>,
    source: KeysSource,
    /// The revision of the latest write among its keys.
    revision: i64,
    reports: Vec<ReportedBoard>,
}

/// What two reads must have in common, so that the writes between them are their only difference.
/// A restore brings back keys with earlier revisions, but also changes the member and the term.
#[derive(PartialEq, Eq)]
struct KeysSource {
    cluster: u64,
    member: u64,
    term: u64,
    key_count: i64,
}

impl KeysSource {
    const fn of(read: &KeysRead) -> Self {
        Self {
            cluster: read.header.cluster_id,
            member: read.header.member_id,
            term: read.header.raft_term,
            key_count: read.count,
        }
    }
}

fn latest_revision(read: &KeysRead) -> i64 {
    read.written.iter().map(|stored| stored.mod_revision).max().unwrap_or(0)
}

impl KnownState {
    /// Builds the state from a read of all keys. It has no boards yet.
    fn new(all: &KeysRead) -> Result<Self> {
        Ok(Self {
            state: Arc::new(VolumeClusterState::new(&all.written, &[], 0)?),
            source: KeysSource::of(all),
            revision: latest_revision(all),
            reports: Vec::new(),
        })
    }

    /// Applies a read of the writes after [`Self::revision`]. Returns `None` if that is not enough.
    fn updated(mut self, changes: &KeysRead) -> Result<Option<Self>> {
        if KeysSource::of(changes) != self.source {
            return Ok(None);
        }
        let effect = routine_writes::apply(Arc::make_mut(&mut self.state), &changes.written)?;
        if effect == WriteEffect::NeedsRebuild {
            return Ok(None);
        }

        self.revision = self.revision.max(latest_revision(changes));
        Ok(Some(self))
    }

    /// Reads the current keys, of which `earlier` may already have most.
    async fn read(channel: &Channel, earlier: Option<Self>) -> Result<Self> {
        if let Some(earlier) = earlier {
            let changes = KeysRead::after(channel.clone(), Linearizable, earlier.revision).await?;
            if let Some(current) = earlier.updated(&changes)? {
                return Ok(current);
            }
        }
        Self::new(&KeysRead::after(channel.clone(), Linearizable, 0).await?)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl DatastoreClient {
    pub(super) fn new(target: ClientTarget) -> Self {
        Self { target, connection: Mutex::default(), known: Mutex::default() }
    }

    /// Reads the current state, which needs a quorum.
    pub(super) async fn state(&self) -> Result<Arc<VolumeClusterState>> {
        let channel = self.connect().await?;
        let earlier = lock(&self.known).take();
        let mut known = self.check(KnownState::read(&channel, earlier).await)?;

        let reports = boards::fetch_reports_on(channel, &known.reports).await;
        known.reports = self.check(reports.cannot("read the servers' reports"))?;
        Arc::make_mut(&mut known.state).refresh(&known.reports, unix(host::env().clock.wall()));

        let state = Arc::clone(&known.state);
        *lock(&self.known) = Some(known);
        Ok(state)
    }

    /// Reads a record from this server's own state, which needs no quorum and may be stale.
    pub(super) async fn local_record<R: ClusterRecord>(&self) -> Result<RevisedRecord<R>> {
        let found = record::get_local_on(self.connect().await?).await;
        self.check(found.cannot(format!("read {}{}", record::PREFIX, R::NAME)))
    }

    /// Runs a transaction, and returns whether its comparisons held.
    pub(super) async fn commit(&self, transaction: TxnRequest) -> Result<bool> {
        self.check(state::commit_on(self.connect().await?, transaction).await)
    }

    async fn connect(&self) -> Result<Channel> {
        if let Some(channel) = lock(&self.connection).clone() {
            return Ok(channel);
        }
        let channel = self.target.open().await.cannot("reach the datastore")?;
        *lock(&self.connection) = Some(channel.clone());
        Ok(channel)
    }

    /// Drops the connection after a failure. It would reconnect by itself, but with certificates
    /// that may have been replaced since.
    fn check<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|_| *lock(&self.connection) = None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::records::{RECORD_PREFIX, SURVEY_PREFIX};
    use k3s_server_base::proto::mvccpb::KeyValue;

    fn write(prefix: &str, value: &'static str, mod_revision: i64) -> KeyValue {
        let key = format!("{prefix}name").into();
        KeyValue { key, value: value.into(), mod_revision, ..KeyValue::default() }
    }

    /// Returns a read of a datastore that has two keys.
    fn read(written: Vec<KeyValue>) -> KeysRead {
        KeysRead { written, count: 2, ..KeysRead::default() }
    }

    fn known() -> KnownState {
        KnownState::new(&read(vec![write(SURVEY_PREFIX, "{}", 5), write(RECORD_PREFIX, "{}", 7)]))
            .unwrap()
    }

    #[test]
    fn survey_updates_the_kept_state_but_not_that_of_a_running_request() {
        let known = known();
        let in_use = Arc::clone(&known.state);

        let changes = read(vec![write(SURVEY_PREFIX, r#"{"time":60}"#, 9)]);
        let updated = known.updated(&changes).unwrap().unwrap();

        assert_eq!((updated.revision, updated.state.surveys["name"].time), (9, 60));
        assert_eq!(in_use.surveys["name"].time, 0);
    }

    #[test]
    fn other_write_a_deletion_and_a_restore_each_need_all_keys() {
        assert_eq!(known().updated(&read(Vec::new())).unwrap().unwrap().revision, 7);

        let events: [fn(&mut KeysRead); 4] = [
            |read| read.written.push(write(RECORD_PREFIX, "{}", 8)),
            |read| read.count -= 1,
            |read| read.header.member_id += 1,
            |read| read.header.raft_term += 1,
        ];
        for event in events {
            let mut changes = read(Vec::new());
            event(&mut changes);
            assert!(known().updated(&changes).unwrap().is_none());
        }
    }
}
