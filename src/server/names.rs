//! Determines the host names and addresses for this server's certificates.

use super::error::RunError;
use k3s_server_cluster::pki::Names;
use k3s_server_settings::config::Config;

/// Returns the configured names and addresses, plus loopback.
pub(super) fn names(config: &Config) -> Result<Names, RunError> {
    let mut names = Names::loopback();
    names.add(&config.node_name)?;
    for address in config.node_ips.iter().chain(&config.node_external_ips) {
        names.add_address(*address)?;
    }
    for name in &config.tls_sans {
        names.add(name)?;
    }
    Ok(names)
}
