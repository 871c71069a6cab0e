//! The passwords of the repositories, their encrypted record, and the keys of the servers' agents.
//!
//! Backups of the datastore contain every record, and may share a bucket with the repositories.
//! The passwords are therefore encrypted twice, and either copy is enough:
//!
//! - with a key derived from the CA's key, which every server has and no token rotation changes;
//! - with the token, for a backup that is restored into a cluster with another CA.
//!
//! The keys of the servers' agents are derived from the CA's key too, so no record holds them.
//!
//! Releases up to 0.10.0 could store the password in the policy. It applies until `sealing` has
//! encrypted it.

use std::fs;
use std::path::PathBuf;

use ring::{aead, hkdf, hmac};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::model::failure::{Context as _, Result};
use crate::model::records::{BackupPolicy, BackupTarget};
use k3s_server_appliance::boards::record::ClusterRecord;
use k3s_server_appliance::boards::volume_jobs::AgentRequest;
use k3s_server_appliance::boards::{ReportSection, ReportedBoard};
use k3s_server_base::env::{Env, host};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{AuthorityHash, Password, sealed};
use k3s_server_data::restore::trial;
use k3s_server_settings::config::Config;

/// The directory of the repositories on a server's card.
pub const STORE_DIRECTORY: &str = k3s_server_base::state_dir::VOLUMES;

/// The file in a store's directory that lists the passwords for restic, the current one first.
pub const PASSWORD_FILE: &str = "PASSWORD";

/// The labels that separate the uses of the CA's key, and of the token.
const ENCRYPTION: &[u8] = b"k3s-server volume keyring";
const AGENT_KEY: &[u8] = b"k3s-server volume agent";
const TOKEN_ID: &[u8] = b"k3s-server volume token";

const SALT_BYTES: usize = 32;

/// All passwords that may open a repository of this cluster. It has no `Debug` on purpose.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Keyring {
    /// The password of new repositories, which `volume password` prints.
    pub current: String,
    /// The passwords of repositories that were made elsewhere. They keep working.
    pub adopted: Vec<String>,
    /// The passwords that the owner has replaced. They are removed from every repository.
    pub retired: Vec<String>,
}

impl Keyring {
    /// Returns a keyring with one password.
    pub fn new(current: String) -> Self {
        Self { current, ..Self::default() }
    }

    /// Returns this keyring with the password that a policy has unencrypted, if it has one.
    #[must_use]
    pub fn with_password_of(&self, policy: &BackupPolicy) -> Self {
        Self::new(policy.password.clone()).merged(self)
    }

    /// Returns all passwords, the current one first.
    pub fn all(&self) -> impl Iterator<Item = &String> {
        [&self.current].into_iter().chain(&self.adopted).chain(&self.retired)
    }

    /// Drops the zeros that release 0.7.0 took from a damaged file as another password.
    #[must_use]
    pub fn without_zeros(mut self) -> Self {
        self.adopted.retain(|password| is_password(password));
        self.retired.retain(|password| is_password(password));
        self
    }

    /// Adds a password that is not known yet.
    pub fn adopt(&mut self, password: &str) {
        if is_password(password) && self.all().all(|known| known != password) {
            self.adopted.push(password.to_owned());
        }
    }

    /// Returns the keyring in which a new password has replaced the current one. The adopted ones
    /// stay, because another cluster may still need them.
    #[must_use]
    pub fn changed(&self, current: String) -> Self {
        let retired = [&self.current].into_iter().chain(&self.retired).filter(|it| !it.is_empty());
        Self { current, adopted: self.adopted.clone(), retired: retired.cloned().collect() }
    }

    /// Returns this keyring with the passwords of another. If the other has retired the current
    /// one, it is the newer of the two, as after a restore of the datastore, and takes precedence.
    #[must_use]
    pub fn merged(&self, other: &Self) -> Self {
        let is_newer = other.retired.contains(&self.current) || self.current.is_empty();
        let (mut merged, older) =
            if is_newer { (other.clone(), self) } else { (self.clone(), other) };
        older.all().for_each(|password| merged.adopt(password));
        merged
    }
}

/// Returns whether restic can be given this text, which it gets in an environment variable.
fn is_password(text: &str) -> bool {
    !text.is_empty() && !text.contains('\0')
}

/// A target whose repositories may still have the previous password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// The place of the repositories.
    pub target: BackupTarget,
    /// The cause for which the last attempt failed.
    pub failure: Option<String>,
}

/// The record of the encrypted [`Keyring`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SealedKeyring {
    /// In hexadecimal: a salt, and the JSON encrypted with ChaCha20-Poly1305 and the CA's key.
    pub for_servers: String,
    /// In hexadecimal: the JSON as [`sealed::seal`] encrypts it. The leader adds it.
    pub for_token: String,
    /// The token that `for_token` needs; see [`ClusterKey::id_of`].
    pub token_id: String,
    /// The targets that a change of the password has not reached.
    pub pending: Vec<PendingChange>,
}

