//! The `token` command, which shows or rotates the cluster token.

use std::fs;
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::notice;
use super::options::ConfigFlags;
use super::rollout::{self, WaitFlag};
use crate::cli::call::require_server;
use k3s_server_appliance::reconfigure;
use k3s_server_appliance::workers::access::{Exclusion, TokenRecipient};
use k3s_server_base::env::host;
use k3s_server_base::formatting::one_line;
use k3s_server_base::layout::TOKEN;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_cluster::token::{Password, Token};
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::credentials;
use k3s_server_k3s::token::rotate::{self, RotateError};
use k3s_server_settings::config::Config;

const KEPT_FILE_NOTICE: &str = "Backups from now on open only with the given token. Put it into \
    the file that you keep, and keep the old token for older backups.";

/// The notice of the rotation itself, for which a K3s that does not respond gets some minutes.
const ROTATION_NOTICE: &str = "Waiting for K3s and the datastore to take the new token.";

/// Print the cluster token or the path of its file, or rotate the token
#[derive(Args)]
pub(super) struct TokenArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Print the token instead of its path. The token lets servers and workers join the cluster
    #[arg(long)]
    show: bool,
    #[command(subcommand)]
    command: Option<TokenCommand>,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Replace the token that servers and workers need to join the cluster
    ///
    /// Run it as root on a server where K3s is running. A rollout writes the new token into the
    /// configuration of every server and worker and restarts K3s, one board at a time.
    /// The command first lists these boards, including those that are off.
    Rotate(RotateArgs),
}

#[derive(Args)]
struct RotateArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// File that contains the new token, or - for standard input. Create the token with `openssl
    /// rand -hex 16`, and store it outside the boards first, because later backups need it
    #[arg(long, value_name = "FILE", required_unless_present = "dry_run")]
    new_token_file: Option<PathBuf>,
    /// Give this worker neither the new token nor a later one; may be repeated
    #[arg(long, value_name = "WORKER")]
    without: Vec<String>,
    /// Only list the boards that would get the new token
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitFlag,
}

pub(super) fn run(args: TokenArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let Some(TokenCommand::Rotate(rotation)) = args.command else {
        return token(&call.config()?, args.show, call.out);
    };
    rotate(&call.config_of_k3s()?, &call.paths(), &rotation, call.out)
}

/// Prints the path of the token file, or the token itself if `show` is set.
fn token(config: &Config, show: bool, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let path = config.db_dir.join(TOKEN);
    if !show {
        return Ok(writeln!(out, "{}", path.display())?);
    }
    if !path.exists() {
        require_server(config)?;
    }
    let text = std::fs::read_to_string(&path).map_err(|error| {
        let fix = if error.kind() == io::ErrorKind::NotFound {
            "the server creates this file at its first start; if the server is running, check \
             `db-dir`"
        } else {
            "run this as root or as the user that runs k3s-server"
        };
        CommandFailure::failed(format!("{}: {error}", path.display())).fix(fix)
    })?;
    Ok(writeln!(out, "{}", text.trim_end())?)
}

fn rotate(
    config: &Config,
    paths: &K3sPaths,
    args: &RotateArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    require_server(config)?;
    let wanted = args.new_token_file.as_deref().map(read_token_file).transpose()?;
    let env = host::env();
    let connection = ClientTarget::of(config);

    let query = reconfigure::is_by_rollout(&connection, paths);
    let by_rollout = client::block_on(notice::if_slow(notice::CLUSTER, out, query))??;
    choose_recipients(config, args, out)?;
    let Some(new) = wanted.filter(|_| !args.dry_run) else {
        return Ok(writeln!(out, "nothing was changed")?);
    };

    if by_rollout {
        let request = reconfigure::rotation::request_rollout(&connection);
        client::block_on(notice::if_slow(notice::CLUSTER, out, request))??;
    }

    let rotation = rotate::rotate(&env, config, paths, &new);
    let has_changed_k3s = client::block_on(notice::if_slow(ROTATION_NOTICE, out, rotation))??;
    writeln!(
        out,
        "the cluster has the given token; `k3s-server token --show` will print it in a few seconds"
    )?;
    writeln!(out, "{KEPT_FILE_NOTICE}")?;

    if by_rollout {
        writeln!(
            out,
            "workers that do not run k3s-server need the new token in their configuration \
             before their next start"
        )?;
        return roll_out(&connection, args.wait.waits(), out);
    }
    if has_changed_k3s {
        writeln!(
            out,
            "now run this on each of the other servers, one at a time: systemctl restart k3s"
        )?;
        writeln!(out, "workers need the new token in their configuration before their next start")?;
    }
    Ok(())
}

