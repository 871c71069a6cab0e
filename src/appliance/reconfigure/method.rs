//! Finds out whether a rollout can finish a change, or the operator has to.

use crate::boards::K3sState;
use crate::rollout::{BoardState, RolloutError, command};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::kubectl::Kubectl;
use k3s_server_k3s::{K3sPaths, program};

/// No where there is no systemd, no K3s, or a K3s with a configuration of its own. An error: a
/// rollout would be the way, and cannot begin now. To be asked before anything is changed.
pub async fn is_by_rollout(
    connection: &ClientTarget,
    places: &K3sPaths,
) -> Result<bool, RolloutError> {
    if Kubectl::on(connection, places).is_none() {
        let is_owners = program::is_installed() && !places.is_handed_over();
        let runs_k3s = |board: &BoardState| board.k3s != K3sState::Absent && !board.lacks_root;
        // A server of an older release knows no boards.
        let boards = command::view(connection).await.unwrap_or_default().boards;
        if is_owners || !boards.iter().filter_map(|board| board.state.as_ref()).any(runs_k3s) {
            return Ok(false);
        }
    }
    command::admits(connection).await.map(|()| true)
}
