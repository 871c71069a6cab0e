//! Replaces this server's data by a backup (`cluster-reset-restore-path`). The process ends either
//! way, as after a reset.

use std::path::{Path, PathBuf};

use crate::server::error::RunError;
use k3s_server_appliance::backup;
use k3s_server_appliance::data_dir::DataDir;
use k3s_server_appliance::etcd_file::database::Database;
use k3s_server_appliance::healing::ending::Next;
use k3s_server_appliance::import::restore::{self, Contents, Former, Restored};
use k3s_server_appliance::import::stage::Credentials;
use k3s_server_base::env::Env;
use k3s_server_base::layout::FORMER;
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::Term;
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::raft::Member;
use k3s_server_cluster::raft::storage::stored;
use k3s_server_cluster::start_check;
use k3s_server_cluster::token::{self, Password};
use k3s_server_settings::config::{Config, Start, TokenSource};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};
use k3s_server_store::mvcc::DrainOn;

/// Whether this start is to do it.
pub(super) fn is_wanted(config: &Config) -> bool {
    matches!(&config.start, Start::Reset { restore: Some(_) })
}

/// Does it. `own` is what this server joins others with.
pub(super) async fn restore(
    config: &Config,
    env: &Env,
    dir: DataDir,
    member: &Member,
    (pki, own): (&Pki, &Password),
    backup: &Path,
) -> Result<Next, RunError> {
    let backup = find(config, env, backup, &backup::directory(config)).await?;
    let opened = restore::begin(env, &dir.path, &backup)?;
    if let Err(error) = compare(config, &opened) {
        restore::forget(env, &dir.path)?;
        return Err(error);
    }
    let others = others(&dir)?;
    let passwords = passwords(config, env, own).await?;
    let former = Former {
        identity: dir.identity,
        member,
        term: highest_term(&dir),
        revision: dir.store.read()?.revision(),
        others: &others,
        credentials: Credentials::new(&authority(pki)?, own),
        passwords: &passwords,
    };
    // The configuration may have it, also if the backup brings another one.
    token::remember(env, &dir.path, own).await?;
    // The new state takes the place of these files.
    let _closed = (dir.wal.close().await, dir.store.close().await);
    let path = &dir.path;
    let told = &mut |progress| tracing::info!("{progress}");
    let Restored { summary, left } =
        restore::prepare(env, path, DrainOn::Thread, (&backup, opened), former, told).await?;
    let aside = restore::replace(env, path).await?;
    k3s_server_cluster::recovery::reset_flag::done(env, path).await?;
    Ok(Next::Done(format!(
        "{} keys are back from {}, at revision {}; what was here is in {}. {}",
        summary.keys,
        backup.display(),
        summary.revision,
        aside.display(),
        k3s_server_cluster::recovery::reset_flag::guidance(&left, path)
    )))
}

/// Reads all of a backup, and says whether it can be restored here.
pub(crate) async fn verify(config: &Config, env: &Env, named: &Path) -> Result<String, RunError> {
    let room = std::env::temp_dir().join(format!("k3s-server-verify-{}", std::process::id()));
    env.disk.create_dir_all(&room)?;
    let verified = verify_in(config, env, named, &room).await;
    // It is empty, unless something went wrong with it or the backup came from S3.
    drop(std::fs::remove_dir_all(&room));
    verified
}

async fn verify_in(
    config: &Config,
    env: &Env,
    named: &Path,
    room: &Path,
) -> Result<String, RunError> {
    let backup = find(config, env, named, room).await?;
    let kept = token::load(env, &config.db_dir).ok().flatten().map(|token| token.password);
    let current = usize::from(given(config, env).await?.is_some()) + usize::from(kept.is_some());
    let passwords = match kept {
        Some(own) => passwords(config, env, &own).await?,
        None => given(config, env).await?.into_iter().collect(),
    };
    let found = restore::verify(env, room, &backup, &passwords);
    let Contents { changes, revision, opened_by } = found?;
    let token = match opened_by {
        Some(Some(at)) if current <= at => {
            "; a former token opens it, which this server has kept and a new card lacks"
        }
        Some(Some(_)) => "; this server's token opens it",
        Some(None) => "; it needs the token that the cluster had then, which is not this one",
        None => "; it has no CA of a cluster, so that of the server stays",
    };
    Ok(format!(
        "{} can be restored: {changes} changes up to revision {revision}{token}",
        named.display()
    ))
}

/// A file, the name of a backup where this server keeps them, or of one in S3, which comes to
/// `into`.
async fn find(config: &Config, env: &Env, named: &Path, into: &Path) -> Result<PathBuf, RunError> {
    let kept = backup::directory(config).join(named);
    let is_there = |path: &Path| env.disk.exists(path).unwrap_or(false);
    if let Some(path) = [named.to_owned(), kept].into_iter().find(|path| is_there(path)) {
        return Ok(path);
    }
    let name = named.to_str().filter(|name| !name.contains('/'));
    if let Some(name) = name.filter(|_| config.backups.s3.is_on())
        && let Some(path) = backup::fetch(config, env, name, into).await?
    {
        return Ok(path);
    }
    Err(RunError::NoBackup(named.to_owned(), backup::directory(config)))
}

/// The cluster's networks are in its data: this configuration has to be the one that they were made
/// with.
fn compare(config: &Config, backup: &Database) -> Result<(), RunError> {
    let record = backup.origin().and_then(|origin| origin.record("flags"));
    let Some(record) = record else { return Ok(()) };
    match matching::start(&CriticalFlags::of(config), &record) {
        Err(error @ FlagsError::Differ(_)) => {
            error.announce();
            Err(RunError::BackupFlags(error))
        }
        // One that cannot be read says nothing.
        Ok(_) | Err(_) => Ok(()),
    }
}

fn others(dir: &DataDir) -> Result<Vec<Member>, RunError> {
    let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::Hello)?;
    Ok(start_check::others(&tail.membership, dir.identity.node))
}

fn highest_term(dir: &DataDir) -> Term {
    let state = dir.wal.hard_state();
    let voted = state.vote.map(|vote| vote.term);
    voted.max(state.last.map(|last| last.term)).unwrap_or_default()
}

fn authority(pki: &Pki) -> Result<wire::Credentials, RunError> {
    let authority_key_pem = pki.authority_key_pem()?.unwrap_or_default().into();
    let authority_pem = pki.authority_pem().as_bytes().to_vec().into();
    Ok(wire::Credentials { authority_pem, authority_key_pem, ..wire::Credentials::default() })
}

async fn given(config: &Config, env: &Env) -> Result<Option<Password>, RunError> {
    Ok(match &config.token {
        Some(source @ (TokenSource::Inline(_) | TokenSource::File(_))) => {
            Some(token::obtain(env, source).await?.password)
        }
        Some(TokenSource::Credential(_)) | None => None,
    })
}

/// What may open the backup, in this order: the token that the operator has given for it, this
/// server's own, and those of data that was set aside because it was damaged.
async fn passwords(config: &Config, env: &Env, own: &Password) -> Result<Vec<Password>, RunError> {
    let given = given(config, env).await?;
    let former = env.disk.list(&config.db_dir).unwrap_or_default().into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with(FORMER)
    });
    let former = former.filter_map(|path| {
        let aside = config.db_dir.join(path.file_name()?);
        Some(token::load(env, &aside).ok()??.password)
    });
    Ok(given.into_iter().chain([own.clone()]).chain(former).collect())
}
