//! The tasks that keep a running node fit, and those that end its instance when it cannot go on.

pub(super) mod backoff;
pub(super) mod certificates;
pub(super) mod contacts;
pub(super) mod failures;
pub(super) mod liveness;
pub(super) mod lost_peers;
pub(super) mod space;
