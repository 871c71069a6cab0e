//! Keeps a server's critical flags and the cluster's record together: at its start, and while it
//! runs.
//!
//! # Shape
//!
//! [`establish`] compares once Raft runs, and records the flags where there is no record yet, which
//! is how a cluster is bootstrapped. [`follow`] notices when an operator changes the record, and
//! keeps what it saw last in a file ([`seen`]), so that a start that will be refused is noticed
//! before anything is opened.
//!
//! # Invariants
//!
//! - A start that was interrupted before the record was written writes it at the next start.
//! - The file is a hint: it may be old, and decides nothing by itself.
//! - A server goes on with flags that were changed under it, also after a restart, and says so.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use thiserror::Error;

use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::{ClusterChange, RecordFlags, SeenCluster};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_raft::{Node, ProposeError};
use k3s_server_settings::critical_flags::{ClusterFlags, CriticalFlags, FlagsError, matching};
use k3s_server_store::apply::{self, Reply};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// In the data directory: a [`SeenCluster`] and its CRC-32C.
pub const FILE: &str = "flags";

const CRC_BYTES: usize = 4;

/// How often the record is looked at, at most. It changes once in a cluster's life, if ever.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// As long as there is none: a cluster is bootstrapped, or joined, within moments.
const LOOK_INTERVAL_FIRST: Duration = Duration::from_millis(100);

