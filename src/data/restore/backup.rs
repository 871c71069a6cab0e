//! Finds a backup, reads all of it, and finds the token that opens it. Writes only into a directory
//! that the caller removes.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::layout::FORMER;
use k3s_server_base::proto::node::Credentials;
use k3s_server_cluster::token::{self, Password, Token, sealed};
use k3s_server_settings::config::{Config, Secret, TokenSource};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};
use prost::Message;

use super::error::RestoreError;
use crate::backup;
use crate::etcd_file::database::Database;
use crate::etcd_file::snapshot;
use crate::import::ImportError;
use k3s_server_k3s::token::bootstrap::{self, Bootstrap};
use k3s_server_k3s::token::rotate;

/// What the operator has named. Opened with the rights of the caller, which the data directory's
/// owner may lack.
#[derive(Debug)]
pub struct RestoreRequest {
    named: PathBuf,
    /// `None`: it may be in S3.
    file: Option<(PathBuf, Arc<dyn DiskFile>)>,
    /// Data that was set aside, in the place of a file.
    aside: Option<PathBuf>,
    /// The token of the configuration or the command line.
    pub(super) given: Option<Password>,
    /// The password that K3s on this board has.
    of_k3s: Option<Secret>,
}

impl RestoreRequest {
    /// `named` is a file, or the name of a backup on this server or in S3, or data that was set
    /// aside.
    pub async fn open(config: &Config, env: &Env, named: &Path) -> Result<Self, RestoreError> {
        let places =
            [named.to_owned(), backup::directory(config).join(named), config.db_dir.join(named)];
        let found = places.iter().find(|path| env.disk.exists(path).unwrap_or(false));
        // A file that may not be looked at is told as that, not as missing.
        let is_hidden = |path: &&PathBuf| path.is_absolute() && env.disk.exists(path).is_err();
        let found = found.or(places.first().filter(is_hidden));
        let aside =
            found.filter(|path| path.is_dir() && crate::recovery::quarantined::is_named_so(path));
        let file = match found.filter(|_| aside.is_none()) {
            Some(path) => Some((path.clone(), open(env, path)?)),
            None => None,
        };
        let aside = aside.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        let has_own = matches!(token::load(env, &config.db_dir), Ok(Some(_)));
        let given = match &config.token {
            // Not waited for: a server with a token of its own needs no file.
            Some(TokenSource::File(path)) if has_own && !path.exists() => None,
            Some(source) => Some(token::obtain(env, source).await?.password),
            None => None,
        };
        let of_k3s = rotate::token_of_k3s(&config.data_dir);
        Ok(Self { named: named.to_owned(), file, aside, given, of_k3s })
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
        if let Some(path) = &self.aside {
            let made = super::from_quarantine::export(env, path, scratch).await;
            let made = made.map_err(|why| RestoreError::Aside { path: path.clone(), why })?;
            return Ok((path.clone(), open(env, &made)?));
        }
        let name = self.named.to_str().filter(|name| !name.contains('/'));
        if let Some(name) = name.filter(|_| config.backups.s3.is_on())
            && let Some(path) = backup::fetch(config, env, name, &scratch.join("s3")).await?
        {
            return Ok((self.named.clone(), open(env, &path)?));
        }
        Err(RestoreError::NoBackup(self.named.clone(), backup::directory(config)))
    }

    /// What may open a backup, each once: the token that was given, this server's own, then those
    /// from before a rotation, of data that was set aside, and of K3s. And how many are current.
    fn passwords(&self, env: &Env, dir: &Path) -> (Vec<Password>, usize) {
        let kept = |dir: &Path| Some(token::load(env, dir).ok()??.password);
        let mut all = Vec::new();
        add_new(&mut all, self.given.clone().into_iter().chain(kept(dir)));
        let current = all.len();
        add_new(&mut all, token::former(env, dir));
        for path in env.disk.list(dir).unwrap_or_default() {
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(FORMER)) {
                add_new(&mut all, kept(&path).into_iter().chain(token::former(env, &path)));
            }
        }
        let of_k3s = self.of_k3s.as_ref().and_then(|secret| Token::parse(secret.expose()).ok());
        add_new(&mut all, of_k3s.map(|token| token.password));
        (all, current)
    }
}

/// Each try of a password takes a Pi a second.
fn add_new(all: &mut Vec<Password>, more: impl IntoIterator<Item = Password>) {
    for password in more {
        if !all.iter().any(|known| known.equals(&password)) {
            all.push(password);
        }
    }
}

fn open(env: &Env, path: &Path) -> Result<Arc<dyn DiskFile>, RestoreError> {
    env.disk.open(path, Open::Read).map_err(RestoreError::io(path))
}

/// What in a backup is encrypted with a token, and the password that opens it.
#[derive(Debug)]
pub(super) enum Secrets {
    /// Nothing, or only what the password that K3s has here opens.
    None,
    /// The authority of one of our clusters.
    Authority(Option<(Password, Credentials)>),
    /// K3s' own keys, in a snapshot of its etcd.
    OfK3s(Option<Password>),
}

/// A backup that was read to its end.
#[derive(Debug)]
pub(super) struct Backup {
    pub(super) path: PathBuf,
    pub(super) database: Database,
    pub(super) secrets: Secrets,
    /// Of the file.
    pub(super) bytes: u64,
    /// Changes of keys, those of the past included.
    changes: u64,
    /// The password that opens it is neither the given one nor this server's.
    by_former_token: bool,
}

