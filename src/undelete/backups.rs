//! Finds the backups of this cluster on all servers and in the bucket, and reads them in place.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::contents::{Contents, ObjectId, Position, Scope};
use crate::error::{Result, UndeleteError};
use k3s_server_base::env::{DiskFile, Open, host};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::etcdserverpb::MemberListRequest;
use k3s_server_base::proto::etcdserverpb::cluster_client::ClusterClient;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::ClusterId;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::token::Password;
use k3s_server_data::backup::{on_server, open_in_bucket};
use k3s_server_data::etcd_file::database::{DatabaseReadError, EtcdDatabase};
use k3s_server_data::etcd_file::snapshot;
use k3s_server_data::restore::{KnownTokens, RestoreError};
use k3s_server_k3s::objects;
use k3s_server_k3s::objects::encryption::SecretKeys;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::secret::{self, SecretError};
use k3s_server_k3s::token::bootstrap;
use k3s_server_settings::config::{Config, S3, S3Texts, nearest};

/// The place of one copy of a backup.
#[derive(Clone, Debug, PartialEq)]
enum Place {
    Server(BackupFile),
    Bucket(BackupFile),
    File(PathBuf),
}

/// A backup, with all its copies.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Backup {
    pub(crate) name: String,
    /// The time at which it was made, in seconds since 1970.
    pub(crate) made: i64,
    /// The copies, in the order in which they are tried.
    places: Vec<Place>,
}

/// The backups that the cluster has, and the keys that open them.
pub struct Backups {
    datastore: ClientTarget,
    cluster: ClusterId,
    files: Vec<BackupFile>,
    /// The reasons why the list may lack backups.
    pub(crate) unlisted: Vec<String>,
    /// The client URLs of each server.
    servers: BTreeMap<String, Vec<String>>,
    s3: S3Texts,
    passwords: Vec<Password>,
    /// The keys of K3s, and those in the backups that were read.
    pub(crate) secret_keys: SecretKeys,
}

/// The backups, which are listed only if they are needed, because that asks every server and the
/// bucket.
pub struct LazyBackups<'a> {
    list: &'a dyn Fn() -> Result<Backups>,
    listed: Option<Backups>,
}

impl<'a> LazyBackups<'a> {
    pub const fn new(list: &'a dyn Fn() -> Result<Backups>) -> Self {
        Self { list, listed: None }
    }

    pub(crate) fn get(&mut self) -> Result<&mut Backups> {
        let backups = match self.listed.take() {
            Some(backups) => backups,
            None => (self.list)()?,
        };
        Ok(self.listed.insert(backups))
    }

    /// Calls `visit` with the content of each of these objects. It reads `backup` again for those
    /// that are not in memory.
    pub(crate) fn each_manifest(
        &self,
        backup: Option<&Backup>,
        contents: &Contents,
        ids: &[&ObjectId],
        visit: &mut ManifestVisitor<'_>,
    ) -> Result<()> {
        let mut remaining = BTreeMap::new();
        for &id in ids {
            let object = &contents.objects[id];
            match &object.manifest {
                Some(manifest) => visit(id, (**manifest).clone())?,
                None => drop(remaining.insert(object.position, id)),
            }
        }

        match (&self.listed, backup) {
            _ if remaining.is_empty() => Ok(()),
            (Some(backups), Some(backup)) => backups.read_again(backup, remaining, visit),
            _ => unreachable!("only an object of a backup lacks its content"),
        }
    }
}

/// A function that gets an object with its content.
type ManifestVisitor<'a> = dyn FnMut(&ObjectId, Manifest) -> Result<()> + 'a;

impl Backups {
    /// Prepares to read the `files` that the servers have listed. Each line of `errors` is a place
    /// that they could not list.
    pub async fn new(
        config: &Config,
        datastore: ClientTarget,
        files: Vec<BackupFile>,
        errors: &str,
        secret_keys: SecretKeys,
    ) -> Result<Self> {
        let channel = datastore.open().await.map_err(UndeleteError::new)?;
        let members = ClusterClient::new(channel).member_list(MemberListRequest::default()).await;
        let members = members.map_err(|status| UndeleteError::new(status.message()))?.into_inner();
        let env = host::env();
        let tokens = KnownTokens::read(config, &env).await;
        let passwords = tokens.map(|tokens| tokens.passwords(&env, &config.db_dir).0);

        Ok(Self {
            datastore,
            cluster: ClusterId::new(members.header.map_or(0, |header| header.cluster_id)),
            unlisted: unlisted(&files, errors),
            files,
            servers: members.members.into_iter().map(|it| (it.name, it.client_ur_ls)).collect(),
            s3: config.backups.s3.clone(),
            passwords: passwords.map_err(of_restore)?,
            secret_keys,
        })
    }

