//! Lets one K3s store the cluster's credentials before the K3s of any other server starts.
//!
//! K3s has a lock for this, but another K3s takes it after 20 seconds. If the holder is only slow,
//! both create CAs, and the servers then reject each other's certificates. K3s' embedded etcd does
//! not have this race, because a joining server gets the CAs from a running one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::own_authority;
use crate::datastore_error::DatastoreError;
use crate::objects::absent;
use crate::server_file;
use crate::token::store::TokenStore as _;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::lease_client::LeaseClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::config::Config;

/// The key with the name of the Node whose K3s starts first.
const CLAIM: &str = "/k3s-server/first-k3s";

/// After this time another server starts first. It includes unpacking K3s on a slow card.
const CLAIM_SECONDS: i64 = 300;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a datastore that is restarting delays K3s.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until the datastore has K3s' credentials, or until this server is the one to create them.
/// Returns at once on a worker, and on a server whose K3s has credentials or still lacks its token.
pub async fn wait_for_turn(config: &Config, node: &str, report: &mut dyn FnMut(String)) {
    let has_token = server_file(&config.data_dir, "token").exists();
    if config.boolean("agent") || !has_token || own_authority::has_run(&config.data_dir) {
        return;
    }

    let datastore = ClientTarget::of(config);
    let mut responded_at = Instant::now();
    let mut reported = String::new();
    loop {
        match claim(&datastore, node).await {
            Ok(None) => return,
            Ok(Some(holder)) => {
                if holder != reported {
                    report(format!(
                        "waiting up to {} minutes for K3s on {holder} to create the cluster's CAs",
                        CLAIM_SECONDS / 60
                    ));
                }
                (responded_at, reported) = (Instant::now(), holder);
            }
            Err(error) if FAILURE_TIMEOUT <= responded_at.elapsed() => {
                return report(format!("cannot check whether another K3s starts first: {error}"));
            }
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Claims the first start if it is still open. Returns the Node for which this one must wait.
async fn claim(datastore: &ClientTarget, node: &str) -> Result<Option<String>, DatastoreError> {
    if !datastore.read_tokens().await?.bootstrap.is_empty() {
        return Ok(None);
    }
    let channel = datastore.open().await?;
    let mut client = KvClient::new(channel.clone());
    loop {
        let read = RangeRequest { key: CLAIM.into(), ..RangeRequest::default() };
        if let Some(stored) = client.range(read).await?.into_inner().kvs.pop() {
            let holder = String::from_utf8_lossy(&stored.value).into_owned();
            return Ok((holder != node).then_some(holder));
        }
        let grant = LeaseGrantRequest { ttl: CLAIM_SECONDS, id: 0 };
        let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await?.into_inner().id;
        let value = node.to_owned().into();
        let put = PutRequest { key: CLAIM.into(), value, lease, ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let compare = vec![absent(CLAIM.into())];
        client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    }
}
