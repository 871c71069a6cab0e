//! Finds the writes that exist only in a quarantined state, by comparing it with the cluster's.
//!
//! Two histories of one cluster are equal up to some revision. The last write that both have, with
//! the same revision, key and value, is at or before that point, and every later write of the old
//! state is listed. The list may also include a shared write that the cluster has since overwritten
//! and compacted.
//!
//! # Invariants
//!
//! - Memory use does not grow with the state.
//! - Each directory is compared once. The file [`REPORT`] marks it as done.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use thiserror::Error;

use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout::STATE;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_base::types::Revision;
use k3s_server_store::mvcc::{self, DrainOn, ReadTxn, Store, StoreError};

/// The name of the report in the quarantine directory. It has one line for each write.
pub const REPORT: &str = "only-here.txt";

/// The amount of history that is read at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// The maximum number of lines in a report. The count of writes is exact regardless.
const LINES_MAX: usize = 10_000;

/// The reason why a comparison failed.
#[derive(Debug, Error)]
pub enum CompareError {
    /// One of the two states cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A file operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// The writes of a quarantined state after the last one that it shares with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnlyHere {
    /// The number of writes.
    pub writes: u64,
    /// The revision and key of the first writes.
    pub lines: Vec<(Revision, String)>,
}

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> CompareError {
    let path = path.to_owned();
    move |source| CompareError::Io { path, source }
}

/// Returns the quarantine directories that have a state and no report.
pub fn not_compared(env: &Env, dir: &Path) -> Result<Vec<PathBuf>, CompareError> {
    let mut found = Vec::new();
    for path in env.disk.list(dir).map_err(io(dir))? {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        if !name.starts_with("quarantine-") {
            continue;
        }
        let quarantine_dir = dir.join(name);
        let exists =
            |file: &str| env.disk.exists(&quarantine_dir.join(file)).map_err(io(&quarantine_dir));
        if exists(STATE)? && !exists(REPORT)? {
            found.push(quarantine_dir);
        }
    }
    Ok(found)
}

/// Compares a quarantined state with the cluster's. Reads the whole quarantined history.
pub fn compare(
    env: &Env,
    quarantine_dir: &Path,
    cluster: &Store,
) -> Result<OnlyHere, CompareError> {
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let old = Store::open(env, &quarantine_dir.join(STATE), &options)?;
    Ok(only_in(&old.read()?, &cluster.read()?)?)
}

fn only_in(old: &ReadTxn, cluster: &ReadTxn) -> Result<OnlyHere, StoreError> {
    let mut found = OnlyHere::default();
    let mut from = Revision::new(0);
    while from <= old.revision() {
        let (revisions, looked_at) = old.events(from, None, CHUNK_BYTES)?;
        for revision in revisions {
            for event in &revision.events {
                let Some(kv) = &event.kv else { continue };
                if is_common(event, kv, cluster)? {
                    found = OnlyHere::default();
                    continue;
                }
                found.writes += 1;
                if found.lines.len() < LINES_MAX {
                    let key = String::from_utf8_lossy(&kv.key).escape_debug().to_string();
                    found.lines.push((revision.revision, key));
                }
            }
        }
        from = Revision::new(looked_at.get() + 1);
    }
    Ok(found)
}

/// Returns whether the cluster has exactly this write. A deletion proves nothing, because both
/// sides may have deleted the key.
fn is_common(event: &Event, kv: &KeyValue, cluster: &ReadTxn) -> Result<bool, StoreError> {
    if event.r#type != i32::from(EventType::Put) {
        return Ok(false);
    }
    let at = Revision::new(kv.mod_revision);
    let readable = cluster.compacted() <= at && at <= cluster.revision();
    let there = cluster.get(&kv.key, readable.then_some(at))?;
    Ok(there.is_some_and(|there| there.mod_revision == kv.mod_revision && there.value == kv.value))
}

/// Writes the report, and returns its path.
pub async fn report(
    env: &Env,
    quarantine_dir: &Path,
    found: &OnlyHere,
) -> Result<PathBuf, CompareError> {
    let mut text =
        format!("{} writes are in this directory and not in the cluster\n", found.writes);
    for (revision, key) in &found.lines {
        text.push_str(&format!("{} {key}\n", revision.get()));
    }
    let path = quarantine_dir.join(REPORT);
    small_file::replace(env, &path, text.as_bytes()).await.map_err(io(&path))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
    use k3s_server_base::types::{LogId, LogIndex, NodeId, Term};
    use k3s_server_store::apply;
    use k3s_server_store::command::Command;

    fn store(dir: &Path, commands: &[Command]) -> Store {
        let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.join(STATE), &options).unwrap();
        for (index, command) in commands.iter().enumerate() {
            let index = LogIndex::new(index as u64 + 1);
            let id = LogId { term: Term::new(1), leader: NodeId::new(1), index };
            store.write(|txn| apply::apply(txn, id, command).map(drop)).unwrap();
        }
        store
    }

    fn put(key: &str, value: &str) -> Command {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        Command::Put(PutRequest { key, value, ..PutRequest::default() })
    }

    fn delete(key: &'static str) -> Command {
        let key = Bytes::from_static(key.as_bytes());
        Command::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
    }

    /// Both states begin with `a` and `b`. Then an old image of one serves alone.
    #[tokio::test]
    async fn writes_after_the_last_common_one_are_counted_and_named() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let past = [put("a", "1"), put("b", "1")];
        let alone = [put("alone", "1"), put("a", "2"), delete("b")];
        let quarantine_dir = old.path().join("quarantine-a-7");
        std::fs::create_dir(&quarantine_dir).unwrap();
        store(&quarantine_dir, &[&past[..], &alone[..]].concat()).close().await.unwrap();
        let compact = Command::Compact(CompactionRequest { revision: 4, physical: false });
        for others in
            [vec![put("c", "1"), put("c", "2")], vec![put("c", "1"), put("c", "2"), compact]]
        {
            let cluster_dir = new.path().join(others.len().to_string());
            std::fs::create_dir(&cluster_dir).unwrap();
            let cluster = store(&cluster_dir, &[&past[..], &others[..]].concat());
            let env = host::env();
            assert_eq!(
                not_compared(&env, old.path()).unwrap(),
                std::slice::from_ref(&quarantine_dir)
            );
            let found = compare(&env, &quarantine_dir, &cluster).unwrap();
            let keys: Vec<_> = found.lines.iter().map(|(at, key)| (at.get(), &**key)).collect();
            assert_eq!((found.writes, &keys[..]), (3, &[(4, "alone"), (5, "a"), (6, "b")][..]));
            cluster.close().await.unwrap();
        }
        let env = host::env();
        let found = OnlyHere { writes: 1, lines: vec![(Revision::new(4), "alone".to_owned())] };
        let path = report(&env, &quarantine_dir, &found).await.unwrap();
        assert!(std::fs::read_to_string(path).unwrap().ends_with("\n4 alone\n"));
        assert!(not_compared(&env, old.path()).unwrap().is_empty(), "once");
    }
}
