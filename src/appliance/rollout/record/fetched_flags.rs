//! Remembers which critical flags a worker's K3s has fetched from the servers.
//!
//! K3s' agent fetches them once when it starts, and stores them nowhere. So the worker's daemon
//! notes the servers' flags when it first sees a run of K3s ready.

use serde::{Deserialize, Serialize};

use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::service::runs;
use k3s_server_k3s::shared_settings::shared_values::SettingDigests;
use k3s_server_settings::critical_flags::Flag;

/// The file in the daemon's runtime directory, which outlasts a restart of the daemon.
const FILE: &str = "fetched-flags";

#[derive(Serialize, Deserialize)]
struct FetchedFlags {
    /// The id of the run of K3s.
    run: String,
    flags: SettingDigests,
}

/// Returns whether a flag can change, and K3s' agent takes it from a server, in
/// `pkg/agent/config/config.go`. The match has no wildcard, so that a new flag needs a decision.
const fn is_fetched(flag: Flag) -> bool {
    match flag {
        Flag::DisableCloudController
        | Flag::DisableKubeProxy
        | Flag::DisableNetworkPolicy
        | Flag::EgressSelectorMode
        | Flag::EmbeddedRegistry
        | Flag::FlannelBackend
        | Flag::FlannelExternalIp
        | Flag::FlannelIpv6Masq
        | Flag::ServiceNodePortRange
        | Flag::SupervisorMetrics
        | Flag::SystemDefaultRegistry => true,
        // The agent fetches the first four too, but they never change.
        Flag::ClusterCidr
        | Flag::ServiceCidr
        | Flag::ClusterDns
        | Flag::ClusterDomain
        | Flag::Disable
        | Flag::DisableHelmController
        | Flag::SecretsEncryption
        | Flag::SecretsEncryptionProvider
        | Flag::ServicelbNamespace
        | Flag::CriticalExtraConfig => false,
    }
}

/// Returns the names of the changeable flags that a worker fetches.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    Flag::ALL.into_iter().filter(|flag| is_fetched(*flag)).map(Flag::name)
}

/// Returns those of a server's settings that a worker fetches.
pub(crate) fn among(settings: &SettingDigests) -> SettingDigests {
    let mut flags = settings.clone();
    flags.retain(|name, _| names().any(|fetched| fetched == name));
    flags
}

fn current_run() -> Option<String> {
    runs::current(&run_dir::of_handover()?).ok().filter(|run| !run.is_empty())
}

/// Returns the flags that the running K3s has fetched, if they are known.
pub(crate) fn read() -> Option<SettingDigests> {
    let noted: FetchedFlags = small_file::read_json(&run_dir::own()?.join(FILE))?;
    if noted.run == current_run()? { Some(noted.flags) } else { None }
}

/// Notes the servers' flags for the running K3s, unless that was done before.
pub(crate) fn note(flags: &SettingDigests) {
    let Some(directory) = run_dir::own() else { return };
    let Some(run) = current_run() else { return };
    if read().is_some() || run_dir::of_handover().is_some_and(|it| runs::is_starting(&it)) {
        return;
    }

    let noted = FetchedFlags { run, flags: flags.clone() };
    if let Err(error) = small_file::publish_json(&directory.join(FILE), Some(&noted), 0o600) {
        tracing::debug!(%error, "cannot write the file `{FILE}`");
    }
}
