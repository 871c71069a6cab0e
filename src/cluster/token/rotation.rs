//! Rotates the token of a running cluster.
//!
//! The new password is written to the datastore, encrypted with a key that only the cluster's
//! servers have. Each server reads it from there and replaces its token file, immediately or when
//! it returns. The value is stored under an ordinary key, so a rotation only needs one write.
//!
//! # Invariants
//!
//! - Neither the datastore nor a backup of it reveals the password.
//! - A configuration with a previous token of the cluster is still accepted.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use ring::{aead, hkdf};

use super::former_tokens;
use super::{AuthorityHash, ObtainError, Password, Token};
use crate::pki::Pki;
use k3s_server_base::env::{Entropy, Env};
use k3s_server_base::layout::FORMER_TOKENS;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::LogIndex;
use k3s_server_raft::storage::stored::{self, EntryContent};
use k3s_server_raft::{Node, Status};
use k3s_server_store::apply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{ReadTxn, Store, StoreError};
use k3s_server_store::wal::Wal;

/// The datastore key of the encrypted password.
pub const KEY: &[u8] = b"/k3s-server/token";

/// The datastore key of a new password that K3s is about to receive.
pub const NEXT: &[u8] = b"/k3s-server/token.next";

/// The format version of the value, which consists of this byte, the salt and the ciphertext.
const VERSION: u8 = 1;
const SALT_BYTES: usize = 32;
const PURPOSE: &[u8] = b"k3s-server token";

/// The interval at which servers check for a rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The number of log bytes read at a time.
const LOG_BYTES: u64 = 1 << 20;

/// The password that joining nodes currently need. Clones share it.
#[derive(Clone, Debug)]
pub struct Current(Arc<RwLock<Password>>);

impl Current {
    /// Creates the shared value with the password that applies until the next rotation.
    pub fn new(password: Password) -> Self {
        Self(Arc::new(RwLock::new(password)))
    }

    /// Returns the current password.
    pub fn password(&self) -> Password {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, password: Password) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = password;
    }
}

/// Derives an encryption key. The salt is new each time, so each key encrypts only one message.
fn key(authority_key: &[u8], salt: &[u8]) -> aead::LessSafeKey {
    let root = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(authority_key);
    let derived = root.expand(&[PURPOSE], &aead::CHACHA20_POLY1305).map(aead::UnboundKey::from);
    match derived {
        Ok(key) => aead::LessSafeKey::new(key),
        Err(_) => unreachable!("32 bytes are within HKDF's output limit of 8,160"),
    }
}

fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

/// Encrypts a password into the value for [`KEY`]. `authority_key` is the contents of `ca.key`.
pub fn seal(
    entropy: &dyn Entropy,
    authority_key: &[u8],
    authority: AuthorityHash,
    password: &Password,
) -> Vec<u8> {
    seal_bytes(entropy, authority_key, authority.bytes(), password.expose().into())
}

/// Encrypts any secret for the cluster's servers. [`open_bytes`] needs the same `about`.
pub fn seal_bytes(
    entropy: &dyn Entropy,
    authority_key: &[u8],
    about: &[u8],
    mut bytes: Vec<u8>,
) -> Vec<u8> {
    let mut salt = [0; SALT_BYTES];
    entropy.fill(&mut salt);
    let done = key(authority_key, &salt).seal_in_place_append_tag(
        nonce(),
        aead::Aad::from(about),
        &mut bytes,
    );
    assert!(done.is_ok(), "a value of the datastore is within the cipher's size limit");
    [&[VERSION][..], &salt, &bytes].concat()
}

/// Decrypts a password. Returns `None` unless a server of this cluster encrypted the value.
pub fn open(authority_key: &[u8], authority: AuthorityHash, value: &[u8]) -> Option<Password> {
    let plain = open_bytes(authority_key, authority.bytes(), value)?;
    Some(Token::parse(std::str::from_utf8(&plain).ok()?).ok()?.password)
}

