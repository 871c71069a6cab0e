//! The identity in a certificate: its cluster, role and node, encoded in one URI.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use k3s_server_base::types::{ClusterId, NodeId};

/// The URI scheme of identities. It is specific to this project, so that no foreign certificate
/// contains it by accident.
const SCHEME: &str = "k3s-server://";

/// The purpose of a certificate. Each role is only accepted for its own purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateRole {
    /// The certificate with which a node serves the etcd API on port 2379.
    Server,
    /// The certificate for connections between nodes on port 2380, in both directions.
    Peer,
    /// The certificate with which a client authenticates to the etcd API on port 2379.
    Client,
}

impl CertificateRole {
    /// Every role.
    pub const ALL: [Self; 3] = [Self::Server, Self::Peer, Self::Client];

    /// Returns the role's name as used in URIs, file names and messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Peer => "peer",
            Self::Client => "client",
        }
    }
}

impl fmt::Display for CertificateRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The owner of a certificate, written as `k3s-server://<cluster>/<role>/<node>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CertificateIdentity {
    /// The cluster in which the certificate is valid.
    pub cluster: ClusterId,
    /// The purpose of the certificate.
    pub role: CertificateRole,
    /// The node that the certificate was issued to.
    pub node: NodeId,
}

/// The cluster and the node that a set of certificates is issued to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateOwner {
    pub cluster: ClusterId,
    pub node: NodeId,
}

impl CertificateOwner {
    pub(super) const fn identity(self, role: CertificateRole) -> CertificateIdentity {
        CertificateIdentity { cluster: self.cluster, role, node: self.node }
    }
}

impl fmt::Display for CertificateIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.node)
    }
}

impl FromStr for CertificateIdentity {
    type Err = WrongIdentity;

    fn from_str(text: &str) -> Result<Self, WrongIdentity> {
        let unnamed = || WrongIdentity::Unnamed(text.to_owned());
        let mut parts = text.strip_prefix(SCHEME).ok_or_else(unnamed)?.split('/');
        let (Some(cluster), Some(role), Some(node), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(unnamed());
        };
        let identity = Self {
            cluster: ClusterId::new(u64::from_str_radix(cluster, 16).map_err(|_| unnamed())?),
            role: CertificateRole::ALL
                .into_iter()
                .find(|known| known.name() == role)
                .ok_or_else(unnamed)?,
            node: NodeId::new(u64::from_str_radix(node, 16).map_err(|_| unnamed())?),
        };
        // Accept only the canonical spelling, without leading zeros, signs or capital letters.
        if identity.to_string() == text { Ok(identity) } else { Err(unnamed()) }
    }
}

impl CertificateIdentity {
    /// Extracts the identity from a certificate, without verifying the certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, WrongIdentity> {
        match uris(certificate)?.as_slice() {
            [one] => one.parse(),
            other => Err(WrongIdentity::Unnamed(format!("found {} URIs", other.len()))),
        }
    }

    /// Checks that the identity has this cluster and role, and this node id if one is given.
    pub fn expect(
        self,
        cluster: ClusterId,
        role: CertificateRole,
        node: Option<NodeId>,
    ) -> Result<Self, WrongIdentity> {
        let right_node = node.is_none_or(|node| node == self.node);
        if self.cluster == cluster && self.role == role && right_node {
            return Ok(self);
        }
        let node = node.map_or_else(|| "*".to_owned(), |node| node.to_string());
        Err(WrongIdentity::Other {
            found: self,
            expected: format!("{SCHEME}{cluster}/{role}/{node}"),
        })
    }
}

/// Returns the URI that the cluster's CA certificate carries.
pub(super) fn authority_uri(cluster: ClusterId) -> String {
    format!("{SCHEME}{cluster}/authority")
}

/// Returns all URIs among a certificate's subject alternative names.
pub(super) fn uris(certificate: &CertificateDer<'_>) -> Result<Vec<String>, WrongIdentity> {
    let unreadable = |error: &dyn fmt::Display| {
        WrongIdentity::Unnamed(format!("cannot parse the certificate: {error}"))
    };
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| unreadable(&error))?;
    let names = parsed.subject_alternative_name().map_err(|error| unreadable(&error))?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    Ok(names
        .iter()
        .filter_map(
            |name| if let GeneralName::URI(uri) = name { Some((*uri).to_owned()) } else { None },
        )
        .collect())
}

/// The error for a certificate that does not carry the expected identity.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum WrongIdentity {
    /// The certificate has no valid identity URI.
    #[error("the certificate has no valid `k3s-server://` identity: {0}")]
    Unnamed(String),
    /// The certificate names another owner.
    #[error("the certificate is {found}, expected {expected}")]
    Other {
        /// The identity in the certificate.
        found: CertificateIdentity,
        /// The expected identity, in which `*` stands for any node.
        expected: String,
    },
}

/// Prints the `Display` message, because rustls formats a verifier's errors with `Debug` and they
/// end up in the journal.
impl fmt::Debug for WrongIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId::new(0xc1);

    fn peer() -> CertificateIdentity {
        CertificateIdentity {
            cluster: CLUSTER,
            role: CertificateRole::Peer,
            node: NodeId::new(0xab),
        }
    }

    #[test]
    fn identity_round_trips_through_its_uri() {
        assert_eq!(peer().to_string(), "k3s-server://c1/peer/ab");
        assert_eq!("k3s-server://c1/peer/ab".parse(), Ok(peer()));
    }

    #[test]
    fn every_other_spelling_is_refused() {
        for text in [
            "",
            "spiffe://c1/peer/ab",
            "k3s-server://c1/peer",
            "k3s-server://c1/peer/ab/",
            "k3s-server://c1/peer/ab/x",
            "k3s-server://C1/peer/ab",
            "k3s-server://0c1/peer/ab",
            "k3s-server://+c1/peer/ab",
            "k3s-server://c1/Peer/ab",
            "k3s-server://c1/root/ab",
            "k3s-server://c1/peer/10000000000000000",
        ] {
            assert!(text.parse::<CertificateIdentity>().is_err(), "{text}");
        }
    }

    #[test]
    fn wrong_cluster_role_and_node_are_each_refused() {
        let node = NodeId::new(0xab);
        assert!(peer().expect(CLUSTER, CertificateRole::Peer, None).is_ok());
        assert!(peer().expect(CLUSTER, CertificateRole::Peer, Some(node)).is_ok());
        assert!(peer().expect(ClusterId::new(1), CertificateRole::Peer, None).is_err());
        assert!(peer().expect(CLUSTER, CertificateRole::Client, None).is_err());
        let error =
            peer().expect(CLUSTER, CertificateRole::Peer, Some(NodeId::new(1))).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the certificate is k3s-server://c1/peer/ab, expected k3s-server://c1/peer/1"
        );
    }
}
