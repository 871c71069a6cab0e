//! Finds a backup, reads it completely, and finds the token that restores it. Writes only to a
//! scratch directory that the caller removes.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::proto::node::Credentials;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::pki::is_authority_pair;
use k3s_server_cluster::token::{self, Password, sealed};
use k3s_server_settings::config::{Config, Secret};
use k3s_server_settings::critical_flags::{ClusterFlags, CriticalFlags, FlagsError, Mismatches};
use prost::Message;

use super::board_objects::BoardObjects;
use super::error::RestoreError;
use super::known_tokens::KnownTokens;
use super::volume_requests::VolumeRequests;
use crate::backup::{self, lost_cluster};
use crate::conversion::ConversionError;
use crate::etcd_file::database::EtcdDatabase;
use crate::etcd_file::snapshot;
use k3s_server_k3s::storage::backup_target;
use k3s_server_k3s::token::bootstrap::{self, BootstrapKeys};

/// The backup that the operator has named. It is opened with the caller's privileges, which the
/// owner of the data directory may lack.
#[derive(Debug)]
pub struct RestoreRequest {
    named: PathBuf,
    /// The open file, or `None` if the backup may be in S3.
    file: Option<(PathBuf, Arc<dyn DiskFile>)>,
    /// A quarantine directory to restore instead of a file.
    pub(super) quarantine_dir: Option<PathBuf>,
    pub(super) tokens: KnownTokens,
    /// The token in the configuration file, if the command line gives another one. It is proved to
    /// the other servers, but opens no backup, so that a mistyped `--token` is refused.
    pub token_in_file: Option<Password>,
    /// The incarnations of the servers that the prompt has named. No other server gets an order.
    pub confirmed: Vec<u64>,
    /// The servers that have not responded before the prompt. They are asked only once more.
    pub silent: Vec<NodeId>,
    /// Whether quarantined data may be restored although a server has newer data of its kind.
    pub allows_older: bool,
}

impl RestoreRequest {
    /// Opens `named`: a file, the name of a backup on this server or in S3, a quarantine
    /// directory, or the data directory itself, whose credentials may be lost.
    pub async fn open(config: &Config, env: &Env, named: &Path) -> Result<Self, RestoreError> {
        let mut file = None;
        let mut quarantine_dir = None;
        if let Some(path) = Self::find_on_disk(config, env, named) {
            let is_quarantine = crate::recovery::quarantined::is_quarantine_name(&path);
            if path.is_dir() && (is_quarantine || path == config.db_dir) {
                quarantine_dir = Some(std::path::absolute(&path).unwrap_or(path));
            } else {
                file = Some((path.clone(), open(env, &path)?));
            }
        }

        Ok(Self {
            named: named.to_owned(),
            file,
            quarantine_dir,
            tokens: KnownTokens::read(config, env).await?,
            token_in_file: None,
            confirmed: Vec::new(),
            silent: Vec::new(),
            allows_older: false,
        })
    }

    /// Searches for `named` as a path, then among the backups, and then in the data directory.
    fn find_on_disk(config: &Config, env: &Env, named: &Path) -> Option<PathBuf> {
        let backups = backup::directory(config);
        for path in [named.to_owned(), backups.join(named), config.db_dir.join(named)] {
            let exists = if path.starts_with(&backups) {
                exists_in_time(&backups, &path)
            } else {
                env.disk.exists(&path).unwrap_or(false)
            };
            if exists {
                return Some(path);
            }
        }

        // An inaccessible file is reported as such, not as missing.
        if named.is_absolute() && env.disk.exists(named).is_err() {
            return Some(named.to_owned());
        }
        None
    }

    async fn file(
        &self,
        config: &Config,
        env: &Env,
        scratch: &Path,
    ) -> Result<(PathBuf, Arc<dyn DiskFile>), RestoreError> {
        if let Some(found) = self.file.clone() {
            return Ok(found);
        }
        if let Some(path) = &self.quarantine_dir {
            let made = super::from_quarantine::export(env, path, scratch).await;
            let made = made.map_err(|why| RestoreError::Quarantine { path: path.clone(), why })?;
            return Ok((path.clone(), open(env, &made)?));
        }
        if let Some(name) = self.name_in_bucket(config)
            && let Some(path) = backup::fetch(config, env, name, &scratch.join("s3")).await?
        {
            return Ok((self.named.clone(), open(env, &path)?));
        }
        Err(self.not_found(config, env).await)
    }

