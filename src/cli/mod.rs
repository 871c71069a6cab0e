//! Understands the command line, does the small commands itself and hands the large ones over.
//!
//! # Shape
//!
//! [`arguments`] builds the parser from the table of keys and turns arguments into a [`Command`].
//! [`run`] carries it out. Whatever needs the rest of the program (the daemon, the log reader) is
//! behind [`Programs`], so that this module is tested without them.
//!
//! # Invariants
//!
//! - Exit status: see [`Exit`]. It is decided here and nowhere else.
//! - Nothing printed here holds the text of a secret.
//!
//! # Not here
//!
//! What values mean (`config`), what the daemon does (`server`).

pub mod address;
pub mod arguments;
mod doctor;
pub mod k3s;
pub mod k3s_install;
mod k3s_worker;
mod kubeconfig;
pub mod man;
pub mod nodes;
mod notify;
mod options;
mod report;
pub mod restore;
pub mod rollout;
mod rollout_work;
mod snapshot;
pub mod upgrade;
mod world;

use std::io::{self, BufRead as _, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::admin::check::Verdict;
use crate::admin::{self, Action};
use k3s_server_base::env::host;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::systemd::health::Health;
use k3s_server_base::systemd::{self, Phases};
use k3s_server_cluster::client::{self, Connection};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::pki::Paths;
use k3s_server_data::import;
use k3s_server_platform::k3s::worker;
use k3s_server_settings::config::{self, Config, Given, Loaded, Request, S3Texts};

pub use k3s_server_base::systemd::Exit;
pub use world::World;

/// What was asked for.
#[derive(Debug)]
pub enum Command {
    /// Run the daemon.
    Server(Vec<Given>),
    /// Check the configuration, and whether it fits the cluster.
    Check(Vec<Given>, Format),
    /// Show how this server is.
    Status(Vec<Given>, Target, admin::Format, Option<Duration>),
    /// Tell whether this release works here.
    Health(PathBuf, Duration),
    /// Fail where nothing is configured, and say what to write.
    FirstSteps,
    /// Write the man pages into a directory.
    Man(PathBuf),
    /// Ask a running server.
    Admin(Vec<Given>, Target, Action, admin::Format),
    /// Print where the token is, or the token.
    Token(Vec<Given>, bool),
    /// Around the cluster address.
    Address(Vec<Given>, address::Action),
    /// Around K3s.
    K3s(Vec<Given>, k3s::Action),
    /// Install K3s. It needs no configuration.
    K3sInstall(k3s_install::Order),
    /// Test the board, and the card and the supply for so long.
    Doctor(Vec<Given>, Duration, Format),
    /// Send a message to the owner.
    NotifyTest(Vec<Given>),
    /// Print the configuration with origins.
    ConfigShow(Vec<Given>, Show),
    /// Look for damage in a log.
    WalVerify(WalArguments),
    /// Print what a log holds.
    WalDump(WalArguments),
    /// Start a damaged log over.
    WalRepair(RepairArguments),
    /// Leave the old cluster, and join the one that the configuration names; whether to ask first.
    Join(Vec<Given>, bool),
    /// Bring in the datastore of an existing K3s.
    Import(Vec<Given>, import::Request),
    /// Do the part of that which belongs to the data directory's owner.
    ImportTake(PathBuf),
    /// Take the whole cluster back to a backup.
    Restore(Vec<Given>, restore::Arguments),
    /// Begin, show or steer a rollout.
    Rollout(Vec<Given>, Target, rollout::Request),
    /// Do this board's job in a rollout, as root.
    TakeTurn(Vec<Given>),
    /// Upgrade all boards, or trust a key for that.
    Upgrade(Vec<Given>, upgrade::Request),
    /// Read all of a backup.
    BackupVerify(Vec<Given>, PathBuf),
    /// Print the version.
    Version,
    /// Print a completion script.
    Completion(clap_complete::Shell),
    /// Print this text: help that was asked for.
    Help(String),
}

/// Arguments of `wal verify` and `wal dump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalArguments {
    /// The directory of a node (`db-dir`), running or not.
    pub directory: PathBuf,
    /// Form of the output.
    pub format: Format,
}

