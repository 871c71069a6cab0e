//! The part of an import that owns the data directory: it copies the old datastore, converts the
//! copy, and verifies the result.
//!
//! It runs as the daemon's user, as a child of the root process ([`super::protocol`]). It always
//! resumes from what the last attempt left: a verified state built from the same files is kept, and
//! so is a complete copy.

use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bootstrap_guard::give_back;
use super::error::ImportError;
use super::etcd::{self, EtcdSource};
use super::etcd_log::{self, LogFile};
use super::find::with_suffix;
use super::kine::KineSource;
use super::protocol::{ReplyHeader, RootSide};
use super::sqlite_log;
use crate::conversion::convert::{self, ConversionSummary, TargetNode};
use crate::conversion::description::first_log_index;
use crate::conversion::description::{
    DatastoreKind, ETCD_FILE, ImportRefusal, SQLITE_INDEX, SQLITE_LOG, SourceDescription,
    SourceFileInfo,
};
use crate::conversion::source::{ConversionSource, SourceReadError};
use crate::conversion::stage::{self, ConvertedState, ImportStage};
use crate::conversion::{ConversionError, ConversionProgress};
use crate::etcd_file::database::EtcdDatabase;
use crate::etcd_file::snapshot;
use k3s_server_base::env::pieces::{PIECE_BYTES, PieceWriter};
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::token::Password;
use k3s_server_store::mvcc::DrainOn;

/// The path of an etcd's database file, for messages.
const DATABASE: &str = "member/snap/db";
/// The path of an etcd's log directory, for messages.
const LOG: &str = "member/wal";

/// The most that is copied of an etcd's log: the current file and the previous one.
const ETCD_LOG_BYTES: u64 = 128 << 20;

/// The space that a node needs in addition to its state, for the log and the ballast.
const EXTRA_SPACE: u64 = 96 << 20;

/// The result of the unprivileged part of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportOutcome {
    /// The data directory already contains a node.
    Member,
    /// There is nothing to import.
    Nothing,
    /// The import was refused, and the reason was recorded for the next start.
    Refused(ImportRefusal),
    /// The state is verified and ready to be installed.
    Ready(ConversionSummary),
    /// The result of a dry run, of which nothing was kept.
    Seen(ConversionSummary),
}

/// The child process's final message.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ChildResult {
    /// The result of [`Importer::take`].
    Done(ImportOutcome),
    /// The error that ended the import.
    Failed(ImportRefusal),
}

/// The unprivileged side of an import into one data directory.
#[allow(missing_debug_implementations, reason = "holds a closure")]
pub(super) struct Importer<'a> {
    pub(super) env: &'a Env,
    /// The data directory (`db-dir`).
    pub(super) dir: &'a Path,
    /// The place where the new state's writes to the card run: a thread or a task.
    pub(super) drain: DrainOn,
    /// The server's storage quota in bytes, if it has one.
    pub(super) quota: Option<u64>,
    /// The passwords that may decrypt a backup.
    pub(super) passwords: &'a [Password],
    /// A callback for progress reports.
    pub(super) progress: &'a mut dyn FnMut(ConversionProgress),
}

