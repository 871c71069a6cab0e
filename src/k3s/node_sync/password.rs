//! Deletes the node password of a board's previous SD card, or one that a power cut has destroyed.
//!
//! K3s generates a password on each card, and stores its hash in a Secret named after the node. A
//! new card has authenticated with the token and replaced the old one as a member or worker, so it
//! is entitled to the name. K3s then creates the Secret again.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::datastore_error::DatastoreError;
use crate::objects::{Object as _, schema};
use crate::repair::empty_keys;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use k3s_server_base::run_dir;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_raft::{Node, ProposeError};
use k3s_server_store::command::Command;

/// The directory in which K3s stores the password.
pub const DIRECTORY: &str = "/etc/rancher/node";

/// A marker file that exists until the Secret is deleted. It is needed because K3s starts, and
/// generates a password, even after a failed handover.
const DUE: &str = "new-card";

const PASSWORD: &str = "password";

/// A random number that changes whenever a worker replaces a lost password. The worker reports it,
/// and a server deletes the Secret once for each number.
const REPLACEMENT_ID: &str = "password-id";

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the key of a node's Secret.
fn key(node: &str) -> String {
    format!("/registry/secrets/kube-system/{node}.node-password.k3s")
}

/// Deletes the files that a power cut has left empty, with which K3s never joins. Returns whether
/// there is a password.
fn delete_empty_files(dir: &Path) -> io::Result<bool> {
    let files = [PASSWORD, "id"].map(|name| dir.join(name));
    files.iter().filter(|file| empty_keys::is_empty(file)).try_for_each(fs::remove_file)?;
    dir.join(PASSWORD).try_exists()
}

/// Creates the marker on a server whose K3s has no password on this card.
pub fn note_new_card(dir: &Path) -> io::Result<()> {
    if delete_empty_files(dir)? || dir.join(DUE).exists() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    fs::write(dir.join(DUE), "")
}

/// Gives a worker a password if it has none; K3s would write it without an fsync. Returns whether
/// it replaces a lost one. The first password does not, because a Secret with this name then
/// belongs to another board.
pub async fn ensure_of_worker(env: &Env, dir: &Path, has_run: bool) -> io::Result<bool> {
    let had_one = has_run || dir.join(PASSWORD).exists();
    if delete_empty_files(dir)? {
        return Ok(false);
    }
    fs::create_dir_all(dir)?;
    if had_one {
        let id = env.entropy.next_u64().to_string();
        small_file::replace(env, &dir.join(REPLACEMENT_ID), id.as_bytes()).await?;
    }
    let password = Password::random(env).text() + "\n";
    small_file::replace(env, &dir.join(PASSWORD), password.as_bytes()).await?;
    Ok(had_one)
}

/// Copies the id of a replaced password to the handover's runtime directory, for the daemon.
pub fn publish_replacement_id(dir: &Path, runtime_dir: &Path) -> io::Result<()> {
    let Ok(id) = fs::read(dir.join(REPLACEMENT_ID)) else { return Ok(()) };
    small_file::publish(&runtime_dir.join(REPLACEMENT_ID), &id, 0o644)
}

/// Returns the id of this worker's password, if that has replaced a lost one.
pub fn replacement_id() -> Option<u64> {
    let id = fs::read_to_string(run_dir::of_handover()?.join(REPLACEMENT_ID)).ok()?;
    id.trim().parse().ok()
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

/// Deletes a worker's Secret, on the server at which the worker has authenticated.
/// The worker's K3s retries by itself.
pub async fn forget_of_worker(server: &Node, worker: &str) -> Result<(), ProposeError> {
    let request = DeleteRangeRequest { key: key(worker).into(), ..Default::default() };
    let deadline = server.env().clock.now() + WRITE_TIMEOUT;
    server.propose(Command::DeleteRange(request), deadline).await?;
    tracing::info!("deleted the previous node password of {worker}");
    Ok(())
}

async fn delete(connection: &ClientTarget, node: &str) -> Result<bool, DatastoreError> {
    let mut client = KvClient::new(connection.open().await?);
    let range = RangeRequest { key: schema::NodeObject::key(node), ..Default::default() };
    let found = client.range(range).await?.into_inner().kvs.pop();
    // A worker with the same name may still be running. If it is not, this server replaces it.
    let is_replaced = |node: schema::NodeObject| node.is_server() || !node.is_ready();
    if found.is_some_and(|node| !schema::NodeObject::read(&node.value).is_some_and(is_replaced)) {
        return Ok(false);
    }
    let request = DeleteRangeRequest { key: key(node).into(), ..Default::default() };
    Ok(0 < client.delete_range(request).await?.into_inner().deleted)
}
