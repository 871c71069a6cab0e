//! The `import` command, and its child process that runs as the owner of the data directory.

use std::io;
use std::path::PathBuf;

use clap::Args;

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::{AFTER_HELP, ConfigFlags, DirectoryArgument};
use k3s_server_data::conversion::description::ImportRefusal;
use k3s_server_data::import::{self, ImportCommandError, ImportRequest};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::{carry, differences};
use k3s_server_settings::config::{Config, LoadedConfig};

/// Import the data of the K3s on this host
///
/// Imports K3s' SQLite datastore, its embedded etcd, or a snapshot. Keys, revisions and leases are
/// preserved. Requires root, a stopped K3s and an empty `db-dir`. The contents of the old datastore
/// are not changed, but an embedded etcd's directory is renamed afterwards, because K3s would
/// otherwise keep using it.
///
/// The first start with `cluster-init: true` runs the import automatically.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ImportArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Datastore to import: a state.db, an etcd directory, or a snapshot (.db or .zip) [default:
    /// the datastore of the K3s in data-dir]
    #[arg(value_name = "PATH")]
    source: Option<PathBuf>,
    /// Report what would be imported, the time and disk space needed, and any problems, without
    /// changing anything
    #[arg(long)]
    dry_run: bool,
    /// Restore the embedded etcd directory that an import renamed
    #[arg(long, conflicts_with_all = ["source", "dry_run"])]
    back: bool,
    /// Run as the unit's hook before the start, which then reports configuration errors itself
    #[arg(long, hide = true)]
    before_start: bool,
    /// Run as the unit's hook after the start: rename K3s' embedded etcd directory
    #[arg(long, hide = true)]
    after_start: bool,
}

/// Run the unprivileged half of an import, as the owner of the data directory
#[derive(Args)]
#[command(hide = true)]
pub(super) struct TakeArgs {
    #[command(flatten)]
    target: DirectoryArgument,
}

pub(super) fn run(args: ImportArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let request = match args.source {
        _ if args.before_start => ImportRequest::BeforeStart,
        _ if args.after_start => ImportRequest::AfterStart,
        _ if args.back => ImportRequest::Back,
        source if args.dry_run => ImportRequest::DryRun(source),
        source => ImportRequest::Import(source),
    };
    let config = match call.load() {
        Ok(loaded) => carry_over(loaded, &request, call)?,
        // The server's start reports the configuration error.
        Err(_) if matches!(request, ImportRequest::BeforeStart) => return Ok(()),
        Err(refusal) => return Err(refusal),
    };
    let import_blocker =
        differences::import_blocker(&config, &EffectiveConfig::read(&call.paths()));
    let import_blocker = import_blocker.map(|(why, fix)| ImportRefusal { why, fix, again: false });
    import::run(&config, &request, import_blocker, call.out).map_err(not_imported)
}

/// Runs the child process, which converts the data that root sends through its pipes.
pub(super) fn take(args: &TakeArgs) -> Result<(), CommandFailure> {
    import::take(&args.target.directory).map_err(not_imported)
}

/// Returns the configuration for an import, including the settings carried over from K3s. Those
/// settings are also saved, unless this is a dry run.
fn carry_over(
    loaded: LoadedConfig,
    request: &ImportRequest,
    call: &mut CommandContext<'_>,
) -> Result<Config, CommandFailure> {
    let paths = call.paths();
    let out = &mut *call.out;
    let Some(carried) = carry::plan(&loaded, &paths) else { return Ok(loaded.config) };
    match request {
        ImportRequest::Back | ImportRequest::AfterStart => return Ok(loaded.config),
        ImportRequest::DryRun(_) => {
            carried.show(out)?;
            return Ok(carried.for_dry_run);
        }
        ImportRequest::Import(_) | ImportRequest::BeforeStart => {
            if let Err(error) = carried.keep(&paths, out) {
                // The import then fails if the cluster would end up with different settings.
                writeln!(
                    out,
                    "cannot save the following K3s settings, so they are not applied: {error}"
                )?;
                carried.show(out)?;
                return Ok(loaded.config);
            }
        }
    }
    Ok(carried.loaded.config)
}

fn not_imported(error: ImportCommandError) -> CommandFailure {
    match error {
        // `Io` is also an error of a file, which must keep its own message.
        ImportCommandError::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => error.into(),
        ImportCommandError::Io(_) | ImportCommandError::Refused(_) => CommandFailure::of(&error),
    }
}