    /// Returns the name under which the bucket may have the backup.
    fn name_in_bucket(&self, config: &Config) -> Option<&str> {
        let name = self.named.to_str()?;
        (config.backups.s3.is_on() && !name.contains('/')).then_some(name)
    }

    /// Returns the error for a backup that does not exist, which offers those that do.
    async fn not_found(&self, config: &Config, env: &Env) -> RestoreError {
        let listing = lost_cluster::list_without_server(config, env).await;
        RestoreError::NoBackup {
            named: self.named.clone(),
            directory: backup::directory(config),
            newest: lost_cluster::newest_of_each_cluster(&listing.files)
                .into_iter()
                .cloned()
                .collect(),
            errors: listing.errors,
        }
    }
}

/// Returns whether a file exists in the backup directory. A NAS that hangs must not prevent a
/// restore from elsewhere. Another process looks, because `setuid` would later wait for a thread
/// that hangs.
fn exists_in_time(directory: &Path, file: &Path) -> bool {
    let mut test = Command::new("test");
    test.arg("-e").arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    backup_target::call(directory, backup_target::TIMEOUT, move || test.status())
        .is_ok_and(|status| status.success())
}

fn open(env: &Env, path: &Path) -> Result<Arc<dyn DiskFile>, RestoreError> {
    env.disk.open(path, Open::Read).map_err(RestoreError::io(path))
}

/// A backup that is read where it is, without scratch space.
#[derive(Debug)]
pub struct OpenBackup {
    pub path: PathBuf,
    pub database: EtcdDatabase,
    /// All passwords that this server knows, the current ones first.
    pub passwords: Vec<Password>,
}

impl OpenBackup {
    /// Opens and verifies a file, or the backup of that name on this server or in S3. Blocks.
    pub async fn open(config: &Config, env: &Env, named: &Path) -> Result<Self, RestoreError> {
        let request = RestoreRequest::open(config, env, named).await?;
        let mut found = request.file.clone();
        if found.is_none()
            && let Some(name) = request.name_in_bucket(config)
        {
            found = backup::open_remote(config, name).await?.map(|file| (named.to_owned(), file));
        }
        let Some((path, file)) = found else { return Err(request.not_found(config, env).await) };

        let (passwords, _current) = request.tokens.passwords(env, &config.db_dir);
        let database = snapshot::open_in_place(&path, file, &passwords)?;
        Ok(Self { path, database, passwords })
    }
}

/// The encrypted part of a backup, with the password that decrypts it if one was found.
#[derive(Debug)]
pub(super) enum BackupSecrets {
    /// Nothing is encrypted, or the token of the local K3s decrypts it.
    None,
    /// The CA of a k3s-server cluster.
    Authority(Option<(Password, Credentials)>),
    /// A CA that the card had lost when the backup was made.
    DamagedAuthority(Password),
    /// K3s' own keys, in a snapshot of its etcd.
    OfK3s(Option<Password>),
}

/// The token that decrypts K3s' own keys in a backup. It differs from the backup's token if K3s had
/// one that the datastore could not adopt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum K3sKeysToken {
    /// The backup's token decrypts them, or the backup has no such keys.
    OfBackup,
    /// The token of this board's K3s decrypts them.
    OfLocalK3s,
    /// Neither of the two tokens decrypts them.
    Other,
}

impl K3sKeysToken {
    fn of(keys: &BootstrapKeys, of_backup: &Password, of_k3s: Option<&Secret>) -> Self {
        if keys.is_empty() || keys.opens_with(&of_backup.text()) {
            Self::OfBackup
        } else if of_k3s.is_some_and(|token| keys.opens_with(token.expose())) {
            Self::OfLocalK3s
        } else {
            Self::Other
        }
    }
}

/// A backup that has been read completely.
#[derive(Debug)]
pub(super) struct LoadedBackup {
    pub(super) path: PathBuf,
    pub(super) database: EtcdDatabase,
    pub(super) secrets: BackupSecrets,
    pub(super) objects: BoardObjects,
    pub(super) volume_requests: VolumeRequests,
    /// The size of the file.
    pub(super) bytes: u64,
    /// The number of key changes, including history.
    changes: u64,
    /// Whether the backup's password is neither the given one nor this server's current one.
    uses_previous_token: bool,
    /// Whether the backup's password was given, and is not the one that this server has stored.
    uses_given_token: bool,
    k3s_keys_token: K3sKeysToken,
    /// The backup's critical flags. A snapshot of K3s has none, and an unreadable record is
    /// ignored.
    flags: Option<ClusterFlags>,
    /// The flags in which this server's file differs from the backup.
    pub(super) differing_flags: Option<Mismatches>,
}

