//! Finds out whether the K3s of this board serves, and publishes that.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::k3s_probe::Probe;
use super::reports::{Boards, Section};
use k3s_server_platform::dbus::units::{self, UnitState};
use k3s_server_platform::dbus::{self, Connection};
use k3s_server_settings::config::Config;

/// Between two looks at a K3s that is there.
const INTERVAL: Duration = Duration::from_secs(1);

/// Between two looks for one that is not, or for the system bus.
const ABSENT_INTERVAL: Duration = Duration::from_secs(5);

/// An API server that needs longer for a refusal serves no client either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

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

impl Section for K3sHealth {
    const NAME: &'static str = "k3s";
}

/// What a unit says without a probe; `None`: the port decides.
fn by_unit(unit: &UnitState, is_installed: bool) -> Option<K3sState> {
    match (unit.active.as_str(), unit.sub.as_str()) {
        ("active" | "reloading", _) => None,
        ("activating", "auto-restart" | "auto-restart-queued") | ("deactivating", _) => {
            Some(K3sState::Down)
        }
        ("activating", _) => Some(K3sState::Starting),
        // K3s' installer may have given the unit another name.
        _ if unit.load == "not-found" => None,
        _ if unit.load == "loaded" && is_installed => Some(K3sState::Down),
        _ => Some(K3sState::Absent),
    }
}

/// Watches the K3s of this board.
pub struct K3sWatch {
    probe: Probe,
    /// K3s was found at the probe's address. Its own files may name another one.
    has_answered: bool,
    is_installed: fn() -> bool,
    bus: Option<Connection>,
    bus_tried: Option<Instant>,
}

impl K3sWatch {
    /// For the K3s that this configuration describes. `is_installed` looks for its program.
    pub fn new(config: &Config, is_installed: fn() -> bool) -> Self {
        let bound = config.text("bind-address").parse().ok();
        let address = bound.filter(|address: &IpAddr| !address.is_unspecified());
        let address = address.or_else(|| config.node_ips.first().copied());
        let port = config.text("https-listen-port").parse().unwrap_or(6443);
        let address = SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), port);
        let probe = Probe::new(address);
        Self { probe, has_answered: false, is_installed, bus: None, bus_tried: None }
    }

    /// Publishes [`K3sHealth`] for as long as the node runs.
    pub async fn run(mut self, boards: Boards) {
        let mut health = K3sHealth::default();
        loop {
            health = self.look(health, boards.clock().now()).await;
            boards.publish(&health);
            let is_idle = health.state == K3sState::Absent && self.bus.is_some();
            boards.clock().sleep(if is_idle { ABSENT_INTERVAL } else { INTERVAL }).await;
        }
    }

    async fn look(&mut self, before: K3sHealth, now: Instant) -> K3sHealth {
        // systemd is not asked while all is well, and is not waited for when that ends.
        if before.state == K3sState::Ready && self.has_answered {
            let state = if self.serves(false).await { K3sState::Ready } else { K3sState::Down };
            return K3sHealth { state, ..before };
        }
        let unit = self.unit(now).await;
        let restarts = unit.as_ref().map_or(before.restarts, |unit| unit.restarts);
        let was_there = before.state != K3sState::Absent;
        let is_installed = was_there || (self.is_installed)();
        let state = match unit.as_ref().and_then(|unit| by_unit(unit, is_installed)) {
            Some(state) => state,
            None if self.serves(unit.as_ref().is_some_and(UnitState::is_running)).await => {
                K3sState::Ready
            }
            None if was_there || unit.is_some_and(|unit| unit.is_running()) => K3sState::Down,
            None => K3sState::Absent,
        };
        K3sHealth { state, restarts }
    }

    /// systemd's word counts for a K3s that runs and has never had this port open.
    async fn serves(&mut self, unit_runs: bool) -> bool {
        match tokio::time::timeout(PROBE_TIMEOUT, self.probe.serves()).await {
            Ok(Some(serves)) => {
                self.has_answered = true;
                serves
            }
            Ok(None) => unit_runs && !self.has_answered,
            Err(_) => false,
        }
    }

    async fn unit(&mut self, now: Instant) -> Option<UnitState> {
        self.bus.take_if(|bus| bus.is_closed());
        let is_due = self.bus_tried.is_none_or(|at| ABSENT_INTERVAL <= now.duration_since(at));
        if self.bus.is_none() && is_due {
            (self.bus, self.bus_tried) = (dbus::connect().await, Some(now));
        }
        units::look(self.bus.as_ref()?, units::UPSTREAM).await
    }
}

#[cfg(test)]
mod tests {
    use super::K3sState::{Absent, Down, Starting};
    use super::*;

    #[test]
    fn port_is_asked_only_where_systemd_does_not_know_better() {
        for (load, active, sub, is_installed, expected) in [
            ("loaded", "active", "running", true, None),
            ("not-found", "inactive", "dead", true, None),
            ("loaded", "activating", "start", true, Some(Starting)),
            ("loaded", "activating", "auto-restart", true, Some(Down)),
            ("loaded", "deactivating", "stop-sigterm", true, Some(Down)),
            ("loaded", "inactive", "dead", true, Some(Down)),
            ("loaded", "inactive", "dead", false, Some(Absent)),
            ("masked", "inactive", "dead", true, Some(Absent)),
        ] {
            let (load, active, sub) = (load.into(), active.into(), sub.into());
            let unit = UnitState { load, active, sub, ..UnitState::default() };
            assert_eq!(by_unit(&unit, is_installed), expected, "{unit:?}");
        }
    }
}
