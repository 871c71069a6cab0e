//! Keeps the tokens of K3s and the datastore equal.
//!
//! [`bootstrap`] determines from the [`store`] which token decrypts K3s' data, and [`rotate`]
//! changes the token on both sides.

pub mod bootstrap;
pub mod rotate;
pub mod store;
mod supervisor;
