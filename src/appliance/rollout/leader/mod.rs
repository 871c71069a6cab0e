//! The decisions that change the rollout record. The leader makes them, except that any server
//! stores an operator's request.

pub mod decisions;
pub mod rules;
pub mod sequencing;
pub(super) mod suspect_upgrades;
