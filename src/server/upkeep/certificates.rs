//! Renews this node's certificates, and tells where clients find theirs.

use tokio::sync::watch;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::pki::{Issued, Names, Pki, Role};

/// Renews certificates before they end, and when `names` is told again.
pub(crate) async fn keep_certificates(pki: Pki, names: watch::Receiver<Names>) {
    pki.keep_fresh(names, |renewed| match renewed {
        Ok(issued) => announce_issued(&issued),
        Err(error) => {
            announce!(EventId::CertificateProblem, { fields::REASON } = %error, "{error}");
        }
    })
    .await;
}

/// Tells of a certificate.
pub(crate) fn announce_issued(issued: &Issued) {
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
    let client = pki.paths(Role::Client);
    tracing::info!(
        "clients: etcdctl --cacert {} --cert {} --key {}",
        client.authority.display(),
        client.certificate.display(),
        client.key.display()
    );
}
