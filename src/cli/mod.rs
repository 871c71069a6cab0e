//! The command-line interface. Each command has a module with its arguments, its action and its
//! output.
//!
//! [`Command`] lists the commands. Each receives its parsed arguments and a [`CommandContext`], and
//! either succeeds or returns a [`CommandFailure`]. The doc comments on the argument types are the
//! help text.
//!
//! # Invariants
//!
//! - A command that connects to a running server never writes to a data directory.
//! - No command prints a secret, unless that is its purpose.

mod address;
mod admin;
mod call;
mod check;
mod columns;
mod config;
mod doctor;
mod environment;
mod failure;
mod flags;
mod health;
mod import;
mod install;
mod join;
mod k3s;
mod kubeconfig;
mod man;
mod member;
mod notice;
mod notify;
mod options;
mod poweroff;
mod prompt;
mod quarantine;
mod resolve_split;
mod restore;
mod rollout;
mod server;
mod snapshot;
mod status;
mod table;
mod token;
mod undelete;
mod upgrade;
mod volume;
mod wal;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::error::{ContextKind, ErrorKind};
use clap::{FromArgMatches as _, Subcommand};
use clap_complete::Shell;

use self::call::CommandContext;
pub use self::environment::CommandEnvironment;
use self::failure::CommandFailure;
pub use self::failure::Exit;
use self::options::{AFTER_HELP, with_two_dashes};
use k3s_server_base::fix_steps;
use k3s_server_base::wrap::hanging;

const NAME: &str = "k3s-server";

/// The maximum width of help text, however wide the terminal is.
const WIDTH_MAX: usize = 100;

/// All commands, in the order in which the help lists them.
#[derive(Subcommand)]
enum Command {
    Status(status::StatusArgs),
    Upgrade(upgrade::UpgradeArgs),
    Reboot(rollout::RebootArgs),
    Poweroff(poweroff::PoweroffArgs),
    #[command(subcommand)]
    Config(config::ConfigCommand),
    #[command(subcommand)]
    Volume(volume::VolumeSubcommand),
    Undelete(undelete::UndeleteArgs),

    Install(install::InstallArgs),
    #[command(subcommand)]
    K3s(k3s::K3sCommand),
    Import(import::ImportArgs),
    Kubeconfig(kubeconfig::KubeconfigArgs),
    Address(address::AddressArgs),
    #[command(subcommand)]
    Notify(notify::NotifyCommand),

    Restart(rollout::RestartArgs),
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    #[command(subcommand)]
    Member(member::MemberCommand),
    Token(token::TokenArgs),
    #[command(subcommand)]
    Flags(flags::FlagsCommand),

    Check(check::CheckArgs),
    Doctor(doctor::DoctorArgs),

    #[command(subcommand)]
    EtcdSnapshot(snapshot::EtcdSnapshotCommand),
    Restore(restore::RestoreArgs),
    #[command(subcommand)]
    Quarantine(quarantine::QuarantineCommand),
    ResolveSplit(resolve_split::ResolveSplitArgs),
    Join(join::JoinArgs),
    #[command(subcommand)]
    Wal(wal::WalCommand),