impl ClusterRecord for SealedKeyring {
    const NAME: &'static str = "volume-secrets";
}

impl SealedKeyring {
    /// Adds the copy that a token decrypts, which takes about a second.
    pub fn add_token(&mut self, env: &Env, key: &ClusterKey, token: &Password, keyring: &Keyring) {
        let json = serde_json::to_vec(keyring).unwrap_or_default();
        self.for_token = hex::encode(sealed::seal(env, token, ENCRYPTION, &json));
        self.token_id = key.id_of(token);
    }

    /// Decrypts the keyring with a token, which takes about a second.
    pub fn open_with_token(&self, token: &Password) -> Option<Keyring> {
        let json = sealed::open(token, ENCRYPTION, &hex::decode(&self.for_token).ok()?).ok()?;
        serde_json::from_slice(&json).ok().map(Keyring::without_zeros)
    }
}

/// What a server reports about its store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreFacts {
    /// Whether the directory of the repositories is in memory.
    pub is_volatile: bool,
    /// Whether neither the CA's key nor a token decrypts the keyring. Only the leader tries.
    pub is_password_unreadable: bool,
    /// The value of `volume-backups` in the server's configuration.
    pub setting: Option<String>,
    /// The directory in which the server's configuration has K3s create volumes.
    pub storage_path: Option<PathBuf>,
    /// Whether the server runs a trial restore, which only reads the real cluster's copies.
    pub is_trial: bool,
    /// Whether the server's monitor does not run, so that another server has to do its share.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_monitor_stopped: bool,
}

impl StoreFacts {
    /// Returns the facts that follow from a configuration alone.
    pub fn of(config: &Config) -> Self {
        let value = |key| Some(config.text(key)).filter(|text| !text.is_empty());
        let storage = value("default-local-storage-path").map(PathBuf::from);
        Self {
            setting: value("volume-backups").map(str::to_owned),
            storage_path: storage.or_else(|| Some(config.data_dir.join("storage"))),
            is_trial: trial::dropin_in_force(config).is_some(),
            ..Self::default()
        }
    }
}

impl ReportSection for StoreFacts {
    const NAME: &'static str = "volume-store";
}

/// The private key of the cluster's CA, as the source of other keys.
pub struct ClusterKey(Vec<u8>);

impl ClusterKey {
    /// Reads the key from beside the CA certificate of a connection. Only servers have it.
    pub fn beside(datastore: &ClientTarget) -> Result<Self> {
        let path = Self::path_beside(datastore);
        let action = format!("read {} (run the command as root on a server)", path.display());
        fs::read(&path).map(Self).cannot(action)
    }

    /// Returns the file that [`Self::beside`] reads.
    pub fn path_beside(datastore: &ClientTarget) -> PathBuf {
        datastore.files.authority.with_extension("key")
    }

    /// Returns a key for tests.
    #[cfg(test)]
    pub fn of(text: &str) -> Self {
        Self(text.into())
    }

    fn sign(&self, label: &[u8], text: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        hex::encode(hmac::sign(&key, &[label, b"\0", text.as_bytes()].concat()))
    }

    /// Returns an identifier of a token, from which only a server could guess it.
    pub fn id_of(&self, token: &Password) -> String {
        self.sign(TOKEN_ID, &token.text())
    }

    /// Derives a cipher. Each salt encrypts one message, so the nonce can be constant.
    fn cipher(&self, salt: &[u8]) -> (aead::LessSafeKey, aead::Nonce) {
        let root = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let Ok(key) = root.expand(&[ENCRYPTION], &aead::CHACHA20_POLY1305) else {
            unreachable!("32 bytes are within HKDF's output limit of 8,160");
        };
        let nonce = aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]);
        (aead::LessSafeKey::new(key.into()), nonce)
    }

    /// Returns a record with this keyring and these pending targets.
    pub fn seal(&self, keyring: &Keyring, pending: Vec<PendingChange>) -> SealedKeyring {
        let mut salt = [0; SALT_BYTES];
        let mut bytes = serde_json::to_vec(keyring).unwrap_or_default();
        host::env().entropy.fill(&mut salt);
        let (cipher, nonce) = self.cipher(&salt);
        let done = cipher.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut bytes);
        assert!(done.is_ok(), "a keyring is within the cipher's size limit");
        let for_servers = hex::encode([&salt[..], &bytes].concat());
        SealedKeyring { for_servers, pending, ..SealedKeyring::default() }
    }

    /// Decrypts a record. Returns `None` unless a server of this cluster has encrypted it.
    pub fn open(&self, record: &SealedKeyring) -> Option<Keyring> {
        let mut bytes = hex::decode(&record.for_servers).ok()?;
        let (salt, sealed) = bytes.split_first_chunk_mut::<SALT_BYTES>()?;
        let (cipher, nonce) = self.cipher(salt);
        let json = cipher.open_in_place(nonce, aead::Aad::empty(), sealed).ok()?;
        serde_json::from_slice(json).ok().map(Keyring::without_zeros)
    }
}

