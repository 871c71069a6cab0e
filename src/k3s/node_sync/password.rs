//! Deletes the node password of a board's previous SD card.
//!
//! K3s generates a password on each card, and stores its hash in a Secret named after the node. A
//! new card has authenticated with the token and replaced the old one as a member or worker, so it
//! is entitled to the name. K3s then creates the Secret again.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::objects::{Object as _, schema};
use crate::token::store::TokenStoreError;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft::{Node, ProposeError};
use k3s_server_store::command::Command;

/// The directory in which K3s stores the password.
pub const DIRECTORY: &str = "/etc/rancher/node";

/// A marker file that exists until the Secret is deleted. It is needed because K3s starts, and
/// generates a password, even after a failed handover.
const DUE: &str = "new-card";

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the key of a node's Secret.
fn key(node: &str) -> String {
    format!("/registry/secrets/kube-system/{node}.node-password.k3s")
}

/// Creates the marker if K3s has not generated a password on this card yet.
pub fn note_new_card(dir: &Path) -> io::Result<()> {
    let has_one = fs::metadata(dir.join("password")).is_ok_and(|file| 0 < file.len());
    if has_one || dir.join(DUE).exists() {
        return Ok(());
    }
    // A power cut can leave an empty password file, with which K3s never starts.
    drop(fs::remove_file(dir.join("password")));
    fs::create_dir_all(dir)?;
    fs::write(dir.join(DUE), "")
}

/// Deletes the Secret if the marker exists. Returns whether there was a Secret.
pub async fn forget_former(connection: &ClientTarget, dir: &Path, node: &str) -> io::Result<bool> {
    if !dir.join(DUE).exists() {
        return Ok(false);
    }
    let deleted = delete(connection, node).await.map_err(io::Error::other)?;
    fs::remove_file(dir.join(DUE))?;
    Ok(deleted)
}

/// Deletes a worker's Secret, on the server at which the worker has authenticated with the token.
/// The worker's K3s retries by itself.
pub async fn forget_of_worker(server: &Node, worker: &str) -> Result<(), ProposeError> {
    let request = DeleteRangeRequest { key: key(worker).into(), ..Default::default() };
    let deadline = server.env().clock.now() + WRITE_TIMEOUT;
    server.propose(Command::DeleteRange(request), deadline).await?;
    tracing::info!("deleted the node password of the previous card of {worker}");
    Ok(())
}

async fn delete(connection: &ClientTarget, node: &str) -> Result<bool, TokenStoreError> {
    let mut client = KvClient::new(connection.open().await?);
    let range = RangeRequest { key: schema::NodeObject::key(node), ..Default::default() };
    let found = client.range(range).await?.into_inner().kvs.pop();
    // A worker with the same name may still be running.
    if found
        .is_some_and(|node| !schema::NodeObject::read(&node.value).is_some_and(|it| it.is_server()))
    {
        return Ok(false);
    }
    let request = DeleteRangeRequest { key: key(node).into(), ..Default::default() };
    Ok(0 < client.delete_range(request).await?.into_inner().deleted)
}
