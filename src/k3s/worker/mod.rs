//! What the daemon does on a board with `agent: true`: it follows the address of its server
//! ([`mdns`]) and counts under-voltage.
//!
//! A worker holds no datastore. The unit is active all the same, so that `systemctl start`, `stop`
//! and `status k3s-server` mean on every board of a cluster what they mean on the others.

pub mod mdns;

use std::io;
use std::time::Duration;

use futures_util::future::join5;
use k3s_server_base::env::Clock;
use k3s_server_base::systemd::{Notifier, Phases, Shutdown, StartupPhase};

use super::own_address;
use k3s_server_host::telemetry::logging::{self, Logging};
use k3s_server_host::undervoltage;
use k3s_server_settings::config::{Config, Loaded, Problem};

/// Far below the unit's `WatchdogSec`. There is no work that could hang, so time is all that has to
/// go on.
const ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Whether this board is a worker.
pub fn is_worker(config: &Config) -> bool {
    config.boolean("agent")
}

/// Why this board cannot be a worker, and what to do. `is_member`: its data directory is that of a
/// server.
pub fn obstacle(config: &Config, is_member: bool) -> Option<Problem> {
    let problem = |what: &str| Problem::error(config.origin("agent"), what);
    if config.text("server").is_empty() || config.token.is_none() {
        return Some(
            problem("`agent` needs `server` and `token`")
                .fix("add `server: https://HOST:6443` and `token:`, as on the other boards"),
        );
    }
    is_member.then(|| {
        problem("`agent` is set, and this board is a server of a cluster").fix(
            "remove `agent`; or remove the server with `k3s-server member remove` on another one, and move \
             its data directory away",
        )
    })
}

/// Waits until it is told to stop, and runs `duties` meanwhile and `farewell` then.
pub fn run(
    loaded: &Loaded,
    clock: &dyn Clock,
    duties: impl Future<Output = ()>,
    farewell: impl Future<Output = ()>,
) -> io::Result<()> {
    let config = &loaded.config;
    let (notifier, phases) = (Notifier::from_environment(), Phases::from_environment());
    let text = format!("worker of {}, no datastore here", config.text("server"));
    let filter = std::env::var("K3S_SERVER_LOG").ok();
    let _logs =
        logging::init(&Logging { debug: config.debug, filter }).map_err(io::Error::other)?;
    logging::announce_warnings(&loaded.problems);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let shutdown = Shutdown::new();
        let signals = shutdown.on_signals()?;
        phases.set(StartupPhase::Ready, text.as_str());
        notifier.status(&text);
        notifier.ready();
        let alive = async {
            loop {
                notifier.watchdog();
                clock.sleep(ALIVE_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = shutdown.begun() => {}
            _ = join5(alive, mdns::follow(config, clock), own_address::follow(clock), undervoltage::count(clock), duties) => {}
        }
        notifier.stopping();
        farewell.await;
        phases.set(StartupPhase::Stopping, "stopped");
        signals.abort();
        Ok(())
    });
    // A lookup cannot be cancelled, and waits long for a DNS server that is dead.
    runtime.shutdown_background();
    ended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handover::settings::tests::config;

    #[test]
    fn a_worker_knows_its_server_and_was_none() {
        let complete = "agent: true\nserver: https://pi-1:6443\ntoken: a-long-random-text\n";
        let why = |text: &str, is_member| {
            obstacle(&config(text, &[]), is_member).map_or(String::new(), |problem| problem.what)
        };

        assert_eq!(why(complete, false), "");
        assert!(why(complete, true).contains("is a server of a cluster"));
        for text in
            ["agent: true\nserver: https://pi-1:6443\n", "agent: true\ntoken: 123456789012\n"]
        {
            assert!(why(text, false).contains("needs `server` and `token`"));
        }
    }
}