impl Backup {
    pub(super) async fn read(
        config: &Config,
        env: &Env,
        request: &RestoreRequest,
        scratch: &Path,
    ) -> Result<Self, RestoreError> {
        let (path, file) = request.file(config, env, scratch).await?;
        let bytes = file.len().map_err(RestoreError::io(&path))?;
        let mut database = snapshot::open(env, &path, file, &scratch.join("unpacked.db"))?;
        let (changes, bootstrap) = scan(&mut database)?;
        let (passwords, current) = request.passwords(env, &config.db_dir);
        let secrets = secrets(&database, &bootstrap, &passwords, request.of_k3s.as_ref());
        let mut backup = Self { path, database, secrets, bytes, changes, by_former_token: false };
        backup.by_former_token = backup
            .password()
            .is_some_and(|found| !passwords[..current].iter().any(|one| one.equals(found)));
        Ok(backup)
    }

    /// The password of the cluster when the backup was made, if the backup tells.
    pub(super) const fn password(&self) -> Option<&Password> {
        match &self.secrets {
            Secrets::Authority(Some((password, _))) | Secrets::OfK3s(Some(password)) => {
                Some(password)
            }
            Secrets::None | Secrets::Authority(None) | Secrets::OfK3s(None) => None,
        }
    }

    /// Refuses a backup that this server cannot go on with. K3s' keys in a snapshot of its own must
    /// open only if `for_k3s`: its token may be one that the store does not take.
    pub(super) fn check(&self, config: &Config, for_k3s: bool) -> Result<(), RestoreError> {
        // The cluster's networks are in its data. A record that cannot be read says nothing.
        let record = self.database.origin().and_then(|origin| origin.record("flags"));
        let compared = record.map(|record| matching::start(&CriticalFlags::of(config), &record));
        if let Some(Err(error @ FlagsError::Differ(_))) = compared {
            error.announce();
            return Err(RestoreError::Flags(error));
        }
        match self.secrets {
            Secrets::Authority(None) => Err(ImportError::OtherToken(self.path.clone()).into()),
            Secrets::OfK3s(None) if for_k3s => Err(RestoreError::TokenOfK3s(self.path.clone())),
            Secrets::None | Secrets::Authority(Some(_)) | Secrets::OfK3s(_) => Ok(()),
        }
    }

    /// What it holds, and which token it needs.
    pub(super) fn in_words(&self) -> String {
        let token = match (&self.secrets, self.password()) {
            (Secrets::None, _) => "it has no CA of a cluster, so that of the server stays",
            (_, None) => "it needs the token that the cluster had then, which is not this one",
            (_, Some(_)) if self.by_former_token => {
                "a former token opens it, which this server has kept and a new card lacks"
            }
            (_, Some(_)) => "this server's token opens it",
        };
        let revision = self.database.facts().revision;
        format!("{} changes up to revision {revision}; {token}", self.changes)
    }
}

/// Counts the changes, checks their order, and finds the names under which K3s has its keys.
fn scan(database: &mut Database) -> Result<(u64, Bootstrap), RestoreError> {
    let (mut changes, mut last, mut of_k3s) = (0, (0, 0), BTreeMap::new());
    loop {
        let page = database.page()?;
        if page.is_empty() {
            database.rewind();
            return Ok((changes, Bootstrap::of(of_k3s)));
        }
        for change in page {
            let key = || change.key.escape_ascii().to_string();
            if (change.revision, change.sub) <= last {
                return Err(ImportError::Order { key: key(), revision: change.revision }.into());
            }
            last = (change.revision, change.sub);
            if change.key.starts_with(bootstrap::PREFIX.as_bytes()) {
                of_k3s.insert(key(), change.written.as_ref().map_or(0, |one| one.value.len()));
            }
            changes += 1;
        }
    }
}

fn secrets(
    database: &Database,
    bootstrap: &Bootstrap,
    passwords: &[Password],
    of_k3s: Option<&Secret>,
) -> Secrets {
    if let Some(origin) = database.origin()
        && let Some(authority) = &origin.authority
    {
        let about = origin.cluster.get().to_be_bytes();
        return Secrets::Authority(passwords.iter().find_map(|password| {
            let opened = sealed::open(password, &about, authority).ok()?;
            Some((password.clone(), Credentials::decode(&opened[..]).ok()?))
        }));
    }
    let opens = passwords.iter().find(|password| bootstrap.opens_with(&password.text()));
    let is_known = of_k3s.is_some_and(|secret| bootstrap.opens_with(secret.expose()));
    if opens.is_none() && (is_known || *bootstrap == Bootstrap::default()) {
        return Secrets::None;
    }
    Secrets::OfK3s(opens.cloned())
}

/// Works in a directory outside of the data directory, which a running server may hold.
pub(super) async fn apart<T>(
    env: &Env,
    work: impl AsyncFnOnce(&Path) -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let name = format!("k3s-server-verify-{:016x}", env.entropy.next_u64());
    let scratch = std::env::temp_dir().join(name);
    // It may get the cluster's keys.
    DirBuilder::new().mode(0o700).create(&scratch).map_err(RestoreError::io(&scratch))?;
    let done = work(&scratch).await;
    drop(std::fs::remove_dir_all(&scratch));
    done
}

/// Reads all of a backup, and says whether it can be restored here.
pub async fn verify(config: &Config, env: &Env, named: &Path) -> Result<String, RestoreError> {
    let request = RestoreRequest::open(config, env, named).await?;
    let backup =
        apart(env, async |scratch| Backup::read(config, env, &request, scratch).await).await?;
    Ok(format!("{} can be restored: {}", named.display(), backup.in_words()))
}
