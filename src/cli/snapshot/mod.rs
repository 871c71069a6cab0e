//! `etcd-snapshot`, with K3s' own command line, so that scripts go on working.

mod requests;

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};

use self::requests::{SnapshotCommand, SnapshotOperation};
use super::call::Call;
use super::failure::CommandFailure;
use super::failure::failed;
use super::options::SERVER;
use super::options::{AFTER_HELP, formats, on_server, with_keys};
use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_data::restore;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{ConfigKey, S3Texts, kinds};

const VERIFY: &str = "verify";
const DIR: &str = "etcd-snapshot-dir";
const NAME: &str = "etcd-snapshot-name";
const COMPRESS: &str = "etcd-snapshot-compress";
const RETENTION: &str = "etcd-snapshot-retention";

const S3_RETENTION: &str = "etcd-s3-retention";
const TOKEN: &str = "etcd-token";

/// The keys that lead to this host's server.
const TO_SERVER: [&str; 5] = ["config", "db-dir", "client-listen", "node-ip", "insecure-http"];

/// What a key does as a flag of a subcommand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Obeyed,
    /// It is about backups, so ignoring it could save or delete other ones than were meant.
    Refused,
    /// It is about something else: a warning, so that scripts for K3s go on working.
    Needless,
}

fn effect(key: &ConfigKey, subcommand: &str) -> Effect {
    match (key.name, subcommand) {
        (DIR, _) | (NAME, "save" | "prune") | (COMPRESS, "save") => Effect::Obeyed,
        (RETENTION | S3_RETENTION, "prune") => Effect::Obeyed,
        (S3_RETENTION, _) => Effect::Needless,
        (name, _) if name.starts_with("etcd-s3") || TO_SERVER.contains(&name) => Effect::Obeyed,
        (name, _) if name.contains("-snapshot") || name == "backup-copies" => Effect::Refused,
        _ => Effect::Needless,
    }
}

/// Refuses the flags that a subcommand would not obey, and values that it could not read.
fn strict(command: clap::Command, subcommand: &'static str) -> clap::Command {
    KEYS.iter().fold(command, |command, key| {
        let check = move |text: &str| match effect(key, subcommand) {
            Effect::Refused => Err(format!("`{subcommand}` does not use this flag; leave it out")),
            Effect::Obeyed | Effect::Needless if text.is_empty() => Err("expected a value".into()),
            Effect::Obeyed | Effect::Needless => kinds::check(key.kind, text)
                .map(|()| text.to_owned())
                .map_err(|wrong| format!("expected {}", wrong.expected)),
        };
        let is_checked = effect(key, subcommand) == Effect::Refused
            || [NAME, COMPRESS, RETENTION, S3_RETENTION].contains(&key.name);
        if is_checked {
            command.mut_arg(key.name, |flag| flag.value_parser(check))
        } else {
            command
        }
    })
}

fn name_flag(help: &'static str) -> Arg {
    Arg::new("name")
        .long("name")
        .value_name("NAME")
        .default_value("on-demand")
        .value_parser(clap::builder::NonEmptyStringValueParser::new())
        .conflicts_with(NAME)
        .help(help)
}