/// Returns a new password or secret of 256 bits.
pub fn random() -> String {
    Password::random(&host::env()).text()
}

/// Returns the digest of a board's key. Comparing digests reveals nothing through its duration.
pub fn digest(key: &str) -> String {
    hex::encode(Sha256::digest(key))
}

/// Returns the key with which the agent on the named server authenticates.
pub fn key_of_server(datastore: &ClientTarget, name: &str) -> Result<String> {
    Ok(ClusterKey::beside(datastore)?.sign(AGENT_KEY, name))
}

/// Returns what the server `local` needs in order to call the stores of all `servers`.
pub fn credentials_of_server(
    datastore: &ClientTarget,
    local: &ReportedBoard,
    servers: &[ReportedBoard],
) -> Result<AgentRequest> {
    let authority = fs::read(&datastore.files.authority).cannot("read the CA certificate")?;
    let local_first = [local].into_iter().chain(servers.iter().filter(|server| !server.is_own));

    Ok(AgentRequest {
        board: local.member.name.clone(),
        key: key_of_server(datastore, &local.member.name)?,
        authority: AuthorityHash::of(&authority).to_string(),
        servers: local_first.flat_map(|server| server.member.peer_urls.clone()).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_cluster::token::Token;

    fn lists(keyring: &Keyring) -> [String; 3] {
        [keyring.current.clone(), keyring.adopted.join(" "), keyring.retired.join(" ")]
    }

    #[test]
    fn only_the_ca_key_or_the_token_decrypts_the_record() {
        let token = |text| Token::parse(text).unwrap().password;
        let key = ClusterKey::of("ca");
        let keyring = Keyring::new("written-down".into());
        let mut record = key.seal(&keyring, Vec::new());
        record.add_token(&host::env(), &key, &token("a-long-random-text"), &keyring);
        let stored = serde_json::to_string(&record).unwrap();
        assert!(!stored.contains("written-down") && !stored.contains(&hex::encode("written-down")));
        assert!(key.open(&record) == Some(keyring.clone()));
        assert!(record.open_with_token(&token("a-long-random-text")) == Some(keyring));
        assert!(ClusterKey::of("other").open(&record).is_none());
        assert!(record.open_with_token(&token("another-long-text")).is_none());
        record.for_servers.truncate(record.for_servers.len() - 2);
        assert!(key.open(&record).is_none());
    }

    #[test]
    fn stored_record_stays_readable() {
        let text = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1fa81340\
            1eead43f679bbb9df5c28b2608b4570d4158a3073a7be65430ea7347c171daa52b1eaf\
            38bd3f61eaab2836c15e04b265d6cfcacef59a4d1dc5e29470";
        let record = serde_json::from_value(serde_json::json!({ "for_servers": text })).unwrap();
        let keyring = ClusterKey::of("ca").open(&record).unwrap();
        assert_eq!(lists(&keyring), ["c", "a", "r"]);
    }

    #[test]
    fn merging_forgets_no_password_and_never_undoes_a_change() {
        let first = Keyring::new("1".into());
        let second = first.changed("2".into());
        assert_eq!(lists(&first.merged(&second)), ["2", "", "1"]);
        assert_eq!(lists(&second.merged(&first)), ["2", "", "1"]);
        assert_eq!(lists(&Keyring::default().merged(&second)), ["2", "", "1"]);
        assert_eq!(lists(&first.merged(&Keyring::default())), ["1", "", ""]);
        assert_eq!(lists(&first.changed("3".into()).merged(&second)), ["3", "2", "1"]);
        let foreign = Keyring::new("x".into()).merged(&second);
        assert_eq!(lists(&foreign), ["x", "2 1", ""]);
        assert_eq!(lists(&foreign.changed("y".into())), ["y", "2 1", "x"]);
    }

    #[test]
    fn zeros_that_an_earlier_release_has_adopted_are_no_password() {
        let key = ClusterKey::of("ca");
        let stored =
            Keyring { adopted: vec!["\0\0".into(), "a".into()], ..Keyring::new("c".into()) };
        assert_eq!(lists(&key.open(&key.seal(&stored, Vec::new())).unwrap()), ["c", "a", ""]);
    }
}
