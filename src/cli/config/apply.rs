//! The `config apply` command, which gives all boards the shared settings of one file.

use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use clap::Args;

use crate::cli::admin::{AdminError, majority};
use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::options::ConfigFlags;
use crate::cli::rollout::{self, WaitFlag};
use crate::cli::{address, prompt};
use k3s_server_appliance::reconfigure::{ApplySession, ClusterSettings, KeyChange, Preview};
use k3s_server_appliance::rollout::sequencing::OperatorRequest;
use k3s_server_appliance::rollout::{RolloutView, command};
use k3s_server_base::env::host;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::token::{self, Password, Token};
use k3s_server_k3s::credentials;
use k3s_server_k3s::existing_config::shared_values::{self, SharedValues};
use k3s_server_settings::config::{
    self, CLUSTER_SERVERS, Config, LoadedConfig, Problem, Problems, REDACTED, SourceFile,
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
/// changed; pods keep running. A shared setting that the file lacks is removed. Each board keeps
/// its name, role, addresses, labels and directories. A board that does not come back returns to
/// its previous file, and the rollout stops.
#[derive(Args)]
pub(in crate::cli) struct ApplyArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// The complete file, or - for standard input [default: this board's configuration]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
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
    if own.config.boolean("agent") {
        return Err(failed("this board is a worker").fix("run this command on a server"));
    }
    let wanted = match &args.file {
        Some(path) => config::resolve(&[read(path)?], Problems::default(), &call.request()),
        None => config::load(&call.request()),
    };
    let wanted =
        wanted.map_err(|it| CommandFailure::configuration(format!("{it}\nnothing was changed")))?;
    wanted.problems.iter().try_for_each(|problem| writeln!(call.out, "{problem}"))?;
    check_file(&wanted, &own)?;
    let taken = credentials::read(&own.config.db_dir).map_err(|error| {
        failed(error).fix("run this as root, on a server where k3s-server is running")
    })?;
    check_token(&wanted.config, &own.config, &taken.password)?;
    block_on(apply(args, &wanted.config, &own.config, &taken.key, call.out))?
}

fn read(path: &Path) -> Result<SourceFile, CommandFailure> {
    let mut bytes = Vec::new();
    let (name, read) = match path == Path::new("-") {
        true => (
            "(standard input)".to_owned(),
            io::stdin().take(READ_BYTES_MAX).read_to_end(&mut bytes),
        ),
        false => (
            path.display().to_string(),
            File::open(path).and_then(|it| it.take(READ_BYTES_MAX).read_to_end(&mut bytes)),
        ),
    };
    read.map_err(|error| {
        failed(format!("cannot read {name}: {error}")).fix(
            "name a file on this board; or send one from your PC with \
             `ssh root@BOARD k3s-server config apply --yes - <FILE`",
        )
    })?;
    Ok(SourceFile { name, bytes, mode: 0o600 })
}

