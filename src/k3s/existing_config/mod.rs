//! K3s' own configuration: its files, its unit and the unit's environment.
//!
//! [`effective`] reads that configuration. Before the first start, [`carry`] copies the settings
//! that k3s-server acts on, including those that `membership` selects. [`differences`] compares the
//! two configurations for `check` and the import, and [`conflicts`] does so for a running board.
//! [`adopt`] takes over a K3s that the operator has pointed at this datastore by hand.
//! [`start_refusal`] keeps a new board with an invalid K3s configuration from starting.
//! [`shared`] selects from both configurations what all servers should have, and
//! [`shared_values`] what `config apply` gives them. [`entries`] describes those values in one
//! board's files, [`three_way`] decides which of them change, and [`redaction`] hides secrets.
//! [`new_board`] derives the configuration of a new board from this one's.
//! [`previous_settings`] keeps K3s from using the files of a setting that has changed.
//! [`lost_settings`] keeps a board from running without the settings that it has had.

pub mod adopt;
pub mod carry;
pub mod conflicts;
pub mod differences;
pub mod entries;
pub mod in_force;
pub mod lost_settings;
pub(crate) mod membership;
pub mod new_board;
pub mod previous_settings;
pub mod redaction;
pub mod shared;
pub mod shared_values;
pub mod start_refusal;
pub mod three_way;

pub use crate::service::effective;
