//! Creates this server's backups, and reports the results to the journal and the status.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use k3s_server_base::announce;
use k3s_server_base::env::{Env, threads};
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_base::metrics::backups;
use k3s_server_base::panics;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::secret;
use k3s_server_raft::Node;
use k3s_server_settings::config::{self, Config, S3, S3Texts, is_file_name};

use super::archive::Packing;
use super::catalog::{BackupCatalog, ListedFile};
use super::directory::BackupDirectory;
use super::places::{self, LargerRetention, PlaceRetention, ServerBackups};
use super::s3::BucketError;
use super::source::{BackupProducer, LabelledStream};
use super::{name, own_files, write};
use crate::etcd_file::label::BackupStamp;

/// The time that a server may take to catch up before it creates a backup in place of the leader.
const CATCH_UP: Duration = Duration::from_secs(10);

/// A shared handle that creates, lists and deletes this server's backups.
#[derive(Clone)]
pub struct BackupService(Arc<Inner>);

struct Inner {
    env: Env,
    source: BackupProducer,
    /// This server's name.
    server: String,
    catalog: Arc<BackupCatalog>,
    directory: BackupDirectory,
    options: config::BackupSettings,
    /// Whether this server is a trial, whose bucket is that of the real cluster.
    is_trial: bool,
    /// The connection settings for calling the other servers.
    connection: ClientTarget,
    /// A lock that allows only one backup at a time.
    busy: Arc<tokio::sync::Mutex<()>>,
    errors: Mutex<BTreeMap<BackupStage, String>>,
    db_dir: PathBuf,
    larger_retention: tokio::sync::Mutex<Option<LargerRetention>>,
}

/// A stage of the backup process whose failure is tracked separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackupStage {
    Make,
    /// Copying another server's backup to `etcd-snapshot-dir`.
    Copy,
    Upload,
}

/// The way in which a backup's file name is chosen.
#[derive(Clone, Debug)]
pub(super) enum FileNaming {
    /// The series name, followed by the server and the time.
    Series(String),
    /// Exactly this name.
    File(String),
}

/// The parameters of a backup to create.
#[derive(Clone, Debug)]
pub(super) struct BackupJob {
    pub(super) directory: BackupDirectory,
    pub(super) named: FileNaming,
    pub(super) compress: bool,
    /// Whether another server may still create the backup, so that a local failure is only a
    /// warning.
    pub(super) has_fallback: bool,
}

/// A backup that exists only to be uploaded. Dropping it deletes the file.
pub(super) struct StagedBackup {
    pub(super) directory: BackupDirectory,
    pub(super) file: BackupFile,
}

impl Drop for StagedBackup {
    fn drop(&mut self) {
        // The next start deletes a file that remains.
        drop(self.directory.env().disk.remove(&self.directory.path().join(&self.file.name)));
    }
}

