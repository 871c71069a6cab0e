//! The messages between the daemon and its feature process. Each is one line of JSON. Both ends run
//! the same program, so the messages are no stable interface.

use serde::{Deserialize, Serialize};

use k3s_server_base::task_health::TaskFailure;

/// The size of the longest line that the daemon reads.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// A message from the feature process.
#[derive(Debug, Serialize, Deserialize)]
pub enum FeatureMessage {
    /// The new content of a report section.
    Section { name: String, json: String },
    /// The tasks that do not do all of their work. The message also shows that the process runs.
    Health(Vec<TaskFailure>),
}

/// What the daemon knows of the leader. It sends this at every change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Leadership {
    #[default]
    NoLeader,
    OtherServer,
    ThisServer,
}
