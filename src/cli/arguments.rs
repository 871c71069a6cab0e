//! Builds the parser from the table of keys and reads the command line with it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches};
use clap_complete::Shell;

use super::options::{
    AFTER_HELP, AnyText, directory, directory_argument, formats, given, on_server, output,
    with_keys,
};
use super::{
    Command, Exit, Failure, Format, RepairArguments, Show, Target, WalArguments, address, doctor,
    k3s, k3s_install, nodes, notify, restore, rollout, snapshot, upgrade,
};
use crate::admin::{self, Action};
use k3s_server_base::systemd::{health, phase};
use k3s_server_data::import::{Request, TAKE};
use k3s_server_settings::config::Kind;
use k3s_server_settings::config::keys::find;
use k3s_server_settings::critical_flags::Flag;

const NAME: &str = "k3s-server";

/// For the shell to offer.
const CRITICAL: &[&str] = &Flag::NAMES;

/// Widest help text, whatever the terminal.
const WIDTH_MAX: usize = 100;

/// Reads the command line.
pub fn parse(arguments: &[OsString], width: Option<usize>) -> Result<Command, Failure> {
    let matches = match parser(width).try_get_matches_from(with_two_dashes(arguments)) {
        Ok(matches) => matches,
        Err(error) => return answer(&error),
    };
    Ok(match matches.subcommand() {
        Some(("server", matches)) => Command::Server(given(matches)),
        Some(("check", matches)) => Command::Check(given(matches), format(matches)),
        Some(("config", matches)) => match matches.subcommand() {
            Some(("show", matches)) => {
                let show = Show { format: format(matches), all: matches.get_flag("all") };
                Command::ConfigShow(given(matches), show)
            }
            Some((_, new)) => Command::K3s(given(new), k3s::Action::NewBoard(nodes::order(new))),
            None => unreachable!("clap asks for a subcommand of config"),
        },
        Some(("wal", matches)) => match matches.subcommand() {
            Some(("verify", matches)) => Command::WalVerify(wal(matches)),
            Some(("dump", matches)) => Command::WalDump(wal(matches)),
            Some(("repair", matches)) => Command::WalRepair(RepairArguments {
                directory: directory(matches),
                accept_data_loss: matches.get_flag(ACCEPT_DATA_LOSS),
            }),
            _ => unreachable!("clap asks for a subcommand of wal"),
        },
        Some(("status", matches)) => status_command(matches),
        Some(("health", matches)) => {
            let directory = matches.get_one::<PathBuf>("runtime-dir").cloned();
            let seconds = matches.get_one::<u64>("timeout").copied();
            let patience = seconds.map_or(health::PATIENCE, Duration::from_secs);
            Command::Health(directory.unwrap_or_else(|| phase::DIRECTORY.into()), patience)
        }
        Some(("import", matches)) => Command::Import(given(matches), import_request(matches)),
        Some((TAKE, matches)) => Command::ImportTake(directory(matches)),
        Some(("restore", matches)) => Command::Restore(given(matches), restore::arguments(matches)),
        Some((name @ ("restart" | "reboot" | "rollout"), matches)) => {
            rollout_command(name, matches)
        }
        Some(("address", matches)) => address_command(matches),
        Some(("upgrade", matches)) => upgrade_command(matches)?,
        Some(("first-steps", _)) => Command::FirstSteps,
        Some(("man", matches)) => Command::Man(directory(matches)),
        Some(("etcd-snapshot", matches)) => snapshot_command(matches),
        Some(("flags", matches)) => flags_command(matches),
        Some(("member", matches)) => member_command(matches),
        Some(("join", matches)) => Command::Join(given(matches), matches.get_flag("yes")),
        Some(("k3s", matches)) => k3s_command(matches),
        Some(("doctor", matches)) => {
            Command::Doctor(given(matches), doctor::length(matches), format(matches))
        }
        Some(("notify", matches)) => Command::NotifyTest(notify::given(matches)),
        Some(("kubeconfig", matches)) => {
            let (given, action) = k3s::of_kubeconfig(matches);
            Command::K3s(given, action)
        }
        Some(("token", matches)) => match matches.subcommand() {
            Some((_, rotate)) => {
                let (further, action) = k3s::of_rotate(rotate);
                // `token --config FILE rotate` means that file, too.
                Command::K3s([given(matches), further].concat(), action)
            }
            None => Command::Token(given(matches), matches.get_flag("show")),
        },
        Some(("completion", matches)) => Command::Completion(shell(matches)),
        Some(("version", _)) => Command::Version,
        _ => unreachable!("clap asks for a subcommand"),
    })
}

