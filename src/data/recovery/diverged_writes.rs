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
//! - The quarantined log counts too, because the state lacks the last writes after a power cut.
//! - The file [`REPORT`] names the data that it was compared with. A directory is compared again
//!   only after a restore or a resync has replaced that data.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::quarantined::{self, QuarantineDirectory};
use super::replayed;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::layout::STATE;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_base::types::{ClusterId, Revision};
use k3s_server_cluster::split_brain::sides;
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, Store, StoreError};

/// The name of the report in the quarantine directory. It has one line for each write.
pub const REPORT: &str = "only-here.txt";

/// The amount of history that is read at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// The maximum number of lines in a report. The count of writes is exact regardless.
const LINES_MAX: usize = 10_000;

/// The text that follows the number of writes in a report.
const HEADING: &str = " writes are in this directory and not in the cluster";

/// The data that a quarantine directory is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The id of the side, which changes with every reset and restore.
    pub side: u64,
}

impl Reference {
    pub(super) fn of(cluster: &Store) -> Result<Self, StoreError> {
        let view = cluster.read()?;
        let side = sides::id_of(&apply::resets(&view)?);
        Ok(Self { cluster: view.cluster_id().unwrap_or_default(), side })
    }

    fn heading(self) -> String {
        format!("{HEADING} {} (side {:x})", self.cluster, self.side)
    }
}

/// The writes of a quarantined state after the last one that it shares with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnlyHere {
    /// The number of writes.
    pub writes: u64,
    /// The revision and key of the first writes.
    pub lines: Vec<(Revision, String)>,
    /// The reason why the log could not be read to its end. It may then have further writes.
    pub log_error: Option<String>,
}

fn read_report(env: &Env, quarantine_dir: &Path) -> Option<String> {
    let bytes = small_file::read(&*env.disk, &quarantine_dir.join(REPORT)).ok()??;
    Some(String::from_utf8_lossy_owned(bytes))
}

/// Returns whether the directory has been compared with any data.
pub(super) fn has_report(env: &Env, quarantine_dir: &Path) -> bool {
    env.disk.exists(&quarantine_dir.join(REPORT)).unwrap_or(false)
}

/// Returns whether a comparison has shown that `reference` has every write in the directory.
pub fn has_no_own_writes(env: &Env, quarantine_dir: &Path, reference: Reference) -> bool {
    read_report(env, quarantine_dir) == Some(format!("0{}\n", reference.heading()))
}

/// Returns the quarantine directories that have a state, and no report for `reference`.
pub(super) fn not_compared(
    env: &Env,
    dir: &Path,
    reference: Reference,
) -> std::io::Result<Vec<QuarantineDirectory>> {
    let mut all = quarantined::list(dir)?;
    all.retain(|one| {
        let path = dir.join(&one.name);
        let is_current = |report: String| report.contains(&reference.heading());
        one.is_complete()
            && path.join(STATE).exists()
            && !read_report(env, &path).is_some_and(is_current)
    });
    Ok(all)
}

/// Compares quarantined data with the cluster's. Reads the whole quarantined history, and blocks
/// the calling thread.
pub(super) async fn compare(
    env: &Env,
    quarantine_dir: &Path,
    cluster: &Store,
) -> Result<OnlyHere, String> {
    let scratch = quarantine_dir.parent().unwrap_or(quarantine_dir);
    let earlier = read_report(env, quarantine_dir).and_then(|report| of_state_alone(&report));
    replayed::read(env, quarantine_dir, scratch, |old| {
        let found = match earlier {
            // It is more exact than a new comparison, because the cluster has compacted since.
            Some(earlier) if old.checkpoint == old.view.revision() => Ok(earlier),
            _ => cluster.read().and_then(|cluster| only_in(&old.view, &cluster)),
        };
        Ok(OnlyHere { log_error: old.log_error, ..found.map_err(|error| error.to_string())? })
    })
    .await
}

