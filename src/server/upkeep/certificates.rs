//! Renews this node's certificates, and logs where clients find theirs.

use std::net::IpAddr;

use tokio::sync::watch;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::pki::{CertificateRole, IssuedCertificate, Names, Pki, PkiError};

/// Renews the certificates before they expire, when `names` is notified, and when the cluster
/// address changes.
pub(crate) async fn renew_certificates(
    pki: Pki,
    mut names: watch::Receiver<Names>,
    mut address: watch::Receiver<Option<IpAddr>>,
) {
    let all = watch::Sender::new(with_address(names.borrow().clone(), *address.borrow()));
    let renews = pki.renew_periodically(all.subscribe(), announce_result);
    let follows = async {
        loop {
            tokio::select! {
                Ok(()) = names.changed() => {}
                Ok(()) = address.changed() => {}
                else => return,
            }
            all.send_replace(with_address(names.borrow().clone(), *address.borrow()));
        }
    };
    tokio::join!(renews, follows);
}

/// Keeps the certificates valid until `work` ends. A server that waits for its peers at startup
/// needs this, because they reject its certificates once a time server has moved the clocks ahead.
pub(crate) async fn renew_during<T>(pki: &Pki, names: &Names, work: impl Future<Output = T>) -> T {
    let names = watch::Sender::new(names.clone());
    tokio::select! {
        biased;
        result = work => result,
        () = pki.renew_periodically(names.subscribe(), announce_result) => {
            unreachable!("the periodic renewal never returns")
        }
    }
}

fn announce_result(renewed: Result<IssuedCertificate, PkiError>) {
    match renewed {
        Ok(issued) => announce_issued(&issued),
        Err(error) => {
            announce!(EventId::CertificateProblem, { fields::REASON } = %error, "{error}");
        }
    }
}

/// Adds the cluster address to the certificate names, or logs an error if the certificate has no
/// space for it.
pub(crate) fn with_address(mut names: Names, address: Option<IpAddr>) -> Names {
    if let Some(Err(error)) = address.map(|address| names.add_address(address)) {
        announce!(
            EventId::CertificateProblem,
            { fields::REASON } = %error,
            "cannot add the cluster address to this server's certificate: {error}"
        );
    }
    names
}

/// Logs that a certificate was issued.
pub(crate) fn announce_issued(issued: &IssuedCertificate) {
    announce!(
        EventId::CertificateRenewed,
        { fields::ROLE } = %issued.role,
        { fields::REASON } = %issued.reason,
        "issued {}: {}",
        issued.path.display(),
        issued.reason
    );
}

/// Logs the etcdctl flags that select the client certificate.
pub(crate) fn announce_client_files(pki: &Pki) {
    let client = pki.paths(CertificateRole::Client);
    tracing::info!(
        "clients: etcdctl --cacert {} --cert {} --key {}",
        client.authority.display(),
        client.certificate.display(),
        client.key.display()
    );
}
