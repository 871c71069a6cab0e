//! Turns a K3s-style configuration into a validated [`Config`], or into a list of all its problems.
//!
//! Configuration errors are costly on a headless board, and K3s reports them one at a time, without
//! a line number, or not at all. Here every value keeps its origin, every check runs, and each
//! message says what was found, what was expected and how to fix it.
//!
//! # Structure
//!
//! [`load`] reads the files and calls [`resolve`], a pure function from file contents, arguments
//! and variables to [`LoadedConfig`] or [`Problems`]. The table [`keys::KEYS`] drives all of it.
//!
//! # Invariants
//!
//! - A [`Config`] exists only if no problem is an error. Only this module can create one.
//! - No message and no `Debug` output contains a secret.
//! - No input makes this module panic ([`parse_text`] and [`resolve`] are fuzzed).
//!
//! # Out of scope
//!
//! The comparison with other servers (`critical_flags`), and the interpretation of a token
//! (`join`).

mod address;
mod backups;
mod change_needs;
mod check;
mod cidr;
mod cluster_address;
mod combinations;
mod datastore;
mod dropins;
mod etcd_args;
mod example_tokens;
mod harmful;
pub mod input_files;
mod key;
pub mod keys;
pub mod kinds;
pub mod last_settings;
mod layer;
mod merge;
mod misread_lines;
mod misspelled_roles;
mod network;
mod node_labels;
mod non_fatal;
mod origin;
mod primitives;
mod problem;
mod receivers;
mod s3;
mod scalar;
mod schedule;
mod secret;
mod server_list;
mod severity;
mod suggest;
mod suspicious_text;
mod syntax_hints;
mod text;
mod unknown;
mod unlisted;
mod upgrades;
mod url;
mod usable_networks;
mod validate;
mod values;
mod volume_backups;
mod vpn_auth;
mod yaml;

use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::path::PathBuf;

pub use address::{
    Interfaces, address_of_interface, global_addresses, is_global, is_lan_interface, needs_scope,
};
pub use backups::{BackupSettings, is_file_name};
pub use change_needs::{ChangeNeeds, ChangeProcedure, Leftover};
pub use cidr::{Cidr, IpFamily, default_dns};
pub use cluster_address::usable_as_cluster_address;
pub use dropins::{ConfigPaths, SourceFile};
pub use etcd_args::{AutoCompaction, EtcdOptions, LogLevel, Quota};
pub use example_tokens::{NEW_TOKEN_FIX, TOKEN_PLACEHOLDER, is_published_token};
pub use harmful::harmful_problems;
pub use key::{
    Comparison, ConfigKey, HelpSection, KeyInput, KeyRole, KeyScope, RepeatMode, ValueKind,
};
pub use layer::{
    Assignment, ConfigItem, ConfigLayer, read as read_layer, read_unnamed as read_unnamed_layer,
};
pub use merge::{CommandLineArgument, EnvVariables, MergedSettings};
pub use node_labels::{refused_labels, refused_taints};
pub use origin::{TextPosition, ValueOrigin};
pub use problem::{Problem, ProblemKind, ProblemSeverity, Problems};
pub use receivers::{MessageFormat, NotificationReceiver};
pub use s3::{S3, S3Error, S3Texts};
pub use scalar::upstream_reading;
pub use schedule::CronSchedule;
pub use secret::{REDACTED, Secret};
pub use server_list::CLUSTER_SERVERS;
pub use suggest::{mistyped, nearest};
pub use suspicious_text::{first_misleading_character, is_unfilled};
pub use text::{NoText, decode as decode_text};
pub use unlisted::{UnlistedSetting, may_be_new_flag};
pub use upgrades::UpgradeWindow;
pub use url::{PEER_PORT, ServerUrl};
pub use usable_networks::divides_pod_network;
pub use validate::is_used_by_worker;
pub use values::{
    ClusterNetworks, ConfigValues, DatastoreArgument, ListenAddresses, Passthrough, StartMode,
    StorageMedium, TokenSource,
};
pub use volume_backups::VolumeBackups;

