//! Determines whether the local K3s is serving, and publishes the result.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::k3s_probe::ReadinessProbe;
use super::kubelet_uptime::{KUBELET_HEALTH_PORT, KubeletUptime};
use super::reports::ReportRegistry;
use super::server_report::ReportSection;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::service::detect::K3sInstallation;
use k3s_server_k3s::service::runs;
use k3s_server_settings::config::Config;

/// The check interval while K3s is installed.
const INTERVAL: Duration = Duration::from_secs(1);

/// The check interval while K3s is absent, and the interval at which its installation is looked up.
const ABSENT_INTERVAL: Duration = Duration::from_secs(5);

/// The probe timeout. An API server that takes longer to reject a request cannot serve clients
/// either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of K3s on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum K3sState {
    /// K3s is not installed, or the operator has masked its unit.
    #[default]
    Absent,
    /// K3s is stopped, is waiting to be restarted, or does not respond.
    Down,
    /// K3s has not yet notified systemd that it is ready.
    Starting,
    /// K3s' API server responds.
    Ready,
}

impl K3sState {
    /// Returns the state as one word.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Down => "down",
            Self::Starting => "starting",
            Self::Ready => "ready",
        }
    }
}

/// The report section with the health of K3s. It does not depend on the quorum or on the card.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct K3sHealth {
    pub state: K3sState,
    /// The number of automatic restarts by systemd since K3s was last started explicitly.
    pub restarts: u32,
    /// Whether K3s is down because it has not been started since the boot.
    pub awaits_first_start: bool,
}

impl ReportSection for K3sHealth {
    const NAME: &'static str = "k3s";
}

/// The observations from which the state of K3s is derived.
#[derive(Clone, Copy, Debug, Default)]
struct Observations {
    /// Whether K3s should be running: it is installed or was seen earlier, and is not masked.
    is_expected: bool,
    /// `Some` while K3s' unit is running, with `true` if it is still starting.
    run: Option<bool>,
    /// Whether the API server responds properly, or `None` if the connection failed.
    serves: Option<bool>,
    /// Whether the port has ever accepted a connection. If not, K3s' own configuration files may
    /// set a different port.
    has_accepted: bool,
}

fn state(Observations { is_expected, run, serves, has_accepted }: Observations) -> K3sState {
    match (run, serves) {
        (Some(true), _) => K3sState::Starting,
        (_, Some(true)) => K3sState::Ready,
        (Some(false), None) if !has_accepted => K3sState::Ready,
        (None, _) if !is_expected => K3sState::Absent,
        _ => K3sState::Down,
    }
}

/// Returns the address of K3s' API server under this configuration.
pub fn api_address(config: &Config) -> SocketAddr {
    let bound = config.text("bind-address").parse().ok();
    let address = bound.filter(|address: &IpAddr| !address.is_unspecified());
    let address = address.or_else(|| config.node_ips.first().copied());
    let port = config.text("https-listen-port").parse().unwrap_or(6443);
    SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), port)
}

/// A health monitor for the local K3s, on a server or a worker.
pub struct K3sWatch {
    is_worker: bool,
    probe: ReadinessProbe,
    has_accepted: bool,
    /// Whether there has been any sign of a start of K3s.
    has_started: bool,
    /// The time and result of the last lookup of K3s' installation.
    installed: Option<(Instant, Option<K3sInstallation>)>,
    health: K3sHealth,
    kubelet: KubeletUptime,
}

impl K3sWatch {
    pub fn new(config: &Config) -> Self {
        let is_worker = config.boolean("agent");
        let probe = ReadinessProbe::new(api_address(config));
        Self {
            is_worker,
            probe,
            has_accepted: false,
            has_started: false,
            installed: None,
            kubelet: KubeletUptime::default(),
            health: K3sHealth::default(),
        }
    }

    /// Publishes [`K3sHealth`] for as long as the node runs.
    pub async fn run(mut self, boards: ReportRegistry) {
        loop {
            let health = self.probe_health(boards.clock().now()).await;
            boards.publish(&health);
            let is_idle = health.state == K3sState::Absent;
            let pause =
                if is_idle { Timings::of_process().pause(ABSENT_INTERVAL) } else { INTERVAL };
            task_health::rest(boards.clock(), pause).await;
        }
    }

    /// Probes K3s and returns its current health.
    pub async fn probe_health(&mut self, now: Instant) -> K3sHealth {
        let notes = run_dir::of_handover().unwrap_or_default();
        let has_run = runs::current(&notes).is_ok_and(|run| !run.is_empty());
        // The unit is already starting while it waits for the first K3s of a new cluster.
        let mut is_starting = runs::is_starting(&notes);
        if is_starting && self.is_worker {
            is_starting = blocking(|| self.kubelet.ready_for(&notes, now)).is_none();
        }

        let run = if has_run || is_starting { Some(is_starting) } else { None };

        let serves = if is_starting { None } else { self.serves(has_run).await };
        self.has_accepted |= serves.is_some();
        let is_expected = has_run || serves == Some(true) || self.is_expected(now);

        let state =
            state(Observations { is_expected, run, serves, has_accepted: self.has_accepted });
        let restarts = runs::restarts(&notes);
        self.has_started |= run.is_some() || restarts.is_some() || self.has_accepted;
        self.health = K3sHealth {
            state,
            restarts: restarts.unwrap_or(self.health.restarts),
            awaits_first_start: state == K3sState::Down && !self.has_started,
        };
        self.health
    }

    /// Returns whether K3s is serving. A worker's K3s has no API server, so its unit's readiness is
    /// used instead. The kubelet is probed only if K3s was started before this package was
    /// installed, in which case no run is recorded.
    async fn serves(&mut self, has_run: bool) -> Option<bool> {
        if !self.is_worker {
            return timeout(PROBE_TIMEOUT, self.probe.serves()).await.unwrap_or(Some(false));
        }
        let kubelet = TcpStream::connect((Ipv4Addr::LOCALHOST, KUBELET_HEALTH_PORT));
        Some(has_run || timeout(PROBE_TIMEOUT, kubelet).await.is_ok_and(|open| open.is_ok()))
    }

    fn is_expected(&mut self, now: Instant) -> bool {
        self.installed.take_if(|(at, _)| *at + ABSENT_INTERVAL <= now);
        let find =
            || (now, blocking(|| K3sInstallation::of_host(BoardRole::worker_if(self.is_worker))));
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
    fn k3s_is_ready_if_its_port_responds_or_its_unit_is_ready_and_the_port_is_unknown() {
        for (is_expected, run, serves, has_accepted, expected) in [
            (false, None, None, false, Absent),
            (true, None, None, false, Down),
            (true, None, Some(true), true, Ready),
            (true, Some(true), None, true, Starting),
            (true, Some(false), Some(true), true, Ready),
            (true, Some(false), Some(false), true, Down),
            (true, Some(false), None, true, Down),
            (true, Some(false), None, false, Ready),
        ] {
            let observations = Observations { is_expected, run, serves, has_accepted };
            assert_eq!(state(observations), expected, "{observations:?}");
        }
    }
}
