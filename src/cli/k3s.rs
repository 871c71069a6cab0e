//! The commands around K3s: hand it over, take it back, a kubeconfig for the owner's PC.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};

use super::options::{given, with_keys};
use super::{Exit, Failure, World, k3s_install, kubeconfig, nodes, rollout};
use crate::server;
use k3s_server_appliance::cluster_address::setting;
use k3s_server_appliance::reconfigure;
use k3s_server_appliance::rollout::RolloutError;
use k3s_server_base::env::host;
use k3s_server_cluster::client::{self, Connection};
use k3s_server_data::import::Request;
use k3s_server_platform::k3s::existing::effective::Effective;
use k3s_server_platform::k3s::existing::{adopt, carry, differences};
use k3s_server_platform::k3s::handover::files::{Handover, Outcome};
use k3s_server_platform::k3s::handover::{finalizers, lease_policy, settings};
use k3s_server_platform::k3s::token::rotate::{self, RotateError};
use k3s_server_platform::k3s::token::store::Tokens as _;
use k3s_server_platform::k3s::{Places, program, units};
use k3s_server_platform::nodes::password;
use k3s_server_settings::config::{Config, Given, Loaded};

/// What is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// What the unit before K3s does; with `start`, K3s is started where that is due.
    Prepare {
        /// Whether the store was started.
        start: bool,
    },
    /// Label this server's node, as soon as there is one.
    ShowRole,
    /// Print the configuration file of a new board.
    NewBoard(nodes::Order),
    /// Let this program configure the K3s of this board.
    Adopt,
    /// Give K3s its own configuration back.
    Release,
    /// Give the cluster another token.
    Rotate {
        /// Which; a random one if left out.
        file: Option<PathBuf>,
        /// The command follows its rollout to the end.
        waits: bool,
    },
    /// Print a kubeconfig for another machine.
    Kubeconfig {
        /// By which name or address it finds this board.
        host: Option<String>,
    },
}

/// How long K3s' start waits for the removal of finalizers.
const FINALIZERS_PATIENCE: Duration = Duration::from_secs(15);

/// The parsers of these commands.
pub fn parsers() -> [clap::Command; 2] {
    let host = Arg::new("host")
        .long("host")
        .value_name("NAME")
        .help("Name or address by which the PC reaches this board [default: the cluster address, else each server's own]");
    let prepare = with_keys(clap::Command::new("prepare"), false)
        .about("Write K3s' configuration; what k3s-server-handover.service runs")
        .hide(true)
        .arg(Arg::new("start").long("start").action(ArgAction::SetTrue));
    let show_role = with_keys(clap::Command::new("show-role"), false)
        .about("Label this server's node; what k3s-server-role.service runs")
        .hide(true);
    [
        with_keys(clap::Command::new("kubeconfig"), false)
            .about("Print a kubeconfig for your PC: with it, kubectl administers the cluster")
            .arg(host),
        clap::Command::new("k3s")
            .about("Install K3s, let k3s-server configure it, or give it its own configuration back")
            .subcommand_required(true)
            .disable_help_subcommand(true)
            .subcommand(
                with_keys(clap::Command::new("adopt"), false)
                    .about("Run K3s from k3s-server's configuration from now on")
                    .long_about(
                        "Run K3s from k3s-server's configuration from now on. For a K3s that was pointed at this datastore by \
                         its own file. Settings that only K3s' files have are copied to a drop-in of k3s-server; those files get \
                         another name. K3s keeps its token and goes on until it is restarted.",
                    ),
            )
            .subcommand(
                with_keys(clap::Command::new("release"), false)
                    .about("Give K3s its own configuration files back"),
            )
            .subcommand(k3s_install::parser())
            .subcommand(prepare)
            .subcommand(show_role),
    ]
}

/// `token rotate`
pub fn rotate_parser() -> clap::Command {
    with_keys(clap::Command::new("rotate"), false)
        .about("Give the cluster another token, for servers and workers that join from now on")
        .long_about(
            "Give the cluster another token, for servers and workers that join from now on. Run it as root on a server whose K3s \
             runs. A rollout writes it into the configuration of every server and worker and restarts K3s, one board at a time.",
        )
        .arg(
            Arg::new("new-token-file")
                .long("new-token-file")
                .value_name("FILE")
                .value_parser(clap::value_parser!(PathBuf))
                .help("File that holds the new token [default: a random one]"),
        )
        .arg(rollout::no_wait())
}

/// `token rotate`
pub fn of_rotate(matches: &ArgMatches) -> (Vec<Given>, Action) {
    let file = matches.get_one::<PathBuf>("new-token-file").cloned();
    (given(matches), Action::Rotate { file, waits: rollout::waits(matches) })
}

