//! Reads the dates of K3s' certificates, and makes K3s replace those that are not valid yet.
//!
//! K3s renews a certificate only by its expiry. One that it has issued while the clock was ahead
//! therefore stays, and no client accepts it until that time has come.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use x509_parser::pem::parse_x509_pem;

use crate::server_file;
use k3s_server_cluster::pki::renewal;
use k3s_server_settings::config::Config;

/// The server certificates whose expiry is checked. They are listed by name because older K3s
/// releases leave files behind that are never renewed.
const SERVER_CERTIFICATES: &[&str] = &[
    "client-admin",
    "client-auth-proxy",
    "client-controller",
    "client-kube-apiserver",
    "client-scheduler",
    "client-supervisor",
    "serving-kube-apiserver",
];
const KUBELET_CERTIFICATES: &[&str] =
    &["client-k3s-controller", "client-kube-proxy", "client-kubelet", "serving-kubelet"];
const AUTHORITIES: &[&str] = &["client-ca", "request-header-ca", "server-ca"];

/// K3s' copy of the Secret that holds the certificate of port 6443.
const LISTENER: &str = "tls/dynamic-cert.json";

/// The file that makes K3s reissue the certificate of port 6443 at its next start. `k3s certificate
/// rotate` creates it too.
const LISTENER_REQUEST: &str = "tls/dynamic-cert-regenerate";

/// The directory of the certificate with which the API server calls itself. K3s issues it at its
/// first start, and `k3s certificate rotate` does not replace it.
const LOOPBACK_DIRECTORY: &str = "tls/temporary-certs";

/// The validity period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateDates {
    /// The time from which the certificate is valid.
    pub start: i64,
    /// The expiry.
    pub end: i64,
}

impl CertificateDates {
    /// Returns the dates of the first certificate in a PEM file; its CA may follow.
    pub fn of(file: &[u8]) -> Option<Self> {
        let (_, pem) = parse_x509_pem(file).ok()?;
        let validity = pem.parse_x509().ok()?.validity().clone();
        Some(Self { start: validity.not_before.timestamp(), end: validity.not_after.timestamp() })
    }

    /// Returns the period in which all of these certificates are valid.
    pub fn common(certificates: &[K3sCertificate]) -> Option<Self> {
        let dates = certificates.iter().map(|one| one.dates);
        dates.reduce(|a, b| Self { start: a.start.max(b.start), end: a.end.min(b.end) })
    }

    /// Returns whether the certificate is valid at this time.
    pub const fn contain(self, now: i64) -> bool {
        self.start <= now && now <= self.end
    }
}

/// A certificate file of K3s.
#[derive(Clone, Debug)]
pub struct K3sCertificate {
    path: PathBuf,
    /// The validity period.
    pub dates: CertificateDates,
    /// Whether this is a CA that k3s-server can renew.
    pub is_renewable_authority: bool,
}

fn read(directory: &Path, names: &[&str]) -> Vec<K3sCertificate> {
    let read = |name: &&str| {
        let path = directory.join(format!("{name}.crt"));
        let file = fs::read(&path).ok()?;
        let dates = CertificateDates::of(&file)?;
        let is_renewable_authority = renewal::is_renewable(&file);
        Some(K3sCertificate { path, dates, is_renewable_authority })
    };
    names.iter().filter_map(read).collect()
}

/// Returns the certificates that the local K3s renews at its start, without the CAs. Needs root.
pub fn leaves(config: &Config) -> Vec<K3sCertificate> {
    let of = |directory: &str, names: &[&str], unless: &str| {
        read(&config.data_dir.join(directory), if config.boolean(unless) { &[] } else { names })
    };
    let server = of("server/tls", SERVER_CERTIFICATES, "agent");
    [server, of("agent", KUBELET_CERTIFICATES, "disable-agent")].concat()
}

/// Returns the CAs that the local K3s uses. A worker copies them from a server at every start.
pub fn authorities(config: &Config) -> Vec<K3sCertificate> {
    let directory = if config.boolean("agent") { "agent" } else { "server/tls" };
    read(&config.data_dir.join(directory), AUTHORITIES)
}

/// Returns whether K3s has run as a part of a cluster on this board.
pub fn has_joined(data_dir: &Path) -> bool {
    let exists = |name: &&str| data_dir.join(format!("agent/{name}.crt")).exists();
    // `k3s certificate rotate` removes the kubelet's certificates, but not the CA.
    KUBELET_CERTIFICATES.iter().chain(&["client-ca"]).any(exists)
}

