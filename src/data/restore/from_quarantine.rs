//! Makes a backup file of data that was set aside, which stays as it is.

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

/// Returns the file, which is in `scratch`.
pub(super) async fn export(env: &Env, aside: &Path, scratch: &Path) -> Result<PathBuf, String> {
    let (state, copy, made) =
        (aside.join(STATE), scratch.join("aside.redb"), scratch.join("aside.db"));
    if !state.exists() {
        return Err(format!("found no {STATE} in it, and so no keys to restore"));
    }
    fs::copy(&state, &copy).map_err(text)?;
    let options = StoreOptions { cache_bytes: 4 << 20, drain: DrainOn::Thread };
    let store = Store::open(env, &copy, &options).map_err(text)?;
    let written = async {
        replay(env, &store, &log_dir(aside)).await?;
        write(env, aside, &store, &made)
    };
    let written = written.await;
    let _closed = (store.close().await, fs::remove_file(&copy));
    written.map(|()| made)
}

/// The state is that of the last checkpoint; the last minutes are in the log only. As in a reset,
/// entries count that were not known to be committed: they may have been acknowledged.
async fn replay(env: &Env, store: &Store, log: &Path) -> Result<(), String> {
    if !wal::inspect::is_there(&*env.disk, log).map_err(text)? {
        return Ok(());
    }
    let damaged = |why: String| {
        format!(
            "its log cannot be read ({why}); with {} moved away, it is restored without its last minutes",
            log.display()
        )
    };
    let applied = store.read().map_err(text)?.applied();
    let mut next = applied.map_or(LogIndex::new(0), |applied| applied.index.next());
    for entry in wal::inspect::entries(&*env.disk, log).map_err(text).map_err(damaged)? {
        let entry = entry.map_err(text).map_err(damaged)?;
        if next < entry.id.index {
            return Err(damaged(format!("it lacks entry {next}")));
        } else if entry.id.index < next {
            continue;
        }
        next = next.next();
        if let Some(command) = stored::command(&entry.payload).map_err(damaged)? {
            store.eased().await.map_err(text)?;
            store.write(|txn| apply::apply(txn, entry.id, &command).map(drop)).map_err(text)?;
        }
    }
    Ok(())
}

fn write(env: &Env, aside: &Path, store: &Store, to: &Path) -> Result<(), String> {
    let view = store.read().map_err(text)?;
    let cluster = view.cluster_id().filter(|_| view.applied().is_some());
    let cluster = cluster.ok_or("found a state that no cluster has written to")?;
    let records = view.records("").map_err(text)?;
    let origin = BackupOrigin { cluster, authority: authority(env, aside, cluster), records };
    let members = start_check::members(&stored::membership(&view)?);
    let mut out = BufWriter::new(File::create(to).map_err(text)?);
    source::write_stopped(view, members, &origin, &mut out).map_err(text)?;
    out.flush().map_err(text)
}

/// Only what a former cluster has left has a CA and a token of its own.
fn authority(env: &Env, aside: &Path, cluster: ClusterId) -> Option<Vec<u8>> {
    let taken = take::take(aside).ok()?;
    let credentials = Credentials {
        cluster: cluster.get(),
        authority_pem: taken.authority.into(),
        authority_key_pem: taken.key.into(),
        ..Credentials::default()
    };
    let about = cluster.get().to_be_bytes();
    Some(sealed::seal(env, &taken.password, &about, &credentials.encode_to_vec()))
}
