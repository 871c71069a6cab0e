//! Keeps a recent scheduled backup in this server's bucket.
//!
//! A server uploads its own backups at once. It also checks the bucket itself, because the server
//! that made a backup may lack the keys or name another bucket, and a backup directory may be
//! unusable. If the bucket stays behind, the servers take over in the order of their ids, with a
//! copy or with a backup that they make only for the upload.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_settings::config::{CronSchedule, S3Texts};

use super::bucket::in_folder;
use super::directory::BackupDirectory;
use super::peers;
use super::retention::{self, Deletable, TargetAge};
use super::s3::BucketError;
use super::schedule::{CHECK_INTERVAL, compare_every, is_within};
use super::service::{BackupService, BackupStage, FileNaming, StagedBackup};

/// Uploads scheduled backups until the future is dropped.
pub async fn run(service: BackupService) {
    let env = service.node().env().clone();
    for leftover in env.disk.list(service.directory().staging().path()).unwrap_or_default() {
        drop(env.disk.remove(&leftover));
    }

    let options = service.options();
    let schedule = if options.s3.is_on() { options.schedule.clone() } else { None };
    let Some(schedule) = schedule else {
        return task_health::idle(std::future::pending()).await;
    };
    let settle = Timings::of_process().backup_settle;
    let mut uploader = Uploader {
        service: service.clone(),
        clock: Arc::clone(&env.clock),
        schedule,
        settled: env.clock.now() + settle,
        age: TargetAge::default(),
        uploaded: None,
        staged: None,
        logged: None,
    };

    let mut checked_at = None;
    let mut attempts_before = None;
    loop {
        task_health::rest(&*env.clock, CHECK_INTERVAL.min(settle)).await;
        task_health::allow(super::ITERATION_MAX);

        // An attempt to make a backup causes a check at once, whether it has succeeded or failed.
        let attempts = Some((backups::seen().made, service.has_failed(BackupStage::Make)));
        let is_check_recent = is_within(checked_at, compare_every(&service), env.clock.now());
        if is_check_recent && attempts == attempts_before {
            continue;
        }
        attempts_before = attempts;

        let result = uploader.check().await;
        if result.is_err() && env.clock.now() < uploader.settled {
            // After a power cut, the router or the NAS may still be starting.
            checked_at = None;
        } else {
            checked_at = Some(env.clock.now());
            uploader.report(result);
        }
    }
}

/// The state of the uploads of one server.
struct Uploader {
    service: BackupService,
    clock: Arc<dyn Clock>,
    schedule: CronSchedule,
    /// The time from which the schedule runs.
    settled: Instant,
    age: TargetAge,
    /// The name of this server's last backup that needs no further upload.
    uploaded: Option<String>,
    /// A backup whose upload has failed. It is kept, so that a retry does not write to the card.
    staged: Option<StagedBackup>,
    /// The last error that was logged.
    logged: Option<String>,
}

impl Uploader {
    /// Lists the bucket, and uploads a backup if it needs one. A bucket that is unreachable while
    /// no backup is due is no error.
    async fn check(&mut self) -> Result<(), BucketError> {
        let directory = self.service.directory().clone();
        // The scheduler reports a directory that cannot be listed.
        let mut files = directory.list().unwrap_or_default();
        files.retain(|file| file.series == self.service.options().name);
        let own = retention::newest(files.iter().filter(|file| file.original));
        let listed = match own.filter(|file| Some(&file.name) != self.uploaded.as_ref()) {
            Some(file) => {
                self.sync(Some((directory.clone(), file.clone()))).await?;
                self.uploaded = Some(file.name.clone());
                Ok(())
            }
            None => self.sync(None).await,
        };
        if self.late_for().is_none_or(|late| late < self.takeover_delay()) {
            self.staged = None;
            return Ok(());
        }
        listed?;
        match retention::newest(files.iter()).filter(|file| self.is_current(file)) {
            Some(copy) => self.sync(Some((directory, copy.clone()))).await,
            None => self.upload_new_backup().await,
        }
    }

    fn late_for(&mut self) -> Option<Duration> {
        if self.clock.now() < self.settled || clock_is_unset(self.clock.wall()) {
            return None;
        }
        self.age.late_for(&self.schedule, self.clock.wall(), self.clock.now())
    }

