//! A K3s that was on the board before k3s-server.
//!
//! [`effective`] reads what it is told by its unit and its files. [`differences`] compares that to
//! our configuration, [`carry`] brings it over before the first start, and [`adopt`] does so for a
//! K3s that its owner has pointed at this datastore.

pub mod adopt;
pub mod carry;
pub mod differences;
pub mod effective;
