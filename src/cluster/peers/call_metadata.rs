//! The headers that each side sends with every call, and the compatibility check between them.
//!
//! The certificate proves a node's identity. The release, the supported message versions and the
//! incarnation are unverified claims. HTTP/2 compresses each unchanged header to one byte.

use std::ops::RangeInclusive;

use bytes::Bytes;
use tonic::metadata::MetadataMap;

use k3s_server_base::env::Entropy;
use k3s_server_base::types::ClusterId;
use k3s_server_base::versions;
use k3s_server_raft::transport::Refused;

const CLUSTER: &str = "k3s-cluster";
const WIRE: &str = "k3s-wire";
const RELEASE: &str = "k3s-release";
const INCARNATION: &str = "k3s-incarnation";
const EPOCH: &str = "k3s-epoch";

/// The maximum length of a release name. Real ones are much shorter.
const RELEASE_BYTES_MAX: usize = 64;

/// The metadata with which one process of a node identifies itself to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallMetadata {
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The versions of the peer protocol that the node supports.
    pub wire: RangeInclusive<u32>,
    /// The name of the release that the node runs.
    pub release: String,
    /// A random number that is new for every start of the process.
    pub incarnation: u64,
    /// The number of times the node has started.
    pub epoch: u64,
}

fn malformed(header: &str) -> Refused {
    Refused::Malformed(format!("the header `{header}` is missing or invalid"))
}

fn parse_number(header: &str, text: &str, radix: u32) -> Result<u64, Refused> {
    u64::from_str_radix(text, radix).map_err(|_| malformed(header))
}

impl CallMetadata {
    /// Creates the metadata of this process, with a new incarnation.
    pub fn new(cluster: ClusterId, epoch: u64, entropy: &dyn Entropy) -> Self {
        Self {
            cluster,
            wire: versions::own().wire.clone(),
            release: versions::own().name.to_owned(),
            incarnation: entropy.next_u64(),
            epoch,
        }
    }

    /// Checks that the peer with the metadata `theirs` is in the same cluster and is not too old,
    /// and returns the newest protocol version that both support.
    pub fn check(&self, theirs: &Self) -> Result<u32, Refused> {
        if self.cluster != theirs.cluster {
            let text = format!("found {}, expected {}", theirs.cluster, self.cluster);
            return Err(Refused::WrongCluster(text));
        }
        if let Err(too_old) = versions::own().check_peer(&theirs.release) {
            return Err(Refused::Incompatible(too_old.to_string()));
        }

        versions::common(&self.wire, &theirs.wire).ok_or_else(|| {
            Refused::Incompatible(format!(
                "release {} supports {}, but release {} supports {}",
                theirs.release,
                versions::format_range(&theirs.wire),
                self.release,
                versions::format_range(&self.wire),
            ))
        })
    }

    /// Checks that this node supports the protocol version of a message.
    pub(super) fn reads(&self, version: u32) -> Result<(), Refused> {
        if self.wire.contains(&version) {
            return Ok(());
        }

        let release = &self.release;
        let reads = versions::format_range(&self.wire);
        let text = format!(
            "received a message in version {version}, but release {release} supports {reads}"
        );
        Err(Refused::Incompatible(text))
    }

