//! Brings a board up to date that has missed settings or a token, or has a new SD card.
//!
//! Every server derives the [`differences`] from the boards' reports, and they become conditions.
//! The leader uses [`decide`] to start a rollout for those that need no command.
//!
//! # Invariants
//!
//! - Only a change whose rollout has succeeded goes to another board, while a server has it.
//! - A value that the operator has edited on a board stays, unless a file was applied since.
//! - A catch-up that has not ended its difference is not repeated while the board stays on.

mod comparison;
mod decision;
mod task;

pub use comparison::DesiredState;
pub use decision::{CatchUp, decide, differences, newly_settled};
pub(super) use task::CatchUpTask;

#[cfg(test)]
mod tests;
