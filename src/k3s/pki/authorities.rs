//! Renews K3s' certificate authorities, which K3s creates for ten years and never renews.
//!
//! K3s keeps its CAs in its bootstrap data in the datastore. At every start it replaces its files
//! with those that have a later timestamp there, so one write renews the CAs for all servers. `k3s
//! certificate rotate-ca` does the same, but needs a running K3s, which an expired CA prevents.
//!
//! # Invariants
//!
//! - A CA keeps its key and subject, so servers with the old and the new certificate work together.
//! - Only self-signed CAs are changed, and the rest of the bootstrap data is preserved.
//! - The bootstrap data is replaced in one transaction, and only if it has not changed meanwhile.

use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::{Map, Value as Json};
use sha2::{Digest as _, Sha256};
use x509_parser::pem::Pem;

use crate::objects::bootstrap_data::{decrypt, encrypt};
use crate::objects::{self, ObjectChange};
use crate::pki::certificates::CertificateDates;
use crate::server_file;
use crate::token::{bootstrap, rotate};
use k3s_server_base::env::{Entropy, Env};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::renewal;
use k3s_server_cluster::pki::validity::{AUTHORITY_RENEWAL_WINDOW, certificate_time};
use k3s_server_settings::config::Config;

/// The CAs in the bootstrap data. The name of a key ends in `Key`.
const NAMES: [&str; 5] = ["ServerCA", "ClientCA", "RequestHeaderCA", "ETCDServerCA", "ETCDPeerCA"];

/// The remaining validity, in seconds, below which a start of K3s renews the CAs. The rollout that
/// renews K3s' other certificates begins at the same time.
pub const AUTOMATIC_WINDOW: i64 = 90 * 24 * 60 * 60;

/// The cause of a renewal, which determines how much evidence it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The operator has requested it.
    Requested,
    /// K3s is about to start.
    Start {
        /// Whether the clock is synchronized with a time server.
        is_synchronized: bool,
    },
}

impl Occasion {
    /// Returns whether a CA with these dates must be renewed.
    ///
    /// A renewal changes the hash that K3s' tokens pin, so a wrong clock must not cause one. Such a
    /// clock is unlikely to show a date just before the expiry, but may show any date outside of
    /// the validity.
    pub const fn is_due(self, dates: CertificateDates, now: i64) -> bool {
        let left = dates.end.saturating_sub(now);
        match self {
            Self::Requested => !dates.contain(now) || left < AUTHORITY_RENEWAL_WINDOW,
            Self::Start { .. } if dates.contain(now) => left < AUTOMATIC_WINDOW,
            Self::Start { is_synchronized } => is_synchronized,
        }
    }
}

/// Renews the CAs that are due, and returns their names.
pub async fn renew(
    env: &Env,
    config: &Config,
    occasion: Occasion,
) -> Result<Vec<&'static str>, String> {
    let token = server_file(&config.data_dir, "token");
    let password = rotate::token_of_k3s(&config.data_dir)
        .ok_or_else(|| format!("cannot read K3s' token in {}", token.display()))?;
    let password = password.expose();
    let now = certificate_time(env.clock.wall());
    let key = bootstrap::name(password);

    // `change` has the same result for a missing key as for a value that needs no change.
    let outcome = std::cell::RefCell::new(match occasion {
        Occasion::Requested => Err(format!("the datastore has no data for {}", token.display())),
        Occasion::Start { .. } => Ok(Vec::new()),
    });
    let decide = |value: &[u8]| {
        let renewed = renewed(value, password, &*env.entropy, occasion, now);
        *outcome.borrow_mut() = renewed.clone().map(|(_, names)| names);
        let (value, _) = renewed.ok().filter(|(_, names)| !names.is_empty())?;
        Some((ObjectChange::Write(value), ()))
    };
    let changed = objects::change(&ClientTarget::of(config), key.into(), decide).await;
    changed.map_err(|error| error.to_string())?;
    outcome.into_inner()
}

/// Returns the bootstrap data with the due CAs renewed, and their names.
fn renewed(
    value: &[u8],
    password: &str,
    entropy: &dyn Entropy,
    occasion: Occasion,
    now: i64,
) -> Result<(Vec<u8>, Vec<&'static str>), String> {
    // An empty value is the lock of a K3s that is creating its CAs.
    if value.is_empty() {
        return Ok(Default::default());
    }
    let files = decrypt(password, value).and_then(|plain| serde_json::from_slice(&plain).ok());
    let mut files: Map<String, Json> = files.ok_or("cannot decode K3s' bootstrap data")?;
    let mut names = Vec::new();
    for name in NAMES {
        let content = |name: &str| BASE64.decode(files.get(name)?.get("Content")?.as_str()?).ok();
        let Some(old) = content(name).filter(|old| renewal::is_renewable(old)) else { continue };
        if !CertificateDates::of(&old).is_some_and(|dates| occasion.is_due(dates, now)) {
            continue;
        }
        let key = content(&format!("{name}Key")).unwrap_or_default();
        let new = renewal::renewed(&old, &key, entropy, now)
            .map_err(|why| format!("cannot renew K3s' {name}: {why}"))?;
        // K3s exits if its file has a later modification time than this timestamp.
        let before = files[name]["Timestamp"].as_str().and_then(|text| text.parse().ok());
        let timestamp = before.max(Timestamp::from_second(now).ok()).unwrap_or_default();
        files[name]["Timestamp"] = timestamp.to_string().into();
        files[name]["Content"] = BASE64.encode(new).into();
        names.push(name);
    }
    let value = encrypt(password, entropy, Json::from(files).to_string().into());
    Ok((value.ok_or("cannot encrypt K3s' bootstrap data")?, names))
}

