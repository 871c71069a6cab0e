//! Finds the writes that only a quarantined state had, by comparing it with the cluster's.
//!
//! Two histories of one cluster are the same up to some revision. The last write that both have,
//! with the same revision, key and value, is at or before that point; whatever the old state has
//! after it is listed. A write of the common past that the cluster has since overwritten and
//! compacted may be listed, too: rather one too many.
//!
//! # Invariants
//!
//! - Memory does not grow with the state.
//! - Each directory is compared once: its report, [`REPORT`], says that it was done.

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

/// Lists the writes, a line each, in the directory that they were found in.
pub const REPORT: &str = "only-here.txt";

/// History read at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// Lines of a report. The number of writes is exact beyond that.
const LINES_MAX: usize = 10_000;

/// Why the two were not compared.
#[derive(Debug, Error)]
pub enum CompareError {
    /// One of them cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The file system said no.
    #[error("{path}: {source}")]
    Io {
        /// Where.
        path: PathBuf,
        /// What it said.
        source: std::io::Error,
    },
}

/// What only one directory has: everything after the last write that it shares with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnlyHere {
    /// How many writes.
    pub writes: u64,
    /// The first of them: revision and key.
    pub lines: Vec<(Revision, String)>,
}

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> CompareError {
    let path = path.to_owned();
    move |source| CompareError::Io { path, source }
}

/// Directories in the data directory that hold a voter's old state and no report.
pub fn not_compared(env: &Env, dir: &Path) -> Result<Vec<PathBuf>, CompareError> {
    let mut found = Vec::new();
    for path in env.disk.list(dir).map_err(io(dir))? {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        if !name.starts_with("quarantine-") {
            continue;
        }
        let aside = dir.join(name);
        let exists = |file: &str| env.disk.exists(&aside.join(file)).map_err(io(&aside));
        if exists(STATE)? && !exists(REPORT)? {
            found.push(aside);
        }
    }
    Ok(found)
}

/// Compares one directory's state with the cluster's. Reads all of it.
pub fn compare(env: &Env, aside: &Path, cluster: &Store) -> Result<OnlyHere, CompareError> {
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let old = Store::open(env, &aside.join(STATE), &options)?;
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

/// Whether the cluster has this very write. A removed key tells nothing: both may have removed it.
fn is_common(event: &Event, kv: &KeyValue, cluster: &ReadTxn) -> Result<bool, StoreError> {
    if event.r#type != i32::from(EventType::Put) {
        return Ok(false);
    }
    let at = Revision::new(kv.mod_revision);
    let readable = cluster.compacted() <= at && at <= cluster.revision();
    let there = cluster.get(&kv.key, readable.then_some(at))?;
    Ok(there.is_some_and(|there| there.mod_revision == kv.mod_revision && there.value == kv.value))
}

/// Writes the report; returns where it is.
pub async fn report(env: &Env, aside: &Path, found: &OnlyHere) -> Result<PathBuf, CompareError> {
    let mut text =
        format!("{} writes are in this directory and not in the cluster\n", found.writes);
    for (revision, key) in &found.lines {
        text.push_str(&format!("{} {key}\n", revision.get()));
    }
    let path = aside.join(REPORT);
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

    /// Both began alike: `a` and `b`. Then one was put back and served alone.
    #[tokio::test]
    async fn writes_after_the_last_common_one_are_counted_and_named() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let past = [put("a", "1"), put("b", "1")];
        let alone = [put("alone", "1"), put("a", "2"), delete("b")];
        let aside = old.path().join("quarantine-a-7");
        std::fs::create_dir(&aside).unwrap();
        store(&aside, &[&past[..], &alone[..]].concat()).close().await.unwrap();
        let compact = Command::Compact(CompactionRequest { revision: 4, physical: false });
        for others in
            [vec![put("c", "1"), put("c", "2")], vec![put("c", "1"), put("c", "2"), compact]]
        {
            let cluster_dir = new.path().join(others.len().to_string());
            std::fs::create_dir(&cluster_dir).unwrap();
            let cluster = store(&cluster_dir, &[&past[..], &others[..]].concat());
            let env = host::env();
            assert_eq!(not_compared(&env, old.path()).unwrap(), std::slice::from_ref(&aside));
            let found = compare(&env, &aside, &cluster).unwrap();
            let keys: Vec<_> = found.lines.iter().map(|(at, key)| (at.get(), &**key)).collect();
            assert_eq!((found.writes, &keys[..]), (3, &[(4, "alone"), (5, "a"), (6, "b")][..]));
            cluster.close().await.unwrap();
        }
        let env = host::env();
        let found = OnlyHere { writes: 1, lines: vec![(Revision::new(4), "alone".to_owned())] };
        let path = report(&env, &aside, &found).await.unwrap();
        assert!(std::fs::read_to_string(path).unwrap().ends_with("\n4 alone\n"));
        assert!(not_compared(&env, old.path()).unwrap().is_empty(), "once");
    }
}
