//! Puts a backup in the place of a server's data: the datastore of another time, which goes on
//! alone.
//!
//! ```text
//! 1  the backup is read, checked and converted beside the old data     cut here: nothing has happened
//! 2  `import.json` says that the new state is whole                     the same
//! 3  the old data is set aside (`recovery::depart`)                         the next start finishes it
//! 4  the new state becomes this server's ([`stage::install`])           the next start finishes it
//! ```
//!
//! # What clients notice
//!
//! The revision goes on far above everything that the replaced data can have reached, and what was
//! before counts as compacted: caches and watches start over instead of believing what they know.
//!
//! # Whose cluster it is
//!
//! | the backup comes from | cluster, CA, token | the others |
//! |---|---|---|
//! | this cluster | as they were when it was made | are left behind, as by a reset |
//! | another one of ours | that one's, opened with its token | know nothing of it |
//! | an etcd or K3s | as they are here | are left behind, as by a reset |

use std::path::Path;

use prost::Message;

use super::convert::{self, Heir, Succession, Summary};
use super::offer::{Kind, Offer};
use super::source::ReadError;
use super::stage::{self, Converted, Credentials, Stage};
use super::{ImportError, Progress};
use crate::etcd_file::database::Database;
use crate::etcd_file::origin::Origin;
use crate::etcd_file::snapshot;
use k3s_server_base::env::{Env, Open};
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::{Revision, Term};
use k3s_server_cluster::identity::{self, Identity, Phase};
use k3s_server_cluster::raft::{Member, reset};
use k3s_server_cluster::recovery::depart;
use k3s_server_cluster::recovery::depart::Successor;
use k3s_server_cluster::token::{Password, sealed};
use k3s_server_store::mvcc::DrainOn;

/// Room that a node needs beside its state: its log, and the ballast.
const ROOM_BESIDE: u64 = 96 << 20;

/// What a server is before its data is replaced.
#[derive(Debug)]
pub struct Former<'a> {
    /// Who it is.
    pub identity: Identity,
    /// The same, as others know it.
    pub member: &'a Member,
    /// The highest term of its log.
    pub term: Term,
    /// The newest revision of its state.
    pub revision: Revision,
    /// The other members.
    pub others: &'a [Member],
    /// Its CA and its token.
    pub credentials: Credentials,
    /// What may open the backup's CA.
    pub passwords: &'a [Password],
}

/// What came of a backup.
#[derive(Debug)]
pub struct Restored {
    /// What came back.
    pub summary: Summary,
    /// Members of the cluster that go on without it.
    pub left: Vec<Member>,
}

/// Opens a backup. `path` is where it is.
fn open(env: &Env, dir: &Path, path: &Path) -> Result<Database, ImportError> {
    let file = env.disk.open(path, Open::Read).map_err(ImportError::io(path))?;
    let opened = snapshot::open(env, path, file, &stage::copy_of(dir, "unpacked.db"));
    Ok(opened.map_err(ReadError::from)?)
}

/// Opens a backup that is to be restored. What an earlier attempt has left goes first.
pub fn begin(env: &Env, dir: &Path, path: &Path) -> Result<Database, ImportError> {
    stage::clear(env, dir)?;
    open(env, dir, path)
}

/// Removes what [`begin`] has unpacked: the backup is not restored after all.
pub fn forget(env: &Env, dir: &Path) -> Result<(), ImportError> {
    stage::clear(env, dir)
}

/// What a backup has that can be restored.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    /// Changes of keys, those of the past included.
    pub changes: u64,
    /// The newest revision.
    pub revision: i64,
    /// Which of the passwords opens its CA, if any does; `None`: it has none.
    pub opened_by: Option<Option<usize>>,
}

