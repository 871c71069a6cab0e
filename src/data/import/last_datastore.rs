//! Remembers where this board's datastore last ran, so that the server starts neither empty nor on
//! an outdated copy after its directory was moved, copied or lost.
//!
//! # Format
//!
//! Root's hooks keep [`DATASTORE_RECORD`] beside the configuration, as one [`DatastoreRecord`] in
//! JSON. An empty file means that the operator has given the datastore up. Without the file, the
//! `db-dir` that was last handed to K3s counts, because releases before 0.5.0 wrote no record.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::conversion::description::ImportRefusal;
use crate::data_dir::DataDir;
use crate::data_dir::replaced::MOVED_TO;
use crate::recovery::last_write;
use k3s_server_base::env::kept_file::{self, Cause, Content};
use k3s_server_base::env::{Env, host, small_file};
use k3s_server_base::layout::{LOG, RESTORING, STATE, TLS, TOKEN, log_dir};
use k3s_server_base::run_dir;
use k3s_server_base::types::{LogIndex, NodeId};
use k3s_server_cluster::identity::{self, Identity, MembershipPhase};
use k3s_server_cluster::join::has_others;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::credentials;
use k3s_server_k3s::storage::disks::{self, DATASTORE_DIRECTORY, DATASTORE_RECORD};
use k3s_server_k3s::storage::grant;
use k3s_server_settings::config::keys::DEFAULT_DB_DIR;
use k3s_server_settings::config::{Config, StartMode};
use k3s_server_store::wal::inspect;

/// The configuration key with which the operator requests an empty cluster despite earlier data.
pub const EMPTY: &str = "cluster-init-empty";

/// The datastore that this board has had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DatastoreRecord {
    /// The `db-dir`, without symbolic links.
    directory: PathBuf,
    /// Whether [`EMPTY`] has been set since that datastore ran. It is then a leftover, and no
    /// request to give that datastore up.
    #[serde(default)]
    empty_is_leftover: bool,
}

/// Returns whether this is the service's configuration. The record says nothing about any other.
fn is_service(config: &Config) -> bool {
    let is_installed = |file| Path::new(file).starts_with("/etc/k3s");
    run_dir::own() == Some(Path::new(run_dir::DAEMON)) || config.files().iter().any(is_installed)
}

fn has_datastore(directory: &Path) -> bool {
    directory.join(identity::FILE).exists()
}

fn parse(bytes: &[u8]) -> Result<Option<DatastoreRecord>, Cause> {
    if bytes.is_empty() { Ok(None) } else { kept_file::json(bytes).map(Some) }
}

fn load(config: &Config) -> Option<DatastoreRecord> {
    if !is_service(config) {
        return None;
    }
    let directory = match kept_file::read(&*host::env().disk, Path::new(DATASTORE_RECORD), parse) {
        Content::Intact(record) => return record,
        // An unusable record still shows that there was a datastore.
        Content::Unusable(_) => handed_to_k3s(config).unwrap_or_else(|| config.db_dir.clone()),
        Content::Absent => handed_to_k3s(config).or_else(|| find_elsewhere(config, None))?,
    };
    Some(DatastoreRecord { directory, empty_is_leftover: config.boolean(EMPTY) })
}

/// Returns the `db-dir` on which K3s last ran. Only root can read that.
fn handed_to_k3s(config: &Config) -> Option<PathBuf> {
    let paths = K3sPaths::default();
    if !paths.has_served() {
        return None;
    }

    let text = fs::read_to_string(paths.file()).ok()?;
    let quoted = text.lines().find_map(|line| line.strip_prefix("datastore-cafile: "));
    let authority: Option<PathBuf> = quoted.and_then(|quoted| serde_json::from_str(quoted).ok());
    let directory = authority.as_deref().and_then(|file| file.ancestors().nth(2));
    Some(directory.unwrap_or(&config.db_dir).to_owned())
}

/// Searches the places other than `db-dir` in which the datastore is likely to be.
fn find_elsewhere(config: &Config, last_seen: Option<&Path>) -> Option<PathBuf> {
    let usual = [
        config.data_dir.join(DATASTORE_DIRECTORY),
        // `cp` and `mv` put a directory inside a target that exists.
        config.db_dir.join(last_seen.and_then(Path::file_name).unwrap_or_default()),
        PathBuf::from(DEFAULT_DB_DIR),
    ];
    let mut places = last_seen.map(Path::to_owned).into_iter().chain(usual);
    places
        .find(|path| has_datastore(path) && disks::resolve(path) != disks::resolve(&config.db_dir))
}