/// Parses a report that names no reference. The releases that wrote these did not read the log.
fn of_state_alone(report: &str) -> Option<OnlyHere> {
    let mut lines = report.lines();
    let writes = lines.next()?.strip_suffix(HEADING)?.parse().ok()?;
    let write = |line: &str| {
        let (revision, key) = line.split_once(' ')?;
        Some((Revision::new(revision.parse().ok()?), key.to_owned()))
    };
    Some(OnlyHere { writes, lines: lines.filter_map(write).collect(), log_error: None })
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
pub(super) async fn report(
    env: &Env,
    quarantine_dir: &Path,
    reference: Reference,
    found: &OnlyHere,
) -> std::io::Result<PathBuf> {
    let mut text = format!("{}{}\n", found.writes, reference.heading());
    if let Some(why) = &found.log_error {
        text.push_str(&format!("there may be more, because the log is damaged: {why}\n"));
    }
    for (revision, key) in &found.lines {
        text.push_str(&format!("{} {key}\n", revision.get()));
    }
    // The directory's modification time is shown as the time of the quarantine.
    let directory = File::open(quarantine_dir)?;
    let since = directory.metadata()?.modified()?;
    let path = quarantine_dir.join(REPORT);
    small_file::replace(env, &path, text.as_bytes()).await?;
    directory.set_modified(since)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
    use k3s_server_base::types::{LogId, LogIndex, NodeId, Term};
    use k3s_server_store::command::Command;
    use k3s_server_store::mvcc::{self, DrainOn};

    const REFERENCE: Reference = Reference { cluster: ClusterId::new(1), side: 2 };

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
        let key = key.to_owned().into();
        let value = value.to_owned().into();
        Command::Put(PutRequest { key, value, ..PutRequest::default() })
    }

    fn delete(key: &'static str) -> Command {
        let key = Bytes::from_static(key.as_bytes());
        Command::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
    }

    /// Both states begin with `a` and `b`. Then an old image of one serves alone.
    #[tokio::test]
    async fn writes_after_the_last_common_one_are_counted_and_named() {
        let old = tempfile::tempdir().unwrap();
        let new = tempfile::tempdir().unwrap();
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
            assert_eq!(not_compared(&env, old.path(), REFERENCE).unwrap().len(), 1);
            let found = compare(&env, &quarantine_dir, &cluster).await.unwrap();
            let keys: Vec<_> = found.lines.iter().map(|(at, key)| (at.get(), &**key)).collect();
            assert_eq!((found.writes, &keys[..]), (3, &[(4, "alone"), (5, "a"), (6, "b")][..]));
            cluster.close().await.unwrap();
        }
        let env = host::env();
        let lines = vec![(Revision::new(4), "alone".to_owned())];
        let found = OnlyHere { writes: 1, lines, log_error: None };
        let path = report(&env, &quarantine_dir, REFERENCE, &found).await.unwrap();
        assert!(std::fs::read_to_string(path).unwrap().ends_with("\n4 alone\n"));
        assert!(not_compared(&env, old.path(), REFERENCE).unwrap().is_empty(), "once");
        let restored = Reference { side: 3, ..REFERENCE };
        assert_eq!(not_compared(&env, old.path(), restored).unwrap().len(), 1);
    }

    #[tokio::test]
    async fn only_a_complete_comparison_with_the_present_data_shows_that_no_write_is_missing() {
        let env = host::env();
        let dir = tempfile::tempdir().unwrap();
        let is_clear = |reference| has_no_own_writes(&env, dir.path(), reference);
        std::fs::write(dir.path().join(REPORT), format!("0{HEADING}\n")).unwrap();
        assert!(!is_clear(REFERENCE));
        let damaged = OnlyHere { log_error: Some("bad frame".to_owned()), ..OnlyHere::default() };
        report(&env, dir.path(), REFERENCE, &damaged).await.unwrap();
        assert!(!is_clear(REFERENCE));
        report(&env, dir.path(), REFERENCE, &OnlyHere::default()).await.unwrap();
        assert!(is_clear(REFERENCE) && !is_clear(Reference { side: 3, ..REFERENCE }));
    }
}
