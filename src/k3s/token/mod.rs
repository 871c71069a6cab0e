//! Keeps one token for K3s and the datastore.
//!
//! Root [`take`]s token and CA over from the daemon. [`bootstrap`] knows which token K3s' data
//! opens with, by what the [`store`] holds, and [`rotate`] changes it on both sides.

pub mod bootstrap;
pub mod rotate;
pub mod store;
mod supervisor;
pub mod take;
