//! Runs the backup schedule: creates a backup when one is due, applies the retention, fetches this
//! server's copies, and warns if a backup is overdue.
//!
//! The leader creates the backup, or delegates it to another server. A scheduled time that was
//! missed is caught up later, so a cluster that is powered off every night still gets its backups.
//! A server with `etcd-snapshot-dir` fetches every scheduled backup that this directory lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::ErrorKind::{AlreadyExists, Other, UnexpectedEof};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupFile, SaveBackup};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_raft::Role;
use k3s_server_settings::config::CronSchedule;

use super::places::{LargerRetention, ServerBackups};
use super::retention::{Deletable, TargetAge};
use super::service::{BackupJob, BackupService, BackupStage, FileNaming};
use super::{copies, own_files, peers, retention};
use k3s_server_base::task_health;

/// The interval at which the schedule is checked. The wall clock may be set at any time.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The delay after which an overdue backup is logged as missing.
const MISSING_AFTER: Duration = Duration::from_hours(2);

/// The interval at which the warning about a missing backup is repeated.
const WARN_EVERY: Duration = Duration::from_hours(24);

/// The number of comparisons for which one server is responsible for copying a backup, before the
/// next one tries.
const COMPARISONS_PER_SERVER: u32 = 2;

/// Returns the interval at which the servers' backup lists are compared.
pub(super) fn compare_every(service: &BackupService) -> Duration {
    service.options().compare_every.max(CHECK_INTERVAL).min(Timings::of_process().backup_settle)
}

/// Runs the backup schedule until the future is dropped.
pub async fn run(service: BackupService) {
    let Some(schedule) = service.options().schedule.clone() else {
        return task_health::idle(std::future::pending()).await;
    };
    let clock = Arc::clone(&service.node().env().clock);
    let settle = Timings::of_process().backup_settle;
    let mut scheduler = Scheduler {
        service,
        schedule,
        settle,
        compared: None,
        failed: None,
        last_warning: None,
        newest: None,
        made: None,
        cluster_age: TargetAge::default(),
        directory_age: TargetAge::default(),
        listing_error: None,
        larger_retention: LargerRetention::default(),
        lone: BTreeMap::new(),
        warned: BTreeSet::new(),
    };
    // A backup cannot be called missing yet, because other servers may still be starting.
    scheduler.list_all().await;
    task_health::rest(&*clock, settle).await;
    loop {
        task_health::allow(super::ITERATION_MAX);
        scheduler.check().await;
        task_health::rest(&*clock, CHECK_INTERVAL.min(settle)).await;
    }
}

/// The state of the backup schedule on one server.
struct Scheduler {
    service: BackupService,
    schedule: CronSchedule,
    settle: Duration,
    /// The time at which the servers' backup lists were last compared.
    compared: Option<Instant>,
    /// The time of the last failed attempt.
    failed: Option<Instant>,
    /// The time of the last warning about a missing backup.
    last_warning: Option<Instant>,
    /// The newest known scheduled backup.
    newest: Option<BackupFile>,
    /// The local time at which this server last had a backup created. The creating server's clock
    /// may be wrong.
    made: Option<SystemTime>,
    cluster_age: TargetAge,
    directory_age: TargetAge,
    /// The reason why this server's directory could not be listed the last time.
    listing_error: Option<String>,
    larger_retention: LargerRetention,
    /// The time at which each backup was first seen without a copy.
    lone: BTreeMap<String, Instant>,
    /// The warnings logged since the last backup, so that they are not repeated.
    warned: BTreeSet<String>,
}

pub(super) fn is_within(since: Option<Instant>, pause: Duration, now: Instant) -> bool {
    since.is_some_and(|since| now.saturating_duration_since(since) < pause)
}

fn files(all: &[ServerBackups]) -> impl Iterator<Item = &BackupFile> {
    all.iter().flat_map(|one| &one.files)
}

