//! Reads the dates of K3s' certificates, and makes K3s replace those that are not valid yet.
//!
//! K3s renews a certificate only by its expiry. One that it has issued while the clock was ahead
//! therefore stays, and no client accepts it until that time has come.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use x509_parser::pem::parse_x509_pem;

use crate::server_file;
use k3s_server_cluster::pki::renewal;
use k3s_server_settings::config::Config;

/// The server certificates to check. They are listed by name because older K3s releases leave files
/// behind that are never renewed.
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

/// Returns the certificates that the local K3s uses, without the CAs. Needs root.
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

/// Renames the certificates that are not valid yet, so that K3s issues new ones when it starts.
/// `now` must come from a synchronized clock.
pub fn discard_future(config: &Config, now: i64, report: &mut dyn FnMut(String)) -> io::Result<()> {
    for K3sCertificate { path, .. } in leaves(config).iter().filter(|it| now < it.dates.start) {
        if !config.boolean("agent") {
            // This file makes K3s reissue the certificate of port 6443 too.
            fs::write(server_file(&config.data_dir, "tls/dynamic-cert-regenerate"), "")?;
        }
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
            fs::write(dir.path().join(format!("server/tls/{name}.crt")), text).unwrap();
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

    #[test]
    fn only_leaves_from_the_future_are_discarded() {
        let (dir, config) = server_with(&[
            ("client-admin", pem(2031, 2032)),
            ("client-scheduler", pem(2030, 2031)),
            ("client-ca", pem(2031, 2041)),
        ]);

        discard_future(&config, MARCH_2030, &mut drop).unwrap();

        let entries = fs::read_dir(dir.path().join("server/tls")).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        let kept = "client-admin.crt.not-yet-valid";
        assert_eq!(
            names,
            [kept, "client-ca.crt", "client-scheduler.crt", "dynamic-cert-regenerate"]
        );
    }
}
