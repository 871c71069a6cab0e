//! Turns a K3s configuration into a checked [`Config`], or into everything that is wrong with it.
//!
//! A configuration error on a Raspberry Pi in a cupboard costs an afternoon; K3s reports one at a
//! time, without a line, or not at all. Here every value keeps the place it came from, every check
//! runs, and each message says what was found, what was expected and what to write.
//!
//! # Shape
//!
//! [`load`] reads files and calls [`resolve`], which is pure: texts, arguments, variables in,
//! [`Loaded`] or [`Problems`] out. The table [`keys::KEYS`] drives all of it.
//!
//! # Invariants
//!
//! - A [`Config`] exists only if no problem is an error: this module alone can make one.
//! - The text of a secret is in no message and no `Debug` output.
//! - No input makes this module panic ([`parse_text`] and [`resolve`] are fuzzed).
//!
//! # Not here
//!
//! Comparison with the other servers (`critical_flags`), the meaning of a token (`join`).

mod address;
mod backups;
mod check;
mod cidr;
mod cluster_address;
mod datastore;
mod dropins;
mod etcd_args;
mod key;
pub mod keys;
pub mod kinds;
mod layer;
mod merge;
mod misspelled_roles;
mod network;
mod non_fatal;
mod origin;
mod primitives;
mod problem;
mod receivers;
mod s3;
mod scalar;
mod schedule;
mod secret;
mod suggest;
mod suspicious_text;
mod syntax_hints;
mod text;
mod unknown;
mod upgrades;
mod url;
mod validate;
mod values;
mod yaml;

use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::path::PathBuf;

pub use address::{Interfaces, address_of_interface, global_addresses, needs_scope};
pub use backups::{BackupSettings, is_file_name};
pub use cidr::{Cidr, Family, default_dns};
pub use cluster_address::usable_as_cluster_address;
pub use dropins::{ConfigPaths, SourceFile};
pub use etcd_args::{AutoCompaction, EtcdOptions, LogLevel, Quota};
pub use key::{ConfigKey, Group, KeyRole, Repeat, ValueKind};
pub use layer::{Assignment, Item, Layer, read as read_layer};
pub use merge::{CommandLineArgument, Settings, Variables};
pub use origin::{Origin, TextPosition};
pub use problem::{Problem, ProblemSeverity, Problems};
pub use receivers::{MessageFormat, Receiver};
pub use s3::{S3, S3Error, S3Texts};
pub use scalar::upstream_reading;
pub use schedule::CronSchedule;
pub use secret::{REDACTED, Secret};
pub use suggest::nearest;
pub use suspicious_text::{disguised, is_unfilled};
pub use text::{NoText, decode as decode_text};
pub use upgrades::Window;
pub use url::{PEER_PORT, ServerUrl};
pub use values::{
    ClusterNetworks, DatastoreArgument, Listen, Passthrough, StartMode, StorageMedium, TokenSource,
    Values,
};

/// What was found out about this host, for defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// Host name.
    pub name: Option<String>,
    /// Address of the interface with the default route.
    pub address: Option<IpAddr>,
    /// Addresses of all interfaces; none if they are not known.
    pub addresses: Vec<IpAddr>,
    /// Those of the interfaces that are up; none if they are not known.
    pub interfaces: Interfaces,
    /// The file in which systemd hands the token over (`LoadCredential=`), if it does.
    pub token_credential: Option<PathBuf>,
}

/// Everything a configuration is made of. Not `Debug`: variables and arguments may be secret.
#[derive(Clone)]
pub struct ConfigSources {
    /// Arguments, in order.
    pub command_line: Vec<CommandLineArgument>,
    /// Environment.
    pub environment: Variables,
    /// Host.
    pub host: Host,
    /// Where files are looked for.
    pub paths: ConfigPaths,
}

impl Default for ConfigPaths {
    /// The paths of an installed system.
    fn default() -> Self {
        Self {
            default_file: PathBuf::from(keys::DEFAULT_FILE),
            upstream_file: PathBuf::from(keys::UPSTREAM_FILE),
        }
    }
}

/// A checked configuration. Read-only: its values are those that were checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    values: Values,
    settings: Settings,
    files: Vec<String>,
    doubts: Problems,
    unread: Vec<&'static str>,
}

