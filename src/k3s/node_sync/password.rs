//! Deletes the node password of a board's former card.
//!
//! K3s makes a password on each card, and keeps its hash in a Secret with the node's name. A new
//! card has proved the token and taken the old one's place among the members or the workers, so the
//! name is its own. K3s then makes the Secret again.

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

/// Where K3s keeps the password.
pub const DIRECTORY: &str = "/etc/rancher/node";

/// Beside the password, until the Secret is deleted: K3s starts also after a handover that failed.
const DUE: &str = "new-card";

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The key of a node's Secret.
fn key(node: &str) -> String {
    format!("/registry/secrets/kube-system/{node}.node-password.k3s")
}

/// Notes a card on which K3s has not made a password yet.
pub fn note_new_card(dir: &Path) -> io::Result<()> {
    let has_one = fs::metadata(dir.join("password")).is_ok_and(|file| 0 < file.len());
    if has_one || dir.join(DUE).exists() {
        return Ok(());
    }
    // A power cut may leave an empty one, with which K3s never starts.
    drop(fs::remove_file(dir.join("password")));
    fs::create_dir_all(dir)?;
    fs::write(dir.join(DUE), "")
}

/// Deletes the Secret on a card that was noted. Returns whether there was a Secret.
pub async fn forget_former(connection: &ClientTarget, dir: &Path, node: &str) -> io::Result<bool> {
    if !dir.join(DUE).exists() {
        return Ok(false);
    }
    let deleted = delete(connection, node).await.map_err(io::Error::other)?;
    fs::remove_file(dir.join(DUE))?;
    Ok(deleted)
}

/// Deletes a worker's Secret, on the server to which the worker has proved the token. Its K3s tries
/// again by itself.
pub async fn forget_of_worker(server: &Node, worker: &str) -> Result<(), ProposeError> {
    let request = DeleteRangeRequest { key: key(worker).into(), ..Default::default() };
    let deadline = server.env().clock.now() + WRITE_TIMEOUT;
    server.propose(Command::DeleteRange(request), deadline).await?;
    tracing::info!("the node password of the former card of {worker} is deleted");
    Ok(())
}

async fn delete(connection: &ClientTarget, node: &str) -> Result<bool, TokenStoreError> {
    let mut client = KvClient::new(connection.open().await?);
    let range = RangeRequest { key: schema::NodeObject::key(node), ..Default::default() };
    let found = client.range(range).await?.into_inner().kvs.pop();
    // A worker of the same name may be alive.
    if found
        .is_some_and(|node| !schema::NodeObject::read(&node.value).is_some_and(|it| it.is_server()))
    {
        return Ok(false);
    }
    let request = DeleteRangeRequest { key: key(node).into(), ..Default::default() };
    Ok(0 < client.delete_range(request).await?.into_inner().deleted)
}
