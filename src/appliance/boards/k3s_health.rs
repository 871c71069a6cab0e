//! Finds out whether the K3s of this board serves, and publishes that.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::k3s_probe::Probe;
use super::reports::{Boards, ReportSection};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::detect::Installation;
use k3s_server_k3s::runs;
use k3s_server_settings::config::Config;

/// Between two looks at a K3s that is there.
const INTERVAL: Duration = Duration::from_secs(1);

/// Between two looks for one that is not, and at what is installed.
const ABSENT_INTERVAL: Duration = Duration::from_secs(5);

/// An API server that needs longer for a refusal serves no client either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The kubelet's `/healthz`, on loopback.
const KUBELET_HEALTH_PORT: u16 = 10248;

/// What the K3s of a board does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum K3sState {
    /// The board has none, or its owner has masked it.
    #[default]
    Absent,
    /// It is stopped, waits for its next start, or hangs.
    Down,
    /// It has not told systemd yet that it is ready.
    Starting,
    /// Its API server answers.
    Ready,
}

/// The section of a report on K3s. Neither the quorum nor a card has a part in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct K3sHealth {
    /// What it does.
    pub state: K3sState,
    /// How often systemd has restarted it since it was started on purpose.
    pub restarts: u32,
}

impl ReportSection for K3sHealth {
    const NAME: &'static str = "k3s";
}

/// What one look at the board shows.
#[derive(Clone, Copy, Debug, Default)]
struct Signs {
    /// K3s is installed and not masked, or was seen before and is not masked.
    is_expected: bool,
    /// Its unit has a run, and whether that is still starting.
    run: Option<bool>,
    /// What its port says; `None`: no connection.
    serves: Option<bool>,
    /// The port has been open before. If not, K3s' own files may name another one.
    has_answered: bool,
}

fn state(Signs { is_expected, run, serves, has_answered }: Signs) -> K3sState {
    match (run, serves) {
        (Some(true), _) => K3sState::Starting,
        (_, Some(true)) => K3sState::Ready,
        (Some(false), None) if !has_answered => K3sState::Ready,
        (None, _) if !is_expected => K3sState::Absent,
        _ => K3sState::Down,
    }
}

/// Where the K3s of this configuration listens.
pub fn api_address(config: &Config) -> SocketAddr {
    let bound = config.text("bind-address").parse().ok();
    let address = bound.filter(|address: &IpAddr| !address.is_unspecified());
    let address = address.or_else(|| config.node_ips.first().copied());
    let port = config.text("https-listen-port").parse().unwrap_or(6443);
    SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), port)
}

/// Watches the K3s of this board, a server's or a worker's.
pub struct K3sWatch {
    is_worker: bool,
    probe: Probe,
    has_answered: bool,
    /// What was installed, and when that was looked at.
    installed: Option<(Instant, Option<Installation>)>,
    health: K3sHealth,
}

impl K3sWatch {
    /// For the K3s that this configuration describes.
    pub fn new(config: &Config) -> Self {
        let (is_worker, probe) = (config.boolean("agent"), Probe::new(api_address(config)));
        Self {
            is_worker,
            probe,
            has_answered: false,
            installed: None,
            health: K3sHealth::default(),
        }
    }

    /// Publishes [`K3sHealth`] for as long as the node runs.
    pub async fn run(mut self, boards: Boards) {
        loop {
            let health = self.look(boards.clock().now()).await;
            boards.publish(&health);
            let is_idle = health.state == K3sState::Absent;
            let pause =
                if is_idle { Timings::of_process().pause(ABSENT_INTERVAL) } else { INTERVAL };
            task_health::rest(boards.clock(), pause).await;
        }
    }

    /// What K3s does now.
    pub async fn look(&mut self, now: Instant) -> K3sHealth {
        let notes = run_dir::of_handover().unwrap_or_default();
        let has_run = runs::current(&notes).is_ok_and(|run| !run.is_empty());
        let run = has_run.then(|| runs::is_starting(&notes));
        let serves = if run == Some(true) { None } else { self.serves(has_run).await };
        self.has_answered |= serves.is_some();
        let is_expected = has_run || serves == Some(true) || self.is_expected(now);
        let state = state(Signs { is_expected, run, serves, has_answered: self.has_answered });
        let restarts = runs::restarts(&notes).unwrap_or(self.health.restarts);
        self.health = K3sHealth { state, restarts };
        self.health
    }

    /// A worker's K3s has no API server, and tells its unit when it is ready. Only one that was
    /// started before this package was installed has no run.
    async fn serves(&mut self, has_run: bool) -> Option<bool> {
        if !self.is_worker {
            return timeout(PROBE_TIMEOUT, self.probe.serves()).await.unwrap_or(Some(false));
        }
        let kubelet = TcpStream::connect((Ipv4Addr::LOCALHOST, KUBELET_HEALTH_PORT));
        Some(has_run || timeout(PROBE_TIMEOUT, kubelet).await.is_ok_and(|open| open.is_ok()))
    }

    fn is_expected(&mut self, now: Instant) -> bool {
        self.installed.take_if(|(at, _)| *at + ABSENT_INTERVAL <= now);
        let find = || (now, blocking(|| Installation::of_host(self.is_worker)));
        match &self.installed.get_or_insert_with(find).1 {
            Some(found) => !found.is_masked,
            None => self.health.state != K3sState::Absent && !self.is_worker,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::K3sState::{Absent, Down, Ready, Starting};
    use super::*;

    #[test]
    fn k3s_is_ready_only_by_its_port_or_by_a_unit_whose_port_is_not_known() {
        for (is_expected, run, serves, has_answered, expected) in [
            (false, None, None, false, Absent),
            (true, None, None, false, Down),
            (true, None, Some(true), true, Ready),
            (true, Some(true), None, true, Starting),
            (true, Some(false), Some(true), true, Ready),
            (true, Some(false), Some(false), true, Down),
            (true, Some(false), None, true, Down),
            (true, Some(false), None, false, Ready),
        ] {
            let signs = Signs { is_expected, run, serves, has_answered };
            assert_eq!(state(signs), expected, "{signs:?}");
        }
    }
}
