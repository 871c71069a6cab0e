//! Declares the protocol and data versions that this release supports.
//!
//! # Clusters with mixed releases
//!
//! Only the previous release must work beside this one. Data that any release has stored must open.
//!
//! - **Releases.** A board refuses every board whose release is below [`OLDEST_PEER`], before the
//!   data of either changes. Code that only such a release needs can therefore be deleted.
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
//! - [`OLDEST_PEER`] is never above the previous release. Raise it only in a release that deletes a
//!   fallback, and say so in the changelog. Otherwise an automatic upgrade that skips a release
//!   would stop a server for no gain.
//! - A new kind of command, a new meaning for an existing one, or a new record in the state
//!   requires a new format. A node writes it only when its store shows that the cluster has that
//!   format.
//! - A new message that an older node would misunderstand requires a new protocol version. The
//!   supported range keeps the previous version for one release.
//! - Local files (`node.json`, the log's segments, the state's blocks) have their own versions. A
//!   new version is written only once the cluster has the format that was introduced with it.

use std::fmt;
use std::ops::RangeInclusive;

/// The oldest release with which a board of this release works.
pub const OLDEST_PEER: ReleaseNumber = ReleaseNumber([0, 12, 0]);

/// The fix for two boards whose releases are incompatible. It is the same on both of them.
pub const INCOMPATIBLE_FIX: &str = "install the package of the newer release on every board that \
    has the older one, which keeps its data; then run `systemctl start k3s-server` on each server \
    that has exited";

/// The format in which every cluster is bootstrapped.
pub const FORMAT_FIRST: u32 = 1;

/// The key whose presence prevents the format from being raised. It exists while an upgrade has
/// started but not succeeded, so that every member can still be downgraded.
pub const FORMAT_HOLD_KEY: &str = "/k3s-server/format-hold";

/// The major, minor and patch number of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReleaseNumber([u16; 3]);

impl ReleaseNumber {
    /// Parses a name such as `0.10.0`, and ignores a suffix such as `-rc1` or `+build`.
    fn parse(name: &str) -> Option<Self> {
        let numbers = name.split(['-', '+']).next()?.split('.');
        let numbers: Option<Vec<u16>> = numbers.map(|number| number.parse().ok()).collect();
        numbers?.try_into().ok().map(Self)
    }
}

impl fmt::Display for ReleaseNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// The refusal of a board whose release is below [`OLDEST_PEER`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTooOld {
    own: &'static str,
    oldest_peer: ReleaseNumber,
    /// The other board's release. Its name is not repeated, because any host can send one.
    peer: ReleaseNumber,
}

/// The older board prints this text, and does not know the fix itself. A joining server prints only
/// 200 characters, and replaces backticks.
impl fmt::Display for PeerTooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { own, oldest_peer, peer } = self;
        write!(
            f,
            "release {peer} is too old for release {own}, which needs {oldest_peer} or later; \
             install k3s-server {own} on every board that has {peer}, which keeps its data"
        )
    }
}

impl std::error::Error for PeerTooOld {}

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
    /// The oldest release that this one works with.
    oldest_peer: ReleaseNumber,
}

impl Release {
    /// Checks that the release with the name `peer` is not too old for this one. Every old release
    /// has a name that parses, so the protocol versions alone decide about any other name.
    pub fn check_peer(&self, peer: &str) -> Result<(), PeerTooOld> {
        match ReleaseNumber::parse(peer) {
            Some(peer) if peer < self.oldest_peer => {
                Err(PeerTooOld { own: self.name, oldest_peer: self.oldest_peer, peer })
            }
            Some(_) | None => Ok(()),
        }
    }
}

const THIS: Release = Release {
    name: env!("CARGO_PKG_VERSION"),
    wire: 1..=1,
    format: FORMAT_FIRST,
    oldest_peer: OLDEST_PEER,
};

/// Returns the versions of this release.
#[cfg(not(any(test, feature = "testkit")))]
pub fn own() -> &'static Release {
    static OWN: Release = THIS;
    &OWN
}

/// Returns the versions of this release, or of one that a test simulates through an environment
/// variable. `next` supports one more version of everything, and `far` shares no protocol version
/// with this release. `old` is below [`OLDEST_PEER`], and refuses no release itself. A release
/// build ignores the variable.
#[cfg(any(test, feature = "testkit"))]
pub fn own() -> &'static Release {
    static OWN: std::sync::OnceLock<Release> = std::sync::OnceLock::new();
    OWN.get_or_init(|| match std::env::var(PRETEND).as_deref() {
        Ok("next") => Release { name: "98.0.0-pretended", wire: 1..=2, format: 2, ..THIS },
        Ok("far") => Release { name: "99.0.0-pretended", wire: 8..=9, format: 9, ..THIS },
        Ok("old") => Release { name: "0.9.0", oldest_peer: ReleaseNumber([0, 0, 0]), ..THIS },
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
    fn only_a_release_below_the_oldest_peer_is_refused() {
        let release = Release { oldest_peer: ReleaseNumber([0, 10, 0]), ..THIS };
        for name in ["0.1.0", "0.9.0", "0.9.99", "0.9.0-rc1", "0.9.0+build.5"] {
            assert!(release.check_peer(name).is_err(), "{name}");
        }
        for name in ["0.10.0", "0.10.0-rc1", "0.10.1", "0.100.0", "1.0.0"] {
            assert_eq!(release.check_peer(name), Ok(()), "{name}");
        }
        for unparsable in ["", "nightly", "0.9", "0.9.0.1", "0.9.x", "20270105.0.0"] {
            assert_eq!(release.check_peer(unparsable), Ok(()), "{unparsable}");
        }
    }

    #[test]
    fn oldest_peer_is_an_earlier_release() {
        assert!(OLDEST_PEER < ReleaseNumber::parse(THIS.name).unwrap());
    }

    #[test]
    fn refusal_names_both_releases_and_the_fix_but_no_text_of_the_peer() {
        let release = Release { name: "0.11.0", oldest_peer: ReleaseNumber([0, 10, 0]), ..THIS };
        assert_eq!(
            release.check_peer("0.9.0-\nfix: run this").unwrap_err().to_string(),
            "release 0.9.0 is too old for release 0.11.0, which needs 0.10.0 or later; install \
             k3s-server 0.11.0 on every board that has 0.9.0, which keeps its data"
        );
    }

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