impl Importer<'_> {
    /// Copies, converts and compares the datastore that root offers.
    pub(super) async fn take(
        &mut self,
        root_side: &mut RootSide<'_>,
    ) -> Result<ImportOutcome, ImportError> {
        let env = self.env;
        let dir = self.dir;
        let _lock = env.disk.lock(&dir.join("lock")).map_err(|error| {
            if error.kind() == ErrorKind::WouldBlock {
                return ImportError::Running { path: dir.to_owned() };
            }
            ConversionError::io(dir)(error).into()
        })?;
        if Identity::load(env, dir)?.is_some() {
            return Ok(ImportOutcome::Member);
        }
        let before = stage::load(env, dir)?;
        let word = root_side.word().map_err(ImportError::Pipe)?;
        match (word, before) {
            (ReplyHeader::Import(offer), Some(ImportStage::Converted(converted)))
                if converted.offer.chosen && !offer.chosen =>
            {
                Ok(ImportOutcome::Ready(converted.summary))
            }
            (ReplyHeader::Import(offer) | ReplyHeader::Named(offer), before) => {
                self.import(root_side, offer, before).await
            }
            (ReplyHeader::DryRun(offer), before) => self.dry_run(root_side, &offer, before).await,
            // A datastore that the operator named stays imported, whatever is in K3s' directory.
            (word, Some(ImportStage::Converted(converted)))
                if converted.offer.chosen || word == ReplyHeader::EtcdMoved =>
            {
                Ok(ImportOutcome::Ready(converted.summary))
            }
            (ReplyHeader::EtcdMoved, before) => {
                self.record_stage(before, ImportStage::Refused(lost())).await
            }
            (ReplyHeader::Nothing, before) => self.record_stage(before, ImportStage::Nothing).await,
            (ReplyHeader::Refused(refusal), before) => {
                self.record_stage(before, ImportStage::Refused(refusal)).await
            }
        }
    }

    /// Records `stage` for the next start. The card is written only if the stage changed, because a
    /// failing start may be retried every few seconds.
    async fn record_stage(
        &self,
        before: Option<ImportStage>,
        stage: ImportStage,
    ) -> Result<ImportOutcome, ImportError> {
        let taken = match &stage {
            ImportStage::Refused(refusal) => ImportOutcome::Refused(refusal.clone()),
            ImportStage::Nothing | ImportStage::Copied(..) | ImportStage::Converted(_) => {
                ImportOutcome::Nothing
            }
        };
        let stage = match (&before, stage) {
            // Keep a complete copy after a transient error.
            (Some(ImportStage::Copied(offer, _)), ImportStage::Refused(refusal))
                if refusal.again =>
            {
                ImportStage::Copied(offer.clone(), Some(refusal))
            }
            (_, stage) => stage,
        };
        if before.as_ref() != Some(&stage) {
            if !matches!(stage, ImportStage::Copied(..)) {
                stage::clear(self.env, self.dir)?;
            }
            stage::store(self.env, self.dir, stage).await?;
        }
        Ok(taken)
    }

    async fn import(
        &mut self,
        root_side: &mut RootSide<'_>,
        offer: SourceDescription,
        before: Option<ImportStage>,
    ) -> Result<ImportOutcome, ImportError> {
        let env = self.env;
        let dir = self.dir;
        match before {
            Some(ImportStage::Converted(converted))
                if converted.offer == offer
                    && convert::fits(converted.summary.bytes, self.quota) =>
            {
                return Ok(ImportOutcome::Ready(converted.summary));
            }
            Some(ImportStage::Copied(copied, _)) if copied == offer => {}
            _ => {
                stage::clear(env, dir)?;
                stage::refuse_foreign(env, dir)?;
                self.copy(root_side, &offer).await?;
                stage::store(env, dir, ImportStage::Copied(offer.clone(), None)).await?;
            }
        }
        let identity = Identity::random(env);
        let (applied, summary) = self.convert(&offer, identity).await?;
        let converted = ConvertedState::new(offer, identity, applied, summary.clone());
        stage::store(env, dir, ImportStage::Converted(Box::new(converted))).await?;
        // From here on only the new state is needed.
        stage::remove(env, dir, &|name| !name.starts_with("state.redb"))?;
        Ok(ImportOutcome::Ready(summary))
    }

    /// Performs a dry run. It also deletes the leftovers of an unfinished import, whose files have
    /// the same names.
    async fn dry_run(
        &mut self,
        root_side: &mut RootSide<'_>,
        offer: &SourceDescription,
        before: Option<ImportStage>,
    ) -> Result<ImportOutcome, ImportError> {
        match before {
            Some(ImportStage::Converted(converted)) if converted.offer == *offer => {
                return Ok(ImportOutcome::Seen(converted.summary));
            }
            Some(ImportStage::Converted(converted)) => {
                return Ok(ImportOutcome::Refused(ImportRefusal {
                    why: format!(
                        "{} has already been imported, and is waiting for the first start of \
                         k3s-server",
                        converted.offer.origin.display()
                    ),
                    fix: "start k3s-server, or import another datastore to replace it".to_owned(),
                    again: false,
                }));
            }
            _ => {}
        }
        stage::clear(self.env, self.dir)?;
        self.copy(root_side, offer).await?;
        let seen = self.convert(offer, Identity::random(self.env)).await;
        stage::clear(self.env, self.dir)?;
        Ok(ImportOutcome::Seen(seen?.1))
    }

    async fn copy(
        &mut self,
        root_side: &mut RootSide<'_>,
        offer: &SourceDescription,
    ) -> Result<(), ImportError> {
        let needed = required_space(offer);
        let free = self.env.disk.free_bytes(self.dir).map_err(ConversionError::io(self.dir))?;
        if free < needed {
            return Err(ConversionError::InsufficientSpace {
                path: self.dir.to_owned(),
                needed,
                free,
            }
            .into());
        }
        if offer.kind == DatastoreKind::Etcd {
            return self.copy_etcd(root_side, offer).await;
        }
        for (number, file) in offer.files.iter().enumerate() {
            self.copy_file(root_side, number, file).await?;
        }
        Ok(())
    }

    /// Copies the database file, and only those log files that it does not include yet. There may
    /// be five log files of 64 MB.
    async fn copy_etcd(
        &mut self,
        root_side: &mut RootSide<'_>,
        offer: &SourceDescription,
    ) -> Result<(), ImportError> {
        let named = |name: &str| offer.files.iter().position(|file| file.name == name);
        let Some(number) = named(ETCD_FILE) else { return Err(ImportError::NoDatabase) };
        self.copy_file(root_side, number, &offer.files[number]).await?;
        for name in self.log_files(offer)? {
            if let Some(number) = named(&name) {
                self.copy_file(root_side, number, &offer.files[number]).await?;
            }
        }
        Ok(())
    }

    /// Opens a copied file.
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, ImportError> {
        let path = stage::copy_of(self.dir, name);
        Ok(self.env.disk.open(&path, Open::Read).map_err(ConversionError::io(&path))?)
    }

    /// Opens the copy of an etcd's database file.
    fn database(&self, offer: &SourceDescription) -> Result<EtcdDatabase, ImportError> {
        let opened = EtcdDatabase::open(&offer.origin.join(DATABASE), self.open(ETCD_FILE)?);
        Ok(opened.map_err(SourceReadError::from)?)
    }

    fn log_files(&self, offer: &SourceDescription) -> Result<Vec<String>, ImportError> {
        let applied = etcd::applied(&self.database(offer)?);
        let mut names: Vec<String> = offer.files.iter().map(|file| file.name.clone()).collect();
        names.retain(|name| first_log_index(name).is_some());
        names.sort();
        Ok(etcd_log::needed(&names, applied).to_vec())
    }

    async fn copy_file(
        &mut self,
        root_side: &mut RootSide<'_>,
        number: usize,
        offered: &SourceFileInfo,
    ) -> Result<(), ImportError> {
        let path = stage::copy_of(self.dir, &offered.name);
        let mut file =
            PieceWriter::create(&*self.env.disk, &path).map_err(ConversionError::io(&path))?;
        let mut from = root_side.request_file(number, offered.bytes).map_err(ImportError::Pipe)?;
        let mut piece = vec![0; PIECE_BYTES];
        while file.length() < offered.bytes {
            let left = usize::try_from(offered.bytes - file.length()).unwrap_or(usize::MAX);
            let piece = &mut piece[..left.min(PIECE_BYTES)];
            from.read_exact(piece).map_err(ImportError::Pipe)?;
            // etcd preallocates its log with zeros.
            let appended = if piece.iter().any(|byte| *byte != 0) {
                file.append(piece).await
            } else {
                file.append_hole(piece.len() as u64)
            };
            appended.map_err(ConversionError::io(&path))?;
            (self.progress)(ConversionProgress::Copying {
                done: file.length(),
                all: offered.bytes,
            });
        }
        file.finish().await.map_err(ConversionError::io(&path))?;
        Ok(self.env.disk.sync_dir(self.dir).map_err(ConversionError::io(self.dir))?)
    }

    async fn convert(
        &mut self,
        offer: &SourceDescription,
        identity: Identity,
    ) -> Result<(k3s_server_base::types::LogId, ConversionSummary), ImportError> {
        let env = self.env;
        let dir = self.dir;
        // Opening the source can take long, because a snapshot is unpacked and verified first.
        (self.progress)(ConversionProgress::Converting(0));
        stage::remove_new_state(env, dir)?;
        let mut source = self.open_source(offer)?;
        let to = stage::new_state(dir);
        let name = &offer.name;
        let target = TargetNode { identity, name, succession: None };
        let (applied, mut summary) =
            convert::convert(env, &to, self.drain, &mut *source, &target, self.progress).await?;
        if let Some(quota) = self.quota
            && !convert::fits(summary.bytes, self.quota)
        {
            (self.progress)(ConversionProgress::Shrinking);
            summary = convert::shrink(env, &to, self.drain, quota, summary).await?;
        }
        env.disk.sync_dir(dir).map_err(ConversionError::io(dir))?;
        Ok((applied, summary))
    }

    /// Opens the copied datastore for reading.
    fn open_source(
        &self,
        offer: &SourceDescription,
    ) -> Result<Box<dyn ConversionSource>, ImportError> {
        Ok(match offer.kind {
            DatastoreKind::Sqlite => Box::new(self.open_sqlite(offer)?),
            DatastoreKind::Etcd => Box::new(self.open_etcd(offer)?),
            DatastoreKind::Snapshot => {
                let main = offer.files.first().ok_or(ImportError::NoDatabase)?;
                let unpacked = stage::copy_of(self.dir, "unpacked.db");
                let file = self.open(&main.name)?;
                let opened =
                    snapshot::open(self.env, &offer.origin, file, self.passwords, &unpacked);
                Box::new(opened.map_err(SourceReadError::from)?)
            }
        })
    }

    fn open_sqlite(&self, offer: &SourceDescription) -> Result<KineSource, ImportError> {
        let main = offer.files.first().ok_or(ImportError::NoDatabase)?;
        let names: Vec<&str> = offer.files.iter().map(|file| &*file.name).collect();
        let log = if names.contains(&SQLITE_LOG) { Some(self.open(SQLITE_LOG)?) } else { None };
        let index =
            if names.contains(&SQLITE_INDEX) { Some(self.open(SQLITE_INDEX)?) } else { None };

        let log_path = with_suffix(&offer.origin, "-wal");
        let loss_warning = sqlite_log::check(&log_path, log.as_deref(), index.as_deref())?;
        Ok(KineSource::open(&stage::copy_of(self.dir, &main.name), &offer.origin, loss_warning)?)
    }

    fn open_etcd(&self, offer: &SourceDescription) -> Result<EtcdSource, ImportError> {
        let mut log = Vec::new();
        for name in self.log_files(offer)? {
            let file = self.open(&name)?;
            log.push(LogFile { path: offer.origin.join(LOG).join(name), file });
        }
        if log.is_empty() {
            let found = "no log files".to_owned();
            return Err(SourceReadError::Log { path: offer.origin.join(LOG), found }.into());
        }

        Ok(EtcdSource::new(self.database(offer)?, log)?)
    }
}

/// Returns the error for when K3s' etcd was moved away but the imported data is missing.
fn lost() -> ImportRefusal {
    ImportRefusal {
        why: "an earlier import moved K3s' etcd away, but the imported data is missing".to_owned(),
        fix: give_back(),
        again: false,
    }
}

/// Returns the most space that an import needs: the copy, and a state of the same size. Most of an
/// etcd's log is already applied or empty.
fn required_space(offer: &SourceDescription) -> u64 {
    let first = offer.files.first().map_or(0, |file| file.bytes);
    let rest = offer.bytes() - first;
    let rest = if offer.kind == DatastoreKind::Etcd { rest.min(ETCD_LOG_BYTES) } else { rest };
    (first + rest).saturating_mul(2).saturating_add(EXTRA_SPACE)
}