fn shell(matches: &ArgMatches) -> Shell {
    match matches.get_one::<String>("shell").map(String::as_str) {
        Some("zsh") => Shell::Zsh,
        Some("fish") => Shell::Fish,
        _ => Shell::Bash,
    }
}

fn address_command(matches: &ArgMatches) -> Command {
    let (given, action) = address::of(matches);
    Command::Address(given, action)
}

fn k3s_command(matches: &ArgMatches) -> Command {
    if let Some(matches) = matches.subcommand_matches("install") {
        return Command::K3sInstall(k3s_install::order(matches));
    }
    let (given, action) = k3s::of_group(matches);
    Command::K3s(given, action)
}

fn rollout_command(name: &str, matches: &ArgMatches) -> Command {
    match matches.subcommand().unwrap_or((name, matches)) {
        (rollout::TAKE_TURN, matches) => Command::TakeTurn(given(matches)),
        (name, matches) => {
            Command::Rollout(given(matches), target(matches), rollout::request(name, matches))
        }
    }
}

fn upgrade_command(matches: &ArgMatches) -> Result<Command, Failure> {
    upgrade::request(matches).map(|(matches, request)| Command::Upgrade(given(matches), request))
}

fn snapshot_command(matches: &ArgMatches) -> Command {
    if let Some((matches, backup)) = snapshot::to_verify(matches) {
        return Command::BackupVerify(given(matches), backup);
    }
    let (matches, order) = snapshot::order(matches);
    admin(matches, Action::Backups(order))
}

fn flags_command(matches: &ArgMatches) -> Command {
    match matches.subcommand() {
        Some(("show", matches)) => admin(matches, Action::FlagsShow),
        Some(("set", matches)) => {
            let (flag, value) = (word(matches, "flag"), word(matches, "value"));
            admin(matches, Action::FlagsSet { flag, value, waits: super::rollout::waits(matches) })
        }
        _ => unreachable!("clap asks for a subcommand of flags"),
    }
}

fn member_command(matches: &ArgMatches) -> Command {
    match matches.subcommand() {
        Some(("list", matches)) => admin(matches, Action::MemberList),
        Some(("remove", matches)) => {
            let (member, yes) = (word(matches, "member"), matches.get_flag("yes"));
            admin(matches, Action::MemberRemove { member, yes })
        }
        Some(("promote", matches)) => {
            admin(matches, Action::MemberPromote { member: word(matches, "member") })
        }
        _ => unreachable!("clap asks for a subcommand of member"),
    }
}

fn status_command(matches: &ArgMatches) -> Command {
    let again = matches.get_one::<u64>("watch").map(|seconds| Duration::from_secs(*seconds));
    Command::Status(given(matches), target(matches), admin_format(matches), again)
}

fn word(matches: &ArgMatches, name: &str) -> String {
    matches.get_one::<String>(name).cloned().unwrap_or_default()
}

fn admin(matches: &ArgMatches, action: Action) -> Command {
    Command::Admin(given(matches), target(matches), action, admin_format(matches))
}

fn target(matches: &ArgMatches) -> Target {
    let path = |name: &str| matches.get_one::<PathBuf>(name).cloned();
    let named = |name| matches.try_get_many::<String>(name).ok().flatten().into_iter().flatten();
    let endpoints = named("endpoint").chain(named(snapshot::SERVER));
    let endpoints = endpoints.flat_map(|text| text.split(',')).filter(|text| !text.is_empty());
    Target {
        endpoints: endpoints.map(snapshot::without_supervisor).collect(),
        authority: path("cacert"),
        certificate: path("cert"),
        key: path("key"),
    }
}

fn admin_format(matches: &ArgMatches) -> admin::Format {
    let output = matches.try_get_one::<String>("output").ok().flatten();
    match output.map(String::as_str) {
        Some("json") => admin::Format::Json,
        Some("yaml") => admin::Format::Yaml,
        _ => admin::Format::Table,
    }
}

/// Help and version are answers; everything else is wrong usage.
fn answer(error: &clap::Error) -> Result<Command, Failure> {
    let text = error.render().to_string();
    if error.kind() == ErrorKind::DisplayHelp {
        Ok(Command::Help(text))
    } else if error.kind() == ErrorKind::DisplayVersion {
        Ok(Command::Version)
    } else {
        Err(Failure { exit: Exit::Usage, text: text.trim_end().to_owned(), fix: None })
    }
}