/// The facts about this host from which defaults are derived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// The host name.
    pub name: Option<String>,
    /// The address of the interface that has the default route.
    pub address: Option<IpAddr>,
    /// The addresses of all interfaces, or empty if they are unknown.
    pub addresses: Vec<IpAddr>,
    /// The addresses of each interface that is up, or empty if they are unknown.
    pub interfaces: Interfaces,
    /// The file in which systemd provides the token (`LoadCredential=`), if it does.
    pub token_credential: Option<PathBuf>,
}

/// All inputs from which a configuration is loaded. Its `Debug` output is empty, because variables
/// and arguments may be secret.
#[derive(Clone)]
pub struct ConfigSources {
    /// The keys given as flags, in order.
    pub command_line: Vec<CommandLineArgument>,
    pub environment: EnvVariables,
    pub host: HostFacts,
    /// The default locations of the files.
    pub paths: ConfigPaths,
}

impl Default for ConfigPaths {
    /// Returns the paths on an installed system.
    fn default() -> Self {
        Self {
            default_file: PathBuf::from(keys::DEFAULT_FILE),
            upstream_file: k3s_server_base::isolation::k3s_location(keys::UPSTREAM_FILE),
        }
    }
}

/// A validated configuration. It is read-only, so its values are always the ones that were
/// validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    values: ConfigValues,
    settings: MergedSettings,
    files: Vec<String>,
    first_start_errors: Problems,
    network_errors: Problems,
    unread: Vec<&'static str>,
    unlisted: Vec<UnlistedSetting>,
}

impl Deref for Config {
    type Target = ConfigValues;

    fn deref(&self) -> &ConfigValues {
        &self.values
    }
}

/// Returns the default of a key, which may be empty.
fn default_of(name: &str) -> &'static str {
    let key = keys::find(name);
    // A caller with the previous name of a renamed key would otherwise always read an empty value.
    debug_assert!(key.is_some(), "`{name}` is not a configuration key");
    key.map_or("", |key| key.default)
}

impl Config {
    /// Returns all values of a key as text, or its default if it is not set.
    pub fn texts(&self, name: &str) -> Vec<&str> {
        let items = self.settings.items(name);
        if !items.is_empty() {
            return items.iter().map(|item| item.text.as_str()).collect();
        }
        default_of(name).split(',').filter(|piece| !piece.is_empty()).collect()
    }

    /// Returns the value of a single-valued key as text, or its default, which may be empty.
    pub fn text(&self, name: &str) -> &str {
        match self.settings.one(name) {
            Some(item) => &item.text,
            None => default_of(name),
        }
    }

    /// Returns the value of a boolean key.
    pub fn boolean(&self, name: &str) -> bool {
        kinds::boolean(self.text(name)).unwrap_or(false)
    }

    /// Returns the value of a duration key, or `None` if it has neither a value nor a default.
    pub fn duration(&self, name: &str) -> Option<std::time::Duration> {
        kinds::duration(self.text(name)).ok()
    }

    /// Returns the receiver of notifications, if `notify-url` is set.
    pub fn receiver(&self) -> Option<NotificationReceiver> {
        NotificationReceiver::of(self.text("notify-url"), self.text("notify-format"))
    }

    /// Returns the URL that is requested while the cluster is healthy, if one is set.
    pub fn heartbeat_url(&self) -> Option<Secret> {
        Some(self.text("heartbeat-url")).filter(|url| !url.is_empty()).map(Secret::new)
    }

    /// Returns the URL in `server`, if it is set.
    pub fn server(&self) -> Option<ServerUrl> {
        ServerUrl::parse(self.text("server")).ok()
    }

