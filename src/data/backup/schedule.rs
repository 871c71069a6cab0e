//! Follows the schedule: has a backup made when one is due, applies the retention, takes this
//! server's copies, and warns when a backup is missing.
//!
//! The leader makes the backup, or has another server make it. A time that has passed while no
//! server could is made up for: a cluster that is off every night has its backups all the same.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups::{self, Newest};
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupFile, SaveBackup};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_raft::Role;
use k3s_server_settings::config::CronSchedule;

use super::copies::{self, Inventory};
use super::service::{BackupService, Job, Named, Step};
use super::{peers, retention};
use k3s_server_base::task_health;

/// Between two looks at the clock, which may be set meanwhile.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(20);

/// A backup that has been due for so long is missing.
const MISSING_AFTER: Duration = Duration::from_hours(2);

/// How often a missing one is mentioned.
const MENTION_EVERY: Duration = Duration::from_hours(24);

/// A server's turn to copy a backup lasts for so many comparisons.
const TURN_COMPARISONS: u32 = 2;

const NO_ROOM: &str = "newer copies fill `backup-copies`, and another server has the original";

/// Between two comparisons of what the servers have.
pub(super) fn compare_every(service: &BackupService) -> Duration {
    service.options().compare_every.max(LOOK_EVERY).min(Timings::of_process().backup_settle)
}

/// Looks for as long as it is polled.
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
        mentioned: None,
        newest: None,
        made: None,
        lone: BTreeMap::new(),
        warned: BTreeSet::new(),
    };
    // What there is can be told at once. What is missing cannot: others may still be starting.
    scheduler.learn().await;
    task_health::rest(&*clock, settle).await;
    loop {
        task_health::allow(super::ROUND_MAX);
        scheduler.look().await;
        task_health::rest(&*clock, LOOK_EVERY.min(settle)).await;
    }
}

/// A server that watches over the schedule.
struct Scheduler {
    service: BackupService,
    schedule: CronSchedule,
    settle: Duration,
    /// When all servers were asked what they have.
    compared: Option<Instant>,
    /// When an attempt failed.
    failed: Option<Instant>,
    /// When a missing backup was mentioned.
    mentioned: Option<Instant>,
    /// The newest scheduled backup, as far as it is known.
    newest: Option<BackupFile>,
    /// When this server last had one made, by its own clock: the maker's may be wrong.
    made: Option<SystemTime>,
    /// Since when each backup without a copy has been seen so.
    lone: BTreeMap<String, Instant>,
    /// What the journal has said since the last backup.
    warned: BTreeSet<String>,
}

fn rests(since: Option<Instant>, pause: Duration, now: Instant) -> bool {
    since.is_some_and(|since| now.saturating_duration_since(since) < pause)
}

fn files(all: &[Inventory]) -> impl Iterator<Item = &BackupFile> {
    all.iter().flat_map(|one| &one.files)
}

impl Scheduler {
    async fn look(&mut self) {
        let clock = Arc::clone(&self.service.node().env().clock);
        let (now, role) = (clock.now(), self.service.node().status().role);
        if clock_is_unset(clock.wall()) || role == Role::Learner {
            return;
        }
        let may_make = role == Role::Leader && !rests(self.failed, self.settle, now);
        // Another server may have made one while it led.
        let is_due = may_make && self.overdue(clock.wall()).is_some();
        if is_due || !rests(self.compared, compare_every(&self.service), now) {
            self.compared = Some(now);
            self.compare(now).await;
        }
        let wall = clock.wall();
        if may_make && self.overdue(wall).is_some() {
            match self.make().await {
                Ok(()) => (self.made, self.compared) = (Some(wall), None),
                Err(_told) => self.failed = Some(clock.now()),
            }
        }
        self.tell(self.overdue(wall).unwrap_or_default(), now);
    }

    fn overdue(&self, wall: SystemTime) -> Option<Duration> {
        let newest = self.newest.as_ref().and_then(|file| retention::made_before(file, wall));
        let made = self.made.filter(|made| retention::is_past(*made, wall));
        retention::overdue(&self.schedule, newest.max(made), wall)
    }