/// The completion script of a shell.
pub fn completion(shell: Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut parser(None), NAME, &mut script);
    if shell == Shell::Bash { with_one_name(&script) } else { script }
}

/// The script for Bash keeps in a variable which subcommand it is at. For a program with a hyphen
/// in its name, clap_complete writes that name in one way where it sets the variable, and in
/// another where it reads it; so nothing was offered after the first word.
fn with_one_name(script: &[u8]) -> Vec<u8> {
    let (set, read) = (NAME.replace('-', "__"), NAME.replace('-', "__subcmd__"));
    String::from_utf8_lossy(script).replace(&read, &set).into_bytes()
}

/// The parser. Every subcommand that reads the configuration takes all keys as flags.
pub fn parser(width: Option<usize>) -> clap::Command {
    let parser = clap::Command::new(NAME)
        .version(env!("CARGO_PKG_VERSION"))
        .about("etcd-compatible, replicated datastore for highly available K3s on SD cards")
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .max_term_width(WIDTH_MAX)
        .subcommands([
            with_keys(clap::Command::new("server"), true)
                .about("Run the datastore server")
                .long_about(
                    "Run the datastore server. Takes the configuration file and the flags of `k3s server`; those \
                     that concern only K3s are checked, and handed to K3s before it starts.",
                )
                .after_help(AFTER_HELP),
            check_parser(),
            config_parser(),
            status_parser(),
            doctor::parser(),
            notify::parser(),
            health_parser(),
            wal_parser(),
            import_parser(),
            import_take_parser(),
            snapshot::parser(),
            restore::parser(),
            flags_parser(),
            address::parser(),
            member_parser(),
            join_parser(),
            token_parser(),
            clap::Command::new("first-steps")
                .about("Fail, and say what to write, where nothing is configured; for the unit and the package")
                .hide(true),
            clap::Command::new("man")
                .about("Write the man pages")
                .hide(true)
                .arg(directory_argument().help("Directory to write them to")),
            clap::Command::new("version").about("Print the version"),
            clap::Command::new("completion").about("Print a completion script").arg(
                Arg::new("shell").required(true).value_name("SHELL").value_parser(["bash", "zsh", "fish"]),
            ),
        ])
        .subcommands(rollout::parsers())
        .subcommand(upgrade::parser())
        .subcommands(k3s::parsers());
    match width {
        Some(width) => parser.term_width(width),
        None => parser,
    }
}

fn check_parser() -> clap::Command {
    with_keys(clap::Command::new("check"), false)
                .about("Check the configuration, and whether it fits the cluster, without starting; takes the flags of server")
                .long_about(
                    "Check the configuration without starting anything; takes the flags of server. If it is right by itself, its \
                     critical flags are compared with the cluster's: those of the server that runs here, else of the datastore \
                     on this disk, else of the cluster that `server` and `token` lead to. With --server on the command line, \
                     that cluster is asked in any case. Nothing is changed anywhere.",
                )
                .after_help(AFTER_HELP)
                .arg(output())
}

fn config_parser() -> clap::Command {
    clap::Command::new("config")
                .about("Look at the configuration, or print that of a new board")
                .subcommand_required(true)
                .disable_help_subcommand(true)
                .subcommand(
                    with_keys(clap::Command::new("show"), false)
                        .about("Print the merged configuration and where each value comes from, without secrets")
                        .arg(output())
                        .arg(
                            Arg::new("all")
                                .long("all")
                                .action(ArgAction::SetTrue)
                                .help("Show defaults too"),
                        ),
                )
                .subcommand(nodes::parser())
}

fn token_parser() -> clap::Command {
    with_keys(clap::Command::new("token"), false)
        .about("Print where the token of this server's cluster is")
        .arg(
            Arg::new("show")
                .long("show")
                .action(ArgAction::SetTrue)
                .help("Print the token itself: with it, servers and agents can join"),
        )
        .disable_help_subcommand(true)
        .subcommand(k3s::rotate_parser())
}

fn join_parser() -> clap::Command {
    with_keys(clap::Command::new("join"), false)
        .about("Leave the cluster that this server has data of, and join the one that its file names")
        .long_about(
            "Leave the cluster that this server has data of, and join the one that `server` and `token` in its \
             configuration file name. The next start does it: the old data is set aside in the data directory, not \
             deleted. For a server that began alone by mistake, that is left over from a former cluster, or that is on \
             the wrong side of a reset.",
        )
        .arg(
            Arg::new("yes")
                .long("yes")
                .action(ArgAction::SetTrue)
                .help("Do not ask"),
        )
        .after_help(AFTER_HELP)
}

