//! Detects that a peer's process has ended or that its host is off, sooner than the election
//! timeout would.
//!
//! A process that ends takes all its connections with it, and its host refuses new ones. A process
//! that hangs or waits for a busy processor does neither: its host still takes connections in for
//! it. A host that is switched off answers nothing, and neither does a link that is broken.
//!
//! # Invariants
//!
//! - No node is taken for gone that has a connection to us, that never had one, or that answers at
//!   any place where it was found before.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::inbound::Inbound;
use k3s_server_base::types::NodeId;

/// Pauses before each knock. A process that ends closes one connection after the other, and its
/// port somewhere between them.
const PAUSES: [Duration; 7] = [
    Duration::ZERO,
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
];

/// A host that is there answers or refuses at once.
const ANSWER_MAX: Duration = Duration::from_millis(250);

/// When it is knocked at the door of a host that may be off. Several times, because a link that
/// comes back in between lets only a new knock through: the kernel repeats one after a second.
const KNOCKS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(190)];

/// What came of a knock at one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Knock {
    /// The host is there, and no process listens.
    Refused,
    Opened,
    /// No answer: it proves nothing.
    Silence,
}

/// Where a node was found before; `None` if it is unknown.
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

/// Whether the host of a node answers nothing at any place where it was found before.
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

/// One place may be an address that the node had before; the host there says nothing, as a rule.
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