/// Reads all of a backup, as a restore does, and keeps nothing. `dir` is for what has to be
/// unpacked.
pub fn verify(
    env: &Env,
    dir: &Path,
    path: &Path,
    passwords: &[Password],
) -> Result<Contents, ImportError> {
    let mut source = open(env, dir, path)?;
    let (mut changes, mut last) = (0, (0, 0));
    loop {
        let page = source.page().map_err(ReadError::from)?;
        if page.is_empty() {
            break;
        }
        for change in &page {
            let at = (change.revision, change.sub);
            if at <= last {
                let key = change.key.escape_ascii().to_string();
                return Err(ImportError::Order { key, revision: change.revision });
            }
            last = at;
        }
        changes += page.len() as u64;
    }
    let opened_by = source.origin().and_then(|origin| {
        let (about, secret) = (origin.cluster.get().to_be_bytes(), origin.authority.as_ref()?);
        Some(passwords.iter().position(|password| sealed::open(password, &about, secret).is_ok()))
    });
    let revision = source.facts().revision;
    stage::remove(env, dir, &|name| name == "unpacked.db")?;
    Ok(Contents { changes, revision, opened_by })
}

/// Steps 1 and 2, with a backup that [`begin`] has opened.
pub async fn prepare(
    env: &Env,
    dir: &Path,
    drain: DrainOn,
    (path, mut source): (&Path, Database),
    former: Former<'_>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Restored, ImportError> {
    let bytes = env.disk.open(path, Open::Read).and_then(|file| file.len());
    let needed = bytes.map_err(ImportError::io(path))?.saturating_mul(2) + ROOM_BESIDE;
    let free = env.disk.free_bytes(dir).map_err(ImportError::io(dir))?;
    if free < needed {
        return Err(ImportError::Room { path: dir.to_owned(), needed, free });
    }
    let origin = source.origin().cloned();
    let (identity, credentials) = succeed(env, path, origin.as_ref(), &former)?;
    let goes_on = identity.cluster == former.identity.cluster;
    let left = if goes_on { former.others.to_vec() } else { Vec::new() };
    let succession = Succession {
        term: if goes_on { former.term } else { Term::default() },
        revision: former.revision,
        left: left
            .iter()
            .map(|one| {
                reset::retire(
                    one.id,
                    reset::reason(&reset::on(former.member, &[], wire::Reset::default())),
                )
            })
            .collect(),
    };
    let (to, name) = (stage::new_state(dir), &former.member.name);
    let heir = Heir { identity, name, succession: Some(&succession) };
    let done = convert::convert(env, &to, drain, &mut source, &heir, progress);
    let (applied, summary) = done.await?;
    env.disk.sync_dir(dir).map_err(ImportError::io(dir))?;
    let offer = Offer {
        kind: Kind::Snapshot,
        origin: path.to_owned(),
        chosen: true,
        name: name.clone(),
        files: Vec::new(),
    };
    let converted = Converted::new(offer, identity, applied, summary.clone());
    let converted = Box::new(converted.with(identity.epoch, credentials));
    stage::store(env, dir, Stage::Converted(converted)).await?;
    stage::remove(env, dir, &|name| !name.starts_with("state.redb"))?;
    Ok(Restored { summary, left })
}

/// Steps 3 and 4. Returns where the old data is.
pub async fn replace(env: &Env, dir: &Path) -> Result<std::path::PathBuf, ImportError> {
    depart::ask(env, dir).await?;
    let aside = depart::leave(env, dir, Successor::Backup).await?;
    stage::install(env, dir).await?;
    Ok(aside)
}

/// Who this server is with the backup's data, and what proves it.
fn succeed(
    env: &Env,
    path: &Path,
    origin: Option<&Origin>,
    former: &Former<'_>,
) -> Result<(Identity, Credentials), ImportError> {
    let own = Identity { phase: Phase::Founding, ..former.identity };
    let Some((origin, secret)) = origin.and_then(|one| Some((one, one.authority.as_ref()?))) else {
        return Ok((own, former.credentials.clone()));
    };
    let about = origin.cluster.get().to_be_bytes();
    let opened = former.passwords.iter().find_map(|password| {
        let secret = sealed::open(password, &about, secret).ok()?;
        Some((password, wire::Credentials::decode(&secret[..]).ok()?))
    });
    let (password, secret) = opened.ok_or_else(|| ImportError::OtherToken(path.to_owned()))?;
    let credentials = Credentials::new(&secret, password);
    if origin.cluster == own.cluster {
        return Ok((own, credentials));
    }
    let node = identity::random_node(env);
    Ok((Identity { cluster: origin.cluster, node, epoch: 0, phase: Phase::Founding }, credentials))
}
