//! Decides who makes a scheduled backup, and when; tells when there is none.
//!
//! The leader makes it. A time that has passed while nobody could is made up for: a cluster that is
//! switched off every night has its backups all the same.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::copies;
use super::service::{BackupService, Inventory};
use crate::backup::retention;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups::{self, Newest};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_cluster::raft::Role;
use k3s_server_settings::config::Schedule;

/// Between two looks at the clock, which may be set meanwhile.
pub const LOOK_EVERY: Duration = Duration::from_secs(20);

/// A backup that has been due for so long is missing.
const MISSING_AFTER: Duration = Duration::from_secs(2 * 3_600);

/// How often a missing one is mentioned.
const MENTION_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// Looks for as long as it is polled.
pub async fn run(service: BackupService) {
    let Some(schedule) = service.options().schedule.clone() else {
        return std::future::pending().await;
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
    };
    // What there is can be told at once. What is missing cannot: others may still be starting.
    if let Err(error) = scheduler.learn(clock.wall()).await {
        tracing::warn!(%error, "cannot list the backups of this server");
    }
    clock.sleep(settle).await;
    loop {
        scheduler.look().await;
        clock.sleep(LOOK_EVERY.min(settle)).await;
    }
}

/// A server that watches over the schedule.
struct Scheduler {
    service: BackupService,
    schedule: Schedule,
    settle: Duration,
    /// When all servers were asked what they have.
    compared: Option<Instant>,
    /// When an attempt failed.
    failed: Option<Instant>,
    /// When a missing backup was mentioned.
    mentioned: Option<Instant>,
    /// The newest scheduled backup, as far as it is known.
    newest: Option<SystemTime>,
}

fn rests(since: Option<Instant>, pause: Duration, now: Instant) -> bool {
    since.is_some_and(|since| now.saturating_duration_since(since) < pause)
}

impl Scheduler {
    async fn look(&mut self) {
        let clock = Arc::clone(&self.service.node().env().clock);
        let (now, wall) = (clock.now(), clock.wall());
        let role = self.service.node().status().role;
        if clock_is_unset(wall) || role == Role::Learner {
            return;
        }
        let may_make = role == Role::Leader && !rests(self.failed, self.settle, now);
        let is_due = retention::overdue(&self.schedule, self.newest, wall).is_some();
        let compare_every = self.service.options().compare_every.max(LOOK_EVERY).min(self.settle);
        // Another server may have made one while it led.
        if !rests(self.compared, compare_every, now) || (may_make && is_due) {
            self.compared = Some(now);
            if let Err(error) = self.compare(wall).await {
                tracing::warn!(%error, "cannot look after the backups of this server");
            }
        }
        let overdue = retention::overdue(&self.schedule, self.newest, wall);
        if may_make && overdue.is_some() {
            match self.service.save_scheduled().await {
                Ok(made) => {
                    self.newest = retention::made(&made.name);
                    self.compared = None;
                }
                Err(_told) => self.failed = Some(clock.now()),
            }
        }
        self.tell(overdue.unwrap_or_default(), now);
    }

    /// Learns what all servers have.
    async fn learn(&mut self, wall: SystemTime) -> io::Result<Vec<Inventory>> {
        let own = self.service.own()?;
        let mut shelves = self.service.others().await;
        shelves.push(own);
        let (name, servers) = (&self.service.options().name, self.service.servers());
        self.newest = retention::newest(names(&shelves), name, &servers, wall);
        let newest = newest(&shelves);
        backups::note(|seen| seen.newest = newest);
        Ok(shelves)
    }

    /// Learns what all servers have, and removes here what is more than enough in all of them.
    async fn compare(&mut self, wall: SystemTime) -> io::Result<()> {
        let mut shelves = self.learn(wall).await?;
        let all: BTreeSet<String> = names(&shelves).map(str::to_owned).collect();
        let names: Vec<&str> = all.iter().map(String::as_str).collect();
        let (options, servers) = (self.service.options(), self.service.servers());
        let surplus = retention::surplus(&names, &options.name, &servers, options.retention);
        self.service.remove_own(&surplus)?;
        for inventory in &mut shelves {
            inventory.files.retain(|file| !surplus.contains(&file.name.as_str()));
        }
        self.copy(&shelves).await
    }

    /// Takes over the copies that this server is to have.
    async fn copy(&self, shelves: &[Inventory]) -> io::Result<()> {
        let (own, room) = (self.service.node().status().node, self.service.options().copies_room);
        let (name, members) = (self.service.server(), self.service.servers());
        let plan = copies::plan(own, name, &members, shelves, room);
        self.service.remove_own(&plan.remove)?;
        for (server, file) in plan.fetch {
            self.service.fetch(server, file).await?;
            tracing::info!("copied the backup {} of {}", file.name, file.server);
        }
        Ok(())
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

/// Of all files, a copy as often as there are copies.
fn names(shelves: &[Inventory]) -> impl Iterator<Item = &str> {
    shelves.iter().flat_map(|inventory| &inventory.files).map(|file| file.name.as_str())
}

/// The newest file of all, and who has it.
fn newest(shelves: &[Inventory]) -> Option<Newest> {
    let files = || shelves.iter().flat_map(|inventory| &inventory.files);
    let newest = files().max_by_key(|file| (file.made, &file.name))?;
    let holders = files().filter(|file| file.name == newest.name);
    Some(Newest {
        name: newest.name.clone(),
        made: UNIX_EPOCH + Duration::from_secs(newest.made.try_into().unwrap_or(0)),
        bytes: newest.bytes,
        servers: holders.map(|file| file.server.clone()).collect(),
    })
}
