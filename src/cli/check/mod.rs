//! The `check` command, which predicts whether a server with this configuration would start and be
//! admitted to its cluster.
//!
//! [`outcome`] makes the prediction, [`rights`] checks file permissions, and [`report`] prints the
//! result.

mod outcome;
mod report;
mod rights;

use std::sync::Arc;

use clap::Args;

pub(super) use self::outcome::refusal;
use self::outcome::{
    CheckOutcome, FlagComparison, FlagsFetchError, RecordSources, query_cluster_flags,
};
pub(super) use self::report::origin;
use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::{AFTER_HELP, ConfigFlags, OutputFormat, TextOrJson};
use crate::server;
use k3s_server_base::env::host;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::{self, flags};
use k3s_server_cluster::pki::CertificateOwner;
use k3s_server_data::data_dir;
use k3s_server_data::recovery::configured_server::closest_relation;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::{carry, conflicts, differences};
use k3s_server_k3s::handover::own_authority;
use k3s_server_k3s::install::companions;
use k3s_server_k3s::{K3sPaths, worker};
use k3s_server_settings::config::{
    self, Config, LoadedConfig, Problem, ProblemSeverity, ValueOrigin,
};

/// Validate the configuration and compare it with the cluster's
///
/// Accepts the same flags as `server`, but starts nothing and changes nothing. If the configuration
/// is valid, its critical flags (those that must be equal on all servers) are compared with the
/// cluster's.
///
/// The cluster's flags come from the first available source: the server running on this host, the
/// datastore on this disk, or the cluster named by `cluster-servers` or `server`. With --server on
/// the command line, that cluster is always used.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    #[command(flatten)]
    format: TextOrJson,
    /// Exit with 78 only if this board could not serve, judged by its own disk if need be (for the
    /// board's scripts)
    #[arg(long, hide = true)]
    would_start: bool,
}

pub(super) fn run(args: &CheckArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let (mut result, format, paths) =
        (config::load(&call.request()), args.format.output, call.paths());
    let carried = result.as_ref().ok().and_then(|loaded| carry::plan(loaded, &paths));
    if let Some(carried) = &carried {
        let mut loaded = carried.loaded.clone();
        let refusal = carried.refusal.as_ref().map(|why| Problem::error(ValueOrigin::Default, why));
        loaded.problems.extend(refusal.map(|it| it.fix("correct K3s' configuration")));
        result = Ok(loaded);
    }
    let is_worker = result.as_ref().is_ok_and(|loaded| worker::is_worker(&loaded.config));
    if let Some(loaded) = result.as_mut().ok().filter(|_| is_worker) {
        loaded.problems.extend(worker_problem(&loaded.config, &paths));
    }
    let effective = EffectiveConfig::of_role(&paths, is_worker);
    if let Ok(loaded) = &mut result {
        loaded.problems.extend(config::refused_labels(&effective.all, "so K3s will not start"));
        loaded.problems.extend(config::refused_taints(&effective.all));
        for path in own_authority::unusable(&loaded.config.data_dir) {
            let what = format!("the CA {} {}", path.display(), own_authority::UNUSABLE);
            let warning = Problem::warning(ValueOrigin::Default, what);
            loaded.problems.push(warning.fix(own_authority::UNUSABLE_FIX));
        }
    }
    let is_named = call.given.iter().any(|given| given.key.name == "server");
    let valid = result.as_ref().ok().filter(|loaded| !loaded.problems.has_errors());
    // A worker has no datastore, and its K3s gets the critical flags from a server.
    let check_outcome = valid.filter(|_| !is_worker).map(|loaded| {
        evaluate(&loaded.config, &effective, is_named, args.would_start)
            .with_edits(paths.is_handed_over() && !is_named)
    });
    report::check(&result, check_outcome.as_ref(), format, call.out)?;
    if let (Some(LoadedConfig { config, .. }), OutputFormat::Text) = (valid, format) {
        carried.iter().try_for_each(|carried| carried.show(call.out))?;
        let is_handed_over = paths.is_handed_over();
        let mut remarks = if is_worker {
            Vec::new()
        } else {
            differences::remarks(config, &effective, is_handed_over)
        };
        if is_handed_over && carried.is_none() {
            remarks.extend(conflicts::remark(config, &effective, &call.world.host));
        }
        remarks.iter().try_for_each(|remark| writeln!(call.out, "{remark}"))?;
    }
    if is_worker && valid.is_some() {
        return Ok(());
    }
    match check_outcome {
        // Scripts rely on this status to find a file that differs from the cluster.
        Some(it) if matches!(it.flags, FlagComparison::Edited { .. }) && !args.would_start => {
            Err(CommandFailure::configuration(""))
        }
        Some(check_outcome) if check_outcome.is_good() => Ok(()),
        Some(check_outcome) if !check_outcome.is_configuration() => Err(CommandFailure::failed("")),
        Some(_) | None => Err(CommandFailure::configuration("")),
    }
}

/// Returns the reason why a worker cannot start. A data directory that this user cannot read counts
/// as empty.
fn worker_problem(config: &Config, paths: &K3sPaths) -> Option<Problem> {
    let is_member = matches!(Identity::load(&host::env(), &config.db_dir), Ok(Some(_)));
    let mut problem = worker::obstacle(config, is_member)?;
    // Provisioning tools install a worker first, and write its token afterwards.
    let environment_file = companions::environment_file(paths, true);
    if !is_member && environment_file.exists() && !paths.is_handed_over() {
        problem.severity = ProblemSeverity::Warning;
        problem =
            problem.fix(format!("set K3S_URL and K3S_TOKEN in {}", environment_file.display()));
    }
    Some(problem)
}

/// Gathers the facts about this host and predicts the start. If `server_named` is set, the flags
/// are compared with the cluster of `server`, even if there is a datastore on disk.
fn evaluate(
    config: &Config,
    effective: &EffectiveConfig,
    server_named: bool,
    trusts_disk: bool,
) -> CheckOutcome {
    let identity = Identity::load(&host::env(), &config.db_dir);
    let on_disk = identity.as_ref().ok().copied().flatten();
    let disk = || match &identity {
        Err(error) => Err(FlagsFetchError::for_now(error)),
        Ok(_) => data_dir::recorded_flags(&config.db_dir).map_err(FlagsFetchError::for_now),
    };
    let cluster = || query_cluster_flags(config, Arc::new(join::NetworkDialer));
    let seen = flags::seen(&host::env(), &config.db_dir).ok().flatten().unwrap_or_default();
    let others = seen.client_urls;
    let neighbour = || {
        let identity = on_disk?;
        let own = CertificateOwner { cluster: identity.cluster, node: identity.node };
        Some(block_on(closest_relation(config, own, &join::NetworkDialer)).ok()??.1)
    };
    let removed = || {
        let target = ClientTarget::of(config);
        block_on(target.fetch_removal_reason(&others)).ok().flatten()
    };
    let corrects = |record: &[u8]| {
        let servers = [others.clone(), ClientTarget::of(config).endpoints].concat();
        block_on(server::predict_correction(config, record, &servers)).is_ok_and(|it| it.is_some())
    };
    let sources = RecordSources {
        on_disk,
        others: others.clone(),
        disk: &disk,
        cluster: &cluster,
        neighbour: &neighbour,
        removed: &removed,
        import_blocker: &|| differences::import_blocker(config, effective),
        corrects: &corrects,
        named: server_named,
        trusts_disk,
    };
    outcome::check(config, &sources)
}
