//! Assembles the daemon. Every component is created, connected, run and stopped here.
//!
//! # Structure
//!
//! `process` owns what lasts for the whole process: logging, the runtime and signal handlers.
//! `restart_loop` runs one node instance after another. `instance` runs a single one: it opens the
//! data directory, starts Raft, serves, becomes ready, waits and stops. Each phase passes its
//! results to the next by value, so nothing can be used before it exists.
//!
//! `start` bootstraps, joins or resumes a node. `background` lists the background tasks, and
//! `tasks` owns them. `feature_process` supervises the child process, and `contained` keeps the
//! panics of request handlers from the datastore. `upkeep` has maintenance tasks, `host` integrates
//! with the operating system, and `wiring` implements the traits through which modules call each
//! other.
//!
//! # Invariants
//!
//! - [`Shutdown`] is the only way to stop. A signal, a panic outside a feature, and a failure of
//!   the log, the store or a listener all use it.
//! - The server stops in this order: it accepts no new connections, finishes the requests in
//!   progress, writes the state to disk, and closes the log.
//!
//! # Out of scope
//!
//! The logic of the log, the store, Raft and the API, which is in the modules that this one
//! assembles.

mod background;
mod contained;
mod context;
mod error;
mod error_code;
mod feature_process;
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

pub use error::{ProcessFailure, RunError, refuse};
pub use host::address::{
    of_default_route as address_of_default_route, of_host as addresses_of_host,
    of_interfaces as addresses_of_interfaces,
};
pub use process::run;
pub(crate) use start::early_flags_check::predict_correction;
