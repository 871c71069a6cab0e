//! The `check` command, which predicts whether a server with this configuration would start and be
//! admitted to its cluster.
//!
//! [`outcome`] makes the prediction, [`rights`] checks file permissions, and [`report`] prints the
//! result.

mod lost_files;
mod outcome;
mod registries;
mod report;
mod rights;

use std::sync::Arc;

use clap::Args;

pub(super) use self::outcome::refusal;
use self::outcome::{
    CheckOutcome, FlagComparison, FlagsFetchError, RecordSources, query_cluster_flags,
};
pub(super) use self::report::origin;
use super::call::{CommandContext, explain_keys};
use super::failure::{CommandFailure, Exit};
use super::options::{AFTER_HELP, ConfigFlags, OutputFormat, TextOrJson};
use crate::server;
use k3s_server_base::env::host;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::{self, flags};
use k3s_server_cluster::pki::CertificateOwner;
use k3s_server_data::recovery::configured_server::{ServerRelation, closest_relation};
use k3s_server_data::{data_dir, essential_files};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::{carry, conflicts, differences, lost_settings};
use k3s_server_k3s::handover::own_authority;
use k3s_server_k3s::install::companions;
use k3s_server_k3s::service::in_force;
use k3s_server_k3s::{BoardRole, K3sPaths, worker};
use k3s_server_settings::config::{
    self, Config, LoadedConfig, Problem, ProblemKind, ProblemSeverity, ValueOrigin,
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
    let format = args.format.output;
    let paths = call.paths();
    let mut loaded = match load(call) {
        Ok(loaded) => loaded,
        Err(problems) => {
            report::check(&problems, &[], None, format, call.out)?;
            return Err(CommandFailure::silent(Exit::Configuration));
        }
    };

    let carried = carry::plan(&loaded, &paths);
    if let Some(carried) = &carried {
        loaded = carried.loaded.clone();
        if let Some(why) = &carried.refusal {
            loaded
                .problems
                .push(Problem::error(ValueOrigin::Default, why).fix("correct K3s' configuration"));
        }
    }

    let LoadedConfig { config, mut problems, .. } = explain_keys(loaded, &paths);
    let is_worker = worker::is_worker(&config);
    let effective = EffectiveConfig::of_role(&paths, BoardRole::of(&config));
    if is_worker {
        problems.extend(worker_problem(&config, &paths));
    }
    problems.extend(k3s_warnings(&config, &effective));
    if !args.would_start {
        problems.extend(registries::warning(&config, &paths));
    }
    // The board's scripts would blame the configuration for a damaged card.
    if !is_worker && !args.would_start {
        problems.extend(lost_files::problems(&config));
    }

    // A worker has no datastore, and its K3s gets the critical flags from a server.
    let outcome = if is_worker || problems.has_errors() {
        None
    } else {
        let is_named = call.given.iter().any(|given| given.key.name == "server");
        let outcome = evaluate(&config, &effective, is_named, args.would_start);
        Some(outcome.with_edits(paths.is_handed_over() && !is_named))
    };
    report::check(&problems, config.files(), outcome.as_ref(), format, call.out)?;
    if problems.has_errors() {
        return Err(CommandFailure::silent(Exit::Configuration));
    }

    if format == OutputFormat::Text {
        let mut remarks = Vec::new();
        if !is_worker {
            remarks = differences::remarks(&config, &effective, paths.is_handed_over());
        }
        if let Some(carried) = &carried {
            carried.show(call.out)?;
        } else if paths.is_handed_over() {
            remarks.extend(conflicts::remark(&config, &effective, &call.world.host));
        }
        for remark in remarks {
            writeln!(call.out, "{remark}")?;
        }
    }

    outcome.map_or(Ok(()), |outcome| exit_status(&outcome, args))
}

