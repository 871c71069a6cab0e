//! The `etcd-snapshot` command. It has the same command line as K3s', so that existing scripts keep
//! working.

pub(super) mod requests;

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgMatches, Args, FromArgMatches, Subcommand};

use self::requests::{SnapshotCommand, SnapshotOperation};
use super::admin::AdminError;
use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::{
    AFTER_HELP, ConfigFlags, OutputFormat, TARGET_HEADING, TableJsonOrYaml, TargetFlags,
    with_other_keys,
};
use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_data::restore;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{ConfigKey, S3Texts, kinds};

const DIR: &str = "etcd-snapshot-dir";
const NAME: &str = "etcd-snapshot-name";
const COMPRESS: &str = "etcd-snapshot-compress";
const RETENTION: &str = "etcd-snapshot-retention";

const S3_RETENTION: &str = "etcd-s3-retention";

/// The keys that determine how to connect to this host's server.
const TO_SERVER: [&str; 5] = ["config", "db-dir", "client-listen", "node-ip", "insecure-http"];

/// The way a subcommand treats a configuration key that is given as a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Applied,
    /// The flag is rejected. It concerns backups, so ignoring it could save or delete the wrong
    /// ones.
    Refused,
    /// The flag is ignored with a warning. It does not concern backups, and scripts written for K3s
    /// may pass it.
    Needless,
}

fn effect(key: &ConfigKey, subcommand: &str) -> Effect {
    match (key.name, subcommand) {
        (DIR, _) | (NAME, "save" | "prune") | (COMPRESS, "save") => Effect::Applied,
        (RETENTION | S3_RETENTION, "prune") => Effect::Applied,
        (S3_RETENTION, _) => Effect::Needless,
        (name, _) if name.starts_with("etcd-s3") || TO_SERVER.contains(&name) => Effect::Applied,
        (name, _) if name.contains("-snapshot") || name == "backup-copies" => Effect::Refused,
        _ => Effect::Needless,
    }
}

/// Makes the parser reject the flags that this subcommand would ignore unsafely, and invalid
/// values.
fn strict(command: clap::Command) -> clap::Command {
    KEYS.iter().fold(command, |command, key| {
        let subcommand = command.get_name().to_owned();
        let effect = effect(key, &subcommand);
        let check = move |text: &str| match effect {
            Effect::Refused => Err(format!("`{subcommand}` does not use this flag; remove it")),
            Effect::Applied | Effect::Needless if text.is_empty() => Err("expected a value".into()),
            Effect::Applied | Effect::Needless => kinds::check(key.kind, text)
                .map(|()| text.to_owned())
                .map_err(|wrong| format!("expected {}", wrong.expected)),
        };
        let is_checked = effect == Effect::Refused
            || [NAME, COMPRESS, RETENTION, S3_RETENTION].contains(&key.name);
        if is_checked {
            command.mut_arg(key.name, |flag| flag.value_parser(check))
        } else {
            command
        }
    })
}

/// Shows the flags that `k3s etcd-snapshot` has, with K3s' aliases.
fn like_k3s(command: clap::Command) -> clap::Command {
    // K3s also accepts these without the prefix, as in `--s3-bucket`.
    let show = |command: clap::Command, name: &'static str| {
        command
            .mut_arg(name, |flag| flag.hide(false).visible_alias(name.trim_start_matches("etcd-")))
    };
    let s3 = KEYS.iter().map(|key| key.name).filter(|name| name.starts_with("etcd-s3"));
    let command = s3
        .fold(command, show)
        .mut_arg("server", |flag| flag.short(None))
        .mut_arg("token", |flag| flag.short(None))
        .mut_arg(DIR, |flag| flag.hide(false).visible_alias("dir"));
    match command.get_name() {
        "save" => show(command, COMPRESS),
        "prune" => show(command, RETENTION),
        _ => command,
    }
}