    /// Returns this cluster's backups, the newest first.
    pub(crate) fn newest_first(&self) -> Vec<Backup> {
        let mut files: Vec<_> = self.files.iter().filter(|file| file.ours()).collect();
        files.sort_by_key(|file| Reverse((file.serial, file.made, &file.name)));
        files.chunk_by(|one, other| one.name == other.name).filter_map(Backup::of_copies).collect()
    }

    /// Returns the backup with a name, or else the file at that path.
    pub(crate) fn named(&self, name: &str) -> Result<Backup> {
        let copies: Vec<_> = self.files.iter().filter(|file| file.name == name).collect();
        if !copies.is_empty() && copies.iter().all(|file| file.other_cluster.is_some()) {
            return Err(of_another_cluster(name));
        }
        if let Some(backup) = Backup::of_copies(&copies) {
            return Ok(backup);
        }

        if let Ok(changed) = fs::metadata(name).and_then(|metadata| metadata.modified()) {
            let places = vec![Place::File(name.into())];
            return Ok(Backup { name: name.to_owned(), made: unix(changed), places });
        }
        let mut text = format!("no backup and no file is named {name:?}");
        if let Some(near) = nearest(name, self.files.iter().map(|file| &*file.name)) {
            text += &format!("; did you mean {near}?");
        }
        Err(UndeleteError::new(text).fix("`k3s-server etcd-snapshot ls` lists the backups"))
    }

    /// Reads what a backup has in a namespace.
    pub(crate) fn scan(&mut self, backup: &Backup, scope: &Scope) -> Result<Contents> {
        let mut database = self.open(backup)?;
        let keys_before = self.secret_keys.clone();
        let mut contents = self.scan_once(&mut database, scope)?;

        // After a rotation, K3s writes its keys later than the Secrets.
        if !contents.unreadable.is_empty() && self.secret_keys != keys_before {
            drop(contents);
            database.rewind();
            contents = self.scan_once(&mut database, scope)?;
        }

        Ok(contents)
    }

    fn scan_once(&mut self, database: &mut EtcdDatabase, scope: &Scope) -> Result<Contents> {
        let passwords: Vec<_> = self.passwords.iter().map(Password::text).collect();
        let mut contents = Contents::default();
        each_change(database, &mut |position, key, value| {
            if key.starts_with(bootstrap::PREFIX.as_bytes()) {
                self.secret_keys.add_bootstrap(value.unwrap_or_default(), &passwords);
            }
            contents.apply(scope, &self.secret_keys, position, key, value);
            Ok(())
        })?;
        contents.end_backup();
        Ok(contents)
    }

    fn read_again(
        &self,
        backup: &Backup,
        mut remaining: BTreeMap<Position, &ObjectId>,
        visit: &mut ManifestVisitor<'_>,
    ) -> Result<()> {
        let changed =
            || UndeleteError::new(format!("{} has changed since the preview", backup.name));
        each_change(&mut self.open(backup)?, &mut |position, key, value| {
            let Some(id) = remaining.remove(&position) else { return Ok(()) };
            let key = String::from_utf8_lossy(key);
            visit(id, value.and_then(|it| self.secret_keys.read(&key, it)).ok_or_else(changed)?)
        })?;
        if remaining.is_empty() { Ok(()) } else { Err(changed()) }
    }

    /// Opens the first copy of a backup that is intact.
    fn open(&self, backup: &Backup) -> Result<EtcdDatabase> {
        let mut first_error = None;
        for place in &backup.places {
            match self.open_copy(&backup.name, place) {
                Ok(database) => return Ok(database),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| unreachable!("a backup has at least one copy")))
    }

    fn open_copy(&self, name: &str, place: &Place) -> Result<EtcdDatabase> {
        let file = self.open_file(place);
        let file = file.map_err(|error| UndeleteError::new(format!("{name}: {error}")))?;
        let database = snapshot::open_in_place(Path::new(name), file, &self.passwords)?;
        if database.origin().is_none_or(|origin| origin.cluster != self.cluster) {
            return Err(of_another_cluster(name));
        }
        Ok(database)
    }