/// Loads the configuration, and refuses one that has lost its settings, as a start does.
fn load(call: &CommandContext<'_>) -> Result<LoadedConfig, config::Problems> {
    let mut loaded = config::load(&call.request())?;
    if !loaded.config.files().is_empty()
        && let Some(refusal) = lost_settings::refusal(&loaded)
    {
        loaded.problems.push(refusal);
        return Err(loaded.problems);
    }
    Ok(loaded)
}

/// Returns the warnings about settings and files with which K3s would not work.
fn k3s_warnings(config: &Config, effective: &EffectiveConfig) -> Vec<Problem> {
    let mut warnings = config::refused_labels(&effective.all, "so K3s will not start");
    warnings.extend(config::refused_taints(&effective.all));

    for file in in_force::missing_files(config.settings(), effective) {
        let warning = Problem::warning(
            ProblemKind::Host,
            config.origin(&file.key),
            format!("this host lacks {file}"),
        );
        warnings
            .push(warning.about(&file.key).fix("copy the file to this host, or correct its path"));
    }

    for path in own_authority::unusable(&config.data_dir) {
        let what = format!("the CA {} {}", path.display(), own_authority::UNUSABLE);
        warnings.push(
            Problem::warning(ProblemKind::Host, ValueOrigin::Default, what)
                .fix(own_authority::UNUSABLE_FIX),
        );
    }

    warnings
}

fn exit_status(outcome: &CheckOutcome, args: &CheckArgs) -> Result<(), CommandFailure> {
    // Scripts rely on this status to find a file that differs from the cluster.
    if matches!(outcome.flags, FlagComparison::Edited { .. }) && !args.would_start {
        return Err(CommandFailure::silent(Exit::Configuration));
    }

    if outcome.is_good() {
        Ok(())
    } else if outcome.is_configuration() {
        Err(CommandFailure::silent(Exit::Configuration))
    } else {
        Err(CommandFailure::silent(Exit::Failed))
    }
}

/// Returns the reason why a worker cannot start. A data directory that this user cannot read counts
/// as empty.
fn worker_problem(config: &Config, paths: &K3sPaths) -> Option<Problem> {
    let is_member = matches!(Identity::load(&host::env(), &config.db_dir), Ok(Some(_)));
    let mut problem = worker::obstacle(config, is_member)?;
    // Provisioning tools install a worker first, and write its token afterwards.
    let environment_file = companions::environment_file(paths, BoardRole::Worker);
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
    let identity = essential_files::identity::load_or_infer(&host::env(), &config.db_dir);
    let on_disk = identity.as_ref().ok().copied().flatten();
    let seen = flags::seen(&host::env(), &config.db_dir).ok().flatten().unwrap_or_default();
    let others = seen.client_urls;

    let sources = RecordSources {
        on_disk,
        others: others.clone(),
        disk: &|| match &identity {
            Err(error) => Err(FlagsFetchError::for_now(error)),
            Ok(_) => data_dir::recorded_flags(&config.db_dir).map_err(FlagsFetchError::for_now),
        },
        cluster: &|| query_cluster_flags(config, Arc::new(join::NetworkDialer)),
        neighbour: &|| relation_to_named_servers(config, on_disk?),
        removed: &|| block_on(ClientTarget::of(config).fetch_removal_reason(&others)).ok()?,
        import_blocker: &|| differences::import_blocker(config, effective),
        corrects: &|record| would_correct_flags(config, record, &others),
        named: server_named,
        trusts_disk,
    };
    outcome::check(config, &sources)
}

fn relation_to_named_servers(config: &Config, identity: Identity) -> Option<ServerRelation> {
    let local = CertificateOwner { cluster: identity.cluster, node: identity.node };
    let (_, relation) = block_on(closest_relation(config, local, &join::NetworkDialer)).ok()??;
    Some(relation)
}

fn would_correct_flags(config: &Config, record: &[u8], other_servers: &[String]) -> bool {
    let servers = [other_servers.to_vec(), ClientTarget::of(config).endpoints].concat();
    matches!(block_on(server::predict_correction(config, record, &servers)), Ok(Some(_)))
}
