//! Fails a start whose critical flags certainly differ from the cluster's, before any file is
//! opened for writing.
//!
//! | the last record that this server saw | action |
//! |---|---|
//! | matches, or does not exist | continue; the flags are compared with the cluster later |
//! | differs, and there are no other members | compare with the record in the datastore |
//! | differs, and there are other members | query them, because the record may be old; continue if none responds |
//!
//! After a power cut, no peer may be reachable yet, and the local record may predate a change that
//! the peers know of.

use std::path::Path;

use bytes::Bytes;

use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::join::flags::seen;
use k3s_server_data::data_dir;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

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
    matching::start(own, &record).map(drop).inspect_err(FlagsError::announce)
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
