//! The one check that every proposal passes, whether it comes from a client, a peer or the daemon.
//!
//! openraft takes a refusal of the log as fatal, and every member stops at an entry that it cannot
//! decode. It accepts only a [`LogCommand`], so no caller can propose such an entry.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

use crate::ProposeError;
use crate::transport::MESSAGE_BYTES_MAX;
use k3s_server_base::limits;
use k3s_server_store::command::Encoded;
use k3s_server_store::wal::Wal;

// What fits into the log also fits into a message to a peer.
const _: () = assert!(2 * limits::WAL_RECORD_BYTES_MAX <= MESSAGE_BYTES_MAX as u64);

/// A command that the log, the network and every member can take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogCommand(Encoded);

impl LogCommand {
    /// Checks a proposal.
    pub(crate) fn check(command: Encoded, log: &Wal) -> Result<Self, ProposeError> {
        let found = command.bytes().len();
        let expected = log.payload_bytes_max();
        if found > expected {
            return Err(ProposeError::TooLarge { found, expected });
        }

        match command.decode() {
            Ok(_) => Ok(Self(command)),
            Err(error) => Err(ProposeError::Undecodable(error.to_string())),
        }
    }

    /// Wraps the payload of an entry that a leader has already appended.
    pub(crate) const fn of_entry(payload: Bytes) -> Self {
        Self(Encoded::from_log(payload))
    }
}

impl Deref for LogCommand {
    type Target = Encoded;

    fn deref(&self) -> &Encoded {
        &self.0
    }
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
