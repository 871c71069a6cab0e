//! What an import leaves in the data directory while it is under way, and how it becomes a node.
//!
//! ```text
//! <db-dir>/import.json         how far it is
//!          import-*            the copy of the old datastore
//!          import-state.redb   the new state, as long as it is not verified
//! ```
//!
//! # Invariants
//!
//! - `import.json` says that something is there only after that is durable.
//! - Without `node.json` there is no node yet, and [`install`] may be repeated from its beginning;
//!   with it there is nothing more to do than to tidy up.

use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::ImportError;
use super::convert::Summary;
use super::etcd_log::LogFile;
use super::protocol::{ETCD_FILE, ImportRefusal, Offer, SQLITE_INDEX};
use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout;
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term, Vote};
use k3s_server_cluster::identity::{Identity, MembershipPhase};
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::token::{self, ObtainError};
use k3s_server_cluster::token::{AuthorityHash, Password, Token};
use k3s_server_store::wal::{self, Beginning, Old};

const MANIFEST: &str = "import.json";
const PREFIX: &str = "import-";
/// The new state until it has its own name.
const STATE: &str = "import-state.redb";

/// How far an import is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportStage {
    /// The process that may read K3s' files has found no datastore, or the owner wants none of it:
    /// a cluster may be bootstrapped.
    Nothing,
    /// Nothing was imported, and nothing may be bootstrapped.
    Refused(ImportRefusal),
    /// The old datastore is copied; and why it went no further, if that may pass.
    Copied(Offer, Option<ImportRefusal>),
    /// The new state is verified.
    Converted(Box<Converted>),
}

/// A state that is ready to become a node's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Converted {
    /// What it was made of.
    pub offer: Offer,
    cluster: u64,
    node: u64,
    term: u64,
    index: u64,
    /// What came over.
    pub summary: Summary,
    /// Of a restored server: how often it had started.
    #[serde(default)]
    epoch: u64,
    /// Of a restored server: its CA and its token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    credentials: Option<Credentials>,
}

/// The CA and the token of a cluster that goes on with a backup.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    authority: String,
    key: String,
    password: String,
}

impl fmt::Debug for Credentials {
    /// Without the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// As a joiner gets them.
    pub fn new(given: &wire::Credentials, password: &Password) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            authority: text(&given.authority_pem),
            key: text(&given.authority_key_pem),
            password: password.text(),
        }
    }

    /// Writes them where a server has them.
    async fn keep(&self, env: &Env, dir: &Path, cluster: ClusterId) -> Result<(), ImportError> {
        let (authority, key) = (self.authority.as_bytes(), self.key.as_bytes());
        Pki::adopt(env, &dir.join("tls"), cluster, authority, key).await?;
        let known = Token::parse(&self.password);
        let origin = dir.join(MANIFEST).display().to_string();
        let known = known.map_err(|error| ObtainError::Token { origin, error })?;
        let token = Token { authority: Some(AuthorityHash::of(authority)), ..known };
        Ok(token::store(env, dir, &token).await?)
    }
}

impl Converted {
    /// Of a file that is durable.
    pub(crate) fn new(offer: Offer, identity: Identity, applied: LogId, summary: Summary) -> Self {
        let (cluster, node) = (identity.cluster.get(), identity.node.get());
        let (term, index) = (applied.term.get(), applied.index.get());
        Self { offer, cluster, node, term, index, summary, epoch: 0, credentials: None }
    }

    /// Of a backup that takes the place of a server's data.
    pub(crate) fn with(self, epoch: u64, credentials: Credentials) -> Self {
        Self { epoch, credentials: Some(credentials), ..self }
    }

    /// Whether it takes the place of a server's data.
    pub const fn replaces(&self) -> bool {
        self.credentials.is_some()
    }

    const fn identity(&self) -> Identity {
        let (cluster, node) = (ClusterId::new(self.cluster), NodeId::new(self.node));
        Identity { cluster, node, epoch: self.epoch, phase: MembershipPhase::Founding }
    }

    const fn applied(&self) -> LogId {
        let (term, leader) = (Term::new(self.term), NodeId::new(self.node));
        LogId { term, leader, index: LogIndex::new(self.index) }
    }
}

/// The file's contents; `check` covers the rest.
#[derive(Serialize, Deserialize)]
struct Document {
    format: u32,
    stage: ImportStage,
    check: u32,
}

const FORMAT: u32 = 1;

fn check(stage: &ImportStage) -> u32 {
    crc32c::crc32c(&serde_json::to_vec(stage).unwrap_or_default())
}

/// How far the import in a data directory is; `None` if there is none.
pub fn load(env: &Env, dir: &Path) -> Result<Option<ImportStage>, ImportError> {
    let path = dir.join(MANIFEST);
    let bytes = small_file::read(&*env.disk, &path).map_err(ImportError::io(&path))?;
    let document = bytes.and_then(|bytes| serde_json::from_slice::<Document>(&bytes).ok());
    // One that cannot be read says nothing: the import starts over.
    let document = document
        .filter(|document| document.format == FORMAT && document.check == check(&document.stage));
    Ok(document.map(|document| document.stage))
}

/// Writes down how far it is. What it speaks of is durable already.
pub(crate) async fn store(env: &Env, dir: &Path, stage: ImportStage) -> Result<(), ImportError> {
    let path = dir.join(MANIFEST);
    let document = Document { format: FORMAT, check: check(&stage), stage };
    let mut text = serde_json::to_vec_pretty(&document)
        .map_err(|error| ImportError::Io { path: path.clone(), source: error.into() })?;
    text.push(b'\n');
    small_file::replace(env, &path, &text).await.map_err(ImportError::io(&path))
}