    /// Returns how long this server leaves a due upload to the others.
    fn takeover_delay(&self) -> Duration {
        if self.service.has_failed(BackupStage::Make) {
            return Duration::ZERO;
        }
        let status = self.service.node().status();
        let up_to_own = status.members.iter().filter(|member| member.id <= status.node);
        up_to_own.map(|_| compare_every(&self.service)).sum()
    }

    fn is_current(&self, file: &BackupFile) -> bool {
        let wall = self.clock.wall();
        retention::overdue(&self.schedule, retention::made_before(file, wall), wall).is_none()
    }

    async fn upload_new_backup(&mut self) -> Result<(), BucketError> {
        let staged = match self.staged.take().filter(|staged| self.is_current(&staged.file)) {
            Some(staged) => staged,
            // A missing quorum has a condition of its own.
            None if self.service.catch_up().await.is_err() => return Ok(()),
            None => {
                let named = FileNaming::Series(self.service.options().name.clone());
                match self.service.stage(self.service.job(named)).await {
                    Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Ok(()),
                    staged => staged?,
                }
            }
        };
        let result = self.sync(Some((staged.directory.clone(), staged.file.clone()))).await;
        if result.is_err() {
            self.staged = Some(staged);
        }
        result
    }

    /// Records what the bucket has. Uploads the `offered` backup first, unless the bucket already
    /// has it or a newer one.
    async fn sync(
        &mut self,
        offered: Option<(BackupDirectory, BackupFile)>,
    ) -> Result<(), BucketError> {
        let node = self.service.node().clone();
        let series = self.service.options().name.clone();
        let wall = self.clock.wall();
        let no_flags = S3Texts::default();
        let reports =
            if offered.is_some() { peers::inventories(&self.service).await } else { Vec::new() };
        let larger = self.service.larger_retention(&reports).await;

        let listing = in_folder(&self.service, &no_flags, move |folder| {
            let entries = folder.entries()?;
            let mut in_bucket = folder.series(&entries, &series)?;
            let Some((directory, file)) = offered else { return Ok(in_bucket) };

            let mut uploaded = Ok(());
            if needs_upload(&file, &in_bucket, wall) {
                uploaded = folder.put(&node, &directory, file.name.clone(), &entries).map(drop);
                if uploaded.is_ok() {
                    tracing::info!(
                        { fields::CODE } = "backup-uploaded",
                        "uploaded the backup {} to S3",
                        file.name
                    );
                    in_bucket.push(file.clone());
                }
            }

            // Prune in any case: the bucket may be full, or a power cut may have followed an
            // upload.
            let count = larger.of(&folder.place, folder.retention);
            let mut surplus = Deletable::continued(&in_bucket, in_bucket.iter(), &series, count);
            surplus.retain(|it| it.file().name != file.name);
            folder.delete(&surplus).warn();
            uploaded.map(|()| in_bucket)
        });
        let in_bucket = listing.await?.unwrap_or_default();

        self.age.record(in_bucket.iter(), wall);
        let newest = retention::newest(
            in_bucket.iter().filter(|file| retention::made_before(file, wall).is_some()),
        );
        backups::note(|seen| seen.in_s3 = newest.map(|file| file.name.clone()));
        Ok(())
    }

    fn report(&mut self, result: Result<(), BucketError>) {
        let late = self.late_for();
        backups::note(|seen| seen.bucket_late = late);
        self.logged = result.err().map(|error| {
            let text = format!("the newest backup could not be uploaded to S3: {error}");
            if self.logged.as_ref() != Some(&text) {
                announce!(EventId::BackupFailed, { fields::REASON } = %error, "{text}");
            }
            text
        });
        self.service.record_failure(BackupStage::Upload, self.logged.clone());
    }
}

/// Returns whether a bucket has neither this backup nor a later one.
fn needs_upload(file: &BackupFile, in_bucket: &[BackupFile], now: SystemTime) -> bool {
    !in_bucket.iter().any(|other| {
        // After a restore on a new card, a backup made with a wrong clock may have the higher
        // serial.
        let is_later = other.serial > file.serial && retention::made_before(other, now).is_some();
        other.name == file.name || is_later
    })
}
