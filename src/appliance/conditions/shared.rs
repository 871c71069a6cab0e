//! What the reports say of the cluster's address, of a rollout and of K3s' certificates.

use crate::boards::Board;

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shared {}

impl Shared {
    pub(super) const fn of(_reports: &[Board]) -> Self {
        Self {}
    }

    /// The board that has its turn in a rollout.
    pub const fn turn(&self) -> Option<&str> {
        None
    }
}
