//! Knows which token K3s needs on this datastore.
//!
//! A K3s server keeps its CAs in the datastore, encrypted with the token's password, under a name
//! that is made of it. With another token it ends. So which token is right is a fact of the
//! datastore and of no file. That holds after a rotation that was cut off, a restored backup, an
//! import, and on a board that was off meanwhile.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

/// Where K3s has it.
pub const PREFIX: &str = "/bootstrap/";

/// Characters of a hash in the name.
const HASH_CHARACTERS: usize = 12;

/// What K3s keeps, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bootstrap(BTreeSet<String>);

impl Bootstrap {
    /// Of keys with the lengths of their values. An empty one is a lock, left by a K3s that was
    /// ended in its first second: it holds nothing.
    pub fn of(keys: impl IntoIterator<Item = (String, usize)>) -> Self {
        Self(keys.into_iter().filter(|(_, length)| *length != 0).map(|(key, _)| key).collect())
    }

    /// Whether no K3s has run on this datastore.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this password decrypts one.
    pub fn opens_with(&self, password: &str) -> bool {
        self.0.contains(&name(password))
    }
}

/// The key for a password.
pub fn name(password: &str) -> String {
    let hash = Sha256::digest(password.as_bytes());
    let digits = hex::encode(hash);
    format!("{PREFIX}{}", &digits[..HASH_CHARACTERS])
}

/// Which token K3s starts with on this board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// K3s has never run on this datastore: it begins with the store's token and CA.
    Begin,
    /// The one that it has.
    Keep,
    /// The one that it has, and the store needs it, too: the operator has changed it in K3s only.
    Follow,
    /// The store's.
    Take,
    /// The one that a rotation had announced when it was cut off.
    Finish,
    /// Two are good: K3s is changing its token at this moment.
    Changing,
    /// None that is known here.
    Unknown,
}

/// Chooses among the store's password, the one in K3s' own file, and an announced one.
pub fn choose(
    bootstrap: &Bootstrap,
    ours: &str,
    theirs: Option<&str>,
    next: Option<&str>,
) -> Choice {
    let opens = |password: Option<&str>| password.is_some_and(|one| bootstrap.opens_with(one));
    if bootstrap.0.is_empty() {
        return Choice::Begin;
    }
    match (opens(Some(ours)), opens(theirs)) {
        (true, true) if theirs != Some(ours) => Choice::Changing,
        (true, true) => Choice::Keep,
        (false, true) => Choice::Follow,
        (true, false) => Choice::Take,
        (false, false) if opens(next) => Choice::Finish,
        (false, false) => Choice::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(passwords: &[&str]) -> Bootstrap {
        Bootstrap::of(passwords.iter().map(|password| (name(password), 1000)))
    }

    #[test]
    fn key_has_the_name_that_k3s_gives_it() {
        assert_eq!(name("SECRET"), "/bootstrap/0917b13a9091");
        assert_eq!(name("test"), "/bootstrap/9f86d081884c");
    }

    #[test]
    fn token_is_the_one_that_reads_what_k3s_has_written() {
        for (written, theirs, next, expected) in [
            (&[][..], None, None, Choice::Begin),
            (&[], Some("old"), Some("next"), Choice::Begin),
            (&["ours"], None, None, Choice::Take),
            (&["ours"], Some("ours"), None, Choice::Keep),
            (&["ours"], Some("old"), None, Choice::Take),
            (&["new"], Some("new"), None, Choice::Follow),
            (&["next"], Some("old"), Some("next"), Choice::Finish),
            (&["next"], Some("next"), Some("next"), Choice::Follow),
            (&["ours", "new"], Some("new"), None, Choice::Changing),
            (&["another"], Some("old"), None, Choice::Unknown),
        ] {
            let found = choose(&keys(written), "ours", theirs, next);
            assert_eq!(found, expected, "{written:?} {theirs:?} {next:?}");
        }
    }

    #[test]
    fn an_empty_key_is_a_lock_and_holds_nothing() {
        let locked = Bootstrap::of([(name("ours"), 0)]);

        assert_eq!(choose(&locked, "ours", None, None), Choice::Begin);
    }
}