/// Where a copied file is.
pub(super) fn copy_of(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{PREFIX}{name}"))
}

/// Where the new state is made.
pub(crate) fn new_state(dir: &Path) -> PathBuf {
    dir.join(STATE)
}

/// Whether an import makes a file with this name after [`PREFIX`]. An owner's backup may lie beside
/// them, under a name that begins alike.
fn is_made_here(name: &str) -> bool {
    let is_sqlites = |rest: &str| ["", "-wal", "-shm", "-journal"].contains(&rest);
    [ETCD_FILE, SQLITE_INDEX, "snapshot", "unpacked.db"].contains(&name)
        || name.starts_with(&STATE[PREFIX.len()..])
        || name.strip_prefix("sqlite.db").is_some_and(is_sqlites)
        || LogFile::first_index(name).is_some()
}

/// Removes everything that `which` names of an import's files.
pub(super) fn remove(
    env: &Env,
    dir: &Path,
    which: &dyn Fn(&str) -> bool,
) -> Result<(), ImportError> {
    for path in env.disk.list(dir).map_err(ImportError::io(dir))? {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        if name.strip_prefix(PREFIX).is_some_and(|name| is_made_here(name) && which(name)) {
            env.disk.remove(&path).map_err(ImportError::io(&path))?;
        }
    }
    Ok(())
}

/// Removes the half of a new state that a power cut has left.
pub(super) fn remove_new_state(env: &Env, dir: &Path) -> Result<(), ImportError> {
    remove(env, dir, &|name| name.starts_with(&STATE[PREFIX.len()..]))
}

/// Removes all that an import has left. Its word goes first: what it speaks of is incomplete from
/// then on.
pub(crate) fn clear(env: &Env, dir: &Path) -> Result<(), ImportError> {
    let manifest = dir.join(MANIFEST);
    small_file::remove(&*env.disk, &manifest).map_err(ImportError::io(&manifest))?;
    env.disk.sync_dir(dir).map_err(ImportError::io(dir))?;
    remove(env, dir, &|_| true)
}

/// Refuses a directory that has a node's files and not the one that says whose they are.
pub(super) fn refuse_foreign(env: &Env, dir: &Path) -> Result<(), ImportError> {
    for name in [layout::STATE, layout::LOG] {
        let path = dir.join(name);
        if env.disk.exists(&path).map_err(ImportError::io(&path))? {
            return Err(ImportError::Occupied { path });
        }
    }
    Ok(())
}

/// Removes the half of a restore that a power cut has left beside a node's data.
fn tidy(env: &Env, dir: &Path) -> Result<(), ImportError> {
    // Without a node it is an import's, which goes on with it. What is damaged is told elsewhere.
    if !matches!(Identity::load(env, dir), Ok(Some(_))) {
        return Ok(());
    }
    // It may hold the CA's key.
    let manifest = dir.join(MANIFEST);
    small_file::remove_unfinished(&*env.disk, &manifest).map_err(ImportError::io(&manifest))?;
    remove(env, dir, &|_| true)
}

/// Makes a node of a verified state, or finishes that. Returns what came over, if something did
/// now.
pub async fn install(env: &Env, dir: &Path) -> Result<Option<Converted>, ImportError> {
    let stage = load(env, dir)?;
    let converted = match stage {
        None => return tidy(env, dir).map(|()| None),
        // The node exists already: drop the import's record, report nothing.
        Some(_) if Identity::load(env, dir)?.is_some() => return clear(env, dir).map(|()| None),
        Some(ImportStage::Converted(converted)) => converted,
        Some(ImportStage::Nothing | ImportStage::Refused(_) | ImportStage::Copied(..)) => {
            return Ok(None);
        }
    };
    let (from, to) = (dir.join(STATE), dir.join(layout::STATE));
    // Not there: a start before this one has come further.
    if env.disk.exists(&from).map_err(ImportError::io(&from))? {
        env.disk.rename(&from, &to).map_err(ImportError::io(&to))?;
        env.disk.sync_dir(dir).map_err(ImportError::io(dir))?;
    }
    let (identity, applied) = (converted.identity(), converted.applied());
    let owner = wal::LogIdentity { cluster: identity.cluster, node: identity.node };
    let term = Term::new(applied.term.get() + 1);
    let vote = Some(Vote { term, node: identity.node, committed: false });
    let beginning = Beginning { after: Some(applied), vote, entries: Vec::new() };
    let options = wal::WalOptions::default();
    let log = dir.join(layout::LOG);
    wal::start_over(env, &log, owner, &options, &beginning, Old::Remove).await?;
    if let Some(credentials) = &converted.credentials {
        credentials.keep(env, dir, identity.cluster).await?;
    }
    identity.store(env, dir).await?;
    clear(env, dir)?;
    Ok(Some(*converted))
}

/// Forgets an import, because this directory becomes a node's in another way. The datastore that it
/// came from is where it was, or has the name that the import gave it.
pub fn abandon(env: &Env, dir: &Path) -> Result<(), ImportError> {
    if let Some(ImportStage::Converted(_)) = load(env, dir)? {
        // An installation may have been cut short.
        let log = dir.join(layout::LOG);
        let mut files = vec![dir.join(layout::STATE)];
        if env.disk.exists(&log).map_err(ImportError::io(&log))? {
            files.extend(env.disk.list(&log).map_err(ImportError::io(&log))?);
        }
        for path in files {
            if env.disk.exists(&path).map_err(ImportError::io(&path))? {
                env.disk.remove(&path).map_err(ImportError::io(&path))?;
            }
        }
    }
    clear(env, dir)
}
