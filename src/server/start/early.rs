//! Refuses a start whose critical flags certainly differ from the cluster's, before anything is
//! opened.
//!
//! | the record that was seen last | then |
//! |---|---|
//! | agrees, or there is none | go on: the comparison with the cluster follows |
//! | differs, and there are no others | what the datastore itself has decides |
//! | differs | it may be old, so another server is asked what a quorum has; if none can say, go on |
//!
//! After a power cut no peer may answer. What is on this card may then be from before a change that
//! the others have.

use std::path::Path;

use bytes::Bytes;

use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::join::flags::seen;
use k3s_server_data::data_dir;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

/// Refuses if the start is sure to be refused. Reads only.
pub(crate) async fn refuse_early(
    config: &Config,
    env: &Env,
    own: &CriticalFlags,
) -> Result<(), FlagsError> {
    // A record that cannot be read is reported where it is opened.
    let Ok(Some(cluster)) = seen(env, &config.db_dir) else { return Ok(()) };
    if !differs(own, &cluster.flags) {
        return Ok(());
    }
    let record = if cluster.client_urls.is_empty() {
        on_disk(&config.db_dir).await
    } else {
        let asked = ClientTarget::of(config).ask_any_flags(&cluster.client_urls).await;
        asked.map(|reply| reply.record)
    };
    let Some(record) = record.filter(|record| differs(own, record)) else { return Ok(()) };
    matching::start(own, &record).map(drop).inspect_err(FlagsError::announce)
}

/// The record in the datastore, read from a copy.
async fn on_disk(dir: &Path) -> Option<Bytes> {
    let dir = dir.to_owned();
    let read = tokio::task::spawn_blocking(move || data_dir::recorded_flags(&dir)).await;
    read.ok()?.ok()?
}

fn differs(own: &CriticalFlags, record: &[u8]) -> bool {
    matches!(matching::start(own, record), Err(FlagsError::Differ(_)))
}
