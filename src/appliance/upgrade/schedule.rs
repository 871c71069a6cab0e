//! Starts an upgrade when the `auto-upgrade` window opens.
//!
//! # Invariants
//!
//! - One server starts the upgrade of a window, and first claims the window in the datastore. The
//!   leader retries steps that fail.
//! - Every server that has the setting acts on it, whether or not it is the leader, so the setting
//!   is never ignored.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use k3s_server_base::announce;
use k3s_server_base::env::threads;
use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;

use super::begin::{self, BeginError};
use super::installed::InstalledSoftware;
use super::window::{self, UpdateLog};
use crate::boards::ReportRegistry;
use crate::boards::differences::Differences;
use crate::boards::record::{self, ClusterRecord, RecordError};
use crate::rollout::record::timeouts::Timeouts;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::window::{
    LocalWindow, OverdueUpgrades, UpgradeSchedule, WINDOW_LENGTH, WindowState,
};
use crate::rollout::{AUTO_UPGRADE, Rollout, RolloutCoordinator, RolloutState, RolloutView};
use k3s_server_base::task_health;
use k3s_server_base::types::unix_seconds;
use k3s_server_k3s::install::newest_patch;
use k3s_server_k3s::release::{CHANNELS, K3sVersion};

const INTERVAL: Duration = Duration::from_secs(10);

/// The record of the last window that was attempted.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Claim {
    /// The time at which that window opened, in Unix seconds.
    opened: u64,
}

impl ClusterRecord for Claim {
    const NAME: &'static str = AUTO_UPGRADE;
}

/// What this server has done since the window last opened or closed.
#[derive(Default)]
struct WindowProgress {
    is_open: bool,
    /// Whether this server has claimed the window.
    is_claimed: bool,
    newest_patch: Option<K3sVersion>,
    started: Vec<Upgrade>,
    /// The time of the last request to K3s' release channel.
    last_query: Option<Instant>,
    /// The time of the last attempt to make the backup and start a rollout.
    last_attempt: Option<Instant>,
    /// The reason why a part of the upgrade has not started.
    obstacle: Option<String>,
}

/// The task that starts an upgrade when its window opens.
pub struct UpgradeScheduler {
    window: LocalWindow,
    channels: String,
    connection: ClientTarget,
    node: Node,
    boards: ReportRegistry,
    rollouts: RolloutCoordinator,
}

impl UpgradeScheduler {
    /// Creates the scheduler, or returns `None` if no window is configured.
    pub fn of(
        config: &Config,
        node: &Node,
        boards: &ReportRegistry,
        rollouts: &RolloutCoordinator,
    ) -> Option<Self> {
        let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
        Some(Self {
            window: LocalWindow::of(config, &*node.env().clock)?,
            channels: mirror.unwrap_or(CHANNELS).to_owned(),
            connection: ClientTarget::of(config),
            node: node.clone(),
            boards: boards.clone(),
            rollouts: rollouts.clone(),
        })
    }

    /// Watches for windows, for as long as the node runs.
    pub async fn run(self) {
        let clock = &*self.node.env().clock;
        let mut progress = WindowProgress::default();
        loop {
            task_health::rest(clock, Timings::of_process().pause(INTERVAL)).await;
            // An iteration may take long, because an upgrade starts with a backup.
            task_health::allow(WINDOW_LENGTH);
            match self.iterate(&mut progress).await {
                // A failed proposal means a lost quorum, which has its own condition.
                Ok(()) | Err(RecordError::Propose(_)) => {}
                Err(error) => task_health::failed(error),
            }
        }
    }

    async fn iterate(&self, progress: &mut WindowProgress) -> Result<(), RecordError> {
        let clock = &*self.node.env().clock;
        let view = self.rollouts.view();
        if view.history.is_none() {
            return Ok(());
        }
        self.publish_schedule(&view)?;

        let state = self.window.state(clock);
        if state == WindowState::Unknown {
            return Ok(());
        }

        let is_open = state == WindowState::Open;
        if is_open != progress.is_open {
            if let Some(why) = &progress.obstacle {
                announce!(EventId::AutoUpgradeSkipped, "skipped the upgrade in this window: {why}");
            }
            *progress = WindowProgress { is_open, ..WindowProgress::default() };
        }
        if is_open {
            self.start_if_due(progress, &view).await?;
        }

        let log = self.update_log(|log| log.observe(&view, clock.wall())).await?;
        self.boards.publish(&OverdueUpgrades {
            boards: log.overdue(&self.window.times, &view, clock.wall()),
            channel_error: log.lasting_channel_error(&self.window.times, clock.wall()),
        });

        // The condition should end when the channel works again, and not only in the next window.
        if log.has_channel_error() && !is_open {
            self.query_channel(progress).await?;
        }
        Ok(())
    }

    fn publish_schedule(&self, view: &RolloutView) -> Result<(), RecordError> {
        let times = &self.window.times;
        let Some(next) = times.next(self.node.env().clock.wall()) else { return Ok(()) };
        let log = record::get::<UpdateLog>(&self.node)?.value.unwrap_or_default();

        self.boards.publish(&UpgradeSchedule {
            next_window: unix_seconds(next),
            next_window_local: times.format(next).unwrap_or_default(),
            withdrawn_k3s: log.withdrawn_k3s(view),
        });
        Ok(())
    }

