//! Restarts K3s when its board has lost the address that K3s started with.
//!
//! The kubelet and flannel keep that address until they exit. The handover therefore records it
//! ([`note`]), and the daemon watches the board's addresses ([`follow`]). When the recorded address
//! is gone, the daemon requests a handover, which restarts K3s ([`has_lost`]). Pods keep running.
//!
//! # Invariants
//!
//! - K3s is not restarted while the board still has the address, or has no other address. The
//!   exception is a [superseded](HostNetwork::is_superseded) address, which counts as lost.
//! - After each restart, a superseded address is kept for longer. A cable that comes and goes
//!   therefore leaves K3s on the other interface.

use std::collections::BTreeSet;
use std::fs::{self};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};

use crate::network::address_choice::HostNetwork;
use crate::network::recorder::SubnetRecorder;
use crate::service::runs;
use k3s_server_base::backoff::Backoff;
use k3s_server_base::env::Clock;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_host::root_requests::RootRequest;
use k3s_server_settings::config::Config;

/// The file in the handover's runtime directory that holds the address.
const FILE: &str = "own-address";

/// The polling interval. A set of addresses counts once two polls in a row have found it.
const INTERVAL: Duration = Duration::from_secs(3);

type Addresses = BTreeSet<IpAddr>;

/// Returns the addresses of all interfaces, or `None` if they cannot be read.
pub fn addresses() -> Option<BTreeSet<IpAddr>> {
    let ip = |one: InterfaceAddress| {
        let address = one.address?;
        let four = address.as_sockaddr_in().map(|four| IpAddr::V4(four.ip()));
        four.or_else(|| address.as_sockaddr_in6().map(|six| IpAddr::V6(six.ip())))
    };
    Some(getifaddrs().ok()?.filter_map(ip).collect())
}

/// Returns whether no interface has the address. If the addresses cannot be read, this is false.
pub fn is_gone(address: IpAddr) -> bool {
    addresses().is_some_and(|all| !all.contains(&address))
}

/// Returns the address with which K3s was last started since the boot.
pub(crate) fn noted(runtime_dir: &Path) -> Option<IpAddr> {
    fs::read_to_string(runtime_dir.join(FILE)).ok()?.parse().ok()
}

/// Returns the address that K3s started with, if the board has lost it. `interface` is the value of
/// `flannel-iface`.
pub fn has_lost(runtime_dir: &Path, network: &HostNetwork, interface: &str) -> Option<IpAddr> {
    noted(runtime_dir).filter(|it| is_gone(*it) || network.is_superseded(interface, *it))
}

/// Records the address that K3s is about to detect, or `None` if the operator has configured one.
pub fn note(runtime_dir: &Path, address: Option<IpAddr>) -> io::Result<()> {
    let text = address.map(|address| address.to_string()).unwrap_or_default();
    small_file::publish(&runtime_dir.join(FILE), text.as_bytes(), 0o644)
}

/// The state that limits handover requests to one for each stable set of addresses without K3s'
/// own.
#[derive(Default)]
struct Watch {
    last: Addresses,
    reported: Option<Addresses>,
}

impl Watch {
    fn record_addresses(&mut self, noted: IpAddr, now: Addresses) -> bool {
        let is_steady = self.last == now;
        self.last = now;
        if self.last.contains(&noted) {
            self.reported = None;
            return false;
        }
        is_steady && self.reported.replace(self.last.clone()).as_ref() != Some(&self.last)
    }
}

/// The state that delays leaving a superseded address, and longer after each change of address.
struct Supersession {
    moves: Backoff,
    /// The address that K3s had at the last poll.
    in_use: Option<IpAddr>,
    since: Option<Instant>,
}

impl Supersession {
    const fn new() -> Self {
        Self { moves: Backoff::moving(), in_use: None, since: None }
    }