/// Create, list, delete, prune or verify backups, like `k3s etcd-snapshot`
#[derive(Subcommand)]
#[command(after_help = AFTER_HELP)]
pub(super) enum EtcdSnapshotCommand {
    /// Create a backup on the server that this command connects to
    Save {
        #[command(flatten)]
        flags: SnapshotFlags,
        /// Prefix of the file name; the server name and the time are appended
        #[arg(long, default_value = "on-demand", conflicts_with = NAME)]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
    /// List the backups on all servers
    #[command(visible_aliases = ["list", "l"])]
    Ls {
        #[command(flatten)]
        flags: SnapshotFlags,
        #[command(flatten)]
        format: TableJsonOrYaml,
    },
    /// Delete backups from all servers
    Delete {
        #[command(flatten)]
        flags: SnapshotFlags,
        /// Name of a backup, as shown by `ls`
        #[arg(required = true)]
        backup: Vec<String>,
    },
    /// Delete all but the newest backups with a given prefix, on each server
    Prune {
        #[command(flatten)]
        flags: SnapshotFlags,
        /// Prefix of the backups to prune
        #[arg(long, default_value = "on-demand", conflicts_with = NAME)]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
    /// Read a whole backup and report whether it can be restored on this server
    Verify {
        #[command(flatten)]
        keys: ConfigFlags,
        /// Path of a backup file, or the name of a backup on this server
        backup: PathBuf,
    },
}

/// The flags of every subcommand that connects to a server.
#[derive(Args)]
pub(super) struct SnapshotFlags {
    #[command(flatten)]
    target: TargetFlags,
    #[command(flatten)]
    keys: SnapshotKeys,
    /// K3s' name for --endpoint; port 6443 is replaced by 2379
    #[arg(short = 's', long, value_name = "URL", help_heading = TARGET_HEADING)]
    etcd_server: Vec<String>,
    // Accepted for K3s' scripts but unused, because the client certificate authenticates.
    #[arg(short = 't', long, hide = true)]
    etcd_token: Option<String>,
}

/// The configuration keys that were given as flags, each with its last value.
///
/// As [`Args`], this type adapts the generated flags to the command line of `k3s etcd-snapshot`.
struct SnapshotKeys(Vec<(&'static ConfigKey, String)>);

impl SnapshotKeys {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key.name == name).map(|(_, text)| text.as_str())
    }
}

impl Args for SnapshotKeys {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.defer(|command| like_k3s(strict(with_other_keys(command))))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SnapshotKeys {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let last = |key: &ConfigKey| matches.get_many::<String>(key.name)?.next_back().cloned();
        Ok(Self(KEYS.iter().filter_map(|key| Some((key, last(key)?))).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

pub(super) fn run(
    command: EtcdSnapshotCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    match Task::from(command) {
        Task::Verify(backup) => {
            let report = block_on(restore::verify(&call.config()?, &host::env(), &backup))?;
            let report = report.map_err(|error| CommandFailure::of(&error))?;
            Ok(writeln!(call.out, "{report}")?)
        }
        Task::Request { request, target, format } => {
            let request = SnapshotCommand { s3: s3(call), ..*request };
            let connection = call.connection(&target)?;
            match block_on(requests::run(&connection, &request, format, call.out))? {
                Err(AdminError::Connection(_))
                    if request.task == SnapshotOperation::List && target.endpoint.is_empty() =>
                {
                    Ok(block_on(requests::list_locally(&call.config()?, format, call.out))??)
                }
                done => Ok(done?),
            }
        }
    }
}

/// Returns the S3 settings that this command sends to the server, as `k3s etcd-snapshot` does.
fn s3(call: &CommandContext<'_>) -> S3Texts {
    let flags = call.given.iter().filter_map(|given| Some((given.key.name, given.items.last()?)));
    let flags = S3Texts::new(flags.map(|(name, item)| (name, &item.text)));
    // Without a readable configuration, for example on a workstation, only the flags are used.
    call.config().map_or(flags, |config| config.backups.s3.clone())
}

/// The work that a subcommand stands for.
enum Task {
    /// Read a backup in this process.
    Verify(PathBuf),
    /// Send a request to a server.
    Request { request: Box<SnapshotCommand>, target: TargetFlags, format: OutputFormat },
}

impl From<EtcdSnapshotCommand> for Task {
    fn from(command: EtcdSnapshotCommand) -> Self {
        let mut format = OutputFormat::Text;
        let (subcommand, task, flags) = match command {
            EtcdSnapshotCommand::Verify { backup, .. } => return Self::Verify(backup),
            EtcdSnapshotCommand::Save { flags, name } => {
                let name = flags.keys.get(NAME).map_or(name, str::to_owned);
                let compress = flags.keys.get(COMPRESS).and_then(|text| kinds::boolean(text).ok());
                ("save", SnapshotOperation::Save { name, compress }, flags)
            }
            EtcdSnapshotCommand::Ls { flags, format: chosen } => {
                format = chosen.output;
                ("ls", SnapshotOperation::List, flags)
            }
            EtcdSnapshotCommand::Delete { flags, backup } => {
                ("delete", SnapshotOperation::Delete(backup), flags)
            }
            EtcdSnapshotCommand::Prune { flags, name } => {
                let name = flags.keys.get(NAME).map_or(name, str::to_owned);
                let count = flags
                    .keys
                    .get(RETENTION)
                    .and_then(|text| kinds::integer(text, 0, i64::MAX).ok());
                let retention = count.and_then(|count| count.try_into().ok());
                ("prune", SnapshotOperation::Prune { name, retention }, flags)
            }
        };

        let SnapshotFlags { mut target, keys, etcd_server, etcd_token } = flags;
        target.endpoint.extend(etcd_server);

        let mut applied = Vec::new();
        let mut needless = Vec::new();
        for (key, text) in &keys.0 {
            let effect = effect(key, subcommand);
            if effect == Effect::Applied {
                applied.push((key.name, text));
            } else if effect == Effect::Needless {
                needless.push(key.name);
            }
        }
        if etcd_token.is_some() {
            needless.push("etcd-token");
        }

        let request = Box::new(SnapshotCommand {
            dir: keys.get(DIR).unwrap_or_default().to_owned(),
            task,
            s3: S3Texts::default(),
            s3_flags: S3Texts::given(applied),
            needless,
        });
        Self::Request { request, target, format }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<SnapshotCommand, String> {
        let words = ["etcd-snapshot"].into_iter().chain(line.split(' '));
        let parser = EtcdSnapshotCommand::augment_subcommands(clap::Command::new("etcd-snapshot"));
        let matches = parser.try_get_matches_from(words).map_err(|error| error.to_string())?;
        match Task::from(EtcdSnapshotCommand::from_arg_matches(&matches).unwrap()) {
            Task::Request { request, .. } => Ok(*request),
            Task::Verify(_) => panic!("{line} sends no request"),
        }
    }

    #[test]
    fn both_name_flags_set_the_prefix() {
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