/// Refuses a file that would remove settings by accident.
fn check_file(wanted: &LoadedConfig, own: &LoadedConfig) -> Result<(), CommandFailure> {
    let sets = |config: &Config, key: &str| matches!(config.origin(key), ValueOrigin::File(_));
    let is_complete = |config: &Config| MEMBERSHIP_KEYS.iter().any(|key| sets(config, key));
    let (config, fix) = (
        &wanted.config,
        "apply the servers' complete file; `k3s-server config new-board` prints one",
    );
    if config.boolean("agent") {
        return Err(refused("this is a worker's file, which may lack the servers' settings", fix));
    }
    if !config.settings().set().any(|(key, _)| sets(config, key.name)) {
        return Err(refused("the file has no settings", fix));
    }
    if is_complete(&own.config) && !is_complete(config) {
        let why = "the file has neither a token nor a server, so it seems to be a part of one, and \
                   every shared setting that it lacks would be removed";
        return Err(refused(why, fix));
    }
    // A start only warns about such a line. Here a misspelled key would remove the real one.
    let is_ignored = |it: &&Problem| {
        it.what.starts_with("unknown key")
            || it.what.contains("is ignored")
            || it.what.contains("wrong type")
    };
    let replaces_a_key = |problem: &Problem| {
        let meant = problem.fix.as_ref().and_then(|fix| fix.split('`').nth(1));
        problem.what.starts_with("unknown key")
            && shared_values::keys(false)
                .any(|key| Some(key.name) == meant && !sets(config, key.name))
    };
    match wanted
        .problems
        .iter()
        .filter(is_ignored)
        .find(|it| replaces_a_key(it) || own.problems.iter().all(|known| known.what != it.what))
    {
        Some(line) => Err(refused(
            format!("the line at {} would have no effect", line.origin),
            "correct or remove that line",
        )),
        None => Ok(()),
    }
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

fn check_fixed_flags(wanted: &Config, cluster: &ClusterSettings) -> Result<(), CommandFailure> {
    for one in
        CriticalFlags::of(wanted).matches(&cluster.flags).err().iter().flat_map(|it| it.iter())
    {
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
fn check_values(keys: &[KeyChange], values: &SharedValues) -> Result<(), CommandFailure> {
    for KeyChange { key, .. } in keys.iter().filter(|it| it.key.kind != ValueKind::Component) {
        let is_invalid =
            |text: &String| text.contains(REDACTED) || kinds::check(key.kind, text).is_err();
        if values.get(key.name).is_some_and(|values| values.iter().any(is_invalid)) {
            return Err(refused(
                format!("the value of {} is invalid or redacted", key.name),
                "correct it in the file",
            ));
        }
    }
    Ok(())
}

async fn apply(
    args: &ApplyArgs,
    wanted: &Config,
    own: &Config,
    key: &[u8],
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let connection = ClientTarget::of(own);
    majority(&connection.open().await.map_err(AdminError::from)?).await?;
    let mut session = ApplySession::open(&connection, key).await?;
    session.check_can_start()?;
    check_fixed_flags(wanted, &session.cluster)?;
    // This board's file may have been saved since its last report.
    let here = session.cluster.view.boards.iter_mut().find(|it| it.name == own.node_name);
    if let Some(settings) = here.and_then(|it| it.state.as_mut()?.settings.as_mut()) {
        settings.files = shared_values::digests(&shared_values::of(own.settings(), false));
    }
    let preview = session.cluster.preview(shared_values::of(wanted.settings(), false));
    let mut preview = preview.map_err(|it| refused(it.why, it.fix))?;
    let keys = preview.change.values.keys().filter(|key| wanted.settings().is_only_appended(key));
    preview.change.appended = keys.cloned().collect();
    check_values(&preview.keys, &preview.change.values)?;
    if let Some(new) = preview.change.address.as_ref().and_then(|it| it.to) {
        address::refuse_if_taken(new).await?;
    }
    print_left_alone(wanted, own, out)?;
    print(&preview, &session.cluster.view, out)?;
    if args.dry_run {
        return Ok(writeln!(out, "This was a dry run; nothing was changed.")?);
    }
    let Some(plan) = &preview.plan else {
        if session.superseded().is_some() && !preview.is_under_way {
            command::send_request(&connection, OperatorRequest::Cancel).await?;
            writeln!(out, "The unfinished rollout of an earlier file is cancelled.")?;
        }
        return Ok(());
    };
    out.flush()?;
    if !args.yes && !prompt::confirm_while_connected("Apply these changes?").await {
        return Err(AdminError::NotConfirmed.into());
    }
    let begun = session.begin(&host::env(), plan, &preview.change).await?;
    if args.file.is_none() {
        writeln!(out, "Make the same changes in the copy of the file that you keep.")?;
    }
    Ok(rollout::follow(&connection, &begun, args.wait.waits(), out).await?)
}

/// Names the settings of one board in which the file differs from this board.
fn print_left_alone(wanted: &Config, own: &Config, out: &mut dyn Write) -> io::Result<()> {
    let differing = wanted.settings().set().filter(|(key, items)| {
        let is_own = !shared_values::is_shared(key)
            || items.iter().any(|it| shared_values::is_of_one_board(key, &it.text));
        is_own
            && !key.critical
            && key.name != "token"
            && wanted.texts(key.name) != own.texts(key.name)
    });
    for (key, _) in differing {
        let what = if shared_values::is_shared(key) { "names and addresses in " } else { "" };
        writeln!(
            out,
            "skipped  {what}{}: each board keeps its own; edit its /etc/k3s/config.yaml",
            key.name
        )?;
    }
    Ok(())
}

fn print(preview: &Preview, view: &RolloutView, out: &mut dyn Write) -> io::Result<()> {
    for key in &preview.kept {
        writeln!(out, "kept     {key}: the file lacks it, but the cluster uses it")?;
    }
    for KeyChange { key, verb, shown, boards, .. } in &preview.keys {
        let colon = if shown.is_empty() { "" } else { ": " };
        writeln!(out, "{verb:<8} {}{colon}{shown}  (on {})", key.name, boards.join(", "))?;
    }
    for KeyChange { key, .. } in preview.keys.iter().filter(|it| it.takes_back) {
        writeln!(
            out,
            "WARNING: This takes back a change of {}, which may be newer than the file.",
            key.name
        )?;
    }
    let keeps_targets = |it: &KeyChange| {
        it.key.name == "volume-backups" && it.verb != "added" && matches!(&*it.shown, "" | "true")
    };
    if preview.keys.iter().any(keeps_targets) {
        writeln!(
            out,
            "Volume backups keep their targets. `k3s-server volume enable --no-second-target` \
             removes the second one, and `volume-backups: false` stops the backups."
        )?;
    }
    for board in view.boards.iter().filter(|board| board.state.is_none()) {
        let effect = match (&preview.plan, board.is_worker) {
            (None, _) if preview.is_under_way => "the running rollout waits for it",
            (None, _) => "its file was not compared",
            (Some(_), true) => "it gets the change when it is back",
            (Some(_), false) => "the rollout starts when it is back, so that the quorum is safe",
        };
        writeln!(out, "{} is not responding; {effect}.", board.name)?;
    }
    if preview.plan.is_none() {
        return writeln!(out, "Nothing to change: the boards have these settings.");
    }
    let adds_address = preview.change.address.as_ref().is_some_and(|it| it.to.is_some());
    for (program, boards) in
        [("k3s-server", &preview.daemon_restarts), ("K3s", &preview.k3s_restarts)]
    {
        match boards.iter().cloned().collect::<Vec<_>>().join(", ") {
            names if !names.is_empty() => writeln!(out, "{program} restarts on {names}.")?,
            _ if adds_address => writeln!(
                out,
                "{program} restarts on one server, to add the address to its certificate."
            )?,
            _ => writeln!(out, "{program} does not restart.")?,
        }
    }
    if let Some(old) = preview.change.address.as_ref().and_then(|it| it.from) {
        writeln!(out, "Kubeconfigs and `server` settings with {old} stop working.")?;
    }
    writeln!(out, "One board changes at a time, and pods keep running.")
}
