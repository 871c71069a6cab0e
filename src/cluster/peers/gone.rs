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
const PAUSES: [Duration; 7] = [
    Duration::ZERO,
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
];

/// The timeout of a probe. A running host accepts or refuses at once.
const ANSWER_MAX: Duration = Duration::from_millis(250);

/// The start times of the probes of a host that may be off. There are several, because the kernel
/// only retransmits a SYN after a second, so only a new probe gets through a link that has just
/// recovered.
const KNOCKS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(190)];

/// The result of a TCP probe of one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Knock {
    /// The host is up, but no process listens.
    Refused,
    Opened,
    /// The host did not respond, which proves nothing.
    Silence,
}

/// A function that returns a node's verified addresses, or `None` for an unknown node.
type Places<'a> = dyn Fn() -> Option<Vec<SocketAddr>> + Send + Sync + 'a;

/// Completes when the process of `node` has ended.
pub(super) async fn gone(doors: &Inbound, node: NodeId, places: &Places<'_>) {
    let mut arrivals = doors.arrivals();
    let mut has_called = doors.knows(node);
    loop {
        if let Some(end) = doors.open(node) {
            end.comes().await;
        } else if !has_called {
            if arrivals.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }
        has_called = false;
        if has_ended(doors, node, places).await {
            return;
        }
    }
}

async fn has_ended(doors: &Inbound, node: NodeId, places: &Places<'_>) -> bool {
    for pause in PAUSES {
        sleep(pause).await;
        if doors.open(node).is_some() {
            continue;
        }
        let Some(places) = places() else { return false };
        let knocks = join_all(places.into_iter().map(|place| knock(place, ANSWER_MAX))).await;
        if is_proof(&knocks) {
            return true;
        }
    }
    false
}

/// Returns whether a node's host appears to be off, because none of these addresses responds to a
/// probe.
pub(super) async fn is_off(places: Vec<SocketAddr>) -> bool {
    let knocks = places.iter().flat_map(|place| KNOCKS.map(|when| (*place, when)));
    let knocks = knocks.map(|(place, when)| async move {
        sleep(when).await;
        knock(place, ANSWER_MAX.saturating_sub(when)).await
    });
    let knocks = join_all(knocks).await;
    !knocks.is_empty() && knocks.iter().all(|knock| *knock == Knock::Silence)
}

async fn knock(address: SocketAddr, patience: Duration) -> Knock {
    match timeout(patience, TcpStream::connect(address)).await {
        Ok(Ok(_opened)) => Knock::Opened,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => Knock::Refused,
        Ok(Err(_)) | Err(_) => Knock::Silence,
    }
}

/// Returns whether the probes prove that the process has ended. Timeouts are ignored, because one
/// address may be outdated.
fn is_proof(knocks: &[Knock]) -> bool {
    knocks.contains(&Knock::Refused) && !knocks.contains(&Knock::Opened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_without_an_answer_elsewhere_is_proof() {
        use Knock::{Opened, Refused, Silence};
        for (knocks, expected) in [
            (&[][..], false),
            (&[Refused], true),
            (&[Refused, Silence], true),
            (&[Refused, Opened], false),
            (&[Silence], false),
            (&[Opened], false),
        ] {
            assert_eq!(is_proof(knocks), expected, "{knocks:?}");
        }
    }
}
