//! Copies the settings that k3s-server acts on from K3s' configuration into a drop-in of our own,
//! before the first start. The sources are K3s' file, its drop-ins, its unit and the unit's
//! environment files.
//!
//! All other settings stay where they are, because K3s keeps reading them there.
//!
//! # Invariants
//!
//! - A setting in k3s-server's own configuration wins. For a K3s with data, a contradiction that
//!   matters refuses the import ([`super::differences::import_blocker`]).
//! - The result is a valid configuration. An invalid setting is left out and reported. On a new
//!   board it prevents the start if it decides which cluster the board belongs to, or how that
//!   cluster is configured.
//! - Every start attempt regenerates the drop-in until the board has joined. From then on the
//!   drop-in belongs to the operator.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::differences::{is_datastore_setting, same};
use super::effective::{EffectiveConfig, texts};
use super::membership::{self, MEMBERSHIP_KEYS};
use crate::generated_config::settings::{self, K3sSetting};
use crate::storage::{disks, grant};
use crate::{K3sPaths, server_file, worker};
use k3s_server_cluster::identity;
use k3s_server_settings::config::{
    self, Config, ConfigKey, ConfigSources, KeyRole, LoadedConfig, ProblemSeverity, REDACTED,
    StartMode, ValueOrigin, keys,
};

/// The settings of a single node that both K3s and k3s-server act on.
const NODE_KEYS: [&str; 9] = [
    "data-dir",
    "node-name",
    "with-node-id",
    "node-ip",
    "node-external-ip",
    "flannel-iface",
    "https-listen-port",
    "write-kubeconfig",
    "disable-agent",
];

const BACKUP_DIR: &str = "etcd-snapshot-dir";
const DB_DIR: &str = "db-dir";

const HEADER: [&str; 2] = [
    "Copied from K3s' configuration before k3s-server first started on this board. You may edit it.",
    "This file is read before the main file, so the main file takes precedence.",
];

/// The part of the header that every release has written.
const HEADER_MARK: &str = "before k3s-server first started on this board";

/// The settings to copy. Nothing is written until [`Self::keep`] is called.
#[derive(Debug)]
pub struct CarriedSettings {
    /// The configuration including the copied settings.
    pub loaded: LoadedConfig,
    /// The reason why this new board must not start with K3s' configuration as it is.
    pub refusal: Option<String>,
    /// The configuration for a dry run, which must not create a `db-dir` among K3s' files.
    pub for_dry_run: Config,
    path: PathBuf,
    taken: Vec<K3sSetting>,
    /// Remarks for the operator.
    notes: Vec<String>,
    effective: EffectiveConfig,
}

/// Returns the settings to copy, or `None` if the board has already joined or K3s uses a datastore
/// that the operator has configured.
pub fn plan(loaded: &LoadedConfig, paths: &K3sPaths) -> Option<CarriedSettings> {
    let request = &loaded.request;
    let path = config::carried_file(request)?;
    let effective = EffectiveConfig::of(&loaded.config, paths);
    if has_joined(&loaded.config, paths, &path) || effective.names_datastore().is_some() {
        return None;
    }

    let loaded = config::load_carrying(request, "").ok()?;
    let own = loaded.config.clone();
    let mut carried = CarriedSettings {
        loaded,
        refusal: None,
        for_dry_run: own.clone(),
        path,
        taken: Vec::new(),
        notes: Vec::new(),
        effective,
    };
    if carried.effective.is_wrapped {
        let unit = carried.effective.unit.display();
        carried.notes.push(format!("the flags of K3s are unknown, because {unit} runs a wrapper"));
    }

    let data_dir = carried.effective.with_data_dir(&own).data_dir.clone();
    let datastore = K3sDatastore::in_directory(&data_dir);
    let mut wanted = carried.wanted(&own, &data_dir, datastore);
    wanted.extend(appended_lists(&own, &carried.effective, request));
    // The import of an existing datastore must be requested in k3s-server's own configuration.
    if datastore == K3sDatastore::None {
        wanted.extend(membership::from_k3s(&own, &carried.effective, &request.host));
        let unread = carried.effective.unread.first();
        carried.refusal = unread.map(|it| format!("cannot read {}: {}", it.path.display(), it.why));
    }

    carried.add_valid(request, wanted, datastore);
    carried.for_dry_run = carried.loaded.config.clone();
    if !paths.has_served() {
        carried.place_datastore(request, &data_dir);
    }
    Some(carried)
}

fn has_joined(config: &Config, paths: &K3sPaths, carried_file: &Path) -> bool {
    if worker::is_worker(config) {
        paths.is_handed_over() && config.db_dir.join(worker::MEMBERSHIP_FILE).exists()
    } else {
        config.db_dir.join(identity::FILE).exists() || (paths.has_served() && carried_file.exists())
    }
}

/// The datastore that K3s has used on this board.
#[derive(Clone, Copy, PartialEq, Eq)]
enum K3sDatastore {
    None,
    Sqlite,
    Etcd,
}

