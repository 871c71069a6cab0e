//! Password-authenticated key exchange: both sides prove that they know the password, and agree on
//! a key, without sending the password.
//!
//! SPAKE2 gives both sides the same key only if their passwords are equal. Two confirmations then
//! prove this, the joiner's first. An active attacker can test one password per online attempt and
//! learns nothing else. A passive attacker can test none.
//!
//! The steps are [`Joiner::begin`] → message → [`respond`] → message → [`Joiner::finish`] →
//! confirmation → [`Session::confirm`] → confirmation and encrypted credentials →
//! [`Confirmed::open`]. Each step consumes the state of the previous one, so no state is used
//! twice. The module does no I/O.
//!
//! # Invariants
//!
//! - Everything is bound to one [`ExchangeContext`]: the CA, the cluster, and the TLS connection
//!   through its exporter (RFC 9266). An exchange that is relayed over another connection has a
//!   different exporter and fails to confirm.
//! - The server sends no proof of the password before the joiner has proved that it knows it.
//! - Every confirmation covers the sender's role and both messages, so nothing can be reflected or
//!   replayed.
//!
//! Rate limiting is in `attempts`. The encrypted payload is defined by `service` and `enrol`.

use bytes::Bytes;
use rand_core_06::{CryptoRng, RngCore};
use ring::{aead, hkdf, hmac};
use sha2::{Digest, Sha256};
use spake2::{Ed25519Group, Identity, Password as Spake2Password, Spake2};
use thiserror::Error;

use crate::token::{AuthorityHash, Password};
use k3s_server_base::env::Entropy;
use k3s_server_base::types::ClusterId;

/// The protocol label that goes into every key derivation. Change it whenever the protocol changes.
const PROTOCOL: &[u8] = b"k3s-server join 1";

/// The length of a SPAKE2 message: one byte for the side, and a curve point.
pub const MESSAGE_BYTES: usize = 33;

/// The values that a key exchange is bound to. They must be equal on both sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeContext {
    /// The hash of the CA's certificate.
    pub authority: AuthorityHash,
    pub cluster: ClusterId,
    /// The keying material exported from the TLS connection.
    pub exporter: [u8; 32],
}

/// An error in the key exchange. It deliberately carries no details that the other side could learn
/// from.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PakeError {
    /// The message is not a valid SPAKE2 message.
    #[error("the message is not a valid key exchange message")]
    Malformed,
    /// The other side has a different password, or sees a different TLS connection.
    #[error("the other side has a different token, or the connection was intercepted")]
    NotConfirmed,
    /// The encrypted message was modified, or was encrypted with another key.
    #[error("the encrypted message failed authentication")]
    NotOpened,
}

/// An adapter from [`Entropy`] to the random number traits that spake2 requires.
struct EntropyRng<'a>(&'a dyn Entropy);

impl RngCore for EntropyRng<'_> {
    fn next_u32(&mut self) -> u32 {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        self.0.fill(bytes);
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand_core_06::Error> {
        self.0.fill(bytes);
        Ok(())
    }
}

impl CryptoRng for EntropyRng<'_> {}

#[derive(Clone, Copy)]
enum Side {
    Joiner,
    Server,
}

impl Side {
    const fn name(self) -> &'static [u8] {
        match self {
            Self::Joiner => b"joiner",
            Self::Server => b"server",
        }
    }
}

fn identity(side: Side, context: &ExchangeContext) -> Identity {
    let cluster = context.cluster.get().to_be_bytes();
    Identity::new(
        &[PROTOCOL, b" ", side.name(), context.authority.bytes().as_slice(), &cluster].concat(),
    )
}

fn secret(password: &Password) -> Spake2Password {
    Spake2Password::new(password.expose())
}

/// A joiner that waits for the server's message.
pub struct Joiner {
    state: Spake2<Ed25519Group>,
    context: ExchangeContext,
    message: Bytes,
}