impl Scheduler {
    async fn check(&mut self) {
        let clock = Arc::clone(&self.service.node().env().clock);
        let now = clock.now();
        let role = self.service.node().status().role;
        if clock_is_unset(clock.wall()) || role == Role::Learner {
            return;
        }
        let may_make = role == Role::Leader && !is_within(self.failed, self.settle, now);
        // Refresh the lists first, because a previous leader may already have created the backup.
        let is_due = may_make && self.overdue(clock.wall()).is_some();
        if is_due || !is_within(self.compared, compare_every(&self.service), now) {
            self.compared = Some(now);
            self.prune_and_copy(now).await;
        }
        let wall = clock.wall();
        if may_make && self.overdue(wall).is_some() {
            match self.make().await {
                Ok(()) => {
                    self.made = Some(wall);
                    self.compared = None;
                }
                Err(_logged) => self.failed = Some(clock.now()),
            }
        }

        // Without any backup, only the time since the start shows how late it is.
        let late_for = self.cluster_age.late_for(&self.schedule, wall, now);
        let waited = if self.newest.is_none() { late_for } else { None };
        self.report_overdue(self.overdue(wall).max(waited).unwrap_or_default(), now);
    }

    fn overdue(&self, wall: SystemTime) -> Option<Duration> {
        let newest = self.newest.as_ref().and_then(|file| retention::made_before(file, wall));
        let made = self.made.filter(|made| retention::is_past(*made, wall));
        retention::overdue(&self.schedule, newest.max(made), wall)
    }

    async fn make(&self) -> io::Result<()> {
        let service = &self.service;
        let name = self.service.options().name.clone();
        let has_fallback = !peers::fallbacks(service).is_empty();
        let job = BackupJob { has_fallback, ..service.job(FileNaming::Series(name.clone())) };
        match service.make(job).await {
            Err(error) if has_fallback && error.kind() != io::ErrorKind::ResourceBusy => {
                let after_serial = self.newest.as_ref().map_or(0, |file| file.serial);
                let save = SaveBackup { name, compress: None, scheduled: true, after_serial };
                let request = peers::request(Operation::Save(save));
                let passed = peers::delegate_backup(service, request, &error);
                service.source().unless_stopping(passed).await.map(drop)
            }
            made => made.map(drop),
        }
    }

    fn warn(&mut self, text: String) {
        if !self.warned.contains(&text) {
            tracing::warn!("{text}");
            self.warned.insert(text);
        }
    }

    /// Lists the backups of all servers. This server's inventory is the last one.
    async fn list_all(&mut self) -> Vec<ServerBackups> {
        let service = self.service.clone();
        // List the local directory first. In a shared directory, a backup that appears in between
        // is then seen on the other servers, rather than as one that only this server has.
        let listed = service.directory().list();
        self.listing_error = listed.as_ref().err().map(ToString::to_string);
        let series = &service.options().name;
        let is_scheduled = |file: &&BackupFile| file.series == *series;
        let wall = service.node().env().clock.wall();
        match &listed {
            Ok(own) => self.directory_age.record(own.iter().filter(is_scheduled), wall),
            Err(error) => self.warn(format!("cannot list the backups of this server: {error}")),
        }
        let own = listed.unwrap_or_default();
        let mut all = peers::inventories(&service).await;
        let server = service.node().status().node;
        let available_bytes = service.space_for_a_copy();
        all.push(ServerBackups {
            server,
            files: own,
            available_bytes,
            retention: service.retention(),
        });
        self.larger_retention = service.larger_retention(&all).await;

        let newest = retention::newest(files(&all).filter(is_scheduled));
        if newest.map(retention::order) > self.newest.as_ref().map(retention::order) {
            service.record_failure(BackupStage::Make, None);
            self.warned.clear();
        } else if self.listing_error.is_some() && self.newest.is_some() {
            // A NAS that is off between two backups has not lost the last one.
            return all;
        }
        self.cluster_age.record(newest.into_iter(), wall);
        self.newest = newest.cloned();
        all
    }

    /// Deletes local backups that exceed the retention of their place, and fetches copies.
    async fn prune_and_copy(&mut self, now: Instant) {
        let mut all = self.list_all().await;
        let options = self.service.options();
        let directory = self.service.directory();
        let series = &options.name;
        let count = self.larger_retention.of(directory.place(), options.retention);

        if let Some(local) = all.last() {
            let surplus = Deletable::continued(&local.files, local.place(&all), series, count);
            directory.delete(&surplus).warn();
        }

        // A copy of a backup beyond the retention would be deleted at once.
        let oldest_serial = retention::oldest_kept(files(&all), series, count).unwrap_or(0);
        for server in &mut all {
            server.files.retain(|file| file.series != *series || file.serial >= oldest_serial);
        }

        if !self.service.directory().is_private() {
            self.fill_directory(&all, now).await;
        }
        if self.listing_error.is_none() {
            self.update_copies(&all, now).await;
        }
    }

