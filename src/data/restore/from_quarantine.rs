//! Exports quarantined data as a backup file, without changing the quarantine directory.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};

use k3s_server_base::env::Env;
use k3s_server_base::layout::log_dir;
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::ClusterId;
use k3s_server_cluster::start_check;
use k3s_server_cluster::token::sealed;
use k3s_server_k3s::credentials;
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::ReadTxn;
use prost::Message as _;

use crate::backup::source;
use crate::etcd_file::origin::BackupOrigin;
use crate::recovery::replayed;

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Exports the directory, and returns the path of the file in `scratch`.
pub(super) async fn export(
    env: &Env,
    quarantine_dir: &Path,
    scratch: &Path,
) -> Result<PathBuf, String> {
    let made = scratch.join("aside.db");
    replayed::read(env, quarantine_dir, scratch, |data| match data.log_error {
        None => write(env, quarantine_dir, data.view, &made),
        Some(why) => Err(format!(
            "cannot read the log ({why}); move {} away to restore the data without its last \
             minutes",
            log_dir(quarantine_dir).display()
        )),
    })
    .await?;
    Ok(made)
}

fn write(env: &Env, quarantine_dir: &Path, view: ReadTxn, to: &Path) -> Result<(), String> {
    let cluster = if view.applied().is_some() { view.cluster_id() } else { None };
    let cluster = cluster.ok_or("the state is empty")?;
    let records = view.all_records().map_err(text)?;
    let origin =
        BackupOrigin { cluster, authority: authority(env, quarantine_dir, cluster), records };
    let members = start_check::members(&stored::membership(&view)?);
    let mut out = BufWriter::new(File::create(to).map_err(text)?);
    source::write_stopped(view, members, &origin, &mut out).map_err(text)?;
    out.flush().map_err(text)
}

/// Returns the sealed CA of the directory. Only `former-…` directories have their own CA and token.
fn authority(env: &Env, quarantine_dir: &Path, cluster: ClusterId) -> Option<Vec<u8>> {
    let taken = credentials::read(quarantine_dir).ok()?;
    let credentials = Credentials {
        cluster: cluster.get(),
        authority_pem: taken.authority.into(),
        authority_key_pem: taken.key.into(),
        ..Credentials::default()
    };
    let about = cluster.get().to_be_bytes();
    Some(sealed::seal(env, &taken.password, &about, &credentials.encode_to_vec()))
}