    /// Records a poll, and returns whether K3s' address has been superseded for long enough.
    fn is_due(&mut self, now: Instant, in_use: IpAddr, is_superseded: bool) -> bool {
        if self.in_use.replace(in_use).is_some_and(|previous| previous != in_use) {
            self.moves.count(now);
            self.since = None;
        }
        if !is_superseded {
            self.since = None;
            return false;
        }
        now >= *self.since.get_or_insert(now) + self.moves.pause(now)
    }
}

/// Returns whether K3s has reported that it is ready, which an agent does once it has its Node.
fn has_joined(handover: &Path) -> bool {
    runs::current(handover).is_ok_and(|run| !run.is_empty()) && !runs::is_starting(handover)
}

/// Watches the addresses for as long as the daemon runs. Without systemd, this does nothing.
pub async fn follow(config: &Config, clock: &dyn Clock) {
    let Some(handover) = run_dir::of_handover() else { return };
    let mut watch = Watch::default();
    let mut supersession = Supersession::new();
    let mut recorder: Option<SubnetRecorder> = None;
    let db_dir = &config.db_dir;
    let interface = config.text("flannel-iface");
    // On a server, the datastore records the subnet.
    let is_worker = config.boolean("agent");

    loop {
        task_health::rest(clock, INTERVAL).await;
        let Some(noted) = noted(&handover) else { continue };
        let network = HostNetwork::of_board(db_dir);
        if is_worker {
            recorder.take_if(|it| it.address() != noted);
            let recorder = recorder.get_or_insert_with(|| SubnetRecorder::new(noted, clock.now()));
            recorder.update(db_dir, &network, clock.now(), || has_joined(&handover)).await;
        }

        let Some(mut usable) = addresses() else { continue };
        let is_superseded = network.is_superseded(interface, noted);
        if supersession.is_due(clock.now(), noted, is_superseded) {
            usable.remove(&noted);
        }

        if watch.record_addresses(noted, usable)
            && let Err(error) = RootRequest::Handover.make()
        {
            tracing::warn!(%error, "cannot request a restart of K3s after this board lost the address {noted}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each poll is given as the last bytes of its addresses.
    type Looks = &'static [&'static [u8]];

    #[test]
    fn handover_is_called_once_for_each_steady_set_of_addresses_without_that_of_k3s() {
        let ip = |last: &u8| IpAddr::from([10, 0, 0, *last]);
        let cases: [(&str, Looks, &[usize]); 5] = [
            ("a second address", &[&[1], &[1, 2], &[1, 2]], &[]),
            ("another one", &[&[1], &[2], &[2], &[2]], &[2]),
            ("gone for a moment", &[&[1], &[], &[1], &[1]], &[]),
            ("none, then another one", &[&[1], &[], &[], &[2], &[2]], &[2, 4]),
            ("there and back twice", &[&[2], &[2], &[1], &[2], &[2]], &[1, 4]),
        ];
        for (what, looks, expected) in cases {
            let mut watch = Watch::default();
            let calls =
                |at: &usize| watch.record_addresses(ip(&1), looks[*at].iter().map(ip).collect());
            assert_eq!((0..looks.len()).filter(calls).collect::<Vec<_>>(), expected, "{what}");
        }
    }

    #[test]
    fn cable_that_comes_and_goes_moves_k3s_only_a_few_times() {
        let cable = IpAddr::from([10, 0, 0, 1]);
        let wifi = IpAddr::from([10, 5, 0, 1]);
        let start = Instant::now();
        let mut supersession = Supersession::new();
        let mut in_use = cable;
        let mut moves = Vec::new();

        // The cable works in every second half of a minute, and for good after 20 minutes.
        for second in (30..1_500).step_by(3) {
            let has_cable = second % 60 >= 30 || second >= 1_200;
            let now = start + Duration::from_secs(second);
            let returns = supersession.is_due(now, in_use, has_cable && in_use == wifi);
            if returns || (in_use == cable && !has_cable) {
                in_use = if returns { cable } else { wifi };
                moves.push(second);
            }
        }

        assert_eq!(moves, [60, 105, 120, 1_230]);
    }
}
