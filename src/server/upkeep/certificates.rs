//! Renews this node's certificates, and logs where clients find theirs.

use std::net::IpAddr;

use tokio::sync::watch;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::pki::{CertificateRole, IssuedCertificate, Names, Pki};

/// Renews the certificates before they expire, when `names` is notified, and when the cluster
/// address changes.
pub(crate) async fn renew_certificates(
    pki: Pki,
    mut names: watch::Receiver<Names>,
    mut address: watch::Receiver<Option<IpAddr>>,
) {
    let all = watch::Sender::new(with_address(names.borrow().clone(), *address.borrow()));
    let renews = pki.renew_periodically(all.subscribe(), |renewed| match renewed {
        Ok(issued) => announce_issued(&issued),
        Err(error) => {
            announce!(EventId::CertificateProblem, { fields::REASON } = %error, "{error}");
        }
    });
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
