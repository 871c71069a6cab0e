//! Reads the state from the datastore, and commits transactions.

use bytes::Bytes;
use tonic::transport::Channel;

use super::{PREFIXES, Volume, VolumeClusterState};
use crate::model::failure::{Context as _, Result};
use k3s_server_appliance::boards;
use k3s_server_base::env::host;
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::response_op::Response;
use k3s_server_base::proto::etcdserverpb::{RangeRequest, RequestOp, ResponseHeader, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::schema::{Deployment, Pod, StatefulSet};
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan};
use k3s_server_k3s::objects::{self, Consistency, Object as _};

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The size of the pods and workloads that the monitor reads for one volume.
const USERS_BYTES_MAX: usize = 8 << 20;

impl VolumeClusterState {
    /// Adds the pods and the workloads from a quorum. Only commands and jobs need them.
    pub async fn read_pods(&mut self, datastore: &ClientTarget) -> Result<()> {
        for prefix in [Pod::PREFIX, Deployment::PREFIX, StatefulSet::PREFIX] {
            // Only a record or a volume can fail to be added.
            let add = &mut |stored: &KeyValue| drop(self.add(stored));
            objects::each(datastore, prefix, Consistency::Linearizable, add)
                .await
                .cannot("list the pods")?;
        }
        Ok(())
    }

    /// Returns the state with only those pods and workloads that use a volume, within a limit on
    /// their memory. Blocks.
    pub fn with_users_of(&self, view: &DatastoreView<'_>, volume: &Volume) -> Result<Self> {
        let mut state = self.clone();
        let mut users_bytes = 0;

        for prefix in [Pod::PREFIX, Deployment::PREFIX, StatefulSet::PREFIX] {
            let span = KeySpan::under(&format!("{prefix}{}/", volume.namespace()));
            let read = view.each(span, &mut |stored| {
                let users_before = state.users.len();
                // Only a record or a volume can fail to be added.
                drop(state.add(&stored));

                let added = &state.users[users_before..];
                let is_user = added.iter().any(|user| user.claims.contains(&volume.claim));
                if is_user && users_bytes < USERS_BYTES_MAX {
                    users_bytes += stored.value.len();
                } else {
                    state.users.truncate(users_before);
                }
                Ok(())
            });
            read.cannot("list the pods")?;
        }
        Ok(state)
    }

    /// Reads the current state through a server, which needs a quorum.
    pub async fn read(datastore: &ClientTarget) -> Result<Self> {
        Self::read_with(datastore, Consistency::Linearizable).await
    }

    /// Reads the state that one server has. This needs no quorum, and the result may be stale.
    pub async fn read_local(datastore: &ClientTarget) -> Result<Self> {
        Self::read_with(datastore, Consistency::Serializable).await
    }

    async fn read_with(datastore: &ClientTarget, consistency: Consistency) -> Result<Self> {
        let channel = datastore.open().await.cannot("reach the datastore")?;
        let keys = KeysRead::after(channel.clone(), consistency, 0).await?.written;
        let reports =
            boards::fetch_reports_on(channel, &[]).await.cannot("read the servers' reports")?;
        Self::new(&keys, &reports, unix(host::env().clock.wall()))
    }
}

/// The result of reading the keys below [`PREFIXES`] at one revision.
#[derive(Default)]
pub(crate) struct KeysRead {
    pub(crate) header: ResponseHeader,
    /// The keys that were written after the given revision.
    pub(crate) written: Vec<KeyValue>,
    /// The number of all keys, including the others.
    pub(crate) count: i64,
}

impl KeysRead {
    /// Reads the keys that were written after a revision.
    pub(crate) async fn after(
        channel: Channel,
        consistency: Consistency,
        revision: i64,
    ) -> Result<Self> {
        let range = |prefix: &&'static str| {
            let range = RangeRequest {
                key: Bytes::from_static(prefix.as_bytes()),
                range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
                serializable: consistency == Consistency::Serializable,
                min_mod_revision: revision + 1,
                ..Default::default()
            };
            RequestOp { request: Some(Request::RequestRange(range)) }
        };
        let request =
            TxnRequest { success: PREFIXES.iter().map(range).collect(), ..Default::default() };
        let mut client = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = client.txn(request).await.map_err(|status| status.message().to_owned());
        let response = response.cannot("read the datastore")?.into_inner();

        let mut read = Self { header: response.header.unwrap_or_default(), ..Self::default() };
        for one in response.responses {
            if let Some(Response::ResponseRange(range)) = one.response {
                read.written.extend(range.kvs);
                read.count += range.count;
            }
        }
        Ok(read)
    }
}

/// Runs a transaction, and returns whether its comparisons held.
pub async fn commit(datastore: &ClientTarget, transaction: TxnRequest) -> Result<bool> {
    commit_on(datastore.open().await.cannot("reach the datastore")?, transaction).await
}

/// Works like [`commit`] on a connection that is already open.
pub(crate) async fn commit_on(channel: Channel, transaction: TxnRequest) -> Result<bool> {
    let mut client = KvClient::new(channel);
    let response = client.txn(transaction).await.map_err(|status| status.message().to_owned());
    Ok(response.cannot("write to the datastore")?.into_inner().succeeded)
}
