//! Finds the datastore that K3s would use, and anything unusual about it.
//!
//! K3s decides by which files exist: an etcd's `member/wal` takes precedence over everything,
//! followed by `state.db`. The directory `state.dqlite` was the datastore of releases before 1.19;
//! no later release reads it, and none ever converted it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::conversion::description::{DatastoreKind, ImportRefusal};
use k3s_server_base::env::{Env, Open};
use k3s_server_base::hardware;
use k3s_server_base::isolation::k3s_location;
use k3s_server_k3s as k3s;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_settings::config::keys::DEFAULT_DATA_DIR;

/// The data directory that rootless K3s uses, here for the root user.
const ROOTLESS_DATA_DIR: &str = "/root/.rancher/k3s";
/// The datastore directory, relative to K3s' `data-dir`.
const DB: &str = "server/db";
/// The name to which an etcd directory is renamed so that K3s no longer uses it.
const MOVED_ETCD: &str = "etcd.before-k3s-server";

/// The result of searching for a K3s datastore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportCandidates {
    /// There is no datastore.
    Nothing,
    /// There is a datastore that can be imported.
    Datastore(SourceDatastore),
    /// An earlier import moved the etcd to this path, and K3s has no other etcd.
    EtcdMoved(PathBuf),
    /// There is, or may be, a datastore that cannot be imported.
    Refused(ImportRefusal),
}

/// A datastore to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceDatastore {
    pub kind: DatastoreKind,
    /// The path of `state.db`, of the `etcd` directory, or of a snapshot.
    pub path: PathBuf,
    /// Whether the operator named this datastore instead of the one that K3s would use.
    pub chosen: bool,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

impl SourceDatastore {
    /// Describes K3s' own datastore, without warnings.
    pub(super) const fn new(kind: DatastoreKind, path: PathBuf) -> Self {
        Self { kind, path, chosen: false, warnings: Vec::new() }
    }
}

/// The paths of K3s' datastore, and of the old etcd after an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportPaths {
    db: PathBuf,
}

impl ImportPaths {
    /// Returns the paths below K3s' `data-dir`.
    pub fn of(data_dir: &Path) -> Self {
        Self { db: data_dir.join(DB) }
    }

    /// Returns the directory of the embedded etcd.
    pub fn etcd(&self) -> PathBuf {
        self.db.join("etcd")
    }

    /// Returns the directory that contains all of K3s' datastores.
    pub fn db(&self) -> &Path {
        &self.db
    }

    /// Returns whether K3s has an embedded etcd, which it would use regardless of its
    /// configuration.
    pub fn has_etcd(&self) -> io::Result<bool> {
        fs::exists(self.etcd().join("member/wal"))
    }

    /// Returns the etcd directory that was most recently moved away.
    fn last_moved_etcd(&self) -> io::Result<Option<PathBuf>> {
        let mut last = None;
        for path in self.moved_etcd_paths() {
            if !fs::exists(&path)? {
                break;
            }
            last = Some(path);
        }
        Ok(last)
    }

    /// Returns the directory whose renaming hides the etcd from K3s. A mount point cannot be
    /// renamed, so the directory inside it is.
    fn movable_etcd(&self) -> PathBuf {
        let etcd = self.etcd();
        let resolved = k3s::storage::disks::resolve(&self.db).join("etcd");
        let is_mounted = hardware::host_mounts().iter().any(|mount| mount.point == resolved);
        if is_mounted { etcd.join("member") } else { etcd }
    }

    fn moved_etcd_paths(&self) -> impl Iterator<Item = PathBuf> {
        let movable = self.movable_etcd();
        let numbered = (2_u32..).map(|number| format!("{MOVED_ETCD}-{number}"));
        std::iter::once(MOVED_ETCD.to_owned())
            .chain(numbered)
            .map(move |name| movable.with_file_name(name))
    }

