//! The dates and the renewal of K3s' [`certificates`] and of its certificate [`authorities`].
//! K3s stores its [`password_file`] together with them.

pub mod authorities;
pub mod certificates;
pub mod password_file;
