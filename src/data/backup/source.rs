//! `etcdctl snapshot save`: the store at one moment, laid out as etcd's database file.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use prost::Message;
use tokio::sync::watch;

use crate::etcd_file::bolt::WriteError;
use crate::etcd_file::buckets::{EtcdFile, RevisionRow, Revisions};
use crate::etcd_file::label::BackupStamp;
use crate::etcd_file::origin::{self, BackupOrigin};
use crate::recovery::instance_end::stopped;
use k3s_server_api::etcd::{self, BackupSource, BackupStream};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::{ClusterId, LogId, Revision};
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::token::rotation::{self, Current};
use k3s_server_cluster::token::{Password, sealed};
use k3s_server_raft::{Member, Node};
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// History read from the store at a time. A write may wait for the processor meanwhile.
const CHUNK_BYTES: usize = 64 << 10;

/// One moment of the store, and what etcd's file wants to know besides.
struct Moment {
    view: ReadTxn,
    applied: LogId,
    members: Arc<[Member]>,
    /// What the file says of this cluster.
    origin: Vec<origin::OriginRow>,
    /// The store cannot be closed while a moment of it is read.
    stopping: watch::Receiver<bool>,
}

/// Makes backups of a node's store. Cheap to clone.
#[derive(Clone)]
pub struct BackupProducer(Arc<Inner>);

struct Inner {
    node: Node,
    pki: Pki,
    password: Current,
    stopping: watch::Receiver<bool>,
    /// The CA under the seal of a token, which takes a second to make.
    authority: Mutex<Option<(Password, Option<Vec<u8>>)>>,
}

impl Revisions for Moment {
    fn walk(
        &self,
        visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        let mut from = Revision::new(0);
        while from <= self.view.revision() {
            if *self.stopping.borrow() {
                return Err(WriteError::Io(given_up()));
            }
            let (chunk, looked_at) = self.view.events(from, None, CHUNK_BYTES).map_err(io_error)?;
            for revision in chunk {
                for (event, sub) in revision.events.iter().zip(0_i64..) {
                    let tombstone = event.r#type() == EventType::Delete;
                    let mut kv = event.kv.clone().unwrap_or_default();
                    if tombstone {
                        // As etcd stores it: nothing but the key.
                        kv = KeyValue { key: kv.key, ..KeyValue::default() };
                    }
                    let key_value = kv.encode_to_vec();
                    visit(RevisionRow {
                        main: revision.revision,
                        sub,
                        tombstone,
                        key_value: &key_value,
                    })?;
                }
            }
            from = looked_at.next();
        }
        Ok(())
    }
}

fn given_up() -> io::Error {
    io::Error::other("the server is stopping")
}

fn io_error(error: StoreError) -> WriteError {
    WriteError::Io(io::Error::other(error))
}

impl Moment {
    fn of(source: &Inner, stamp: Option<&BackupStamp>) -> Result<Self, StoreError> {
        let node = &source.node;
        let view = node.store().read()?;
        let applied = view.applied().unwrap_or_default();
        let cluster = node.status().cluster;
        let rotated = rotation::recorded(&view, &source.pki)?;
        let password = rotated.unwrap_or_else(|| source.password.password());
        let origin = BackupOrigin {
            cluster,
            authority: source.authority(cluster, password),
            records: view.records("")?,
        };
        let (members, stopping) = (node.status().members, source.stopping.clone());
        let origin = origin.rows().into_iter().chain(stamp.into_iter().flat_map(BackupStamp::rows));
        Ok(Self { view, applied, members, origin: origin.collect(), stopping })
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

    /// Measures, then streams from a thread of its own: the file is never in memory or on this
    /// node's card.
    fn stream(self) -> io::Result<BackupStream> {
        let plan = self.with_file(|file| file.plan()).map_err(io::Error::other)?;
        let bytes = plan.bytes();
        let (reader, mut writer) = io::pipe()?;
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let written = self.with_file(|file| file.write(&plan, &mut writer));
            if let Err(error) = written {
                // The reader sees a short stream and reports it to the client, unless that has
                // gone.
                tracing::debug!(%error, "backup ended early");
            }
        })?;
        Ok(BackupStream { bytes, reader: Box::new(reader) })
    }
}

/// Writes a state that no node runs on as etcd's file, without a checksum.
pub(crate) fn write_stopped(
    view: ReadTxn,
    members: Vec<Member>,
    origin: &BackupOrigin,
    out: &mut dyn io::Write,
) -> Result<(), WriteError> {
    let (applied, stopping) = (view.applied().unwrap_or_default(), watch::channel(false).1);
    let moment = Moment { view, applied, members: members.into(), origin: origin.rows(), stopping };
    moment.with_file(|file| file.write(&file.plan()?, out).map(drop))
}

impl Inner {
    /// The CA, sealed with this password.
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

    /// A node that cannot read its CA's key makes backups without it.
    fn seal(&self, cluster: ClusterId, password: &Password) -> Option<Vec<u8>> {
        let authority_key_pem = match self.pki.authority_key_pem() {
            Ok(key) => key?.into(),
            Err(error) => {
                tracing::warn!(%error, "backups are made without the cluster's CA");
                return None;
            }
        };
        let credentials = Credentials {
            cluster: cluster.get(),
            authority_pem: self.pki.authority_pem().as_bytes().to_vec().into(),
            authority_key_pem,
            ..Credentials::default()
        };
        let (env, about) = (self.node.env(), cluster.get().to_be_bytes());
        Some(sealed::seal(env, password, &about, &credentials.encode_to_vec()))
    }
}

impl BackupProducer {
    /// Of this node. `password` is the token's.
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

    pub(super) fn node(&self) -> &Node {
        &self.0.node
    }

    /// The store as it is now. May block.
    pub fn stream(&self, stamp: Option<&BackupStamp>) -> io::Result<BackupStream> {
        Moment::of(&self.0, stamp).map_err(io::Error::other)?.stream()
    }

    /// Gives up on a backup when the server stops: it would keep the process for minutes.
    pub(crate) async fn unless_stopping<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let stopping = &self.0.stopping;
        tokio::select! {
            biased;
            () = stopped(stopping.clone()) => Err(given_up()),
            // A stream that has ended for this reason does not say why.
            done = work => done.map_err(|error| if *stopping.borrow() { given_up() } else { error }),
        }
    }

    /// For `etcdctl snapshot save`.
    pub fn for_clients(&self) -> BackupSource {
        let source = self.clone();
        Arc::new(move || source.stream(None))
    }
}