impl K3sDatastore {
    fn in_directory(data_dir: &Path) -> Self {
        let entries = fs::read_dir(server_file(data_dir, "db")).into_iter().flatten().flatten();
        let names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        let has = |prefix| names.iter().any(|name| name.to_string_lossy().starts_with(prefix));
        match (has("etcd"), has("state.")) {
            (true, _) => Self::Etcd,
            (false, true) => Self::Sqlite,
            (false, false) => Self::None,
        }
    }
}

/// Returns whether a key is a lasting setting that only k3s-server acts on, such as
/// `etcd-snapshot-retention` or `cluster-address`.
pub(super) fn is_own_setting(key: &ConfigKey) -> bool {
    let is_about_one_start = ["cluster-init", "cluster-reset", "datastore-"]
        .iter()
        .any(|prefix| key.name.starts_with(prefix));
    let is_excluded = ["server", "agent", "config", "kine-tls", "disable-etcd"].contains(&key.name);
    key.role == KeyRole::Ours && !is_about_one_start && !is_excluded
}

/// Returns K3s' values of the lists that our configuration extends with `key+`. The installer
/// writes lists that way, because K3s adds a list on its command line to the one in its files.
fn appended_lists(
    own: &Config,
    effective: &EffectiveConfig,
    request: &ConfigSources,
) -> Vec<K3sSetting> {
    let mut lists = Vec::new();

    for (key, items) in own.settings().set().filter(|(key, _)| settings::is_additive(key)) {
        let ours = texts(items);
        let mut theirs = texts(effective.files.items(key.name));
        theirs.retain(|value| !ours.contains(value));
        let Some(first) = theirs.first().cloned() else { continue };

        // The copied values survive a trial load only if no file of ours starts the list anew.
        let setting = [K3sSetting::new(key.name, theirs)];
        let Ok(trial) = config::load_carrying(request, &text(&setting)) else { continue };
        if trial.config.texts(key.name).contains(&first.as_str()) {
            lists.extend(setting);
        }
    }

    lists
}

fn text(settings: &[K3sSetting]) -> String {
    if settings.is_empty() {
        return String::new();
    }
    settings::file(&HEADER.map(str::to_owned), settings)
}

/// Returns the values of a key in our configuration. The `db-dir` that systemd supplies is only a
/// default.
fn own_values(own: &Config, key: &str) -> Vec<String> {
    let is_default = own.origin(key) == ValueOrigin::Environment("STATE_DIRECTORY");
    if is_default { Vec::new() } else { texts(own.settings().items(key)) }
}

/// Returns whether k3s-server needs K3s' value of this key.
fn is_carried(
    key: &ConfigKey,
    own: &Config,
    effective: &EffectiveConfig,
    datastore: K3sDatastore,
) -> bool {
    if worker::is_worker(own) {
        return key.agent && NODE_KEYS.contains(&key.name);
    }

    if key.critical {
        // A K3s with SQLite was a cluster of its own, so its files do not describe the cluster that
        // this board joins.
        let joins = matches!(own.start, StartMode::Join(_))
            || (own.start == StartMode::Listed && !own.boolean("cluster-init"));
        let is_same_cluster = !joins || datastore != K3sDatastore::Sqlite;
        return is_same_cluster || effective.is_argument(key.name);
    }

    match key.name {
        // These decide whether the networks are usable for a new cluster.
        name @ ("kube-controller-manager-arg" | "kube-controller-arg") => {
            datastore == K3sDatastore::None
                && effective.values(name).iter().any(|it| config::divides_pod_network(it))
        }
        // Settings for two different S3 locations must not be mixed.
        name if name.starts_with("etcd-s3") => !has_other_s3_location(own, effective),
        name => NODE_KEYS.contains(&name) || is_datastore_setting(key) || is_own_setting(key),
    }
}

fn has_other_s3_location(own: &Config, effective: &EffectiveConfig) -> bool {
    effective.all.set().any(|(key, _)| {
        let is_location = ["etcd-s3-endpoint", "etcd-s3-bucket"].contains(&key.name);
        let ours = own_values(own, key.name);
        is_location && !ours.is_empty() && !same(key, &ours, &effective.values(key.name))
    })
}

impl CarriedSettings {
    /// Returns the settings that K3s has and our configuration lacks.
    fn wanted(
        &mut self,
        own: &Config,
        data_dir: &Path,
        datastore: K3sDatastore,
    ) -> Vec<K3sSetting> {
        let effective = &self.effective;
        let mut wanted = Vec::new();

        for (key, _) in effective.all.set() {
            let is_set = !own_values(own, key.name).is_empty();
            if is_set || !is_carried(key, own, effective, datastore) {
                continue;
            }

            let mut values = effective.values(key.name);
            let Some(first) = values.first().map(PathBuf::from) else { continue };
            if key.name == BACKUP_DIR
                && (first.starts_with(data_dir.join("server")) || grant::is_hidden(own, &first))
            {
                self.notes.push(format!(
                    "not carried over: {BACKUP_DIR}, because only root can reach {}; backups go to `db-dir`",
                    first.display()
                ));
                continue;
            }

            // K3s read this file as root. The key also accepts the certificate itself.
            if key.name == "etcd-s3-endpoint-ca"
                && !grant::is_readable(own, &first)
                && let Ok(certificate) = fs::read(&first)
            {
                values = vec![BASE64.encode(certificate)];
            }
            wanted.push(K3sSetting::new(key.name, values));
        }
        wanted
    }

