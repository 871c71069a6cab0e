//! Parses the arguments and environment variables of K3s' `install.sh`.
//!
//! # Invariants
//!
//! - Every flag and variable takes effect, is refused, or is reported as ignored.
//! - No message repeats a value that may be a secret.

use std::iter::Peekable;
use std::path::Path;

use thiserror::Error;

use super::unlisted_flags::UnlistedFlags;
use crate::BoardRole;
use crate::release::K3sVersion;
use k3s_server_settings::config::keys::{self, KEYS, RETIRED};
use k3s_server_settings::config::{
    CommandLineArgument, ConfigItem, EnvVariables, MergedSettings, ValueKind, is_used_by_worker,
    kinds, may_be_new_flag, mistyped, nearest,
};

const VERSION: &str = "INSTALL_K3S_VERSION";
const CHANNEL: &str = "INSTALL_K3S_CHANNEL";
const ARTIFACT_URL: &str = "INSTALL_K3S_ARTIFACT_URL";
const EXEC: &str = "INSTALL_K3S_EXEC";
pub(super) const SKIP_DOWNLOAD: &str = "INSTALL_K3S_SKIP_DOWNLOAD";
const SKIP_START: &str = "INSTALL_K3S_SKIP_START";
const SKIP_ENABLE: &str = "INSTALL_K3S_SKIP_ENABLE";
const FORCE_RESTART: &str = "INSTALL_K3S_FORCE_RESTART";

/// The variables that accept any value. The SELinux variables only concern RPM-based systems.
const SUPPORTED: [&str; 10] = [
    VERSION,
    CHANNEL,
    ARTIFACT_URL,
    EXEC,
    SKIP_DOWNLOAD,
    SKIP_START,
    SKIP_ENABLE,
    FORCE_RESTART,
    "INSTALL_K3S_SKIP_SELINUX_RPM",
    "INSTALL_K3S_SELINUX_WARN",
];

/// The variables that are accepted only with K3s' default value, which playbooks often spell out.
const FIXED: [(&str, &str); 4] = [
    ("INSTALL_K3S_SYSTEMD_DIR", "/etc/systemd/system"),
    ("INSTALL_K3S_BIN_DIR", "/usr/local/bin"),
    ("INSTALL_K3S_TYPE", "notify"),
    ("INSTALL_K3S_CHANNEL_URL", "https://update.k3s.io/v1-release/channels"),
];

/// The flags that are refused, each with its fix.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("config", "move that file to /etc/rancher/k3s/config.yaml, and remove the flag"),
    ("cluster-reset", "remove the flag; `k3s-server restore BACKUP` restores a backup"),
    (
        "cluster-reset-restore-path",
        "remove the flag; `k3s-server restore BACKUP` restores a backup",
    ),
    (
        "disable-apiserver",
        "remove the flag, because K3s needs its API server on an external datastore; for a board \
         that only votes, install the packages without K3s",
    ),
];

/// The reason why the installer changes nothing.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{text}")]
pub struct InstallRefusal {
    /// The description of the problem.
    pub text: String,
    /// The advice for the operator, unless the description contains it.
    pub fix: Option<String>,
}

impl InstallRefusal {
    pub(super) fn new(text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { text: text.into(), fix: Some(fix.into()) }
    }

    pub(super) fn plain(text: impl ToString) -> Self {
        Self { text: text.to_string(), fix: None }
    }
}

/// The installation that the arguments and variables request. Not `Debug`, as it holds secrets.
pub struct InstallerArguments {
    /// The settings, under their current names.
    pub(super) settings: Vec<CommandLineArgument>,
    /// The flags that only K3s may know; see [`Self::check_unlisted_flags`].
    pub(super) unlisted: UnlistedFlags,
    /// The variables that are not settings. K3s gets them through its unit's environment file.
    pub k3s_variables: EnvVariables,
    /// The flags and variables that have no effect, each with the reason.
    pub ignored: Vec<String>,
    pub(super) version: Option<K3sVersion>,
    pub(super) channel: Option<String>,
    pub(super) artifact_url: Option<String>,
    pub(super) skips_download: bool,
    /// Whether the services are left stopped.
    pub skips_start: bool,
    /// Whether the services are left disabled.
    pub skips_enable: bool,
    /// Whether a running K3s is restarted even though nothing has changed.
    pub forces_restart: bool,
}

