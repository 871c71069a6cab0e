//! The maintenance tasks of a running node, and the tasks that stop it after a fatal failure.

pub(super) mod certificates;
pub(super) mod contacts;
pub(super) mod failures;
pub(super) mod liveness;
pub(super) mod lost_peers;
pub(super) mod space;