fn status_parser() -> clap::Command {
    on_server(clap::Command::new("status"))
        .about("Show the status of this server: cluster, log, card, what the board lacks; also when it does not run")
        .long_about(
            "Show the status of this server: its cluster and members, its log and how fast the card takes it, what was written today, \
             the card's model and health where the kernel tells them, and what the board lacks, with the file to edit. Then \
             all boards, and every condition of the cluster with what helps. When \
             the server does not answer, what it said last and what its disk says.",
        )
        .arg(formats(&["table", "json"]))
        .arg(
            Arg::new("watch")
                .long("watch")
                .short('w')
                .value_name("SECONDS")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("2")
                .value_parser(clap::value_parser!(u64).range(1..=3600))
                .help("Print it again and again, every 2 s unless told otherwise"),
        )
        .after_help("Exit status: 0 it serves, 1 it does not, 64 wrong usage, 78 wrong configuration.")
}

fn health_parser() -> clap::Command {
    clap::Command::new("health")
        .about("Tell, after an update, whether this release works on this server")
        .long_about(
            "Tell, after an update, whether this release works on this server: for systems that go back to the old image \
             otherwise (see k3s-server-health.service). A configuration that is refused, a log or a state that does not open, \
             certificates that cannot be used are this release's fault. Other servers that are down are not: a server that has \
             its own in order and waits for them is well.",
        )
        .arg(
            Arg::new("timeout")
                .long("timeout")
                .value_name("SECONDS")
                .value_parser(clap::value_parser!(u64).range(1..=86_400))
                .help("Seconds to wait for the server to become healthy before it counts as broken [default: 300]"),
        )
        .arg(
            Arg::new("runtime-dir")
                .long("runtime-dir")
                .value_name("DIR")
                .value_parser(clap::value_parser!(PathBuf))
                .help("The unit's runtime directory [default: /run/k3s-server]"),
        )
        .after_help("Exit status: 0 it works, or waits for other servers; 1 it is broken; 64 wrong usage.")
}

fn wal_parser() -> clap::Command {
    clap::Command::new("wal")
        .about("Inspect a log, of a running or a stopped node, or repair a damaged one")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            on_directory(clap::Command::new("verify"))
                .about("Check every segment and frame and report the first damage"),
        )
        .subcommand(
            on_directory(clap::Command::new("dump")).about("Print every committed write in order"),
        )
        .subcommand(repair())
}

fn import_request(matches: &ArgMatches) -> Request {
    let source = matches.get_one::<PathBuf>("source").cloned();
    let asked = |name: &str| matches.get_flag(name);
    match () {
        () if asked("before-start") => Request::BeforeStart,
        () if asked("after-start") => Request::AfterStart,
        () if asked("back") => Request::Back,
        () if asked("dry-run") => Request::DryRun(source),
        () => Request::Import(source),
    }
}

fn import_parser() -> clap::Command {
    let switch = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
    };
    with_keys(clap::Command::new("import"), false)
        .about("Bring in the data of the K3s on this host, or tell what would come")
        .long_about(
            "Bring in the data of the K3s on this host: its SQLite datastore, its embedded etcd, or \
             a snapshot. Keys, revisions and leases stay as they are. Needs root, a stopped K3s and \
             an empty `db-dir`. The old datastore is only read. An embedded etcd is renamed \
             afterwards, because K3s would go on with it. The first start with `cluster-init: true` \
             does all this by itself.",
        )
        .arg(
            Arg::new("source")
                .value_name("PATH")
                .value_parser(clap::value_parser!(PathBuf))
                .help("Another datastore: a state.db, an etcd directory, a snapshot (.db or .zip) [default: that of the K3s in data-dir]"),
        )
        .arg(switch("dry-run", "Tell what would come, how long it takes, what room it needs and what is odd; change nothing"))
        .arg(
            switch("back", "Give K3s the etcd back that an import has set aside")
                .conflicts_with_all(["source", "dry-run"]),
        )
        .arg(switch("before-start", "Leave what is wrong to the start that follows").hide(true))
        .arg(switch("after-start", "Take K3s' own etcd out of its way").hide(true))
        .after_help(AFTER_HELP)
}

fn import_take_parser() -> clap::Command {
    clap::Command::new(TAKE)
        .about("The part of an import that the owner of the data directory does")
        .hide(true)
        .arg(directory_argument())
}

