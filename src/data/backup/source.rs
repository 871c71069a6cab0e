//! Serializes a consistent view of the store as an etcd database file, for backups and `etcdctl
//! snapshot save`.

use std::io;
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use prost::Message;
use tokio::sync::watch;

use crate::etcd_file::bolt::WriteError;
use crate::etcd_file::buckets::{EtcdFile, RevisionRow, RevisionSource};
use crate::etcd_file::label::BackupStamp;
use crate::etcd_file::origin::{self, BackupOrigin};
use crate::recovery::instance_end::stopped;
use k3s_server_api::etcd::{self, BackupSource, BackupStream};
use k3s_server_base::panics;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::{ClusterId, LogId, Revision};
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::token::rotation::{self, Current};
use k3s_server_cluster::token::{Password, sealed};
use k3s_server_raft::{Member, Node};
use k3s_server_store::mvcc::{ReadTxn, RevisionPosition, StoreError};

/// A point-in-time view of the store, with the other data that an etcd file needs.
struct StoreSnapshot {
    view: ReadTxn,
    applied: LogId,
    members: Arc<[Member]>,
    /// The rows that identify this cluster in the file.
    origin: Vec<origin::OriginRow>,
    /// The shutdown signal. The backup must end then, because the store cannot close while a view
    /// is open.
    stopping: watch::Receiver<bool>,
}

/// The content of a backup file.
pub(super) struct LabelledStream {
    pub(super) stream: BackupStream,
    /// The password that encrypts the CA in the stream. It also encrypts the file, so that one
    /// token restores a backup that was made during a rotation.
    pub(super) password: Password,
}

/// A shared handle that produces backups of a node's store.
#[derive(Clone)]
pub struct BackupProducer(Arc<Inner>);

struct Inner {
    node: Node,
    pki: Pki,
    password: Current,
    stopping: watch::Receiver<bool>,
    /// The cached CA, encrypted with the token. Encrypting it takes a second.
    authority: Mutex<Option<(Password, Option<Vec<u8>>)>>,
}

impl RevisionSource for StoreSnapshot {
    fn walk(
        &self,
        visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        self.check_running()?;

        let mut last_revision = 0;
        let mut sub = 0;
        let mut result = Ok(());
        // One revision may have more changes than fit into memory.
        let walked = self.view.changes(RevisionPosition::default(), &mut |change| {
            // etcd numbers the changes within one revision from 0.
            sub = if change.at.main == last_revision { sub + 1 } else { 0 };
            last_revision = change.at.main;

            let tombstone = change.kind() == EventType::Delete;
            let mut kv = change.event().kv.unwrap_or_default();
            if tombstone {
                // etcd stores only the key for a deletion.
                kv = KeyValue { key: kv.key, ..KeyValue::default() };
            }

            let main = Revision::new(change.at.main);
            let row = RevisionRow { main, sub, tombstone, key_value: &kv.encode_to_vec() };
            result = self.check_running().and_then(|()| visit(row));
            Ok(if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        });
        walked.map_err(io_error).and(result)
    }
}

fn stopping_error() -> io::Error {
    io::Error::other("the server is stopping")
}

fn io_error(error: StoreError) -> WriteError {
    WriteError::Io(io::Error::other(error))
}

impl StoreSnapshot {
    /// Returns the snapshot of `view`, with the CA encrypted by `password`.
    fn of(
        source: &Inner,
        view: ReadTxn,
        password: Password,
        stamp: Option<&BackupStamp>,
    ) -> Result<Self, StoreError> {
        let node = &source.node;
        let applied = view.applied().unwrap_or_default();
        let cluster = node.status().cluster;
        let origin = BackupOrigin {
            cluster,
            authority: source.authority(cluster, password),
            records: view.all_records()?,
        };
        let members = node.status().members;
        let stopping = source.stopping.clone();
        let origin = origin.rows().into_iter().chain(stamp.into_iter().flat_map(BackupStamp::rows));
        Ok(Self { view, applied, members, origin: origin.collect(), stopping })
    }

    fn check_running(&self) -> Result<(), WriteError> {
        if *self.stopping.borrow() { Err(WriteError::Io(stopping_error())) } else { Ok(()) }
    }

    fn with_file<T>(
        &self,
        act: impl FnOnce(&EtcdFile<'_>) -> Result<T, WriteError>,
    ) -> Result<T, WriteError> {
        let leases = self.view.leases().map_err(io_error)?;
        let alarms = self.view.alarms().map_err(io_error)?;
        act(&EtcdFile {
            revisions: self,
            compacted: self.view.compacted(),
            applied: self.applied.index,
            term: self.applied.term,
            leases: &leases,
            alarms: &alarms,
            members: &self.members,
            version: etcd::CLUSTER_VERSION,
            origin: &self.origin,
        })
    }

    /// Computes the file's size, and then streams it from a separate thread. The whole file is
    /// never held in memory or written to this node's card.
    fn stream(self) -> io::Result<BackupStream> {
        let plan = self.with_file(|file| file.plan()).map_err(io::Error::other)?;
        let bytes = plan.bytes();
        let (reader, mut writer) = io::pipe()?;
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let write = || self.with_file(|file| file.write(&plan, &mut writer));
            if let Ok(Err(error)) = panics::catch(AssertUnwindSafe(write)) {
                // The reader sees a truncated stream and reports that to the client, if it is still
                // there.
                tracing::debug!(%error, "backup ended early");
            }
        })?;
        Ok(BackupStream { bytes, reader: Box::new(reader) })
    }
}

