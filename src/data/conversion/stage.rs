//! The files that an import in progress keeps in the data directory, and their installation as a
//! node.
//!
//! ```text
//! <db-dir>/import.json         the stage that the import has reached
//!          import-*            the copy of the old datastore
//!          import-state.redb   the new state, until it is installed
//! ```
//!
//! # Invariants
//!
//! - `import.json` refers to a file only after that file is durable.
//! - Without `node.json` there is no node yet, and [`install`] can be repeated from the start. Once
//!   `node.json` exists, only cleanup remains.

use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::ConversionError;
use super::convert::ConversionSummary;
use super::description::{
    ETCD_FILE, ImportRefusal, SQLITE_INDEX, SourceDescription, first_log_index,
};
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Content};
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
/// The name of the new state file until it is installed.
const STATE: &str = "import-state.redb";

/// The stage that an import has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportStage {
    /// The root process found no datastore, or the operator wants an empty cluster, so a cluster
    /// may be bootstrapped.
    Nothing,
    /// Nothing was imported, and no cluster may be bootstrapped.
    Refused(ImportRefusal),
    /// The old datastore has been copied. The second field is the transient error that stopped the
    /// import, if any.
    Copied(SourceDescription, Option<ImportRefusal>),
    /// The new state has been verified.
    Converted(Box<ConvertedState>),
}

/// A verified state that is ready to be installed as a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvertedState {
    /// The source datastore.
    pub offer: SourceDescription,
    cluster: u64,
    node: u64,
    term: u64,
    index: u64,
    /// Statistics about the imported data.
    pub summary: ConversionSummary,
    /// The number of times that the server has started, for a restore.
    #[serde(default)]
    epoch: u64,
    /// The cluster's CA and token, for a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    credentials: Option<RestoredCredentials>,
}

/// The CA and token of a cluster that is restored from a backup.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCredentials {
    authority: String,
    key: String,
    password: String,
}

impl fmt::Debug for RestoredCredentials {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl RestoredCredentials {
    /// Builds the credentials from the form in which a joining server receives them.
    pub fn new(given: &wire::Credentials, password: &Password) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            authority: text(&given.authority_pem),
            key: text(&given.authority_key_pem),
            password: password.text(),
        }
    }

    /// Writes the CA and the token to the server's data directory.
    async fn keep(&self, env: &Env, dir: &Path, cluster: ClusterId) -> Result<(), ConversionError> {
        let authority = self.authority.as_bytes();
        let key = self.key.as_bytes();
        Pki::adopt(env, &dir.join("tls"), cluster, authority, key).await?;
        let known = Token::parse(&self.password);
        let origin = dir.join(MANIFEST).display().to_string();
        let known = known.map_err(|error| ObtainError::Token { origin, error })?;
        let token = Token { authority: Some(AuthorityHash::of(authority)), ..known };
        Ok(token::store(env, dir, &token).await?)
    }
}

impl ConvertedState {
    /// Describes a new state file, which must already be durable.
    pub(crate) fn new(
        offer: SourceDescription,
        identity: Identity,
        applied: LogId,
        summary: ConversionSummary,
    ) -> Self {
        let cluster = identity.cluster.get();
        let node = identity.node.get();
        let term = applied.term.get();
        let index = applied.index.get();
        Self { offer, cluster, node, term, index, summary, epoch: 0, credentials: None }
    }

    /// Marks the state as a restored backup that replaces a server's data.
    pub(crate) fn with(self, epoch: u64, credentials: RestoredCredentials) -> Self {
        Self { epoch, credentials: Some(credentials), ..self }
    }

    /// Returns whether the state replaces a server's existing data.
    pub const fn replaces(&self) -> bool {
        self.credentials.is_some()
    }

    const fn identity(&self) -> Identity {
        let cluster = ClusterId::new(self.cluster);
        let node = NodeId::new(self.node);
        Identity { cluster, node, epoch: self.epoch, phase: MembershipPhase::Bootstrapping }
    }

    const fn applied(&self) -> LogId {
        let term = Term::new(self.term);
        let leader = NodeId::new(self.node);
        LogId { term, leader, index: LogIndex::new(self.index) }
    }
}

/// The content of `import.json`. `check` is the checksum of `stage`.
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

/// Returns the stage of the import in a data directory, or `None` if there is no import.
pub fn load(env: &Env, dir: &Path) -> Result<Option<ImportStage>, ConversionError> {
    let path = dir.join(MANIFEST);
    let document =
        match kept_file::read(&*env.disk, &path, kept_file::json::<Document>).into_result() {
            Ok(document) => document,
            // The import starts over, because its source is unchanged.
            Err(unusable) if unusable.is_damage() => None,
            Err(unusable) => return Err(ConversionError::io(&path)(unusable.into())),
        };
    let document = document
        .filter(|document| document.format == FORMAT && document.check == check(&document.stage));
    Ok(document.map(|document| document.stage))
}

/// Records the import's stage. The files that it refers to must already be durable.
pub(crate) async fn store(
    env: &Env,
    dir: &Path,
    stage: ImportStage,
) -> Result<(), ConversionError> {
    let path = dir.join(MANIFEST);
    let document = Document { format: FORMAT, check: check(&stage), stage };
    let mut text = serde_json::to_vec_pretty(&document)
        .map_err(|error| ConversionError::Io { path: path.clone(), source: error.into() })?;
    text.push(b'\n');
    small_file::replace(env, &path, &text).await.map_err(ConversionError::io(&path))
}

/// Returns the path of the copy of the source file `name`.
pub(crate) fn copy_of(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{PREFIX}{name}"))
}

/// Returns the path at which the new state is built.
pub(crate) fn new_state(dir: &Path) -> PathBuf {
    dir.join(STATE)
}

