//! The daemon as a service: watchdog, D-Bus, phases, credentials, status. Real program, real message bus; what stands in
//! for the rest of the machine (logind, systemd) is a few methods on a private bus.

mod bus;
mod on_the_bus;
mod service;