impl Joiner {
    /// Starts a key exchange. Returns the joiner's state and the message to send to the server.
    pub fn begin(
        entropy: &dyn Entropy,
        password: &Password,
        context: ExchangeContext,
    ) -> (Self, Bytes) {
        let (state, message) = Spake2::<Ed25519Group>::start_a_with_rng(
            &secret(password),
            &identity(Side::Joiner, &context),
            &identity(Side::Server, &context),
            EntropyRng(entropy),
        );
        let message = Bytes::from(message);
        (Self { state, context, message: message.clone() }, message)
    }

    /// Processes the server's message. Returns the next state and the confirmation to send to the
    /// server.
    pub fn finish(self, message: &[u8]) -> Result<(AwaitingConfirmation, Bytes), PakeError> {
        let shared = self.state.finish(message).map_err(|_| PakeError::Malformed)?;
        let keys = Keys::derive(&shared, &self.context, &self.message, message);
        let confirmation = keys.confirmation(Side::Joiner);
        Ok((AwaitingConfirmation { keys }, confirmation))
    }
}

/// A joiner that has sent its confirmation and waits for the server's.
pub struct AwaitingConfirmation {
    keys: Keys,
}

impl AwaitingConfirmation {
    /// Verifies the server's confirmation. Nothing that the server sent can be trusted before this
    /// succeeds.
    pub fn confirm(self, confirmation: &[u8]) -> Result<Confirmed, PakeError> {
        self.keys.check(Side::Server, confirmation)?;
        Ok(Confirmed { keys: self.keys })
    }
}

/// A proof that the other side knows the password and uses the same TLS connection.
#[must_use]
pub struct Confirmed {
    keys: Keys,
}

impl Confirmed {
    /// Decrypts and authenticates the message from the server.
    pub fn open(self, sealed: &[u8]) -> Result<Vec<u8>, PakeError> {
        let mut bytes = sealed.to_vec();
        let key = self.keys.sealing();
        let opened = key
            .open_in_place(nonce(), aead::Aad::from(self.keys.transcript), &mut bytes)
            .map_err(|_| PakeError::NotOpened)?;
        Ok(opened.to_vec())
    }

    /// Encrypts a message for the joiner. Consumes the key, which must be used only once.
    pub fn seal(self, plain: &[u8]) -> Result<Bytes, PakeError> {
        let mut bytes = plain.to_vec();
        self.keys
            .sealing()
            .seal_in_place_append_tag(nonce(), aead::Aad::from(self.keys.transcript), &mut bytes)
            .map_err(|_| PakeError::NotOpened)?;
        Ok(bytes.into())
    }
}

/// The state of a server that has sent its key exchange message and waits for the joiner's
/// confirmation.
pub struct Session {
    keys: Keys,
}

/// Processes a joiner's first message. Returns the server's state and the message to send back.
/// This costs a few curve multiplications, so check the rate limit in `attempts` first.
pub fn respond(
    entropy: &dyn Entropy,
    password: &Password,
    context: &ExchangeContext,
    message: &[u8],
) -> Result<(Session, Bytes), PakeError> {
    if message.len() != MESSAGE_BYTES {
        return Err(PakeError::Malformed);
    }
    let (state, ours) = Spake2::<Ed25519Group>::start_b_with_rng(
        &secret(password),
        &identity(Side::Joiner, context),
        &identity(Side::Server, context),
        EntropyRng(entropy),
    );
    let shared = state.finish(message).map_err(|_| PakeError::Malformed)?;
    let keys = Keys::derive(&shared, context, message, &ours);
    Ok((Session { keys }, ours.into()))
}

impl Session {
    /// Verifies the joiner's confirmation, and returns the server's confirmation to send back.
    pub fn confirm(self, confirmation: &[u8]) -> Result<(Confirmed, Bytes), PakeError> {
        self.keys.check(Side::Joiner, confirmation)?;
        let ours = self.keys.confirmation(Side::Server);
        Ok((Confirmed { keys: self.keys }, ours))
    }
}

