//! D-Bus integration: a client of logind, and the service `io.k3s.Server1`.
//!
//! # Structure
//!
//! [`connect`] connects to the system bus, if there is one. [`logind`] prepares this node for a
//! shutdown, and [`server1`] is our own object. Its methods are implemented behind [`DbusBackend`],
//! so this module runs without a node.
//!
//! # Invariants
//!
//! - Nothing depends on the bus. In a container or on a laptop without one, everything else works,
//!   and only debug lines note its absence.
//! - Reading properties has no side effects. Methods are restricted to root and to callers that
//!   polkit allows.
//!
//! # Out of scope
//!
//! Notifications to systemd (readiness, watchdog, status): `systemd`, which needs no bus.

pub mod logind;
pub mod server1;

mod authority;

use std::time::Duration;

use k3s_server_base::isolation;

pub use server1::{ConditionRow, DbusBackend, MemberRow, PropertyValues};
pub use zbus::Connection;

/// The timeout for connecting. A working bus responds much sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for calling a service on the bus, which may have to be started first.
const CALL_TIMEOUT: Duration = Duration::from_secs(25);

/// Connects to the system bus at `$DBUS_SYSTEM_BUS_ADDRESS` or the default socket. Returns `None`
/// if there is none.
pub async fn connect() -> Option<Connection> {
    // On the machine's own bus, a demo or a test would take a real server's name, and would delay
    // the machine's shutdown.
    if isolation::is_isolated() && std::env::var_os("DBUS_SYSTEM_BUS_ADDRESS").is_none() {
        return None;
    }

    let bus = zbus::connection::Builder::system().method_timeout(CALL_TIMEOUT).build();
    match tokio::time::timeout(CONNECT_TIMEOUT, bus).await {
        Ok(Ok(bus)) => Some(bus),
        Ok(Err(error)) => {
            tracing::debug!(%error, "there is no system bus; continuing without D-Bus");
            None
        }
        Err(_elapsed) => {
            tracing::debug!("the system bus is not responding; continuing without D-Bus");
            None
        }
    }
}
