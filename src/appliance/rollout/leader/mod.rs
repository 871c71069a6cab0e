//! The decisions that change the rollout record. The leader makes them, except that any server
//! stores an operator's request.
//!
//! Start with [`transitions`]. [`sequencing`] chooses among them by the [`rules`], and [`decisions`]
//! adds the timers and the rollouts that need no operator.

pub mod decisions;
pub mod rules;
pub mod sequencing;
pub(super) mod suspect_upgrades;
mod transitions;
