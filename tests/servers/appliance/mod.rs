//! Tests of the daemon as a service: watchdog, D-Bus, startup phases, credentials and status.
//!
//! The binary and the message bus are real. logind and systemd are fakes with a few methods.

mod bus;
mod on_the_bus;
mod service;
