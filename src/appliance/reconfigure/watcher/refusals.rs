//! Keeps the reported refusals of servers current.

use super::ConfigWatcher;
use crate::boards::config_report::RefusedServers;
use k3s_server_base::types::unix_seconds;
use k3s_server_settings::critical_flags::{ClusterFlags, Flag};

const RETRY_FIX: &str = "the cluster's critical flags have changed since, so run \
    `systemctl restart k3s-server` on that board, or switch it off and on";

impl ConfigWatcher {
    pub(super) fn forget_refusals(&self) {
        let Some(RefusedServers(mut refused)) = self.boards.own() else { return };
        let servers = self.boards.all();
        let view = self.rollouts.view();
        let now = unix_seconds(self.node.env().clock.wall()).cast_signed();

        refused.retain(|name, refusal| {
            let is_worker_now =
                view.board(name).is_some_and(|board| board.is_worker && board.state.is_some());
            refusal.is_current(&servers, now) && !is_worker_now
        });
        self.boards.publish(&RefusedServers(refused));
    }

    /// Replaces the fix of a refusal that is older than a change of the flags. It may name a value
    /// that the cluster no longer has.
    pub(super) fn correct_refusals(&self, flags: &ClusterFlags) {
        let Some(RefusedServers(mut refused)) = self.boards.own() else { return };
        let changes = Flag::ALL.into_iter().filter_map(|flag| flags.recorded(flag));
        let Some(changed_at) = changes.map(|it| unix_seconds(it.since).cast_signed()).max() else {
            return;
        };
        let now = unix_seconds(self.node.env().clock.wall()).cast_signed();

        for refusal in refused.values_mut() {
            if refusal.at < changed_at && changed_at <= now {
                refusal.fix = RETRY_FIX.to_owned();
            }
        }
        self.boards.publish(&RefusedServers(refused));
    }
}
