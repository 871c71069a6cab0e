//! Determines which token K3s needs on this datastore.
//!
//! A K3s server stores its CAs in the datastore, encrypted with the token's password and under a
//! key derived from that password. K3s exits if it has another token. The datastore therefore
//! decides which token is correct, and no file does. This also holds after an interrupted rotation,
//! a restore or an import, and on a board that was off during one of those.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

/// The key prefix of K3s' bootstrap data.
pub const PREFIX: &str = "/bootstrap/";

/// The number of hash characters in a key.
const HASH_CHARACTERS: usize = 12;

/// The keys of K3s' bootstrap data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapKeys(BTreeSet<String>);

impl BootstrapKeys {
    /// Collects keys, each given with the length of its value. An empty value is only a lock, left
    /// by a K3s that was killed in its first second.
    pub fn of(keys: impl IntoIterator<Item = (String, usize)>) -> Self {
        Self(keys.into_iter().filter(|(_, length)| *length != 0).map(|(key, _)| key).collect())
    }

    /// Returns whether no K3s has run on this datastore.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this password decrypts any of the bootstrap data.
    pub fn opens_with(&self, password: &str) -> bool {
        self.0.contains(&name(password))
    }
}

/// Returns the key under which K3s stores the bootstrap data for a password.
pub fn name(password: &str) -> String {
    let hash = Sha256::digest(password.as_bytes());
    let digits = hex::encode(hash);
    format!("{PREFIX}{}", &digits[..HASH_CHARACTERS])
}

/// The token with which K3s starts on this board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenChoice {
    /// K3s has never run on this datastore, and starts with the datastore's token and CA.
    Begin,
    /// K3s keeps its token.
    Keep,
    /// K3s keeps its token, and the datastore adopts it, because the operator rotated it only in
    /// K3s.
    Follow,
    /// K3s gets the datastore's token.
    Take,
    /// K3s gets the token that an interrupted rotation had announced.
    Finish,
    /// Two tokens are valid, because K3s is rotating its token right now.
    Changing,
    /// No known token is valid.
    Unknown,
}

/// Chooses among the datastore's password, the one in K3s' token file, and an announced one.
pub fn choose(
    bootstrap: &BootstrapKeys,
    ours: &str,
    theirs: Option<&str>,
    next: Option<&str>,
) -> TokenChoice {
    let opens = |password: Option<&str>| password.is_some_and(|one| bootstrap.opens_with(one));
    if bootstrap.0.is_empty() {
        return TokenChoice::Begin;
    }
    match (opens(Some(ours)), opens(theirs)) {
        (true, true) if theirs != Some(ours) => TokenChoice::Changing,
        (true, true) => TokenChoice::Keep,
        (false, true) => TokenChoice::Follow,
        (true, false) => TokenChoice::Take,
        (false, false) if opens(next) => TokenChoice::Finish,
        (false, false) => TokenChoice::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(passwords: &[&str]) -> BootstrapKeys {
        BootstrapKeys::of(passwords.iter().map(|password| (name(password), 1000)))
    }

    #[test]
    fn key_has_the_name_that_k3s_gives_it() {
        assert_eq!(name("SECRET"), "/bootstrap/0917b13a9091");
        assert_eq!(name("test"), "/bootstrap/9f86d081884c");
    }

    #[test]
    fn token_is_the_one_that_reads_what_k3s_has_written() {
        for (written, theirs, next, expected) in [
            (&[][..], None, None, TokenChoice::Begin),
            (&[], Some("old"), Some("next"), TokenChoice::Begin),
            (&["ours"], None, None, TokenChoice::Take),
            (&["ours"], Some("ours"), None, TokenChoice::Keep),
            (&["ours"], Some("old"), None, TokenChoice::Take),
            (&["new"], Some("new"), None, TokenChoice::Follow),
            (&["next"], Some("old"), Some("next"), TokenChoice::Finish),
            (&["next"], Some("next"), Some("next"), TokenChoice::Follow),
            (&["ours", "new"], Some("new"), None, TokenChoice::Changing),
            (&["another"], Some("old"), None, TokenChoice::Unknown),
        ] {
            let found = choose(&keys(written), "ours", theirs, next);
            assert_eq!(found, expected, "{written:?} {theirs:?} {next:?}");
        }
    }

    #[test]
    fn an_empty_key_is_a_lock_and_holds_nothing() {
        let locked = BootstrapKeys::of([(name("ours"), 0)]);

        assert_eq!(choose(&locked, "ours", None, None), TokenChoice::Begin);
    }
}
