//! Compares a server's critical flags with the cluster's record, at startup and while it runs.
//!
//! [`establish`] compares them once Raft runs, and creates the record if there is none, as in a new
//! cluster. [`correct`] first takes edited flags into the record of a cluster without data.
//! [`follow`] detects that an operator has changed the record and caches it in a file
//! ([`seen`]), so that the next start can detect a mismatch before it opens the store.
//!
//! # Invariants
//!
//! - If a start is interrupted before the record is written, the next start writes it.
//! - The file is only a hint: it may be outdated and decides nothing by itself.
//! - A server whose flags became outdated through a change of the record keeps running, also after
//!   a restart, and logs a warning.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use prost::Message;
use thiserror::Error;

use super::stored_data;
use k3s_server_base::announce;
use k3s_server_base::env::{Env, kept_file};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::{ClusterChange, RecordFlags, SeenCluster, SetFlag};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_raft::{Node, ProposeError};
use k3s_server_settings::critical_flags::{
    ClusterFlags, Correction, CriticalFlags, FlagsError, correction, matching,
};
use k3s_server_store::apply::{self, Reply};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The name of the file in the data directory that holds a [`SeenCluster`] and its CRC-32C.
pub const FILE: &str = "flags";

const CRC_BYTES: usize = 4;

/// The interval between checks of the record, which rarely changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks while there is no record yet. A bootstrap or join provides one
/// within moments.
const POLL_INTERVAL_INITIAL: Duration = Duration::from_millis(100);

