//! The progress reports of a conversion.

use std::fmt;

/// The progress of a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConversionProgress {
    /// A file of the old datastore is being copied.
    Copying {
        /// The bytes of this file copied so far.
        done: u64,
        /// The size of this file.
        all: u64,
    },
    /// The copy is being converted, with the percentage done.
    Converting(u8),
    /// The new state is being compared with the copy, with the percentage done.
    Comparing(u8),
    /// The new file is being read back from the card.
    Checking,
    /// The history is being compacted, because the new state would fill the quota.
    Shrinking,
}

impl fmt::Display for ConversionProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copying { done, all } => {
                write!(f, "copying, {} of {} MiB", done >> 20, all.div_ceil(1 << 20))
            }
            Self::Converting(percent) => write!(f, "converting, {percent} %"),
            Self::Comparing(percent) => write!(f, "comparing with the old datastore, {percent} %"),
            Self::Checking => f.write_str("reading the result back from the card"),
            Self::Shrinking => f.write_str("compacting old revisions to fit the quota"),
        }
    }
}