/// Why a server could not be matched with its cluster.
#[derive(Debug, Error)]
pub enum EstablishFlagsError {
    /// It does not match, or that cannot be told.
    #[error(transparent)]
    Flags(#[from] FlagsError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record could not be written.
    #[error("recording the critical flags: {0}")]
    Propose(#[from] ProposeError),
}

/// How a server's flags fit its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagCompatibility {
    /// They are the cluster's.
    Equal,
    /// They were, before the operator changed them on purpose. [`follow`] says which.
    Outdated,
}

/// Compares with the record in the store. `None`: there is none.
fn compare(
    own: &CriticalFlags,
    view: &ReadTxn,
) -> Result<Option<FlagCompatibility>, EstablishFlagsError> {
    let Some(record) = apply::flags(view)? else { return Ok(None) };
    let outdated = matching::start(own, &record)?;
    Ok(Some(if outdated.is_none() {
        FlagCompatibility::Equal
    } else {
        FlagCompatibility::Outdated
    }))
}

/// Compares with the record, and writes it first where there is none: then these flags are the
/// cluster's. To be called when the store has all that a quorum has, see [`Node::read_barrier`].
pub async fn establish(
    node: &Node,
    own: &CriticalFlags,
    node_name: &str,
    deadline: Instant,
) -> Result<FlagCompatibility, EstablishFlagsError> {
    if let Some(fit) = compare(own, &node.store().read()?)? {
        return Ok(fit);
    }
    let (record, _) = own.found(node.env().clock.wall(), node_name);
    let outcome = node.propose(record_command(&record), deadline).await?;
    if let Ok(Reply::Cluster(answer)) = &outcome.reply {
        // With a conflict another server was first; then its record counts.
        tracing::debug!(result = ?answer.result(), "the critical flags were offered as the cluster's");
    }
    compare(own, &node.store().read()?)?.ok_or_else(|| FlagsError::Unrecorded.into())
}

/// The cluster as this server saw it last. A file that is damaged is none.
pub fn seen(env: &Env, dir: &Path) -> io::Result<Option<SeenCluster>> {
    Ok(k3s_server_base::env::small_file::read(&*env.disk, &dir.join(FILE))?
        .and_then(|bytes| parse(&bytes)))
}

/// What the file says; `None` if it is damaged.
pub fn parse(bytes: &[u8]) -> Option<SeenCluster> {
    let (message, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
    let sound = crc32c::crc32c(message) == u32::from_le_bytes(*crc);
    sound.then(|| SeenCluster::decode(message).ok()).flatten()
}

/// Keeps it for [`seen`]; writes only what is new.
pub async fn keep(env: &Env, dir: &Path, cluster: &SeenCluster) -> io::Result<()> {
    if seen(env, dir)?.as_ref() == Some(cluster) {
        return Ok(());
    }
    let mut bytes = cluster.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    k3s_server_base::env::small_file::replace(env, &dir.join(FILE), &bytes).await
}

/// Compares whenever the record changes, for as long as the node runs; says where this server
/// differs, and keeps what it saw in `dir`.
pub async fn follow(node: Node, own: CriticalFlags, dir: PathBuf) {
    let (status, clock) = (node.watch_status(), Arc::clone(&node.env().clock));
    let (mut last, mut looked_at) = (SeenCluster::default(), None);
    // The status ends with the node.
    while status.has_changed().is_ok() {
        let applied = status.borrow().applied;
        if looked_at.replace(applied) != Some(applied) {
            match look(&node) {
                Ok(cluster) if cluster != last => {
                    if cluster.flags != last.flags {
                        report(&own, &last.flags, &cluster.flags);
                    }
                    if let Err(error) = keep(node.env(), &dir, &cluster).await {
                        // A refusal is noticed later then, and nothing else is lost.
                        tracing::debug!(%error, "{FILE} was not written");
                    }
                    last = cluster;
                }
                Ok(_) => {}
                Err(error) => {
                    task_health::failed(format_args!("the critical flags cannot be read: {error}"));
                    looked_at = None;
                }
            }
        }
        let interval = Timings::of_process().pause(LOOK_INTERVAL);
        task_health::rest(
            &*clock,
            if last.flags.is_empty() { LOOK_INTERVAL_FIRST } else { interval },
        )
        .await;
    }
}

fn look(node: &Node) -> Result<SeenCluster, StoreError> {
    let flags = apply::flags(&node.store().read()?)?.unwrap_or_default();
    let status = node.status();
    let others = status.members.iter().filter(|member| member.id != status.node);
    let client_urls = others.flat_map(|member| member.client_urls.clone()).collect();
    Ok(SeenCluster { flags, client_urls })
}

fn report(own: &CriticalFlags, before: &[u8], record: &[u8]) {
    match matching::against(own, record) {
        // The start has just said so.
        Ok(_) if before.is_empty() => {}
        Ok(_) => announce!(EventId::FlagsMatch, "the critical flags are those of the cluster"),
        Err(FlagsError::Differ(mismatches)) => mismatches.announce_outdated(),
        Err(FlagsError::Unrecorded) => {}
        Err(error @ FlagsError::Record(_)) => {
            tracing::warn!(%error, "the critical flags cannot be compared");
        }
    }
}

/// The command that records the flags of a new cluster. May be repeated: a record that is there
/// stays.
fn record_command(record: &ClusterFlags) -> Command {
    let flags = record.encode().into();
    Command::Cluster(ClusterChange { change: Some(Change::RecordFlags(RecordFlags { flags })) })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use k3s_server_base::env::host;

    #[tokio::test]
    async fn what_was_seen_is_kept_and_damage_is_not_believed() {
        let (env, dir) = (host::env(), tempfile::tempdir().unwrap());
        let cluster = |flags: &'static str, urls: &[&str]| SeenCluster {
            flags: flags.into(),
            client_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        };
        assert_eq!(seen(&env, dir.path()).unwrap(), None);
        for one in [cluster("first", &[]), cluster("second", &["a", "b"]), cluster("", &[])] {
            keep(&env, dir.path(), &one).await.unwrap();
            assert_eq!(seen(&env, dir.path()).unwrap(), Some(one));
        }
        keep(&env, dir.path(), &cluster("record", &["https://10.0.0.2:2379"])).await.unwrap();
        let path = dir.path().join(FILE);
        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            fs::write(&path, &bad).unwrap();
            assert_eq!(seen(&env, dir.path()).unwrap(), None, "byte {at}");
            fs::write(&path, &good[..at]).unwrap();
            assert_eq!(seen(&env, dir.path()).unwrap(), None, "cut at {at}");
        }
    }
}
