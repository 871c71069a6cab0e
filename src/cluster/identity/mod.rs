//! A node's identity and membership phase, stored in `node.json` in the data directory.
//!
//! The log and the state carry the same ids, so a file that was copied, edited or restored from
//! elsewhere is detected. The epoch counts starts. The cluster remembers the highest epoch that it
//! has seen of each node, which also detects an old disk image or a copied card.
//!
//! # Format
//!
//! The current version is 2. Version 1 had no epoch and no phase. It is read as a bootstrap that
//! may be unfinished, because repeating a finished bootstrap has no effect.

pub mod hardware_id;

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Cause, Content};
use k3s_server_base::env::small_file;
use k3s_server_base::types::{ClusterId, NodeId};

/// The name of the identity file in the data directory.
pub const FILE: &str = "node.json";

const FORMAT: u32 = 2;
const FORMAT_OLDEST: u32 = 1;

/// A node's progress towards cluster membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipPhase {
    /// The node is bootstrapping a cluster. Every step is repeated until the first membership is
    /// applied.
    Bootstrapping,
    /// The node has the cluster's credentials and is waiting for admission.
    Joining {
        /// The node's previous id, which the admission replaces.
        replaces: Option<NodeId>,
    },
    /// The node no longer trusts its data. It will quarantine its log and state, and then join
    /// under a new id.
    Quarantining {
        /// The node's previous id, which the admission replaces.
        replaces: NodeId,
    },
    /// The node was dropped from the cluster before it became a voter. It proceeds as in
    /// [`MembershipPhase::Quarantining`], but its data will never be needed.
    GivenUp {
        /// The node's previous id, which the admission replaces.
        replaces: NodeId,
    },
    /// The node is a member of the cluster.
    Member,
}

impl MembershipPhase {
    const BOOTSTRAPPING: &str = "founding";
    const JOINING: &str = "joining";
    const QUARANTINING: &str = "setting-aside";
    const GIVEN_UP: &str = "given-up";
    const MEMBER: &str = "member";

    const fn name(self) -> &'static str {
        match self {
            Self::Bootstrapping => Self::BOOTSTRAPPING,
            Self::Joining { .. } => Self::JOINING,
            Self::Quarantining { .. } => Self::QUARANTINING,
            Self::GivenUp { .. } => Self::GIVEN_UP,
            Self::Member => Self::MEMBER,
        }
    }

    /// Returns whether the node is waiting for admission, or will be once its old data is
    /// quarantined.
    pub const fn joins(self) -> bool {
        match self {
            Self::Joining { .. } | Self::Quarantining { .. } | Self::GivenUp { .. } => true,
            Self::Bootstrapping | Self::Member => false,
        }
    }

    /// Returns the node's previous id, if the admission has to replace it.
    pub const fn replaces(self) -> Option<NodeId> {
        match self {
            Self::Joining { replaces } => replaces,
            Self::Quarantining { replaces } | Self::GivenUp { replaces } => Some(replaces),
            Self::Bootstrapping | Self::Member => None,
        }
    }

    fn of(name: &str, replaces: Option<NodeId>) -> Option<Self> {
        match (name, replaces) {
            (Self::BOOTSTRAPPING, None) => Some(Self::Bootstrapping),
            (Self::JOINING, replaces) => Some(Self::Joining { replaces }),
            (Self::QUARANTINING, Some(replaces)) => Some(Self::Quarantining { replaces }),
            (Self::GIVEN_UP, Some(replaces)) => Some(Self::GivenUp { replaces }),
            (Self::MEMBER, None) => Some(Self::Member),
            _ => None,
        }
    }
}

/// This node's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The id of the cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node's own id.
    pub node: NodeId,
    /// The number of times the node has started; 0 before the first start.
    pub epoch: u64,
    /// The node's progress towards membership.
    pub phase: MembershipPhase,
}

/// An error reading or writing `node.json`.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    /// The file is malformed or fails its checksum.
    #[error("{path} is not a valid node identity file: {found}")]
    Damaged {
        path: String,
        /// A description of the damage.
        found: String,
    },
    /// The file was written by a newer release.
    #[error(
        "{path} has format {found}, but this release reads only formats {FORMAT_OLDEST} to \
         {FORMAT}"
    )]
    Format {
        path: String,
        /// The format version in the file.
        found: u32,
    },
}

