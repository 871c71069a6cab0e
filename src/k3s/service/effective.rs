//! Reads the settings that this board's K3s gets from its own unit and files, excluding what the
//! handover writes.
//!
//! | source, from lowest to highest priority | a single value | a list |
//! |---|---|---|
//! | the unit's variables | applies if no other source sets it | |
//! | `config.yaml`, then `config.yaml.d` by name | the last file wins | the last file wins; `key+` appends |
//! | the unit's command line | the last flag wins | is appended to the list from the files |

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use crate::service::detect;
pub use crate::service::detect::service::UnreadableFile;
use crate::service::detect::service::{self, K3sService};
use crate::{BoardRole, FILE, K3sPaths};
use k3s_server_settings::config::{
    self, CommandLineArgument, Config, ConfigItem, ConfigLayer, EnvVariables, MergedSettings,
    ProblemSeverity, ValueKind, ValueOrigin, keys,
};
use k3s_server_settings::config::{ConfigKey, kinds};

/// The settings that this board's K3s gets from its own configuration.
#[derive(Clone, Debug, Default)]
pub struct EffectiveConfig {
    /// The result of merging all sources.
    pub all: MergedSettings,
    /// The settings in the YAML files.
    pub files: MergedSettings,
    /// The settings on the command line, which no file can override.
    pub arguments: MergedSettings,
    /// The YAML files, in K3s' order, each with the keys that it sets.
    pub yaml_files: Vec<(PathBuf, Vec<&'static str>)>,
    /// The unit file that has the command line.
    pub unit: PathBuf,
    /// Whether the unit runs a wrapper, so that K3s' flags are unknown.
    pub is_wrapped: bool,
    /// K3s' configuration file, if it is not the default one.
    pub other_file: Option<PathBuf>,
    /// The files that could not be read or parsed, and may contain more settings.
    pub unread: Vec<UnreadableFile>,
    /// The problem and its fix, if K3s' unit is ambiguous.
    pub unit_problem: Option<(String, String)>,
    /// The name of each variable, with the file that sets it.
    variables: Vec<(String, PathBuf)>,
    /// The values of the variables that configure flannel. The others may be secret.
    flannel_variables: EnvVariables,
}

impl EffectiveConfig {
    /// Reads a server's unit and files. Errors are collected in [`Self::unread`].
    pub fn read(paths: &K3sPaths) -> Self {
        Self::of_role(paths, BoardRole::Server)
    }

    /// Reads the unit and files for the role that this configuration gives the board.
    pub fn of(config: &Config, paths: &K3sPaths) -> Self {
        Self::of_role(paths, BoardRole::of(config))
    }

    /// Reads the unit and files of a server or a worker.
    pub fn of_role(paths: &K3sPaths, role: BoardRole) -> Self {
        let (unit_name, unit_problem) = detect::unit_with_problem(paths, role);
        let service = K3sService::of(paths, &unit_name);
        let environment = service.environment();
        let K3sService { file: unit, arguments, variables, mut unread, .. } = service;
        let is_wrapped = arguments.is_none() && !unit.is_empty();
        let (given, stray) = flags(&arguments.unwrap_or_default());
        unread.extend(stray.map(|why| UnreadableFile { path: unit.clone(), why }));
        let arguments = MergedSettings::merge(&[], &given, &EnvVariables::new());

        let named = environment.get("K3S_CONFIG_FILE").filter(|path| !path.is_empty());
        let named = named.or(arguments.items("config").last().map(|item| &item.text));
        let other_file = named.map(PathBuf::from).filter(|path| *path != paths.k3s_file);

        let mut layers = Vec::new();
        let mut yaml_files = Vec::new();
        for path in yaml_paths(other_file.as_ref().unwrap_or(&paths.k3s_file)) {
            let Some(layer) = layer(&path, &mut unread) else { continue };
            yaml_files.push((path, layer.assignments.iter().map(|one| one.key.name).collect()));
            layers.push(layer);
        }
        let mut flannel_variables = environment.clone();
        flannel_variables.retain(|name, _| name.starts_with("K3S_FLANNEL_"));

        Self {
            flannel_variables,
            all: MergedSettings::merge(&layers, &given, &environment),
            files: MergedSettings::merge(&layers, &[], &EnvVariables::new()),
            arguments,
            yaml_files,
            unit,
            is_wrapped,
            other_file,
            unread,
            unit_problem,
            variables: variables.into_iter().map(|(name, (_, path))| (name, path)).collect(),
        }
    }

    /// Returns the values of a key, which are empty if it is not set.
    pub fn values(&self, name: &str) -> Vec<String> {
        if name == "data-dir" {
            return self.data_dir().iter().map(|dir| dir.display().to_string()).collect();
        }
        texts(self.all.items(name))
    }

    /// Returns whether the command line sets a key.
    pub fn is_argument(&self, name: &str) -> bool {
        !self.arguments.items(name).is_empty()
    }

    /// Returns the file with the highest priority that sets a key.
    pub fn source(&self, name: &str) -> PathBuf {
        match self.all.origin(name) {
            ValueOrigin::File(position) => PathBuf::from(&*position.file),
            ValueOrigin::Environment(name) => {
                let found = self.variables.iter().find(|(variable, _)| variable == name);
                found.map(|(_, path)| path.clone()).unwrap_or_default()
            }
            ValueOrigin::CommandLine | ValueOrigin::Default => self.unit.clone(),
        }
    }

