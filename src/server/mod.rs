//! The daemon put together: every part is made, connected, run and stopped here, and nowhere else.
//!
//! # Shape
//!
//! `process` has what outlasts everything: journal, runtime, signals. `restart_loop` runs one
//! instance of a node after the other; `instance` is one: open the data directory, start Raft,
//! serve, become ready, wait, stop. What a phase makes is handed to the next by value, so nothing
//! can be used before it exists.
//!
//! `background` lists the tasks beside it, and `tasks` owns them. `start` makes a node that takes
//! part. `upkeep` keeps it fit, `host` speaks with the rest of the board. `wiring` answers what one
//! module asks of the others.
//!
//! # Invariants
//!
//! - There is one way out: [`Shutdown`]. A signal, a panic, a failed log, a failed store and a
//!   failed listener all take it.
//! - Stopping goes from the outside in: no new connections, calls under way finish, the state is
//!   made durable, the log is closed.
//!
//! # Not here
//!
//! How log, store, Raft and the API do their work: that is decided in the modules that are put
//! together here.

mod background;
mod context;
mod error;
mod error_code;
mod instance;
mod live;
mod metrics_server;
mod names;
mod process;
mod restart_loop;
mod tasks;

mod host;
mod start;
mod upkeep;
mod wiring;

pub use error::{Ended, RunError, refuse};
pub use host::address::{
    of_default_route as address_of_default_route, of_host as addresses_of_host,
    of_interfaces as addresses_of_interfaces,
};
pub use process::run;
