//! Rebuilds the small files that a server needs, after its card has lost them.
//!
//! | file | source at a start |
//! |---|---|
//! | `node.json` | the ids in the log or a certificate, and the last start on record |
//! | `contacts` | the membership in the log or the state |
//! | `token` | the last rotation on record, or the configuration |
//! | `ca.crt`, `ca.key` | a backup on this server, or another member through the join protocol |
//! | other files in `tls/` | the CA, which issues them again |
//!
//! [`identity`] rebuilds `node.json`, and [`credentials`] the others from what `sources` finds.
//! Both return a [`Repair`] without changing a file, so `check` predicts exactly what a start does.
//! A running server needs none of these sources: [`watch`] writes back what it has in memory.
//!
//! # Invariants
//!
//! - The log and the state stay in use. The node keeps its id, and passes the usual startup check,
//!   which refuses a removed node and an old image.
//! - No token, CA or id is generated in place of a damaged one.
//! - A file of a newer release, or one that this process may not read, is left alone.
//! - The damaged file is kept, and a condition reports it.

pub mod credentials;
pub mod identity;
mod repair;
mod sources;
pub mod watch;

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_settings::config::Config;

pub use repair::{RebuildError, Repair};

/// Returns the repairs that a start would make. Only `scratch` is written to.
pub async fn predict(
    config: &Config,
    env: &Env,
    scratch: &Path,
) -> Result<Vec<Repair>, RebuildError> {
    let dir = &config.db_dir;
    let mut repairs = Vec::from_iter(identity::plan(env, dir, scratch).await?);
    if let Ok(Some(own)) = identity::load_or_infer(env, dir)
        && !identity::is_being_replaced(env, dir)
    {
        repairs.extend(credentials::plan(config, env, own, scratch).await?);
    }
    Ok(repairs)
}
