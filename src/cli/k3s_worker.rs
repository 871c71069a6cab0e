//! The handover on a worker whose server has a `.local` name: the same one, with its address.

use std::io::{self, Write};
use std::path::Path;

use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_platform::k3s::worker::{self, mdns};
use k3s_server_platform::k3s::{Places, units};
use k3s_server_settings::config::Config;

use super::Failure;

/// Calls `hand_over` with the URL that takes the place of `server`, if one does. With `start`, a
/// K3s that has another URL is stopped before, and the handover starts it again.
pub(super) fn prepare(
    config: &Config,
    start: bool,
    out: &mut dyn Write,
    hand_over: impl FnOnce(Option<String>, &mut dyn Write) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if !worker::is_worker(config) {
        return hand_over(None, out);
    }
    let failed = |error: io::Error| Failure::failed(format!("the server's address: {error}"));
    let found = block_on(mdns::look_up(config))?;
    if let Some(found) = &found {
        writeln!(out, "{found}")?;
        if start && mdns::has_moved(found, &Places::default()) {
            units::stop(units::WORKER, Path::new(units::HANDOVER_DIRECTORY)).map_err(failed)?;
        }
    }
    block_on(mdns::remember(&host::env(), config, found.as_ref()))?.map_err(failed)?;
    hand_over(found.as_ref().map(mdns::ResolvedServer::url), out)?;
    found.filter(|_| start).map_or(Ok(()), |found| mdns::confirm(&found).map_err(failed))
}
