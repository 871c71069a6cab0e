//! Reads K3s' own settings once for all checks of one round. Finding K3s' unit means reading every
//! unit in `/etc/systemd/system`.

use std::sync::{Arc, OnceLock};

use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::{BoardRole, K3sPaths};

/// The settings for each role, which the first check that needs them reads. Clones share them.
#[derive(Clone, Default)]
pub(super) struct K3sSettings {
    server: Arc<OnceLock<EffectiveConfig>>,
    worker: Arc<OnceLock<EffectiveConfig>>,
}

impl K3sSettings {
    pub(super) fn of_role(&self, role: BoardRole) -> &EffectiveConfig {
        let settings = match role {
            BoardRole::Server => &self.server,
            BoardRole::Worker => &self.worker,
        };
        settings.get_or_init(|| EffectiveConfig::of_role(&K3sPaths::default(), role))
    }
}
