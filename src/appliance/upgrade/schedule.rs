//! Starts an upgrade when the `auto-upgrade` window opens.
//!
//! # Invariants
//!
//! - Each window is attempted once, by one server, which first claims it in the datastore.
//! - Every server that has the setting acts on it, whether or not it is the leader, so the setting
//!   is never ignored.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, UpgradeWindow};

use super::begin::{self, BeginError};
use super::installed::InstalledSoftware;
use crate::boards::ReportRegistry;
use crate::boards::record::{self, ClusterRecord, RecordError};
use crate::rollout::upgrade::{K3sSource, Upgrade};
use crate::rollout::{Rollout, RolloutCoordinator, sequencing};
use k3s_server_base::task_health;
use k3s_server_base::types::unix_seconds;
use k3s_server_k3s::install::newest_patch;
use k3s_server_k3s::release::CHANNELS;

/// The configuration key, which is also the name of the rollouts that it starts.
const NAME: &str = "auto-upgrade";

/// The length of a maintenance window.
const LENGTH: Duration = Duration::from_hours(4);

const INTERVAL: Duration = Duration::from_secs(10);

/// The record of the last window that was attempted.
#[derive(Debug, Serialize, Deserialize)]
struct Claim {
    /// The time at which that window opened, in Unix seconds.
    opened: u64,
}

impl ClusterRecord for Claim {
    const NAME: &'static str = NAME;
}

/// Returns whether the clock can be trusted. An unsynchronized clock may still show the time of the
/// last shutdown, so it is trusted only after waiting for a time server.
fn is_clock_trusted(wall: SystemTime, is_synchronized: Option<bool>, has_waited: bool) -> bool {
    !clock_is_unset(wall) && (is_synchronized == Some(true) || has_waited)
}

/// Returns the start of the open window, unless it has been attempted. Overlapping windows of
/// different servers count as one. A claim further in the future came from a wrong clock and is
/// ignored.
fn due(window: &UpgradeWindow, now: SystemTime, claimed: Option<u64>) -> Option<u64> {
    let opened = unix_seconds(window.opened(now, LENGTH)?);
    claimed.is_none_or(|claimed| LENGTH.as_secs() <= claimed.abs_diff(opened)).then_some(opened)
}