    /// Returns the names of the variables that the operator has set for K3s.
    pub fn variable_names(&self) -> Vec<&str> {
        self.variables.iter().map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the value of a variable that configures flannel, if the operator has set it.
    pub fn flannel_variable(&self, name: &str) -> Option<&str> {
        self.flannel_variables.get(name).map(String::as_str)
    }

    /// Returns K3s' data directory, if one is configured. systemd starts K3s as root in `/`.
    pub fn data_dir(&self) -> Option<PathBuf> {
        let text = &self.all.one("data-dir")?.text;
        let at_home = ["~/", "$HOME/", "${HOME}/"].iter().find_map(|home| text.strip_prefix(home));
        Some(
            at_home.map_or_else(|| Path::new("/").join(text), |rest| Path::new("/root").join(rest)),
        )
    }

    /// Returns the configuration with the data directory that K3s uses after the handover.
    pub fn with_data_dir(&self, config: &Config) -> Config {
        let counts = self.is_argument("data-dir") || config.settings().one("data-dir").is_none();
        config.with_data_dir(self.data_dir().filter(|_| counts).unwrap_or(config.data_dir.clone()))
    }

    /// Returns the file that sets `datastore-endpoint`. A file that cannot be parsed counts if it
    /// contains that word, because wrongly moving K3s off its datastore is the worse mistake.
    pub fn names_datastore(&self) -> Option<PathBuf> {
        const KEY: &str = "datastore-endpoint";
        let says = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(KEY));
        let named = self.all.one(KEY).map(|_| self.source(KEY));
        named.or_else(|| self.unread.iter().map(|unread| unread.path.clone()).find(says))
    }
}

/// Returns the non-empty texts of some values.
pub fn texts(items: &[ConfigItem]) -> Vec<String> {
    items.iter().map(|item| item.text.clone()).filter(|text| !text.is_empty()).collect()
}

/// Returns whether the handover writes the drop-in with this name.
pub(crate) fn is_written_here(path: &Path) -> bool {
    let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
    name == FILE || name.ends_with(crate::LAST_FILE_END)
}

/// Returns the main file, followed by its drop-ins in byte order.
fn yaml_paths(main: &Path) -> Vec<PathBuf> {
    let is_yaml = |end: &OsStr| end.eq_ignore_ascii_case("yaml") || end.eq_ignore_ascii_case("yml");
    let entries = fs::read_dir(main.with_added_extension("d")).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(is_yaml) && !path.is_dir());
    paths.retain(|path| !is_written_here(path));
    paths.sort();
    paths.insert(0, main.to_owned());
    paths
}

fn layer(path: &Path, unread: &mut Vec<UnreadableFile>) -> Option<ConfigLayer> {
    let bytes = service::read(path, unread)?;
    let (layer, problems) = config::read_layer(&path.display().to_string(), &bytes);
    // An ambiguous token does not matter, because K3s has stored its reading in the data directory.
    let mut errors = problems.iter().filter(|problem| problem.severity == ProblemSeverity::Error);
    if let Some(error) = errors.find(|problem| !problem.is_about("token")) {
        let why = match &error.origin {
            ValueOrigin::File(position) => format!("line {}: {}", position.line, error.what),
            ValueOrigin::CommandLine | ValueOrigin::Environment(_) | ValueOrigin::Default => {
                error.what.clone()
            }
        };
        unread.push(UnreadableFile { path: path.to_owned(), why });
    }
    Some(layer)
}

/// Parses the flags of `k3s server` as Go does: with one dash or two, and with the value of a
/// switch only after `=`. Also returns the reason if the remaining flags are uncertain.
fn flags(arguments: &[String]) -> (Vec<CommandLineArgument>, Option<String>) {
    let mut given = Vec::<CommandLineArgument>::new();
    let mut stray = None;
    let mut words =
        arguments.iter().skip_while(|word| !service::is_command(word)).skip(1).peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
            // Any other word may be a secret.
            let word =
                if kinds::boolean(word).is_ok() { format!("`{word}`") } else { "a word".into() };
            let before =
                given.last().map_or("the command".into(), |it| format!("--{}", it.key.name));
            stray.get_or_insert((format!("{word} after {before}"), given.len()));
            continue;
        };
        let (name, value) = match flag.split_once('=').map_or((flag, None), |(a, b)| (a, Some(b))) {
            ("", None) => break,
            // K3s had these flags before 1.25.
            ("no-deploy", value) => ("disable", value),
            ("no-flannel", None) => ("flannel-backend", Some("none")),
            flag => flag,
        };
        let key = keys::find_any(name).map(keys::resolve);
        let value = value.or_else(|| match key {
            Some(key) if key.kind == ValueKind::Bool => Some("true"),
            Some(_) => words.next().map(String::as_str),
            None => words.next_if(|word| !word.starts_with('-')).map(String::as_str),
        });
        given.extend(key.zip(value).map(|(key, value)| CommandLineArgument::new(key, value)));
    }
    // Newer releases of K3s stop parsing at a stray word, and older ones continue. That matters
    // only for the flags that k3s-server acts on.
    let why = stray.and_then(|(location, count)| {
        let key = given[count..].iter().map(|it| it.key).find(|key| is_acted_on(key))?;
        Some(format!(
            "{location} in `ExecStart=` is neither a flag nor its value, and it depends on the release \
             of K3s whether --{} after it counts; a switch takes its value after `=`",
            key.name
        ))
    });
    (given, why)
}

fn is_acted_on(key: &ConfigKey) -> bool {
    let of_the_node = ["data-dir", "node-name", "node-ip", "config", "datastore-endpoint"];
    key.critical || of_the_node.contains(&key.name)
}

#[cfg(test)]
#[path = "effective_tests.rs"]
pub(crate) mod tests;