    /// Returns the servers that the configuration names: `server`, and then `cluster-servers`.
    pub fn named_servers(&self) -> Vec<ServerUrl> {
        self.server().into_iter().chain(self.cluster_servers.iter().cloned()).collect()
    }

    /// Returns K3s' URLs of the [`Self::named_servers`]. A port in `cluster-servers` is the peer
    /// port, unless the entry is a URL as in K3s and `peer-listen` has another port.
    pub fn k3s_urls(&self, default_port: u16) -> Vec<ServerUrl> {
        let listed = self.texts(CLUSTER_SERVERS).into_iter().filter(|text| !text.contains("://"));
        let mut peer_ports: Vec<_> = listed
            .filter_map(|text| Some(ServerUrl::parse_listed(text).ok()?.join_port()))
            .collect();
        peer_ports.extend(server_list::peer_port(&self.settings));
        let of_k3s = |url: &ServerUrl| match peer_ports.contains(&url.port()) {
            true => url.with_port(default_port),
            false => url.of_k3s(default_port),
        };
        self.named_servers().iter().map(of_k3s).collect()
    }

    /// Returns `server` as it is written, or else the entries of `cluster-servers`.
    pub fn named_servers_text(&self) -> String {
        match self.text("server") {
            "" => self.texts(CLUSTER_SERVERS).join(", "),
            server => server.to_owned(),
        }
    }

    /// Returns the place where a key was set.
    pub fn origin(&self, name: &str) -> ValueOrigin {
        self.settings.origin(name)
    }

    /// Returns this configuration for a host whose detected address has changed or disappeared. A
    /// configured `node-ip` is kept.
    #[must_use]
    pub fn at_address(&self, found: Option<IpAddr>) -> Self {
        let mut moved = self.clone();
        if self.settings.items("node-ip").is_empty() {
            moved.values.node_ips = found.into_iter().collect();
        }
        moved
    }

    /// Returns this configuration with `server` instead of `cluster-init`, for a first server that
    /// has found its previous cluster.
    #[must_use]
    pub fn joining(&self, server: ServerUrl) -> Self {
        let mut joining = self.clone();
        joining.settings.unset("cluster-init");
        joining.values.start = StartMode::Join(server);
        joining
    }

    /// Returns this configuration with a different K3s data directory.
    #[must_use]
    pub fn with_data_dir(&self, data_dir: PathBuf) -> Self {
        Self { values: ConfigValues { data_dir, ..self.values.clone() }, ..self.clone() }
    }

    /// Returns this configuration with a different name for the board.
    #[must_use]
    pub fn with_node_name(&self, node_name: String) -> Self {
        Self { values: ConfigValues { node_name, ..self.values.clone() }, ..self.clone() }
    }

    /// Returns the values that were set, with their origins and without defaults.
    pub const fn settings(&self) -> &MergedSettings {
        &self.settings
    }

    /// Returns the problems that block a first start but are only warnings later: ignored lines
    /// that may have been meant to choose between bootstrap and join.
    pub const fn first_start_errors(&self) -> &Problems {
        &self.first_start_errors
    }

    /// Returns the reasons why a new cluster cannot work with these networks. For an existing
    /// cluster they are only warnings.
    pub const fn network_errors(&self) -> &Problems {
        &self.network_errors
    }

    /// Returns the [`Self::network_errors`] for a host whose addresses may have changed since the
    /// configuration was loaded.
    pub fn network_errors_on(&self, host: &HostFacts) -> Problems {
        network_errors(&self.settings, &self.values, host)
    }

    /// Returns the keys that [`load_to_run`] ignored because their values are invalid.
    pub fn unread(&self) -> &[&'static str] {
        &self.unread
    }

    /// Returns the settings in the files whose keys the table lacks.
    pub fn unlisted(&self) -> &[UnlistedSetting] {
        &self.unlisted
    }

    /// Returns the files that were read, in order.
    pub fn files(&self) -> &[String] {
        &self.files
    }
}

