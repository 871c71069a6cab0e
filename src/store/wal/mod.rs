//! The write-ahead log. It preserves every acknowledged write through any crash, and needs one 4
//! KiB block and one fsync for an isolated write.
//!
//! On an SD card the fsync is the main cost, and a growing file pays it twice, for the data and for
//! the metadata. Log files (*slots*) are therefore filled with zeros once, in the background, and
//! are then reused. Every batch is one frame in its own blocks, and all records that arrive during
//! an fsync share the next one.
//!
//! # Structure
//!
//! [`Wal`] is the handle. [`append`](Wal::append) makes records readable immediately, and runs a
//! callback when they are durable. [`Writer`] does the I/O, on its own thread or as a task in a
//! simulation. The log handles bytes, order, log ids and Raft's hard state, but contains no Raft
//! logic.
//!
//! - `batch` decides when to write, and is the best place to start reading. `log` tracks the log's
//!   contents. Neither does I/O.
//! - `format` defines the bytes on disk, `frame` builds a frame in memory, and `segment` reads a
//!   slot.
//! - `recovery` opens the log after any crash, `salvage` reads what is left of a damaged log, and
//!   `start_over` replaces a log with a new one.
//! - `writer` is the only code that writes the frames of a running log, and `prepare` preallocates
//!   slots.
//! - `reader`, `scrub` and `inspect` only read.
//!
//! # Invariants
//!
//! - A record is acknowledged only with a [`Durable`], which only an fsync that started after the
//!   record was written can create.
//! - Votes, entries, truncations and purges are ordered by their calls to `append`.
//! - A block with acknowledged data is not overwritten until a later *durable* segment header
//!   declares that the whole segment is unneeded.
//! - Each frame has its own fsync, and only one is in flight, so a valid frame proves that all
//!   earlier frames were durable. A bad frame before a valid one is therefore corruption, while a
//!   bad frame at the end was never acknowledged.
//! - The first failed write or fsync is permanent. Nothing is acknowledged or retried afterwards.
//! - In steady state, no file is created, renamed, extended or removed.
//!
//! # Design decisions
//!
//! - *Slots keep their names.* Recycling writes a new header, with a new random generation,
//!   together with the segment's first frame. A segment switch therefore needs no extra fsync and
//!   no directory change.
//! - *A slot is free only when the newest durable header declares it free*, and not as soon as a
//!   purge is durable. The header from which recovery starts thus always finds every segment that
//!   it names.
//! - *Opening the log repeats the last frame in a new one, and syncs it.* After a failed
//!   `fdatasync` or a killed process, the page cache shows data that is not on the card, which must
//!   not be acknowledged. The repeated frame also overwrites a torn one, whose remains can then
//!   never become valid.
//! - *A clean shutdown writes one more frame*, so that damage to the last acknowledged frame is not
//!   mistaken for a torn write at the next start.
//!
//! # Out of scope
//!
//! `data_dir` manages the data directory's lock and the ballast file. The log neither interprets
//! payloads nor retries.

pub mod batch;
pub mod format;

mod error;
mod frame;
mod log;
mod segment;
mod stats;

mod recovery;
mod salvage;
mod start_over;

mod handle;
mod prepare;
mod reader;
mod scrub;
mod writer;

pub mod inspect;

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;

use k3s_server_base::limits;
use k3s_server_base::types::{ClusterId, LogId, NodeId, Vote};

pub use batch::{Durable, Urgency};
pub use error::{AppendRefused, Damage, Failed, WalOpenError};
pub use handle::Wal;
pub use recovery::{Cut, Recovery};
pub use salvage::{Lost, Salvage, salvage};
pub use scrub::Scrub;
pub use start_over::{Beginning, Old, start_over};
pub use stats::WalStats;
pub use writer::Writer;

/// A record that is appended to the log: an entry, a vote, a commit mark, a truncation or a purge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRecord {
    /// The next entry of Raft's log.
    Entry {
        /// The entry's id, whose index must continue the log.
        id: LogId,
        /// The entry's content, which the log does not interpret.
        payload: Bytes,
    },
    /// This node's latest vote.
    Vote(Vote),
    /// A mark that a quorum has stored all entries up to this one.
    Committed(LogId),
    /// Drops all entries after this one. `None` drops all entries that are not purged.
    TruncateAfter(Option<LogId>),
    /// Drops all entries up to and including this one. After a snapshot was installed, it may be
    /// beyond the end of the log.
    Purge(LogId),
}

/// An entry of the log, with its id and its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub id: LogId,
    pub payload: Bytes,
}

/// The state that Raft must persist besides the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// This node's latest vote.
    pub vote: Option<Vote>,
    /// The last entry that is known to be committed. It is only a hint, which avoids waiting after
    /// a restart.
    pub committed: Option<LogId>,
    /// The last entry that was dropped because a checkpoint or snapshot covers it.
    pub purged: Option<LogId>,
    /// The last entry of the log, which equals `purged` if the log has no entries.
    pub last: Option<LogId>,
}

/// The cluster and node that own a log. It is used to detect a log that belongs to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogIdentity {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The id of the node.
    pub node: NodeId,
}

/// The options of the log. Production uses the default.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The longest time that a lease-class entry waits to share an fsync with other records.
    pub linger: Duration,
    /// The batch size at which a batch is written without further waiting.
    pub batch_bytes_max: u64,
    /// The length of a new slot. Existing slots keep their length.
    pub segment_bytes: u64,
    /// The number of slots that are preallocated.
    pub slots_min: usize,
    /// The number of slots above which free ones are deleted.
    pub slots_max: usize,
    /// The size of the memory cache for the newest durable entries.
    pub cache_bytes: u64,
    /// The pause between two chunks of preallocation while records are being appended.
    pub fill_pause: Duration,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            linger: limits::WAL_LINGER,
            batch_bytes_max: limits::WAL_BATCH_BYTES_MAX,
            segment_bytes: limits::WAL_SEGMENT_BYTES,
            slots_min: limits::WAL_SLOTS_MIN,
            slots_max: limits::WAL_SLOTS_MAX,
            cache_bytes: limits::WAL_CACHE_BYTES,
            fill_pause: Duration::from_millis(500),
        }
    }
}
