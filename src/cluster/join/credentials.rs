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

/// Gives this server's credentials away.
pub struct OwnCredentials {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its CA.
    pub pki: Pki,
    /// The state.
    pub store: Store,
    /// What the other nodes have promised.
    pub book: Arc<PeerRecords>,
}

impl JoinGrant for OwnCredentials {
    fn credentials(&self) -> Result<Credentials, String> {
        let view = self.store.read().map_err(|error| error.to_string())?;
        let flags = apply::flags(&view).map_err(|error| error.to_string())?;
        // A first server that has not come so far, or a joiner that has not got the data yet.
        let flags = flags.ok_or("this server is not ready itself")?;
        let key = self.pki.authority_key_pem().map_err(|error| error.to_string())?;
        let key = key.ok_or("this server does not have the cluster's CA; ask another one")?;
        Ok(Credentials {
            cluster: self.cluster.get(),
            authority_pem: self.pki.authority_pem().to_owned().into(),
            authority_key_pem: key.into(),
            membership: Some(stored::membership(&view)?),
            flags,
        })
    }

    fn called_by(&self, former: PreviousMember) {
        if former.seeker.cluster != self.cluster {
            self.book.note_former(former);
        }
    }

    fn format(&self) -> u32 {
        // A store that cannot be read gives out no credentials.
        let view = self.store.read().ok();
        let format = view.and_then(|view| apply::format(&view).ok());
        format.map_or(versions::FORMAT_FIRST, |record| record.format)
    }
}
