//! The three rules that every rollout follows. Nothing here does I/O or reads a clock.
//!
//! 1. A step waits only for what it endangers ([`waiting`]).
//! 2. A failure blocks only itself ([`failures`]), and a change that may have harmed one board
//!    reaches no other ([`barring`]).
//! 3. An upgrade that a board has missed is not forgotten ([`missed`]). `reconfigure` derives missed
//!    settings and tokens from the boards' reports, and [`settling`] records which of them may be
//!    caught up on.

pub mod barring;
pub mod failures;
pub mod missed;
mod settling;
pub mod waiting;
