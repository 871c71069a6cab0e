//! The dates and the renewal of K3s' [`certificates`] and of its certificate [`authorities`].

pub mod authorities;
pub mod certificates;
