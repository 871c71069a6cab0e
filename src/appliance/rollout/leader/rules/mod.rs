//! The rules that every rollout follows. Nothing here does I/O or reads a clock.
//!
//! 1. A step waits only for what it endangers ([`waiting`]). Without the operator, it also waits
//!    for the [`first_board`] of an upgrade, and [`drains`] are limited.
//! 2. A failure blocks only itself ([`failures`]), and a change that may have harmed one board
//!    reaches no other ([`barring`]).
//! 3. An upgrade that a board has missed is not forgotten ([`missed`]). `reconfigure` derives
//!    missed settings and tokens from the reports, [`settling`] records which of them may
//!    be caught up on, and [`missed_settings`] compares them with the servers' files.
//! 4. A stored step does not outlast the operator's wish ([`superseded`]).

pub mod barring;
pub mod drains;
pub mod failures;
pub mod first_board;
pub mod missed;
pub mod missed_settings;
mod settling;
pub mod superseded;
pub mod waiting;