/// Decrypts the output of [`seal_bytes`].
pub fn open_bytes(authority_key: &[u8], about: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let (&[VERSION], rest) = value.split_first_chunk::<1>()? else { return None };
    let (salt, sealed) = rest.split_first_chunk::<SALT_BYTES>()?;
    let mut sealed = sealed.to_vec();
    let about = aead::Aad::from(about);
    Some(key(authority_key, salt).open_in_place(nonce(), about, &mut sealed).ok()?.to_vec())
}

/// Returns the password of the last rotation or restore, which a [`Follower`] may not have applied
/// yet.
pub fn recorded(view: &ReadTxn, pki: &Pki) -> Result<Option<Password>, StoreError> {
    Ok(first_decryptable(&values(view)?, pki))
}

/// Returns the values that may hold the password, newest first. If a restored backup has no
/// rotation, or one of another cluster, the record of the restore holds the password.
pub fn values(view: &ReadTxn) -> Result<Vec<Bytes>, StoreError> {
    let rotated = view.get(KEY, None)?.map(|found| found.value);
    let restored = apply::resets(view)?.into_iter().rfind(|reset| !reset.token.is_empty());
    Ok(rotated.into_iter().chain(restored.map(|reset| reset.token)).collect())
}

fn first_decryptable(values: &[Bytes], pki: &Pki) -> Option<Password> {
    let key = pki.authority_key_pem().ok()??;
    let authority = AuthorityHash::of(pki.authority_pem().as_bytes());
    values.iter().find_map(|value| open(&key, authority, value))
}

/// Returns the value of the last rotation that is in the log but not applied yet.
fn in_log(view: &ReadTxn, wal: &Wal) -> Option<Bytes> {
    let mut next = view.applied().map_or(LogIndex::new(0), |applied| applied.index.next());
    let end = wal.hard_state().last?.index.next();
    let mut newest = None;
    while next < end {
        let entries = wal.entries(next..end, LOG_BYTES).ok()?;
        next = entries.last()?.id.index.next();
        for entry in entries {
            let Ok(EntryContent::Command(command)) = stored::content(&entry.payload) else {
                continue;
            };
            let Ok(Command::Txn(txn)) = command.decode() else { continue };
            for request in txn.success.into_iter().filter_map(|one| one.request) {
                if let Request::RequestPut(put) = request
                    && put.key == KEY
                {
                    newest = Some(put.value);
                }
            }
        }
    }
    newest
}

/// Stores the configured token if the cluster was rotated to it and this server stopped before
/// applying the rotation. Call this before comparing the configured token with the stored one.
pub async fn catch_up(
    env: &Env,
    dir: &Path,
    (store, wal, pki): (&Store, &Wal, &Pki),
    configured: &Password,
) -> Result<(), ObtainError> {
    let is_other = |stored: &Token| !stored.password.equals(configured);
    let Some(stored) = super::load(env, dir)?.filter(is_other) else { return Ok(()) };
    // Read errors are ignored here, because opening the data reports them.
    let newest = store.read().ok().and_then(|view| {
        let values = in_log(&view, wal).into_iter().chain(values(&view).ok()?);
        first_decryptable(&values.collect::<Vec<_>>(), pki)
    });
    match newest.filter(|newest| newest.equals(configured)) {
        Some(password) => replace(env, dir, &stored.password, Token { password, ..stored }).await,
        None => Ok(()),
    }
}

/// The task that applies token rotations on this server.
pub struct Follower {
    /// The data directory, which holds the token file.
    pub dir: PathBuf,
    /// The cluster's CA.
    pub pki: Pki,
    /// The password that the Join service checks against.
    pub current: Current,
}

impl Follower {
    /// Checks for a rotation after new entries are applied, until the node stops.
    pub async fn follow(self, node: Node) {
        let status = node.watch_status();
        let end_at_start = status.borrow().last_index;
        let mut checked_index = None;
        let mut adopted = Vec::new();

        // The log's progress does not wake a receiver of the status, so the loop polls it.
        while status.has_changed().is_ok() {
            let Status { applied, last_index, .. } = *status.borrow();
            // The last checkpoint may hold an older token than the log, so wait for the replay.
            let has_replayed = applied >= end_at_start.min(last_index);

            if has_replayed && checked_index != Some(applied) {
                checked_index = Some(applied);
                match node.store().read().and_then(|view| values(&view)) {
                    Ok(found) if found != adopted => match self.adopt(node.env(), &found).await {
                        Ok(()) => adopted = found,
                        Err(error) => {
                            task_health::failed(format_args!(
                                "cannot store the new token: {error}"
                            ));
                            checked_index = None;
                        }
                    },
                    Ok(_) => {}
                    Err(error) => {
                        task_health::failed(format_args!(
                            "cannot read the cluster's token from the datastore: {error}"
                        ));
                        checked_index = None;
                    }
                }
            }

            task_health::rest(&*node.env().clock, Timings::of_process().pause(POLL_INTERVAL)).await;
        }
    }

