//! The settings that boards have in common, for `config apply` and `config new-board`.
//!
//! [`shared`] selects from k3s-server's and K3s' configuration what all servers should have, and
//! [`shared_values`] what `config apply` gives them. [`entries`] describes those values in one
//! board's files, [`three_way`] decides which of them change, and [`redaction`] hides secrets.
//! [`new_board`] derives the configuration of a new board from this one's.

pub mod entries;
pub mod new_board;
pub mod redaction;
pub mod shared;
pub mod shared_values;
pub mod three_way;
