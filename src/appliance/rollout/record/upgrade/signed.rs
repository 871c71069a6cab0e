//! Signatures with which root on one node authorizes root on another to install a file.
//!
//! A checksum alone would not be enough, because it travels through the daemon and the datastore,
//! like everything else that the nodes share, including the token and the CA. Only a key that root
//! installed on each node itself is out of the daemon's reach.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use k3s_server_k3s::release::Checksum;
use k3s_server_k3s::stored_as_text;

/// The domain separator at the start of the signed bytes. Change it whenever [`FileStatement`]
/// changes.
const PURPOSE: &str = "k3s-server upgrade file 1";

const KEY_PREFIX: &str = "ed25519:";

/// The public signing key of root on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(Vec<u8>);

impl FromStr for PublicKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = text.strip_prefix(KEY_PREFIX).and_then(|rest| BASE64.decode(rest).ok());
        let key = bytes.filter(|bytes| bytes.len() == 32).map(Self);
        key.ok_or("expected `ed25519:` and 43 more characters")
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{KEY_PREFIX}{}", BASE64.encode(&self.0))
    }
}

stored_as_text!(PublicKey);

/// An Ed25519 signing key pair.
pub struct KeyPair(Ed25519KeyPair);

impl KeyPair {
    /// Derives a key pair from a seed. Returns `None` unless the seed has 32 bytes.
    pub fn of_seed(seed: &[u8]) -> Option<Self> {
        Ed25519KeyPair::from_seed_unchecked(seed).ok().map(Self)
    }

    /// Returns the public key, which the other nodes have to trust.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key().as_ref().to_vec())
    }

    /// Signs the description of a file.
    pub fn sign(&self, statement: FileStatement) -> SignedStatement {
        let signature = BASE64.encode(self.0.sign(&statement.bytes()));
        SignedStatement { statement, key: self.public(), signature }
    }
}

/// The intended use of an uploaded file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeFileKind {
    /// A Debian package.
    Deb,
    /// A K3s binary.
    K3s,
}

impl UpgradeFileKind {
    const fn ending(self) -> &'static str {
        match self {
            Self::Deb => ".deb",
            Self::K3s => ".k3s",
        }
    }
}

/// The description of a file that root signs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStatement {
    pub kind: UpgradeFileKind,
    /// The software's name and version, for display.
    pub label: String,
    /// The file's SHA-256.
    pub checksum: Checksum,
    /// The file's size in bytes.
    pub length: u64,
    /// The peer URLs of the server that has the file. They are signed too, so that root connects to
    /// no other address.
    pub holder: Vec<String>,
}

impl FileStatement {
    fn bytes(&self) -> Vec<u8> {
        let Self { kind, label, checksum, length, holder } = self;
        serde_json::to_vec(&(PURPOSE, kind, label, checksum, length, holder)).unwrap_or_default()
    }
}

/// A statement with a signature that has not been verified yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedStatement {
    statement: FileStatement,
    key: PublicKey,
    signature: String,
}

impl SignedStatement {
    /// Returns the statement if one of the `trusted` keys signed it for a file of this `kind`.
    pub fn verified(&self, kind: UpgradeFileKind, trusted: &[PublicKey]) -> Option<&FileStatement> {
        let signature = BASE64.decode(&self.signature).ok()?;
        let key = UnparsedPublicKey::new(&ED25519, &self.key.0);
        key.verify(&self.statement.bytes(), &signature).ok()?;
        (trusted.contains(&self.key) && self.statement.kind == kind).then_some(&self.statement)
    }

    /// Returns the file's name on every node. The name cannot be derived from the content, so it
    /// also serves as the credential for downloading the file.
    pub fn file_name(&self) -> String {
        let hash = Checksum::from(Sha256::new_with_prefix(&self.signature));
        format!("{hash}{}", self.statement.kind.ending())
    }
}

/// Returns whether `name` has the form that [`SignedStatement::file_name`] produces.
pub fn is_file_name(name: &str) -> bool {
    let stem = |kind: UpgradeFileKind| name.strip_suffix(kind.ending());
    let stem = stem(UpgradeFileKind::Deb).or_else(|| stem(UpgradeFileKind::K3s));
    stem.is_some_and(|stem| stem.parse::<Checksum>().is_ok())
}

impl fmt::Display for SignedStatement {
    /// Writes the label without control characters, because it is displayed before it has been
    /// verified.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = self.statement.label.chars().filter(|c| c.is_ascii_graphic() || *c == ' ');
        f.write_str(&plain.take(100).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(seed: u8) -> KeyPair {
        KeyPair::of_seed(&[seed; 32]).unwrap()
    }

    fn statement() -> FileStatement {
        FileStatement {
            kind: UpgradeFileKind::Deb,
            label: "hello 2".into(),
            checksum: "a".repeat(64).parse().unwrap(),
            length: 7,
            holder: vec!["https://10.0.0.1:2380".into()],
        }
    }

    #[test]
    fn accepts_only_an_unmodified_statement_signed_by_a_trusted_key() {
        let (signed, trusted) = (pair(1).sign(statement()), [pair(1).public()]);
        assert_eq!(signed.verified(UpgradeFileKind::Deb, &trusted), Some(&statement()));
        assert_eq!(signed.verified(UpgradeFileKind::K3s, &trusted), None);
        assert_eq!(signed.verified(UpgradeFileKind::Deb, &[]), None);

        let other = pair(2).sign(statement());
        assert_eq!(other.verified(UpgradeFileKind::Deb, &trusted), None);
        let renamed = SignedStatement { key: pair(1).public(), ..other };
        assert_eq!(renamed.verified(UpgradeFileKind::Deb, &trusted), None);
        for statement in [
            FileStatement { kind: UpgradeFileKind::K3s, ..statement() },
            FileStatement { label: "hello 3".into(), ..statement() },
            FileStatement { checksum: "b".repeat(64).parse().unwrap(), ..statement() },
            FileStatement { length: 8, ..statement() },
            FileStatement { holder: vec!["https://10.0.0.9:2380".into()], ..statement() },
        ] {
            let kind = statement.kind;
            assert_eq!(
                SignedStatement { statement, ..signed.clone() }.verified(kind, &trusted),
                None
            );
        }
    }

    /// The next release must be able to verify what this one signed.
    #[test]
    fn signed_bytes_never_change() {
        let expected = format!(
            r#"["k3s-server upgrade file 1","deb","hello 2","{}",7,["https://10.0.0.1:2380"]]"#,
            "a".repeat(64)
        );
        assert_eq!(String::from_utf8(statement().bytes()).unwrap(), expected);
    }

    #[test]
    fn malformed_keys_and_file_names_are_rejected() {
        let key = pair(1).public();
        assert_eq!(key.to_string().parse(), Ok(key.clone()));
        for text in ["", "ed25519:", &key.to_string()[..40], &format!("{key}\nmore")] {
            assert!(text.parse::<PublicKey>().is_err(), "{text}");
        }
        let name = pair(1).sign(statement()).file_name();
        assert!(is_file_name(&name));
        for other in ["../key", "key.deb", &format!("../{name}"), &name[..64]] {
            assert!(!is_file_name(other), "{other}");
        }
    }
}
