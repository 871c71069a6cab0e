//! Refuses a copy of a member's card that was given another name, as if that made it a new server.
//!
//! The copy has the identity of its original. If it started first, the cluster would accept it as
//! that member, and would then refuse the original. A member may change its name or its board, but
//! not both in one start.

use std::path::Path;

use crate::server::error::RunError;
use k3s_server_base::env::Env;
use k3s_server_cluster::identity::hardware_id::HardwareId;
use k3s_server_cluster::start_check;
use k3s_server_data::data_dir::DataDir;
use k3s_server_raft::Member;
use k3s_server_raft::storage::stored;
use k3s_server_settings::config::{Config, StartMode};

/// Fails if this start has both another name and another board than the member on disk.
pub(super) fn refuse(
    config: &Config,
    env: &Env,
    dir: &DataDir,
    member: &Member,
) -> Result<(), RunError> {
    let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::StartupCheck)?;
    let members = start_check::members(&tail.membership);
    // `copied_card` handles the copy of a single server, and a reset leaves no other member.
    if members.len() <= 1 || matches!(config.start, StartMode::Reset { .. }) {
        return Ok(());
    }

    let recorded = members.iter().find(|it| it.id == member.id && it.name != member.name);
    let Some(recorded) = recorded else { return Ok(()) };

    let hardware = HardwareId::of(Path::new("/"), &dir.path);
    // Without serial numbers, the address stands for the board. A new router may change the host
    // name along with it, so only a configured name counts then.
    let is_other_board = hardware.is_other_board(env, &dir.path).unwrap_or_else(|| {
        config.settings().one("node-name").is_some()
            && member.peer_urls.iter().all(|url| !recorded.peer_urls.contains(url))
    });
    if !is_other_board {
        return Ok(());
    }
    Err(RunError::RenamedCopy { original: recorded.name.clone(), name: member.name.clone() })
}
