//! The `config apply` command, which gives all boards the shared settings of one file.

use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use clap::Args;

use super::doubt::{self, Doubt};
use super::{needs, request, summary, wrong_file};
use crate::cli::admin::{AdminError, majority};
use crate::cli::call::CommandContext;
use crate::cli::call::require_server;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::options::ConfigFlags;
use crate::cli::rollout::{self, WaitFlag};
use crate::cli::{address, notice, prompt};
use k3s_server_appliance::reconfigure::{ApplySession, ClusterSettings, KeyChange};
use k3s_server_appliance::rollout::command;
use k3s_server_appliance::rollout::leader::sequencing::OperatorRequest;
use k3s_server_base::env::host;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::token::{self, Password, Token};
use k3s_server_k3s::credentials;
use k3s_server_k3s::generated_config::key_support::KeySupport;
use k3s_server_k3s::shared_settings::{entries, shared, shared_values};
use k3s_server_settings::config::{
    self, CLUSTER_SERVERS, Config, LoadedConfig, ProblemKind, Problems, REDACTED, SourceFile,
    ValueKind, ValueOrigin, kinds,
};
use k3s_server_settings::critical_flags::{Changeability, CriticalFlags};

/// The number of bytes that are read. The parser refuses a file long before this size.
const READ_BYTES_MAX: u64 = 1 << 20;

/// The keys of which a server's complete file has at least one.
const MEMBERSHIP_KEYS: [&str; 5] =
    ["token", "token-file", "server", CLUSTER_SERVERS, "cluster-init"];

/// Give all boards the shared settings of a configuration file
///
/// Run it as root on a server. It validates the file, shows what would change, and asks. A rollout
/// then edits the configuration of one board at a time, and restarts K3s only if K3s' settings have
/// changed. A line that you have deleted from the file is removed, and a setting that never came
/// from the file stays. Each board keeps its name, role, addresses, labels and directories, and the
/// values in /etc/k3s/config.yaml.d/zz-this-board.yaml. A board that does not come back returns to
/// its previous file, and the rollout stops.
#[derive(Args)]
pub(in crate::cli) struct ApplyArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// The complete file, or - for standard input [default: this board's main file]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Apply a file although it seems to be wrong or incomplete
    #[arg(long)]
    force: bool,
    /// Also replace or remove the values that never came from the file, for all keys or only these
    #[arg(long, value_name = "KEY", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    make_equal: Option<Vec<String>>,
    #[command(flatten)]
    wait: WaitFlag,
}

fn refused(why: impl std::fmt::Display, fix: impl Into<String>) -> CommandFailure {
    CommandFailure::configuration(format!("nothing was changed: {why}")).fix(fix)
}

pub(super) fn run(args: &ApplyArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    if let Some(given) = call.given.iter().find(|it| shared_values::is_shared(it.key)) {
        return Err(refused(
            format!("--{} is not applied", given.key.name),
            "write the setting into the file",
        ));
    }

    let own = call.load()?;
    require_server(&own.config)?;

    if args.file.is_none()
        && let Some(lost) = config::lost_files(&own.request).first()
    {
        let why = format!("{} has no settings", lost.display());
        return Err(refused(why, config::last_settings::fix(lost)));
    }

    let source = args.file.as_deref().map(read).transpose()?;
    let wanted = match source.clone() {
        Some(source) => config::resolve(&[source], Problems::default(), &call.request()),
        None => config::load(&call.request()),
    };
    let mut wanted =
        wanted.map_err(|it| CommandFailure::configuration(format!("{it}\nnothing was changed")))?;
    let keys = KeySupport::of(&wanted.config, &call.paths());
    keys.explain(&wanted.config, &mut wanted.problems);
    wanted.problems.iter().try_for_each(|problem| writeln!(call.out, "{problem}"))?;
    check_is_for_servers(&wanted.config)?;

    let taken = credentials::read(&own.config.db_dir).map_err(|error| {
        failed(error).fix("run this as root, on a server where k3s-server is running")
    })?;
    check_token(&wanted.config, &own.config, &taken.password)?;
    check_warnings(&wanted, &own, &keys, args.force, call.out)?;

    let text = source.as_ref().and_then(|source| config::decode_text(&source.bytes).ok());
    block_on(apply(args, text.as_deref(), &wanted.config, &own.config, &taken.key, call.out))?
}

