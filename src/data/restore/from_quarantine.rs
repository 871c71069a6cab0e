//! Exports quarantined data as a backup file, without changing the quarantine directory.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};

use k3s_server_base::env::Env;
use k3s_server_base::layout::{STATE, log_dir};
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::{ClusterId, LogIndex};
use k3s_server_cluster::start_check;
use k3s_server_cluster::token::sealed;
use k3s_server_k3s::token::take;
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};
use k3s_server_store::{apply, wal};
use prost::Message as _;

use crate::backup::source;
use crate::etcd_file::origin::BackupOrigin;

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Exports the directory, and returns the path of the file in `scratch`.
pub(super) async fn export(
    env: &Env,
    quarantine_dir: &Path,
    scratch: &Path,
) -> Result<PathBuf, String> {
    let (state, copy, made) =
        (quarantine_dir.join(STATE), scratch.join("aside.redb"), scratch.join("aside.db"));
    if !state.exists() {
        return Err(format!("the directory has no {STATE}, so there are no keys to restore"));
    }
    fs::copy(&state, &copy).map_err(text)?;
    let options = StoreOptions { cache_bytes: 4 << 20, drain: DrainOn::Thread };
    let store = Store::open(env, &copy, &options).map_err(text)?;
    let written = async {
        replay(env, &store, &log_dir(quarantine_dir)).await?;
        write(env, quarantine_dir, &store, &made)
    };
    let written = written.await;
    let _closed = (store.close().await, fs::remove_file(&copy));
    written.map(|()| made)
}

/// Applies the log to the state, which is from the last checkpoint. As in a reset, entries that
/// were not known to be committed are included, because they may have been acknowledged.
async fn replay(env: &Env, store: &Store, log: &Path) -> Result<(), String> {
    if !wal::inspect::is_there(&*env.disk, log).map_err(text)? {
        return Ok(());
    }
    let damaged = |why: String| {
        format!(
            "cannot read the log ({why}); move {} away to restore the data without its last \
             minutes",
            log.display()
        )
    };
    let applied = store.read().map_err(text)?.applied();
    let mut next = applied.map_or(LogIndex::new(0), |applied| applied.index.next());
    for entry in wal::inspect::entries(&*env.disk, log).map_err(text).map_err(damaged)? {
        let entry = entry.map_err(text).map_err(damaged)?;
        if next < entry.id.index {
            return Err(damaged(format!("entry {next} is missing")));
        } else if entry.id.index < next {
            continue;
        }
        next = next.next();
        if let Some(command) = stored::command(&entry.payload).map_err(damaged)? {
            store.write_ready().await.map_err(text)?;
            store.write(|txn| apply::apply(txn, entry.id, &command).map(drop)).map_err(text)?;
        }
    }
    Ok(())
}

fn write(env: &Env, quarantine_dir: &Path, store: &Store, to: &Path) -> Result<(), String> {
    let view = store.read().map_err(text)?;
    let cluster = view.cluster_id().filter(|_| view.applied().is_some());
    let cluster = cluster.ok_or("the state is empty")?;
    let records = view.records("").map_err(text)?;
    let origin =
        BackupOrigin { cluster, authority: authority(env, quarantine_dir, cluster), records };
    let members = start_check::members(&stored::membership(&view)?);
    let mut out = BufWriter::new(File::create(to).map_err(text)?);
    source::write_stopped(view, members, &origin, &mut out).map_err(text)?;
    out.flush().map_err(text)
}

/// Returns the sealed CA of the directory. Only `former-…` directories have their own CA and token.
fn authority(env: &Env, quarantine_dir: &Path, cluster: ClusterId) -> Option<Vec<u8>> {
    let taken = take::take(quarantine_dir).ok()?;
    let credentials = Credentials {
        cluster: cluster.get(),
        authority_pem: taken.authority.into(),
        authority_key_pem: taken.key.into(),
        ..Credentials::default()
    };
    let about = cluster.get().to_be_bytes();
    Some(sealed::seal(env, &taken.password, &about, &credentials.encode_to_vec()))
}
