//! Describes a node's data to the commands that replace or delete data, and compares the data that
//! servers have quarantined.

use std::fmt::Debug;

use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::node::QuarantinedData;
use k3s_server_base::types::LogId;

/// The access to the files beside a node's log and state, which the package `data` provides.
pub trait DataInspector: Debug + Send + Sync {
    /// Returns the time of the last write to a log that ends at `end`, in seconds since 1970.
    fn last_write(&self, end: Option<LogId>) -> Option<u64>;

    /// Describes the quarantine directories that can be read.
    fn quarantined(&self) -> BoxFuture<'_, Vec<QuarantinedData>>;
}

/// The relation of one set of quarantined data to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recency {
    /// A reset or restore separates the two, or they belong to different clusters.
    Unrelated,
    /// The other data has later writes.
    Older,
    /// Both end with the same write of a client.
    Same,
    /// This data has later writes.
    Newer,
}

/// Compares `data` with `other`.
///
/// As in an election, the log that ends in the later term is the newer one, and has every
/// acknowledged write. A higher revision proves nothing, because a leader that was cut off may have
/// logged writes that were never acknowledged.
pub fn recency(data: &QuarantinedData, other: &QuarantinedData) -> Recency {
    let end = |one: &QuarantinedData| one.last.as_ref().map(|last| (last.term, last.index));
    if (data.cluster, data.side) != (other.cluster, other.side) {
        Recency::Unrelated
    } else if data.digest == other.digest {
        Recency::Same
    } else if end(data) < end(other) {
        Recency::Older
    } else {
        Recency::Newer
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::proto::node;

    use super::*;

    #[test]
    fn later_term_is_newer_than_a_longer_log_unless_both_end_with_the_same_write() {
        let data = |side, term, index, digest| {
            let last = Some(node::LogId { term, index, ..node::LogId::default() });
            QuarantinedData { side, last, digest, ..QuarantinedData::default() }
        };
        for (other, expected) in [
            (data(1, 2, 120, 8), Recency::Older),
            (data(1, 3, 106, 8), Recency::Older),
            (data(1, 3, 111, 7), Recency::Same),
            (data(1, 2, 100, 8), Recency::Newer),
            (data(2, 9, 900, 8), Recency::Unrelated),
        ] {
            assert_eq!(recency(&data(1, 2, 110, 7), &other), expected, "{other:?}");
        }
    }
}
