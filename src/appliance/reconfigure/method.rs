//! Determines whether a rollout can apply a change, or the operator has to apply it by hand.

use crate::boards::K3sState;
use crate::rollout::{BoardState, RolloutError, command};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::program;

/// Returns whether a rollout can apply a configuration change. Call it before changing anything.
///
/// Returns `false` without systemd, without K3s, or if k3s-server does not manage K3s'
/// configuration. Returns an error if a rollout is needed but cannot start now.
pub async fn is_by_rollout(
    connection: &ClientTarget,
    paths: &K3sPaths,
) -> Result<bool, RolloutError> {
    if Kubectl::on(connection, paths).is_none() {
        let is_unmanaged = program::is_installed() && !paths.is_handed_over();
        let runs_k3s = |board: &BoardState| board.k3s != K3sState::Absent && !board.lacks_root;
        let boards = command::view(connection).await?.boards;
        if is_unmanaged || !boards.iter().filter_map(|board| board.state.as_ref()).any(runs_k3s) {
            return Ok(false);
        }
    }
    command::check_can_start(connection).await.map(|()| true)
}