    /// Makes the newest of the encrypted passwords this server's token.
    async fn adopt(&self, env: &Env, values: &[Bytes]) -> Result<(), ObtainError> {
        if values.is_empty() || !matches!(self.pki.authority_key_pem(), Ok(Some(_))) {
            return Ok(());
        }

        let authority = AuthorityHash::of(self.pki.authority_pem().as_bytes());
        let Some(password) = first_decryptable(values, &self.pki) else {
            tracing::warn!(
                "ignoring the token in the datastore, because this cluster's CA key cannot \
                 decrypt it"
            );
            return Ok(());
        };

        let before = self.current.password();
        let in_file = super::read_stored(env, &self.dir).hint().map(|token| token.password);
        let previous = in_file.unwrap_or_else(|| before.clone());
        let token = Token::full(authority, password.clone());
        let stored = if previous.equals(&password) {
            super::store(env, &self.dir, &token).await
        } else {
            replace(env, &self.dir, &previous, token).await
        };

        // The previous token may have leaked, so it ends even if the card is full.
        if !before.equals(&password) {
            self.current.set(password);
            tracing::info!(
                "the cluster's token was rotated; joining servers must use the new token"
            );
        }
        stored
    }
}

/// Replaces the token file. The old password is recorded first, so a power cut in between loses
/// nothing.
async fn replace(
    env: &Env,
    dir: &Path,
    before: &Password,
    token: Token,
) -> Result<(), ObtainError> {
    former_tokens::add(env, dir, before.expose())
        .await
        .map_err(|source| ObtainError::Io { path: dir.join(FORMER_TOKENS), source })?;
    super::store(env, dir, &token).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::testkit::SeededEntropy;

    fn password(text: &str) -> Password {
        Token::parse(text).unwrap().password
    }

    #[test]
    fn only_the_clusters_ca_key_decrypts_the_password() {
        let (entropy, authority) = (SeededEntropy::new(1), AuthorityHash::of(b"ca"));
        let wanted = password("a-new-long-random-text");
        let value = seal(&entropy, b"key", authority, &wanted);

        assert!(open(b"key", authority, &value).unwrap().equals(&wanted));
        assert!(open(b"other key", authority, &value).is_none());
        assert!(open(b"key", AuthorityHash::of(b"other"), &value).is_none());
        for at in 0..value.len() {
            let mut bad = value.clone();
            bad[at] ^= 1;
            assert!(open(b"key", authority, &bad).is_none(), "byte {at}");
            assert!(open(b"key", authority, &value[..at]).is_none(), "truncated at {at}");
        }
        assert_ne!(value, seal(&entropy, b"key", authority, &wanted));
    }

    #[tokio::test]
    async fn configuration_with_a_previous_token_is_accepted() {
        let (env, dir) = (host::env(), tempfile::tempdir().unwrap());
        let (first, second) = (password("the-first-password"), password("the-second-password"));
        let authority = AuthorityHash::of(b"ca");
        let configured = Token { authority: None, password: first.clone() };
        crate::token::establish(&env, dir.path(), Some(&configured), authority).await.unwrap();

        for _ in 0..2 {
            let new = Token::full(authority, second.clone());
            replace(&env, dir.path(), &first, new).await.unwrap();
        }

        let stored =
            crate::token::establish(&env, dir.path(), Some(&configured), authority).await.unwrap();
        assert!(stored.password.equals(&second));
        let wrong = Token { authority: None, password: password("never-the-clusters") };
        assert!(crate::token::establish(&env, dir.path(), Some(&wrong), authority).await.is_err());
    }
}
