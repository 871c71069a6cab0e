//! Detects that a peer's process has ended or that its host is off, sooner than the election
//! timeout would.
//!
//! When a process ends, its connections close and its host refuses new ones. Neither happens for a
//! process that hangs or waits for the CPU, because its host still accepts connections for it. A
//! host that is switched off, or behind a broken link, does not respond at all.
//!
//! # Invariants
//!
//! - A node is never reported as gone if it has a connection to this node, never had one, or
//!   accepts connections at any of its verified addresses.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::inbound::Inbound;
use k3s_server_base::types::NodeId;

/// The delays before successive probes. An exiting process closes its connections one by one, and
/// its listening socket at some point in between.
const PROBE_DELAYS: [Duration; 7] = [
    Duration::ZERO,
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
];

/// The timeout of a probe. A running host accepts or refuses at once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// The start times of the probes of a host that may be off. There are several, because the kernel
/// only retransmits a SYN after a second, so only a new probe gets through a link that has just
/// recovered.
const PROBE_OFFSETS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(190)];

/// The result of a TCP probe of one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// The host is up, but no process listens.
    Refused,
    Opened,
    /// The host did not respond, which proves nothing.
    NoResponse,
}

/// A function that returns a node's verified addresses, or `None` for an unknown node.
type AddressLookup<'a> = dyn Fn() -> Option<Vec<SocketAddr>> + Send + Sync + 'a;

/// Completes when the process of `node` has ended.
pub(super) async fn gone(inbound: &Inbound, node: NodeId, addresses: &AddressLookup<'_>) {
    let mut arrivals = inbound.arrivals();
    let mut has_called = inbound.knows(node);
    loop {
        if let Some(end) = inbound.open(node) {
            end.wait().await;
        } else if !has_called {
            if arrivals.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }
        has_called = false;
        if has_ended(inbound, node, addresses).await {
            return;
        }
    }
}

async fn has_ended(inbound: &Inbound, node: NodeId, addresses: &AddressLookup<'_>) -> bool {
    for delay in PROBE_DELAYS {
        sleep(delay).await;
        if inbound.open(node).is_some() {
            continue;
        }
        let Some(addresses) = addresses() else { return false };
        let probes =
            join_all(addresses.into_iter().map(|target| probe(target, PROBE_TIMEOUT))).await;
        if proves_exit(&probes) {
            return true;
        }
    }
    false
}

/// Returns whether a node's host appears to be off, because none of these addresses responds to a
/// probe.
pub(super) async fn is_off(addresses: Vec<SocketAddr>) -> bool {
    let probes = addresses.iter().flat_map(|target| PROBE_OFFSETS.map(|when| (*target, when)));
    let probes = probes.map(|(target, when)| async move {
        sleep(when).await;
        probe(target, PROBE_TIMEOUT.saturating_sub(when)).await
    });
    let probes = join_all(probes).await;
    !probes.is_empty() && probes.iter().all(|probe| *probe == ProbeResult::NoResponse)
}

async fn probe(address: SocketAddr, limit: Duration) -> ProbeResult {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_opened)) => ProbeResult::Opened,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            ProbeResult::Refused
        }
        Ok(Err(_)) | Err(_) => ProbeResult::NoResponse,
    }
}

/// Returns whether the probes prove that the process has ended. Timeouts are ignored, because one
/// address may be outdated.
fn proves_exit(probes: &[ProbeResult]) -> bool {
    probes.contains(&ProbeResult::Refused) && !probes.contains(&ProbeResult::Opened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_is_proven_only_if_one_address_refuses_and_none_accepts() {
        use ProbeResult::{NoResponse, Opened, Refused};
        for (probes, expected) in [
            (&[][..], false),
            (&[Refused], true),
            (&[Refused, NoResponse], true),
            (&[Refused, Opened], false),
            (&[NoResponse], false),
            (&[Opened], false),
        ] {
            assert_eq!(proves_exit(probes), expected, "{probes:?}");
        }
    }
}