    Server(server::ServerArgs),
    Health(health::HealthArgs),
    /// Print a shell completion script
    Completion {
        #[arg(value_parser = PossibleValuesParser::new(SHELLS).try_map(|name| name.parse::<Shell>()))]
        shell: Shell,
    },
    /// Print the version
    Version,
    /// Fail with instructions if no configuration exists (run by the unit and the package)
    #[command(hide = true)]
    FirstSteps,
    #[command(name = k3s_server_data::import::TAKE)]
    ImportTake(import::TakeArgs),
    /// Write the man pages
    #[command(hide = true)]
    Man {
        /// Directory to write them to
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

/// The headings of the help's command list, each with the first command below it.
const HEADINGS: [(&str, &str); 6] = [
    ("Everyday tasks", "status"),
    ("Set up", "install"),
    ("Maintain the cluster", "restart"),
    ("Find a fault on this board", "check"),
    ("Back up and repair the datastore", "etcd-snapshot"),
    ("For systemd units and scripts", "server"),
];

/// Words that operators try as commands, each with the commands that do the job.
const SYNONYMS: [(&str, &str); 3] = [
    (
        "backup",
        "`k3s-server etcd-snapshot save` backs up the datastore, and `k3s-server volume backup` the volumes",
    ),
    ("shutdown", "`k3s-server poweroff` shuts all boards down"),
    ("uninstall", "`k3s-server k3s uninstall` removes K3s from this board"),
];

const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

impl Command {
    fn run(self, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
        match self {
            Self::Status(args) => status::run(&args, call),
            Self::Doctor(args) => doctor::run(&args, call),
            Self::Check(args) => check::run(&args, call),
            Self::Notify(notify::NotifyCommand::Test { .. }) => notify::test(call),
            Self::Install(args) => install::run(&args, call),
            Self::K3s(command) => k3s::run(command, call),
            Self::Import(args) => import::run(args, call),
            Self::Config(command) => config::run(command, call),
            Self::Kubeconfig(args) => kubeconfig::run(args, call),
            Self::Address(args) => address::run(args, call),
            Self::Token(args) => token::run(args, call),
            Self::Upgrade(args) => upgrade::run(&args, call),
            Self::Restart(args) => rollout::restart(args, call),
            Self::Reboot(args) => rollout::reboot(args, call),
            Self::Poweroff(args) => poweroff::run(&args, call),
            Self::Rollout(command) => rollout::run(command, call),
            Self::Flags(command) => flags::run(command, call),
            Self::Member(command) => member::run(command, call),
            Self::EtcdSnapshot(command) => snapshot::run(command, call),
            Self::Volume(command) => volume::run(command, call),
            Self::Restore(args) => restore::run(&args, call),
            Self::Undelete(args) => undelete::run(args, call),
            Self::Quarantine(command) => quarantine::run(command, call),
            Self::ResolveSplit(args) => resolve_split::run(args, call),
            Self::Join(args) => join::run(&args, call),
            Self::Wal(command) => wal::run(command, call),
            Self::Server(_) => server::run(call),
            Self::Health(args) => health::run(args, call),
            Self::Completion { shell } => completion(shell, call.out),
            Self::Version => version(call.out),
            Self::FirstSteps => server::first_steps(call),
            Self::ImportTake(args) => import::take(&args),
            Self::Man { directory } => Ok(man::write(&parser(None), &directory)?),
        }
    }
}

/// Runs the program with the arguments, environment and streams of this process.
pub fn run() -> ExitCode {
    run_in(&CommandEnvironment::of_process(), &mut io::stdout(), &mut io::stderr()).into()
}

/// Runs the program with the given environment and output streams.
pub fn run_in(world: &CommandEnvironment, out: &mut dyn Write, err: &mut dyn Write) -> Exit {
    let Err(failure) = carry_out(world, out).and_then(|()| Ok(out.flush()?)) else {
        return Exit::Done;
    };
    if !failure.text.is_empty() {
        let fix = failure.fix.map_or(String::new(), |fix| match fix_steps::steps(&fix).len() {
            0 | 1 => format!("\n  fix: {fix}"),
            _ => format!("\n{}", fix_steps::wrapped("  fix: ", &fix)),
        });
        // If this cannot be written either, there is no other place to report it.
        drop(writeln!(err, "{}{fix}", failure.text));
    }
    failure.exit
}

fn carry_out(world: &CommandEnvironment, out: &mut dyn Write) -> Result<(), CommandFailure> {
    // The parser is dropped here, so that the daemon does not keep it in memory.
    let parsed = parser(world.width).try_get_matches_from(with_two_dashes(&world.arguments));
    let parsed = parsed.and_then(|matches| Ok((Command::from_arg_matches(&matches)?, matches)));
    let (command, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) if error.kind() == ErrorKind::DisplayVersion => return version(out),
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            return Ok(write!(out, "{}", error.render())?);
        }
        Err(error) => {
            let text = error.render().to_string().trim_end().to_owned();
            let typed = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
            let meant = SYNONYMS.iter().find(|(word, _)| Some(*word) == typed.as_deref());
            let fix = meant.map(|(_, fix)| (*fix).into());
            return Err(CommandFailure { exit: Exit::Usage, text, fix });
        }
    };
    command.run(&mut CommandContext::new(world, &matches, out))
}

/// Builds the argument parser. Every command that reads the configuration accepts all keys as
/// flags.
pub fn parser(width: Option<usize>) -> clap::Command {
    let parser = Command::augment_subcommands(clap::Command::new(NAME))
        .mut_subcommands(|command| {
            command.arg_required_else_help(false).disable_help_subcommand(true)
        })
        .version(env!("CARGO_PKG_VERSION"))
        .about(env!("CARGO_PKG_DESCRIPTION"))
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .max_term_width(WIDTH_MAX);
    // clap lists all subcommands under one heading, so the grouped list is built here.
    let mut list = String::new();
    for command in parser.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        if let Some((heading, _)) = HEADINGS.iter().find(|(_, first)| *first == name) {
            list.push_str(&format!("\n{heading}:\n"));
        }
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        list.push_str(&format!("{}\n", hanging(&format!("  {name:<15}"), &about)));
    }
    let parser = parser.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\nOptions:\n{{options}}\n\n\
         `{NAME} help COMMAND` shows the help of a command.{{after-help}}"
    ));
    match width {
        Some(width) => parser.term_width(width),
        None => parser,
    }
}

fn version(out: &mut dyn Write) -> Result<(), CommandFailure> {
    Ok(writeln!(out, "{NAME} version {}", env!("CARGO_PKG_VERSION"))?)
}

fn completion(shell: Shell, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut parser(None), NAME, &mut script);
    let script = if shell == Shell::Bash { with_one_name(&script) } else { script };
    Ok(out.write_all(&script)?)
}

/// Works around a bug in clap_complete's Bash script, which tracks the current subcommand in a
/// variable. If the program name contains a hyphen, the script spells the name differently when it
/// sets the variable and when it reads it, and completes nothing after the first word.
fn with_one_name(script: &[u8]) -> Vec<u8> {
    let set = NAME.replace('-', "__");
    let read = NAME.replace('-', "__subcmd__");
    String::from_utf8_lossy(script).replace(&read, &set).into_bytes()
}