fn store(record: Option<&DatastoreRecord>) -> io::Result<()> {
    let text = record.map(serde_json::to_string).transpose()?.unwrap_or_default();
    if fs::read_to_string(DATASTORE_RECORD).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    grant::replace(Path::new(DATASTORE_RECORD), &text, None, 0o644).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot write {DATASTORE_RECORD}: {error}"))
    })
}

/// Adds to the record what only root or the previous process knows.
pub(super) fn record_before_start(config: &Config) -> io::Result<()> {
    let Some(mut record) = load(config) else { return Ok(()) };
    record.empty_is_leftover &= config.boolean(EMPTY);
    let runtime_dir = Path::new(run_dir::DAEMON);
    if let Ok(path) = credentials::read_below(runtime_dir, &[MOVED_TO]) {
        record.directory = PathBuf::from(&*String::from_utf8_lossy(&path));
    }
    store(Some(&record))?;
    small_file::withdraw(&runtime_dir.join(MOVED_TO)).map(drop)
}

/// Records the datastore that has just become ready.
pub(super) fn record_after_start(config: &Config) -> io::Result<()> {
    if !is_service(config) || !has_datastore(&config.db_dir) {
        return Ok(());
    }
    let directory = disks::resolve(&config.db_dir);
    store(Some(&DatastoreRecord { directory, empty_is_leftover: config.boolean(EMPTY) }))
}

/// Records that the operator has given the datastore up.
pub(super) fn forget(config: &Config) -> io::Result<()> {
    if load(config).is_some() { store(None) } else { Ok(()) }
}

/// A datastore that this board has had, and that is not in `db-dir`.
pub(super) struct MissingDatastore {
    last_seen: PathBuf,
    /// Another directory with a datastore, and the time of its last write.
    found: Option<(PathBuf, Timestamp)>,
}

/// Returns the datastore that an empty `db-dir` lacks, unless the operator has given it up.
pub(super) fn missing(config: &Config, env: &Env) -> Option<MissingDatastore> {
    let record =
        load(config).filter(|record| record.empty_is_leftover || !config.boolean(EMPTY))?;
    let found = find_elsewhere(config, Some(&record.directory)).and_then(|path| {
        let written = last_write::log_modified(env, &path)?.try_into().ok()?;
        Some((path, Timestamp::from_second(written).ok()?))
    });
    Some(MissingDatastore { last_seen: record.directory, found })
}

impl MissingDatastore {
    pub(super) fn refusal(&self, config: &Config) -> ImportRefusal {
        let continue_with = match &self.found {
            Some((path, written)) => format!(
                "set `db-dir: {}` to use the datastore there, last written at {written}",
                path.display()
            ),
            None => "put the datastore back, or set `db-dir` to its new place".to_owned(),
        };
        let rejoin = if config.start == StartMode::Listed {
            "switch the other servers on"
        } else {
            "set `server` to rejoin the other servers"
        };
        let give_up = if config.boolean(EMPTY) {
            format!("run `truncate -s 0 {DATASTORE_RECORD}`")
        } else {
            format!("set `{EMPTY}: true`")
        };
        ImportRefusal {
            why: format!(
                "this board has had a cluster, but db-dir {} has no datastore; it was last seen in {}",
                config.db_dir.display(),
                self.last_seen.display()
            ),
            fix: format!(
                "{continue_with}. If the data is lost, {rejoin}, or run `k3s-server restore \
                 BACKUP`. To start an empty cluster, {give_up}. Then run `systemctl restart \
                 k3s-server`"
            ),
            again: false,
        }
    }

