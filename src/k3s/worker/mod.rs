//! The daemon on a board with `agent: true`. It follows the address of its server
//! ([`server_address`]), reports to the servers ([`link`]) and counts under-voltage events.
//!
//! A worker has no datastore. Its unit is active nevertheless, so that `systemctl start`, `stop`
//! and `status k3s-server` behave the same on every board.

pub mod agent_password;
pub mod first_report;
pub mod link;
pub mod node_id;
pub mod reported;
pub mod server_address;
pub mod token_kind;

use std::io;
use std::time::Duration;

use futures_util::future::join5;
use k3s_server_base::env::Clock;
use k3s_server_base::systemd::{Notifier, Phases, Shutdown, StartupPhase};

use crate::generated_config::settings::JOIN_TOKEN_FILE;
use crate::network::own_address;
use crate::objects::schema::NodeObject;
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_host::undervoltage;
use k3s_server_settings::config::{Config, LoadedConfig, Problem};

/// The interval of the watchdog notifications, far below the unit's `WatchdogSec`. A worker has no
/// work that could hang, so a timer is enough.
const ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The file in `db-dir` that a worker writes once a server has accepted it.
pub const MEMBERSHIP_FILE: &str = "worker.json";

/// Returns whether a Node is a worker that k3s-server has configured with the cluster's token. K3s
/// records its arguments in an annotation, and only our workers use this token file.
pub fn must_report(node: &NodeObject) -> bool {
    is_worker_with_file(node, JOIN_TOKEN_FILE)
}

/// Returns whether a Node is a worker that k3s-server has configured with an agent token.
pub fn uses_agent_token(node: &NodeObject) -> bool {
    is_worker_with_file(node, token_kind::AGENT_TOKEN_FILE)
}

fn is_worker_with_file(node: &NodeObject, token_file: &str) -> bool {
    let arguments = node.metadata.annotations.get("k3s.io/node-args");
    !node.is_server() && arguments.is_some_and(|arguments| arguments.contains(token_file))
}

/// Returns whether this board is a worker.
pub fn is_worker(config: &Config) -> bool {
    config.boolean("agent")
}

/// Returns the problem of a worker whose configuration lacks the token or a server to join.
pub fn missing_join_settings(config: &Config) -> Option<Problem> {
    if !config.named_servers().is_empty() && config.token.is_some() {
        return None;
    }

    let what = "`agent` needs `token`, and `cluster-servers` or `server`";
    let fix = "add `server: https://HOST:6443` and `token:`, as on the other boards";
    Some(Problem::error(config.origin("agent"), what).fix(fix))
}

/// Returns the problem that prevents this board from being a worker. `is_member` states whether its
/// data directory belongs to a server.
pub fn obstacle(config: &Config, is_member: bool) -> Option<Problem> {
    if let Some(problem) = missing_join_settings(config) {
        return Some(problem);
    }
    if !is_member {
        return None;
    }

    let name = &config.node_name;
    let data = quoted_path(&config.db_dir);
    let what = "`agent` is set, and this board is a server of a cluster";
    let fix = format!(
        "to make it a worker, run `k3s-server member remove {name}` on another server, unless \
         this board is the only server of its cluster; then run \
         `mv --backup=numbered -T {data} {data}.server` here, and reboot; or remove `agent`"
    );
    Some(Problem::error(config.origin("agent"), what).fix(fix))
}

/// Runs `tasks` until the process is asked to stop, and then runs `on_shutdown`.
pub fn run(
    loaded: &LoadedConfig,
    clock: &dyn Clock,
    tasks: impl Future<Output = ()>,
    on_shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let config = &loaded.config;
    let notifier = Notifier::from_environment();
    let phases = Phases::from_environment();
    let text = format!("worker of {}, no datastore here", config.named_servers_text());

    let filter = std::env::var("K3S_SERVER_LOG").ok();
    let _logs =
        logging::init(&LogOptions { debug: config.debug, filter }).map_err(io::Error::other)?;
    logging::announce_warnings(&loaded.problems);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let shutdown = Shutdown::new();
        let signals = shutdown.on_signals()?;
        phases.set(StartupPhase::Ready, text.as_str());
        notifier.status(&text);
        notifier.ready();

        let all_tasks = join5(
            notify_systemd(&notifier, &text, clock),
            server_address::follow(config, clock),
            own_address::follow(config, clock),
            undervoltage::count(clock),
            tasks,
        );
        tokio::select! {
            _ = shutdown.begun() => {}
            _ = all_tasks => {}
        }

        notifier.stopping();
        on_shutdown.await;
        phases.set(StartupPhase::Stopping, "stopped");
        signals.abort();
        Ok(())
    });

    // A lookup cannot be cancelled, and takes long if the DNS server is down.
    runtime.shutdown_background();
    ended
}

/// Resets systemd's watchdog and updates the unit's status text, until the future is dropped. The
/// status file on the boot partition repeats that text.
async fn notify_systemd(notifier: &Notifier, text: &str, clock: &dyn Clock) {
    loop {
        notifier.watchdog();
        match link::state() {
            Some(Err(problem)) => notifier.status(&format!("{text}; {}", problem.why)),
            Some(Ok(())) | None => notifier.status(text),
        }
        clock.sleep(ALIVE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated_config::settings::tests::config;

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
            assert!(why(text, false).contains("needs `token`"));
        }
    }
}
