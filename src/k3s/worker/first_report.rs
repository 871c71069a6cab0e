//! Delays the start of a worker's K3s until a server has reported the hash of its CA.
//!
//! The daemon gets that hash from a server that has proved the token. K3s then sends the password
//! only to a server with that CA.

use std::time::Duration;

use k3s_server_base::env::Clock;
use k3s_server_host::systemctl::DATASTORE;
use k3s_server_settings::config::Config;

use super::reported::ReportedK3s;
use super::{link, token_kind};
use crate::pki::certificates;
use crate::service::units;

/// The time after which K3s starts without the hash, as it must if port 2380 is blocked.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The longer time while a server responds. Its K3s may still be starting for the first time.
const TIMEOUT_WITH_SERVER: Duration = Duration::from_mins(3);

const POLL: Duration = Duration::from_millis(250);

/// Waits for the hash. Returns whether K3s will get a token without one, although a report could
/// have supplied it.
pub fn wait(config: &Config, clock: &dyn Clock) -> bool {
    let Ok(token) = token_kind::configured_token(config) else { return false };
    if token_kind::has_agent_token(config) {
        return false;
    }

    let began = clock.now();
    loop {
        // A worker that has joined waits only for the daemon's first attempt, so that a firewall
        // does not delay every start. The daemon stores the hash before it publishes its result.
        let link = link::state();
        let has_tried = certificates::has_joined(&config.data_dir) && link.is_some();
        if ReportedK3s::stored(&config.db_dir).gives_hash(&token) {
            return false;
        }

        let timeout = if link == Some(Ok(())) { TIMEOUT_WITH_SERVER } else { TIMEOUT };
        if has_tried || clock.now() >= began + timeout || !units::runs(DATASTORE) {
            return true;
        }
        std::thread::sleep(POLL);
    }
}
