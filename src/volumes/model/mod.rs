//! What is stored and sent about volumes, and the state of the cluster that the decisions read.
//!
//! [`records`] and [`protocol`] define the formats, and [`state`] reads the cluster. Each group of
//! modules below builds on the earlier ones.

pub mod annotations;
pub mod card_space;
pub mod failure;
pub mod pods;
pub mod repository_names;
pub mod snapshot_paths;

pub mod records;
pub mod store_location;

pub mod generations;
pub mod protocol;
pub mod secrets;

pub mod history;
pub mod password_files;
pub mod state;

pub mod routine_writes;