/// The server to ask, as far as it was named. What is left out comes from the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// `--endpoint`
    pub endpoints: Vec<String>,
    /// `--cacert`
    pub authority: Option<PathBuf>,
    /// `--cert`
    pub certificate: Option<PathBuf>,
    /// `--key`
    pub key: Option<PathBuf>,
}

/// Arguments of `wal repair`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairArguments {
    /// The directory of a stopped node (`db-dir`).
    pub directory: PathBuf,
    /// Whether acknowledged writes may be given up.
    pub accept_data_loss: bool,
}

/// Form of an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// For people.
    Text,
    /// For programs.
    Json,
}

/// Arguments of `config show`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Show {
    /// Form of the output.
    pub format: Format,
    /// Whether keys at their defaults are shown too.
    pub all: bool,
}

/// The parts of the program that are too large for this module.
pub trait Programs {
    /// Runs the daemon until it is told to stop. Warnings are the daemon's to log.
    fn server(&self, loaded: Loaded) -> Result<(), Failure>;

    /// Tells the journal that the daemon's configuration cannot be used; `false` where there is
    /// none, so that it is printed.
    fn refused(&self, problems: &str) -> bool;

    /// What a start with this configuration would do, and whether its flags are the cluster's. With
    /// `server_named`, the cluster of `server` is meant, whatever is on disk.
    fn check(&self, config: &Config, server_named: bool) -> Verdict;

    /// Asks a running server.
    fn admin(
        &self,
        connection: &Connection,
        action: &Action,
        format: admin::Format,
        out: &mut dyn Write,
    ) -> Result<(), Failure>;

    /// Shows how the server of this host is, running or not; with `again` over and over.
    fn status(
        &self,
        config: &Config,
        connection: &Connection,
        format: admin::Format,
        again: Option<Duration>,
        out: &mut dyn Write,
    ) -> Result<(), Failure>;

    /// Has the next start leave the cluster on disk and join the one that the configuration names.
    fn join(&self, config: &Config, yes: bool, out: &mut dyn Write) -> Result<(), Failure>;

    /// Looks for damage in the log of a node.
    fn wal_verify(&self, arguments: &WalArguments, out: &mut dyn Write) -> Result<(), Failure>;

    /// Prints every committed write of a node's log.
    fn wal_dump(&self, arguments: &WalArguments, out: &mut dyn Write) -> Result<(), Failure>;

    /// Starts the damaged log of a stopped node over.
    fn wal_repair(&self, arguments: &RepairArguments, out: &mut dyn Write) -> Result<(), Failure>;

    /// Brings in the datastore of an existing K3s.
    fn import(
        &self,
        config: &Config,
        request: &import::Request,
        out: &mut dyn Write,
    ) -> Result<(), Failure>;

    /// Reads all of a backup, and tells whether it can be restored.
    fn verify_backup(&self, config: &Config, backup: &Path) -> Result<String, Failure>;

    /// Does the part of an import that belongs to the data directory's owner, by the pipes of this
    /// process.
    fn import_take(&self, directory: &Path) -> Result<(), Failure>;
}

/// Why a command did not do what it should.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// Whether starting again could help.
    pub exit: Exit,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub fix: Option<String>,
}

impl Failure {
    /// Something went wrong that may go right next time.
    pub fn failed(text: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, text: text.into(), fix: None }
    }

    /// The configuration must change first: the unit is not restarted.
    pub fn configuration(text: impl Into<String>) -> Self {
        Self { exit: Exit::Configuration, text: text.into(), fix: None }
    }

    /// Adds what to do.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// Adds what to do, if anything helps.
    #[must_use]
    pub fn remedied(mut self, remedy: Option<impl Into<String>>) -> Self {
        self.fix = remedy.map(Into::into);
        self
    }
}

