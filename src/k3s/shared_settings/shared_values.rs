//! The values of the shared settings in a form that can be compared between boards, and the record
//! of those with which K3s was started.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::redaction::redacted;
use crate::generated_config::settings;
use crate::service::effective::EffectiveConfig;
use crate::service::in_force;
use crate::{BoardRole, K3sPaths};
use k3s_server_base::env::small_file;
use k3s_server_cluster::token::Token;
use k3s_server_settings::config::keys::{KEYS, find};
use k3s_server_settings::config::{
    self, CommandLineArgument, Config, ConfigItem, ConfigKey, ConfigPaths, ConfigSources,
    EnvVariables, HostFacts, MergedSettings, RepeatMode, ValueKind, ValueOrigin, kinds,
};
use k3s_server_settings::critical_flags::{Flag, FlagValue};

/// The files in the handover's runtime directory. Only root can read the values.
const STARTED_VALUES: &str = "k3s-settings";
const STARTED_DIGESTS: &str = "k3s-settings-digests";

/// The arguments of Kubernetes' components that describe one board.
const ARGUMENTS_OF_ONE_BOARD: &[&str] = &[
    "hostname-override",
    "node-ip",
    "node-labels",
    "provider-id",
    "register-with-taints",
    "root-dir",
];

/// The values of shared settings, by key. They may be secret.
pub type SharedValues = BTreeMap<String, Vec<String>>;

/// The digests of settings, by key. A key without a value is absent.
pub type SettingDigests = BTreeMap<String, String>;

/// Returns whether `config apply` gives a key the same value on all boards.
pub fn is_shared(key: &ConfigKey) -> bool {
    key.is_shared()
}

/// Returns the shared keys that a server or a worker uses.
pub fn keys(role: BoardRole) -> impl Iterator<Item = &'static ConfigKey> {
    KEYS.iter()
        .filter(move |key| is_shared(key) && (!role.is_worker() || config::is_used_by_worker(key)))
}

/// Returns whether K3s gets a key from the board's configuration.
pub fn is_read_by_k3s(key: &ConfigKey, role: BoardRole) -> bool {
    settings::is_passed_on(key) && (key.agent || !role.is_worker())
}

/// Returns whether the cluster has one value of a shared key, so that no board can have its own.
pub fn has_one_value(key: &ConfigKey) -> bool {
    key.critical || [config::CLUSTER_SERVERS, "cluster-address"].contains(&key.name)
}

/// Returns whether `key+` adds to a list in K3s' own files, which `key` would replace.
pub fn can_extend_k3s_list(key: &ConfigKey) -> bool {
    settings::is_additive(key) && settings::is_passed_on(key) && !key.critical
}

/// Returns the name in an argument such as `--max-pods=200`.
pub(crate) fn argument_name(item: &str) -> &str {
    item.split_once('=').map_or(item, |(name, _)| name).trim_start_matches('-')
}

/// Returns whether an item of a shared list describes one board, as `node-ip=` in `kubelet-arg`
/// does.
pub fn is_of_one_board(key: &ConfigKey, item: &str) -> bool {
    let Some((name, value)) = item.trim_start_matches('-').split_once('=') else { return false };
    if key.kind != ValueKind::Argument {
        return false;
    }

    // Other arguments, such as `cluster-dns`, name a host that is the same for all boards.
    let takes_local_address = ["address", "listen", "advertise"].iter().any(|it| name.contains(it));
    ARGUMENTS_OF_ONE_BOARD.contains(&name)
        || (takes_local_address && value.split(',').any(names_one_host))
}

/// Returns whether a text is the address of one host, also with a scheme, a port or a prefix
/// length.
fn names_one_host(text: &str) -> bool {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest).trim();
    let (host, prefix_length) = text.split_once('/').unwrap_or((text, ""));
    let with_port = host.parse::<SocketAddr>().map(|socket| socket.ip());
    let Ok(address) = with_port.or_else(|_| host.parse::<IpAddr>()) else { return false };

    let (width, zero_bits) = match address {
        IpAddr::V4(address) => (32, address.to_bits().trailing_zeros()),
        IpAddr::V6(address) => (128, address.to_bits().trailing_zeros()),
    };
    let prefix_length: u32 = prefix_length.parse().unwrap_or(width);
    let is_network = prefix_length < width && zero_bits >= width - prefix_length;
    !is_network && !address.is_unspecified() && !address.is_loopback()
}

