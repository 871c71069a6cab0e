//! Makes a server out of a data directory and a cluster's credentials, so that a crash at any point
//! is finished or undone.
//!
//! ```text
//! <db-dir>/joining      marker: what follows is not finished
//!          tls/ca.crt, tls/ca.key
//!          token
//!          contacts     the members, to find them by before there is a log
//!          node.json    last: from here on this is a node of the cluster
//! ```
//!
//! # Invariants
//!
//! - Without `node.json`, everything that the marker covers is removed by the next start
//!   ([`undo_unfinished`]): the join starts over, perhaps with another cluster. With it, the marker
//!   is.
//! - Nothing is removed that the marker does not cover: a CA's key may be the only copy.

use std::io;
use std::path::{Path, PathBuf};

use prost::Message;
use thiserror::Error;

use super::enrol::Enrolled;
use crate::identity::{self, Identity, IdentityError, MembershipPhase};
use crate::pki::{Pki, PkiError};
use crate::token::{self, ObtainError};
use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::types::NodeId;
use k3s_server_settings::critical_flags::MatchedFlags;

/// Says that a join has begun.
const MARKER: &str = "joining";
/// The members as the cluster named them.
const CONTACTS: &str = "contacts";
/// Of the contacts' file: version, then a checksum, then the message.
const CONTACTS_VERSION: u8 = 1;

/// Why the credentials cannot be kept or read back.
#[derive(Debug, Error)]
pub enum AdoptError {
    /// The disk.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The CA.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The token.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The members' file is not what this program wrote.
    #[error("{path} is damaged: {found}")]
    Contacts {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        found: &'static str,
    },
}

fn failed(path: PathBuf) -> impl FnOnce(io::Error) -> AdoptError {
    move |source| AdoptError::Io { path, source }
}

/// Keeps what a server of the cluster gave, under a new node id. Before this, nothing was written;
/// when it returns, this is a node that is to be admitted.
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
    let (certificate, key) = (&enrolled.authority_pem, &enrolled.authority_key_pem);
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

/// Finishes or undoes a join that a crash interrupted. The first thing a start does with a data
/// directory. Tells whether there was something to undo.
pub async fn undo_unfinished(env: &Env, dir: &Path) -> Result<bool, AdoptError> {
    let marker = dir.join(MARKER);
    if !env.disk.exists(&marker).map_err(failed(marker.clone()))? {
        for path in [marker, dir.join(CONTACTS)] {
            small_file::remove_unfinished(&*env.disk, &path).map_err(failed(path))?;
        }
        return Ok(false);
    }
    let finished = Identity::load(env, dir)?.is_some();
    if !finished {
        Pki::forget(env, &dir.join(TLS))?;
        for name in [TOKEN, CONTACTS, identity::FILE] {
            let path = dir.join(name);
            small_file::remove(&*env.disk, &path).map_err(failed(path))?;
        }
        // Before the marker goes, so that what it covers is gone for good.
        env.disk.sync_dir(dir).map_err(failed(dir.to_owned()))?;
    }
    small_file::remove(&*env.disk, &marker).map_err(failed(marker))?;
    env.disk.sync_dir(dir).map_err(failed(dir.to_owned()))?;
    Ok(!finished)
}

/// Keeps the members, for a node that is not one of them yet.
pub async fn store_contacts(
    env: &Env,
    dir: &Path,
    membership: &StoredMembership,
) -> Result<(), AdoptError> {
    let message = membership.encode_to_vec();
    let mut bytes = vec![CONTACTS_VERSION];
    bytes.extend(crc32c::crc32c(&message).to_le_bytes());
    bytes.extend(message);
    let path = dir.join(CONTACTS);
    small_file::replace(env, &path, &bytes).await.map_err(failed(path))
}

/// Keeps the members where they can still be read when state and log are damaged. Writes only what
/// is new.
pub async fn keep_contacts(
    env: &Env,
    dir: &Path,
    membership: &StoredMembership,
) -> Result<(), AdoptError> {
    // What cannot be read is written again.
    if contacts(env, dir).ok().flatten().as_ref() == Some(membership) {
        return Ok(());
    }
    store_contacts(env, dir, membership).await
}

/// Whether this server has been in a cluster with others, as far as is written down.
pub fn has_others(env: &Env, dir: &Path, own: NodeId) -> bool {
    let told = contacts(env, dir).ok().flatten().and_then(|stored| stored.membership);
    told.is_some_and(|told| told.members.iter().any(|member| member.id != own.get()))
}

/// The members as they were last written down: when this node got its credentials, or when they
/// changed. `None` if they never were.
pub fn contacts(env: &Env, dir: &Path) -> Result<Option<StoredMembership>, AdoptError> {
    let path = dir.join(CONTACTS);
    let bytes = small_file::read(&*env.disk, &path).map_err(failed(path.clone()))?;
    let Some(bytes) = bytes else { return Ok(None) };
    let damaged = |found| AdoptError::Contacts { path: path.clone(), found };
    let Some((&version, rest)) = bytes.split_first() else { return Err(damaged("it is empty")) };
    if version != CONTACTS_VERSION {
        return Err(damaged("it has a version that this release does not know"));
    }
    let Some((check, message)) = rest.split_first_chunk() else {
        return Err(damaged("it is too short"));
    };
    if u32::from_le_bytes(*check) != crc32c::crc32c(message) {
        return Err(damaged("its checksum does not match"));
    }
    StoredMembership::decode(message).map(Some).map_err(|_| damaged("it is not a membership"))
}
