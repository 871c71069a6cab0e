//! Finds the backups of this cluster on all servers and in the bucket, and reads them in place.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::{DiskFile, Open, host};
use k3s_server_base::proto::etcdserverpb::MemberListRequest;
use k3s_server_base::proto::etcdserverpb::cluster_client::ClusterClient;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::ClusterId;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::token::Password;
use k3s_server_data::backup::{on_server, open_in_bucket};
use k3s_server_data::etcd_file::database::{DatabaseReadError, EtcdDatabase};
use k3s_server_data::etcd_file::snapshot;
use k3s_server_data::restore::{RestoreError, RestoreRequest};
use k3s_server_k3s::objects::encryption::{CONFIG_FILE, SecretKeys};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::secret::{self, SecretError};
use k3s_server_k3s::token::bootstrap;
use k3s_server_k3s::{objects, server_file};
use k3s_server_settings::config::{Config, S3, S3Texts, nearest};

use super::contents::{BackupContents, ObjectId, Position, Scope};
use super::error::{Result, UndeleteError};

/// The place of one copy of a backup.
#[derive(Clone, Debug, PartialEq)]
enum Place {
    Server(BackupFile),
    Bucket(BackupFile),
    File(PathBuf),
}

/// A backup, with all its copies.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Backup {
    pub(super) name: String,
    /// The time at which it was made, in seconds since 1970.
    pub(super) made: i64,
    /// The copies, in the order in which they are tried.
    places: Vec<Place>,
}

/// The backups that the cluster has, and the keys that open them.
pub struct Backups {
    datastore: ClientTarget,
    cluster: ClusterId,
    files: Vec<BackupFile>,
    /// The reasons why the list may lack backups.
    pub(super) unlisted: Vec<String>,
    /// The client URLs of each server.
    servers: BTreeMap<String, Vec<String>>,
    s3: S3Texts,
    passwords: Vec<Password>,
    secret_keys: SecretKeys,
}

impl Backups {
    /// Prepares to read the `files` that the servers have listed. Each line of `errors` is a place
    /// that they could not list.
    pub async fn new(
        config: &Config,
        datastore: ClientTarget,
        files: Vec<BackupFile>,
        errors: &str,
    ) -> Result<Self> {
        let channel = datastore.open().await.map_err(UndeleteError::new)?;
        let members = ClusterClient::new(channel).member_list(MemberListRequest::default()).await;
        let members = members.map_err(|status| UndeleteError::new(status.message()))?.into_inner();
        let passwords = RestoreRequest::known_passwords(config, &host::env()).await;

        // Without `secrets-encryption`, the file does not exist.
        let mut secret_keys = SecretKeys::default();
        secret_keys
            .add_config(&fs::read(server_file(&config.data_dir, CONFIG_FILE)).unwrap_or_default());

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
    pub(super) fn newest_first(&self) -> Vec<Backup> {
        let mut files: Vec<_> = self.files.iter().filter(|file| file.ours()).collect();
        files.sort_by_key(|file| Reverse((file.serial, file.made, &file.name)));
        files.chunk_by(|one, other| one.name == other.name).filter_map(Backup::of_copies).collect()
    }

    /// Returns the backup with a name, or else the file at that path.
    pub(super) fn named(&self, name: &str) -> Result<Backup> {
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
    pub(super) fn scan(&mut self, backup: &Backup, scope: &Scope) -> Result<BackupContents> {
        let mut database = self.open(backup)?;
        let keys_before = self.secret_keys.clone();
        let mut contents = self.scan_once(&mut database, scope)?;

        // After a rotation, K3s writes its keys later than the Secrets.
        if !contents.unreadable.is_empty() && self.secret_keys != keys_before {
            drop(contents);
            database.rewind();
            contents = self.scan_once(&mut database, scope)?;
        }

        if let Some(key) = contents.unreadable.first() {
            let text = format!(
                "{}: cannot read {key}: it is encrypted with a key that neither this backup nor \
                 K3s has, or is neither protobuf nor JSON",
                backup.name
            );
            return Err(UndeleteError::new(text).fix("name another backup with --from"));
        }
        Ok(contents)
    }

    fn scan_once(&mut self, database: &mut EtcdDatabase, scope: &Scope) -> Result<BackupContents> {
        let passwords: Vec<_> = self.passwords.iter().map(Password::text).collect();
        let mut contents = BackupContents::default();
        each_change(database, &mut |position, key, value| {
            if key.starts_with(bootstrap::PREFIX.as_bytes()) {
                self.secret_keys.add_bootstrap(value.unwrap_or_default(), &passwords);
            }
            contents.apply(scope, &self.secret_keys, position, key, value);
            Ok(())
        })?;
        contents.end();
        Ok(contents)
    }

    /// Calls `visit` with the content of each of these objects. It reads the backup again for those
    /// that are not in memory.
    pub(super) fn each_manifest(
        &self,
        backup: &Backup,
        contents: &BackupContents,
        ids: &[&ObjectId],
        visit: &mut dyn FnMut(&ObjectId, Manifest) -> Result<()>,
    ) -> Result<()> {
        let mut remaining = BTreeMap::new();
        for &id in ids {
            let object = &contents.objects[id];
            match &object.manifest {
                Some(manifest) => visit(id, (**manifest).clone())?,
                None => drop(remaining.insert(object.position, id)),
            }
        }
        if remaining.is_empty() {
            return Ok(());
        }

        let changed =
            || UndeleteError::new(format!("{} has changed since the preview", backup.name));
        each_change(&mut self.open(backup)?, &mut |position, _key, value| {
            let Some(id) = remaining.remove(&position) else { return Ok(()) };
            visit(id, value.and_then(|value| self.secret_keys.read(value)).ok_or_else(changed)?)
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
        let place = |file: &&BackupFile| {
            let file = (*file).clone();
            if is_in_bucket(&file) { Place::Bucket(file) } else { Place::Server(file) }
        };
        let mut places: Vec<_> = copies.iter().map(place).collect();
        places.sort_by_key(|place| matches!(place, Place::Bucket(_)));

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
