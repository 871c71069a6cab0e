//! Lets a command announce that it is running, so that rollouts start no step until it has ended.
//!
//! The announcement is a key with a lease. It therefore ends by itself if the command is killed or
//! its board loses power, whatever the boards' clocks say.

use std::convert::Infallible;
use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::boards::record::RecordError;
use k3s_server_base::env::host;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::lease_client::LeaseClient;
use k3s_server_base::proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::objects;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The prefix of the keys. A random number follows it, and the value is the command's name.
const PREFIX: &str = "/k3s-server/running-commands/";

/// The lifetime of an announcement, and the interval at which it is renewed.
const LEASE: Duration = Duration::from_mins(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// The time after which an announcement is no longer renewed, so that a stuck command cannot keep
/// updates from the boards.
const DURATION_MAX: Duration = Duration::from_hours(24);

/// The time for which an ending command tries to delete its key, which otherwise expires.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The announcement of a running command. Dropping it ends the announcement.
pub struct RunningCommand(Option<(oneshot::Sender<Infallible>, JoinHandle<()>)>);

impl RunningCommand {
    /// Announces the command with this name from a thread of its own, because a command may block.
    pub fn announce(datastore: &ClientTarget, name: &'static str) -> io::Result<Self> {
        let datastore = datastore.clone();
        let key = Bytes::from(format!("{PREFIX}{:x}", host::env().entropy.next_u64()));
        let (end, ended) = oneshot::channel();

        let announcement = async move {
            tokio::select! {
                () = keep_announced(&datastore, &key, name) => {}
                _ = ended => {}
            }
            drop(timeout(WITHDRAWAL_TIMEOUT, withdraw(&datastore, key)).await);
        };
        let thread = thread::Builder::new().spawn(|| drop(block_on(announcement)))?;
        Ok(Self(Some((end, thread))))
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.0.take() {
            drop(end);
            drop(thread.join());
        }
    }
}

async fn keep_announced(datastore: &ClientTarget, key: &Bytes, name: &'static str) {
    let began = Instant::now();
    while began.elapsed() < DURATION_MAX {
        // The command itself reports a datastore that fails, and the next renewal may succeed.
        drop(store(datastore, key.clone(), name).await);
        sleep(Timings::of_process().pause(RENEWAL_INTERVAL)).await;
    }
}

/// Writes the key with a new lease, which also works if the previous one has expired in an outage.
async fn store(
    datastore: &ClientTarget,
    key: Bytes,
    name: &'static str,
) -> Result<(), RecordError> {
    let channel = datastore.open().await?;
    let grant = LeaseGrantRequest { ttl: LEASE.as_secs().cast_signed(), id: 0 };
    let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await?.into_inner().id;

    let put = PutRequest { key, value: name.into(), lease, ..PutRequest::default() };
    KvClient::new(channel).put(put).await?;
    Ok(())
}

async fn withdraw(datastore: &ClientTarget, key: Bytes) -> Result<(), RecordError> {
    let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    KvClient::new(datastore.open().await?).delete_range(request).await?;
    Ok(())
}

/// Returns the name of a command that has announced itself, from the local store.
pub(super) fn find(view: &ReadTxn) -> Result<Option<String>, StoreError> {
    let stored = objects::find_stored(view, &objects::range_of(PREFIX), |_| true)?;
    Ok(stored.map(|stored| String::from_utf8_lossy(&stored.value).into_owned()))
}