impl Deref for Config {
    type Target = Values;

    fn deref(&self) -> &Values {
        &self.values
    }
}

impl Config {
    /// The text of every value of a key: what was set, or the default.
    pub fn texts(&self, name: &str) -> Vec<&str> {
        let items = self.settings.items(name);
        if !items.is_empty() {
            return items.iter().map(|item| item.text.as_str()).collect();
        }
        let default = keys::find(name).map_or("", |key| key.default);
        default.split(',').filter(|piece| !piece.is_empty()).collect()
    }

    /// The text of a key with one value; empty if it has none.
    pub fn text(&self, name: &str) -> &str {
        match self.settings.one(name) {
            Some(item) => &item.text,
            None => keys::find(name).map_or("", |key| key.default),
        }
    }

    /// The value of a switch.
    pub fn boolean(&self, name: &str) -> bool {
        kinds::boolean(self.text(name)).unwrap_or(false)
    }

    /// Where messages go, if anywhere.
    pub fn receiver(&self) -> Option<Receiver> {
        Receiver::of(self.text("notify-url"), self.text("notify-format"))
    }

    /// What is called while all is well, if anything.
    pub fn heartbeat_url(&self) -> Option<Secret> {
        Some(self.text("heartbeat-url")).filter(|url| !url.is_empty()).map(Secret::new)
    }

    /// Where a key was set.
    pub fn origin(&self, name: &str) -> Origin {
        self.settings.origin(name)
    }

    /// The same, on a host that has got another address, or lost the one it had. One that is
    /// written stays.
    #[must_use]
    pub fn at_address(&self, found: Option<IpAddr>) -> Self {
        let mut moved = self.clone();
        if self.settings.items("node-ip").is_empty() {
            moved.values.node_ips = found.into_iter().collect();
        }
        moved
    }

    /// This configuration with `server` instead of `cluster-init`, for a first server that finds
    /// its old cluster.
    #[must_use]
    pub fn joining(&self, server: ServerUrl) -> Self {
        let mut joining = self.clone();
        joining.settings.unset("cluster-init");
        joining.values.start = StartMode::Join(server);
        joining
    }

    /// The same, for a K3s that keeps its data in this directory.
    #[must_use]
    pub fn with_data_dir(&self, data_dir: PathBuf) -> Self {
        Self { values: Values { data_dir, ..self.values.clone() }, ..self.clone() }
    }

    /// What was set, with origins, before defaults.
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// What keeps a server from its first start, and only is a warning later: lines that may have
    /// been meant to decide which server bootstraps a cluster, and do not.
    pub const fn doubts(&self) -> &Problems {
        &self.doubts
    }

    /// The keys whose values are wrong, and were left out by [`load_to_run`].
    pub fn unread(&self) -> &[&'static str] {
        &self.unread
    }

    /// Files that were read, in order.
    pub fn files(&self) -> &[String] {
        &self.files
    }
}

/// What to do on a server where nothing is configured.
pub const FIRST_STEPS: &str = "nothing is configured yet. In /etc/k3s/config.yaml write, on the first server, `cluster-init: true`; on every other one `server: https://ADDRESS:6443` with the first one's address, and `token: TEXT` with what `k3s-server token --show` prints there. Then run `systemctl start k3s-server`";

impl fmt::Debug for ConfigSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").finish_non_exhaustive()
    }
}

/// A configuration and what is worth saying about it: warnings and notes, no errors.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// Sorted.
    pub problems: Problems,
    /// What it was made of, to make it again.
    pub request: ConfigSources,
}

