//! The credentials that a node gets once it has proved that it knows the token.

use std::sync::Arc;

use crate::join::JoinGrant;
use crate::pki::Pki;
use crate::start_check::PeerRecords;
use crate::start_check::discovery_request::PreviousMember;
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::ClusterId;
use k3s_server_base::versions;
use k3s_server_raft::storage::stored;
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

/// Provides this server's copy of the cluster's credentials to joining nodes.
pub struct OwnCredentials {
    pub cluster: ClusterId,
    /// The certificates, including the cluster's CA.
    pub pki: Pki,
    /// The store from which the membership and the critical flags are read.
    pub store: Store,
    /// The peer records, in which discovery requests from previous members are noted.
    pub peer_records: Arc<PeerRecords>,
}

impl JoinGrant for OwnCredentials {
    fn credentials(&self) -> Result<Credentials, String> {
        let view = self.store.read().map_err(|error| error.to_string())?;
        let flags = apply::flags(&view).map_err(|error| error.to_string())?;
        // The flags are missing while the first server bootstraps, or until a joiner has received
        // the data.
        let flags = flags.ok_or("this server has not finished bootstrapping or joining yet")?;
        let key = self.pki.authority_key_pem().map_err(|error| error.to_string())?;
        let key = key
            .ok_or("this server does not have the cluster's CA key; join through another server")?;
        Ok(Credentials {
            cluster: self.cluster.get(),
            authority_pem: self.pki.authority_pem().to_owned().into(),
            authority_key_pem: key.into(),
            membership: Some(stored::membership(&view)?),
            flags,
        })
    }

    fn has_cluster(&self) -> bool {
        let flags = self.store.read().ok().and_then(|view| apply::flags(&view).ok());
        // A store that cannot be read does not count as empty.
        flags.is_none_or(|flags| flags.is_some())
    }

    fn record_discovery(&self, former: PreviousMember) {
        if former.discovery.cluster != self.cluster {
            self.peer_records.note_former(former);
        }
    }

    fn format(&self) -> u32 {
        // If the store is unreadable, `credentials` fails anyway.
        let view = self.store.read().ok();
        let format = view.and_then(|view| apply::format(&view).ok());
        format.map_or(versions::FORMAT_FIRST, |record| record.format)
    }
}
