//! Removes from a Node an address that its board no longer has.
//!
//! K3s' network policy controller reads the address from the Node, and makes K3s exit if no
//! interface has it. The kubelet writes a Node's addresses only if there are none. Otherwise that
//! is left to the cloud controller, which checks once a minute and runs in the same K3s process. So
//! when all boards get new addresses, no K3s runs long enough to update them.
//!
//! Without its addresses, and without the annotations from which the cloud controller would restore
//! them, the Node is in the state of its registration. It keeps its pods, its labels and its pod
//! network.

use std::net::IpAddr;
use std::time::Duration;

use super::decoded::DecodedObjects;
use crate::datastore_error::DatastoreError;
use crate::network::own_address::is_gone;
use crate::objects::schema::NodeObject;
use crate::objects::{self, Object as _, ObjectChange, node};
use k3s_server_base::env::threads;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft as raft;
use k3s_server_store::command::Command;

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

fn forgetting(value: &[u8], is_gone: impl Fn(IpAddr) -> bool) -> Option<(ObjectChange, IpAddr)> {
    let previous = NodeObject::read(value)?.address().filter(|address| is_gone(*address))?;
    Some((ObjectChange::Write(node::without_addresses(value)?), previous))
}

/// Removes a server's stale address from its Node, and returns that address. K3s must not be
/// running on this board.
pub async fn forget_former(
    connection: &ClientTarget,
    node: &str,
) -> Result<Option<IpAddr>, DatastoreError> {
    objects::change(connection, NodeObject::key(node), |value| forgetting(value, is_gone)).await
}

/// Removes a worker's stale address from its Node, given the addresses in the worker's report. K3s
/// must not be ready on that worker. A failure is retried with the next report.
pub async fn forget_of_worker(
    server: &raft::Node,
    decoded: &DecodedObjects,
    node: &str,
    has: &[IpAddr],
) -> Option<()> {
    let store = server.store();
    let current = store.beside_writer(|| decoded.node(&store.read()?, node)).ok()??;
    if has.contains(&current.address()?) {
        return None;
    }

    let stored = threads::blocking(|| store.read()?.get(&NodeObject::key(node), None)).ok()??;
    let is_worker = !NodeObject::read(&stored.value)?.is_server();
    let (change, previous) =
        forgetting(&stored.value, |address| is_worker && !has.contains(&address))?;
    let write = Command::Txn(objects::unless_changed(&stored, change));
    server.propose(write, server.env().clock.now() + WRITE_TIMEOUT).await.ok()?;
    tracing::info!("removed the stale address {previous} from the Node {node}");
    Some(())
}