    fn fields(&self) -> [(&'static str, String); 5] {
        [
            (CLUSTER, self.cluster.to_string()),
            (WIRE, format!("{}-{}", self.wire.start(), self.wire.end())),
            (RELEASE, self.release.clone()),
            (INCARNATION, format!("{:x}", self.incarnation)),
            (EPOCH, self.epoch.to_string()),
        ]
    }

    pub(super) fn write(&self, headers: &mut MetadataMap) {
        for (name, value) in self.fields() {
            // Digits, dashes and release names are valid header values. An invalid value is
            // omitted, and the peer then reports the missing header.
            if let Ok(value) = value.parse() {
                headers.insert(name, value);
            }
        }
    }

    pub(super) fn read(headers: &MetadataMap) -> Result<Self, Refused> {
        Self::of_fields(|name| headers.get(name)?.to_str().ok())
    }

    /// Encodes the metadata as text lines for a raw stream, which has no headers.
    pub(super) fn to_lines(&self) -> Bytes {
        self.fields().map(|(name, value)| format!("{name}: {value}\n")).concat().into()
    }

    pub(super) fn of_lines(lines: &[u8]) -> Result<Self, Refused> {
        let lines = std::str::from_utf8(lines).unwrap_or_default();
        Self::of_fields(|name| {
            let value = lines.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            value.filter(|value| !value.contains(char::is_control))
        })
    }

    fn of_fields<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Result<Self, Refused> {
        let text = |name| field(name).ok_or_else(|| malformed(name));
        let number = |name, radix| parse_number(name, text(name)?, radix);

        let (first, last) = text(WIRE)?.split_once('-').ok_or_else(|| malformed(WIRE))?;
        let first: u32 = first.parse().map_err(|_| malformed(WIRE))?;
        let last: u32 = last.parse().map_err(|_| malformed(WIRE))?;
        let release = text(RELEASE)?;
        if last < first {
            return Err(malformed(WIRE));
        }
        if release.len() > RELEASE_BYTES_MAX {
            return Err(malformed(RELEASE));
        }

        Ok(Self {
            cluster: ClusterId::new(number(CLUSTER, 16)?),
            wire: first..=last,
            release: release.to_owned(),
            incarnation: number(INCARNATION, 16)?,
            epoch: number(EPOCH, 10)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call_metadata(wire: RangeInclusive<u32>, release: &str) -> CallMetadata {
        CallMetadata {
            cluster: ClusterId::new(0xc1),
            wire,
            release: release.to_owned(),
            incarnation: 0xfeed,
            epoch: 3,
        }
    }

    #[test]
    fn metadata_round_trips_through_headers() {
        let mut headers = MetadataMap::new();
        call_metadata(1..=2, "1.0.0").write(&mut headers);
        assert_eq!(CallMetadata::read(&headers), Ok(call_metadata(1..=2, "1.0.0")));
    }

    #[test]
    fn error_names_the_missing_or_invalid_header() {
        for (name, bent) in [
            (CLUSTER, "x1"),
            (WIRE, "2-1"),
            (RELEASE, "a-release-name-that-goes-on-and-on-and-on-and-on-and-on-and-on-and-on"),
            (INCARNATION, "-1"),
            (EPOCH, "18446744073709551616"),
        ] {
            let mut headers = MetadataMap::new();
            call_metadata(1..=1, "1.0.0").write(&mut headers);
            let expected =
                Err(Refused::Malformed(format!("the header `{name}` is missing or invalid")));
            headers.insert(name, bent.parse().unwrap());
            assert_eq!(CallMetadata::read(&headers), expected, "{name}: {bent}");
            headers.remove(name);
            assert_eq!(CallMetadata::read(&headers), expected, "{name} missing");
        }
    }

    #[test]
    fn overlapping_version_ranges_are_compatible() {
        for (ours, theirs, fits) in [
            (1..=1, 1..=1, Some(1)),
            (1..=2, 2..=3, Some(2)),
            (2..=3, 1..=2, Some(2)),
            (1..=4, 2..=3, Some(3)),
            (1..=1, 2..=3, None),
            (2..=3, 1..=1, None),
        ] {
            let checked =
                call_metadata(ours.clone(), "a").check(&call_metadata(theirs.clone(), "b"));
            assert_eq!(checked.ok(), fits, "{ours:?} {theirs:?}");
        }
        assert_eq!(call_metadata(1..=2, "a").reads(2), Ok(()));
        let refused = call_metadata(1..=2, "a").reads(3).unwrap_err().to_string();
        assert_eq!(
            refused,
            "incompatible versions: received a message in version 3, but release a supports \
             versions 1 to 2"
        );
    }

    #[test]
    fn a_refusal_names_both_releases_and_their_versions() {
        let error =
            call_metadata(1..=1, "1.0.0").check(&call_metadata(2..=3, "9.0.0")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "incompatible versions: release 9.0.0 supports versions 2 to 3, but release 1.0.0 \
             supports version 1"
        );
        let foreign =
            CallMetadata { cluster: ClusterId::new(0xc2), ..call_metadata(1..=1, "1.0.0") };
        let error = call_metadata(1..=1, "1.0.0").check(&foreign).unwrap_err();
        assert_eq!(error.to_string(), "another cluster: found c2, expected c1");
    }
}
