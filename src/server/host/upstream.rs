//! Determines whether a port conflict is caused by K3s' embedded etcd.
//!
//! In that case the server cannot start, and retrying every few seconds would only fill the
//! journal. The operator has to choose one of the two datastores.

use crate::server::error::RunError;
use k3s_server_base::env::threads::blocking;
use k3s_server_cluster::listen::ListenError;
use k3s_server_host::systemctl::UnitState;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::service::detect::K3sInstallation;
use k3s_server_k3s::{BoardRole, K3sPaths};

/// Converts a listen error into [`RunError::Upstream`] if K3s is the likely cause, which stops
/// systemd from restarting the service.
pub(crate) fn explain(error: ListenError) -> RunError {
    match blocking(conflict) {
        Some(unit) => RunError::Upstream { unit, source: error },
        None => error.into(),
    }
}

/// Describes K3s' unit if it may be using one of our ports. The package's own K3s unit is excluded,
/// because it never starts without our datastore.
fn conflict() -> Option<String> {
    let name = K3sInstallation::of_host(BoardRole::Server).filter(|found| found.is_foreign)?.unit;
    let unit = UnitState::of(&name).filter(UnitState::is_running)?;
    EffectiveConfig::read(&K3sPaths::default()).names_datastore().is_none().then(|| {
        match unit.pid {
            0 => format!("{name} ({})", unit.active),
            pid => format!("{name} ({}, pid {pid})", unit.active),
        }
    })
}
