//! K3s' own configuration: its files, its unit and the unit's environment.
//!
//! [`effective`] reads that configuration. Before the first start, [`carry`] copies the settings
//! that k3s-server acts on, including those that `membership` selects. [`differences`] compares the
//! two configurations for `check` and the import, and [`conflicts`] does so for a running board.
//! [`adopt`] takes over a K3s that the operator has pointed at this datastore by hand.
//! [`start_refusal`] keeps a new board with an invalid K3s configuration from starting.
//! [`previous_settings`] keeps K3s from using the files of a setting that has changed.
//! [`lost_settings`] keeps a board from running without the settings that it has had.

pub mod adopt;
pub mod carry;
pub mod conflicts;
pub mod differences;
pub mod lost_settings;
pub(crate) mod membership;
pub mod previous_settings;
pub mod start_refusal;

pub use crate::service::effective;