    async fn update_log(
        &self,
        change: impl FnOnce(&mut UpdateLog),
    ) -> Result<UpdateLog, RecordError> {
        let stored = record::get::<UpdateLog>(&self.node)?;
        let before = stored.value.unwrap_or_default();

        let mut log = before.clone();
        change(&mut log);
        if log != before {
            record::swap(&self.node, stored.revision, Some(&log)).await?;
        }
        Ok(log)
    }

    fn has_waited_since(&self, attempt: Option<Instant>) -> bool {
        let delay = Timeouts::of_process().window_retry;
        attempt.is_none_or(|at| self.node.env().clock.now() >= at + delay)
    }

    /// Starts the parts of this window's upgrade that have not started yet, and can.
    async fn start_if_due(
        &self,
        progress: &mut WindowProgress,
        view: &RolloutView,
    ) -> Result<(), RecordError> {
        let clock = &self.node.env().clock;
        let claim = record::get::<Claim>(&self.node)?;
        let unclaimed =
            window::due(&self.window.times, clock.wall(), claim.value.map(|it| it.opened));
        if unclaimed.is_none() && !progress.is_claimed {
            progress.obstacle = None;
            return Ok(());
        }
        if !self.has_waited_since(progress.last_attempt)
            || self.boards.own::<InstalledSoftware>().is_none()
            || self.may_have_outdated_window()
        {
            return Ok(());
        }

        let last = record::get::<Rollout>(&self.node)?.value;
        // After a cancellation, nothing starts before the next window.
        if progress.is_claimed
            && last.as_ref().is_some_and(|it| matches!(it.state, RolloutState::Cancelled(_)))
        {
            return Ok(());
        }
        let wanted = self.wanted(progress, view).await?;
        if wanted.is_empty() {
            return Ok(());
        }
        let upgrades = match window::startable(last.as_ref(), view, wanted) {
            Ok(upgrades) => upgrades,
            Err(why) => {
                progress.obstacle = Some(why);
                return Ok(());
            }
        };

        if let Some(opened) = unclaimed {
            progress.is_claimed =
                record::swap(&self.node, claim.revision, Some(&Claim { opened })).await?;
        }
        if progress.is_claimed {
            progress.last_attempt = Some(clock.now());
            progress.obstacle = self.begin(&upgrades).await.err().map(|why| why.to_string());
            if progress.obstacle.is_none() {
                progress.started.extend(upgrades);
            }
        }
        Ok(())
    }

    /// Returns whether this server is about to get another `auto-upgrade`, which the operator may
    /// have turned off while it was away.
    fn may_have_outdated_window(&self) -> bool {
        let Some(Differences(mut pending)) = self.boards.own() else { return true };
        pending.retain(|difference| difference.resolution.is_automatic());

        let status = self.node.status();
        let own = status.member(status.node);
        own.is_some_and(|own| Differences(pending).has_missed(&own.name, "auto-upgrade"))
    }

    /// Returns the upgrades of this window that have not started.
    async fn wanted(
        &self,
        progress: &mut WindowProgress,
        view: &RolloutView,
    ) -> Result<Vec<Upgrade>, RecordError> {
        if progress.newest_patch.is_none() {
            progress.newest_patch = self.query_channel(progress).await?;
        }

        let log = record::get::<UpdateLog>(&self.node)?.value.unwrap_or_default();
        let mut wanted = window::wanted(view, &log, progress.newest_patch);
        wanted.retain(|upgrade| !progress.started.contains(upgrade));
        Ok(wanted)
    }

    async fn begin(&self, upgrades: &[Upgrade]) -> Result<(), BeginError> {
        let boards = self.boards.all();
        let (plan, backup) =
            begin::prepare(&self.connection, &boards, AUTO_UPGRADE, upgrades.to_vec()).await?;
        self.rollouts.begin(plan).await?;

        let what = upgrades.iter().map(Upgrade::to_string).collect::<Vec<_>>().join(" and ");
        announce!(
            EventId::AutoUpgradeBegun,
            "installing {what}; the backup {backup} was taken first"
        );
        Ok(())
    }

    /// Returns the newest patch release of this server's K3s, unless the request fails or the last
    /// one is too recent.
    async fn query_channel(
        &self,
        progress: &mut WindowProgress,
    ) -> Result<Option<K3sVersion>, RecordError> {
        let clock = &self.node.env().clock;
        let Some(own) = self.boards.own::<InstalledSoftware>().and_then(|it| it.k3s) else {
            return Ok(None);
        };
        if !self.has_waited_since(progress.last_query) {
            return Ok(None);
        }
        progress.last_query = Some(clock.now());

        let channels = self.channels.clone();
        let request = threads::for_feature(move || newest_patch(&channels, own));
        let Ok(response) = request.await else { return Ok(None) };

        let error = response.as_ref().err().map(ToString::to_string);
        if let Some(why) = &error
            && progress.is_open
        {
            announce!(EventId::AutoUpgradeSkipped, "K3s is not being upgraded: {why}");
        }
        self.update_log(|log| log.note_channel(error, clock.wall())).await?;
        Ok(response.ok())
    }
}
