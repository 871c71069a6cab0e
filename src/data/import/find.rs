//! Finds the datastore that K3s would go on with, and what is odd about it.
//!
//! K3s decides by files: an etcd's `member/wal` wins over everything, then `state.db` counts. A
//! directory `state.dqlite` was the datastore of releases before 1.19; none since reads it, and
//! none has ever converted it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::protocol::{DatastoreKind, ImportRefusal};
use k3s_server_base::env::{Env, Open};
use k3s_server_k3s as k3s;
use k3s_server_k3s::existing_config::effective::Effective;
use k3s_server_settings::config::keys::DEFAULT_DATA_DIR;

/// Where a K3s that is not run by root keeps its data; here that of a root who told it to.
const ROOTS_OWN: &str = "/root/.rancher/k3s";
/// Below K3s' `data-dir`.
const DB: &str = "server/db";
/// What an etcd is called that K3s is not to go on with.
const SET_ASIDE: &str = "etcd.before-k3s-server";

/// What there is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportCandidates {
    /// No datastore.
    Nothing,
    /// One to import.
    Datastore(SourceDatastore),
    /// An import has set an etcd aside, and nothing has taken its place.
    SetAside(PathBuf),
    /// One that cannot be imported.
    Refused(ImportRefusal),
}

/// A datastore to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceDatastore {
    /// Its kind.
    pub kind: DatastoreKind,
    /// `state.db`, the directory `etcd`, or a snapshot.
    pub path: PathBuf,
    /// Whether its owner has chosen it: it is not the one that K3s would go on with.
    pub chosen: bool,
    /// What its owner should know.
    pub odd: Vec<String>,
}

impl SourceDatastore {
    /// Of a K3s, with nothing odd about it.
    pub(super) const fn new(kind: DatastoreKind, path: PathBuf) -> Self {
        Self { kind, path, chosen: false, odd: Vec::new() }
    }
}

/// Where K3s keeps its datastore, and where an import puts the old one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportPaths {
    db: PathBuf,
}

impl ImportPaths {
    /// Below K3s' `data-dir`.
    pub fn of(data_dir: &Path) -> Self {
        Self { db: data_dir.join(DB) }
    }

    /// The embedded etcd.
    pub fn etcd(&self) -> PathBuf {
        self.db.join("etcd")
    }

    /// The directory of all of them.
    pub fn db(&self) -> &Path {
        &self.db
    }

    /// Whether K3s would go on with an etcd, whatever it is told.
    pub fn has_etcd(&self) -> io::Result<bool> {
        fs::exists(self.etcd().join("member/wal"))
    }

    /// The etcd that was set aside last.
    fn aside(&self) -> io::Result<Option<PathBuf>> {
        let mut last = None;
        for path in self.asides() {
            if !fs::exists(&path)? {
                break;
            }
            last = Some(path);
        }
        Ok(last)
    }

    fn asides(&self) -> impl Iterator<Item = PathBuf> {
        let numbered = (2_u32..).map(|number| format!("{SET_ASIDE}-{number}"));
        std::iter::once(SET_ASIDE.to_owned()).chain(numbered).map(|name| self.db.join(name))
    }