fn flags_parser() -> clap::Command {
    clap::Command::new("flags")
        .about("The flags that are the same on all servers: look at them, change one")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            on_server(clap::Command::new("show"))
                .about("Print the flags of the cluster: since when, set by whom, and where this server differs")
                .arg(formats(&["table", "json", "yaml"]))
                .after_help(AFTER_HELP),
        )
        .subcommand(
            on_server(clap::Command::new("set"))
                .about("Give a flag another value in the whole cluster")
                .long_about(
                    "Give a flag another value in the whole cluster. A rollout writes it into the configuration of every server and \
                     restarts K3s, one board at a time. Without systemd or K3s the command prints the steps. Networks, DNS address and domain of a living cluster cannot change.",
                )
                .arg(Arg::new("flag").required(true).value_name("FLAG").value_parser(AnyText(CRITICAL)).help("Its name"))
                .arg(
                    Arg::new("value")
                        .required(true)
                        .value_name("VALUE")
                        .allow_hyphen_values(true)
                        .help("As on the command line of server; \"\" for the default"),
                )
                .arg(super::rollout::no_wait())
                .after_help(AFTER_HELP),
        )
}

fn member_parser() -> clap::Command {
    let member = || Arg::new("member").required(true).value_name("MEMBER").help("Its name or id");
    clap::Command::new("member")
        .about("The servers of the cluster: list them, remove or promote one")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            on_server(clap::Command::new("list"))
                .about("Print the members: who leads, who answers, how far behind, and how many may fail")
                .arg(formats(&["table", "json"]))
                .after_help(AFTER_HELP),
        )
        .subcommand(
            on_server(clap::Command::new("remove"))
                .about("Remove a member for good, with its Node and its containers; its card can join again as a new one")
                .arg(member())
                .arg(
                    Arg::new("yes")
                        .long("yes")
                        .short('y')
                        .action(ArgAction::SetTrue)
                        .help("Do not ask"),
                )
                .after_help(AFTER_HELP),
        )
        .subcommand(
            on_server(clap::Command::new("promote"))
                .about("Give a learner its vote now; the leader does this by itself when the learner has caught up")
                .arg(member())
                .after_help(AFTER_HELP),
        )
}

fn on_directory(command: clap::Command) -> clap::Command {
    command.arg(output()).arg(directory_argument())
}

const ACCEPT_DATA_LOSS: &str = "accept-data-loss";

fn repair() -> clap::Command {
    clap::Command::new("repair")
        .about("Start the damaged log of a stopped node over")
        .long_about(
            "Start the damaged log of a stopped node over. For the only server of a cluster: a node with others is \
             removed from the cluster and joins it again. A normal start repairs damage that loses nothing. Use this command \
             only when acknowledged writes cannot be read. It prints what is kept and what is lost, moves the damaged log \
             to wal.damaged-N beside it, and goes on with the state and what can be read of the log after it.",
        )
        .arg(directory_argument())
        .arg(
            Arg::new(ACCEPT_DATA_LOSS)
                .long(ACCEPT_DATA_LOSS)
                .action(ArgAction::SetTrue)
                .help("Give up acknowledged writes that cannot be read; without it they are only listed"),
        )
}

fn format(matches: &ArgMatches) -> Format {
    match matches.get_one::<String>("output").map(String::as_str) {
        Some("json") => Format::Json,
        _ => Format::Text,
    }
}

fn wal(matches: &ArgMatches) -> WalArguments {
    WalArguments { directory: directory(matches), format: format(matches) }
}

/// K3s' flag library takes `-cluster-init` for `--cluster-init`; so do we, for whole names only.
fn with_two_dashes(arguments: &[OsString]) -> Vec<OsString> {
    let mut is_value = false;
    let mut only_values = false;
    let one = |argument: &OsString| {
        let text = argument.to_str().unwrap_or_default();
        if is_value || only_values {
            is_value = false;
            return argument.clone();
        }
        only_values = text == "--";
        let bare = text.trim_start_matches('-');
        let name = bare.split('=').next().unwrap_or_default();
        let key = find(name).filter(|_| text.starts_with('-'));
        is_value = key.is_some_and(|key| key.kind != Kind::Bool) && !bare.contains('=');
        match key {
            Some(key) if 1 < key.name.len() && !text.starts_with("--") => {
                OsString::from(format!("-{text}"))
            }
            _ => argument.clone(),
        }
    };
    arguments.iter().map(one).collect()
}
