//! Reads the data of a stopped node, such as a quarantine directory, without changing it.
//!
//! The state file is from the last checkpoint. After a power cut, the writes of up to half an hour
//! are only in the log, so every reader of such data must replay it.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::layout::{STATE, log_dir};
use k3s_server_base::types::{LogId, LogIndex, Revision};
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::{DrainOn, ReadTxn, Store, StoreOptions};
use k3s_server_store::{apply, wal};

use super::copy_on_write;

/// A state to which its log has been applied.
pub(crate) struct Replayed {
    pub(crate) view: ReadTxn,
    /// The last entry of the log, or the last applied one if that is later.
    pub(crate) end: Option<LogId>,
    /// The revision of the state file alone.
    pub(crate) checkpoint: Revision,
    /// The reason why the log could not be read to its end. Later writes are then missing.
    pub(crate) log_error: Option<String>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Calls `read` with the data in `dir`. The changes of the replay go to an unnamed file in
/// `scratch`. This blocks the calling thread.
pub(crate) async fn read<T>(
    env: &Env,
    dir: &Path,
    scratch: &Path,
    read: impl FnOnce(Replayed) -> Result<T, String>,
) -> Result<T, String> {
    if !env.disk.exists(&dir.join(STATE)).map_err(text)? {
        return Err(format!("the directory has no {STATE}, so it has no keys"));
    }
    let options = StoreOptions { cache_bytes: 4 << 20, drain: DrainOn::Thread };
    let store = Store::open(&copy_on_write::env(env, scratch), &dir.join(STATE), &options);
    let store = store.map_err(text)?;
    let result = replay(env, &store, &log_dir(dir)).await.and_then(read);
    let _closed = store.close().await;
    result
}

/// Applies the log to the state. As in a reset, entries that were not known to be committed are
/// included, because they may have been acknowledged.
async fn replay(env: &Env, store: &Store, log: &Path) -> Result<Replayed, String> {
    let before = store.read().map(|view| (view.applied(), view.revision()));
    let (mut end, checkpoint) = before.map_err(text)?;
    let mut log_error = None;
    if wal::inspect::is_there(&*env.disk, log).map_err(text)? {
        let entries = wal::inspect::entries(&*env.disk, log);
        for entry in entries.map_err(|error| log_error = Some(text(error))).into_iter().flatten() {
            let next = end.map_or(LogIndex::new(0), |end| end.index.next());
            let decoded = match entry {
                Ok(entry) if entry.id.index < next => continue,
                Ok(entry) if next < entry.id.index => Err(format!("entry {next} is missing")),
                Ok(entry) => stored::command(&entry.payload).map(|command| (entry.id, command)),
                Err(error) => Err(text(error)),
            };
            let Ok((id, command)) = decoded.map_err(|why| log_error = Some(why)) else { break };
            if let Some(command) = command {
                store.write_ready().await.map_err(text)?;
                store.write(|txn| apply::apply(txn, id, &command).map(drop)).map_err(text)?;
            }
            end = Some(id);
        }
    }
    Ok(Replayed { view: store.read().map_err(text)?, end, checkpoint, log_error })
}
