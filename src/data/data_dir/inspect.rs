//! Reads a node's log without modifying it, for `wal verify`, `wal dump` and `check`.
//!
//! The log holds requests but not their results. To show the revision of each write, the dump
//! replays them into a temporary store: from the beginning if the log still has it, and otherwise
//! from a copy of the node's last checkpoint. For entries before that checkpoint, the state
//! remembers the revisions of the last quarter of a million (`mvcc::marks`); older entries are
//! shown without a revision.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use thiserror::Error;

use k3s_server_base::env::{Env, host};
use k3s_server_base::layout::{STATE, log_dir};
use k3s_server_base::limits;
use k3s_server_base::types::{LogId, Revision};
use k3s_server_cluster::join::stored_data;
use k3s_server_raft::storage::stored::{EntryContent, content};
use k3s_server_settings::critical_flags::StoredData;
use k3s_server_store::apply;
use k3s_server_store::command::Encoded;
use k3s_server_store::mvcc::{self, DrainOn, Store, StoreError};
use k3s_server_store::wal::{WalOpenError, inspect};

/// An error while inspecting a log.
#[derive(Debug, Error)]
pub enum ToolError {
    /// The log cannot be read, or is damaged.
    #[error(transparent)]
    Log(#[from] WalOpenError),
    /// The log is damaged. `wal verify` has already printed where.
    #[error("the log is damaged")]
    Damaged,
    /// The directory contains no log.
    #[error("{}: found no log, expected the directory of a node (`db-dir`)", .0.display())]
    None(PathBuf),
    /// An entry cannot be decoded by this release.
    #[error("entry {id}: {what}")]
    Entry {
        id: LogId,
        /// The description of the problem.
        what: String,
    },
    /// The temporary store failed.
    #[error("cannot replay the log: {0}")]
    Store(#[from] StoreError),
    /// Writing the output or a temporary file failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns the log directory inside a data directory, or `directory` itself if it has none.
fn log_of(directory: &Path) -> PathBuf {
    let inside = log_dir(directory);
    if inside.is_dir() { inside } else { directory.to_owned() }
}

/// Returns the log directory like [`log_of`], but fails if it holds no log, so that a missing log
/// is not reported as a healthy one.
fn existing_log(directory: &Path) -> Result<PathBuf, ToolError> {
    let log = log_of(directory);
    if !inspect::is_there(&*host::env().disk, &log)? {
        return Err(ToolError::None(directory.to_owned()));
    }
    Ok(log)
}

/// Verifies every frame, and prints a summary or the first damage found.
pub fn verify(directory: &Path, json: bool, out: &mut dyn Write) -> Result<(), ToolError> {
    let report = inspect::verify(&*host::env().disk, &existing_log(directory)?)?;
    if json {
        writeln!(out, "{}", verify_json(&report))?;
    } else {
        verify_text(&report, out)?;
    }
    if report.damage.is_some() { Err(ToolError::Damaged) } else { Ok(()) }
}

fn verify_json(report: &inspect::LogReport) -> serde_json::Value {
    let index = |id: Option<LogId>| id.map(|id| id.index.get());
    let segments: Vec<_> = report
        .segments
        .iter()
        .map(|segment| {
            json!({
                "number": segment.number.get(),
                "path": segment.path.display().to_string(),
                "bytes": segment.bytes,
            })
        })
        .collect();
    json!({
        "segments": segments,
        "spare_slots": report.spare_slots,
        "frames": report.frames,
        "cluster": report.identity.map(|identity| identity.cluster.to_string()),
        "node": report.identity.map(|identity| identity.node.to_string()),
        "first": report.first.map(k3s_server_base::types::LogIndex::get),
        "last": index(report.state.last),
        "committed": index(report.state.committed),
        "purged": index(report.state.purged),
        "clean": report.clean,
        "torn_tail": report.cut.as_ref().map(|cut| json!({
            "path": cut.path.display().to_string(),
            "segment": cut.segment.get(),
            "offset": cut.offset,
            "found": cut.defect.to_string(),
        })),
        "damage": report.damage.as_ref().map(ToString::to_string),
    })
}

fn verify_text(report: &inspect::LogReport, out: &mut dyn Write) -> io::Result<()> {
    if let Some(damage) = &report.damage {
        return writeln!(out, "DAMAGED: {damage}");
    }
    let show = |id: Option<LogId>| id.map_or_else(|| "none".to_owned(), |id| id.to_string());
    for segment in &report.segments {
        let number = segment.number;
        let path = segment.path.display();
        writeln!(out, "segment {number}: {path}, {} bytes", segment.bytes)?;
    }
    writeln!(out, "spare slots: {}", report.spare_slots)?;
    writeln!(out, "frames: {}, all good", report.frames)?;
    writeln!(out, "last entry: {}", show(report.state.last))?;
    writeln!(out, "committed: {}", show(report.state.committed))?;
    writeln!(out, "purged: {}", show(report.state.purged))?;
    match &report.cut {
        Some(cut) => writeln!(
            out,
            "torn tail: {} at {}, {}; it holds no acknowledged write, and the next start \
             truncates it",
            cut.path.display(),
            cut.offset,
            cut.defect
        ),
        None if report.clean => writeln!(out, "closed cleanly"),
        None => writeln!(out, "not closed: the node is running, or it crashed"),
    }
}

/// Prints every committed write in order.
pub fn dump(directory: &Path, json: bool, out: &mut dyn Write) -> Result<(), ToolError> {
    let env = host::env();
    let entries = inspect::entries(&*env.disk, &existing_log(directory)?)?;
    let committed = entries.state().committed;
    let from_start = entries.state().purged.is_none();
    let mut replay = Replay::prepare(&env, directory, from_start)?;
    let mut voters = replay.voters.clone();
    for entry in entries {
        let entry = entry?;
        let content =
            content(&entry.payload).map_err(|what| ToolError::Entry { id: entry.id, what })?;
        if let EntryContent::Voters(ids) = &content {
            voters.clone_from(ids);
        }
        // A single voter commits every entry that it has. With peers, only the log's commit mark is
        // certain.
        let alone = voters.len() == 1;
        if !alone && committed.is_none_or(|committed| committed.index < entry.id.index) {
            break;
        }
        if let EntryContent::Command(encoded) = &content {
            let revision = replay.apply(entry.id, encoded)?;
            print(entry.id, encoded, revision, json, out)?;
        }
    }
    Ok(())
}

/// Returns the encoded critical flags of a stopped node, if it has any (see
/// `critical_flags::ClusterFlags::decode`). Works on a copy of the state.
pub fn recorded_flags(directory: &Path) -> Result<Option<bytes::Bytes>, ToolError> {
    Ok(apply::flags(&replay_committed(directory)?.store.read()?)?)
}

/// Returns what clients have stored on a stopped node. Works on a copy of the state.
pub fn stored_data(directory: &Path) -> Result<StoredData, ToolError> {
    Ok(stored_data::in_store(&replay_committed(directory)?.store.read()?)?)
}

fn replay_committed(directory: &Path) -> Result<Replay, ToolError> {
    let env = host::env();
    let mut replay = Replay::prepare(&env, directory, false)?;
    let entries = inspect::entries(&*env.disk, &log_of(directory))?;
    let committed = entries.state().committed;
    let alone = replay.voters.len() == 1;
    for entry in entries {
        let entry = entry?;
        if !alone && committed.is_none_or(|committed| committed.index < entry.id.index) {
            break;
        }
        let content =
            content(&entry.payload).map_err(|what| ToolError::Entry { id: entry.id, what })?;
        if let EntryContent::Command(encoded) = &content {
            replay.apply(entry.id, encoded)?;
        }
    }
    Ok(replay)
}

fn print(
    id: LogId,
    encoded: &Encoded,
    revision: Option<Revision>,
    json: bool,
    out: &mut dyn Write,
) -> Result<(), ToolError> {
    let kind =
        encoded.decode().map_err(|error| ToolError::Entry { id, what: error.to_string() })?.kind();
    if json {
        let line = json!({
            "term": id.term.get(),
            "index": id.index.get(),
            "revision": revision.map(Revision::get),
            "kind": kind,
            "request": STANDARD.encode(encoded.message()),
        });
        writeln!(out, "{line}")?;
    } else {
        let revision = revision.map_or_else(|| "-".to_owned(), |revision| revision.to_string());
        let bytes = encoded.message().len();
        writeln!(out, "{} term {} revision {revision} {kind} {bytes} bytes", id.index, id.term)?;
    }
    Ok(())
}

/// A temporary store into which the log is replayed.
struct Replay {
    store: Store,
    /// The last entry that the store already contained when it was opened.
    base: Option<LogId>,
    /// The voters as of `base`.
    voters: BTreeSet<k3s_server_base::types::NodeId>,
    dir: PathBuf,
}

impl Drop for Replay {
    fn drop(&mut self) {
        // Ignore errors: the system's temporary directory is cleaned at the next boot.
        drop(fs::remove_dir_all(&self.dir));
    }
}

impl Replay {
    fn prepare(env: &Env, directory: &Path, from_start: bool) -> Result<Self, ToolError> {
        let name = format!("k3s-server-dump-{:016x}", env.entropy.next_u64());
        let dir = std::env::temp_dir().join(name);
        env.disk.create_dir_all(&dir)?;
        if !from_start {
            let state = directory.join(STATE);
            if state.exists() {
                fs::copy(&state, dir.join(STATE))?;
            }
        }
        let options =
            mvcc::StoreOptions { cache_bytes: limits::STATE_CACHE_BYTES, drain: DrainOn::Thread };
        let store = Store::open(env, &dir.join(STATE), &options)?;
        let view = store.read()?;
        let base = view.applied();
        let voters = k3s_server_raft::storage::stored::voters(&view)
            .map_err(|what| ToolError::Entry { id: base.unwrap_or_default(), what })?;
        Ok(Self { store, base, voters, dir })
    }

    /// Applies an entry and returns the resulting revision. Returns `None` if the entry precedes
    /// the replay and its revision is no longer remembered.
    fn apply(&mut self, id: LogId, encoded: &Encoded) -> Result<Option<Revision>, ToolError> {
        if self.base.is_some_and(|base| id.index <= base.index) {
            return Ok(self.store.read()?.revision_after(id.index)?);
        }
        let command =
            encoded.decode().map_err(|error| ToolError::Entry { id, what: error.to_string() })?;
        let applied = self.store.write(|txn| apply::apply(txn, id, &command))?;
        Ok(Some(applied.outcome.revision))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::proto::etcdserverpb as pb;
    use k3s_server_base::testkit::wait;
    use k3s_server_base::types::{LogIndex, NodeId, Term};
    use k3s_server_store::command::Command;
    use k3s_server_store::wal::{self, LogRecord, Urgency, Wal};

    fn id(index: u64) -> LogId {
        LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    /// Returns a put, except that every third command deletes a missing key and so creates no
    /// revision.
    fn command(index: u64) -> Command {
        let key = format!("key{index}").into();
        if index.is_multiple_of(3) {
            Command::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        } else {
            Command::Put(pb::PutRequest { key, ..Default::default() })
        }
    }

    async fn write_log(dir: &Path, purged: u64, last: u64) {
        let options = wal::WalOptions { segment_bytes: 1 << 20, ..wal::WalOptions::default() };
        let owner = wal::LogIdentity::default();
        let (wal, _, writer) = Wal::open(&host::env(), dir, owner, options).await.unwrap();
        writer.spawn_thread().unwrap();
        let entry = |index| LogRecord::Entry {
            id: id(index),
            payload: command(index).encode().bytes().clone(),
        };
        wal.append((1..=last).map(entry).collect(), Urgency::Urgent, |_| ()).unwrap();
        let records = vec![LogRecord::Committed(id(last)), LogRecord::Purge(id(purged))];
        wal.append(records, Urgency::Urgent, |_| ()).unwrap();
        wal.close().await.unwrap();
    }

    /// Applies entries in batches of odd sizes, with a restart in the middle; returns the revision
    /// after each.
    async fn write_state(path: &Path, last: u64) -> Vec<i64> {
        let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let mut revisions = Vec::new();
        let mut next = 1;
        while next <= last {
            let store = Store::open(&host::env(), path, &options).unwrap();
            for size in [1, 7, 70] {
                store
                    .write(|txn| {
                        for index in next..=last.min(next + size - 1) {
                            let applied = apply::apply(txn, id(index), &command(index))?;
                            revisions.push(applied.outcome.revision.get());
                        }
                        Ok(())
                    })
                    .unwrap();
                next += size;
            }
            store.close().await.unwrap();
        }
        revisions
    }

    #[test]
    fn missing_log_is_an_error_rather_than_a_healthy_log() {
        let dir = tempfile::tempdir().unwrap();
        for directory in [dir.path().to_owned(), dir.path().join("nowhere")] {
            for show in [verify, dump] {
                let mut out = Vec::new();
                let error = show(&directory, false, &mut out).unwrap_err();
                assert!(error.to_string().contains("found no log"), "{error}");
                assert!(out.is_empty());
            }
        }
        wait(write_log(&log_dir(dir.path()), 0, 3));
        verify(dir.path(), false, &mut Vec::new()).unwrap();
    }

    /// Regression test: once the log had been purged, entries before the state's last checkpoint
    /// were dumped with a null revision.
    #[test]
    fn dump_shows_every_revision_even_after_the_log_was_purged() {
        let dir = tempfile::tempdir().unwrap();
        let purged = 10;
        let applied = 300;
        let last = 320;
        let mut revisions = wait(write_state(&dir.path().join(STATE), applied));
        wait(write_log(&log_dir(dir.path()), purged, last));
        for index in applied + 1..=last {
            let made = i64::from(!index.is_multiple_of(3));
            revisions.push(revisions.last().unwrap() + made);
        }

        let mut out = Vec::new();
        dump(dir.path(), true, &mut out).unwrap();

        let lines: Vec<serde_json::Value> = String::from_utf8(out)
            .unwrap()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines.len() as u64, last - purged);
        for line in lines {
            let index = usize::try_from(line["index"].as_u64().unwrap()).unwrap();
            assert_eq!(line["revision"].as_i64(), Some(revisions[index - 1]), "{line}");
        }
    }
}