fn network_errors(settings: &MergedSettings, values: &ConfigValues, host: &HostFacts) -> Problems {
    let found = usable_networks::problems(settings, &values.network, host);
    let mut errors = Problems::default();
    errors.extend(found.into_iter().map(|problem| problem.at(ProblemSeverity::Error)));
    errors
}

/// The instructions shown on a server that has no configuration.
pub const FIRST_STEPS: &str = "nothing is configured yet. Write `token: TEXT` with a long random text, and \
     `cluster-servers: [ADDRESSES]` with the names or addresses of all servers, into \
     /etc/k3s/config.yaml on every server. If the cluster exists already, \
     `k3s-server config new-board` on one of its servers prints the file. Then run \
     `systemctl start k3s-server`, and `k3s-server k3s install` if K3s is not installed. If the \
     file was deleted, /etc/k3s/.last-settings/config.yaml is its last copy";

impl fmt::Debug for ConfigSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").finish_non_exhaustive()
    }
}

/// A valid configuration, with its warnings and notes.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// The warnings and notes, sorted for display.
    pub problems: Problems,
    /// The sources, kept so that the configuration can be reloaded.
    pub request: ConfigSources,
}

/// Reads the configuration files and validates the result.
pub fn load(request: &ConfigSources) -> Result<LoadedConfig, Problems> {
    let (sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    resolve(&sources, problems, request)
}

/// Returns the drop-in for settings carried over from K3s, or `None` if no files are read.
pub fn carried_file(request: &ConfigSources) -> Option<PathBuf> {
    dropins::carried(&request.command_line, &request.environment, &request.paths)
}

/// Loads the configuration like [`load`], but with `text` as the contents of the [`carried_file`].
pub fn load_carrying(request: &ConfigSources, text: &str) -> Result<LoadedConfig, Problems> {
    let (mut sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    let name = carried_file(request).unwrap_or_default().display().to_string();
    sources.retain(|source| source.name != name);
    if !text.is_empty() {
        sources.insert(0, SourceFile { name, bytes: text.into(), mode: 0o640 });
    }
    resolve(&sources, problems, request)
}

/// Reads and merges the settings without validating them. This also works for K3s' own files.
pub fn written(request: &ConfigSources) -> MergedSettings {
    MergedSettings::merge(&written_layers(request), &request.command_line, &request.environment)
}

/// Reads the files in their order, without validating or merging them.
pub fn written_layers(request: &ConfigSources) -> Vec<ConfigLayer> {
    let (sources, _) = dropins::read(&request.command_line, &request.environment, &request.paths);
    sources.iter().map(|source| read_layer(&source.name, &source.bytes).0).collect()
}

/// Returns the files that have lost their settings; see [`last_settings`].
pub fn lost_files(request: &ConfigSources) -> Vec<PathBuf> {
    let (sources, _) = dropins::read(&request.command_line, &request.environment, &request.paths);
    let paths = sources.into_iter().map(|source| PathBuf::from(source.name));
    paths.filter(|path| last_settings::is_replaced(path)).collect()
}

/// Validates files that were already read. Performs no I/O.
pub fn resolve(
    sources: &[SourceFile],
    problems: Problems,
    request: &ConfigSources,
) -> Result<LoadedConfig, Problems> {
    resolve_with_non_fatal(sources, problems, request, false)
}

/// Loads the configuration like [`load`], but downgrades an invalid value to a warning if its key
/// cannot endanger data. The daemon and the commands that work on a running cluster use this.
/// [`Config::unread`] lists the ignored keys.
pub fn load_to_run(request: &ConfigSources) -> Result<LoadedConfig, Problems> {
    let (sources, problems) =
        dropins::read(&request.command_line, &request.environment, &request.paths);
    resolve_with_non_fatal(&sources, problems, request, true)
}

fn resolve_with_non_fatal(
    sources: &[SourceFile],
    mut problems: Problems,
    request: &ConfigSources,
    ignores_non_fatal: bool,
) -> Result<LoadedConfig, Problems> {
    let mut layers = Vec::new();
    let mut first_start_errors = Problems::default();
    for source in sources {
        let (mut layer, file_problems) = layer::read(&source.name, &source.bytes);
        problems.append(file_problems);
        problems.extend(readable_secret(source, &layer));
        first_start_errors.append(std::mem::take(&mut layer.first_start_errors));
        layers.push(layer);
    }

    let mut settings = MergedSettings::merge(&layers, &request.command_line, &request.environment);
    let (mut values, mut value_problems) = validate::validate(&settings, &request.host);

    let mut unread = Vec::new();
    if ignores_non_fatal && (problems.has_errors() || value_problems.has_errors()) {
        let written = settings.clone();
        problems = non_fatal::downgrade_harmless(&problems, &written, &mut settings, &mut unread);
        let mut downgraded = non_fatal::downgrade_harmless(
            value_problems.errors(),
            &written,
            &mut settings,
            &mut unread,
        );

        // The remaining settings are validated again. K3s still gets its keys as they are written.
        if !downgraded.has_errors() {
            (values, value_problems) = validate::validate(&settings, &request.host);
            if let Some(values) = &mut values {
                values.passthrough = validate::passthrough(&written);
            }
            downgraded.append(value_problems);
            value_problems = downgraded;
        }
    }

    problems.append(value_problems);
    problems.extend(example_tokens::problem(&settings));
    for folded in layers.iter().flat_map(|layer| &layer.folded_values) {
        problems = folded.hide_continuation(problems);
    }

    let problems = problems.sorted();
    let values = match values {
        Some(values) if !problems.has_errors() => values,
        Some(_) | None => return Err(problems),
    };

    let files = sources.iter().map(|source| source.name.clone()).collect();
    let network_errors = network_errors(&settings, &values, &request.host);
    let unlisted = UnlistedSetting::merge(layers.iter().flat_map(|layer| &layer.unlisted));
    let config =
        Config { values, settings, files, first_start_errors, network_errors, unread, unlisted };
    Ok(LoadedConfig { config, problems, request: request.clone() })
}

/// Parses one file, and runs the checks that need no other source. Never panics; this is the
/// fuzzer's entry point.
pub fn parse_text(name: &str, bytes: &[u8]) -> Result<(ConfigLayer, Problems), Problems> {
    let (layer, problems) = layer::read(name, bytes);
    let problems = problems.sorted();
    if problems.has_errors() { Err(problems) } else { Ok((layer, problems)) }
}

/// Warns about a secret in a file that every user of the host can read.
fn readable_secret(source: &SourceFile, layer: &ConfigLayer) -> Option<Problem> {
    const READABLE_BY_OTHERS: u32 = 0o004;
    const PERMISSIONS: u32 = 0o7777;
    if source.mode & READABLE_BY_OTHERS == 0 {
        return None;
    }
    let secret = layer.first_secret()?;
    let mode = source.mode & PERMISSIONS;
    Some(
        Problem::warning(
            ProblemKind::Exposed,
            ValueOrigin::File(secret.position.clone()),
            format!("{} is readable by every user of this host", secret.key.name),
        )
        .found(format!("mode {mode:04o}"))
        .expected(format!("mode {:04o}", mode & 0o770))
        // With `chmod` alone, the service could no longer read a file that root owns.
        .fix(format!("chgrp k3s-server {0} && chmod 640 {0}", source.name)),
    )
}

/// Validates one file for a host about which nothing is known.
#[cfg(test)]
fn resolve_text(text: &str) -> Result<LoadedConfig, Problems> {
    let file = SourceFile { name: "config.yaml".to_owned(), bytes: text.into(), mode: 0o600 };
    let sources = ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::new(),
        host: HostFacts::default(),
        paths: ConfigPaths::default(),
    };
    resolve(&[file], Problems::default(), &sources)
}