/// Reads the new token, and checks it before any worker is left out.
fn read_token_file(path: &Path) -> Result<Password, CommandFailure> {
    let text =
        if path == Path::new("-") { read_standard_input() } else { fs::read_to_string(path) };
    let text =
        text.map_err(|error| CommandFailure::failed(format!("{}: {error}", path.display())))?;
    Ok(Token::parse(&text).map_err(RotateError::from)?.password)
}

/// Reads all of a pipe, or one line from a terminal.
fn read_standard_input() -> io::Result<String> {
    if !io::stdin().is_terminal() {
        return io::read_to_string(io::stdin());
    }

    write!(io::stderr(), "New token: ")?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line)
}

/// Locks out the workers of `--without`, and prints the boards that get the new token.
fn choose_recipients(
    config: &Config,
    args: &RotateArgs,

    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let current = credentials::read(&config.db_dir).map_err(RotateError::from)?.password;
    let exclusion = Exclusion { names: &args.without, current: &current, is_dry_run: args.dry_run };
    let connection = ClientTarget::of(config);
    let excluding = exclusion.apply(&connection);
    let recipients = client::block_on(notice::if_slow(notice::CLUSTER, out, excluding))??;

    writeln!(out, "these boards get the new token:")?;
    for TokenRecipient { name, is_worker, is_responding } in recipients {
        let role = if is_worker { "worker" } else { "server" };
        let delay = if is_responding { "" } else { "; not responding, gets it when it returns" };
        writeln!(out, "  {} ({role}{delay})", one_line(&name))?;
    }

    for name in &args.without {
        writeln!(out, "{name} is left out; switch it off, and run `kubectl delete node {name}`")?;
    }
    let has_agent_token =
        ["agent-token", "agent-token-file"].iter().any(|key| !config.text(key).is_empty());
    if has_agent_token && !args.without.is_empty() {
        writeln!(
            out,
            "also change `agent-token` in your file and apply it: every worker knows it"
        )?;
    }
    Ok(out.flush()?)
}

/// Starts the rollout that writes the new token into the boards' files.
fn roll_out(
    connection: &ClientTarget,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let result = client::block_on(async {
        let env = host::env();
        let beginning = reconfigure::rotation::begin_rollout(connection, &env);
        let begun = notice::if_slow(notice::CLUSTER, out, beginning).await?;
        rollout::follow(connection, &begun, waits, out).await
    })?;

    result.map_err(|error| {
        let failure = CommandFailure::from(error);
        let text =
            format!("the token has changed, but not yet in every board's file: {}", failure.text);
        CommandFailure { text, ..failure }
    })
}

impl From<RotateError> for CommandFailure {
    fn from(error: RotateError) -> Self {
        Self::failed(error.to_string()).fix(fix(&error))
    }
}

const fn fix(error: &RotateError) -> &'static str {
    match error {
        RotateError::Token(_) => {
            "create a token with `openssl rand -hex 16`, store it outside the boards, and give it \
             with --new-token-file"
        }
        RotateError::Unconfirmed(_) => {
            "if K3s still takes the token, the servers finish the rotation, and \
             `k3s-server status` reports it; later backups then need the token that \
             `k3s-server token --show` prints"
        }
        RotateError::Credentials(_)
        | RotateError::K3s(_)
        | RotateError::Io { .. }
        | RotateError::Store(_)
        | RotateError::Elsewhere => {
            "run this as root, on a server where k3s-server and K3s are running"
        }
    }
}
