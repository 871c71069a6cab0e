//! `k3s before-start`: checks K3s' certificates, passwords and version, invalidates its
//! outdated files, and waits for the first K3s of a new cluster. It runs in K3s' own unit, and
//! repeats the handover if that has read older inputs.
//!
//! The handover cannot do this: it has no network access, and cannot replace the binary.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::install::progress;
use super::{certificates, prepare};
use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::server::is_configured;
use k3s_server_appliance::boards::{self, ReportedBoard};
use k3s_server_appliance::conditions::VxlanMismatch;
use k3s_server_appliance::upgrade::cluster_version;
use k3s_server_base::env::host;
use k3s_server_base::run_dir;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::systemctl::{self, HANDOVER};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::previous_settings;
use k3s_server_k3s::generated_config::kubelet_defaults;
use k3s_server_k3s::generated_config::vxlan::VxlanVariables;
use k3s_server_k3s::handover::{first_start, inputs, own_authority};
use k3s_server_k3s::pki::password_file;
use k3s_server_k3s::repair::flannel_subnet;
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::worker::{self, first_report};
use k3s_server_settings::config::{self, Config};

/// The number of repeated handovers after which K3s starts although its inputs keep changing.
const REPETITIONS_MAX: u32 = 5;

/// The longest time by which the request for the servers' reports delays the first start of K3s.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(15);
const REPORTS_INTERVAL: Duration = Duration::from_millis(250);

/// Fails only for a K3s whose release or pod network does not suit this cluster. A K3s that
/// k3s-server does not configure is left alone.
pub(super) fn run(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let mut repetitions = 0;

    while let Some(config) = load_if_handed_over(call) {
        // The comparison comes second, because this may wait for minutes.
        prepare_start(&config, call)?;
        let Some(reason) = outdated_reason(&config, call)? else { break };

        writeln!(call.out, "repeating the handover, because {reason}")?;
        repetitions += 1;
        // The previous files are better than no K3s. A rollout step notices the missing settings.
        if units::hand_over().is_err() || repetitions == REPETITIONS_MAX {
            writeln!(
                call.out,
                "K3s may start with outdated files; see `journalctl -u {HANDOVER}`"
            )?;
            break;
        }
    }
    Ok(())
}

/// Returns the configuration, if it is valid and k3s-server configures K3s.
fn load_if_handed_over(call: &CommandContext<'_>) -> Option<Config> {
    if !is_configured(&call.world.paths) || !call.paths().is_handed_over() {
        return None;
    }

    // In K3s' unit, this variable names K3s' file.
    let mut sources = call.request();
    sources.environment.remove("K3S_CONFIG_FILE");
    Some(config::load_to_run(&sources).ok()?.config)
}

fn outdated_reason(config: &Config, call: &CommandContext<'_>) -> io::Result<Option<String>> {
    if !systemctl::is_booted() {
        return Ok(None);
    }
    let cluster = prepare::cluster_inputs(config)?;
    Ok(inputs::outdated_reason(Path::new(run_dir::HANDOVER), &call.paths(), cluster.as_ref()))
}

fn prepare_start(config: &Config, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let paths = call.paths();
    let effective = EffectiveConfig::of(config, &paths);
    let config = effective.with_data_dir(config);

    let env = host::env();
    let report = &mut progress(call.out);
    cluster_version::align(&env, &config, &paths, report)
        .map_err(|refusal| failed(refusal).fix(refusal.fix()))?;

    if worker::is_worker(&config) && first_report::wait(&config, &*env.clock) {
        report(
            "no server has reported its CA, so K3s starts with the token's password alone".into(),
        );
    }

    certificates::repair(&env, &config, report);
    match block_on(password_file::backdate_if_changed(&config))? {
        Ok(true) => report("backdated cred/passwd, so that K3s accepts a new agent-token".into()),
        Ok(false) => {}
        Err(error) => report(format!("cannot backdate K3s' cred/passwd: {error}")),
    }
    if let Err(error) =
        flannel_subnet::invalidate(Path::new(flannel_subnet::FILE), &config.data_dir)
    {
        report(format!("cannot invalidate {}: {error}", flannel_subnet::FILE));
    }
    match previous_settings::rename_outdated(&config, &effective) {
        Ok(renamed) => {
            for path in renamed {
                report(format!("renamed a file of a previous setting to {}", path.display()));
            }
        }
        Err(error) => report(format!("cannot rename K3s' files of a previous setting: {error}")),
    }
    match block_on(kubelet_defaults::write(&env, &config.data_dir))? {
        Ok(true) => report("lowered the kubelet's default for eviction-minimum-reclaim".into()),
        Ok(false) => {}
        Err(error) => report(format!("cannot write the kubelet's defaults: {error}")),
    }

    let node = program::own_node(&config, &effective);
    block_on(first_start::wait_for_turn(&config, &node, report))?;
    check_vxlan(&config, &effective)
}

/// Refuses the first start of a server whose VXLAN differs from the running servers', as K3s does
/// with its own etcd. A later difference, or one that is unknown now, becomes a condition.
fn check_vxlan(config: &Config, effective: &EffectiveConfig) -> Result<(), CommandFailure> {
    if worker::is_worker(config) || own_authority::has_run(&config.data_dir) {
        return Ok(());
    }

    let fetch = async { tokio::time::timeout(REPORTS_TIMEOUT, reports_of_others(config)).await };
    let Ok(Some(others)) = block_on(fetch)? else { return Ok(()) };

    let Some(mismatch) = VxlanMismatch::find(&VxlanVariables::of(effective), &others) else {
        return Ok(());
    };
    let why = format!("K3s is not started, because a critical setting differs: {mismatch}");
    Err(failed(why).fix(mismatch.fix()))
}

/// Returns the reports of the other servers once one of them has arrived, or `None` if the
/// datastore does not respond.
async fn reports_of_others(config: &Config) -> Option<Vec<ReportedBoard>> {
    let connection = ClientTarget::of(config);
    loop {
        let mut others = boards::fetch_reports(&connection).await.ok()?;
        others.retain(|report| !report.is_own);
        if others.is_empty() || others.iter().any(|report| report.has_reported) {
            return Some(others);
        }
        tokio::time::sleep(REPORTS_INTERVAL).await;
    }
}
