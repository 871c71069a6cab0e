//! Decides what the installer writes on this board, or why it refuses.
//!
//! # Invariants
//!
//! - The planned configuration passes the checks of a first start, together with K3s' own files.
//!   The only exception is a worker that is not started yet, because playbooks add its token later.
//! - An existing configuration keeps its cluster and the cluster's settings: see `changes`.

use std::fs;
use std::path::Path;

use super::arguments::{InstallRefusal, InstallerArguments, SKIP_DOWNLOAD};
use super::unlisted_flags::EditedFile;
use super::{InstallError, InstallRequest, changes, newest_in};
use crate::existing_config::carry::{self, CarriedSettings};
use crate::existing_config::differences::same;
use crate::existing_config::membership::{self, password};
use crate::generated_config::settings::{self, K3sSetting};
use crate::handover::config_owner;
use crate::pki::certificates;
use crate::release::{CHANNELS, RELEASES};
use crate::service::detect::K3sInstallation;
use crate::service::effective::{EffectiveConfig, texts};
use crate::service::program;
use crate::storage::grant;
use crate::{BoardRole, K3sPaths, worker};
use k3s_server_base::env::host;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::plan::{StartPlan, check_networks, start_plan};
use k3s_server_cluster::token::{Token, TokenError};
use k3s_server_settings::config::{
    self, CommandLineArgument, Config, ConfigKey, ConfigSources, EnvVariables, LoadedConfig,
    MergedSettings, ProblemSeverity, TokenSource, keys, kinds,
};

/// The configuration file that the board package adopts at the next boot.
pub const BOOT_PARTITION_FILE: &str = "/boot/firmware/k3s-server.yaml";

const HEADER: &str = "# Written by the installer. You may edit it; see k3s-server.yaml(5).\n";

/// The result of an installation on this board.
#[derive(Debug)]
pub struct InstallPlan {
    /// The configuration that the board will run with.
    pub config: Config,
    /// The new text of the configuration file, unless the file stays as it is.
    pub file: Option<String>,
    /// The keys that get a new value on a board that is already configured.
    pub changed: Vec<&'static ConfigKey>,
    /// Whether a key that only K3s knows gets a new value on such a board.
    pub changes_unlisted: bool,
    /// The settings that the first start will copy from K3s' own configuration.
    pub carried: Option<CarriedSettings>,
    /// Remarks for the operator.
    pub notes: Vec<String>,
}

impl InstallPlan {
    /// Returns whether a board that is already configured gets a new value of any key.
    pub const fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.changes_unlisted
    }
}