/// The key material that both sides derive from the shared secret and the transcript.
struct Keys {
    root: hkdf::Prk,
    transcript: [u8; 32],
}

/// The output length of an HKDF expansion, in bytes.
struct Length(usize);

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Keys {
    fn derive(shared: &[u8], context: &ExchangeContext, joiner: &[u8], server: &[u8]) -> Self {
        let mut transcript = Sha256::new();
        // The concatenation is unambiguous: the lengths of the two messages were checked, and all
        // other parts have a fixed length.
        transcript.update(PROTOCOL);
        transcript.update(context.authority.bytes());
        transcript.update(context.cluster.get().to_be_bytes());
        transcript.update(context.exporter);
        transcript.update(joiner);
        transcript.update(server);
        let transcript: [u8; 32] = transcript.finalize().into();
        let root = hkdf::Salt::new(hkdf::HKDF_SHA256, &transcript).extract(shared);
        Self { root, transcript }
    }

    fn expand(&self, purpose: &[u8]) -> [u8; 32] {
        let mut key = [0; 32];
        let filled = self
            .root
            .expand(&[PROTOCOL, purpose], Length(key.len()))
            .and_then(|okm| okm.fill(&mut key));
        assert!(filled.is_ok(), "32 bytes are within HKDF's output limit of 8,160");
        key
    }

    fn confirming(&self, side: Side) -> hmac::Key {
        let purpose = match side {
            Side::Joiner => b" joiner's confirmation",
            Side::Server => b" server's confirmation",
        };
        hmac::Key::new(hmac::HMAC_SHA256, &self.expand(purpose))
    }

    fn message(&self, side: Side) -> Vec<u8> {
        [side.name(), &self.transcript].concat()
    }

    fn confirmation(&self, side: Side) -> Bytes {
        let tag = hmac::sign(&self.confirming(side), &self.message(side));
        Bytes::copy_from_slice(tag.as_ref())
    }

    /// Verifies the confirmation of `side` in constant time.
    fn check(&self, side: Side, confirmation: &[u8]) -> Result<(), PakeError> {
        hmac::verify(&self.confirming(side), &self.message(side), confirmation)
            .map_err(|_| PakeError::NotConfirmed)
    }

    fn sealing(&self) -> aead::LessSafeKey {
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, &self.expand(b" credentials"));
        match key {
            Ok(key) => aead::LessSafeKey::new(key),
            Err(_) => unreachable!("a ChaCha20-Poly1305 key has 32 bytes"),
        }
    }
}

