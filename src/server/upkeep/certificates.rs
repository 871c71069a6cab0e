//! Renews this node's certificates, and tells where clients find theirs.

use std::net::IpAddr;

use tokio::sync::watch;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::pki::{CertificateRole, IssuedCertificate, Names, Pki};

/// Renews certificates before they end, when `names` is told again, and when the cluster address
/// changes.
pub(crate) async fn keep_certificates(
    pki: Pki,
    mut names: watch::Receiver<Names>,
    mut address: watch::Receiver<Option<IpAddr>>,
) {
    let all = watch::Sender::new(with_address(names.borrow().clone(), *address.borrow()));
    let renews = pki.keep_fresh(all.subscribe(), |renewed| match renewed {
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

/// The names and the cluster address, if a certificate has room for it.
pub(crate) fn with_address(mut names: Names, address: Option<IpAddr>) -> Names {
    if let Some(Err(error)) = address.map(|address| names.add_address(address)) {
        announce!(
            EventId::CertificateProblem,
            { fields::REASON } = %error,
            "this server's certificate lacks the cluster address: {error}"
        );
    }
    names
}

/// Tells of a certificate.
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

/// Where clients find their certificates, for people.
pub(crate) fn announce_client_files(pki: &Pki) {
    let client = pki.paths(CertificateRole::Client);
    tracing::info!(
        "clients: etcdctl --cacert {} --cert {} --key {}",
        client.authority.display(),
        client.certificate.display(),
        client.key.display()
    );
}
