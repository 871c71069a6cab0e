//! Installs a cluster's credentials in a data directory. After a crash at any point, the next start
//! completes or rolls back the installation.
//!
//! ```text
//! <db-dir>/joining      marker: the files below are incomplete
//!          tls/ca.crt, tls/ca.key
//!          token
//!          contacts     the members' addresses, needed before there is a log
//!          node.json    written last: from here on this is a node of the cluster
//! ```
//!
//! # Invariants
//!
//! - If the marker exists without `node.json`, the next start removes the files above
//!   ([`undo_unfinished`]) and the join starts over, possibly with another cluster. If both exist,
//!   only the marker is removed.
//! - Nothing is removed without the marker, because the CA's key may be the only copy.

use std::io;
use std::path::{Path, PathBuf};

use prost::Message;
use thiserror::Error;

use super::enrol::Enrolled;
use crate::identity::{self, Identity, IdentityError, MembershipPhase};
use crate::pki::{Pki, PkiError};
use crate::token::{self, ObtainError};
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Cause, Content, Unusable};
use k3s_server_base::env::small_file;
use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::types::NodeId;
use k3s_server_settings::critical_flags::MatchedFlags;

/// The name of the marker file that exists while a join is in progress.
const MARKER: &str = "joining";
/// The name of the file that holds the last known membership.
pub const CONTACTS: &str = "contacts";
/// The format version of the contacts file, which holds this byte, a checksum and the membership.
const CONTACTS_VERSION: u8 = 1;

/// An error storing or reading the cluster's credentials.
#[derive(Debug, Error)]
pub enum AdoptError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The CA could not be installed.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The token could not be stored.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// `node.json` could not be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A file cannot be read.
    #[error(transparent)]
    Unusable(#[from] Unusable),
}

fn failed(path: PathBuf) -> impl FnOnce(io::Error) -> AdoptError {
    move |source| AdoptError::Io { path, source }
}

/// Stores the credentials received from a member, and creates a new node id. This is the first
/// write of a join. On return, the node is ready to request admission. `_flags` proves that the
/// critical flags matched before anything is written.
pub async fn adopt(
    env: &Env,
    dir: &Path,
    enrolled: &Enrolled,
    _flags: MatchedFlags,
) -> Result<Identity, AdoptError> {
    let marker = dir.join(MARKER);
    small_file::replace(env, &marker, b"a join has begun; see node.json\n")
        .await
        .map_err(failed(marker.clone()))?;

    let certificate = &enrolled.authority_pem;
    let key = &enrolled.authority_key_pem;
    Pki::adopt(env, &dir.join(TLS), enrolled.cluster, certificate, key).await?;
    token::store(env, dir, &enrolled.token).await?;
    store_contacts(env, dir, &enrolled.membership).await?;

    let phase = MembershipPhase::Joining { replaces: None };
    let node = identity::random_node(env);
    let identity = Identity { cluster: enrolled.cluster, node, epoch: 0, phase };
    identity.store(env, dir).await?;
    small_file::remove(&*env.disk, &marker).map_err(failed(marker))?;
    env.disk.sync_dir(dir).map_err(failed(dir.to_owned()))?;
    Ok(identity)
}

/// Completes or rolls back a join that a crash interrupted, and returns whether it was rolled back.
/// Call this before anything else uses the data directory.
pub async fn undo_unfinished(env: &Env, dir: &Path) -> Result<bool, AdoptError> {
    let marker = dir.join(MARKER);
    if !env.disk.exists(&marker).map_err(failed(marker.clone()))? {
        for path in [marker, dir.join(CONTACTS)] {
            small_file::remove_unfinished(&*env.disk, &path).map_err(failed(path))?;
        }
        return Ok(false);
    }
    let finished = env.disk.exists(&dir.join(identity::FILE)).map_err(failed(dir.to_owned()))?;
    if !finished {
        Pki::forget(env, &dir.join(TLS))?;
        for name in [TOKEN, CONTACTS, identity::FILE] {
            let path = dir.join(name);
            small_file::remove(&*env.disk, &path).map_err(failed(path))?;
        }
        // The removals must be durable before the marker is removed.
        env.disk.sync_dir(dir).map_err(failed(dir.to_owned()))?;
    }
    small_file::remove(&*env.disk, &marker).map_err(failed(marker))?;
    env.disk.sync_dir(dir).map_err(failed(dir.to_owned()))?;
    Ok(!finished)
}

/// Makes the contacts file hold the membership, so that a node without a usable log and state can
/// find the members.
pub async fn store_contacts(
    env: &Env,
    dir: &Path,
    membership: &StoredMembership,
) -> Result<(), AdoptError> {
    let path = dir.join(CONTACTS);
    kept_file::ensure(env, &path, &encode_contacts(membership)).await.map_err(failed(path))
}

/// Returns the contents of the contacts file.
pub fn encode_contacts(membership: &StoredMembership) -> Vec<u8> {
    let message = membership.encode_to_vec();
    [&[CONTACTS_VERSION][..], &crc32c::crc32c(&message).to_le_bytes(), &message].concat()
}

/// Returns whether the contacts file lists any member other than `own`.
pub fn has_others(env: &Env, dir: &Path, own: NodeId) -> bool {
    let membership = contacts(env, dir).ok().flatten().and_then(|stored| stored.membership);
    membership
        .is_some_and(|membership| membership.members.iter().any(|member| member.id != own.get()))
}

/// Reads the membership from the contacts file, which is written at the join and at each membership
/// change. Returns `None` if there is no such file.
pub fn contacts(env: &Env, dir: &Path) -> Result<Option<StoredMembership>, AdoptError> {
    Ok(read_contacts(env, dir).into_result()?)
}

/// Reads the contacts file. Another version counts as damage, because the file is only a copy of
/// what the log and the state have.
pub fn read_contacts(env: &Env, dir: &Path) -> Content<StoredMembership> {
    kept_file::read(&*env.disk, &dir.join(CONTACTS), |bytes| {
        let parts = bytes.strip_prefix(&[CONTACTS_VERSION]).and_then(<[u8]>::split_first_chunk);
        let Some((check, message)) = parts else {
            return Err(Cause::damaged("it does not begin with a known version and a checksum"));
        };
        if u32::from_le_bytes(*check) != crc32c::crc32c(message) {
            return Err(Cause::damaged("the checksum does not match the contents"));
        }
        StoredMembership::decode(message).map_err(Cause::damaged)
    })
}