impl InstallerArguments {
    /// Parses the arguments of the script and its environment.
    pub fn parse(arguments: &[String], variables: &EnvVariables) -> Result<Self, InstallRefusal> {
        // K3s' installer treats an empty variable as unset, and does not keep the AWS credentials
        // of the operator's shell.
        let mut variables = variables.clone();
        variables.retain(|name, value| !value.is_empty() && !name.starts_with("AWS_"));
        variables.remove("STATE_DIRECTORY");
        refuse_unsupported(&variables)?;

        let version = variables.get(VERSION).map(|text| text.parse()).transpose();
        let version = version.map_err(|expected| invalid(&variables, VERSION, expected))?;
        let channel = variables.get(CHANNEL).cloned();
        if channel.as_deref().is_some_and(|name| !is_channel_name(name)) {
            return Err(invalid(&variables, CHANNEL, "expected a channel such as stable or v1.36"));
        }

        let exec = split_words(variables.get(EXEC).map_or("", String::as_str))?;
        let words = [&exec, arguments].concat();
        let CommandLine { role, flags, unlisted } = parse_flags(&words)?;
        let (settings, mut ignored) = settings(role, flags, &variables)?;
        let skips_download = is_on(&variables, SKIP_DOWNLOAD)?;
        let skips_enable = is_on(&variables, SKIP_ENABLE)?;

        // The first of these variables that is set wins, as in K3s' installer.
        let mut sources = vec![VERSION, CHANNEL];
        sources.retain(|name| variables.contains_key(*name));
        if skips_download {
            sources.insert(0, SKIP_DOWNLOAD);
        }
        if let [first, others @ ..] = &sources[..] {
            ignored.extend(others.iter().map(|name| format!("{name}, because {first} is set")));
        }

        let mut k3s_variables = variables.clone();
        k3s_variables.retain(|name, _| is_only_for_k3s(name));

        Ok(Self {
            settings,
            unlisted,
            k3s_variables,
            ignored,
            version,
            channel,
            artifact_url: variables.get(ARTIFACT_URL).cloned(),
            skips_download,
            skips_start: is_on(&variables, SKIP_START)? || skips_enable,
            skips_enable,
            forces_restart: is_on(&variables, FORCE_RESTART)?,
        })
    }

    /// Refuses a flag that neither our table nor the K3s at this path knows.
    pub fn check_unlisted_flags(&self, k3s: &Path, role: BoardRole) -> Result<(), InstallRefusal> {
        self.unlisted.first_unknown_to(k3s, role).map_or(Ok(()), |name| Err(unknown_flag(name)))
    }
}

fn invalid(variables: &EnvVariables, name: &str, expected: &str) -> InstallRefusal {
    InstallRefusal::plain(format!("{name} is invalid: found {:?}, {expected}", variables[name]))
}

/// Returns the value of a variable that is a switch.
fn is_on(variables: &EnvVariables, name: &str) -> Result<bool, InstallRefusal> {
    match variables.get(name).map(String::as_str) {
        Some("binary") if name == SKIP_DOWNLOAD => Ok(true),
        Some("selinux") if name == SKIP_DOWNLOAD => Ok(false),
        Some(text) => {
            kinds::boolean(text).map_err(|_| invalid(variables, name, "expected true or false"))
        }
        None => Ok(false),
    }
}

fn is_channel_name(name: &str) -> bool {
    name.chars().all(|character| character.is_ascii_alphanumeric() || ".-".contains(character))
}

