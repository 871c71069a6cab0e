//! What every server knows of every other one, and the records that they share.
//!
//! # Shape
//!
//! Each server has a *report* made of [`ReportSection`]s, which the parts of the program publish.
//! [`Boards`] holds the newest report of every member, and `exchange` carries them between the
//! servers. [`K3sHealth`] is the section that most others build on. What must outlast a power cut
//! is a [`record`].
//!
//! # Invariants
//!
//! - Reports are in memory only. They need no quorum, wait for no card, and write to none.
//! - A section that a release does not know, or cannot read, is absent for it.

mod exchange;
mod k3s_health;
mod k3s_probe;
pub mod record;
mod reports;
pub mod silence;

pub use exchange::{answer, ask, exchange, reply};
pub use k3s_health::{K3sHealth, K3sState, K3sWatch, api_address};
pub use reports::{Boards, ReportChanges, ReportSection, ReportedBoard};