/// The contents of `node.json`. `check` is a checksum of all significant fields, so that one
/// flipped digit cannot turn the file into another node's identity.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    cluster: String,
    node: String,
    #[serde(default)]
    epoch: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    phase: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaces: Option<String>,
    check: u32,
}

/// The one field of `node.json` that every later format has too.
#[derive(Deserialize)]
struct FormatField {
    format: u32,
}

/// Returns the bytes that the checksum of format version 1 covers.
fn id_bytes(identity: &Identity) -> Vec<u8> {
    let mut bytes = identity.cluster.get().to_le_bytes().to_vec();
    bytes.extend(identity.node.get().to_le_bytes());
    bytes
}

fn check(identity: &Identity) -> u32 {
    let mut bytes = id_bytes(identity);
    bytes.extend(identity.epoch.to_le_bytes());
    bytes.extend(identity.phase.replaces().unwrap_or_default().get().to_le_bytes());
    bytes.extend(identity.phase.name().as_bytes());
    crc32c::crc32c(&bytes)
}

fn id(name: &str, text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16)
        .map_err(|_| format!("{name} is {text:?}, expected hexadecimal digits"))
}

impl IdentityFile {
    fn identity(&self) -> Result<Identity, String> {
        let cluster = ClusterId::new(id("cluster", &self.cluster)?);
        let node = NodeId::new(id("node", &self.node)?);
        if self.format == FORMAT_OLDEST {
            let identity =
                Identity { cluster, node, epoch: 0, phase: MembershipPhase::Bootstrapping };
            return if self.check == crc32c::crc32c(&id_bytes(&identity)) {
                Ok(identity)
            } else {
                Err("the checksum does not match the ids".to_owned())
            };
        }
        let replaces = self.replaces.as_ref().map(|text| id("replaces", text)).transpose()?;
        let phase =
            MembershipPhase::of(&self.phase, replaces.map(NodeId::new)).ok_or_else(|| {
                format!("the membership phase {:?} is not valid in this release", self.phase)
            })?;
        let identity = Identity { cluster, node, epoch: self.epoch, phase };
        if self.check == check(&identity) {
            Ok(identity)
        } else {
            Err("the checksum does not match the contents".to_owned())
        }
    }
}

impl Identity {
    /// Creates a random identity that bootstraps a new cluster. Ids are never 0, which means "none"
    /// on the wire.
    pub fn random(env: &Env) -> Self {
        let cluster = ClusterId::new(nonzero(env));
        Self { cluster, node: random_node(env), epoch: 0, phase: MembershipPhase::Bootstrapping }
    }

    /// Reads the identity file of a data directory.
    pub fn read(env: &Env, dir: &Path) -> Content<Self> {
        kept_file::read(&*env.disk, &dir.join(FILE), |bytes| {
            let FormatField { format } = kept_file::json(bytes)?;
            if format > FORMAT {
                return Err(Cause::Newer(format));
            }
            kept_file::json::<IdentityFile>(bytes)?.identity().map_err(Cause::Damaged)
        })
    }

    /// Reads the identity from a data directory. Returns `None` if the node has no identity yet.
    pub fn load(env: &Env, dir: &Path) -> Result<Option<Self>, IdentityError> {
        Self::read(env, dir).into_result().map_err(|unusable| {
            let path = unusable.path.display().to_string();
            match unusable.cause {
                Cause::Damaged(found) => IdentityError::Damaged { path, found },
                Cause::Newer(found) => IdentityError::Format { path, found },
                Cause::Inaccessible(source) => IdentityError::Io { path, source },
            }
        })
    }

    /// Returns the contents of the identity file.
    pub fn encode(self) -> Vec<u8> {
        let document = IdentityFile {
            format: FORMAT,
            cluster: self.cluster.to_string(),
            node: self.node.to_string(),
            epoch: self.epoch,
            phase: self.phase.name().to_owned(),
            replaces: self.phase.replaces().map(|node| node.to_string()),
            check: check(&self),
        };
        let Ok(mut text) = serde_json::to_vec_pretty(&document) else {
            unreachable!("strings and integers can always be serialized")
        };
        text.push(b'\n');
        text
    }

