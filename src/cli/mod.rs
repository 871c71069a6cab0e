//! The command line: each command has a file with its arguments, its action and its output.
//!
//! [`COMMANDS`] lists them. A command gets a [`Call`], and ends well or with a [`CommandFailure`].
//!
//! # Invariants
//!
//! - A command that asks a running server writes to no data directory.
//! - Nothing printed here holds the text of a secret, unless the command is there to print it.

mod address;
mod admin;
mod call;
mod check;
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
mod notify;
mod options;
mod quarantine;
mod resolve_split;
mod restore;
mod rollout;
mod server;
mod snapshot;
mod status;
mod table;
mod token;
mod upgrade;
mod wal;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Arg;
use clap::error::ErrorKind;
use clap_complete::Shell;

use self::call::Call;
pub use self::environment::CommandEnvironment;
use self::failure::CommandFailure;
pub use self::failure::Exit;
use self::options::{AFTER_HELP, directory_argument, with_two_dashes};
use k3s_server_base::wrap::hanging;

const NAME: &str = "k3s-server";

/// Widest help text, whatever the terminal.
const WIDTH_MAX: usize = 100;

/// A command's parser, and what carries it out.
type Command = (fn() -> clap::Command, fn(&mut Call<'_>) -> Result<(), CommandFailure>);

/// All commands, in the groups and the order of `help`.
const COMMANDS: [(&str, &[Command]); 5] = [
    (
        "Look",
        &[
            (status::parser, status::run),
            (doctor::parser, doctor::run),
            (check::parser, check::run),
            (notify::parser, notify::run),
        ],
    ),
    (
        "Set up",
        &[
            (install::parser, install::run),
            (k3s::parser, k3s::run),
            (import::parser, import::run),
            (config::parser, config::run),
            (kubeconfig::parser, kubeconfig::run),
            (address::parser, address::run),
            (token::parser, token::run),
        ],
    ),
    (
        "Operate",
        &[
            (upgrade::parser, upgrade::run),
            (rollout::restart_parser, rollout::begin),
            (rollout::reboot_parser, rollout::begin),
            (rollout::parser, rollout::run),
            (flags::parser, flags::run),
            (member::parser, member::run),
        ],
    ),
    (
        "Back up and recover",
        &[
            (snapshot::parser, snapshot::run),
            (restore::parser, restore::run),
            (quarantine::parser, quarantine::run),
            (resolve_split::parser, resolve_split::run),
            (join::parser, join::run),
            (wal::parser, wal::run),
        ],
    ),
    (
        "For units and scripts",
        &[
            (server::parser, server::run),
            (health::parser, health::run),
            (completion_parser, completion),
            (|| clap::Command::new("version").about("Print the version"), |call| version(call.out)),
            (server::first_steps_parser, server::first_steps),
            (import::take_parser, import::take),
            (man_parser, |call| Ok(man::write(&parser(None), &call.directory())?)),
        ],
    ),
];

/// Runs the program with the arguments, environment and streams of this process.
pub fn run() -> ExitCode {
    run_in(&CommandEnvironment::of_process(), &mut io::stdout(), &mut io::stderr()).into()
}

/// Runs the program in a world of the caller's choice.
pub fn run_in(world: &CommandEnvironment, out: &mut dyn Write, err: &mut dyn Write) -> Exit {
    let Err(failure) = carry_out(world, out).and_then(|()| Ok(out.flush()?)) else {
        return Exit::Done;
    };
    if failure.exit != Exit::Done && !failure.text.is_empty() {
        let fix = failure.fix.map_or(String::new(), |fix| format!("\n  fix: {fix}"));
        // If this cannot be written either, there is no other place to report it.
        drop(writeln!(err, "{}{fix}", failure.text));
    }
    failure.exit
}

fn carry_out(world: &CommandEnvironment, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let mut parser = parser(world.width);
    let matches = match parser.try_get_matches_from_mut(with_two_dashes(&world.arguments)) {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::DisplayVersion => return version(out),
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            return Ok(write!(out, "{}", error.render())?);
        }
        Err(error) => {
            let text = error.render().to_string().trim_end().to_owned();
            return Err(CommandFailure { exit: Exit::Usage, text, fix: None });
        }
    };
    let is_meant = |one: &clap::Command| Some(one.get_name()) == matches.subcommand_name();
    let place = parser.get_subcommands().position(is_meant);
    let found = place.and_then(|place| COMMANDS.iter().flat_map(|(_, group)| *group).nth(place));
    let Some((_, run)) = found else { unreachable!("clap asks for one of its subcommands") };
    // It has every key for every command, and the daemon would keep it for good.
    drop(parser);
    run(&mut Call::new(world, &matches, out))
}

/// The parser. Every subcommand that reads the configuration takes all keys as flags.
pub fn parser(width: Option<usize>) -> clap::Command {
    let mut parser = clap::Command::new(NAME)
        .version(env!("CARGO_PKG_VERSION"))
        .about("etcd-compatible, replicated datastore for highly available K3s on SD cards")
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .max_term_width(WIDTH_MAX);
    // clap has one heading for all subcommands.
    let mut list = String::new();
    for (heading, group) in COMMANDS {
        list.push_str(&format!("{heading}:\n"));
        for command in group.iter().map(|(parser, _)| parser()) {
            if let Some(about) = command.get_about().filter(|_| !command.is_hide_set()) {
                let name = format!("  {:<15}", command.get_name());
                list.push_str(&format!("{}\n", hanging(&name, &about.to_string())));
            }
            parser = parser.subcommand(command);
        }
        list.push('\n');
    }
    let parser = parser.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}Options:\n{{options}}\n\n\
         `{NAME} help COMMAND` shows the help of one command.{{after-help}}"
    ));
    match width {
        Some(width) => parser.term_width(width),
        None => parser,
    }
}

fn version(out: &mut dyn Write) -> Result<(), CommandFailure> {
    Ok(writeln!(out, "{NAME} version {}", env!("CARGO_PKG_VERSION"))?)
}

fn man_parser() -> clap::Command {
    let directory = directory_argument().help("Directory to write them to");
    clap::Command::new("man").about("Write the man pages").hide(true).arg(directory)
}

fn completion_parser() -> clap::Command {
    let shell = Arg::new("shell").required(true).value_name("SHELL");
    clap::Command::new("completion")
        .about("Print a completion script")
        .arg(shell.value_parser(["bash", "zsh", "fish"]))
}

fn completion(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let (shell, mut script) = (call.word("shell").parse().unwrap_or(Shell::Bash), Vec::new());
    clap_complete::generate(shell, &mut parser(None), NAME, &mut script);
    let script = if shell == Shell::Bash { with_one_name(&script) } else { script };
    Ok(call.out.write_all(&script)?)
}

/// The script for Bash keeps in a variable which subcommand it is at. For a program with a hyphen
/// in its name, clap_complete writes that name in one way where it sets the variable, and in
/// another where it reads it; so nothing was offered after the first word.
fn with_one_name(script: &[u8]) -> Vec<u8> {
    let (set, read) = (NAME.replace('-', "__"), NAME.replace('-', "__subcmd__"));
    String::from_utf8_lossy(script).replace(&read, &set).into_bytes()
}