/// Returns a key's values in one spelling. Only a critical flag equals its default: another key
/// that is written out may override K3s' own file, or a default that depends on a second key.
pub(crate) fn canonical<'a>(key: &ConfigKey, texts: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_separator =
        |c: char| key.kind == ValueKind::Component && (c.is_whitespace() || ",;".contains(c));
    let spelled = |text: &str| match (key.kind, kinds::boolean(text), kinds::port_range(text)) {
        (ValueKind::Bool, Ok(is_on), _) => is_on.to_string(),
        (ValueKind::PortRange, _, Ok((first, last))) => format!("{first}-{last}"),
        _ => text.to_owned(),
    };
    let mut values: Vec<_> = texts.flat_map(|text| text.split(is_separator)).map(spelled).collect();
    values.retain(|it| {
        !(it.is_empty() || is_of_one_board(key, it) || (key.critical && it == key.default))
    });
    if key.repeat == RepeatMode::Split {
        values.sort();
        values.dedup();
    }
    values
}

/// Returns the values with which a file gives a critical flag this value.
pub fn of_flag(flag: Flag, value: &FlagValue) -> Vec<String> {
    find(flag.name()).map(|key| canonical(key, [&*value.text()].into_iter())).unwrap_or_default()
}

/// Returns every shared key with the values that the files give it. A critical flag counts wherever
/// it is set, as it does for the cluster.
pub fn of(settings: &MergedSettings, role: BoardRole) -> SharedValues {
    let entry = |key: &ConfigKey| {
        let counts =
            |item: &&ConfigItem| key.critical || matches!(item.origin, ValueOrigin::File(_));
        let items = settings.items(key.name).iter().filter(counts);
        (key.name.to_owned(), canonical(key, items.map(|item| &*item.text)))
    };
    keys(role).map(entry).collect()
}

/// Reads the files of a running process again. A critical flag from its command line or its
/// environment keeps its value.
pub fn read_again(config: &Config) -> MergedSettings {
    config::written(&sources_of(config))
}

/// Reads the files of a running process again, without merging them.
pub fn read_layers_again(config: &Config) -> Vec<config::ConfigLayer> {
    config::written_layers(&sources_of(config))
}

fn sources_of(config: &Config) -> ConfigSources {
    let outside = config.settings().set().filter(|(key, _)| key.critical || key.name == "config");
    let argument = |(key, items): (_, &[ConfigItem])| {
        let items = items.iter().filter(|item| !matches!(item.origin, ValueOrigin::File(_)));
        CommandLineArgument { key, items: items.cloned().collect() }
    };
    ConfigSources {
        command_line: outside.map(argument).collect(),
        environment: EnvVariables::new(),
        host: HostFacts::default(),
        paths: ConfigPaths::default(),
    }
}

/// Returns the digest of a key's values, or `None` if it has none.
pub fn digest(values: &[String]) -> Option<String> {
    // So few bits find a difference, and cannot confirm a guess of a long secret.
    (!values.is_empty()).then(|| hex::encode(&Sha256::digest(values.join("\n"))[..3]))
}

/// Returns the digest of a token's password, or `None` if the text is not a token for servers.
pub fn token_digest(text: &str) -> Option<String> {
    digest(&[Token::parse(text.trim()).ok()?.password.text()])
}

/// Returns the digests of the keys that have a value.
pub fn digests(values: &SharedValues) -> SettingDigests {
    values.iter().filter_map(|(key, values)| Some((key.clone(), digest(values)?))).collect()
}

/// Formats values for the operator: on one line, shortened, and without secrets.
pub fn shown(key: &ConfigKey, values: &[String]) -> String {
    const CHARACTERS_MAX: usize = 200;

    let mut texts = Vec::new();
    for value in values {
        let mut text = redacted(key, value).escape_debug().to_string();
        if let Some((end, _)) = text.char_indices().nth(CHARACTERS_MAX) {
            text.replace_range(end.., "...");
        }
        texts.push(text);
    }
    texts.join(", ")
}