    /// Writes the identity atomically and durably.
    pub async fn store(self, env: &Env, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE);
        let io = |source| IdentityError::Io { path: path.display().to_string(), source };
        small_file::replace(env, &path, &self.encode()).await.map_err(io)
    }

    /// Increments the epoch and stores it durably, so that no two starts from this card share an
    /// epoch. Call this once per start, before contacting any peer.
    pub async fn next_epoch(self, env: &Env, dir: &Path) -> Result<Self, IdentityError> {
        let next = Self { epoch: self.epoch.saturating_add(1), ..self };
        next.store(env, dir).await?;
        Ok(next)
    }

    /// Records that the node is a member. Does nothing if that is already recorded.
    pub async fn become_member(self, env: &Env, dir: &Path) -> Result<Self, IdentityError> {
        if self.phase == MembershipPhase::Member {
            return Ok(self);
        }
        let member = Self { phase: MembershipPhase::Member, ..self };
        member.store(env, dir).await?;
        Ok(member)
    }
}

fn nonzero(env: &Env) -> u64 {
    std::iter::repeat_with(|| env.entropy.next_u64()).find(|id| *id != 0).unwrap_or(1)
}

/// Returns a new random node id.
pub fn random_node(env: &Env) -> NodeId {
    NodeId::new(nonzero(env))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::testkit::disk::{Fate, Fault};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    fn identity(phase: MembershipPhase) -> Identity {
        Identity { cluster: ClusterId::new(0xfeed), node: NodeId::new(0xbeef), epoch: 7, phase }
    }

    fn phases() -> [MembershipPhase; 6] {
        let replaces = NodeId::new(0xdead);
        [
            MembershipPhase::Bootstrapping,
            MembershipPhase::Joining { replaces: None },
            MembershipPhase::Joining { replaces: Some(replaces) },
            MembershipPhase::Quarantining { replaces },
            MembershipPhase::GivenUp { replaces },
            MembershipPhase::Member,
        ]
    }

    #[tokio::test]
    async fn identity_round_trips_through_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let env = host::env();
        assert_eq!(Identity::load(&env, dir.path()).unwrap(), None);
        for identity in phases().map(identity) {
            identity.store(&env, dir.path()).await.unwrap();
            identity.store(&env, dir.path()).await.unwrap();
            assert_eq!(Identity::load(&env, dir.path()).unwrap(), Some(identity));
        }
    }

    #[tokio::test]
    async fn every_flipped_bit_is_detected_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let env = host::env();
        for identity in phases().map(identity) {
            identity.store(&env, dir.path()).await.unwrap();
            let path = dir.path().join(FILE);
            let good = std::fs::read(&path).unwrap();
            for bit in 0..good.len() * 8 {
                let mut bad = good.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, &bad).unwrap();
                if let Ok(Some(found)) = Identity::load(&env, dir.path()) {
                    assert_eq!(found, identity, "bit {bit}");
                }
            }
        }
    }

    #[test]
    fn error_for_a_newer_format_names_both_versions() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"format":9,"ids":[1,2]}"#;
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let error = Identity::load(&host::env(), dir.path()).unwrap_err();
        assert!(
            error.to_string().contains("has format 9, but this release reads only formats 1 to 2"),
            "{error}"
        );
    }

    /// The fixture was written by release 0.1.0.
    #[test]
    fn format_1_is_read_as_an_unfinished_bootstrap() {
        let dir = tempfile::tempdir().unwrap();
        let ids = id_bytes(&identity(MembershipPhase::Bootstrapping));
        let check = crc32c::crc32c(&ids);
        let text = format!(r#"{{"format":1,"cluster":"feed","node":"beef","check":{check}}}"#);
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let found = Identity::load(&host::env(), dir.path()).unwrap().unwrap();
        assert_eq!(found, Identity { epoch: 0, ..identity(MembershipPhase::Bootstrapping) });
    }

    /// After any power cut, the next start has an epoch that no earlier start has sent to a peer.
    #[test]
    fn no_two_starts_have_the_same_epoch() {
        let dir = Path::new("db");
        for nth in 1..=8 {
            for fate in [Fate::KEPT, Fate::LOST] {
                let disk = FaultDisk::with_dir(dir);
                let env = testkit::env(&disk, &ManualClock::new(), 1);
                testkit::wait(identity(MembershipPhase::Member).store(&env, dir)).unwrap();
                disk.fail(Fault::power_loss(nth));
                let started = Identity::load(&env, dir).unwrap().unwrap();
                let shown = testkit::wait(started.next_epoch(&env, dir)).ok().map(|it| it.epoch);
                disk.power_cut(|_| fate);
                let next = Identity::load(&env, dir).unwrap().unwrap();
                let next = testkit::wait(next.next_epoch(&env, dir)).unwrap().epoch;
                assert!(shown < Some(next), "{shown:?} then {next}, power lost at {nth}");
            }
        }
    }
}