/// `k3s …`
pub fn of_group(matches: &ArgMatches) -> (Vec<Given>, Action) {
    match matches.subcommand() {
        Some(("adopt", matches)) => (given(matches), Action::Adopt),
        Some(("release", matches)) => (given(matches), Action::Release),
        Some(("show-role", matches)) => (given(matches), Action::ShowRole),
        Some(("prepare", matches)) => {
            (given(matches), Action::Prepare { start: matches.get_flag("start") })
        }
        _ => unreachable!("clap asks for a subcommand of k3s"),
    }
}

/// `kubeconfig`
pub fn of_kubeconfig(matches: &ArgMatches) -> (Vec<Given>, Action) {
    (given(matches), Action::Kubeconfig { host: matches.get_one::<String>("host").cloned() })
}

/// Does it.
pub fn run(
    config: &Config,
    action: &Action,
    world: &World,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let places = places(world);
    let config = &Effective::read(&places).with_data_dir(config);
    match action {
        Action::Prepare { start } => prepare(config, &places, *start, out),
        Action::ShowRole => nodes::settle(config, &places, out),
        Action::NewBoard(order) => nodes::new_board(config, order, out),
        Action::Adopt => {
            let holds = client::block_on(holds_data_of_k3s(config))??;
            let done = adopt::adopt(config, &places, &world.paths.default_file, holds);
            let done = done.map_err(|error| Failure::failed(error.to_string()))?;
            Ok(write!(out, "{done}")?)
        }
        Action::Release => {
            let done = adopt::release(&places, &world.paths.default_file);
            let done = done.map_err(|error| Failure::failed(error.to_string()))?;
            Ok(write!(out, "{done}")?)
        }
        Action::Rotate { file, waits } => rotate(config, &places, file.as_deref(), *waits, out),
        Action::Kubeconfig { host } => kubeconfig::print(config, host.as_deref(), out),
    }
}

/// Says where K3s' own files contradict this configuration, and which of the two counts.
pub fn contradictions(config: &Config, world: &World, out: &mut dyn Write) -> io::Result<()> {
    let places = places(world);
    let remarks = differences::remarks(config, &Effective::read(&places), places.is_handed_over());
    remarks.iter().try_for_each(|remark| writeln!(out, "{remark}"))
}

/// What a first start would carry over from K3s.
pub fn carried(loaded: &Loaded, world: &World) -> Option<carry::Carried> {
    carry::plan(loaded, &places(world))
}

/// The configuration for an import: with K3s' settings, which are kept unless it is a dry run.
pub fn carry_over(
    loaded: Loaded,
    request: &Request,
    world: &World,
    out: &mut dyn Write,
) -> Result<Config, Failure> {
    let Some(carried) = carried(&loaded, world) else { return Ok(loaded.config) };
    match request {
        Request::Back | Request::AfterStart => return Ok(loaded.config),
        Request::DryRun(_) => carried.show(out)?,
        Request::Import(_) | Request::BeforeStart => {
            if let Err(error) = carried.keep(&places(world), out) {
                // The import then refuses where the cluster would have other settings.
                writeln!(out, "these settings cannot be written, and do not count: {error}")?;
                carried.show(out)?;
                return Ok(loaded.config);
            }
        }
    }
    Ok(carried.loaded.config)
}

/// Whether the datastore has what K3s on this board has written. A K3s that has never run has
/// written nothing that could be missing.
async fn holds_data_of_k3s(config: &Config) -> Result<bool, Failure> {
    let Some(token) = rotate::token_of_k3s(&config.data_dir) else { return Ok(true) };
    let seen = Connection::of(config).look().await;
    let seen = seen.map_err(|error| {
        Failure::failed(error.to_string())
            .fix("start the datastore first: systemctl start k3s-server")
    })?;
    Ok(seen.bootstrap.opens_with(token.expose()))
}

fn places(world: &World) -> Places {
    Places { k3s_file: world.paths.upstream_file.clone(), ..Places::default() }
}

