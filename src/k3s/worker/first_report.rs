//! Delays the start of a worker's K3s until a server has reported the hash of its CA.
//!
//! The daemon gets that hash from a server that has proved the token. K3s then sends the password
//! only to a server with that CA.

use std::time::Duration;

use k3s_server_base::env::Clock;
use k3s_server_host::systemctl::DATASTORE;
use k3s_server_settings::config::Config;

use super::link::LinkProblem;
use super::reported::ReportedK3s;
use super::{link, token_kind};
use crate::pki::certificates;
use crate::service::units;

/// The time after which K3s starts without the hash, as it must if port 2380 is blocked.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The longer time while a server responds. Its K3s may still be starting for the first time, or it
/// may be checking that the previous worker with this name is off.
const TIMEOUT_WITH_SERVER: Duration = Duration::from_mins(3);

const POLL: Duration = Duration::from_millis(250);

/// Waits for the hash. Returns whether K3s will get a token without one, although a report could
/// have supplied it.
pub fn wait(config: &Config, clock: &dyn Clock) -> bool {
    let Ok(token) = token_kind::configured_token(config) else { return false };
    if token_kind::has_agent_token(config) {
        return false;
    }

    let has_joined = certificates::has_joined(&config.data_dir);
    let began = clock.now();
    loop {
        // The daemon stores the hash before it publishes its result.
        let link = link::state();
        if ReportedK3s::stored(&config.db_dir).gives_hash(&token) {
            return false;
        }

        if clock.now() >= began + timeout(link.as_ref(), has_joined) || !units::runs(DATASTORE) {
            return true;
        }
        std::thread::sleep(POLL);
    }
}

/// Returns how long K3s waits for the hash, given the result of the daemon's latest report.
fn timeout(link: Option<&Result<(), LinkProblem>>, has_joined: bool) -> Duration {
    match link {
        Some(Ok(()) | Err(LinkProblem { is_pending: true, .. })) => TIMEOUT_WITH_SERVER,
        // A firewall must not delay every start of a worker that has joined.
        Some(Err(_)) if has_joined => Duration::ZERO,
        Some(Err(_)) | None => TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k3s_waits_longest_while_a_server_responds() {
        let pending = Err(LinkProblem::name_pending("the previous worker may be on"));
        let blocked = Err(LinkProblem::unreachable("the connection timed out"));

        for (link, new_seconds, joined_seconds) in [
            (Some(Ok(())), 180, 180),
            (Some(pending), 180, 180),
            (Some(blocked), 30, 0),
            (None, 30, 30),
        ] {
            let seconds = |has_joined| timeout(link.as_ref(), has_joined).as_secs();
            assert_eq!([seconds(false), seconds(true)], [new_seconds, joined_seconds], "{link:?}");
        }
    }
}
