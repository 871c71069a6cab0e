//! The decisions that change the rollout record. The leader makes them, except that any server
//! stores an operator's request.
//!
//! Start with [`transitions`]. [`sequencing`] chooses among them by the [`rules`], and
//! [`decisions`] adds the timers and the rollouts that need no operator.

pub(super) mod card_records;
mod conversion;
pub mod decisions;
pub mod rules;
pub mod sequencing;
mod transitions;

#[cfg(test)]
mod unattended_tests;