fn prepare(
    config: &Config,
    places: &Places,
    start: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let env = host::env();
    let address = server::address_of_default_route;
    let connection = Connection::of(config);
    let runs = &|| units::runs(units::SERVER);
    let store = &connection;
    let directory = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
    let directory = directory.unwrap_or_else(|| units::HANDOVER_DIRECTORY.into());
    let failed = |error: io::Error| Failure::failed(format!("{}: {error}", directory.display()));
    if start && !places.is_handed_over() {
        units::start_next(&directory).map_err(failed)?;
    }
    if start && !config.boolean("agent") {
        let noted = password::note_new_card(Path::new(password::DIRECTORY));
        noted.map_err(|error| Failure::failed(format!("{}: {error}", password::DIRECTORY)))?;
    }
    let stop = &|| units::stop(units::SERVER, &directory);
    // A datastore that does not answer is reported by the handover.
    let cluster_address = client::block_on(setting::ask(config))?.unwrap_or(config.cluster_address);
    let address = &address;
    let handover =
        Handover { config, places, env: &env, store, runs, stop, address, cluster_address };
    let outcome = client::block_on(handover.run())?;
    let outcome = outcome.map_err(|error| {
        let exit = if error.is_configuration() { Exit::Configuration } else { Exit::Failed };
        Failure { exit, ..Failure::failed(error.to_string()) }
    })?;
    writeln!(out, "{outcome}")?;
    if matches!(outcome, Outcome::Server | Outcome::OwnToken(_)) {
        let found = differences::differences(config, &Effective::read(places));
        for difference in found.iter().filter(|one| one.is_argument) {
            writeln!(out, "{}", differences::overruled(difference))?;
        }
    }
    if directory.is_dir() {
        leave_terms(config, places, &outcome, &directory).map_err(failed)?;
    }
    if outcome != Outcome::Worker {
        remove_finalizers(&connection, out)?;
    }
    let unit = match outcome {
        Outcome::Server | Outcome::OwnToken(_) => units::SERVER,
        Outcome::Worker => units::WORKER,
        Outcome::Left(_) if start => return units::forget(&directory).map_err(failed),
        Outcome::Left(_) => return Ok(()),
    };
    if !start {
        return Ok(());
    }
    let effective = Effective::read(places);
    let mut fitted = nodes::follow_address(config, &effective, unit, &directory, out);
    if unit == units::SERVER {
        fitted = fitted.and_then(|()| nodes::forget_former(config, &effective, out));
    }
    // K3s starts all the same, and the unit tries again.
    units::start(unit, &directory).and(fitted).map_err(|error| Failure::failed(error.to_string()))
}

/// Tells the daemon what it may do when a board is lost.
fn leave_terms(
    config: &Config,
    places: &Places,
    outcome: &Outcome,
    directory: &Path,
) -> io::Result<()> {
    let (effective, host) = (Effective::read(places), nix::unistd::gethostname()?);
    let terms = matches!(outcome, Outcome::Server | Outcome::OwnToken(_)).then(|| {
        let owners = settings::owners(config, &settings::elsewhere(&effective));
        owners.terms(&host.to_string_lossy(), &program::own_node(config, &effective))
    });
    lease_policy::leave(directory, terms.as_ref(), effective.times_own_lease())
}

/// A failure does not keep K3s from starting: the next hand-over tries again.
fn remove_finalizers(connection: &Connection, out: &mut dyn Write) -> io::Result<()> {
    let mut lines = Vec::new();
    let done = client::block_on(async {
        let tell = &mut |line| lines.push(line);
        let done = tokio::time::timeout(FINALIZERS_PATIENCE, finalizers::remove(connection, tell));
        done.await.map_err(io::Error::from)?.map_err(io::Error::other)
    })?;
    lines.extend(done.err().map(|error| format!("finalizers of K3s' etcd may be left: {error}")));
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))
}

fn rotate(
    config: &Config,
    places: &Places,
    file: Option<&Path>,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let read = |path: &Path| {
        let text = fs::read_to_string(path);
        text.map_err(|error| Failure::failed(format!("{}: {error}", path.display())))
    };
    let wanted = file.map(read).transpose()?;
    let env = host::env();
    let connection = Connection::of(config);
    let by_rollout = match client::block_on(reconfigure::is_by_rollout(&connection, places))? {
        // The rotation says what is wrong with the datastore.
        Err(RolloutError::Older(_) | RolloutError::Record(_)) => false,
        found => found.map_err(rollout::failure)?,
    };
    let rotated = client::block_on(rotate::rotate(&env, config, places, wanted.as_deref()))?;
    let k3s_too = rotated.map_err(|error| {
        Failure::failed(error.to_string()).fix(match error {
            RotateError::Token(_) => {
                "write another text into the file, or leave --new-token-file out for a random one"
            }
            RotateError::Take(_)
            | RotateError::K3s(_)
            | RotateError::Io { .. }
            | RotateError::Store(_)
            | RotateError::Elsewhere => {
                "run this as root, on a server where k3s-server and K3s are running"
            }
        })
    })?;
    writeln!(
        out,
        "the cluster has a new token; `k3s-server token --show` prints it in some seconds"
    )?;
    if by_rollout {
        writeln!(
            out,
            "workers without k3s-server need it in their configuration before their next start"
        )?;
        return rollout::begin_and_follow(&connection, reconfigure::plans::of_token(), waits, out);
    }
    if k3s_too {
        writeln!(
            out,
            "now, on each of the other servers, one after the other: systemctl restart k3s"
        )?;
        writeln!(out, "workers need the new token in their configuration before their next start")?;
    }
    Ok(())
}