/// Plans an installation. `sources` must contain neither flags nor variables, as the unit has none.
pub fn plan(
    arguments: &InstallerArguments,
    mut sources: ConfigSources,
    paths: &K3sPaths,
) -> Result<InstallPlan, InstallRefusal> {
    let mut notes: Vec<String> =
        arguments.ignored.iter().map(|it| format!("ignored {it}")).collect();
    let written = config::written(&sources);
    let path = sources.paths.default_file.clone();
    let before = config::last_settings::read(&path).ok().and_then(|it| String::from_utf8(it).ok());

    let mut wanted = arguments.settings.clone();
    choose_bootstrap_or_join(&mut wanted, &sources, paths, &mut notes);
    wanted.retain(|setting| !is_written(setting, &written));

    // Tools for offline installations run the installer once without flags, and then again. Until
    // the first handover, an addition to the installer's own file therefore is no change.
    let is_from_installer = before.as_ref().is_some_and(|text| text.starts_with(HEADER));
    let accepts_additions = !path.exists() || (is_from_installer && !paths.is_handed_over());
    let mut changed = wanted.clone();
    if accepts_additions {
        changed.retain(|setting| !written.items(setting.key.name).is_empty());
    }
    changes::check(&changed, &written, &sources)?;

    sources.command_line.clone_from(&wanted);
    if copy_unreadable_token(&mut wanted, &load(&sources)?.config) {
        notes.push("copied the token from token-file, which only root can read".to_owned());
        sources.command_line.clone_from(&wanted);
    }
    let loaded = load(&sources)?;
    refuse_other_setup(&loaded.config, paths)?;

    let carried = carry::plan(&loaded, paths);
    let config = match &carried {
        Some(CarriedSettings { refusal: Some(why), .. }) => {
            let fix = "correct K3s' configuration, and run the installer again";
            return Err(InstallRefusal::new(why, fix));
        }
        Some(carried) => carried.loaded.config.clone(),
        None => loaded.config,
    };
    check_first_start(&config, arguments.skips_start)?;

    let text = edited(before.as_deref().unwrap_or(HEADER), &wanted, &changed, &path)?;
    let unlisted = arguments.unlisted.write(&text, config.unlisted());
    let EditedFile { text, changed: unlisted } = unlisted.map_err(|it| cannot_change(it, &path))?;
    let changes_unlisted = !accepts_additions && !unlisted.is_empty();
    if changes_unlisted {
        notes.extend(unlisted.iter().map(|name| format!("changed {name}")));
    }
    let changed: Vec<_> = changed.iter().map(|setting| setting.key).collect();
    notes.extend(changed.iter().map(|key| format!("changed {}", key.name)));

    let kept = changes::kept(&text, &arguments.settings).join(", ");
    if text.starts_with(HEADER) && paths.is_handed_over() && !kept.is_empty() {
        let path = path.display();
        notes.push(format!("kept values that the arguments lack; remove them in {path}: {kept}"));
    }

    let is_unchanged = path.exists() && wanted.is_empty() && unlisted.is_empty();
    let file = if is_unchanged { None } else { Some(text) };
    Ok(InstallPlan { config, file, changed, changes_unlisted, carried, notes })
}

fn cannot_change(name: &str, path: &Path) -> InstallRefusal {
    let why = format!("cannot change {name} in {} without changing other keys", path.display());
    InstallRefusal::new(why, "edit the file, and run the installer again")
}

/// Returns the text of the file with the `wanted` settings, of which `changed` may be in it.
fn edited(
    before: &str,
    wanted: &[CommandLineArgument],
    changed: &[CommandLineArgument],
    path: &Path,
) -> Result<String, InstallRefusal> {
    let mut text = format!("{}\n", before.trim_end());
    for setting in wanted {
        let name = setting.key.name;
        let line = lines(std::slice::from_ref(setting))?;
        if changed.iter().all(|change| change.key.name != name) {
            text += &line;
            continue;
        }
        text = changes::apply(&text, setting).ok_or_else(|| cannot_change(name, path))?;
    }
    Ok(text)
}