/// Returns whether K3s or containerd reads a variable that corresponds to no key.
fn is_only_for_k3s(name: &str) -> bool {
    let is_setting = KEYS.iter().any(|key| key.environment.contains(&name));
    (name.starts_with("K3S_") || name.starts_with("CONTAINERD_")) && !is_setting
}

fn refuse_unsupported(variables: &EnvVariables) -> Result<(), InstallRefusal> {
    let is_unsupported = |(name, value): &(&String, &String)| {
        name.starts_with("INSTALL_K3S_")
            && !SUPPORTED.contains(&name.as_str())
            && !FIXED.contains(&(name.as_str(), value.trim_end_matches('/')))
    };
    let describe = |(name, _): (&String, _)| match FIXED.iter().find(|(fixed, _)| fixed == name) {
        Some((_, default)) => format!("{name} other than {default}"),
        None => name.clone(),
    };
    let found: Vec<String> = variables.iter().filter(is_unsupported).map(describe).collect();
    if found.is_empty() {
        return Ok(());
    }
    let text = format!("the installer does not support {}", found.join(", "));
    Err(InstallRefusal::new(text, "run the installer again without that variable"))
}

/// Splits at white space outside of quotes, without any expansion, as K3s' installer does.
fn split_words(text: &str) -> Result<Vec<String>, InstallRefusal> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;

    for one in text.chars() {
        match quote {
            Some(open) if open == one => quote = None,
            None if one == '"' || one == '\'' => {
                (quote, word) = (Some(one), word.or(Some(String::new())))
            }
            None if one.is_ascii_whitespace() => words.extend(word.take()),
            Some(_) | None => word.get_or_insert_default().push(one),
        }
    }
    if let Some(open) = quote {
        return Err(InstallRefusal::plain(format!(
            "{EXEC} has an opening {open} that is not closed"
        )));
    }
    words.extend(word);
    Ok(words)
}

/// The role and the flags of a command line.
#[derive(Default)]
struct CommandLine<'a> {
    role: Option<&'a str>,
    flags: Vec<CommandLineArgument>,
    unlisted: UnlistedFlags,
}

/// Parses flags as Go does: with one dash or two, and with the value of a switch only after `=`.
/// The role may follow flags, because `INSTALL_K3S_EXEC` is placed before the script's arguments.
fn parse_flags(words: &[String]) -> Result<CommandLine<'_>, InstallRefusal> {
    let mut line = CommandLine::default();
    let mut previous = None;

    let mut words = words.iter().map(String::as_str).filter(|word| *word != "--").peekable();
    while let Some(word) = words.next() {
        if is_role(word) {
            if line.role.is_some_and(|earlier| earlier != word) {
                let text = "the arguments contain both `server` and `agent`";
                return Err(InstallRefusal::new(
                    text,
                    format!("check {EXEC}, and keep one of them"),
                ));
            }
            line.role = Some(word);
        } else if let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) {
            previous = Some(line.parse_flag(flag, &mut words)?);
        } else if !word.is_empty() {
            return Err(stray_word(previous));
        }
    }

    Ok(line)
}

fn is_role(word: &str) -> bool {
    matches!(word, "server" | "agent")
}

impl<'a> CommandLine<'a> {
    /// Adds a flag, which is given without its dashes, and returns its name. Its value may be the
    /// next of the `following` words.
    fn parse_flag(
        &mut self,
        flag: &'a str,
        following: &mut Peekable<impl Iterator<Item = &'a str>>,
    ) -> Result<&'a str, InstallRefusal> {
        let name = flag.split('=').next().unwrap_or(flag);
        let attached = flag.split_once('=').map(|(_, value)| value);

