//! Gives a worker with `with-node-id` the name of its Node, so that boards with one host name are
//! different workers, as in K3s.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::node_sync::password;
use crate::service::program::NODE_ID;
use crate::storage::grant;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::run_dir;
use k3s_server_settings::config::Config;

/// The copy of the id that the daemon can read, in the handover's runtime directory.
const PUBLISHED_ID: &str = "node-id";

/// The marker in `db-dir` of a worker whose registered name includes the id.
const NAME_HAS_ID: &str = "name-has-id";

/// Publishes the id for the daemon. The worker registers before K3s first runs, so this creates the
/// id if necessary, in K3s' format. Needs root.
pub fn publish(env: &Env) -> io::Result<()> {
    let Some(directory) = run_dir::of_handover() else { return Ok(()) };
    let stored = small_file::read(&*env.disk, Path::new(NODE_ID))?.unwrap_or_default();
    let mut id = String::from_utf8_lossy(&stored).trim().to_owned();
    if id.is_empty() {
        id = format!("{:08x}", env.entropy.next_u64() >> 32);
        fs::create_dir_all(password::DIRECTORY)?;
        grant::replace(Path::new(NODE_ID), &format!("{id}\n"), None, 0o644)?;
    }
    fs::create_dir_all(&directory)?;
    // The unit's umask would hide the directory from the daemon's user.
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    small_file::publish(&directory.join(PUBLISHED_ID), id.as_bytes(), 0o644)
}

/// Returns the name under which this worker reports. A worker that has registered without its id
/// keeps that name, because the cluster would otherwise report it as missing.
pub async fn worker_name(env: &Env, config: &Config, is_registered: bool) -> io::Result<String> {
    let id = run_dir::of_handover().and_then(|dir| fs::read_to_string(dir.join(PUBLISHED_ID)).ok());
    let marker = config.db_dir.join(NAME_HAS_ID);
    let uses_id = config.boolean("with-node-id") && (marker.exists() || !is_registered);
    let Some(id) = id.filter(|_| uses_id) else { return Ok(config.node_name.clone()) };
    if !marker.exists() {
        env.disk.create_dir_all(&config.db_dir)?;
        small_file::replace(env, &marker, b"").await?;
    }
    Ok(format!("{}-{id}", config.node_name))
}
