//! Describes where the data in a quarantine directory ends, for this server's commands and for
//! those of other servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use k3s_server_base::env::{BoxFuture, Env, threads};
use k3s_server_base::proto::node::QuarantinedData;
use k3s_server_base::types::{ClusterId, LogId, Revision};
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::split_brain::inventory::DataInspector;
use k3s_server_cluster::split_brain::sides;
use k3s_server_cluster::start_check::wire_log_id;
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, StoreError};
use prost::Message as _;
use tokio::sync::Mutex;

use super::replayed::{self, Replayed};
use super::{last_write, quarantined};

/// The start of the keys that the servers write themselves. A leader may log such a write after it
/// has lost its quorum, which does not make its data newer for the operator.
const OWN_KEYS: &[u8] = b"/k3s-server";

/// The number of revisions that are searched for the last write of a client.
const SEARCHED_REVISIONS: i64 = 1_000;

/// Describes the quarantine directory at `path`. Temporary files are created in `scratch`.
pub async fn describe(env: &Env, path: &Path, scratch: &Path) -> Result<QuarantinedData, String> {
    replayed::read(env, path, scratch, |Replayed { view, end, .. }| {
        let resets = apply::resets(&view).map_err(|error| error.to_string())?;
        Ok(QuarantinedData {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            cluster: view.cluster_id().map_or(0, ClusterId::get),
            side: sides::id_of(&resets),
            last: end.map(wire_log_id),
            revision: view.revision().get(),
            digest: digest(&view).map_err(|error| error.to_string())?,
            last_write: last_write::find(env, path, end).unwrap_or_default(),
        })
    })
    .await
}

/// Returns a checksum of the last write of a client, or of the revision at which the search ended.
fn digest(view: &ReadTxn) -> Result<u32, StoreError> {
    let newest = view.revision().get();
    let oldest = view.compacted().get().max(newest - SEARCHED_REVISIONS).max(1);
    for revision in (oldest..=newest).rev() {
        // The first revision is returned whole, whatever the limit.
        let bytes_max = 0;
        let (found, _) = view.events(Revision::new(revision), None, bytes_max)?;
        let mut writes = found.iter().flat_map(|one| &one.events).filter_map(|one| one.kv.as_ref());
        if let Some(write) = writes.find(|write| !write.key.starts_with(OWN_KEYS)) {
            return Ok(crc32c::crc32c(&write.encode_to_vec()));
        }
    }
    Ok(crc32c::crc32c(&oldest.to_le_bytes()))
}

/// The source of a running server's responses about its data directory.
#[derive(Debug)]
pub struct Inspector {
    env: Env,
    dir: PathBuf,
    /// The descriptions so far, by the name and the time of their directories. The lock also keeps
    /// concurrent requests from replaying several logs at once.
    known: Mutex<BTreeMap<(String, SystemTime), QuarantinedData>>,
}

impl Inspector {
    /// Creates the inspector of the data directory `dir`.
    pub fn new(env: &Env, dir: &Path) -> Self {
        Self { env: env.clone(), dir: dir.to_owned(), known: Mutex::default() }
    }

    async fn describe_on_thread(&self, name: &str) -> Option<QuarantinedData> {
        let env = self.env.clone();
        let dir = self.dir.clone();
        let path = self.dir.join(name);
        let work = move || block_on(describe(&env, &path, &dir));
        threads::apart("inventory", work).await.ok()?.ok()?.ok()
    }
}

impl DataInspector for Inspector {
    fn last_write(&self, end: Option<LogId>) -> Option<u64> {
        last_write::find(&self.env, &self.dir, end)
    }

    fn quarantined(&self) -> BoxFuture<'_, Vec<QuarantinedData>> {
        Box::pin(async {
            let mut known = self.known.lock().await;
            let mut all = Vec::new();
            for one in threads::blocking(|| quarantined::list(&self.dir)).unwrap_or_default() {
                let key = (one.name, one.since);
                if !known.contains_key(&key)
                    && let Some(data) = self.describe_on_thread(&key.0).await
                {
                    known.insert(key.clone(), data);
                }
                all.extend(known.get(&key).cloned());
            }
            all
        })
    }
}
