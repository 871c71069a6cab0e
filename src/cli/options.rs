//! What several subcommands have in common: the keys as flags, the server to ask, the form of the
//! output.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::builder::{PossibleValue, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches};

use k3s_server_settings::config::keys::{KEYS, find};
use k3s_server_settings::config::{CommandLineArgument, ConfigKey, Repeat, ValueKind};

pub(super) const AFTER_HELP: &str =
    "Exit status: 0 done, 1 failed, 64 wrong usage, 78 wrong configuration.";

/// K3s' name for the server to ask.
pub(super) const SERVER: &str = "etcd-server";

/// Form of an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// For people.
    Text,
    /// For programs.
    Json,
    /// For a configuration file.
    Yaml,
}

/// K3s asks its supervisor, which is at another port than the datastore.
pub(super) fn without_supervisor(endpoint: &str) -> String {
    endpoint
        .strip_suffix(":6443")
        .map_or_else(|| endpoint.to_owned(), |host| format!("{host}:2379"))
}

/// A flag without a value.
pub(super) fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

/// Adds what leads to a running server.
pub(super) fn on_server(command: clap::Command) -> clap::Command {
    let file = |name: &'static str, help: &'static str| {
        Arg::new(name)
            .long(name)
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help(help)
            .help_heading("Server to ask")
    };
    with_keys(command, false)
        .mut_arg("db-dir", |flag| flag.hide(false))
        .arg(
            Arg::new("endpoint")
                .long("endpoint")
                .value_name("URL")
                .action(ArgAction::Append)
                .help("Client API of any server [default: this host's own]")
                .help_heading("Server to ask"),
        )
        .arg(file("cacert", "Certificate authority [default: tls/ca.crt in db-dir]"))
        .arg(file("cert", "Client certificate [default: tls/client.crt in db-dir]"))
        .arg(file("key", "Its key [default: tls/client.key in db-dir]"))
}

/// Adds every key as a flag. Where they are not what the subcommand is about, only `config` is
/// shown, and `-o` is free for the form of the output.
pub(super) fn with_keys(command: clap::Command, shown: bool) -> clap::Command {
    KEYS.iter().fold(command, |command, key| {
        let visible = !key.hidden && (shown || key.name == "config");
        let letter = key.short.filter(|letter| shown || *letter != 'o');
        command.arg(flag(key).short(letter).hide(!visible))
    })
}

fn flag(key: &'static ConfigKey) -> Arg {
    let mut flag = Arg::new(key.name)
        .long(key.name)
        .action(ArgAction::Append)
        .value_name(key.kind.placeholder())
        .help(help(key))
        .help_heading(key.group.heading());
    flag = if key.kind == ValueKind::Bool {
        flag.num_args(0..=1).require_equals(true).default_missing_value("true")
    } else {
        flag.num_args(1).allow_hyphen_values(true)
    };
    let words = if let ValueKind::OneOf(words) = key.kind { words } else { &[] };
    flag.value_parser(AnyText(words))
}

fn help(key: &ConfigKey) -> String {
    let mut help = key.help.to_owned();
    let default = if key.default_note.is_empty() { key.default } else { key.default_note };
    if !default.is_empty() && default != "false" {
        help.push_str(&format!(" [default: {default}]"));
    }
    if let Some(variable) = key.environment.first() {
        help.push_str(&format!(" [env: {variable}]"));
    }
    if key.repeat != Repeat::Once {
        help.push_str(" [list]");
    }
    if key.critical {
        help.push_str(" [same on all servers]");
    }
    help
}

pub(super) fn output() -> Arg {
    Arg::new("output")
        .long("output")
        .short('o')
        .value_name("FORMAT")
        .value_parser(["text", "json"])
        .default_value("text")
        .help("Form of the output")
}

pub(super) fn formats(names: &[&'static str]) -> Arg {
    Arg::new("output")
        .long("output")
        .short('o')
        .value_name("FORMAT")
        .value_parser(clap::builder::PossibleValuesParser::new(names))
        .default_value("table")
        .help("Form of the output")
}

pub(super) fn directory_argument() -> Arg {
    Arg::new("directory")
        .required(true)
        .value_name("DIR")
        .value_parser(clap::value_parser!(PathBuf))
        .help("Directory of the node (db-dir)")
}

/// The keys that were given as flags.
pub(super) fn given(matches: &ArgMatches) -> Vec<CommandLineArgument> {
    KEYS.iter()
        .flat_map(|key| {
            let texts =
                matches.try_get_many::<String>(key.name).ok().flatten().into_iter().flatten();
            texts.map(|text| CommandLineArgument::new(key, text)).collect::<Vec<_>>()
        })
        .collect()
}

/// K3s' flag library takes `-cluster-init` for `--cluster-init`; so do we, for whole names only.
pub(super) fn with_two_dashes(arguments: &[OsString]) -> Vec<OsString> {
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
        is_value = key.is_some_and(|key| key.kind != ValueKind::Bool) && !bare.contains('=');
        match key {
            Some(key) if 1 < key.name.len() && !text.starts_with("--") => {
                OsString::from(format!("-{text}"))
            }
            _ => argument.clone(),
        }
    };
    arguments.iter().map(one).collect()
}

/// Takes any text, so that a wrong value is reported like one in a file; offers the right ones to
/// the shell.
#[derive(Clone, Copy)]
pub(super) struct AnyText(pub(super) &'static [&'static str]);

impl TypedValueParser for AnyText {
    type Value = String;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        StringValueParser::new().parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        if self.0.is_empty() {
            return None;
        }
        Some(Box::new(self.0.iter().map(|word| PossibleValue::new(*word))))
    }
}