/// Returns the time from which all certificates of the local K3s are valid, apart from the CAs.
pub fn latest_start(config: &Config) -> Option<i64> {
    let of_files = all_leaves(config).into_iter().map(|leaf| leaf.dates);
    of_files.chain(listener_dates(config)).map(|dates| dates.start).max()
}

/// Returns every certificate in K3s' directories that is not a CA, whatever its name.
fn all_leaves(config: &Config) -> Vec<K3sCertificate> {
    let mut directories = Vec::new();
    if !config.boolean("disable-agent") {
        directories.push(config.data_dir.join("agent"));
    }
    if !config.boolean("agent") {
        let tls = server_file(&config.data_dir, "tls");
        directories.extend(entries(&tls).filter(|path| path.is_dir()));
        directories.push(tls);
    }

    directories.iter().flat_map(|directory| entries(directory)).filter_map(read_leaf).collect()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Reads a certificate file, unless it is a CA by its content or by its name. The operator's CA may
/// lack the extension that marks one.
fn read_leaf(path: PathBuf) -> Option<K3sCertificate> {
    let is_named_as_authority = path.file_name()?.to_string_lossy().contains("-ca.");
    if path.extension()? != "crt" || is_named_as_authority {
        return None;
    }

    let file = fs::read(&path).ok()?;
    let (_, pem) = parse_x509_pem(&file).ok()?;
    if pem.parse_x509().ok()?.is_ca() {
        return None;
    }
    let dates = CertificateDates::of(&file)?;
    Some(K3sCertificate { path, dates, is_renewable_authority: false })
}

/// Returns the dates of the certificate of port 6443. The servers share it through a Secret, so it
/// may come from another server's clock.
fn listener_dates(config: &Config) -> Option<CertificateDates> {
    if config.boolean("agent") {
        return None;
    }

    let file = fs::read(server_file(&config.data_dir, LISTENER)).ok()?;
    let secret: serde_json::Value = serde_json::from_slice(&file).ok()?;
    CertificateDates::of(&BASE64.decode(secret["data"]["tls.crt"].as_str()?).ok()?)
}

/// Makes K3s replace the certificates that are not valid yet when it starts. `now` must come from a
/// synchronized clock.
pub fn discard_future(config: &Config, now: i64, report: &mut dyn FnMut(String)) -> io::Result<()> {
    if listener_dates(config).is_some_and(|dates| now < dates.start) {
        fs::write(server_file(&config.data_dir, LISTENER_REQUEST), "")?;
        report("K3s replaces the certificate of its port, which is not valid yet".to_owned());
    }
    rename_future(&all_leaves(config), now, report)
}

/// Makes K3s also replace a loopback certificate that is not valid yet, if `k3s certificate rotate`
/// has run. That command is the fix for a board whose clock is set by hand.
pub fn complete_rotation(
    data_dir: &Path,
    now: i64,
    report: &mut dyn FnMut(String),
) -> io::Result<()> {
    if !server_file(data_dir, LISTENER_REQUEST).exists() {
        return Ok(());
    }

    let files = entries(&server_file(data_dir, LOOPBACK_DIRECTORY));
    rename_future(&files.filter_map(read_leaf).collect::<Vec<_>>(), now, report)
}

fn rename_future(
    leaves: &[K3sCertificate],
    now: i64,
    report: &mut dyn FnMut(String),
) -> io::Result<()> {
    for K3sCertificate { path, .. } in leaves.iter().filter(|it| now < it.dates.start) {
        let new = path.with_added_extension("not-yet-valid");
        fs::rename(path, &new)?;
        report(format!("K3s replaces a certificate that is not valid yet: {}", new.display()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated_config::settings::tests::config;
    use crate::repair::empty_keys;

    /// 2030-03-04, in Unix seconds.
    const MARCH_2030: i64 = 1_898_812_800;

    #[test]
    fn a_board_has_still_joined_after_its_certificates_were_rotated() {
        let data_dir = tempfile::tempdir().unwrap();
        fs::create_dir(data_dir.path().join("agent")).unwrap();
        assert!(!has_joined(data_dir.path()));
        fs::write(data_dir.path().join("agent/client-ca.crt"), "").unwrap();
        assert!(has_joined(data_dir.path()));
    }

    fn pem(from: i32, until: i32) -> String {
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(from, 3, 4);
        params.not_after = rcgen::date_time_ymd(until, 3, 4);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
    }

    fn server_with(files: &[(&str, String)]) -> (tempfile::TempDir, Config) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("server/tls")).unwrap();
        for (name, text) in files {
            let path = dir.path().join(format!("server/tls/{name}.crt"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let config = config("", &[]).with_data_dir(dir.path().to_owned());
        (dir, config)
    }

    #[test]
    fn uses_the_earliest_expiry_among_the_certificates_that_k3s_renews() {
        let (_dir, config) = server_with(&[
            ("client-admin", pem(2020, 2031) + &pem(2020, 2029)),
            ("client-scheduler", pem(2020, 2030)),
            ("client-controller", "no certificate".to_owned()),
            ("client-k3s-cloud-controller", pem(2020, 2021)),
        ]);
        assert_eq!(CertificateDates::common(&leaves(&config)).unwrap().end, MARCH_2030);
        assert_eq!(CertificateDates::common(&authorities(&config)), None);
    }

    const LOOPBACK: &str = "temporary-certs/apiserver-loopback-client__";

    fn exists(config: &Config, name: &str) -> bool {
        server_file(&config.data_dir, &format!("tls/{name}.crt")).exists()
    }

    #[test]
    fn every_leaf_from_the_future_is_discarded_but_no_ca_and_no_valid_one() {
        let mut authority = rcgen::CertificateParams::default();
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        authority.not_before = rcgen::date_time_ymd(2035, 1, 1);
        let authority = authority.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        let discarded = [
            ("client-admin", pem(2031, 2032)),
            ("client-k3s-cloud-controller", pem(2031, 2032)),
            ("of-a-later-release/serving", pem(2031, 2032)),
            (LOOPBACK, pem(2031, 2131) + &authority),
        ];
        let kept = [
            ("client-scheduler", pem(2030, 2031)),
            ("client-ca.nochain", pem(2031, 2041)),
            ("etcd/peer-ca", pem(2031, 2041)),
            ("root", authority),
        ];
        let (_dir, config) = server_with(&[discarded.clone(), kept.clone()].concat());
        assert!(latest_start(&config) > Some(MARCH_2030));

        discard_future(&config, MARCH_2030, &mut drop).unwrap();

        discarded.iter().for_each(|(name, _)| assert!(!exists(&config, name), "{name}"));
        kept.iter().for_each(|(name, _)| assert!(exists(&config, name), "{name}"));
        assert!(server_file(&config.data_dir, "tls/client-admin.crt.not-yet-valid").exists());
        assert_eq!(latest_start(&config), Some(MARCH_2030));
    }

    #[test]
    fn only_a_listener_from_the_future_is_requested_again_and_the_request_reaches_k3s() {
        for (year, is_future) in [(2030, false), (2031, true)] {
            let (dir, config) = server_with(&[("client-admin", pem(2030, 2031))]);
            let secret =
                serde_json::json!({ "data": { "tls.crt": BASE64.encode(pem(year, 2032)) } });
            fs::write(server_file(dir.path(), LISTENER), secret.to_string()).unwrap();

            // K3s' unit runs these in this order.
            discard_future(&config, MARCH_2030, &mut drop).unwrap();
            empty_keys::delete(dir.path(), &mut drop).unwrap();

            assert_eq!(server_file(dir.path(), LISTENER_REQUEST).exists(), is_future);
            assert_eq!(latest_start(&config) > Some(MARCH_2030), is_future);
            assert!(exists(&config, "client-admin"));
        }
    }

    #[test]
    fn rotation_by_k3s_is_extended_to_a_loopback_certificate_from_the_future() {
        let (dir, config) =
            server_with(&[(LOOPBACK, pem(2031, 2131)), ("client-admin", pem(2031, 2032))]);
        complete_rotation(dir.path(), MARCH_2030, &mut drop).unwrap();
        assert!(exists(&config, LOOPBACK));

        fs::write(server_file(dir.path(), LISTENER_REQUEST), "").unwrap();
        complete_rotation(dir.path(), MARCH_2030, &mut drop).unwrap();

        assert!(!exists(&config, LOOPBACK) && exists(&config, "client-admin"));
    }
}
