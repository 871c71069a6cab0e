//! Searches bytes for secrets, in every encoding in which a secret could leak by accident.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use ring::digest;

/// A block of zeros, which the search skips.
const BLOCK: &[u8] = &[0; 4_096];

/// The length from which a part of a secret counts as a leak.
const PART_BYTES: usize = 10;

/// One encoding of one secret.
struct Form {
    secret: String,
    name: &'static str,
    bytes: Vec<u8>,
}

/// A set of secrets with all their encodings.
pub struct Secrets {
    forms: Vec<Form>,
    /// The indices of the forms, by their first two bytes, so that one pass over a large file finds
    /// any of them.
    beginnings: Vec<Vec<usize>>,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Secrets {
    pub fn new() -> Self {
        Self { forms: Vec::new(), beginnings: vec![Vec::new(); 1 << 16] }
    }

    fn form(&mut self, secret: &str, name: &'static str, bytes: impl Into<Vec<u8>>) {
        let (secret, bytes) = (secret.to_owned(), bytes.into());
        self.beginnings[beginning(&bytes, 0)].push(self.forms.len());
        self.forms.push(Form { secret, name, bytes });
    }

    pub fn add(&mut self, name: &str, secret: &[u8]) {
        assert!(PART_BYTES <= secret.len(), "{name} is too short to look for");
        for part in secret.windows(PART_BYTES) {
            self.form(name, "a part", part);
        }
        self.form(name, "hex", hex(secret));
        self.form(name, "HEX", hex(secret).to_uppercase());
        for (form, engine) in [("base64", &STANDARD), ("base64url", &URL_SAFE)] {
            // The base64 text depends on how many bytes precede the secret.
            for (before, lost) in [(0, 0), (1, 2), (2, 3)] {
                let text = engine.encode([&vec![0; before], secret].concat());
                self.form(name, form, &text.as_bytes()[lost..text.len() - 4]);
            }
        }
        for (form, algorithm) in [
            ("SHA-1", &digest::SHA1_FOR_LEGACY_USE_ONLY),
            ("SHA-256", &digest::SHA256),
            ("SHA-512", &digest::SHA512),
        ] {
            let hash = digest::digest(algorithm, secret);
            self.form(name, form, hash.as_ref());
            self.form(name, form, hex(hash.as_ref()));
        }
    }

    /// Adds the private scalar of a key, as bytes and as PEM text. The rest of the file is the same
    /// for all keys, or public.
    pub fn add_key(&mut self, name: &str, pem: &str) {
        const BEFORE: &[u8] = &[2, 1, 1, 4, 32];
        const LINE_CHARACTERS: usize = 64;
        let body: String = pem.lines().filter(|line| !line.contains("-----")).collect();
        let der = STANDARD.decode(&body).unwrap();
        let at = der.windows(BEFORE.len()).position(|bytes| bytes == BEFORE).unwrap();
        let at = at + BEFORE.len();
        let (from, to) = (at.div_ceil(3) * 4, (at + 32) / 3 * 4);
        self.add(name, &der[at..at + 32]);
        self.add(name, &body.as_bytes()[from..LINE_CHARACTERS]);
        self.add(name, &body.as_bytes()[LINE_CHARACTERS..to]);
    }

    /// Returns the number of forms in the search.
    pub fn count(&self) -> usize {
        self.forms.len()
    }

    /// Returns the name and encoding of the first secret in `bytes` that is not `allowed`.
    pub fn found_in(&self, bytes: &[u8], allowed: &[&str]) -> Option<(&str, &str)> {
        // Preallocated files are mostly zeros.
        let blocks = (0..bytes.len())
            .step_by(BLOCK.len())
            .filter(|from| bytes.get(*from..from + BLOCK.len()).is_none_or(|block| block != BLOCK));
        let beginnings = self.beginnings.as_slice();
        for from in blocks {
            // Plain loops, because unoptimised iterator chains take seconds for megabytes.
            let (mut at, end) = (from, (from + BLOCK.len()).min(bytes.len() - 1));
            while at < end {
                let forms = &beginnings[beginning(bytes, at)];
                if !forms.is_empty() {
                    for Form { secret, name, bytes: form } in forms.iter().map(|n| &self.forms[*n])
                    {
                        if bytes[at..].starts_with(form) && !allowed.contains(&secret.as_str()) {
                            return Some((secret, name));
                        }
                    }
                }
                at += 1;
            }
        }
        None
    }

    /// Asserts that `bytes` contain no secret.
    pub fn are_not_in(&self, place: &str, bytes: &[u8]) {
        self.are_not_in_but(place, bytes, &[]);
    }

    /// Asserts that `bytes` contain no secret except the `allowed` ones.
    pub fn are_not_in_but(&self, place: &str, bytes: &[u8], allowed: &[&str]) {
        if let Some((secret, form)) = self.found_in(bytes, allowed) {
            panic!("{secret} is in {place}, as {form}");
        }
    }
}

fn beginning(bytes: &[u8], at: usize) -> usize {
    (bytes[at] as usize) << 8 | bytes[at + 1] as usize
}

#[test]
fn secrets_are_found_in_every_form() {
    let secret = b"a-secret-that-must-not-escape";
    let mut secrets = Secrets::new();
    secrets.add("it", secret);
    secrets.add("another", b"0123456789");
    let found = |bytes: &[u8]| secrets.found_in(bytes, &[]).map(|(_, form)| form.to_owned());
    assert_eq!(found(b""), None);
    assert_eq!(found(b"a-secret that must not escape"), None);
    assert_eq!(found(b"... token=a-secret-tha...").as_deref(), Some("a part"));
    assert_eq!(found(hex(secret).as_bytes()).as_deref(), Some("hex"));
    for before in 0..6 {
        let text = STANDARD.encode([&vec![b'x'; before], secret.as_slice(), b"yz"].concat());
        assert_eq!(found(text.as_bytes()).as_deref(), Some("base64"), "after {before} bytes");
    }
    let hash = digest::digest(&digest::SHA256, secret);
    assert_eq!(found(hash.as_ref()).as_deref(), Some("SHA-256"));

    let both = [secret.as_slice(), b" 0123456789"].concat();
    assert_eq!(secrets.found_in(&both, &["it"]), Some(("another", "a part")));
    assert_eq!(secrets.found_in(&both, &["it", "another"]), None);
}

#[test]
fn keys_are_found_as_bytes_and_in_their_files() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut secrets = Secrets::new();
    secrets.add_key("the key", &key.serialize_pem());
    assert!(secrets.found_in(key.serialize_pem().as_bytes(), &[]).is_some());
    assert!(secrets.found_in(key.serialized_der(), &[]).is_some());
    assert_eq!(secrets.found_in(other.serialize_pem().as_bytes(), &[]), None);
    assert_eq!(secrets.found_in(other.serialized_der(), &[]), None);
    assert_eq!(secrets.found_in(key.public_key_pem().as_bytes(), &[]), None);
}
