//! Decrypts and encrypts K3s' bootstrap data, which holds its CAs, keys and passwords.
//!
//! The format is that of K3s' `pkg/cluster/encrypt.go`: a salt, a colon, and in Base64 a nonce and
//! the JSON under AES-GCM. PBKDF2 derives the key from the token's password.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use serde_json::Value as Json;

use k3s_server_base::env::Entropy;

/// The iterations of PBKDF2.
const ROUNDS: NonZeroU32 = NonZeroU32::new(4_096).expect("the number is not zero");

/// Returns the content of one file in K3s' encrypted bootstrap data.
pub fn file(value: &[u8], password: &str, name: &str) -> Option<Vec<u8>> {
    let files: Json = serde_json::from_slice(&decrypt(password, value)?).ok()?;
    BASE64.decode(files[name]["Content"].as_str()?).ok()
}

fn cipher(password: &str, salt: &str) -> Option<LessSafeKey> {
    let mut key = [0; 32];
    let salt = salt.as_bytes();
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA1, ROUNDS, salt, password.as_bytes(), &mut key);
    UnboundKey::new(&AES_256_GCM, &key).ok().map(LessSafeKey::new)
}

/// Returns the JSON in a stored value, or `None` if the password is another one.
pub fn decrypt(password: &str, value: &[u8]) -> Option<Vec<u8>> {
    let (salt, rest) = str::from_utf8(value).ok()?.split_once(':')?;
    let mut bytes = BASE64.decode(rest).ok()?;
    let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    Some(cipher(password, salt)?.open_in_place(nonce, Aad::empty(), sealed).ok()?.to_vec())
}

/// Returns the value to store for this JSON.
pub fn encrypt(password: &str, entropy: &dyn Entropy, mut data: Vec<u8>) -> Option<Vec<u8>> {
    let salt = format!("{:016x}", entropy.next_u64());
    let mut nonce = [0; NONCE_LEN];
    entropy.fill(&mut nonce);

    let unique = Nonce::assume_unique_for_key(nonce);
    cipher(password, &salt)?.seal_in_place_append_tag(unique, Aad::empty(), &mut data).ok()?;
    Some(format!("{salt}:{}", BASE64.encode([&nonce[..], &data].concat())).into())
}