impl LoadedBackup {
    pub(super) async fn read(
        config: &Config,
        env: &Env,
        request: &RestoreRequest,
        scratch: &Path,
    ) -> Result<Self, RestoreError> {
        let (path, file) = request.file(config, env, scratch).await?;
        let bytes = file.len().map_err(RestoreError::io(&path))?;
        let (passwords, current) = request.tokens.passwords(env, &config.db_dir);
        let unpacked = scratch.join("unpacked.db");
        let mut database = snapshot::open(env, &path, file, &passwords, &unpacked)?;
        let mut objects = BoardObjects::default();
        let mut volume_requests = VolumeRequests::default();
        let (changes, bootstrap) = scan(&mut database, &mut |key, value| {
            objects.apply(key, value);
            volume_requests.apply(key, value);
        })?;
        let secrets = secrets(&database, &bootstrap, &passwords, request.tokens.of_k3s.as_ref());
        let record = database.origin().and_then(|origin| origin.record("flags"));
        let flags = record.and_then(|record| ClusterFlags::decode(&record).ok());
        let differing_flags =
            flags.as_ref().and_then(|it| CriticalFlags::of(config).matches(it).err());
        let mut backup = Self {
            path,
            database,
            secrets,
            objects,
            volume_requests,
            bytes,
            changes,
            uses_previous_token: false,
            uses_given_token: false,
            k3s_keys_token: K3sKeysToken::OfBackup,
            flags,
            differing_flags,
        };
        backup.uses_previous_token = backup
            .password()
            .is_some_and(|found| !passwords[..current].iter().any(|one| one.equals(found)));
        let stored = token::load(env, &config.db_dir).ok().flatten();
        backup.uses_given_token = backup
            .password()
            .is_some_and(|found| !stored.is_some_and(|it| it.password.equals(found)));
        if let Some(password) = backup.password() {
            backup.k3s_keys_token =
                K3sKeysToken::of(&bootstrap, password, request.tokens.of_k3s.as_ref());
        }
        Ok(backup)
    }

    /// Returns the flags of the restored cluster. The file's values count as earlier ones, so
    /// servers with that file start, and do not change the flags back.
    pub(super) fn restored_flags(&self) -> Option<ClusterFlags> {
        let mut flags = self.flags.clone()?;
        for one in self.differing_flags.iter().flat_map(Mismatches::iter) {
            flags.supersede(one.flag, one.here.clone());
        }
        Some(flags)
    }

    /// Returns the cluster's password at the time of the backup, if it is known.
    pub(super) const fn password(&self) -> Option<&Password> {
        match &self.secrets {
            BackupSecrets::Authority(Some((password, _)))
            | BackupSecrets::DamagedAuthority(password)
            | BackupSecrets::OfK3s(Some(password)) => Some(password),
            BackupSecrets::None | BackupSecrets::Authority(None) | BackupSecrets::OfK3s(None) => {
                None
            }
        }
    }

    /// Refuses a backup that this server cannot use. The keys in a snapshot of K3s must be
    /// decryptable only if `for_k3s` is set, because K3s' token may be one that the datastore does
    /// not accept.
    pub(super) fn check(&self, for_k3s: bool) -> Result<(), RestoreError> {
        // The data depends on the cluster's networks.
        if let Some(differing) = self.differing_flags.clone().filter(|it| !it.are_changeable()) {
            let error = FlagsError::Differ(differing);
            error.announce();
            return Err(RestoreError::Flags(error));
        }
        match self.secrets {
            BackupSecrets::Authority(None) => Err(RestoreError::OtherToken(self.path.clone())),
            BackupSecrets::OfK3s(None) if for_k3s => {
                Err(RestoreError::TokenOfK3s(self.path.clone()))
            }
            BackupSecrets::None
            | BackupSecrets::Authority(Some(_))
            | BackupSecrets::DamagedAuthority(_)
            | BackupSecrets::OfK3s(_) => Ok(()),
        }
    }