impl BackupService {
    pub fn new(config: &Config, env: &Env, source: BackupProducer, is_trial: bool) -> Self {
        let catalog = Arc::new(BackupCatalog::new(source.node().status().cluster));
        Self(Arc::new(Inner {
            env: env.clone(),
            server: config.node_name.clone(),
            directory: BackupDirectory::of(config, env, Arc::clone(&catalog), source.stopping()),
            source,
            catalog,
            options: config.backups.clone(),
            is_trial,
            connection: ClientTarget::of(config),
            busy: Arc::default(),
            errors: Mutex::default(),
            db_dir: config.db_dir.clone(),
            larger_retention: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns the node whose store is backed up.
    pub fn node(&self) -> &Node {
        self.0.source.node()
    }

    /// Returns the producer that serializes the store as an etcd database file.
    pub fn source(&self) -> &BackupProducer {
        &self.0.source
    }

    /// Returns this server's name.
    pub(super) fn server(&self) -> &str {
        &self.0.server
    }

    pub(super) fn is_trial(&self) -> bool {
        self.0.is_trial
    }

    pub(super) fn options(&self) -> &config::BackupSettings {
        &self.0.options
    }

    pub(super) fn catalog(&self) -> &Arc<BackupCatalog> {
        &self.0.catalog
    }

    /// Returns the configured backup directory.
    pub(super) fn directory(&self) -> &BackupDirectory {
        &self.0.directory
    }

    pub(super) fn connection(&self) -> &ClientTarget {
        &self.0.connection
    }

    /// Returns the settings for S3, with those of a command taking precedence; `None` if S3 is off.
    pub(super) fn s3(&self, requested: &S3Texts) -> Result<Option<S3>, BucketError> {
        let mut texts = self.options().s3.under(requested);
        if !texts.is_on() {
            return Ok(None);
        }
        if let Some(name) = texts.secret() {
            let view = self.node().store().read().map_err(io::Error::other)?;
            let found = secret::s3(&view, name).map_err(|error| {
                BucketError::Unusable(format!("etcd-s3-config-secret: {error}"))
            })?;
            texts = texts.under(&S3Texts::new(found));
        }
        Ok(Some(texts.read()?))
    }

    /// Returns this server's places with the retention that its configuration gives them.
    pub(super) fn retention(&self) -> PlaceRetention {
        let s3 = self.s3(&S3Texts::default()).ok().flatten();
        let bucket = s3.map(|s3| (places::bucket(&s3), s3.retention as u64));
        let directory = (self.directory().place().to_owned(), self.options().retention as u64);
        bucket.into_iter().chain([directory]).collect()
    }

    /// Remembers the retention that servers have just reported, and returns that of all members.
    pub(super) async fn larger_retention(&self, reports: &[ServerBackups]) -> LargerRetention {
        let Inner { env, db_dir, .. } = &*self.0;
        let status = self.node().status();
        let others: Vec<_> =
            status.members.iter().map(|it| it.id).filter(|id| *id != status.node).collect();
        let own = self.retention();

        let mut loaded = self.0.larger_retention.lock().await;
        let known = loaded.get_or_insert_with(|| LargerRetention::load(env, db_dir, &own, &others));
        known.update(&own, reports, &others);
        if let Err(error) = known.store(env, db_dir).await {
            tracing::warn!("cannot record the other servers' retention of backups: {error}");
        }
        known.clone()
    }

    /// Returns the size of the largest copy that this server would accept now. Without a schedule
    /// it accepts none.
    pub(super) fn space_for_a_copy(&self) -> u64 {
        let options = self.options();
        if options.schedule.is_some() {
            self.directory().available_bytes().min(options.copies_quota_bytes)
        } else {
            0
        }
    }

    /// Returns a job with the configured directory and compression.
    pub(super) fn job(&self, named: FileNaming) -> BackupJob {
        let directory = self.directory().clone();
        let compress = self.options().compress;
        BackupJob { directory, named, compress, has_fallback: false }
    }

    /// Creates a backup for a D-Bus caller, with exactly this file name, or with a generated one if
    /// `name` is empty.
    pub async fn save_as(&self, name: &str) -> Result<PathBuf, String> {
        let named = match name {
            "" => FileNaming::Series(name::ON_DEMAND.to_owned()),
            name => FileNaming::File(name.to_owned()),
        };
        let file = self.make(self.job(named)).await.map_err(|error| error.to_string())?;
        Ok(self.directory().path().join(file.name))
    }

    /// Creates a backup on this server. It runs to completion even if the caller goes away, unless
    /// the server stops.
    pub(super) async fn make(&self, job: BackupJob) -> io::Result<BackupFile> {
        self.run_job(job, |service, job, made| match made {
            Ok(file) => service.written(&job.directory, file),
            Err(error) if job.has_fallback => {
                tracing::warn!("this server cannot create the backup: {error}");
            }
            Err(error) => service.failed(&job.directory, error),
        })
        .await
    }

    /// Creates a backup only to upload it, so that the bucket does not depend on the directory.
    pub(super) async fn stage(&self, job: BackupJob) -> io::Result<StagedBackup> {
        let directory = self.directory().staging();
        let job = BackupJob { directory: directory.clone(), ..job };
        Ok(StagedBackup { file: self.run_job(job, |_, _, _| ()).await?, directory })
    }

    /// Waits until this server has every acknowledged write. A follower that has fallen behind
    /// would save an old state under a new name.
    pub(super) async fn catch_up(&self) -> io::Result<()> {
        let deadline = self.0.env.clock.now() + CATCH_UP;
        self.node().read_barrier(deadline).await.map(drop).map_err(io::Error::other)
    }

    async fn run_job(
        &self,
        job: BackupJob,
        report: fn(&Self, &BackupJob, &io::Result<BackupFile>),
    ) -> io::Result<BackupFile> {
        let (FileNaming::Series(wanted) | FileNaming::File(wanted)) = &job.named;
        if !is_file_name(wanted) || !name::is_plain(wanted) {
            let text = format!(
                "{wanted:?} is not a valid backup name: expected letters, digits, `.`, `-` and \
                 `_`, not starting with `.` or `-`"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let busy = Arc::clone(&self.0.busy).try_lock_owned().map_err(|_| {
            let text = "another backup is in progress; try again when it has finished";
            io::Error::new(io::ErrorKind::ResourceBusy, text)
        })?;
        let service = self.clone();
        let handle = tokio::runtime::Handle::current();
        let work = threads::for_feature(move || {
            let _busy = busy;
            let writing = service.source().unless_stopping(service.write(&job));
            let made = handle
                .block_on(panics::contain(writing))
                .unwrap_or_else(|| Err(io::Error::other(panics::DESCRIPTION)));
            report(&service, &job, &made);
            made
        });
        work.await?
    }

    /// Returns the file name for a job, and the time in that name. The time is advanced until the
    /// name is unused.
    fn free_name(&self, job: &BackupJob) -> io::Result<(String, SystemTime)> {
        let mut made = self.0.env.clock.wall();
        let series = match &job.named {
            FileNaming::File(name) if job.compress => {
                return Ok((format!("{name}{}", name::ZIP), made));
            }
            FileNaming::File(name) => return Ok((name.clone(), made)),
            FileNaming::Series(series) => series,
        };
        loop {
            let name = name::of(series, self.server(), made, job.compress);
            if !job.directory.env().disk.exists(&job.directory.path().join(&name))? {
                return Ok((name, made));
            }
            made += Duration::from_secs(1);
        }
    }

    async fn write(&self, job: &BackupJob) -> io::Result<BackupFile> {
        let directory = &job.directory;
        let catalog = self.catalog();
        directory.prepare().map_err(|error| directory.error("", &error))?;

        // List the existing backups, so that the new serial number exceeds theirs.
        directory.list()?;
        let (name, made) = self.free_name(job).map_err(|error| directory.error("", &error))?;
        let serial = catalog.next_serial(made);
        let stamp =
            BackupStamp { cluster: catalog.cluster(), serial, server: self.server().to_owned() };

        let LabelledStream { stream, password } = self.source().labelled_stream(&stamp)?;
        let packing = Packing {
            name: &name,
            stamp: &stamp,
            password: &password,
            is_compressed: job.compress,
        };
        let path = directory.path().join(&name);
        let target = write::BackupDestination {
            env: &directory.env(),
            path: &path,
            is_private: directory.is_private(),
        };
        let written = write::write(self.node(), stream, target, &packing);
        let bytes = written.await.map_err(|error| directory.error(&name, &error))?;
        catalog.record_serial(serial);

        let file = directory.location().file(&ListedFile { name, bytes, changed: made });
        let series = name::series(&file.name, &[self.server()]).unwrap_or_default().to_owned();
        Ok(BackupFile { ours: Some(true), serial, series, ..file })
    }

    fn written(&self, directory: &BackupDirectory, file: &BackupFile) {
        let path = directory.path().join(&file.name);
        let bytes = file.bytes;
        announce!(
            EventId::BackupWritten,
            { fields::PATH } = %path.display(),
            { fields::BYTES } = bytes,
            "wrote a backup of {bytes} bytes to {}",
            path.display()
        );
        backups::note(|seen| seen.made += 1);
        if directory.path() == self.directory().path() {
            self.record_failure(BackupStage::Copy, None);
            own_files::record_written(file);
        }
        self.record_failure(BackupStage::Make, None);
    }

    /// Logs and records that no server could create the backup.
    pub(super) fn failed(&self, directory: &BackupDirectory, error: &io::Error) {
        announce!(
            EventId::BackupFailed,
            { fields::PATH } = %directory.path().display(),
            { fields::REASON } = %error,
            "the backup failed: {error}"
        );
        self.record_failure(BackupStage::Make, Some(error.to_string()));
    }

    /// Returns whether the last attempt at `step` has failed.
    pub(super) fn has_failed(&self, step: BackupStage) -> bool {
        self.0.errors.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&step)
    }

    /// Records a failure of `step` for the status and metrics, or clears it if `text` is `None`.
    pub(super) fn record_failure(&self, step: BackupStage, text: Option<String>) {
        let mut errors = self.0.errors.lock().unwrap_or_else(PoisonError::into_inner);
        let failed = u64::from(text.is_some());
        let had_some = !errors.is_empty();
        match text {
            Some(text) => errors.insert(step, text),
            None => errors.remove(&step),
        };
        if had_some && errors.is_empty() {
            trouble::end(EventId::BackupFailed);
        }
        let all = errors.values().cloned().reduce(|all, next| format!("{all}; {next}"));
        backups::note(|seen| (seen.failed, seen.trouble) = (seen.failed + failed, all));
    }
}
