//! Reads and changes the cluster's critical flags from the root unit.

use std::time::Duration;

use crate::rollout::FollowUp;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ChangeFlagRequest, FlagsRequest};
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_cluster::join::flags;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::credentials;
use k3s_server_k3s::datastore_error::DatastoreError;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{ClusterFlags, Flag, FlagValue};

/// The file in which K3s records the last completed encryption stage and the hash of its key file.
pub(super) const STATE: &str = "cred/encryption-state.json";

/// The number of attempts in [`until`]. The daemon normally persists a change within seconds.
const POLLS: u32 = 120;
const POLL: Duration = Duration::from_millis(500);

/// Returns the cluster's flags, read from a quorum, and the flags that the local daemon is running
/// with.
pub(super) fn fetch_flags(config: &Config) -> Result<(ClusterFlags, ClusterFlags), String> {
    let reply = call(async {
        let mut client = AdminClient::new(ClientTarget::of(config).open().await?);
        Ok(client.flags(FlagsRequest { local: false }).await?.into_inner())
    })?;
    let decode = |bytes: &[u8]| ClusterFlags::decode(bytes).map_err(|error| error.to_string());
    Ok((decode(&reply.record)?, decode(&reply.own)?))
}

/// Blocks on a request to the datastore, and converts any error to text.
pub(super) fn call<T>(call: impl Future<Output = Result<T, DatastoreError>>) -> Result<T, String> {
    client::block_on(call).map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Retries `attempt` for up to a minute. Returns its first success, or its last error.
pub(super) fn until<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    for _ in 0..POLLS {
        if let Ok(found) = attempt() {
            return Ok(found);
        }
        std::thread::sleep(POLL);
    }
    attempt()
}

/// Returns the follow-up of a configuration change. K3s is restarted only if k3s-server manages its
/// configuration; otherwise a restart would change nothing.
pub(super) fn follow_up() -> FollowUp {
    if K3sPaths::default().is_handed_over() { FollowUp::RestartK3s } else { FollowUp::Nothing }
}

/// Gives a flag this value in the cluster's record, unless it has it.
pub(super) fn record(config: &Config, flag: Flag, value: &str) -> Result<(), String> {
    if fetch_flags(config)?.0.value(flag).is_some_and(|stored| stored.text() == value) {
        return Ok(());
    }
    let request = ChangeFlagRequest { flag: flag.name().to_owned(), value: value.to_owned() };
    call(async {
        AdminClient::new(ClientTarget::of(config).open().await?).change_flag(request).await?;
        Ok(())
    })
}

/// Waits for the daemon's copy of the record, because K3s' configuration is generated from it.
pub(super) fn wait_until_saved(config: &Config) -> Result<(), String> {
    until(|| {
        let bytes = credentials::read_below(&config.db_dir, &[flags::FILE]).ok();
        let seen = bytes.and_then(|bytes| ClusterFlags::decode(&flags::parse(&bytes)?.flags).ok());
        let has_it = seen == Some(fetch_flags(config)?.0);
        has_it.ok_or_else(|| "the datastore has not saved the new flags".to_owned())
    })
}

/// Returns a flag's values for a file. A default is written out, to override the environment.
pub(super) fn written_out(value: &FlagValue) -> Vec<String> {
    if let FlagValue::Set(words) = value {
        words.iter().cloned().collect()
    } else {
        vec![value.text()]
    }
}