impl From<io::Error> for Failure {
    /// An output that cannot be written.
    fn from(error: io::Error) -> Self {
        // `| head` has seen enough; that is no failure.
        let exit =
            if error.kind() == io::ErrorKind::BrokenPipe { Exit::Done } else { Exit::Failed };
        Self { exit, text: format!("cannot write the output: {error}"), fix: None }
    }
}

/// Asks on the terminal. Where there is none, the answer is no.
pub fn confirm(question: &str) -> bool {
    let (input, mut terminal) = (io::stdin(), io::stderr());
    if !input.is_terminal() {
        return false;
    }
    let mut answer = String::new();
    let asked = write!(terminal, "{question} [y/N] ").and_then(|()| terminal.flush());
    let read = asked.and_then(|()| input.lock().read_line(&mut answer));
    read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes")
}

/// Runs the program with the arguments, environment and streams of this process.
pub fn run(programs: &dyn Programs) -> ExitCode {
    let (mut out, mut err) = (io::stdout(), io::stderr());
    run_in(&World::of_process(), programs, &mut out, &mut err).into()
}

/// Runs the program in a world of the caller's choice.
pub fn run_in(
    world: &World,
    programs: &dyn Programs,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Exit {
    let result = match arguments::parse(&world.arguments, world.width) {
        Ok(command) => carry_out(command, world, programs, out).and_then(|()| Ok(out.flush()?)),
        Err(failure) => Err(failure),
    };
    let Err(failure) = result else {
        return Exit::Done;
    };
    if failure.exit != Exit::Done && !failure.text.is_empty() {
        let fix = failure.fix.map_or(String::new(), |fix| format!("\n  fix: {fix}"));
        // If this cannot be written either, there is no other place to report it.
        drop(writeln!(err, "{}{fix}", failure.text));
    }
    failure.exit
}

fn carry_out(
    command: Command,
    world: &World,
    programs: &dyn Programs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    match command {
        Command::Server(given) => server(given, world, programs),
        Command::Check(given, format) => check(given, format, world, programs, out),
        Command::Admin(given, target, mut action, format) => {
            if let Action::Backups(order) = &mut action {
                order.s3 = s3(given.clone(), world);
            }
            programs.admin(&connection(given, target, world)?, &action, format, out)
        }
        Command::Status(given, target, format, again) => {
            let config = load(given.clone(), world)?.config;
            let connection = connection(given, target, world)?;
            programs.status(&config, &connection, format, again, out)
        }
        Command::Health(directory, patience) => health(&directory, patience, out),
        Command::Address(given, action) => {
            address::run(action, || Ok(load(given, world)?.config), out)
        }
        Command::FirstSteps => first_steps(&world.paths),
        Command::Man(directory) => Ok(man::write(&directory)?),
        Command::Join(given, yes) => programs.join(&load(given, world)?.config, yes, out),
        Command::Token(given, show) => token(&load(given, world)?.config, show, out),
        Command::K3s(given, k3s::Action::Prepare { start }) => prepare(given, start, world, out),
        Command::K3s(given, action) => k3s::run(&load(given, world)?.config, &action, world, out),
        Command::K3sInstall(order) => {
            k3s_install::run(&order, first_steps(&world.paths).is_ok(), out)
        }
        Command::Doctor(given, length, format) => {
            let db_dir = load(given, world).ok().map(|loaded| loaded.config.db_dir.clone());
            doctor::run(db_dir.as_deref(), length, format, out)
        }
        Command::NotifyTest(given) => notify::test(&load(given, world)?.config, out),
        Command::ConfigShow(given, show) => {
            Ok(report::config(&load(given, world)?.config, show, out)?)
        }
        Command::WalVerify(arguments) => programs.wal_verify(&arguments, out),
        Command::WalDump(arguments) => programs.wal_dump(&arguments, out),
        Command::WalRepair(arguments) => programs.wal_repair(&arguments, out),
        Command::Import(given, request) => match load(given, world) {
            Ok(loaded) => {
                programs.import(&k3s::carry_over(loaded, &request, world, out)?, &request, out)
            }
            // The start says it.
            Err(_) if matches!(request, import::Request::BeforeStart) => Ok(()),
            Err(refusal) => Err(refusal),
        },
        Command::BackupVerify(given, backup) => {
            let said = programs.verify_backup(&load(given, world)?.config, &backup)?;
            Ok(writeln!(out, "{said}")?)
        }
        Command::Restore(given, asked) => {
            restore::run(&load(given, world)?.config, &asked, world, out)
        }
        Command::Rollout(given, target, request) => {
            rollout::run(&connection(given, target, world)?, request, out)
        }
        Command::TakeTurn(given) => rollout::take_turn(&load(given, world)?.config, world),
        Command::Upgrade(given, request) => upgrade::run(&load(given, world)?.config, request, out),
        Command::ImportTake(directory) => programs.import_take(&directory),
        Command::Version => Ok(writeln!(out, "k3s-server version {}", env!("CARGO_PKG_VERSION"))?),
        Command::Completion(shell) => Ok(out.write_all(&arguments::completion(shell))?),
        Command::Help(text) => Ok(out.write_all(text.as_bytes())?),
    }
}

/// A start that is refused leaves behind why, for `health` and `status`.
fn server(given: Vec<Given>, world: &World, programs: &dyn Programs) -> Result<(), Failure> {
    match load(given, world) {
        Ok(loaded) => programs.server(loaded),
        Err(mut refusal) => {
            Phases::from_environment().failed(refusal.exit.status(), refusal.text.clone());
            if programs.refused(&refusal.text) {
                refusal.text.clear();
            }
            Err(refusal)
        }
    }
}

fn check(
    given: Vec<Given>,
    format: Format,
    world: &World,
    programs: &dyn Programs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let server_named = given.iter().any(|given| given.key.name == "server");
    let mut result = config::load(&request(given, world));
    if let Ok(loaded) = &mut result
        && worker::is_worker(&loaded.config)
    {
        // It has no datastore that could start, and K3s takes the flags from the server that it
        // calls. A data directory that this user may not read is taken for none.
        let identity = Identity::load(&host::env(), &loaded.config.db_dir);
        let obstacle = worker::obstacle(&loaded.config, matches!(identity, Ok(Some(_))));
        let is_good = obstacle.is_none();
        loaded.problems.extend(obstacle);
        report::check(&result, None, format, out)?;
        return if is_good { Ok(()) } else { Err(Failure::configuration("")) };
    }
    let carried = result.as_ref().ok().and_then(|loaded| k3s::carried(loaded, world));
    if let Some(carried) = &carried {
        result = Ok(carried.loaded.clone());
    }
    let verdict = result.as_ref().ok().map(|loaded| programs.check(&loaded.config, server_named));
    report::check(&result, verdict.as_ref(), format, out)?;
    if let (Ok(loaded), Format::Text) = (&result, format) {
        carried.iter().try_for_each(|carried| carried.show(out))?;
        k3s::contradictions(&loaded.config, world, out)?;
    }
    match verdict {
        Some(verdict) if verdict.is_good() => Ok(()),
        Some(verdict) if !verdict.is_configuration() => Err(Failure::failed("")),
        Some(_) | None => Err(Failure::configuration("")),
    }
}

/// A worker's K3s may get an address in place of its server's name.
fn prepare(
    mut given: Vec<Given>,
    start: bool,
    world: &World,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    k3s_worker::prepare(&load(given.clone(), world)?.config, start, out, |url, out| {
        if let Some((key, url)) = config::keys::find("server").zip(url) {
            given.retain(|given| given.key.name != key.name);
            given.push(Given::new(key, &url));
        }
        k3s::run(&load(given, world)?.config, &k3s::Action::Prepare { start }, world, out)
    })
}

/// Where to ask, and with which files. A configuration that is wrong is no obstacle if everything
/// was named.
fn connection(given: Vec<Given>, target: Target, world: &World) -> Result<Connection, Failure> {
    let Target { endpoints, authority, certificate, key } = target;
    if let (false, Some(authority), Some(certificate), Some(key)) =
        (endpoints.is_empty(), authority.clone(), certificate.clone(), key.clone())
    {
        return Ok(Connection { endpoints, files: Paths { authority, certificate, key } });
    }
    let mut connection = Connection::of(&load(given, world)?.config);
    let files = &mut connection.files;
    for (file, named) in [
        (&mut files.authority, authority),
        (&mut files.certificate, certificate),
        (&mut files.key, key),
    ] {
        if let Some(named) = named {
            *file = named;
        }
    }
    if !endpoints.is_empty() {
        connection.endpoints = endpoints;
    }
    Ok(connection)
}

/// What this command knows of S3, for the server that is to use it; as in K3s.
fn s3(given: Vec<Given>, world: &World) -> S3Texts {
    let flags = given.iter().filter_map(|given| Some((given.key.name, given.items.last()?)));
    let flags = S3Texts::new(flags.map(|(name, item)| (name, &item.text)));
    // Without a readable configuration, as on a PC, there are the flags.
    load(given, world).map_or(flags, |loaded| loaded.config.backups.s3.clone())
}

/// Files of variables that the unit reads.
const VARIABLES: [&str; 2] =
    ["/etc/default/k3s-server", "/etc/systemd/system/k3s-server.service.env"];

/// Keeps the service still until the operator has configured it: a first start bootstraps or joins
/// a cluster. An empty file is enough.
fn first_steps(paths: &config::Paths) -> Result<(), Failure> {
    let mut dropins = paths.default_file.clone().into_os_string();
    dropins.push(".d");
    let has_dropins = std::fs::read_dir(dropins).is_ok_and(|mut files| files.next().is_some());
    let configured = has_dropins
        || paths.default_file.exists()
        || VARIABLES.iter().any(|file| Path::new(file).exists());
    if configured { Ok(()) } else { Err(Failure::failed(config::FIRST_STEPS)) }
}

/// Exit status 0: this release may stay on this server. 1: it is what is broken.
fn health(directory: &Path, patience: Duration, out: &mut dyn Write) -> Result<(), Failure> {
    let clock = host::env().clock;
    match client::block_on(systemd::health::watch(directory, &*clock, patience))? {
        Health::Well(why) => Ok(writeln!(out, "well: {why}")?),
        Health::Broken(why) => Err(Failure::failed(format!("broken: {why}"))
            .fix("`journalctl -u k3s-server -b` has the details; an image with two slots goes back to the other one")),
    }
}

/// Its place, or itself if that was asked for in so many words.
fn token(config: &Config, show: bool, out: &mut dyn Write) -> Result<(), Failure> {
    let path = config.db_dir.join(TOKEN);
    if !show {
        return Ok(writeln!(out, "{}", path.display())?);
    }
    let text = std::fs::read_to_string(&path).map_err(|error| {
        let fix = if error.kind() == io::ErrorKind::NotFound {
            "the first start makes it; on a server that runs, check `db-dir`"
        } else {
            "run this as root or as the user that runs k3s-server"
        };
        Failure::failed(format!("{}: {error}", path.display())).fix(fix)
    })?;
    Ok(writeln!(out, "{}", text.trim_end())?)
}

fn request(given: Vec<Given>, world: &World) -> Request {
    Request {
        command_line: given,
        environment: world.variables.clone(),
        host: world.host.clone(),
        paths: world.paths.clone(),
    }
}

fn load(given: Vec<Given>, world: &World) -> Result<Loaded, Failure> {
    config::load(&request(given, world))
        .map_err(|problems| Failure::configuration(problems.to_string()))
}
