//! The integration with systemd: readiness, status, watchdog and signals.
//!
//! Without a service manager, everything still works, and no messages are sent.
//!
//! # Structure
//!
//! [`Notifier`] sends the messages. [`Readiness`] sends READY=1 once every component is ready.
//! [`Watchdog`] notifies systemd's watchdog as long as the Raft loop updates its [`LoopHeartbeat`].
//! [`Shutdown`] is the only way in which the process stops, whatever the cause. [`Phases`] records
//! the startup phase, from which [`health`] decides whether a new release may stay.
//! [`extend_while_moving`] extends systemd's timeouts.
//!
//! # Invariants
//!
//! - READY=1 is sent at most once, and only when all latches are set.
//! - Once Raft runs, the watchdog is notified only while its loop is alive, and never by a timer
//!   alone.
//! - The first reason to stop is the one that is reported. Later ones are ignored.

pub mod health;
pub mod phase;

mod exit;
mod notify;
mod progress;
mod ready;
mod shutdown;
mod watchdog;

pub use exit::Exit;
pub use notify::Notifier;
pub use phase::{Phases, StartupPhase};
pub use progress::extend_while_moving;
pub use ready::{Latch, Readiness};
pub use shutdown::{Shutdown, StopReason};
pub use watchdog::{LoopHeartbeat, Watchdog};