    fn open_file(&self, place: &Place) -> Result<Arc<dyn DiskFile>> {
        match place {
            Place::File(path) => Ok(host::env().disk.open(path, Open::Read)?),
            Place::Server(file) => {
                let urls = self.servers.get(&file.server).map_or(&[][..], Vec::as_slice);
                Ok(on_server::open(self.datastore.to(urls), file)?)
            }
            Place::Bucket(file) => {
                open_in_bucket(&self.bucket()?, file).map_err(UndeleteError::new)
            }
        }
    }

    /// Returns the settings of the bucket, including those in `etcd-s3-config-secret`.
    fn bucket(&self) -> Result<S3> {
        let Some(name) = self.s3.secret() else {
            return self.s3.read().map_err(UndeleteError::new);
        };
        let lookup = |key| match block_on(objects::fetch(&self.datastore, key)) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(_)) | Err(_) => Err(SecretError::Unreadable(format!("secret {name}"))),
        };
        let in_secret = secret::s3_with(&lookup, name).map_err(UndeleteError::new)?;
        self.s3.under(&S3Texts::new(in_secret)).read().map_err(UndeleteError::new)
    }
}

impl Backup {
    fn of_copies(copies: &[&BackupFile]) -> Option<Self> {
        let mut places =
            Vec::from_iter(copies.iter().filter_map(|file| own_path(file)).map(Place::File));
        let (in_bucket, on_servers): (Vec<_>, Vec<_>) =
            copies.iter().map(|file| (*file).clone()).partition(is_in_bucket);
        places.extend(on_servers.into_iter().map(Place::Server));
        places.extend(in_bucket.into_iter().map(Place::Bucket));

        let made = copies.iter().map(|file| file.made).min()?;
        Some(Self { name: copies[0].name.clone(), made, places })
    }
}

/// Returns a line for each place that could not be listed, and for each file whose label could not
/// be read in any place. Either may hide a backup of this cluster.
fn unlisted(files: &[BackupFile], errors: &str) -> Vec<String> {
    let mut lines: Vec<_> =
        errors.lines().map(|line| format!("cannot list backups: {line}")).collect();
    for file in files.iter().filter(|file| !file.unreadable.is_empty()) {
        if !files.iter().any(|copy| copy.name == file.name && copy.unreadable.is_empty()) {
            lines.push(format!("{}: {}", file.location, file.unreadable));
        }
    }
    lines
}

/// Returns the path of a backup on this server. Reading the file takes a fifth of the time that
/// fetching it from the daemon does.
fn own_path(file: &BackupFile) -> Option<PathBuf> {
    // The location of another server's backup has that server's name before the path.
    let path = Path::new(file.location.strip_prefix("file://")?);
    // The daemon's user owns the directory, so root follows no link in it.
    let is_plain_file =
        path.is_absolute() && fs::symlink_metadata(path).is_ok_and(|it| it.is_file());
    if is_plain_file { Some(path.to_owned()) } else { None }
}

fn is_in_bucket(file: &BackupFile) -> bool {
    file.location.starts_with("s3://")
}

/// A function that gets the position, the key and the value of a change. A deletion has no value.
type ChangeVisitor<'a> = dyn FnMut(Position, &[u8], Option<&[u8]>) -> Result<()> + 'a;

fn each_change(database: &mut EtcdDatabase, visit: &mut ChangeVisitor<'_>) -> Result<()> {
    loop {
        let page = database.page()?;
        if page.is_empty() {
            return Ok(());
        }
        for change in page {
            let position = Position { revision: change.revision, sub: change.sub };
            visit(position, &change.key, change.written.as_ref().map(|it| &*it.value))?;
        }
    }
}

fn of_another_cluster(name: &str) -> UndeleteError {
    UndeleteError::new(format!("{name} is a backup of another cluster, or a snapshot of K3s")).fix(
        "name one of this cluster, which `k3s-server etcd-snapshot ls` lists; only `k3s-server \
         restore BACKUP` takes another cluster's backup",
    )
}

fn of_restore(error: RestoreError) -> UndeleteError {
    UndeleteError { text: error.to_string(), fix: error.fix() }
}

impl From<DatabaseReadError> for UndeleteError {
    fn from(error: DatabaseReadError) -> Self {
        if let DatabaseReadError::WrongToken { path } = &error {
            let text = format!(
                "{}: no token that this server knows opens this backup, so it is of another \
                 cluster or needs an older token",
                path.display()
            );
            return Self::new(text).fix("add `--token=` with the token that this cluster had then");
        }
        Self::new(error)
            .fix("name another backup with --from; `k3s-server etcd-snapshot ls` lists them")
    }
}
