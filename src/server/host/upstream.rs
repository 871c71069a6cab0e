//! Finds out whether K3s' embedded etcd holds a port, or another program.
//!
//! Beside that etcd there is nothing to start, and trying again every few seconds only fills the
//! journal: the operator has to decide which of the two is the datastore.

use crate::server::error::RunError;
use k3s_server_base::env::threads::blocking;
use k3s_server_cluster::listen::ListenError;
use k3s_server_host::systemctl::UnitState;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::detect::Installation;
use k3s_server_k3s::existing_config::effective::Effective;

/// The better error, if K3s is behind this one: then starting again is of no use.
pub(crate) fn explain(error: ListenError) -> RunError {
    match blocking(conflict) {
        Some(unit) => RunError::Upstream { unit, source: error },
        None => error.into(),
    }
}

/// How to name K3s' unit, if it may be the holder of one of our ports. The package's own unit
/// starts no K3s without our datastore.
fn conflict() -> Option<String> {
    let name = Installation::of_host(false).filter(|found| found.is_foreign)?.unit;
    let unit = UnitState::of(&name).filter(UnitState::is_running)?;
    Effective::read(&K3sPaths::default()).names_datastore().is_none().then(|| match unit.pid {
        0 => format!("{name} ({})", unit.active),
        pid => format!("{name} ({}, pid {pid})", unit.active),
    })
}