    /// Refuses a bootstrap, except on a first server that its cluster may be looking for
    /// (`recovery::former_cluster`). If no member calls, [`refuse_empty`] ends that start.
    pub(super) fn refuse_unless_members_may_call(
        &self,
        config: &Config,
    ) -> Result<(), ImportRefusal> {
        let listens = config.start == StartMode::Bootstrap
            && config.boolean("cluster-init")
            && config.token.is_some();
        // `refuse_empty` deletes these files, so they must not be those of the missing datastore.
        let has_credentials = config.db_dir.join(TOKEN).exists()
            || fs::read_dir(config.db_dir.join(TLS)).is_ok_and(|mut files| files.next().is_some());
        if !listens || has_credentials || self.found.is_some() {
            return Err(self.refusal(config));
        }
        tracing::warn!(
            "{}. A temporary datastore lets the other servers find this one, and is deleted if none does",
            self.refusal(config).why
        );
        Ok(())
    }
}

/// Fails if a node that has passed its startup check would run alone and empty in place of a
/// missing datastore. Deletes the files that were created for that, so that the data can be put
/// back.
pub async fn refuse_empty(config: &Config, env: &Env, dir: &DataDir) -> Result<(), ImportRefusal> {
    let is_empty = dir.wal.hard_state().last.is_none()
        && dir.store.read().is_ok_and(|view| view.applied().is_none());
    if !is_empty || dir.identity.phase != MembershipPhase::Bootstrapping {
        return Ok(());
    }
    let Some(missing) = missing(config, env) else { return Ok(()) };
    let _closed = (dir.wal.close().await, dir.store.clone().close().await);
    if let Err(error) = delete_temporary_datastore(env, &dir.path) {
        tracing::warn!("cannot delete the temporary datastore in {}: {error}", dir.path.display());
    }
    Err(missing.refusal(config))
}

/// Deletes the identity last, so that the start after a power cut is refused in the same way.
fn delete_temporary_datastore(env: &Env, dir: &Path) -> io::Result<()> {
    small_file::remove(&*env.disk, &dir.join(TOKEN))?;
    small_file::remove(&*env.disk, &dir.join(STATE))?;
    for name in [LOG, TLS] {
        // Every start deletes what a power cut has left under this name.
        env.disk.rename(&dir.join(name), &dir.join(RESTORING))?;
        fs::remove_dir_all(dir.join(RESTORING))?;
    }
    env.disk.sync_dir(dir)?;
    small_file::remove(&*env.disk, &dir.join(identity::FILE))?;
    env.disk.sync_dir(dir)
}

fn node_in(env: &Env, dir: &Path) -> Option<NodeId> {
    Some(Identity::load(env, dir).ok()??.node)
}

fn last_log_index(env: &Env, dir: &Path) -> Option<LogIndex> {
    Some(inspect::verify(&*env.disk, &log_dir(dir)).ok()?.state.last?.index)
}

/// Fails if `db-dir` is a copy that lacks writes of the directory in which a single server last
/// ran. A server with peers gets such writes from them.
pub fn refuse_outdated_copy(config: &Config, env: &Env) -> Result<(), ImportRefusal> {
    let Some(DatastoreRecord { directory: original, .. }) = load(config) else { return Ok(()) };
    let copy = disks::resolve(&config.db_dir);
    let Some(node) = node_in(env, &copy) else { return Ok(()) };

    let beside_k3s = disks::resolve(&config.data_dir.join(DATASTORE_DIRECTORY));
    if beside_k3s != copy && node_in(env, &beside_k3s) == Some(node) {
        tracing::warn!(
            "{} is an unused copy of the datastore, which still runs in db-dir {}\n  fix: delete \
             that copy; to move the datastore, follow move-to-ssd.md in the manual",
            beside_k3s.display(),
            copy.display()
        );
    }

    let is_copy = disks::resolve(&original) != copy && node_in(env, &original) == Some(node);
    if !is_copy
        || has_others(env, &original, node)
        || last_log_index(env, &copy) >= last_log_index(env, &original)
    {
        return Ok(());
    }

    let quoted = |path: &Path| k3s_server_base::fix_steps::quoted(&path.to_string_lossy());
    Err(ImportRefusal {
        why: format!(
            "db-dir {} is a copy that lacks the latest writes of the datastore in {}",
            copy.display(),
            original.display()
        ),
        fix: format!(
            "copy it again with `rm -rf {} && cp -aT {} {} && systemctl start k3s-server`; to give \
             those writes up instead, run `truncate -s 0 {DATASTORE_RECORD}` before the start",
            quoted(&log_dir(&copy)),
            quoted(&original),
            quoted(&copy)
        ),
        again: false,
    })
}