/// Writes the state of a stopped node as an etcd database file, without a checksum.
pub(crate) fn write_stopped(
    view: ReadTxn,
    members: Vec<Member>,
    origin: &BackupOrigin,
    out: &mut dyn io::Write,
) -> Result<(), WriteError> {
    let applied = view.applied().unwrap_or_default();
    let stopping = watch::channel(false).1;
    let snapshot =
        StoreSnapshot { view, applied, members: members.into(), origin: origin.rows(), stopping };
    snapshot.with_file(|file| file.write(&file.plan()?, out).map(drop))
}

impl Inner {
    /// Returns the CA encrypted with `password`, from the cache if possible.
    fn authority(&self, cluster: ClusterId, password: Password) -> Option<Vec<u8>> {
        let mut sealed = self.authority.lock().unwrap_or_else(PoisonError::into_inner);
        match &*sealed {
            Some((with, authority)) if with.equals(&password) => authority.clone(),
            Some(_) | None => {
                let authority = self.seal(cluster, &password);
                *sealed = Some((password, authority.clone()));
                authority
            }
        }
    }

    /// Encrypts the CA with `password`. Returns `None` if the CA's key cannot be read; backups then
    /// omit the CA.
    fn seal(&self, cluster: ClusterId, password: &Password) -> Option<Vec<u8>> {
        let authority_key_pem = match self.pki.authority_key_pem() {
            Ok(key) => key?.into(),
            Err(error) => {
                tracing::warn!(%error, "backups will not include the cluster's CA, because its key cannot be read");
                return None;
            }
        };
        let credentials = Credentials {
            cluster: cluster.get(),
            authority_pem: self.pki.authority_pem().as_bytes().to_vec().into(),
            authority_key_pem,
            ..Credentials::default()
        };
        let env = self.node.env();
        let about = cluster.get().to_be_bytes();
        Some(sealed::seal(env, password, &about, &credentials.encode_to_vec()))
    }
}

impl BackupProducer {
    /// Creates a producer for `node`. `password` is the password of the cluster's token.
    pub fn new(
        node: &Node,
        pki: &Pki,
        password: &Current,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        Self(Arc::new(Inner {
            node: node.clone(),
            pki: pki.clone(),
            password: password.clone(),
            stopping,
            authority: Mutex::default(),
        }))
    }

    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.0.stopping.clone()
    }

    pub(super) fn node(&self) -> &Node {
        &self.0.node
    }

    /// Starts streaming the current state of the store, for a backup file. May block.
    pub(super) fn labelled_stream(&self, stamp: &BackupStamp) -> io::Result<LabelledStream> {
        let (snapshot, password) = self.snapshot(Some(stamp)).map_err(io::Error::other)?;
        Ok(LabelledStream { stream: snapshot.stream()?, password })
    }

    /// Returns the current state of the store, and the cluster's password in that state.
    fn snapshot(
        &self,
        stamp: Option<&BackupStamp>,
    ) -> Result<(StoreSnapshot, Password), StoreError> {
        let source = &*self.0;
        let view = source.node.store().read()?;
        let rotated = rotation::recorded(&view, &source.pki)?;
        let password = rotated.unwrap_or_else(|| source.password.password());
        Ok((StoreSnapshot::of(source, view, password.clone(), stamp)?, password))
    }

    /// Runs `work`, but aborts it if the server stops. A backup would otherwise delay the shutdown
    /// for minutes.
    pub(crate) async fn unless_stopping<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let stopping = &self.0.stopping;
        tokio::select! {
            biased;
            () = stopped(stopping.clone()) => Err(stopping_error()),
            // A stream that was cut short by the shutdown does not report that as the cause.
            done = work => done.map_err(|error| if *stopping.borrow() { stopping_error() } else { error }),
        }
    }

    /// Returns the source that serves `etcdctl snapshot save`. etcd's API defines it as plain.
    pub fn for_clients(&self) -> BackupSource {
        let source = self.clone();
        Arc::new(move || {
            let (snapshot, _password) = source.snapshot(None).map_err(io::Error::other)?;
            snapshot.stream()
        })
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;
    use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

    use super::*;

    /// On an SD card, finishing the backup would delay the shutdown by minutes.
    #[tokio::test]
    async fn backup_ends_when_the_server_stops() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &directory.path().join("state"), &options).unwrap();
        let (stop, stopping) = watch::channel(false);
        let snapshot = StoreSnapshot {
            view: store.read().unwrap(),
            applied: LogId::default(),
            members: Arc::default(),
            origin: Vec::new(),
            stopping,
        };
        let plan = snapshot.with_file(|file| file.plan()).unwrap();
        let write = || snapshot.with_file(|file| file.write(&plan, &mut io::sink()).map(drop));
        write().unwrap();

        stop.send(true).unwrap();

        assert_eq!(write().unwrap_err().to_string(), WriteError::Io(stopping_error()).to_string());
        drop(snapshot);
        store.close().await.unwrap();
    }
}