    /// Describes the contents of the backup and the token that it needs.
    pub(super) fn describe(&self) -> String {
        let token = match (&self.secrets, self.password()) {
            (BackupSecrets::None, _) => "it contains no CA, so this server's CA is kept",
            (BackupSecrets::DamagedAuthority(_), _) => {
                "its CA is damaged, so this server's CA is kept, and a new card gets a new one"
            }
            (_, None) => {
                "it needs the token from the time of the backup, which this server does not have"
            }
            (_, Some(_)) if self.k3s_keys_token == K3sKeysToken::OfLocalK3s => {
                "it needs a second token for K3s' keys, which K3s on this server has but a new \
                 card would lack"
            }
            (_, Some(_)) if self.k3s_keys_token == K3sKeysToken::Other => {
                "it needs a second token for K3s' keys: the one that K3s had at the time of the \
                 backup"
            }
            (_, Some(_)) if self.uses_previous_token => {
                "it needs a previous token, which this server has kept but a new card would lack"
            }
            (_, Some(_)) if self.uses_given_token => "the given token can restore it",
            (_, Some(_)) => "this server's token can restore it",
        };
        let revision = self.database.facts().revision;
        format!("{} changes up to revision {revision}; {token}", self.changes)
    }
}

/// Counts the changes, checks their order, and finds the keys under which K3s stores its secrets.
/// `see` gets the key of each change, and its value unless it is a deletion.
fn scan(
    database: &mut EtcdDatabase,
    see: &mut impl FnMut(&[u8], Option<&[u8]>),
) -> Result<(u64, BootstrapKeys), RestoreError> {
    let mut changes = 0;
    let mut last = (0, 0);
    let mut of_k3s = BTreeMap::new();
    loop {
        let page = database.page()?;
        if page.is_empty() {
            database.rewind();
            return Ok((changes, BootstrapKeys::of(of_k3s)));
        }
        for change in page {
            let key = || change.key.escape_ascii().to_string();
            if (change.revision, change.sub) <= last {
                return Err(ConversionError::Order { key: key(), revision: change.revision }.into());
            }
            last = (change.revision, change.sub);
            if change.key.starts_with(bootstrap::PREFIX.as_bytes()) {
                of_k3s.insert(key(), change.written.as_ref().map_or(0, |one| one.value.len()));
            }
            see(&change.key, change.written.as_ref().map(|one| &one.value[..]));
            changes += 1;
        }
    }
}

fn secrets(
    database: &EtcdDatabase,
    bootstrap: &BootstrapKeys,
    passwords: &[Password],
    of_k3s: Option<&Secret>,
) -> BackupSecrets {
    if let Some(origin) = database.origin()
        && let Some(authority) = &origin.authority
    {
        let about = origin.cluster.get().to_be_bytes();
        let opened = passwords.iter().find_map(|password| {
            let opened = sealed::open(password, &about, authority).ok()?;
            Some((password.clone(), Credentials::decode(&opened[..]).ok()?))
        });
        return match opened {
            Some((password, ca))
                if !is_authority_pair(&ca.authority_pem, &ca.authority_key_pem) =>
            {
                BackupSecrets::DamagedAuthority(password)
            }
            opened => BackupSecrets::Authority(opened),
        };
    }
    let opens = passwords.iter().find(|password| bootstrap.opens_with(&password.text()));
    let is_known = of_k3s.is_some_and(|secret| bootstrap.opens_with(secret.expose()));
    if opens.is_none() && (is_known || *bootstrap == BootstrapKeys::default()) {
        return BackupSecrets::None;
    }
    BackupSecrets::OfK3s(opens.cloned())
}

/// Runs `work` in a temporary directory outside of the data directory, which a running server may
/// have locked.
pub(super) async fn with_scratch_dir<T>(
    env: &Env,
    work: impl AsyncFnOnce(&Path) -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let name = format!("k3s-server-verify-{:016x}", env.entropy.next_u64());
    let scratch = std::env::temp_dir().join(name);
    // The directory may receive the cluster's private keys.
    DirBuilder::new().mode(0o700).create(&scratch).map_err(RestoreError::io(&scratch))?;
    let done = work(&scratch).await;
    drop(std::fs::remove_dir_all(&scratch));
    done
}

/// Reads a backup completely, and reports whether it can be restored on this server.
pub async fn verify(config: &Config, env: &Env, named: &Path) -> Result<String, RestoreError> {
    let request = RestoreRequest::open(config, env, named).await?;
    let backup = with_scratch_dir(env, async |scratch| {
        LoadedBackup::read(config, env, &request, scratch).await
    })
    .await?;

    // Without K3s' token file, as on a new card, the description names the missing token.
    if backup.k3s_keys_token == K3sKeysToken::Other && request.tokens.of_k3s.is_some() {
        return Err(RestoreError::SecondToken(backup.path));
    }
    Ok(format!("{} can be restored: {}", named.display(), backup.describe()))
}