    fn rename(&self, env: &Env, from: &Path, to: &Path) -> io::Result<()> {
        let renamed = env.disk.rename(from, to);
        renamed.and_then(|()| env.disk.sync_dir(to.parent().unwrap_or(&self.db))).map_err(|error| {
            io::Error::other(format!(
                "cannot rename {} to {}: {error}",
                from.display(),
                to.display()
            ))
        })
    }

    /// Renames the etcd directory so that K3s no longer uses it, and returns the new path.
    pub(super) fn rename_etcd_directory(&self, env: &Env) -> io::Result<PathBuf> {
        for path in self.moved_etcd_paths() {
            if !fs::exists(&path)? {
                self.rename(env, &self.movable_etcd(), &path)?;
                return Ok(path);
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Moves the most recently renamed etcd directory back. Returns `false` if there is none.
    pub(super) fn give_back(&self, env: &Env) -> io::Result<bool> {
        // The marker goes first, or a start after a power cut would rename the directory again.
        self.forget_join(env)?;

        let Some(last_moved_etcd) = self.last_moved_etcd()? else { return Ok(false) };
        self.rename(env, &last_moved_etcd, &self.movable_etcd())?;
        Ok(true)
    }

    /// Marks the etcd directory to be renamed once this server has joined a cluster.
    pub(super) fn note_join(&self, env: &Env) -> io::Result<()> {
        if !self.is_join_noted()? {
            env.disk.open(&self.join_note(), Open::Create)?;
            env.disk.sync_dir(&self.db)?;
        }
        Ok(())
    }

    /// Returns whether the marker of [`Self::note_join`] exists.
    pub(super) fn is_join_noted(&self) -> io::Result<bool> {
        fs::exists(self.join_note())
    }

    /// Removes the marker of [`Self::note_join`].
    pub(super) fn forget_join(&self, env: &Env) -> io::Result<()> {
        if self.is_join_noted()? {
            env.disk.remove(&self.join_note())?;
            env.disk.sync_dir(&self.db)?;
        }
        Ok(())
    }

    fn join_note(&self) -> PathBuf {
        self.db.join(format!("{MOVED_ETCD}.when-joined"))
    }

    fn sqlite(&self) -> PathBuf {
        self.db.join("state.db")
    }

    fn dqlite(&self) -> PathBuf {
        self.db.join("state.dqlite")
    }

    /// Searches this directory for a datastore. An error usually means that this user lacks
    /// permission.
    pub fn search(&self) -> io::Result<ImportCandidates> {
        if let Some(refusal) = self.dangling_link() {
            return Ok(ImportCandidates::Refused(refusal));
        }
        let etcd = self.has_etcd()?;
        let sqlite = newest(&self.sqlite())?;
        let dqlite = newest(&self.dqlite())?;
        if !etcd && let Some(last_moved_etcd) = self.last_moved_etcd()? {
            return Ok(ImportCandidates::EtcdMoved(last_moved_etcd));
        }
        let mut warnings = Vec::new();
        if etcd {
            let written = newest(&self.etcd().join("member"))?;
            if written < sqlite {
                warnings.push(format!(
                    "{} is newer than the etcd next to it; K3s uses the etcd, so that is what \
                     is imported",
                    self.sqlite().display()
                ));
            }
            return Ok(ImportCandidates::Datastore(SourceDatastore {
                warnings,
                ..SourceDatastore::new(DatastoreKind::Etcd, self.etcd())
            }));
        }
        if dqlite.is_some() && sqlite <= dqlite {
            return Ok(ImportCandidates::Refused(self.refuse_dqlite(sqlite.is_some())));
        }
        if sqlite.is_none() {
            return Ok(ImportCandidates::Nothing);
        }
        if dqlite.is_some() {
            warnings.push(format!(
                "{} was left by K3s 1.18 or earlier and is older than the SQLite datastore; its \
                 content is not imported",
                self.dqlite().display()
            ));
        }
        let stray = with_suffix(&self.sqlite(), "-wal");
        if self.sqlite().is_symlink()
            && fs::symlink_metadata(&stray).is_ok_and(|log| log.is_file() && log.len() > 0)
        {
            warnings.push(format!(
                "{} is next to a symbolic link, where neither SQLite nor the import reads it; \
                 any writes in it will be missing",
                stray.display()
            ));
        }
        Ok(ImportCandidates::Datastore(SourceDatastore {
            warnings,
            ..SourceDatastore::new(DatastoreKind::Sqlite, self.sqlite())
        }))
    }

    /// Detects a broken symbolic link, because a datastore on an unmounted disk would otherwise
    /// look like no datastore.
    fn dangling_link(&self) -> Option<ImportRefusal> {
        let sqlite = self.sqlite();
        let log = self.etcd().join("member/wal");
        let mut paths = log.ancestors().chain([&*sqlite]);
        let link = paths.find(|path| path.is_symlink() && matches!(fs::exists(path), Ok(false)))?;
        let target = fs::read_link(link).ok()?;
        Some(ImportRefusal {
            why: format!(
                "{} is a symbolic link to {}, which does not exist",
                link.display(),
                target.display()
            ),
            fix: "mount the disk that holds K3s' data, or remove the link".to_owned(),
            again: true,
        })
    }

    fn refuse_dqlite(&self, beside: bool) -> ImportRefusal {
        let dqlite = self.dqlite();
        let stale = if beside {
            format!("; {} is older and lacks the later writes", self.sqlite().display())
        } else {
            String::new()
        };
        ImportRefusal {
            why: format!(
                "{} is a dqlite datastore from K3s 1.18 or earlier, which neither k3s-server \
                 nor any K3s release can convert{stale}; nothing was changed",
                dqlite.display()
            ),
            fix: format!(
                "start the old K3s once more and save your manifests with `kubectl get -A -o \
                 yaml \
                 namespaces,configmaps,secrets,services,deployments,statefulsets,daemonsets,ingresses,persistentvolumeclaims \
                 > manifests.yaml`, plus any other resources that you created; then move {} \
                 away, start again, and apply them",
                dqlite.display()
            ),
            again: false,
        }
    }
}

/// Searches for a K3s datastore in `data_dir`, and in the other directories that K3s may use.
pub fn search(data_dir: &Path) -> io::Result<ImportCandidates> {
    let others = [DEFAULT_DATA_DIR, ROOTLESS_DATA_DIR].map(k3s_location);
    let paths = k3s::K3sPaths::default();
    let effective = EffectiveConfig::read(&paths);
    let found = search_directories(data_dir, others.into_iter().chain(effective.data_dir()))?;
    // Only root can read K3s' files, so for other users the result would always be uncertain.
    if found != ImportCandidates::Nothing || !nix::unistd::geteuid().is_root() {
        return Ok(found);
    }

    let Some(reason) = unseen(&effective, &paths, data_dir) else {
        return Ok(found);
    };
    Ok(ImportCandidates::Refused(ImportRefusal {
        why: format!(
            "there is no datastore in {}, but K3s may have one: {reason}",
            data_dir.display()
        ),
        fix: "set `data-dir` to K3s' directory and mount its disk; to start an empty cluster, \
             set `cluster-init-empty: true`"
            .to_owned(),
        again: false,
    }))
}

/// Returns the reason why K3s may have a datastore although none was found.
fn unseen(effective: &EffectiveConfig, paths: &k3s::K3sPaths, data_dir: &Path) -> Option<String> {
    if effective.names_datastore().is_some() || paths.has_served() {
        return None;
    }
    if let Some(unread) = effective.unread.first() {
        return Some(format!("{}: {}", unread.path.display(), unread.why));
    }
    if effective.is_wrapped && data_dir == Path::new(DEFAULT_DATA_DIR) {
        return Some(format!("K3s' flags cannot be determined from {}", effective.unit.display()));
    }
    // Every start of a K3s server writes this kubeconfig.
    let has_run = paths.k3s_file.with_file_name("k3s.yaml").exists();
    let missing = effective.data_dir().filter(|dir| has_run && !dir.exists())?;
    Some(format!("it has run before, but its data directory {} does not exist", missing.display()))
}

fn search_directories(
    data_dir: &Path,
    others: impl Iterator<Item = PathBuf>,
) -> io::Result<ImportCandidates> {
    let mut found = ImportPaths::of(data_dir).search()?;
    for other in others.filter(|other| other != data_dir) {
        let Ok(ImportCandidates::Datastore(elsewhere)) = ImportPaths::of(&other).search() else {
            continue;
        };
        match &mut found {
            ImportCandidates::Nothing => {
                return Ok(ImportCandidates::Refused(ImportRefusal {
                    why: format!(
                        "K3s has its {} in {}, not in {}",
                        elsewhere.kind.words(),
                        elsewhere.path.display(),
                        data_dir.display()
                    ),
                    fix: format!("set `data-dir: {}`", other.display()),
                    again: false,
                }));
            }
            ImportCandidates::Datastore(here) if newest(&here.path)? < newest(&elsewhere.path)? => {
                here.warnings.push(format!(
                    "{} is newer; if K3s uses that one, set `data-dir: {}`",
                    elsewhere.path.display(),
                    other.display()
                ));
            }
            ImportCandidates::Datastore(_)
            | ImportCandidates::EtcdMoved(_)
            | ImportCandidates::Refused(_) => {}
        }
    }
    Ok(found)
}

/// Appends a suffix to a path, as SQLite does for the files next to its database.
pub(super) fn with_suffix(path: &Path, end: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Detects the kind of datastore at a path that the operator named.
pub fn chosen(path: &Path, paths: &ImportPaths) -> io::Result<SourceDatastore> {
    let path = &path.canonicalize()?;
    let kind = if fs::metadata(path)?.is_dir() {
        DatastoreKind::Etcd
    } else if is_sqlite(path)? {
        DatastoreKind::Sqlite
    } else {
        DatastoreKind::Snapshot
    };
    let own = [paths.sqlite(), paths.etcd()];
    let chosen = !own.iter().any(|own| own.canonicalize().is_ok_and(|own| own == *path));
    Ok(SourceDatastore { chosen, ..SourceDatastore::new(kind, path.clone()) })
}

fn is_sqlite(path: &Path) -> io::Result<bool> {
    use std::io::Read as _;
    let mut start = Vec::new();
    fs::File::open(path)?.take(15).read_to_end(&mut start)?;
    Ok(start == b"SQLite format 3")
}

/// Returns the latest modification time of any file at or below `path`, or `None` if there is none.
fn newest(path: &Path) -> io::Result<Option<SystemTime>> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if !metadata.is_dir() {
        return Ok(Some(metadata.modified()?));
    }
    let mut last = None;
    for entry in fs::read_dir(path)? {
        last = last.max(newest(&entry?.path())?);
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use std::fs::{File, create_dir_all, write};
    use std::time::Duration;

    use expect_test::{Expect, expect};

    use super::*;

    /// Creates files below `server/db`, each modified an hour after the previous one.
    fn host(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let mut at = SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30);
        for name in files {
            let path = dir.path().join(DB).join(name);
            create_dir_all(path.parent().unwrap()).unwrap();
            write(&path, "x").unwrap();
            for part in [path.as_path(), path.parent().unwrap()] {
                File::open(part).unwrap().set_modified(at).unwrap();
            }
            at += Duration::from_hours(1);
        }
        dir
    }

    fn kind(files: &[&str]) -> Option<(DatastoreKind, usize)> {
        match ImportPaths::of(host(files).path()).search().unwrap() {
            ImportCandidates::Datastore(found) => Some((found.kind, found.warnings.len())),
            ImportCandidates::Nothing
            | ImportCandidates::EtcdMoved(_)
            | ImportCandidates::Refused(_) => None,
        }
    }

    const WAL: &str = "etcd/member/wal/0.wal";

    #[test]
    fn finds_the_datastore_that_k3s_would_use() {
        assert_eq!(
            ImportPaths::of(Path::new("/nowhere")).search().unwrap(),
            ImportCandidates::Nothing
        );
        assert_eq!(kind(&["state.db"]), Some((DatastoreKind::Sqlite, 0)));
        assert_eq!(kind(&["state.db", WAL]), Some((DatastoreKind::Etcd, 0)));
        assert_eq!(
            kind(&[WAL, "state.db"]),
            Some((DatastoreKind::Etcd, 1)),
            "the newer file causes a warning"
        );
        assert_eq!(kind(&["state.dqlite/snapshot", "state.db"]), Some((DatastoreKind::Sqlite, 1)));
        assert_eq!(kind(&["state.db.migrated"]), None);
        assert_eq!(kind(&["etcd.before-k3s-server/member/wal/0.wal", "state.db"]), None);
    }

    fn refuses(dir: &Path, found: ImportCandidates, why: Expect, fix: Expect) {
        let ImportCandidates::Refused(refusal) = found else { panic!("{found:?}") };
        let shown = |text: &str| text.replace(&dir.display().to_string(), "DIR");
        why.assert_eq(&shown(&refusal.why));
        fix.assert_eq(&shown(&refusal.fix));
        assert!(!refusal.again);
    }

    #[test]
    fn dqlite_is_rejected_with_migration_instructions() {
        let dir = host(&["state.db", "state.dqlite/snapshot"]);
        let found = ImportPaths::of(dir.path()).search().unwrap();
        refuses(
            dir.path(),
            found,
            expect![
                "DIR/server/db/state.dqlite is a dqlite datastore from K3s 1.18 or earlier, \
                 which neither k3s-server nor any K3s release can convert; \
                 DIR/server/db/state.db is older and lacks the later writes; nothing was \
                 changed"
            ],
            expect![
                "start the old K3s once more and save your manifests with `kubectl get -A -o \
                 yaml \
                 namespaces,configmaps,secrets,services,deployments,statefulsets,daemonsets,ingresses,persistentvolumeclaims \
                 > manifests.yaml`, plus any other resources that you created; then move \
                 DIR/server/db/state.dqlite away, start again, and apply them"
            ],
        );
    }

    #[test]
    fn missing_datastore_is_inconclusive_if_the_data_dir_is_unknown_or_unmounted() {
        let unit = |flags| format!("[Service]\nExecStart=/usr/local/bin/k3s server {flags}\n");
        const UNIT: &str = "units/k3s.service";
        let on_disk = unit("--data-dir $D/ssd");
        for (files, is_unseen) in [
            (&[(UNIT, &*on_disk)][..], false),
            (&[(UNIT, &on_disk), ("k3s/k3s.yaml", "")], true),
            (&[(UNIT, &on_disk), ("k3s/k3s.yaml", ""), ("ssd/agent/x", "")], false),
            (&[(UNIT, &unit("server --data-dir /ssd"))], true),
            (&[(UNIT, "[Service]\nExecStart=/opt/start\n")], true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let at = |name: &str| dir.path().join(name);
            for (name, text) in files {
                std::fs::create_dir_all(at(name).parent().unwrap()).unwrap();
                std::fs::write(at(name), text.replace("$D", dir.path().to_str().unwrap())).unwrap();
            }
            let k3s_file = at("k3s/config.yaml");
            let variables = at("variables");
            let paths = k3s_server_k3s::K3sPaths { k3s_file, units: vec![at("units")], variables };
            let reason =
                unseen(&EffectiveConfig::read(&paths), &paths, Path::new(DEFAULT_DATA_DIR));
            assert_eq!(reason.is_some(), is_unseen, "{files:?}");
        }
    }

    #[test]
    fn datastore_in_another_directory_is_reported() {
        let dir = host(&["state.db"]);
        let found =
            search_directories(Path::new("/nowhere"), [dir.path().to_owned()].into_iter()).unwrap();
        refuses(
            dir.path(),
            found,
            expect!["K3s has its SQLite datastore in DIR/server/db/state.db, not in /nowhere"],
            expect!["set `data-dir: DIR`"],
        );
    }
}