    async fn make(&self) -> io::Result<()> {
        let (service, name) = (&self.service, self.service.options().name.clone());
        let has_fallback = !peers::fallbacks(service).is_empty();
        let job = Job { has_fallback, ..service.job(Named::Series(name.clone())) };
        match service.make(job).await {
            Err(error) if has_fallback && error.kind() != io::ErrorKind::ResourceBusy => {
                let after_serial = self.newest.as_ref().map_or(0, |file| file.serial);
                let save = SaveBackup { name, compress: None, scheduled: true, after_serial };
                let request = peers::request(Operation::Save(save));
                let passed = peers::pass_on(service, request, &error);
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

    /// Learns what all servers have. This one is the last.
    async fn learn(&mut self) -> Vec<Inventory> {
        let service = self.service.clone();
        // This one first. In a shared directory, a backup that appears in between is then seen on
        // the others, and not as one that this server alone has.
        let own = service.directory().list().unwrap_or_else(|error| {
            self.warn(format!("cannot list the backups of this server: {error}"));
            Vec::new()
        });
        let mut all = peers::inventories(&service).await;
        let (server, room) = (service.node().status().node, Some(service.room_for_a_copy()));
        all.push(Inventory { server, files: own, room });

        let series = &service.options().name;
        let newest = retention::newest(files(&all).filter(|file| file.series == *series));
        if newest.map(retention::order) > self.newest.as_ref().map(retention::order) {
            service.trouble(Step::Make, None);
            self.warned.clear();
        }
        self.newest = newest.cloned();
        let shown = shown(&all);
        backups::note(|seen| seen.newest = shown);
        all
    }

    /// Deletes here what is more than enough in the whole cluster, and takes over copies.
    async fn compare(&mut self, now: Instant) {
        let mut all = self.learn().await;
        let (series, count) = (&self.service.options().name, self.service.options().retention);
        let surplus = retention::surplus(files(&all), series, count);
        let surplus: BTreeSet<String> = surplus.into_iter().map(str::to_owned).collect();
        let own = all.last().into_iter().flat_map(|own| &own.files);
        let own = own.filter(|file| file.ours() && surplus.contains(&file.name));
        self.service.directory().delete(own, &retention::reason(series, count)).warn();
        let oldest = retention::oldest_kept(files(&all), series, count).unwrap_or(0);
        let is_too_old = |file: &BackupFile| file.series == *series && file.serial < oldest;
        for one in &mut all {
            one.files.retain(|file| !surplus.contains(&file.name) && !is_too_old(file));
        }
        self.copy(&all, now).await;
    }

    async fn copy(&mut self, all: &[Inventory], now: Instant) {
        let service = self.service.clone();
        let since = |name: &String| self.lone.get(name).copied().unwrap_or(now);
        self.lone =
            copies::lone(all).map(|(_, one)| (one.name.clone(), since(&one.name))).collect();
        let turn = (compare_every(&service) * TURN_COMPARISONS).as_secs().max(1);
        let missed = |name: &str| {
            let waited = self.lone.get(name).map_or(0, |since| (now - *since).as_secs());
            usize::try_from(waited / turn).unwrap_or(usize::MAX)
        };
        let (own, room) = (service.node().status().node, service.options().copies_room);
        let plan = copies::plan(own, all, room, missed);
        service.directory().delete(plan.delete.into_iter(), NO_ROOM).warn();
        for (holder, file) in plan.fetch {
            let BackupFile { name, server, .. } = file;
            match peers::fetch(&service, holder, file).await {
                Ok(()) => tracing::info!(
                    { fields::CODE } = "backup-copied",
                    "copied the backup {name} of {server}"
                ),
                // In a directory that they share.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    self.warn(format!("cannot copy the backup {name} of {server}: {error}"));
                }
            }
        }
    }

    fn tell(&mut self, overdue: Duration, now: Instant) {
        backups::note(|seen| seen.overdue = overdue);
        if overdue < MISSING_AFTER || rests(self.mentioned, MENTION_EVERY, now) {
            return;
        }
        self.mentioned = Some(now);
        let why = backups::seen().trouble.unwrap_or_else(|| "no server has made one".to_owned());
        announce!(
            EventId::BackupMissing,
            { fields::REASON } = why.as_str(),
            "a backup has been missing for {} hours: {why}",
            overdue.as_secs() / 3_600
        );
    }
}

/// The newest backup of any series, and the servers that have it.
fn shown(all: &[Inventory]) -> Option<Newest> {
    let newest = retention::newest(files(all))?;
    let holders = files(all).filter(|file| file.name == newest.name);
    Some(Newest {
        name: newest.name.clone(),
        made: UNIX_EPOCH + Duration::from_secs(newest.made.try_into().unwrap_or(0)),
        bytes: newest.bytes,
        servers: holders.map(|file| file.server.clone()).collect(),
    })
}
