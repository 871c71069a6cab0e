//! Fails a start whose critical flags certainly differ from the cluster's, before any file is
//! opened for writing.
//!
//! | the last record that this server saw | action |
//! |---|---|
//! | matches, or does not exist | continue; the flags are compared with the cluster later |
//! | differs, and there are no other members | compare with the record in the datastore |
//! | differs, and there are other members | query them, because the record may be old; continue if none responds |
//! | differs, and K3s has stored nothing | continue; the record is corrected later |
//!
//! After a power cut, no peer may be reachable yet, and the local record may predate a change that
//! the peers know of.

use std::path::Path;
use std::time::UNIX_EPOCH;

use bytes::Bytes;

use k3s_server_base::env::Env;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::join::flags::seen;
use k3s_server_cluster::join::stored_data;
use k3s_server_data::data_dir;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{
    Correction, CriticalFlags, FlagsError, StoredData, correction, matching,
};

/// Fails if the critical flags would certainly be rejected later. Writes nothing.
pub(crate) async fn refuse_differing_flags(
    config: &Config,
    env: &Env,
    own: &CriticalFlags,
) -> Result<(), FlagsError> {
    // An unreadable record is reported when it is opened later.
    let Ok(Some(cluster)) = seen(env, &config.db_dir) else { return Ok(()) };
    if !differs(own, &cluster.flags) {
        return Ok(());
    }
    let record = if cluster.client_urls.is_empty() {
        on_disk(&config.db_dir).await
    } else {
        let response = ClientTarget::of(config).fetch_cluster_flags(&cluster.client_urls).await;
        response.map(|reply| reply.record)
    };
    let Some(record) = record.filter(|record| differs(own, record)) else { return Ok(()) };
    if predict_correction(config, &record, &cluster.client_urls).await.is_some() {
        return Ok(());
    }
    matching::start(own, &record).map(drop).inspect_err(FlagsError::announce)
}

/// Returns the correction that a start would make to this record. What K3s has stored comes from
/// the first of `servers` that responds, or else from this server's disk.
pub(crate) async fn predict_correction(
    config: &Config,
    record: &[u8],
    servers: &[String],
) -> Option<Correction> {
    let own = CriticalFlags::of(config);
    let correct = |stored| correction(&own, record, stored, UNIX_EPOCH);
    // Reading the disk copies the state, so that is done only for a flag that was edited.
    correct(StoredData::Nothing)?;
    for server in servers {
        let target = ClientTarget::of(config).to(std::slice::from_ref(server));
        let query = async { stored_data::fetch(target.open().await.ok()?).await.ok() };
        if let Ok(Some(stored)) = tokio::time::timeout(PEER_TIMEOUT, query).await {
            return correct(stored);
        }
    }
    let dir = config.db_dir.clone();
    correct(tokio::task::spawn_blocking(move || data_dir::stored_data(&dir)).await.ok()?.ok()?)
}

/// Reads the record from a copy of the datastore.
async fn on_disk(dir: &Path) -> Option<Bytes> {
    let dir = dir.to_owned();
    let read = tokio::task::spawn_blocking(move || data_dir::recorded_flags(&dir)).await;
    read.ok()?.ok()?
}

fn differs(own: &CriticalFlags, record: &[u8]) -> bool {
    matches!(matching::start(own, record), Err(FlagsError::Differ(_)))
}