/// The results of [`leftover_digest`], by key.
pub type Leftovers = BTreeMap<String, Option<String>>;

/// Returns the digest of what K3s sets up with these values and only a reboot removes.
pub fn leftover_digest(key: &ConfigKey, values: &[String]) -> Option<String> {
    digest(&[key.leftover(values)?])
}

fn leftovers(dropin: &[u8], k3s: &EffectiveConfig) -> Leftovers {
    let ours =
        MergedSettings::merge(&[config::read_unnamed_layer(dropin).0], &[], &EnvVariables::new());

    let mut leftovers = Leftovers::new();
    for key in KEYS {
        let digest = leftover_digest(key, &in_force::values(key, &ours, k3s));
        if digest != leftover_digest(key, &[]) {
            leftovers.insert(key.name.to_owned(), digest);
        }
    }
    leftovers
}

/// The digests of the settings at the last start of K3s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct K3sStart {
    /// The leftovers that differ from those of the defaults. `None` means that they are unknown.
    pub leftovers: Option<Leftovers>,
    /// The settings that K3s got, which include the cluster's critical flags.
    pub given: SettingDigests,
    /// The critical flags in the board's files.
    pub written: SettingDigests,
    /// The token. K3s reads it only when it starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

impl K3sStart {
    /// Reads the record in the handover's runtime directory.
    pub fn read(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(directory.join(STARTED_DIGESTS)).ok()?).ok()
    }
}

/// Returns the values that K3s got at its last start. Only root can read them.
pub fn started_with(directory: &Path) -> Option<SharedValues> {
    serde_json::from_slice(&fs::read(directory.join(STARTED_VALUES)).ok()?).ok()
}

/// Records the settings of the next start of K3s.
pub(super) fn publish_start(directory: &Path, config: &Config) -> io::Result<()> {
    let role = BoardRole::of(config);
    let Ok(dropin) = fs::read(K3sPaths::default().file()) else { return Ok(()) };
    let flags = |settings: &MergedSettings| -> SharedValues {
        of(settings, role).into_iter().filter(|(key, _)| Flag::of_name(key).is_some()).collect()
    };
    // The drop-in leaves out what K3s' command line already has.
    let effective = EffectiveConfig::of(config, &K3sPaths::default());
    let arguments = effective
        .arguments
        .set()
        .map(|(key, items)| CommandLineArgument { key, items: items.to_vec() });
    let layer = config::read_unnamed_layer(&dropin).0;
    let arguments = arguments.collect::<Vec<_>>();
    let mut given = of(config.settings(), role);
    given.retain(|name, _| find(name).is_some_and(|key| is_read_by_k3s(key, role)));
    given.extend(flags(&MergedSettings::merge(&[layer], &arguments, &EnvVariables::new())));

    let token_file = if role.is_worker() {
        config.data_dir.join(settings::JOIN_TOKEN_FILE)
    } else {
        crate::server_file(&config.data_dir, "token")
    };
    let token = fs::read_to_string(token_file).ok().and_then(|text| token_digest(&text));
    let start = K3sStart {
        token,
        leftovers: Some(leftovers(&dropin, &effective)),
        given: digests(&given),
        written: digests(&flags(config.settings())),
    };
    publish_next(&directory.join(STARTED_VALUES), &serde_json::to_vec(&given)?, 0o600)?;
    publish_next(&directory.join(STARTED_DIGESTS), &serde_json::to_vec(&start)?, 0o644)
}

/// Writes the file that K3s' unit links to `path` when it starts. The handover cannot tell whether
/// a start follows, because systemd does not repeat it for a restart that is requested meanwhile.
fn publish_next(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    small_file::publish(&path.with_extension("next"), bytes, mode)?;
    // A K3s that was started without that link would otherwise have no record.
    if path.exists() { Ok(()) } else { small_file::publish(path, bytes, mode) }
}