/// Returns whether an import creates a file with this name after [`PREFIX`]. The operator may keep
/// a backup with a similar name in the same directory.
fn is_made_here(name: &str) -> bool {
    let is_sqlites = |rest: &str| ["", "-wal", "-shm", "-journal"].contains(&rest);
    [ETCD_FILE, SQLITE_INDEX, "snapshot", "unpacked.db"].contains(&name)
        || name.starts_with(&STATE[PREFIX.len()..])
        || name.strip_prefix("sqlite.db").is_some_and(is_sqlites)
        || first_log_index(name).is_some()
}

/// Deletes the import's files whose names match `which`.
pub(crate) fn remove(
    env: &Env,
    dir: &Path,
    which: &dyn Fn(&str) -> bool,
) -> Result<(), ConversionError> {
    for path in env.disk.list(dir).map_err(ConversionError::io(dir))? {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        if name.strip_prefix(PREFIX).is_some_and(|name| is_made_here(name) && which(name)) {
            env.disk.remove(&path).map_err(ConversionError::io(&path))?;
        }
    }
    Ok(())
}

/// Deletes a partial new state left by a power cut.
pub(crate) fn remove_new_state(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    remove(env, dir, &|name| name.starts_with(&STATE[PREFIX.len()..]))
}

/// Deletes all of an import's files. The manifest goes first, so that it never refers to missing
/// files.
pub(crate) fn clear(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    let manifest = dir.join(MANIFEST);
    small_file::remove(&*env.disk, &manifest).map_err(ConversionError::io(&manifest))?;
    env.disk.sync_dir(dir).map_err(ConversionError::io(dir))?;
    remove(env, dir, &|_| true)
}

/// Fails if the directory contains a node's state or log. Call it when there is no `node.json`.
pub(crate) fn refuse_foreign(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    for name in [layout::STATE, layout::LOG] {
        let path = dir.join(name);
        if env.disk.exists(&path).map_err(ConversionError::io(&path))? {
            return Err(ConversionError::Occupied { path });
        }
    }
    Ok(())
}

/// Deletes a partial restore that a power cut left next to a node's data.
fn tidy(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    // Without a node, the files belong to an import that will resume. A damaged identity is
    // reported elsewhere.
    if !matches!(Identity::load(env, dir), Ok(Some(_))) {
        return Ok(());
    }
    // An unfinished manifest may contain the CA's key.
    let manifest = dir.join(MANIFEST);
    small_file::remove_unfinished(&*env.disk, &manifest).map_err(ConversionError::io(&manifest))?;
    remove(env, dir, &|_| true)
}

/// Returns whether the directory has an identity file, even a damaged one.
pub(crate) fn has_identity(env: &Env, dir: &Path) -> Result<bool, ConversionError> {
    if matches!(Identity::read(env, dir), Content::Unusable(file) if file.is_damage()) {
        return Ok(true);
    }
    Ok(Identity::load(env, dir)?.is_some())
}

/// Installs a verified state as a node, or completes an interrupted installation. Returns the
/// installed import, if this call installed one.
pub async fn install(env: &Env, dir: &Path) -> Result<Option<ConvertedState>, ConversionError> {
    let stage = load(env, dir)?;
    let converted = match stage {
        None => return tidy(env, dir).map(|()| None),
        // The node exists already: drop the import's record, report nothing.
        Some(_) if has_identity(env, dir)? => return clear(env, dir).map(|()| None),
        Some(ImportStage::Converted(converted)) => converted,
        Some(ImportStage::Nothing | ImportStage::Refused(_) | ImportStage::Copied(..)) => {
            return Ok(None);
        }
    };

    let from = dir.join(STATE);
    let to = dir.join(layout::STATE);
    // The file is absent if an earlier attempt already renamed it.
    if env.disk.exists(&from).map_err(ConversionError::io(&from))? {
        env.disk.rename(&from, &to).map_err(ConversionError::io(&to))?;
        env.disk.sync_dir(dir).map_err(ConversionError::io(dir))?;
    }

    let identity = converted.identity();
    start_log(env, dir, identity, converted.applied()).await?;
    if let Some(credentials) = &converted.credentials {
        credentials.keep(env, dir, identity.cluster).await?;
    }

    // The identity comes last, because it marks the installation as complete.
    identity.store(env, dir).await?;
    clear(env, dir)?;
    Ok(Some(*converted))
}

/// Creates an empty log that begins after `applied`, with this node's vote in the next term.
async fn start_log(
    env: &Env,
    dir: &Path,
    identity: Identity,
    applied: LogId,
) -> Result<(), ConversionError> {
    let term = Term::new(applied.term.get() + 1);
    let vote = Some(Vote { term, node: identity.node, committed: false });
    let beginning = Beginning { after: Some(applied), vote, entries: Vec::new() };

    let owner = wal::LogIdentity { cluster: identity.cluster, node: identity.node };
    let options = wal::WalOptions::default();
    wal::start_over(env, &dir.join(layout::LOG), owner, &options, &beginning, Old::Remove).await?;
    Ok(())
}

/// Discards an import, because the directory is becoming a node in some other way. The source
/// datastore stays where it is, under the name that the import gave it.
pub fn abandon(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    if let Some(ImportStage::Converted(_)) = load(env, dir)? {
        // An installation may have been interrupted.
        let log = dir.join(layout::LOG);
        let mut files = vec![dir.join(layout::STATE)];
        if env.disk.exists(&log).map_err(ConversionError::io(&log))? {
            files.extend(env.disk.list(&log).map_err(ConversionError::io(&log))?);
        }
        for path in files {
            if env.disk.exists(&path).map_err(ConversionError::io(&path))? {
                env.disk.remove(&path).map_err(ConversionError::io(&path))?;
            }
        }
    }
    clear(env, dir)
}