    /// Gives `etcd-snapshot-dir` the newest scheduled backup, and reports if it stays without one.
    /// That file is not recorded as a copy, so only the retention deletes it.
    async fn fill_directory(&mut self, all: &[ServerBackups], now: Instant) {
        let service = self.service.clone();
        let wall = service.node().env().clock.wall();
        let mut failure = self.listing_error.clone();
        if failure.is_none()
            && let Some(newest) = self.newest.clone()
            && let Some(holder) =
                all.iter().rfind(|one| one.files.iter().any(|file| file.name == newest.name))
            && holder.server != service.node().status().node
        {
            match self.fetch(holder.server, &newest).await {
                Ok(()) => self.directory_age.record([&newest].into_iter(), wall),
                // The directory is shared, or the other server has stopped.
                Err(error) if [AlreadyExists, Other, UnexpectedEof].contains(&error.kind()) => {}
                Err(error) => {
                    failure = Some(service.directory().error(&newest.name, &error).to_string())
                }
            }
        }
        let late = self.directory_age.late_for(&self.schedule, wall, now);
        backups::note(|seen| seen.directory_late = late);
        let is_news = late.is_some() && !service.has_failed(BackupStage::Make);
        service.record_failure(BackupStage::Copy, if is_news { failure } else { None });
    }

    /// Copies a backup from another server, and logs the result.
    async fn fetch(&mut self, holder: NodeId, file: &BackupFile) -> io::Result<()> {
        let BackupFile { name, server, .. } = file;
        let fetched = peers::fetch(&self.service, holder, file).await;
        if fetched.is_ok() {
            own_files::record_written(file);
        }
        match &fetched {
            Ok(()) => tracing::info!(
                { fields::CODE } = "backup-copied",
                "copied the backup {name} from {server}"
            ),
            // The servers share the directory.
            Err(error) if error.kind() == AlreadyExists => {}
            Err(error) => {
                self.warn(format!("cannot copy the backup {name} from {server}: {error}"))
            }
        }
        fetched
    }

    /// Returns the number of servers that have had their time to copy a backup without a copy.
    fn missed_chances(&self, name: &str, now: Instant) -> usize {
        let period = (compare_every(&self.service) * COMPARISONS_PER_SERVER).as_secs().max(1);
        let waited = self.lone.get(name).map_or(0, |since| (now - *since).as_secs());
        usize::try_from(waited / period).unwrap_or(usize::MAX)
    }

    /// Fetches the backups that this server has to copy, and deletes the copies beyond its quota.
    async fn update_copies(&mut self, all: &[ServerBackups], now: Instant) {
        let lone_before = std::mem::take(&mut self.lone);
        for (_, file) in copies::lone(all) {
            let since = lone_before.get(&file.name).copied().unwrap_or(now);
            self.lone.insert(file.name.clone(), since);
        }

        let service = self.service.clone();
        let local = service.node().status().node;
        let quota_bytes = service.options().copies_quota_bytes;
        let plan = copies::plan(local, all, quota_bytes, |name| self.missed_chances(name, now));

        service.directory().delete(&plan.delete).warn();
        for (holder, file) in plan.fetch {
            if self.fetch(holder, file).await.is_ok()
                && let Err(error) = service.directory().note_copy(&file.name).await
            {
                self.warn(format!("cannot record {} as a copy: {error}", file.name));
            }
        }
    }

    fn report_overdue(&mut self, overdue: Duration, now: Instant) {
        backups::note(|seen| seen.overdue = overdue);
        if overdue < MISSING_AFTER || is_within(self.last_warning, WARN_EVERY, now) {
            return;
        }
        self.last_warning = Some(now);
        let why = backups::seen().trouble.unwrap_or_else(|| "no server has created one".to_owned());
        announce!(
            EventId::BackupMissing,
            { fields::REASON } = why.as_str(),
            "the scheduled backup is {} hours overdue: {why}",
            overdue.as_secs() / 3_600
        );
    }
}