fn load(sources: &ConfigSources) -> Result<LoadedConfig, InstallRefusal> {
    config::load(sources).map_err(|problems| {
        let errors = problems.iter().filter(|problem| problem.severity == ProblemSeverity::Error);
        InstallRefusal::plain(errors.map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    })
}

fn value_of(settings: &[CommandLineArgument], name: &str) -> Option<String> {
    texts(&settings.iter().find(|setting| setting.key.name == name)?.items).pop()
}

/// Resolves `cluster-init` together with `server`, which scripts pass to every server alike. K3s
/// joins in that case. The server that the URL names has no cluster to join, so it bootstraps.
fn choose_bootstrap_or_join(
    wanted: &mut Vec<CommandLineArgument>,
    sources: &ConfigSources,
    paths: &K3sPaths,
    notes: &mut Vec<String>,
) {
    let effective = EffectiveConfig::read(paths);
    let value = |name: &str| value_of(wanted, name).or_else(|| effective.values(name).pop());
    let bootstraps = value("cluster-init").is_some_and(|text| kinds::boolean(&text) == Ok(true));
    let Some(url) = value("server") else { return };
    if !bootstraps {
        return;
    }

    let (dropped, reason) =
        if membership::is_this_host(&url, &value("node-name").unwrap_or_default(), &sources.host) {
            ("server", "it names this board, which bootstraps the cluster")
        } else {
            ("cluster-init", "this board joins the cluster that `server` names")
        };
    if value_of(wanted, dropped).is_some() {
        wanted.retain(|setting| setting.key.name != dropped);
        notes.push(format!("ignored {dropped}, because {reason}"));
    }
}

/// Returns whether the existing configuration already has this setting.
fn is_written(setting: &CommandLineArgument, written: &MergedSettings) -> bool {
    let key = setting.key;
    let values = texts(&setting.items);
    let is_token =
        |token: &str| written.one("token").is_some_and(|it| password(&it.text) == password(token));
    let found = texts(written.items(key.name));
    match (key.name, values.last()) {
        ("token", Some(token)) => is_token(token),
        ("token-file", Some(path)) if fs::read_to_string(path).is_ok_and(|it| is_token(&it)) => {
            true
        }
        _ if settings::is_additive(key) => values.iter().all(|value| found.contains(value)),
        _ => same(key, &values, &found),
    }
}

/// Replaces `token-file` by `token` if the daemon's user cannot read the file.
fn copy_unreadable_token(wanted: &mut Vec<CommandLineArgument>, config: &Config) -> bool {
    let token = value_of(wanted, "token-file").map(|path| membership::readable_token(config, path));
    let Some(("token", token)) = token else { return false };
    wanted.retain(|setting| !matches!(setting.key.name, "token" | "token-file"));
    wanted.extend(keys::find("token").map(|key| CommandLineArgument::new(key, &token)));
    true
}

/// Refuses a board that already has a K3s of its own, or a configuration on its boot partition.
fn refuse_other_setup(config: &Config, paths: &K3sPaths) -> Result<(), InstallRefusal> {
    if paths.is_handed_over() {
        return Ok(());
    }

    let effective = EffectiveConfig::of(config, paths);
    let data_dir = &effective.with_data_dir(config).data_dir;
    let state = config_owner::inspect(paths, &effective, data_dir, &config.db_dir).state;
    let units = BoardRole::ALL.into_iter().filter_map(|role| K3sInstallation::find(paths, role));
    let unit = units.filter(|found| found.is_foreign).map(|found| found.unit).next();
    if let Some(found) = unit.or(state.map(|path| path.display().to_string())) {
        return Err(InstallRefusal::new(
            format!("this board already has a K3s: found {found}"),
            "install only the packages, with `sh -s - packages` as the end of the command. Then run \
             `k3s-server import --dry-run`, and follow /usr/share/doc/k3s-server/docs/import.md",
        ));
    }

    if let Some(file) = effective.names_datastore() {
        return Err(InstallRefusal::new(
            format!("{} sets datastore-endpoint, but k3s-server is the datastore", file.display()),
            "remove `datastore-endpoint` there, and run the installer again",
        ));
    }

    let on_card = fs::read(BOOT_PARTITION_FILE).unwrap_or_default();
    let is_adopted = config.files().iter().any(|file| file == keys::DEFAULT_FILE);
    if !is_adopted && !config::read_unnamed_layer(&on_card).0.assignments.is_empty() {
        return Err(InstallRefusal::new(
            format!("{BOOT_PARTITION_FILE} also configures this board"),
            "pass its settings to the installer and delete the file, or reboot to use the file",
        ));
    }
    Ok(())
}

/// Refuses what the daemon would refuse at its first start, before any package is installed.
fn check_first_start(config: &Config, skips_start: bool) -> Result<(), InstallRefusal> {
    if let Some(parent) = grant::blocking_parent(&config.db_dir, &config.data_dir) {
        return Err(InstallRefusal::new(
            format!("db-dir cannot be used, because the service cannot enter {}", parent.display()),
            "mount the disk below /mnt or /srv, in a directory that every user may enter",
        ));
    }

    let identity = Identity::load(&host::env(), &config.db_dir).ok().flatten();
    let token = match &config.token {
        Some(TokenSource::Inline(secret)) => Some(secret.expose().to_owned()),
        // The file may be created later.
        Some(TokenSource::File(path)) => fs::read_to_string(path).ok(),
        Some(TokenSource::Credential(_)) | None => None,
    };
    match token.and_then(|text| Token::parse(&text).err()) {
        Some(TokenError::Agent | TokenError::Bootstrap) if worker::is_worker(config) => {}
        Some(error) => return Err(InstallRefusal::new(error.to_string(), error.fix())),
        None => {}
    }

    if !worker::is_worker(config) {
        return match start_plan(identity.as_ref(), config).map_err(InstallRefusal::plain)? {
            StartPlan::Bootstrap => {
                check_networks(config.network_errors()).map_err(InstallRefusal::plain)
            }
            StartPlan::Join(_)
            | StartPlan::Listed { .. }
            | StartPlan::Continue { .. }
            | StartPlan::Reset { .. } => Ok(()),
        };
    }

    let may_be_incomplete = skips_start && identity.is_none();
    match worker::obstacle(config, identity.is_some()) {
        Some(problem) if !may_be_incomplete => Err(InstallRefusal::plain(problem)),
        Some(_) | None => Ok(()),
    }
}

/// Returns the lines for these settings, if every value reads back as it was given.
fn lines(wanted: &[CommandLineArgument]) -> Result<String, InstallRefusal> {
    let mut text = String::new();
    for CommandLineArgument { key, items } in wanted {
        let mut line = settings::file(&[], &[K3sSetting::new(key.name, texts(items))]);
        // K3s adds a list on its command line to the list in its own file.
        if settings::is_additive(key) {
            line.insert(key.name.len(), '+');
        }
        let (layer, _) = config::read_unnamed_layer(line.as_bytes());
        if texts(MergedSettings::merge(&[layer], &[], &EnvVariables::new()).items(key.name))
            != texts(items)
        {
            return Err(InstallRefusal::plain(format!(
                "{} contains a control character",
                key.name
            )));
        }
        text.push_str(&line);
    }
    Ok(text)
}

/// Returns the K3s to download, or `None` to keep the installed one.
pub fn download(
    arguments: &InstallerArguments,
    config: &Config,
) -> Result<Option<InstallRequest>, InstallRefusal> {
    if arguments.skips_download {
        return program::version().map(|_| None).ok_or_else(|| {
            let path = program::path();
            let text = format!("{SKIP_DOWNLOAD} is set, but {} does not run", Path::display(&path));
            InstallRefusal::new(text, "run the installer again without that variable")
        });
    }

    // A board that has joined keeps its K3s, even one that k3s-server did not install.
    let is_named = arguments.version.is_some() || arguments.channel.is_some();
    let has_joined =
        !config.named_servers().is_empty() && certificates::has_joined(&config.data_dir);
    if has_joined && !is_named && program::version().is_some() {
        return Ok(None);
    }

    let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
    let version = match (arguments.version, &arguments.channel) {
        (None, Some(channel)) => Some(newest_in(mirror.unwrap_or(CHANNELS), channel)?),
        (version, _) => version,
    };
    let releases = arguments.artifact_url.as_deref().or(mirror).unwrap_or(RELEASES).to_owned();
    Ok(Some(InstallRequest { file: None, version, checksum: None, releases, replace: false }))
}

impl From<InstallError> for InstallRefusal {
    /// Replaces the error's own fix, which names flags that only `k3s install` has.
    fn from(error: InstallError) -> Self {
        Self::new(
            error.to_string(),
            "run the installer again as root, with a release that exists; or install K3s with \
             `k3s-server k3s install`, and set INSTALL_K3S_SKIP_DOWNLOAD=true",
        )
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
