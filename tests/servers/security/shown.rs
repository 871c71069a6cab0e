//! Builds every kind of credentials that a client may present.

use std::path::Path;
use std::sync::Arc;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustls::ClientConfig;

use crate::support::TlsFiles;
use crate::support::certificates::{
    CertificateSpec, ClientIdentity, authority, from_files, untrusted_ca, uri,
};
use crate::support::client;

/// The credentials of one client.
pub struct Credentials {
    pub what: &'static str,
    pub config: Arc<ClientConfig>,
    /// The port that must accept them, if any.
    pub opens: Option<u16>,
}

/// Returns all kinds of credentials for a server with this certificate directory.
pub fn all_kinds(tls: &Path) -> Vec<Credentials> {
    let files = TlsFiles {
        ca: tls.join("ca.crt"),
        certificate: tls.join("client.crt"),
        key: tls.join("client.key"),
    };
    let own = authority(tls);
    let (client, peer) = (uri(tls, "client"), uri(tls, "peer"));
    let both = vec![ClientAuth, ServerAuth];
    let cert_spec =
        |uri: &str| CertificateSpec { usages: both.clone(), ..CertificateSpec::of(uri) };
    let other_cluster = |uri: &str| {
        let (_, rest) = uri.strip_prefix("k3s-server://").unwrap().split_once('/').unwrap();
        format!("k3s-server://1/{rest}")
    };
    let mut kinds: Vec<(&'static str, ClientIdentity, Option<u16>)> = vec![
        ("no certificate", None, None),
        ("a client's", from_files(tls, "client"), Some(2379)),
        ("a peer's", from_files(tls, "peer"), Some(2380)),
        ("the server's own", from_files(tls, "server"), None),
        ("the authority itself", from_files(tls, "ca"), None),
    ];
    for (role, uri) in [("client", &client), ("peer", &peer)] {
        let kind = |text: &str| -> &'static str { format!("{text} ({role})").leak() };
        let expired = CertificateSpec { until: CertificateSpec::long_ago(), ..cert_spec(uri) };
        let not_yet_valid =
            CertificateSpec { from: CertificateSpec::far_ahead(), ..cert_spec(uri) };
        let servers_only = CertificateSpec { usages: vec![ServerAuth], ..cert_spec(uri) };
        kinds.extend([
            (kind("another cluster's authority"), cert_spec(uri).issue(&untrusted_ca()), None),
            (kind("expired"), expired.issue(&own), None),
            (kind("not valid yet"), not_yet_valid.issue(&own), None),
            (kind("another cluster's name"), cert_spec(&other_cluster(uri)).issue(&own), None),
            (kind("only for servers"), servers_only.issue(&own), None),
        ]);
    }
    let two_names = CertificateSpec { more: vec![client.clone()], ..cert_spec(&peer) };
    kinds.extend([
        ("a name of no role", cert_spec(&client.replace("client", "admin")).issue(&own), None),
        ("no name", CertificateSpec { uri: None, ..cert_spec("") }.issue(&own), None),
        ("two names", two_names.issue(&own), None),
    ]);
    // Valid certificates built the same way, to show that the others fail for the intended reason.
    kinds.push(("made by this test (client)", cert_spec(&client).issue(&own), Some(2379)));
    kinds.push(("made by this test (peer)", cert_spec(&peer).issue(&own), Some(2380)));
    kinds
        .into_iter()
        .map(|(what, shown, opens)| Credentials {
            what,
            config: Arc::new(client::tls_with(&files, shown)),
            opens,
        })
        .collect()
}