fn read(path: &Path) -> Result<SourceFile, CommandFailure> {
    let mut bytes = Vec::new();
    let mut name = path.display().to_string();
    let read = if path == Path::new("-") {
        name = "(standard input)".to_owned();
        io::stdin().take(READ_BYTES_MAX).read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut bytes))
    };

    read.map_err(|error| {
        failed(format!("cannot read {name}: {error}")).fix(
            "name a file on this board; or send one from your PC with \
             `ssh root@BOARD k3s-server config apply --yes - <FILE`",
        )
    })?;
    Ok(SourceFile { name, bytes, mode: 0o600 })
}

fn sets(config: &Config, key: &str) -> bool {
    matches!(config.origin(key), ValueOrigin::File(_))
}

fn is_complete(config: &Config) -> bool {
    MEMBERSHIP_KEYS.iter().any(|key| sets(config, key))
}

/// Refuses a file that would remove settings by accident.
fn check_is_for_servers(config: &Config) -> Result<(), CommandFailure> {
    let fix = "apply the servers' complete file; `k3s-server config new-board` prints one";
    if config.boolean("agent") {
        return Err(refused("this is a worker's file, which may lack the servers' settings", fix));
    }
    if !config.settings().set().any(|(key, _)| sets(config, key.name)) {
        return Err(refused("the file has no settings", fix));
    }
    Ok(())
}

/// Refuses the lines about which a start only warns, but which would replace a working value here.
fn check_warnings(
    wanted: &LoadedConfig,
    own: &LoadedConfig,
    keys: &KeySupport,
    is_forced: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let mut doubts = Vec::new();
    for problem in config::harmful_problems(wanted, own) {
        let origin = problem.origin.clone();
        doubts.push(if problem.kind == ProblemKind::LineIgnored {
            Doubt::IgnoredLine(origin)
        } else {
            Doubt::SuspiciousValue(origin)
        });
    }

    for setting in keys.unchecked.iter().filter(|it| !shared::is_only_for_this_board(it)) {
        let name = &setting.name;
        let mut present = own.config.unlisted().iter();
        if present.any(|it| it.name == *name && it.values == setting.values) {
            let fix = doubt::UNCHECKED_KEY_FIX;
            writeln!(out, "The other boards do not get {name} this way; to change it, {fix}.")?;
        } else {
            doubts.push(Doubt::UncheckedKey(name.clone()));
        }
    }
    doubt::refuse_unless_forced(&doubts, is_forced, out)
}

/// Refuses a file with which a lost cluster could not be restored.
fn check_token(wanted: &Config, own: &Config, current: &Password) -> Result<(), CommandFailure> {
    let in_file =
        |key| wanted.settings().one(key).filter(|it| matches!(it.origin, ValueOrigin::File(_)));
    let text = match in_file("token-file") {
        Some(path) => fs::read_to_string(&path.text).ok(),
        None => in_file("token").map(|it| it.text.clone()),
    };
    let Some(token) = text.map(|text| Token::parse(text.trim())) else { return Ok(()) };
    let has = |password: &Password| token.as_ref().is_ok_and(|it| it.password.equals(password));
    let fix = "write the `token` line that `k3s-server config new-board` prints into the file";
    if has(current) {
        Ok(())
    } else if token::former(&host::env(), &own.db_dir).iter().any(has) {
        Err(refused("the file has a previous token, which cannot open the newer backups", fix))
    } else {
        let fix = format!(
            "{fix}; or change the token first with `k3s-server token rotate --new-token-file FILE`"
        );
        Err(refused("the file's token is not this cluster's", fix))
    }
}