    /// Adds those of the settings with which the configuration stays valid.
    fn add_valid(&mut self, request: &ConfigSources, all: Vec<K3sSetting>, found: K3sDatastore) {
        if self.add(request, &all).is_ok() {
            return;
        }
        // The networks are only valid together, so the cluster-wide settings form one group.
        let (essential, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|setting| {
            MEMBERSHIP_KEYS.contains(&&*setting.key)
                || keys::find(&setting.key).is_some_and(|key| key.critical)
        });
        for (index, group) in [&essential[..]].into_iter().chain(others.chunks(1)).enumerate() {
            let Err(why) = self.add(request, group) else { continue };
            let names: Vec<_> = group.iter().map(|setting| setting.key.as_str()).collect();
            self.notes.push(format!("not carried over: {}, because {why}", names.join(", ")));
            if index == 0 && found == K3sDatastore::None {
                self.refusal = Some(format!("K3s' configuration is not valid: {why}"));
            }
        }
    }

    /// Adds settings if the configuration stays valid with all of them.
    fn add(&mut self, request: &ConfigSources, more: &[K3sSetting]) -> Result<(), String> {
        let all = [&self.taken[..], more].concat();
        self.loaded = config::load_carrying(request, &text(&all)).map_err(|problems| {
            let error = problems.iter().find(|problem| problem.severity == ProblemSeverity::Error);
            error.map(|problem| problem.what.clone()).unwrap_or_default()
        })?;
        self.taken = all;
        Ok(())
    }

    /// Puts the datastore of a new server on the disk of K3s' own datastore, unless `db-dir` is
    /// set.
    fn place_datastore(&mut self, request: &ConfigSources, data_dir: &Path) {
        let config = &self.loaded.config;
        if worker::is_worker(config) || !own_values(config, DB_DIR).is_empty() {
            return;
        }
        let Some(dir) = disks::db_dir_on_disk_of_k3s(data_dir) else { return };

        let placed = match grant::blocking_parent(&dir, data_dir) {
            Some(parent) => Err(format!("the user k3s-server cannot enter {}", parent.display())),
            None => self.add(request, &[K3sSetting::new(DB_DIR, vec![dir.display().to_string()])]),
        };
        if let Err(why) = placed {
            let default = self.loaded.config.db_dir.display();
            self.notes
                .push(format!("the datastore stays in {default}, because {why}; see `db-dir`"));
        }
    }

    /// Lists the settings with the files that they come from. Secrets are hidden.
    pub fn show(&self, out: &mut dyn Write) -> io::Result<()> {
        if !self.taken.is_empty() {
            writeln!(out, "settings of K3s for {}", self.path.display())?;
        }
        for K3sSetting { key, values, .. } in &self.taken {
            let is_secret = keys::find(key).is_some_and(ConfigKey::is_secret);
            let value = if is_secret { REDACTED.to_owned() } else { values.join(",") };
            let source = match (self.effective.all.one(key), key.as_str()) {
                (None, DB_DIR) => "on the disk of K3s' data".to_owned(),
                (None, _) => self.effective.source("token-file").display().to_string(),
                (Some(_), _) => self.effective.source(key).display().to_string(),
            };
            writeln!(out, "  {key}: {}  ({source})", value.escape_debug())?;
        }
        self.notes.iter().try_for_each(|note| writeln!(out, "  note: {note}"))
    }

    /// Returns whether the drop-in on disk differs from the one that [`Self::keep`] would write.
    pub fn is_outdated(&self) -> bool {
        let before = fs::read_to_string(&self.path).unwrap_or_default();
        let text = text(&self.taken);
        before != text && (!text.is_empty() || before.contains(HEADER_MARK))
    }

    /// Writes the drop-in, and gives the daemon access to the directories that it names. A start
    /// that is retried every few seconds writes and reports the drop-in only once.
    pub fn keep(&self, paths: &K3sPaths, out: &mut dyn Write) -> io::Result<()> {
        let config = &self.loaded.config;
        let taken = |key: &str| self.taken.iter().find(|setting| setting.key == key);
        if let Some(dir) = taken(BACKUP_DIR).map(|setting| &setting.values[0])
            && let Err(error) = grant::backup_dir(config, Path::new(dir), out)
        {
            writeln!(out, "  note: backups cannot be written to {BACKUP_DIR} {dir}: {error}")?;
        }
        if taken(DB_DIR).is_some() {
            grant::db_dir(config, paths, out)?;
        }

        let text = text(&self.taken);
        match (self.is_outdated(), text.is_empty()) {
            (false, false) => return Ok(()),
            (false, true) => {}
            (true, false) => grant::file(config, &self.path, &text)?,
            (true, true) => {
                fs::remove_file(&self.path)?;
                writeln!(out, "removed {}: K3s no longer has these settings", self.path.display())?;
            }
        }
        self.show(out)
    }
}

#[cfg(test)]
#[path = "carry_tests.rs"]
pub(crate) mod tests;