pub(super) fn parser() -> clap::Command {
    let s3 = || KEYS.iter().filter(|key| key.name.starts_with("etcd-s3"));
    let subcommand = |name: &'static str| {
        // K3s calls them `--s3-bucket`, too.
        s3().fold(strict(on_server(clap::Command::new(name)), name), |command, key| {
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
        // A certificate opens the server, so a token is needless.
        .arg(Arg::new(TOKEN).long(TOKEN).short('t').hide(true))
    };
    clap::Command::new("etcd-snapshot")
        .about("Backups of the datastore: make one, list, delete and prune them; as in K3s")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            subcommand("save")
                .about("Make a backup now, on the server that is asked")
                .mut_arg(COMPRESS, |flag| flag.hide(false).visible_alias("snapshot-compress"))
                .arg(name_flag("What the file's name begins with; server and time follow")),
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
                .arg(name_flag("What their names begin with")),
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

pub(super) fn run(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    if call.subcommand() == Some(VERIFY) {
        let (config, backup) =
            (call.config()?, call.value::<PathBuf>("backup").unwrap_or_default());
        let said = block_on(restore::verify(&config, &host::env(), &backup))?;
        let said = said.map_err(|error| failed(&error).remedied(error.remedy()))?;
        return Ok(writeln!(call.out, "{said}")?);
    }
    let order = SnapshotCommand {
        s3: s3(call),
        ..order(call.subcommand().unwrap_or_default(), call.matches)
    };
    Ok(block_on(requests::run(&call.connection()?, &order, call.format(), call.out))??)
}

/// What this command knows of S3, for the server that is to use it; as in K3s.
fn s3(call: &Call<'_>) -> S3Texts {
    let flags = call.given.iter().filter_map(|given| Some((given.key.name, given.items.last()?)));
    let flags = S3Texts::new(flags.map(|(name, item)| (name, &item.text)));
    // Without a readable configuration, as on a PC, there are the flags.
    call.config().map_or(flags, |config| config.backups.s3.clone())
}

/// What the subcommand of this name asks for.
fn order(name: &str, matches: &ArgMatches) -> SnapshotCommand {
    let last = |name| matches.get_many::<String>(name).into_iter().flatten().last();
    let series = || last(NAME).or_else(|| last("name")).cloned().unwrap_or_default();
    let task = match name {
        "save" => SnapshotOperation::Save {
            name: series(),
            compress: last(COMPRESS).and_then(|text| kinds::boolean(text).ok()),
        },
        "delete" => {
            let names = matches.get_many::<String>("backup").into_iter().flatten();
            SnapshotOperation::Delete(names.cloned().collect())
        }
        "prune" => SnapshotOperation::Prune {
            name: series(),
            retention: last(RETENTION)
                .and_then(|text| kinds::integer(text, 0, i64::MAX).ok()?.try_into().ok()),
        },
        _ => SnapshotOperation::List,
    };
    let dir = last(DIR).cloned().unwrap_or_default();
    let is_given = |name: &&str| matches.value_source(name) == Some(ValueSource::CommandLine);
    let keys =
        |wanted| KEYS.iter().filter(move |key| effect(key, name) == wanted).map(|key| key.name);
    let needless = keys(Effect::Needless).chain([TOKEN]).filter(is_given).collect();
    let s3_flags = S3Texts::given(keys(Effect::Obeyed).filter_map(|key| Some((key, last(key)?))));
    SnapshotCommand { dir, task, s3: S3Texts::default(), s3_flags, needless }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<SnapshotCommand, String> {
        let words = ["etcd-snapshot"].into_iter().chain(line.split(' '));
        let matches = parser().try_get_matches_from(words).map_err(|error| error.to_string())?;
        let (name, matches) = matches.subcommand().unwrap();
        Ok(order(name, matches))
    }

    #[test]
    fn both_flags_name_the_series() {
        for flag in ["--name", "--etcd-snapshot-name"] {
            let order = parsed(&format!("prune {flag} nightly --snapshot-retention 2")).unwrap();
            assert_eq!(
                order.task,
                SnapshotOperation::Prune { name: "nightly".into(), retention: Some(2) }
            );
            let order = parsed(&format!("save {flag} nightly")).unwrap();
            assert_eq!(
                order.task,
                SnapshotOperation::Save { name: "nightly".into(), compress: None }
            );
        }
    }

    #[test]
    fn a_flag_is_obeyed_refused_or_named_in_a_warning() {
        for (line, expected) in [
            ("prune --name a --etcd-snapshot-name b", "cannot be used with"),
            ("prune --name=", "--name"),
            ("prune --etcd-snapshot-name=", "expected a value"),
            ("prune --snapshot-retention many", "'many' for '--etcd-snapshot-retention"),
            ("save --snapshot-compress=perhaps", "'perhaps'"),
            ("save --etcd-snapshot-retention 3", "`save` does not use this flag"),
            ("delete a --etcd-snapshot-name b", "`delete` does not use this flag"),
            ("ls --etcd-disable-snapshots", "`ls` does not use this flag"),
        ] {
            let error = parsed(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
        let order = parsed("ls --data-dir /k3s -t secret --db-dir /db --s3=false").unwrap();
        assert_eq!(order.needless, ["data-dir", "etcd-token"]);
        assert_eq!(Vec::from_iter(order.s3_flags.pairs()), [("etcd-s3", "false")]);
    }
}