        let Some(key) = keys::find_any(name).map(keys::resolve) else {
            // K3s may not be installed yet, so only an evident mistake is refused this early.
            if !may_be_new_flag(name) || mistyped(name, KEYS.iter().map(|key| key.name)).is_some() {
                return Err(unknown_flag(name));
            }
            // The type of the flag is unknown, so it counts as a switch unless a value follows.
            let is_value = |word: &&str| !word.starts_with('-') && !is_role(word);
            let value = attached.or_else(|| following.next_if(is_value)).unwrap_or("true");
            if value.trim().is_empty() {
                return Err(InstallRefusal::plain(format!("--{name} needs a value")));
            }
            self.unlisted.add(name, value);
            return Ok(name);
        };

        let value = match attached {
            Some(value) => Some(value),
            None if key.kind == ValueKind::Bool => Some("true"),
            None => following.next(),
        };
        let value =
            value.ok_or_else(|| InstallRefusal::plain(format!("--{name} needs a value")))?;
        self.flags.push(CommandLineArgument::new(key, value));
        Ok(key.name)
    }
}

fn stray_word(previous_flag: Option<&str>) -> InstallRefusal {
    let Some(name) = previous_flag else {
        return InstallRefusal::plain("the first argument is not `server`, `agent` or a flag");
    };
    let fix = if keys::find(name).is_some_and(|key| key.kind == ValueKind::Bool) {
        format!("write the value of a switch after `=`, as in --{name}=false")
    } else {
        format!("repeat --{name} for each value, and quote a value that contains a space")
    };
    InstallRefusal::new(format!("the argument after --{name} is not a flag"), fix)
}

fn unknown_flag(name: &str) -> InstallRefusal {
    if let Some((_, fix)) = RETIRED.iter().find(|(retired, _)| *retired == name) {
        return InstallRefusal::new(
            format!("--{name} is not a flag of `k3s server` any more"),
            *fix,
        );
    }
    let fix = match nearest(name, KEYS.iter().map(|key| key.name)) {
        Some(meant) => format!("write --{meant}"),
        None => "see `k3s-server help server` and `k3s help server` for the flags".to_owned(),
    };
    InstallRefusal::new(format!("--{} is not a known flag", name.escape_debug()), fix)
}

/// Merges the flags with the variables. Also returns the settings that a worker ignores.
fn settings(
    role: Option<&str>,
    mut flags: Vec<CommandLineArgument>,
    variables: &EnvVariables,
) -> Result<(Vec<CommandLineArgument>, Vec<String>), InstallRefusal> {
    if role.map_or(variables.contains_key("K3S_URL"), |role| role == "agent") {
        flags.extend(keys::find("agent").map(|key| CommandLineArgument::new(key, "true")));
    }
    let merged = MergedSettings::merge(&[], &flags, variables);
    let is_worker = merged.one("agent").is_some_and(|it| kinds::boolean(&it.text) == Ok(true));

    let mut settings = Vec::new();
    let mut ignored = Vec::new();
    for (key, items) in merged.set() {
        let name = key.name;
        if let Some((_, fix)) = UNSUPPORTED.iter().find(|(unsupported, _)| *unsupported == name) {
            if !merged.one(name).is_some_and(is_default_of_unsupported) {
                let text = format!("{}: {name} is not supported", merged.origin(name));
                return Err(InstallRefusal::new(text, *fix));
            }
        } else if is_worker && !is_used_by_worker(key) {
            ignored.push(format!("{name}, because it has no effect on a worker"));
        } else {
            settings.push(CommandLineArgument { key, items: items.iter().map(trimmed).collect() });
        }
    }

    Ok((settings, ignored))
}

/// Returns whether the value of a flag in [`UNSUPPORTED`] only repeats K3s' default.
fn is_default_of_unsupported(item: &ConfigItem) -> bool {
    item.text == keys::UPSTREAM_FILE || kinds::boolean(&item.text) == Ok(false)
}

/// Trims a value, as the parser of the configuration file does.
fn trimmed(item: &ConfigItem) -> ConfigItem {
    ConfigItem { text: item.text.trim().to_owned(), ..item.clone() }
}
