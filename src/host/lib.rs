//! Adapters to the services of the host: systemd, D-Bus, the journal, HTTP and the power supply.
//!
//! No module of this package depends on another one; see docs/internals/architecture.md.

pub mod dbus;
pub mod http_client;
pub mod root_requests;
pub mod systemctl;
pub mod telemetry;
pub mod undervoltage;