/// Returns a fixed nonce, which is safe because each key encrypts only one message.
fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; 12])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::Token;
    use k3s_server_base::testkit::SeededEntropy;

    fn password(text: &str) -> Password {
        Token::parse(text).unwrap().password
    }

    fn context() -> ExchangeContext {
        let authority = AuthorityHash::of(b"ca");
        ExchangeContext { authority, cluster: ClusterId::new(7), exporter: [9; 32] }
    }

    /// Runs a whole key exchange, and returns the payload that the joiner decrypted.
    fn exchange(
        joiner: (&str, ExchangeContext),
        server: (&str, ExchangeContext),
    ) -> Result<Vec<u8>, PakeError> {
        let entropy = SeededEntropy::new(3);
        let (state, message) = Joiner::begin(&entropy, &password(joiner.0), joiner.1);
        let (session, message) = respond(&entropy, &password(server.0), &server.1, &message)?;
        let (state, confirmation) = state.finish(&message)?;
        let (confirmed, confirmation) = session.confirm(&confirmation)?;
        let sealed = confirmed.seal(b"credentials")?;
        assert!(!sealed.windows(11).any(|window| window == b"credentials"));
        state.confirm(&confirmation)?.open(&sealed)
    }

    #[test]
    fn same_password_and_same_connection_agree() {
        let same = ("correct-horse", context());
        assert_eq!(exchange(same, same).unwrap(), b"credentials");
    }

    #[test]
    fn different_password_ca_cluster_or_connection_fails_to_confirm() {
        let ours = context();
        let other_authority = ExchangeContext { authority: AuthorityHash::of(b"mitm"), ..ours };
        let other_cluster = ExchangeContext { cluster: ClusterId::new(8), ..ours };
        // A man in the middle has a separate connection with each side.
        let relayed = ExchangeContext { exporter: [8; 32], ..ours };
        for (what, server) in [
            ("password", ("battery-staple", ours)),
            ("authority", ("correct-horse", other_authority)),
            ("cluster", ("correct-horse", other_cluster)),
            ("connection", ("correct-horse", relayed)),
        ] {
            let result = exchange(("correct-horse", ours), server);
            assert_eq!(result, Err(PakeError::NotConfirmed), "{what}");
        }
    }

    #[test]
    fn truncated_reflected_and_foreign_messages_are_refused() {
        let entropy = SeededEntropy::new(5);
        let word = password("correct-horse");
        let (_, message) = Joiner::begin(&entropy, &word, context());
        for length in 0..message.len() {
            let refused = respond(&entropy, &word, &context(), &message[..length]).err();
            assert_eq!(refused, Some(PakeError::Malformed), "{length} bytes");
        }
        // A joiner rejects its own message if it is reflected.
        let (state, message) = Joiner::begin(&entropy, &word, context());
        assert_eq!(state.finish(&message).err(), Some(PakeError::Malformed));
        // About half of all values are not the coordinate of a point on the curve.
        let no_points = (0..100).filter(|first| {
            let mut bad = message.to_vec();
            bad[1] = *first;
            respond(&entropy, &word, &context(), &bad).err() == Some(PakeError::Malformed)
        });
        assert!((20..80).contains(&no_points.count()));
    }

    #[test]
    fn reflected_confirmation_is_refused() {
        let entropy = SeededEntropy::new(6);
        let word = password("correct-horse");
        let (state, message) = Joiner::begin(&entropy, &word, context());
        let (_, message) = respond(&entropy, &word, &context(), &message).unwrap();
        let (state, confirmation) = state.finish(&message).unwrap();
        assert_eq!(state.confirm(&confirmation).err(), Some(PakeError::NotConfirmed));
    }

    #[test]
    fn confirmation_of_an_earlier_exchange_is_refused() {
        let entropy = SeededEntropy::new(7);
        let word = password("correct-horse");
        let (state, first) = Joiner::begin(&entropy, &word, context());
        let (_, reply) = respond(&entropy, &word, &context(), &first).unwrap();
        let (_, recorded) = state.finish(&reply).unwrap();
        // When the first message is replayed, the server's share is new, and so is every key.
        let (session, again) = respond(&entropy, &word, &context(), &first).unwrap();
        assert_ne!(reply, again);
        assert_eq!(session.confirm(&recorded).err(), Some(PakeError::NotConfirmed));
    }

    #[test]
    fn every_flipped_bit_of_the_ciphertext_is_detected() {
        let entropy = SeededEntropy::new(8);
        let word = password("correct-horse");
        for bit in [0, 7, 40, 88, 200] {
            let (state, message) = Joiner::begin(&entropy, &word, context());
            let (session, message) = respond(&entropy, &word, &context(), &message).unwrap();
            let (state, confirmation) = state.finish(&message).unwrap();
            let (confirmed, confirmation) = session.confirm(&confirmation).unwrap();
            let mut sealed = confirmed.seal(b"credentials").unwrap().to_vec();
            sealed[bit / 8] ^= 1 << (bit % 8);
            let opened = state.confirm(&confirmation).unwrap().open(&sealed);
            assert_eq!(opened, Err(PakeError::NotOpened));
        }
    }
}
