//! The commands of `k3s-server-memory.service`.

use std::path::Path;

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_k3s::pod_memory::keeper;
use k3s_server_k3s::pod_memory::settings::ReserveSetting;
use k3s_server_settings::config;

pub(super) fn reserve(call: &CommandContext<'_>) -> Result<(), CommandFailure> {
    let _logs = logging::init(&LogOptions { debug: false, filter: None }).map_err(failed)?;
    // The configuration is not validated, because an error in another key must not end the reserve.
    let settings = || ReserveSetting::read(&config::written(&call.request()), &call.paths());
    let Err(error) = block_on(keeper::run(&host::env(), settings)).flatten();
    Err(failed(format!("cannot limit the memory of the pods: {error}")))
}

pub(super) fn release() -> Result<(), CommandFailure> {
    keeper::release(Path::new("/"))
        .map_err(|error| failed(format!("cannot lift the memory limit of the pods: {error}")))
}
