//! Gives every quantity its own type, so that, for example, a term cannot be passed as an index.
//!
//! These types have no I/O and no serialisation. The `format.rs` of the module that owns a file or
//! message encodes them explicitly.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

/// Declares an ordered newtype over an integer, with `new` and `get`, that is displayed in decimal.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident($raw:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($raw);

        impl $name {
            /// Wraps the raw number.
            pub const fn new(raw: $raw) -> Self {
                Self(raw)
            }

            /// Returns the raw number.
            pub const fn get(self) -> $raw {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

/// Declares a newtype for an id, which is displayed in hexadecimal as in etcd.
macro_rules! identifier {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// Wraps the raw number.
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// Returns the raw number.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }
    };
}

identifier!(
    /// The id of a Raft participant, which etcd's API calls the *member id*. It is random and never
    /// reused.
    NodeId
);
identifier!(
    /// The id of a cluster, which is chosen at random when the cluster is bootstrapped.
    ClusterId
);

number!(
    /// A Raft term, which is the number of an election.
    Term(u64)
);
number!(
    /// The position of an entry in the Raft log. The first entry has index 0 or 1, as Raft chooses.
    LogIndex(u64)
);
number!(
    /// The sequence number of a record that is written to the log. Unlike a [`LogIndex`], it does
    /// not go back after a truncation.
    WriteSeq(u64)
);
number!(
    /// The sequence number of a log segment.
    SegmentNo(u64)
);
number!(
    /// A count of bytes.
    ByteCount(u64)
);
number!(
    /// An MVCC revision, which grows by one with each transaction that changes a key. etcd calls it
    /// the *main revision*.
    Revision(i64)
);
number!(
    /// The id of a lease, which is positive. In the API, 0 means no lease, or lets the server
    /// choose an id.
    LeaseId(i64)
);

impl WriteSeq {
    /// Returns the next sequence number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl SegmentNo {
    /// Returns the next segment number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LogIndex {
    /// Returns the next index.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Revision {
    /// Returns the next revision.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl ByteCount {
    /// Returns the sum of both counts, saturating at the maximum.
    #[must_use]
    pub const fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

/// The unique id of a log entry. Entries with equal ids are equal.
///
/// Ids are ordered by term, then leader, then index, which is how Raft compares logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The term of the leader that wrote the entry.
    pub term: Term,
    /// The leader that wrote the entry. It is part of the id because a term may have several
    /// leaders in openraft's advanced mode.
    pub leader: NodeId,
    /// The position of the entry in the log.
    pub index: LogIndex,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-{}.{}", self.term, self.leader, self.index)
    }
}

/// A Raft vote, which commits a node to reject any leader with a lower vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vote {
    /// The term of the election.
    pub term: Term,
    /// The candidate that received the vote.
    pub node: NodeId,
    /// Whether a quorum is known to have granted it.
    pub committed: bool,
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.committed { "committed" } else { "asked" };
        write!(f, "T{}-{} {state}", self.term, self.node)
    }
}

/// Returns the whole seconds since 1970, or 0 for an earlier time.
pub fn unix_seconds(wall: SystemTime) -> u64 {
    wall.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The damage in a server's state and log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    pub locations: u64,
    /// Whether the server has needed a damaged block. A scrub also finds damage in unused ones.
    pub has_stopped_server: bool,
}

/// Returns the milliseconds since 1970, or 0 for an earlier time.
pub fn unix_millis(wall: SystemTime) -> u64 {
    wall.duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis().try_into().unwrap_or(u64::MAX))
}
