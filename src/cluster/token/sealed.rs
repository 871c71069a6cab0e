//! Encrypts a secret with the token's password, for files that leave the server. Backups carry the
//! cluster's CA in this way.
//!
//! An attacker who has the file can guess offline, so key derivation takes about a second on a Pi.
//! A generated token cannot be guessed in any case.

use std::num::NonZeroU32;

use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use thiserror::Error;

use super::Password;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::Sealed;
use k3s_server_base::timings::Timings;

/// The maximum number of rounds accepted from a file. More would keep a board busy for minutes.
const ROUNDS_MAX: u32 = 10_000_000;
const SALT_BYTES: usize = 16;

/// An error decrypting a sealed secret.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum NotOpened {
    /// The password is wrong, or the data was modified.
    #[error("the data cannot be decrypted with this token")]
    Password,
    /// The data is not in a format that this release knows.
    #[error("the encrypted data is damaged, or was written by a newer release")]
    Unknown,
}

fn key(password: &Password, salt: &[u8], rounds: NonZeroU32) -> Option<LessSafeKey> {
    let mut key = [0; 32];
    let secret = password.expose().as_bytes();
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, secret, &mut key);
    UnboundKey::new(&CHACHA20_POLY1305, &key).ok().map(LessSafeKey::new)
}

/// Encrypts `secret`, which takes about a second. `about` is public associated data that [`open`]
/// must be given too.
pub fn seal(env: &Env, password: &Password, about: &[u8], secret: &[u8]) -> Vec<u8> {
    let mut salt = [0; SALT_BYTES];
    let mut nonce = [0; NONCE_LEN];
    env.entropy.fill(&mut salt);
    env.entropy.fill(&mut nonce);

    let rounds = NonZeroU32::MIN.saturating_add(Timings::of_process().key_rounds - 1);
    let mut sealed = secret.to_vec();
    let done = key(password, &salt, rounds).and_then(|key| {
        let nonce = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(nonce, Aad::from(about), &mut sealed).ok()
    });
    assert!(done.is_some(), "encrypting a few kilobytes with a 32-byte key cannot fail");

    let salt = salt.to_vec().into();
    let nonce = nonce.to_vec().into();
    Sealed { rounds: rounds.get(), salt, nonce, sealed: sealed.into() }.encode_to_vec()
}

/// Decrypts the output of [`seal`].
pub fn open(password: &Password, about: &[u8], sealed: &[u8]) -> Result<Vec<u8>, NotOpened> {
    let Sealed { rounds, salt, nonce, sealed } =
        Sealed::decode(sealed).map_err(|_| NotOpened::Unknown)?;
    let mut sealed = sealed.to_vec();
    let rounds = NonZeroU32::new(rounds).filter(|rounds| rounds.get() <= ROUNDS_MAX);
    let nonce = Nonce::try_assume_unique_for_key(&nonce).map_err(|_| NotOpened::Unknown)?;
    let key = key(password, &salt, rounds.ok_or(NotOpened::Unknown)?).ok_or(NotOpened::Unknown)?;
    let secret = key.open_in_place(nonce, Aad::from(about), &mut sealed);
    secret.map(|secret| secret.to_vec()).map_err(|_| NotOpened::Password)
}

#[cfg(test)]
mod tests {
    use super::super::Token;
    use super::*;
    use k3s_server_base::env::host;

    #[test]
    fn decryption_needs_the_right_password_and_unmodified_data() {
        let password = |text| Token::parse(text).unwrap().password;
        let right = password("a-password-of-somebody");
        let sealed = seal(&host::env(), &right, b"cluster", b"secret");
        assert_eq!(Sealed::decode(&sealed[..]).unwrap().rounds, 600_000);
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        assert_eq!(open(&right, b"cluster", &sealed).unwrap(), b"secret");
        let wrong = open(&password("another-password"), b"cluster", &sealed);
        assert_eq!(wrong, Err(NotOpened::Password));
        assert_eq!(open(&right, b"another", &sealed), Err(NotOpened::Password));
        assert_eq!(open(&right, b"cluster", &sealed[..9]), Err(NotOpened::Unknown));
        let greedy = Sealed { rounds: u32::MAX, ..Sealed::decode(&sealed[..]).unwrap() };
        assert_eq!(open(&right, b"cluster", &greedy.encode_to_vec()), Err(NotOpened::Unknown));
    }
}
