//! The versions and files of K3s' releases, and the release that k3s-server was tested with.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The base URL of K3s' releases.
pub const RELEASES: &str = "https://github.com/k3s-io/k3s/releases/download";

/// The base URL of K3s' release channels.
pub const CHANNELS: &str = "https://update.k3s.io/v1-release";

/// The channel from which a new board gets its release, as with K3s' `install.sh`.
pub const STABLE: &str = "stable";

/// The release with which the tests have run. A new board gets it if no channel can be used.
/// `image/k3s` names the same one.
pub const TESTED: K3sVersion = K3sVersion([1, 36, 3, 1]);

const ARCHITECTURES: [Architecture; 3] = [
    Architecture { rust: "aarch64", name: "arm64", file: "k3s-arm64", machine: 183 },
    Architecture { rust: "x86_64", name: "amd64", file: "k3s", machine: 62 },
    Architecture { rust: "arm", name: "arm", file: "k3s-armhf", machine: 40 },
];

/// The major, minor and patch version of Kubernetes, and K3s' own revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct K3sVersion([u32; 4]);

impl K3sVersion {
    /// Returns whether Kubernetes supports this upgrade, which must go forward by at most one minor
    /// version.
    pub fn upgrades_to(self, next: Self) -> bool {
        self <= next && self.0[0] == next.0[0] && next.0[1] - self.0[1] <= 1
    }

    /// Returns whether both releases have the same minor version.
    pub fn has_minor_of(self, other: Self) -> bool {
        self.0[..2] == other.0[..2]
    }

    /// Returns by how many minor versions this release is newer than `other`, or `None` if their
    /// major versions differ.
    pub fn minors_ahead_of(self, other: Self) -> Option<i64> {
        (self.0[0] == other.0[0]).then(|| i64::from(self.0[1]) - i64::from(other.0[1]))
    }

    /// Returns whether this release has a later minor version than `other`.
    pub fn has_later_minor_than(self, other: Self) -> bool {
        self.0[..2] > other.0[..2]
    }

    /// Returns whether this release would skip a minor version on data that `writer` has stored.
    pub fn skips_minor_after(self, writer: Self) -> bool {
        writer < self && !writer.upgrades_to(self)
    }

    /// Returns the command that gives a board this release.
    pub fn install_command(self) -> String {
        format!("k3s-server k3s install --version {self} --replace")
    }

    /// Returns the first release of a channel such as `v1.36`.
    pub fn first_of(channel: &str) -> Option<Self> {
        format!("{channel}.0+k3s1").parse().ok()
    }

    /// Returns the first release of the next minor version.
    pub const fn next_minor(self) -> Self {
        Self([self.0[0], self.0[1].saturating_add(1), 0, 1])
    }

    /// Returns the channel of this minor version, such as `v1.36`.
    pub fn channel(self) -> String {
        format!("v{}.{}", self.0[0], self.0[1])
    }
}

impl FromStr for K3sVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = || {
            let (kubernetes, k3s) = text.trim_prefix('v').split_once("+k3s")?;
            let numbers = kubernetes.split('.').chain([k3s]).map(|number| number.parse().ok());
            numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
        };
        numbers().map(Self).ok_or("expected a release of K3s such as v1.36.3+k3s1")
    }
}

impl fmt::Display for K3sVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch, k3s] = self.0;
        write!(f, "v{major}.{minor}.{patch}+k3s{k3s}")
    }
}

/// A SHA-256 hash in lower-case hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Checksum(String);

impl From<Sha256> for Checksum {
    fn from(hash: Sha256) -> Self {
        Self(hex::encode(hash.finalize()))
    }
}

impl FromStr for Checksum {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_one = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_one.then(|| Self(text.to_ascii_lowercase())).ok_or("expected 64 hexadecimal digits")
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Implements conversion to and from `String`, so that serde validates a value with the type's own
/// parser.
#[macro_export]
macro_rules! stored_as_text {
    ($name:ty) => {
        impl TryFrom<String> for $name {
            type Error = &'static str;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

stored_as_text!(K3sVersion);
stored_as_text!(Checksum);

/// Returns the checksums for a file from a list in the format of `sha256sum`.
pub fn listed(list: &str, file: &str) -> Vec<Checksum> {
    let entries = list.lines().filter_map(|line| line.split_once(' '));
    let entries = entries.filter(|(_, name)| name.trim().trim_start_matches('*') == file);
    entries.filter_map(|(checksum, _)| checksum.parse().ok()).collect()
}

/// An architecture for which K3s is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Architecture {
    rust: &'static str,
    /// K3s' name for the architecture.
    pub name: &'static str,
    /// The file name of the binary in a release.
    pub file: &'static str,
    /// The machine number in an ELF header.
    machine: u16,
}

impl Architecture {
    /// Returns the architecture of this process.
    pub fn own() -> Option<Self> {
        ARCHITECTURES.into_iter().find(|known| known.rust == std::env::consts::ARCH)
    }

    /// Returns the architecture in an ELF header if it differs from this one. Running the binary
    /// would not show that, because an emulator may be installed.
    pub fn other_in(self, header: &[u8]) -> Option<&'static str> {
        let machine = header.strip_prefix(b"\x7fELF")?.get(14..16)?;
        let machine = u16::from_le_bytes([machine[0], machine[1]]);
        let known = ARCHITECTURES.into_iter().find(|known| known.machine == machine);
        (machine != self.machine).then(|| known.map_or("another processor", |known| known.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_a_whole_release_and_nothing_that_could_change_a_url() {
        assert_eq!("v1.36.3+k3s1".parse(), Ok(K3sVersion([1, 36, 3, 1])));
        assert_eq!("1.36.3+k3s1".parse(), Ok(K3sVersion([1, 36, 3, 1])));
        for text in ["", "latest", "v1.36.3", "v1.36+k3s1", "v1.2.3.4+k3s1", "v1.36.3+k3s1/../x"] {
            text.parse::<K3sVersion>().unwrap_err();
        }
    }

    #[test]
    fn upgrade_goes_forward_by_at_most_one_minor_version() {
        for (next, expected) in [
            ("v1.36.3+k3s1", true),
            ("v1.36.3+k3s2", true),
            ("v1.36.10+k3s1", true),
            ("v1.37.0+k3s1", true),
            ("v1.38.0+k3s1", false),
            ("v1.36.2+k3s9", false),
            ("v1.35.9+k3s1", false),
            ("v2.0.0+k3s1", false),
        ] {
            let from = K3sVersion([1, 36, 3, 1]);
            assert_eq!(from.upgrades_to(next.parse().unwrap()), expected, "{next}");
        }
    }

    #[test]
    fn checksum_is_that_of_the_whole_name() {
        let (a, b) = ("a".repeat(64), "B".repeat(64));
        let list = format!("{a}  k3s-airgap-images-amd64.tar\n{b}  k3s\r\n<html> k3s\n");
        assert_eq!(listed(&list, "k3s"), [Checksum("b".repeat(64))]);
    }
}
