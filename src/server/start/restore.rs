//! Verifies a backup.

use crate::server::error::RunError;

pub(crate) async fn verify(
    config: &k3s_server_settings::config::Config,
    env: &k3s_server_base::env::Env,
    named: &std::path::Path,
) -> Result<String, RunError> {
    Ok(k3s_server_appliance::restore::verify(config, env, named).await?)
}