/// An error comparing a server's critical flags with the cluster's.
#[derive(Debug, Error)]
pub enum EstablishFlagsError {
    /// The flags differ, or the record cannot be interpreted.
    #[error(transparent)]
    Flags(#[from] FlagsError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record could not be written.
    #[error("cannot record the critical flags: {0}")]
    Propose(#[from] ProposeError),
}

/// The result of comparing a server's critical flags with the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagCompatibility {
    /// The flags match the cluster's.
    Equal,
    /// The flags matched until the operator changed the record. [`follow`] logs the differences.
    Outdated,
}

/// Compares `own` with the record in the store. Returns `None` if there is no record.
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

/// Compares `own` with the cluster's record, first creating the record from `own` if there is none.
/// Call this only when the store is up to date; see [`Node::read_barrier`].
pub async fn establish(
    node: &Node,
    own: &CriticalFlags,
    node_name: &str,
    deadline: Instant,
) -> Result<FlagCompatibility, EstablishFlagsError> {
    if let Some(compatibility) = compare(own, &node.store().read()?)? {
        return Ok(compatibility);
    }
    let (record, _) = own.found(node.env().clock.wall(), node_name);
    let outcome = node.propose(record_command(&record), deadline).await?;
    if let Ok(Reply::Cluster(response)) = &outcome.reply {
        // A conflict means that another server wrote the record first, and its record applies.
        tracing::debug!(
            result = ?response.result(),
            "proposed this server's critical flags as the cluster's record"
        );
    }
    compare(own, &node.store().read()?)?.ok_or_else(|| FlagsError::Unrecorded.into())
}

/// Returns whether a start with these flags would correct the record in this view of the store.
pub fn would_correct(own: &CriticalFlags, view: &ReadTxn) -> Result<bool, StoreError> {
    let Some(record) = apply::flags(view)? else { return Ok(false) };
    Ok(correction(own, &record, stored_data::in_store(view)?, UNIX_EPOCH).is_some())
}

/// Takes this member's edited flags into the record, if K3s has stored nothing that depends on
/// them. Call this only when the store is up to date; see [`Node::read_barrier`].
pub async fn correct(
    node: &Node,
    own: &CriticalFlags,
    dir: &Path,
    deadline: Instant,
) -> Result<(), EstablishFlagsError> {
    loop {
        let (expected, stored) = {
            let view = node.store().read()?;
            (apply::flags(&view)?.unwrap_or_default(), stored_data::in_store(&view)?)
        };
        let found = correction(own, &expected, stored, node.env().clock.wall());
        let Some(Correction { record, changes }) = found else { return Ok(()) };
        let names: Vec<_> = changes.iter().map(|(flag, ..)| flag.name()).collect();
        let set = SetFlag { flags: record.encode().into(), expected, flag: names.join(",") };
        let wanted = set.flags.clone();
        let change = ClusterChange { change: Some(Change::SetFlag(set)) };
        node.propose(Command::Cluster(change), deadline).await?;
        let cluster = read_cluster(node)?;
        // Another server may have changed the record first.
        if cluster.flags != wanted {
            continue;
        }
        for (flag, old, new) in changes {
            announce!(
                EventId::FlagChanged,
                { fields::FLAG } = flag.name(),
                { fields::VALUE_CLUSTER } = %new,
                { fields::BY } = record.recorded(flag).map(|it| it.set_by.as_str()),
                "{flag} changed from {old} to {new}, as in this server's configuration, because \
                 K3s has stored no objects yet"
            );
        }
        // The handover reads this file as soon as the server is ready. `follow` retries a failure.
        if let Err(error) = keep(node.env(), dir, &cluster).await {
            tracing::debug!(%error, "cannot write the cache file `{FILE}`");
        }
        return Ok(());
    }
}

/// Reads the cached critical flags and client URLs of the cluster. A damaged file is treated as
/// absent.
pub fn seen(env: &Env, dir: &Path) -> io::Result<Option<SeenCluster>> {
    match kept_file::read(&*env.disk, &dir.join(FILE), |bytes| Ok(parse(bytes))).into_result() {
        Ok(found) => Ok(found.flatten()),
        Err(unusable) if unusable.is_damage() => Ok(None),
        Err(unusable) => Err(unusable.into()),
    }
}

/// Parses the cache file. Returns `None` if it is damaged.
pub fn parse(bytes: &[u8]) -> Option<SeenCluster> {
    let (message, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
    let is_intact = crc32c::crc32c(message) == u32::from_le_bytes(*crc);
    is_intact.then(|| SeenCluster::decode(message).ok()).flatten()
}

/// Writes the cache file for [`seen`], unless it is up to date.
pub async fn keep(env: &Env, dir: &Path, cluster: &SeenCluster) -> io::Result<()> {
    let mut bytes = cluster.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    kept_file::ensure(env, &dir.join(FILE), &bytes).await
}

/// Watches the record until the node stops. Logs any flags in which this server differs, and caches
/// the record in `dir`.
pub async fn follow(node: Node, own: CriticalFlags, dir: PathBuf) {
    let status = node.watch_status();
    let mut last = SeenCluster::default();
    let mut checked_index = None;
    let mut is_file_current = true;

    // The status channel closes when the node stops.
    while status.has_changed().is_ok() {
        let applied = status.borrow().applied;
        if checked_index != Some(applied) {
            checked_index = Some(applied);
            match read_cluster(&node) {
                Ok(cluster) if cluster != last => {
                    report_change(&node, &own, &last, &cluster);
                    is_file_current = false;
                    last = cluster;
                }
                Ok(_) => {}
                Err(error) => {
                    task_health::failed(format_args!(
                        "cannot read the cluster's critical flags: {error}"
                    ));
                    checked_index = None;
                }
            }
        }

        if !is_file_current {
            match keep(node.env(), &dir, &last).await {
                Ok(()) => is_file_current = true,
                Err(error) => task_health::failed(format_args!("cannot write `{FILE}`: {error}")),
            }
        }

        let interval = if last.flags.is_empty() {
            POLL_INTERVAL_INITIAL
        } else {
            Timings::of_process().pause(POLL_INTERVAL)
        };
        task_health::rest(&*node.env().clock, interval).await;
    }
}

/// Logs how this server differs from changed flags, unless this start is about to correct them.
fn report_change(node: &Node, own: &CriticalFlags, before: &SeenCluster, after: &SeenCluster) {
    if after.flags == before.flags {
        return;
    }

    let is_first_reading = before.flags.is_empty();
    let will_be_corrected = is_first_reading
        && node.store().read().and_then(|view| would_correct(own, &view)).unwrap_or(false);
    if !will_be_corrected {
        report(own, &before.flags, &after.flags);
    }
}

fn read_cluster(node: &Node) -> Result<SeenCluster, StoreError> {
    let flags = apply::flags(&node.store().read()?)?.unwrap_or_default();
    let status = node.status();
    let others = status.members.iter().filter(|member| member.id != status.node);
    let client_urls = others.flat_map(|member| member.client_urls.clone()).collect();
    Ok(SeenCluster { flags, client_urls })
}

fn report(own: &CriticalFlags, before: &[u8], record: &[u8]) {
    match matching::against(own, record) {
        // The startup has just logged this.
        Ok(_) if before.is_empty() => {}
        Ok(_) => announce!(EventId::FlagsMatch, "the critical flags match the cluster's"),
        Err(FlagsError::Differ(mismatches)) => mismatches.announce_outdated(own),
        Err(FlagsError::Unrecorded) => {}
        Err(error @ FlagsError::Record(_)) => {
            tracing::warn!(%error, "cannot compare the critical flags with the cluster's");
        }
    }
}

/// Returns the command that records the flags of a new cluster. It is idempotent and never replaces
/// an existing record.
pub fn record_command(record: &ClusterFlags) -> Command {
    let flags = record.encode().into();
    Command::Cluster(ClusterChange { change: Some(Change::RecordFlags(RecordFlags { flags })) })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use k3s_server_base::env::host;

    #[tokio::test]
    async fn cache_file_round_trips_and_is_ignored_if_damaged() {
        let (env, dir) = (host::env(), tempfile::tempdir().unwrap());
        let cluster = |flags: &'static str, urls: &[&str]| SeenCluster {
            flags: flags.into(),
            client_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        };
        assert_eq!(seen(&env, dir.path()).unwrap(), None);
        for one in [cluster("first", &[]), cluster("second", &["a", "b"])] {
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
            assert_eq!(seen(&env, dir.path()).unwrap(), None, "truncated at {at}");
        }
    }
}