    /// Takes the etcd out of K3s' way, and returns its new place.
    pub(super) fn set_aside(&self, env: &Env) -> io::Result<PathBuf> {
        for path in self.asides() {
            if !fs::exists(&path)? {
                env.disk.rename(&self.etcd(), &path)?;
                env.disk.sync_dir(&self.db)?;
                return Ok(path);
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Gives K3s the etcd back that was set aside last; `false` if there is none.
    pub(super) fn give_back(&self, env: &Env) -> io::Result<bool> {
        self.forget_join(env)?;
        let Some(aside) = self.aside()? else { return Ok(false) };
        env.disk.rename(&aside, &self.etcd())?;
        env.disk.sync_dir(&self.db)?;
        Ok(true)
    }

    /// Notes that the etcd is to make room when this board is a member of a cluster.
    pub(super) fn note_join(&self, env: &Env) -> io::Result<()> {
        if !self.is_join_noted()? {
            env.disk.open(&self.join_note(), Open::Create)?;
            env.disk.sync_dir(&self.db)?;
        }
        Ok(())
    }

    /// Whether [`Self::note_join`] was called, and neither has the etcd gone nor its owner chosen
    /// otherwise.
    pub(super) fn is_join_noted(&self) -> io::Result<bool> {
        fs::exists(self.join_note())
    }

    /// The opposite of [`Self::note_join`].
    pub(super) fn forget_join(&self, env: &Env) -> io::Result<()> {
        if self.is_join_noted()? {
            env.disk.remove(&self.join_note())?;
            env.disk.sync_dir(&self.db)?;
        }
        Ok(())
    }

    fn join_note(&self) -> PathBuf {
        self.db.join(format!("{SET_ASIDE}.when-joined"))
    }

    fn sqlite(&self) -> PathBuf {
        self.db.join("state.db")
    }

    fn dqlite(&self) -> PathBuf {
        self.db.join("state.dqlite")
    }

    /// Looks. An error means that this user may not.
    pub fn look(&self) -> io::Result<ImportCandidates> {
        if let Some(refusal) = self.dangling_link() {
            return Ok(ImportCandidates::Refused(refusal));
        }
        let etcd = self.has_etcd()?;
        let (sqlite, dqlite) = (newest(&self.sqlite())?, newest(&self.dqlite())?);
        if !etcd && let Some(aside) = self.aside()? {
            return Ok(ImportCandidates::SetAside(aside));
        }
        let mut odd = Vec::new();
        if etcd {
            let written = newest(&self.etcd().join("member"))?;
            if written < sqlite {
                odd.push(format!(
                    "{} was written later than the etcd beside it; K3s goes on with the etcd, and so does the import",
                    self.sqlite().display()
                ));
            }
            return Ok(ImportCandidates::Datastore(SourceDatastore {
                odd,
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
            odd.push(format!(
                "{} is older: K3s 1.18 or before left it, and what it holds is not imported",
                self.dqlite().display()
            ));
        }
        let stray = with_end(&self.sqlite(), "-wal");
        if self.sqlite().is_symlink()
            && fs::symlink_metadata(&stray).is_ok_and(|log| log.is_file() && 0 < log.len())
        {
            odd.push(format!(
                "{} lies beside a link, where neither SQLite nor the import reads it; writes in it are missing",
                stray.display()
            ));
        }
        Ok(ImportCandidates::Datastore(SourceDatastore {
            odd,
            ..SourceDatastore::new(DatastoreKind::Sqlite, self.sqlite())
        }))
    }

    /// A datastore on a disk that is not mounted looks like none at all.
    fn dangling_link(&self) -> Option<ImportRefusal> {
        let (sqlite, log) = (self.sqlite(), self.etcd().join("member/wal"));
        let mut paths = log.ancestors().chain([&*sqlite]);
        let link = paths.find(|path| path.is_symlink() && matches!(fs::exists(path), Ok(false)))?;
        let target = fs::read_link(link).ok()?;
        Some(ImportRefusal {
            why: format!(
                "{} is a link to {}, which is not there",
                link.display(),
                target.display()
            ),
            fix: "mount the disk that has K3s' data, or remove the link".to_owned(),
            again: true,
        })
    }

    fn refuse_dqlite(&self, beside: bool) -> ImportRefusal {
        let dqlite = self.dqlite();
        let stale = if beside {
            format!(
                "; {} is older and does not have what was written since",
                self.sqlite().display()
            )
        } else {
            String::new()
        };
        ImportRefusal {
            why: format!(
                "{} is a dqlite datastore of K3s 1.18 or before: neither this program nor any release of K3s converts it{stale}; nothing was touched",
                dqlite.display()
            ),
            fix: format!(
                "start the old K3s once more and save your manifests: `kubectl get -A -o yaml namespaces,configmaps,secrets,services,deployments,statefulsets,daemonsets,ingresses,persistentvolumeclaims > manifests.yaml`, and what else you have made; then move {} away, start again, and apply them",
                dqlite.display()
            ),
            again: false,
        }
    }
}

/// Looks where K3s keeps its data as far as this host's configuration says, and where it may keep
/// them otherwise.
pub fn look(data_dir: &Path) -> io::Result<ImportCandidates> {
    let others = [Path::new(DEFAULT_DATA_DIR).to_owned(), PathBuf::from(ROOTS_OWN)];
    let places = k3s::K3sPaths::default();
    let effective = Effective::read(&places);
    let found = look_among(data_dir, others.into_iter().chain(effective.data_dir()))?;
    // Other users cannot read K3s' files, so they would always be in doubt.
    let is_open = found == ImportCandidates::Nothing && nix::unistd::geteuid().is_root();
    let Some(reason) = unseen(&effective, &places, data_dir).filter(|_| is_open) else {
        return Ok(found);
    };
    Ok(ImportCandidates::Refused(ImportRefusal {
        why: format!("there is no datastore in {}, but K3s may have one: {reason}", data_dir.display()),
        fix: "name K3s' directory in `data-dir`, with its disk mounted; for an empty cluster, write `cluster-init-empty: true`".to_owned(),
        again: false,
    }))
}

/// Why K3s may have a datastore although none was found.
fn unseen(effective: &Effective, places: &k3s::K3sPaths, data_dir: &Path) -> Option<String> {
    if effective.names_datastore().is_some() || places.is_handed_over() {
        return None;
    }
    if let Some(unread) = effective.unread.first() {
        return Some(format!("{}: {}", unread.path.display(), unread.why));
    }
    if effective.is_wrapped && data_dir == Path::new(DEFAULT_DATA_DIR) {
        return Some(format!("{} does not show its flags", effective.unit.display()));
    }
    // Every start of a K3s server writes this kubeconfig.
    let has_run = places.k3s_file.with_file_name("k3s.yaml").exists();
    let missing = effective.data_dir().filter(|dir| has_run && !dir.exists())?;
    Some(format!("it has run before, and its {} is not there", missing.display()))
}

fn look_among(
    data_dir: &Path,
    others: impl Iterator<Item = PathBuf>,
) -> io::Result<ImportCandidates> {
    let mut found = ImportPaths::of(data_dir).look()?;
    for other in others.filter(|other| other != data_dir) {
        let Ok(ImportCandidates::Datastore(elsewhere)) = ImportPaths::of(&other).look() else {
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
                here.odd.push(format!(
                    "{} is newer; if K3s runs with that one, set `data-dir: {}`",
                    elsewhere.path.display(),
                    other.display()
                ));
            }
            ImportCandidates::Datastore(_)
            | ImportCandidates::SetAside(_)
            | ImportCandidates::Refused(_) => {}
        }
    }
    Ok(found)
}

/// The path of a file that SQLite keeps beside its database.
pub(super) fn with_end(path: &Path, end: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// What a file is that its owner has chosen.
pub fn chosen(path: &Path, places: &ImportPaths) -> io::Result<SourceDatastore> {
    let path = &path.canonicalize()?;
    let kind = if fs::metadata(path)?.is_dir() {
        DatastoreKind::Etcd
    } else if is_sqlite(path)? {
        DatastoreKind::Sqlite
    } else {
        DatastoreKind::Snapshot
    };
    let own = [places.sqlite(), places.etcd()];
    let chosen = !own.iter().any(|own| own.canonicalize().is_ok_and(|own| own == *path));
    Ok(SourceDatastore { chosen, ..SourceDatastore::new(kind, path.clone()) })
}

fn is_sqlite(path: &Path) -> io::Result<bool> {
    use std::io::Read as _;
    let mut start = Vec::new();
    fs::File::open(path)?.take(15).read_to_end(&mut start)?;
    Ok(start == b"SQLite format 3")
}

/// When a file was last written there, at any depth; `None` if there is none.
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

    /// Makes files below `server/db`, each written an hour after the one before.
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
            at += Duration::from_secs(3600);
        }
        dir
    }

    fn kind(files: &[&str]) -> Option<(DatastoreKind, usize)> {
        match ImportPaths::of(host(files).path()).look().unwrap() {
            ImportCandidates::Datastore(found) => Some((found.kind, found.odd.len())),
            ImportCandidates::Nothing
            | ImportCandidates::SetAside(_)
            | ImportCandidates::Refused(_) => None,
        }
    }

    const WAL: &str = "etcd/member/wal/0.wal";

    #[test]
    fn the_datastore_that_k3s_would_go_on_with_is_found() {
        assert_eq!(
            ImportPaths::of(Path::new("/nowhere")).look().unwrap(),
            ImportCandidates::Nothing
        );
        assert_eq!(kind(&["state.db"]), Some((DatastoreKind::Sqlite, 0)));
        assert_eq!(kind(&["state.db", WAL]), Some((DatastoreKind::Etcd, 0)));
        assert_eq!(
            kind(&[WAL, "state.db"]),
            Some((DatastoreKind::Etcd, 1)),
            "the newer file is odd"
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
    fn dqlite_is_refused_and_the_way_out_is_named() {
        let dir = host(&["state.db", "state.dqlite/snapshot"]);
        let found = ImportPaths::of(dir.path()).look().unwrap();
        refuses(
            dir.path(),
            found,
            expect![
                "DIR/server/db/state.dqlite is a dqlite datastore of K3s 1.18 or before: neither this program nor any release of K3s converts it; DIR/server/db/state.db is older and does not have what was written since; nothing was touched"
            ],
            expect![
                "start the old K3s once more and save your manifests: `kubectl get -A -o yaml namespaces,configmaps,secrets,services,deployments,statefulsets,daemonsets,ingresses,persistentvolumeclaims > manifests.yaml`, and what else you have made; then move DIR/server/db/state.dqlite away, start again, and apply them"
            ],
        );
    }

    #[test]
    fn nothing_found_proves_nothing_where_k3s_place_is_unknown_or_not_mounted() {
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
            let (k3s_file, variables) = (at("k3s/config.yaml"), at("variables"));
            let places = k3s_server_k3s::K3sPaths { k3s_file, units: vec![at("units")], variables };
            let reason = unseen(&Effective::read(&places), &places, Path::new(DEFAULT_DATA_DIR));
            assert_eq!(reason.is_some(), is_unseen, "{files:?}");
        }
    }

    #[test]
    fn datastore_in_another_place_is_pointed_at() {
        let dir = host(&["state.db"]);
        let found = look_among(Path::new("/nowhere"), [dir.path().to_owned()].into_iter()).unwrap();
        refuses(
            dir.path(),
            found,
            expect!["K3s has its SQLite datastore in DIR/server/db/state.db, not in /nowhere"],
            expect!["set `data-dir: DIR`"],
        );
    }
}