/// Reads the files that apply and checks everything.
pub fn load(request: &ConfigSources) -> Result<Loaded, Problems> {
    let (sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    resolve(&sources, problems, request)
}

/// The file for the settings that are carried over from K3s; `None` if no files are read.
pub fn carried_file(request: &ConfigSources) -> Option<PathBuf> {
    dropins::carried(&request.command_line, &request.environment, &request.paths)
}

/// As [`load`], with this text in the place of the [`carried_file`].
pub fn load_carrying(request: &ConfigSources, text: &str) -> Result<Loaded, Problems> {
    let (mut sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    let name = carried_file(request).unwrap_or_default().display().to_string();
    sources.retain(|source| source.name != name);
    if !text.is_empty() {
        sources.insert(0, SourceFile { name, bytes: text.into(), mode: 0o640 });
    }
    resolve(&sources, problems, request)
}

/// What is written, without a check: also of K3s' own files.
pub fn written(request: &ConfigSources) -> Settings {
    let (sources, _) = dropins::read(&request.command_line, &request.environment, &request.paths);
    let layers: Vec<_> = sources.iter().map(|one| read_layer(&one.name, &one.bytes).0).collect();
    Settings::merge(&layers, &request.command_line, &request.environment)
}

/// Checks texts that were already read. Pure.
pub fn resolve(
    sources: &[SourceFile],
    problems: Problems,
    request: &ConfigSources,
) -> Result<Loaded, Problems> {
    resolve_sparing(sources, problems, request, false)
}

/// As [`load`], for the daemon and the commands that work on a running cluster: a wrong value of a
/// key that cannot endanger data is a warning. [`Config::unread`] names those keys.
pub fn load_to_run(request: &ConfigSources) -> Result<Loaded, Problems> {
    let (sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    resolve_sparing(&sources, problems, request, true)
}

fn resolve_sparing(
    sources: &[SourceFile],
    mut problems: Problems,
    request: &ConfigSources,
    spares: bool,
) -> Result<Loaded, Problems> {
    let mut layers = Vec::new();
    let mut doubts = Problems::default();
    for source in sources {
        let (mut layer, found) = layer::read(&source.name, &source.bytes);
        problems.append(found);
        doubts.append(std::mem::take(&mut layer.doubts));
        if let Some(problem) = readable_secret(source, &layer) {
            problems.push(problem);
        }
        layers.push(layer);
    }
    let mut settings = Settings::merge(&layers, &request.command_line, &request.environment);
    let (mut values, mut found) = validate::validate(&settings, &request.host);
    let mut unread = Vec::new();
    if spares && (problems.has_errors() || found.has_errors()) {
        let written = settings.clone();
        problems = non_fatal::leave_out(&problems, &written, &mut settings, &mut unread, |_| true);
        let is_error = |problem: &Problem| problem.severity == ProblemSeverity::Error;
        let mut spared =
            non_fatal::leave_out(&found, &written, &mut settings, &mut unread, is_error);
        if !spared.has_errors() {
            (values, found) = validate::validate(&settings, &request.host);
            values.iter_mut().for_each(|it| it.passthrough = validate::passthrough(&written));
            spared.append(found);
            found = spared;
        }
    }
    problems.append(found);
    let problems = problems.sorted();
    let files = sources.iter().map(|source| source.name.clone()).collect();
    match values {
        Some(values) if !problems.has_errors() => {
            let config = Config { values, settings, files, doubts, unread };
            Ok(Loaded { config, problems, request: request.clone() })
        }
        _ => Err(problems),
    }
}

/// Reads the text of one file as far as it can be judged alone. Never panics; the entry point of
/// the fuzzer.
pub fn parse_text(name: &str, bytes: &[u8]) -> Result<(Layer, Problems), Problems> {
    let (layer, problems) = layer::read(name, bytes);
    let problems = problems.sorted();
    if problems.has_errors() { Err(problems) } else { Ok((layer, problems)) }
}

/// A secret in a file that every user of the host can read.
fn readable_secret(source: &SourceFile, layer: &Layer) -> Option<Problem> {
    const READABLE_BY_OTHERS: u32 = 0o004;
    const PERMISSIONS: u32 = 0o7777;
    if source.mode & READABLE_BY_OTHERS == 0 {
        return None;
    }
    let secret = layer.first_secret()?;
    let mode = source.mode & PERMISSIONS;
    Some(
        Problem::warning(
            Origin::File(secret.position.clone()),
            format!("{} is readable by every user of this host", secret.key.name),
        )
        .found(format!("mode {mode:04o}"))
        .expected(format!("mode {:04o}", mode & 0o770))
        // With nothing but `chmod` the service could not read it either, where root owns it.
        .fix(format!("chgrp k3s-server {0} && chmod 640 {0}", source.name)),
    )
}
