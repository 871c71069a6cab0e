//! Arguments that several commands share: the configuration keys as flags, the server to connect
//! to, and the output format.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches};

use k3s_server_settings::config::keys::{KEYS, find};
use k3s_server_settings::config::{CommandLineArgument, ConfigKey, RepeatMode, ValueKind};

pub(super) const AFTER_HELP: &str =
    "Exit status: 0 success, 1 failure, 64 invalid usage, 78 invalid configuration.";

/// The output format of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputFormat {
    /// Text or a table.
    Text,
    Json,
    Yaml,
}

/// Replaces K3s' supervisor port with the datastore's client port, so that URLs meant for `k3s
/// etcd-snapshot` work.
pub(super) fn without_supervisor(endpoint: &str) -> String {
    endpoint
        .strip_suffix(":6443")
        .map_or_else(|| endpoint.to_owned(), |host| format!("{host}:2379"))
}

/// The flags that are generated from the table of configuration keys. Flatten this into every
/// command that reads the configuration; their values reach [`super::call::CommandContext::given`].
///
/// The help lists only `--config`, unless `SHOWN` is set.
pub(super) struct ConfigFlags<const SHOWN: bool = false>;

impl<const SHOWN: bool> Args for ConfigFlags<SHOWN> {
    fn augment_args(command: clap::Command) -> clap::Command {
        // All keys for all commands would be thousands of flags, so clap adds the others
        // only to the command that runs.
        let keys = KEYS.iter().filter(|key| SHOWN || COMMON_KEYS.contains(&key.name));
        let command = with_keys(command, keys, SHOWN);
        if SHOWN { command } else { command.defer(with_other_keys) }
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl<const SHOWN: bool> FromArgMatches for ConfigFlags<SHOWN> {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self)
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

/// [`ConfigFlags`] for a command whose help also lists `--db-dir`.
#[derive(Args)]
#[command(mut_arg("db-dir", |flag| flag.hide(false)))]
pub(super) struct ConfigFlagsWithDbDir {
    #[command(flatten)]
    keys: ConfigFlags,
}

pub(super) const TARGET_HEADING: &str = "Connection";

/// The flags that select the running server to connect to, and the TLS files to use.
#[derive(Args)]
pub(super) struct TargetFlags {
    #[command(flatten)]
    keys: ConfigFlagsWithDbDir,
    /// Client API URL of any server in the cluster [default: the server on this host]
    #[arg(long, value_name = "URL", help_heading = TARGET_HEADING)]
    pub(super) endpoint: Vec<String>,
    /// CA certificate that verifies the server [default: tls/ca.crt in db-dir]
    #[arg(long, value_name = "FILE", help_heading = TARGET_HEADING)]
    pub(super) cacert: Option<PathBuf>,
    /// Client certificate [default: tls/client.crt in db-dir]
    #[arg(long, value_name = "FILE", help_heading = TARGET_HEADING)]
    pub(super) cert: Option<PathBuf>,
    /// Private key of the client certificate [default: tls/client.key in db-dir]
    #[arg(long, value_name = "FILE", help_heading = TARGET_HEADING)]
    pub(super) key: Option<PathBuf>,
}

/// The keys that the help of most commands lists.
const COMMON_KEYS: [&str; 2] = ["config", "db-dir"];

/// Adds the hidden flags that [`ConfigFlags`] defers. A command has only one deferred function, so
/// one that replaces this function must call it.
pub(super) fn with_other_keys(command: clap::Command) -> clap::Command {
    with_keys(command, KEYS.iter().filter(|key| !COMMON_KEYS.contains(&key.name)), false)
}

/// Adds configuration keys as flags. Unless `shown` is set, the help lists only `--config`, and
/// `-o` is left free for the output format. A letter that the command uses itself stays its own.
fn with_keys(
    command: clap::Command,
    keys: impl Iterator<Item = &'static ConfigKey>,
    shown: bool,
) -> clap::Command {
    keys.fold(command, |command, key| {
        let visible = !key.hidden && (shown || key.name == "config");
        let is_taken = |letter| command.get_arguments().any(|it| it.get_short() == Some(letter));
        let letter = key.short.filter(|&letter| (shown || letter != 'o') && !is_taken(letter));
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
    if key.repeat != RepeatMode::Once {
        help.push_str(" [list]");
    }
    if key.critical {
        help.push_str(" [same on all servers]");
    }
    help
}

/// The `--output` flag of a command that prints text or JSON.
#[derive(Args)]
pub(super) struct TextOrJson {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    #[arg(value_parser = format_parser(&["text", "json"]))]
    pub(super) output: OutputFormat,
}

/// The `--output` flag of a command that prints a table or JSON.
#[derive(Args)]
pub(super) struct TableOrJson {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    #[arg(value_parser = format_parser(&["table", "json"]))]
    pub(super) output: OutputFormat,
}

/// The `--output` flag of a command that prints a table, JSON or YAML.
#[derive(Args)]
pub(super) struct TableJsonOrYaml {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    #[arg(value_parser = format_parser(&["table", "json", "yaml"]))]
    pub(super) output: OutputFormat,
}

fn format_parser(names: &[&'static str]) -> impl TypedValueParser<Value = OutputFormat> + use<> {
    PossibleValuesParser::new(names).map(|name| match name.as_str() {
        "json" => OutputFormat::Json,
        "yaml" => OutputFormat::Yaml,
        _ => OutputFormat::Text,
    })
}

/// The positional argument of a command that works on a data directory.
#[derive(Args)]
pub(super) struct DirectoryArgument {
    /// Data directory of the server (db-dir)
    #[arg(value_name = "DIR")]
    pub(super) directory: PathBuf,
}

/// Returns the configuration keys that were given as flags at one level of subcommand.
pub(super) fn given(matches: &ArgMatches) -> Vec<CommandLineArgument> {
    KEYS.iter()
        .flat_map(|key| {
            let texts =
                matches.try_get_many::<String>(key.name).ok().flatten().into_iter().flatten();
            texts.map(|text| CommandLineArgument::new(key, text)).collect::<Vec<_>>()
        })
        .collect()
}

/// Rewrites `-cluster-init` to `--cluster-init`, because K3s' flag library accepts both. Only the
/// full names of configuration keys are rewritten.
pub(super) fn with_two_dashes(arguments: &[OsString]) -> Vec<OsString> {
    let mut rewritten = arguments.to_vec();
    let mut remaining = rewritten.iter_mut();

    while let Some(argument) = remaining.next() {
        let text = argument.to_str().unwrap_or_default();
        if text == "--" {
            break;
        }
        if !text.starts_with('-') {
            continue;
        }

        let name = text.trim_start_matches('-').split('=').next().unwrap_or_default();
        let Some(key) = find(name) else { continue };

        // The flag's value stays as it is, even if it looks like a flag.
        if key.kind != ValueKind::Bool && !text.contains('=') {
            remaining.next();
        }
        if key.name.len() > 1 && !text.starts_with("--") {
            *argument = OsString::from(format!("-{text}"));
        }
    }

    rewritten
}

/// A value parser that offers the valid values for shell completion but accepts any text, so that
/// an invalid value is reported in the same way as one in a file.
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
