//! Decrypts the Secrets that the API server has stored with `secrets-encryption`, or with the
//! owner's own `EncryptionConfiguration`.
//!
//! # Format
//!
//! | value | content |
//! |---|---|
//! | a Secret | `k8s:enc:PROVIDER:v1:KEY:`, and the ciphertext |
//! | the ciphertext of `aescbc` | an IV of 16 bytes, and the value with PKCS #7 padding |
//! | the ciphertext of `aesgcm` | a nonce of 12 bytes, and the value, authenticated with its key in the datastore |
//! | the ciphertext of `secretbox` | a nonce of 24 bytes, and NaCl's box |
//!
//! These are the formats of `k8s.io/apiserver/pkg/storage/value/encrypt`. K3s' bootstrap data has
//! the keys of its time, so a backup opens after any later rotation.

use std::collections::BTreeSet;

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockCipherDecrypt, BlockModeDecrypt as _, KeyInit, KeyIvInit as _};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use poly1305::Poly1305;
use ring::aead;
use salsa20::XSalsa20;
use salsa20::cipher::StreamCipher as _;
use serde_json::Value as Json;

use super::bootstrap_data;
use super::json::items;
use super::manifest::Manifest;

/// The file with the current keys, in the `server` directory of K3s.
pub const CONFIG_FILE: &str = "cred/encryption-config.json";

/// The prefix of an encrypted value.
const ENCRYPTED: &[u8] = b"k8s:enc:";

const AES_BLOCK_BYTES: usize = 16;

/// Returns whether the API server has encrypted a stored value.
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED)
}

/// The providers whose keys are in the configuration. `kms` has its keys elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Provider {
    AesCbc,
    AesGcm,
    Secretbox,
}

impl Provider {
    const ALL: [Self; 3] = [Self::AesCbc, Self::AesGcm, Self::Secretbox];

    const fn name(self) -> &'static str {
        match self {
            Self::AesCbc => "aescbc",
            Self::AesGcm => "aesgcm",
            Self::Secretbox => "secretbox",
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SecretKey {
    provider: Provider,
    /// The start of the values that the key has encrypted.
    prefix: String,
    bytes: Vec<u8>,
}

/// The keys of one or more `EncryptionConfiguration`s. Several may have the same name.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretKeys(BTreeSet<SecretKey>);

impl SecretKeys {
    /// Adds the keys of an `EncryptionConfiguration` in JSON or YAML.
    pub fn add_config(&mut self, config: &[u8]) {
        let config: Json = serde_yaml::from_slice(config).unwrap_or_default();
        let entries = items(&config["resources"]).iter().flat_map(|it| items(&it["providers"]));
        for entry in entries {
            for provider in Provider::ALL {
                let keys = items(&entry[provider.name()]["keys"]);
                self.0.extend(keys.iter().filter_map(|key| SecretKey::of_json(provider, key)));
            }
        }
    }

    /// Adds the keys in K3s' bootstrap data, if one of these passwords decrypts it.
    pub fn add_bootstrap(&mut self, value: &[u8], passwords: &[String]) {
        let open = |password: &String| bootstrap_data::file(value, password, "EncryptionConfig");
        if let Some(config) = passwords.iter().find_map(open) {
            self.add_config(&config);
        }
    }

    /// Decodes the value that the API server has stored under a key, which may be encrypted.
    pub fn read(&self, key: &str, value: &[u8]) -> Option<Manifest> {
        if !is_encrypted(value) {
            return Manifest::read(value);
        }
        // AES-CBC does not detect a wrong key, but its result is then no object.
        self.0.iter().find_map(|secret_key| Manifest::read(&secret_key.decrypt(key, value)?))
    }
}

impl SecretKey {
    fn of_json(provider: Provider, key: &Json) -> Option<Self> {
        let prefix = format!("k8s:enc:{}:v1:{}:", provider.name(), key["name"].as_str()?);
        let bytes = BASE64.decode(key["secret"].as_str()?).ok()?;
        Some(Self { provider, prefix, bytes })
    }

    fn decrypt(&self, key: &str, value: &[u8]) -> Option<Vec<u8>> {
        let ciphertext = value.strip_prefix(self.prefix.as_bytes())?;
        match self.provider {
            Provider::AesCbc => open_aes_cbc(&self.bytes, ciphertext),
            Provider::Secretbox => open_secretbox(self.bytes[..].try_into().ok()?, ciphertext),
            Provider::AesGcm => open_aes_gcm(&self.bytes, key, ciphertext),
        }
    }
}

fn open_aes_cbc(key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let (iv, blocks) = ciphertext.split_first_chunk::<AES_BLOCK_BYTES>()?;
    match key.len() {
        16 => open_cbc::<aes::Aes128>(key, iv, blocks),
        24 => open_cbc::<aes::Aes192>(key, iv, blocks),
        _ => open_cbc::<aes::Aes256>(key, iv, blocks),
    }
}

fn open_cbc<C: BlockCipherDecrypt + KeyInit>(
    key: &[u8],
    iv: &[u8],
    blocks: &[u8],
) -> Option<Vec<u8>> {
    cbc::Decryptor::<C>::new_from_slices(key, iv).ok()?.decrypt_padded_vec::<Pkcs7>(blocks).ok()
}

fn open_aes_gcm(key: &[u8], object_key: &str, ciphertext: &[u8]) -> Option<Vec<u8>> {
    let algorithm = if key.len() == 16 { &aead::AES_128_GCM } else { &aead::AES_256_GCM };
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, key).ok()?);

    let (nonce, sealed) = ciphertext.split_first_chunk::<{ aead::NONCE_LEN }>()?;
    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
    let mut sealed = sealed.to_vec();
    Some(key.open_in_place(nonce, aead::Aad::from(object_key), &mut sealed).ok()?.to_vec())
}

fn open_secretbox(key: &[u8; 32], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let (nonce, sealed) = ciphertext.split_first_chunk::<24>()?;
    let (tag, message) = sealed.split_first_chunk::<{ poly1305::BLOCK_SIZE }>()?;

    // The first bytes of the key stream are the key of the tag.
    let mut stream = XSalsa20::new(key.into(), nonce.into());
    let mut tag_key = poly1305::Key::default();
    stream.apply_keystream(&mut tag_key);
    if Poly1305::new(&tag_key).compute_unpadded(message).as_slice() != tag {
        return None;
    }

    let mut plain = message.to_vec();
    stream.apply_keystream(&mut plain);
    Some(plain)
}