/// Returns the hash with which a token pins the CA of this board's K3s server.
pub fn pinned_hash(data_dir: &Path) -> Option<String> {
    let file = fs::read(server_file(data_dir, "tls/server-ca.crt")).ok()?;
    let token = fs::read_to_string(server_file(data_dir, "token")).unwrap_or_default();
    hash_of_authority(&file, &token)
}

/// Returns the hash of the file of a single CA. Of a chain, K3s pins the root that it has chosen,
/// and writes that hash into its `token`. The handover also writes that file, with another hash.
fn hash_of_authority(file: &[u8], token: &str) -> Option<String> {
    let certificates: Vec<_> = Pem::iter_from_buffer(file).map_while(Result::ok).collect();
    if certificates.len() == 1 || renewal::is_renewable(file) {
        return Some(hex::encode(Sha256::digest(file)));
    }

    let mut hashes = certificates.iter().map(|pem| hex::encode(Sha256::digest(&pem.contents)));
    hashes.find(|hash| token.starts_with(&format!("K10{hash}::")))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use serde_json::json;

    use super::*;
    use k3s_server_base::env::host;

    const DAY: i64 = 24 * 60 * 60;
    const UNSYNCHRONIZED: Occasion = Occasion::Start { is_synchronized: false };

    #[test]
    fn start_renews_outside_of_the_validity_only_with_a_synchronized_clock() {
        let dates = CertificateDates { start: 0, end: 3_650 * DAY };
        let occasions =
            [UNSYNCHRONIZED, Occasion::Start { is_synchronized: true }, Occasion::Requested];
        for (day, expected) in [
            (-30, [false, true, true]),
            (3_000, [false, false, false]),
            (3_300, [false, false, true]),
            (3_600, [true, true, true]),
            (9_000, [false, true, true]),
        ] {
            assert_eq!(occasions.map(|it| it.is_due(dates, day * DAY)), expected, "day {day}");
        }
    }

    /// Returns a CA that expires in `year`, and its key in SEC 1 form, as K3s writes it.
    fn authority(year: i32) -> (String, String) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        // The PKCS #8 form of a P-256 key wraps the SEC 1 form in a header of this length.
        let sec1 = BASE64.encode(&key.serialized_der()[29..]);
        let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{sec1}\n-----END EC PRIVATE KEY-----\n");
        (params.self_signed(&key).unwrap().pem(), pem)
    }

    #[test]
    fn chain_is_pinned_only_with_the_hash_of_one_of_its_certificates() {
        let (root, _) = authority(2040);
        let chain = authority(2035).0 + &root;
        let root_der = Pem::iter_from_buffer(root.as_bytes()).next().unwrap().unwrap().contents;
        let of_root = hex::encode(Sha256::digest(root_der));
        let of_file = hex::encode(Sha256::digest(&root));
        let pinned = |file: &str, hash: &str| {
            hash_of_authority(file.as_bytes(), &format!("K10{hash}::server:password"))
        };

        assert_eq!(pinned(&chain, &of_root), Some(of_root.clone()));
        assert_eq!(pinned(&chain, &of_file), None);
        assert_eq!(pinned(&root, &of_root), Some(of_file));
    }

    #[test]
    fn only_due_and_self_signed_cas_change_and_their_timestamps_never_go_back() {
        let (entropy, now) = (host::env().entropy, 2_208_000_000); // 2039-12-20
        let file = |text: &str, year: u32| {
            let timestamp = format!("{year}-01-01T01:00:00.5+01:00");
            json!({ "Timestamp": timestamp, "Content": BASE64.encode(text) })
        };
        let [server, client, header, peer] = [2040, 2040, 2050, 2040].map(authority);
        let before = json!({
            "ServerCA": file(&server.0, 2030), "ServerCAKey": file(&server.1, 2030),
            "ClientCA": file(&client.0, 2045), "ClientCAKey": file(&client.1, 2045),
            "RequestHeaderCA": file(&header.0, 2030), "RequestHeaderCAKey": file(&header.1, 2030),
            "ETCDPeerCA": file(&(peer.0 + &header.0), 2030), "ETCDPeerCAKey": file(&peer.1, 2030),
            "Unknown": { "Field": 1 },
        });
        let value = encrypt("secret", &*entropy, before.to_string().into()).unwrap();
        let renew = |value, password| renewed(value, password, &*entropy, UNSYNCHRONIZED, now);

        let (new, names) = renew(&value, "secret").unwrap();

        assert_eq!(names, ["ServerCA", "ClientCA"]);
        let mut after: Json = serde_json::from_slice(&decrypt("secret", &new).unwrap()).unwrap();
        assert_eq!(after["ServerCA"]["Timestamp"], "2039-12-20T13:20:00Z");
        assert_eq!(after["ClientCA"]["Timestamp"], "2045-01-01T00:00:00.5Z");
        for name in names {
            let content = BASE64.decode(after[name]["Content"].as_str().unwrap()).unwrap();
            assert_eq!(CertificateDates::of(&content).unwrap().end, now + 3_653 * DAY);
            after[name] = before[name].clone();
        }
        assert_eq!(after, before);
        assert_eq!(renew(&new, "secret").unwrap().1, [""; 0]);
        renew(&value, "another").unwrap_err();
    }
}