fn check_fixed_flags(
    wanted: &Config,
    own: &Config,
    cluster: &ClusterSettings,
) -> Result<(), CommandFailure> {
    let main_file = entries::main_settings(&shared_values::read_layers_again(own));

    for one in
        CriticalFlags::of(wanted).matches(&cluster.flags).err().iter().flat_map(|it| it.iter())
    {
        // The file need not repeat a value that only an import or a drop-in has set.
        let name = one.flag.name();
        if !sets(wanted, name) && main_file.items(name).is_empty() {
            continue;
        }

        if let Changeability::Never(reason) = one.flag.change() {
            let why = format!(
                "{} cannot be changed from {} to {}, because {reason}",
                one.flag,
                one.cluster.value(),
                one.here
            );
            return Err(refused(why, format!("write `{}` into the file", one.line())));
        }
    }
    Ok(())
}

/// Refuses a new value about which a start would only warn.
fn check_values(keys: &[KeyChange]) -> Result<(), CommandFailure> {
    for KeyChange { key, values, .. } in
        keys.iter().filter(|it| it.key.kind != ValueKind::Component)
    {
        let is_invalid =
            |text: &String| text.contains(REDACTED) || kinds::check(key.kind, text).is_err();
        if values.iter().any(is_invalid) {
            return Err(refused(
                format!("the value of {} is invalid or redacted", key.name),
                "correct it in the file",
            ));
        }
    }
    Ok(())
}

async fn open_session<'a>(
    connection: &'a ClientTarget,
    key: &'a [u8],
) -> Result<ApplySession<'a>, CommandFailure> {
    majority(&connection.open().await.map_err(AdminError::from)?).await?;
    Ok(ApplySession::open(connection, key).await?)
}

async fn apply(
    args: &ApplyArgs,
    text: Option<&str>,
    wanted: &Config,
    own: &Config,
    key: &[u8],
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let connection = ClientTarget::of(own);
    let mut session = notice::if_slow(notice::CLUSTER, out, open_session(&connection, key)).await?;
    session.check_can_start()?;
    check_fixed_flags(wanted, own, &session.cluster)?;

    let made_equal = request::keys_to_make_equal(args.make_equal.as_deref())?;
    let request = request::build(&mut session.cluster, text, wanted, own, made_equal);
    let preview = session.cluster.preview_file(&request).map_err(|it| refused(it.why, it.fix))?;
    check_values(&preview.keys)?;
    needs::check_input_files(&connection, &preview.input_files, out).await?;
    if let Some(new) = preview.change.address.as_ref().and_then(|it| it.to) {
        writeln!(out, "Checking that no other device has the new cluster address.")?;
        address::refuse_if_taken(new).await?;
    }

    summary::print_skipped(wanted, own, out)?;
    summary::print(&preview, &session.cluster.view, out)?;
    needs::print_notices(&preview.keys, &session.cluster.view, out)?;

    let mut doubts = Vec::new();
    if is_complete(own) && !is_complete(wanted) {
        doubts.push(Doubt::PartOfFile);
    }
    if let Some(text) = text {
        doubts.extend(wrong_file::doubt(text, &preview.previous_keys, own.settings()));
    }
    doubt::refuse_unless_forced(&doubts, args.force, out)?;

    if args.dry_run {
        return Ok(writeln!(out, "This was a dry run; nothing was changed.")?);
    }

    let Some(plan) = &preview.plan else {
        if session.superseded().is_some() {
            command::send_request(&connection, OperatorRequest::Cancel).await?;
            writeln!(out, "The unfinished rollout of an earlier file is cancelled.")?;
        }
        session.remember(&host::env(), &preview.change).await?;
        return Ok(());
    };

    out.flush()?;
    if !args.yes && !prompt::confirm_while_connected("Apply these changes?").await {
        return Err(AdminError::NotConfirmed.into());
    }

    let env = host::env();
    let beginning = session.begin(&env, plan, &preview.change);
    let begun = notice::if_slow(notice::CLUSTER, out, beginning).await?;
    if args.file.is_none() {
        writeln!(out, "Make the same changes in the copy of the file that you keep.")?;
    }
    Ok(rollout::follow(&connection, &begun, args.wait.waits(), out).await?)
}
