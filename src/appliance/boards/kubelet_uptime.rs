//! Recognizes a worker's K3s that works, although it has not notified systemd yet.
//!
//! K3s' agent notifies systemd only after its network policy controller has seen a new heartbeat
//! of a ready Node. If the Node became ready just before, that heartbeat comes five minutes later.
//! The readiness of the Node itself is checked separately.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use k3s_server_k3s::service::runs;

/// The loopback port of the kubelet's `/healthz` endpoint.
pub(super) const KUBELET_HEALTH_PORT: u16 = 10248;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which the kubelet must have run. A K3s whose network fails exits sooner.
const READY_AFTER: Duration = Duration::from_secs(45);

/// The time since which the kubelet has been listening, within one run of K3s.
#[derive(Debug, Default)]
pub(crate) struct KubeletUptime {
    run: String,
    since: Option<Instant>,
}

impl KubeletUptime {
    /// Returns for how long a K3s that is still starting has counted as ready, if it does.
    pub(crate) fn ready_for(&mut self, handover_dir: &Path, now: Instant) -> Option<Duration> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, KUBELET_HEALTH_PORT));
        let is_listening = runs::is_starting(handover_dir)
            && TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok();
        self.observe(runs::current(handover_dir).unwrap_or_default(), is_listening, now)
    }

    fn observe(&mut self, run: String, is_listening: bool, now: Instant) -> Option<Duration> {
        if !is_listening || run.is_empty() {
            self.since = None;
        } else if self.since.is_none() || run != self.run {
            self.since = Some(now);
        }
        self.run = run;

        now.checked_duration_since(self.since? + READY_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_is_ready_once_its_kubelet_has_lasted_within_one_run() {
        let began = Instant::now();
        let mut uptime = KubeletUptime::default();

        for (seconds, run, is_listening, expected) in [
            (0, "a", false, None),
            (100, "a", true, None),
            (150, "a", true, Some(5)),
            (151, "b", true, None),
            (200, "b", true, Some(4)),
            (201, "b", false, None),
        ] {
            let now = began + Duration::from_secs(seconds);
            let ready_for = uptime.observe(run.to_owned(), is_listening, now);
            assert_eq!(ready_for, expected.map(Duration::from_secs), "after {seconds} s");
        }
    }
}
