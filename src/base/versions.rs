//! Declares the protocol and data versions that this release supports.
//!
//! # Clusters with mixed releases
//!
//! - **Messages.** A release supports a range of protocol versions. Each connection negotiates the
//!   newest that both nodes support (`peers::call_metadata`). Nodes without a common version reject
//!   each other, and report their versions.
//! - **Data.** The *format* is one number for all persistent data that other nodes may have to
//!   read: commands in the log, the replicated state, and snapshots. A release reads its own format
//!   and all older ones. It *writes* the cluster's format, which is part of the replicated state.
//!   That starts at 1, and the leader raises it when every member has announced support for a newer
//!   one (`raft::leadership::duties`). Until then, every member can be downgraded to its previous
//!   release. Afterwards, a release that cannot read the format is rejected before it changes
//!   anything.
//!
//! # Rules for a new release
//!
//! - A new kind of command, a new meaning for an existing one, or a new record in the state
//!   requires a new format. A node writes it only when its store shows that the cluster has that
//!   format.
//! - A new message that an older node would misunderstand requires a new protocol version. The
//!   supported range keeps the previous version for one release.
//! - Local files (`node.json`, the log's segments, the state's blocks) have their own versions. A
//!   new version is written only once the cluster has the format that was introduced with it.

use std::ops::RangeInclusive;

/// The format in which every cluster is bootstrapped.
pub const FORMAT_FIRST: u32 = 1;

/// The key whose presence prevents the format from being raised. It exists while an upgrade has
/// started but not succeeded, so that every member can still be downgraded.
pub const FORMAT_HOLD_KEY: &str = "/k3s-server/format-hold";

/// The protocol and data versions that a release supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// The release's version number.
    pub name: &'static str,
    /// The supported versions of the peer protocol. The version is raised only when an older node
    /// would misunderstand a message, not for every new field.
    pub wire: RangeInclusive<u32>,
    /// The newest data format that the release reads. It also reads all older ones.
    pub format: u32,
}

const THIS: Release =
    Release { name: env!("CARGO_PKG_VERSION"), wire: 1..=1, format: FORMAT_FIRST };

/// Returns the versions of this release.
#[cfg(not(any(test, feature = "testkit")))]
pub fn own() -> &'static Release {
    static OWN: Release = THIS;
    &OWN
}

/// Returns the versions of this release, or of one that a test simulates through an environment
/// variable. `next` supports one more version of everything, and `far` shares no protocol version
/// with this release. A release build ignores the variable.
#[cfg(any(test, feature = "testkit"))]
pub fn own() -> &'static Release {
    static OWN: std::sync::OnceLock<Release> = std::sync::OnceLock::new();
    OWN.get_or_init(|| match std::env::var(PRETEND).as_deref() {
        Ok("next") => Release { name: "0.2.0-pretended", wire: 1..=2, format: 2 },
        Ok("far") => Release { name: "0.9.0-pretended", wire: 8..=9, format: 9 },
        Ok(_) | Err(_) => THIS,
    })
}

/// The environment variable that selects the release that a test process simulates; see [`own`].
#[cfg(any(test, feature = "testkit"))]
pub const PRETEND: &str = "K3S_SERVER_TEST_RELEASE";

/// Returns the newest version that is in both ranges, if any.
pub fn common(ours: &RangeInclusive<u32>, theirs: &RangeInclusive<u32>) -> Option<u32> {
    let newest = *ours.end().min(theirs.end());
    (*ours.start() <= newest && *theirs.start() <= newest).then_some(newest)
}

/// Formats a range of versions for messages.
pub fn format_range(range: &RangeInclusive<u32>) -> String {
    if range.start() == range.end() {
        format!("version {}", range.start())
    } else {
        format!("versions {} to {}", range.start(), range.end())
    }
}

/// Normalises an announced format. Nodes that announce none support the first.
pub const fn announced(format: u32) -> u32 {
    if format < FORMAT_FIRST { FORMAT_FIRST } else { format }
}

const _: () = assert!(FORMAT_FIRST <= THIS.format);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_common_version_is_chosen() {
        for (ours, theirs, expected) in [
            (1..=1, 1..=1, Some(1)),
            (1..=2, 1..=1, Some(1)),
            (1..=2, 2..=3, Some(2)),
            (1..=4, 2..=3, Some(3)),
            (1..=1, 2..=3, None),
            (4..=5, 2..=3, None),
        ] {
            assert_eq!(common(&ours, &theirs), expected, "{ours:?} {theirs:?}");
            assert_eq!(common(&theirs, &ours), expected, "{theirs:?} {ours:?}");
        }
    }
}
