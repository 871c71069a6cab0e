//! Takes from a Node the address that its board no longer has.
//!
//! K3s' network policy controller reads the address from the Node, and ends K3s if no interface has
//! it. The kubelet writes a Node's addresses only where there are none. Otherwise that is left to
//! the cloud controller, which looks once a minute, and which runs in the same K3s: so when all
//! boards have new addresses, none lives long enough. Without addresses, and without the
//! annotations from which the cloud controller would write them again, the Node is as at its
//! registration. It keeps its pods, its labels and its pod network.

use std::net::IpAddr;
use std::time::Duration;

use crate::objects::schema::NodeObject;
use crate::objects::{self, Object as _, ObjectChange, node};
use crate::own_address::is_gone;
use crate::token::store::TokenStoreError;
use k3s_server_base::env::threads;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft as raft;
use k3s_server_store::command::Command;

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

fn forgetting(value: &[u8], is_gone: impl Fn(IpAddr) -> bool) -> Option<(ObjectChange, IpAddr)> {
    let former = NodeObject::read(value)?.address().filter(|address| is_gone(*address))?;
    Some((ObjectChange::Write(node::without_addresses(value)?), former))
}

/// Removes a server's address, while K3s does not run on this board. Returns the address, if there
/// was such a one.
pub async fn forget_former(
    connection: &ClientTarget,
    node: &str,
) -> Result<Option<IpAddr>, TokenStoreError> {
    objects::change(connection, NodeObject::key(node), |value| forgetting(value, is_gone)).await
}

/// The same for a worker that has told this server its addresses. It tells them again and again.
pub async fn forget_of_worker(server: &raft::Node, node: &str, has: &[IpAddr]) -> Option<()> {
    let stored =
        threads::blocking(|| server.store().read()?.get(&NodeObject::key(node), None)).ok()??;
    let is_worker = !NodeObject::read(&stored.value)?.is_server();
    let (change, former) =
        forgetting(&stored.value, |address| is_worker && !has.contains(&address))?;
    let write = Command::Txn(objects::unless_changed(&stored, change));
    server.propose(write, server.env().clock.now() + WRITE_TIMEOUT).await.ok()?;
    tracing::info!("the Node {node} no longer has the address {former}");
    Some(())
}
