//! The command line of `etcd-snapshot`: K3s' own, so that scripts go on working.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches};

use super::options::{AFTER_HELP, formats, on_server, with_keys};
use crate::admin::backups::{Order, Task};
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{S3Texts, kinds};

/// K3s' name for the server to ask.
pub(super) const SERVER: &str = "etcd-server";

const VERIFY: &str = "verify";
const DIR: &str = "etcd-snapshot-dir";
const COMPRESS: &str = "etcd-snapshot-compress";
const RETENTION: &str = "etcd-snapshot-retention";

/// K3s asks its supervisor, which is at another port than the datastore.
pub(super) fn without_supervisor(endpoint: &str) -> String {
    endpoint
        .strip_suffix(":6443")
        .map_or_else(|| endpoint.to_owned(), |host| format!("{host}:2379"))
}

/// The parser of these commands.
pub(super) fn parser() -> clap::Command {
    let s3 = || KEYS.iter().filter(|key| key.name.starts_with("etcd-s3"));
    let subcommand = |name: &'static str| {
        // K3s calls them `--s3-bucket`, too.
        s3().fold(on_server(clap::Command::new(name)), |command, key| {
            let short = key.name.trim_start_matches("etcd-");
            command.mut_arg(key.name, |flag| flag.hide(false).visible_alias(short))
        })
        .mut_arg("server", |flag| flag.short(None))
        .mut_arg("token", |flag| flag.short(None))
        .mut_arg(DIR, |flag| flag.hide(false).visible_alias("dir"))
        .arg(
            Arg::new(SERVER)
                .long(SERVER)
                .short('s')
                .value_name("URL")
                .action(ArgAction::Append)
                .help("The same as --endpoint; port 6443 means 2379")
                .help_heading("Server to ask"),
        )
        // A certificate opens the server, so a token is taken and not used.
        .arg(Arg::new("etcd-token").long("etcd-token").short('t').hide(true))
    };
    let name = |help| {
        Arg::new("name").long("name").value_name("NAME").default_value("on-demand").help(help)
    };
    clap::Command::new("etcd-snapshot")
        .about("Backups of the datastore: make one, list, delete and prune them; as in K3s")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            subcommand("save")
                .about("Make a backup now, on the server that is asked")
                .mut_arg(COMPRESS, |flag| flag.hide(false).visible_alias("snapshot-compress"))
                .arg(name("What the file's name begins with; server and time follow")),
        )
        .subcommand(
            subcommand("ls")
                .visible_aliases(["list", "l"])
                .about("List the backups of all servers")
                .arg(formats(&["table", "json", "yaml"])),
        )
        .subcommand(
            subcommand("delete").about("Delete backups, on all servers").arg(
                Arg::new("backup")
                    .required(true)
                    .num_args(1..)
                    .value_name("BACKUP")
                    .help("Its name, as `ls` shows it"),
            ),
        )
        .subcommand(
            subcommand("prune")
                .about("Delete all but the newest backups of a name, on each server")
                .mut_arg(RETENTION, |flag| flag.hide(false).visible_alias("snapshot-retention"))
                .arg(name("What their names begin with")),
        )
        .subcommand(
            with_keys(clap::Command::new(VERIFY), false)
                .about("Read all of a backup, and tell whether it can be restored here")
                .arg(
                    Arg::new("backup")
                        .required(true)
                        .value_name("BACKUP")
                        .value_parser(clap::value_parser!(PathBuf))
                        .help("A file, or the name of a backup on this server"),
                ),
        )
        .after_help(AFTER_HELP)
}

/// The backup to verify, if that is asked for.
pub(super) fn to_verify(matches: &ArgMatches) -> Option<(&ArgMatches, PathBuf)> {
    let (_, matches) = matches.subcommand().filter(|(name, _)| *name == VERIFY)?;
    Some((matches, matches.get_one::<PathBuf>("backup").cloned().unwrap_or_default()))
}

/// What was asked for, and the rest of its arguments.
pub(super) fn order(matches: &ArgMatches) -> (&ArgMatches, Order) {
    let Some((name, matches)) = matches.subcommand() else {
        unreachable!("clap asks for a subcommand of etcd-snapshot")
    };
    let last = |name| matches.get_many::<String>(name).into_iter().flatten().last();
    let task = match name {
        "save" => Task::Save {
            name: last("name").cloned().unwrap_or_default(),
            compress: last(COMPRESS).and_then(|text| kinds::boolean(text).ok()),
        },
        "delete" => {
            let names = matches.get_many::<String>("backup").into_iter().flatten();
            Task::Delete(names.cloned().collect())
        }
        "prune" => Task::Prune {
            name: last("name").cloned().unwrap_or_default(),
            retention: last(RETENTION).and_then(|text| text.parse().ok()),
        },
        _ => Task::List,
    };
    let dir = last(DIR).cloned().unwrap_or_default();
    (matches, Order { dir, task, s3: S3Texts::default() })
}
