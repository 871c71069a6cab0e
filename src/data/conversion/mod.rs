//! Converts a datastore or a backup into a node's state, and installs it. Both `import` and
//! `restore` use this module.
//!
//! [`source`] is the interface to the data that is read, and [`description`] names its files.
//! [`convert`] builds the new state, and `compare` verifies it against the source. [`stage`] keeps
//! the result in the data directory until it is installed.

mod compare;
pub mod convert;
pub mod description;
mod error;
mod progress;
pub mod source;
pub mod stage;

pub use error::ConversionError;
pub use progress::ConversionProgress;