/// The task that starts an upgrade when its window opens.
pub struct UpgradeScheduler {
    window: UpgradeWindow,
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
            window: UpgradeWindow::parse(config.text(NAME)).ok()?,
            channels: mirror.unwrap_or(CHANNELS).to_owned(),
            connection: ClientTarget::of(config),
            node: node.clone(),
            boards: boards.clone(),
            rollouts: rollouts.clone(),
        })
    }

    /// Watches for windows, for as long as the node runs.
    pub async fn run(self) {
        let (clock, timings) = (&self.node.env().clock, Timings::of_process());
        let settled = clock.now() + timings.clock_settle;
        // The reason why the open window has not been attempted yet.
        let mut obstacle = None;
        loop {
            task_health::rest(&**clock, timings.pause(INTERVAL)).await;
            // An iteration may take long, because an upgrade starts with a backup.
            task_health::allow(LENGTH);
            let now = clock.wall();
            if !is_clock_trusted(now, clock.is_synchronized(), settled <= clock.now()) {
                continue;
            }
            if self.window.opened(now, LENGTH).is_none()
                && let Some(why) = obstacle.take()
            {
                announce!(EventId::AutoUpgradeSkipped, "skipped the upgrade in this window: {why}");
            }
            match self.start_if_due(now).await {
                Ok(found) => obstacle = found,
                Err(error) => task_health::failed(error),
            }
        }
    }

    /// Starts the upgrade if one is due. Returns the reason if it is due but cannot start yet.
    async fn start_if_due(&self, now: SystemTime) -> Result<Option<String>, RecordError> {
        let claim = record::get::<Claim>(&self.node)?;
        let claimed = claim.value.map(|claim| claim.opened);
        let (last, view) = (record::get::<Rollout>(&self.node)?.value, self.rollouts.view());
        // Cancel a waiting upgrade after its window, or it would resume at whatever hour the
        // missing node comes back.
        if let Some(waiting) = last.as_ref().filter(|last| last.name == NAME)
            && claimed
                .is_some_and(|opened| opened.saturating_add(LENGTH.as_secs()) <= unix_seconds(now))
            && let Some(why) = view.unhealthy_reason(None)
            && self.rollouts.cancel_between_steps(waiting.id).await
        {
            announce!(
                EventId::AutoUpgradeSkipped,
                "cancelled the upgrade, because the window has closed and {why}"
            );
        }
        let Some(opened) = due(&self.window, now, claimed) else { return Ok(None) };
        if self.boards.own::<InstalledSoftware>().is_none() {
            return Ok(Some("the installed K3s version is not known yet".to_owned()));
        }
        // A disruption budget that outlasted the drain in an earlier window may have been only
        // slow.
        if let Some(stopped) =
            last.as_ref().filter(|it| it.name == NAME && it.is_stopped_by_budget())
            && view.unhealthy_reason(None).is_none()
        {
            if record::swap(&self.node, claim.revision, Some(&Claim { opened })).await?
                && self.rollouts.retry_after_budget(stopped.id).await?
            {
                announce!(
                    EventId::AutoUpgradeBegun,
                    "resuming the upgrade that a disruption budget had stopped"
                );
            }
            return Ok(None);
        }
        let refusal =
            sequencing::check_can_start(last.as_ref(), &view).err().map(|why| why.to_string());
        if let Some(why) = refusal.or_else(|| view.unhealthy_reason(None)) {
            return Ok(Some(why));
        }
        if record::swap(&self.node, claim.revision, Some(&Claim { opened })).await?
            && let Err(why) = self.begin().await
        {
            announce!(EventId::AutoUpgradeSkipped, "skipped the upgrade in this window: {why}");
        }
        Ok(None)
    }

    async fn begin(&self) -> Result<(), BeginError> {
        let upgrades: Vec<_> = [Upgrade::Updates].into_iter().chain(self.patch().await).collect();
        let what = upgrades.iter().map(Upgrade::to_string).collect::<Vec<_>>().join(" and ");
        let boards = self.boards.all();
        let (plan, backup) = begin::prepare(&self.connection, &boards, NAME, upgrades).await?;
        self.rollouts.begin(plan).await?;
        announce!(
            EventId::AutoUpgradeBegun,
            "installing {what}; the backup {backup} was taken first"
        );
        Ok(())
    }

    /// Returns the upgrade to the newest patch release of this server's K3s, unless every node is
    /// known to have it.
    async fn patch(&self) -> Option<Upgrade> {
        let (own, channels) = (self.boards.own::<InstalledSoftware>()?.k3s?, self.channels.clone());
        let call = tokio::task::spawn_blocking(move || newest_patch(&channels, own)).await.ok()?;
        let newest = call
            .inspect_err(|why| {
                announce!(EventId::AutoUpgradeSkipped, "K3s is not being upgraded: {why}")
            })
            .ok()?;
        let boards = self.boards.all();
        let mut versions =
            boards.iter().filter_map(|board| board.section::<InstalledSoftware>()?.k3s);
        let has_workers = self.rollouts.view().boards.iter().any(|board| board.is_worker);
        // Workers do not report their K3s version.
        let may_lack = has_workers || versions.any(|version| version < newest);
        may_lack.then_some(Upgrade::K3s(newest, K3sSource::Patch))
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const HOUR: u64 = 3_600;
    const WEEK: u64 = 7 * 24 * HOUR;

    /// 03:00 UTC on a Sunday in 2065.
    const OPENS: u64 = 5_000 * WEEK + (3 * 24 + 3) * HOUR;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn window_is_attempted_once_regardless_of_the_outcome() {
        let window = UpgradeWindow::parse("Sun 03:00 UTC").unwrap();
        for (now, claimed, expected) in [
            (OPENS - 1, None, None),
            (OPENS, None, Some(OPENS)),
            (OPENS + 60, Some(OPENS), None),
            (OPENS + 60, Some(OPENS - HOUR), None),
            (OPENS + 2 * HOUR, Some(OPENS + HOUR), None),
            (OPENS + 3 * HOUR, Some(OPENS - WEEK), Some(OPENS)),
            (OPENS + 4 * HOUR, Some(OPENS - WEEK), None),
            (OPENS, Some(OPENS + 52 * WEEK), Some(OPENS)),
        ] {
            assert_eq!(due(&window, at(now), claimed), expected, "{now} {claimed:?}");
        }
    }

    #[test]
    fn unset_clock_is_never_trusted_and_an_unsynchronized_one_only_after_a_wait() {
        for (wall, is_synchronized, has_waited, expected) in [
            (OPENS % WEEK, Some(true), true, false),
            (OPENS, Some(true), false, true),
            (OPENS, Some(false), false, false),
            (OPENS, None, false, false),
            (OPENS, Some(false), true, true),
        ] {
            assert_eq!(is_clock_trusted(at(wall), is_synchronized, has_waited), expected);
        }
    }
}
