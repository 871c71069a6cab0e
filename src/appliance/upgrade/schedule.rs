//! Begins an upgrade when the window of `auto-upgrade` opens.
//!
//! # Invariants
//!
//! - A window is tried once, by one server: that server first claims it in the datastore.
//! - Every server that has the key acts on it, leader or not, so the key is never without effect.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, Window};

use super::begin::{self, BeginError};
use super::installed::Installed;
use crate::boards::Boards;
use crate::boards::record::{self, ClusterRecord, RecordError};
use crate::rollout::upgrade::{K3sSource, Upgrade};
use crate::rollout::{Coordinator, Rollout, sequencing};
use k3s_server_base::task_health;
use k3s_server_base::types::unix_seconds;
use k3s_server_k3s::install::newest_patch;
use k3s_server_k3s::install::release::CHANNELS;

/// The key, and the name of its rollouts.
const NAME: &str = "auto-upgrade";

/// How long a window is open.
const LENGTH: Duration = Duration::from_hours(4);

const INTERVAL: Duration = Duration::from_secs(10);

/// The last window that was tried.
#[derive(Debug, Serialize, Deserialize)]
struct Claim {
    /// When it opened, in seconds since 1970.
    opened: u64,
}

impl ClusterRecord for Claim {
    const NAME: &'static str = NAME;
}

/// Whether the clock may decide. Without a time server it may still show the time of the last
/// shutdown, so it has to wait for one first.
fn is_believed(wall: SystemTime, is_synchronized: Option<bool>, has_waited: bool) -> bool {
    !clock_is_unset(wall) && (is_synchronized == Some(true) || has_waited)
}

/// The window that is open and was not tried. Windows of several servers that overlap count as one.
/// A claim from further ahead was made by a wrong clock.
fn due(window: &Window, now: SystemTime, claimed: Option<u64>) -> Option<u64> {
    let opened = unix_seconds(window.opened(now, LENGTH)?);
    claimed.is_none_or(|claimed| LENGTH.as_secs() <= claimed.abs_diff(opened)).then_some(opened)
}

/// Begins an upgrade when its window opens.
pub struct UpgradeScheduler {
    window: Window,
    channels: String,
    connection: ClientTarget,
    node: Node,
    boards: Boards,
    rollouts: Coordinator,
}

impl UpgradeScheduler {
    /// `None` where the configuration has no window.
    pub fn of(
        config: &Config,
        node: &Node,
        boards: &Boards,
        rollouts: &Coordinator,
    ) -> Option<Self> {
        let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
        Some(Self {
            window: Window::parse(config.text(NAME)).ok()?,
            channels: mirror.unwrap_or(CHANNELS).to_owned(),
            connection: ClientTarget::of(config),
            node: node.clone(),
            boards: boards.clone(),
            rollouts: rollouts.clone(),
        })
    }

    /// For as long as the node runs.
    pub async fn run(self) {
        let (clock, timings) = (&self.node.env().clock, Timings::of_process());
        let settled = clock.now() + timings.clock_settle;
        // Why the window that is open has not been tried yet.
        let mut obstacle = None;
        loop {
            task_health::rest(&**clock, timings.pause(INTERVAL)).await;
            // An upgrade begins with a backup.
            task_health::allow(LENGTH);
            let now = clock.wall();
            if !is_believed(now, clock.is_synchronized(), settled <= clock.now()) {
                continue;
            }
            if self.window.opened(now, LENGTH).is_none()
                && let Some(why) = obstacle.take()
            {
                announce!(EventId::AutoUpgradeSkipped, "no upgrade in this window: {why}");
            }
            match self.look(now).await {
                Ok(found) => obstacle = found,
                Err(error) => task_health::failed(error),
            }
        }
    }

    /// Does what is due. Returns what keeps it from that.
    async fn look(&self, now: SystemTime) -> Result<Option<String>, RecordError> {
        let claim = record::get::<Claim>(&self.node)?;
        let claimed = claim.value.map(|claim| claim.opened);
        let (last, view) = (record::get::<Rollout>(&self.node)?.value, self.rollouts.view());
        // It would go on at any hour at which the missing board comes back.
        if let Some(waiting) = last.as_ref().filter(|last| last.name == NAME)
            && claimed
                .is_some_and(|opened| opened.saturating_add(LENGTH.as_secs()) <= unix_seconds(now))
            && let Some(why) = view.unwell(None)
            && self.rollouts.cancel_between_turns(waiting.id).await
        {
            announce!(EventId::AutoUpgradeSkipped, "the window has closed, and {why}");
        }
        let Some(opened) = due(&self.window, now, claimed) else { return Ok(None) };
        if self.boards.own::<Installed>().is_none() {
            return Ok(Some("K3s has not told its release".to_owned()));
        }
        let refusal = sequencing::admits(last.as_ref(), &view).err().map(|why| why.to_string());
        if let Some(why) = refusal.or_else(|| view.unwell(None)) {
            return Ok(Some(why));
        }
        if record::swap(&self.node, claim.revision, Some(&Claim { opened })).await?
            && let Err(why) = self.begin().await
        {
            announce!(EventId::AutoUpgradeSkipped, "no upgrade in this window: {why}");
        }
        Ok(None)
    }

    async fn begin(&self) -> Result<(), BeginError> {
        let upgrades: Vec<_> = [Upgrade::Updates].into_iter().chain(self.patch().await).collect();
        let what = upgrades.iter().map(Upgrade::to_string).collect::<Vec<_>>().join(" and ");
        let boards = self.boards.all();
        let (plan, backup) = begin::prepare(&self.connection, &boards, NAME, upgrades).await?;
        self.rollouts.begin(plan).await?;
        announce!(EventId::AutoUpgradeBegun, "upgrading to {what}, after the backup {backup}");
        Ok(())
    }

    /// The newest patch release of this server's K3s, unless every server has it.
    async fn patch(&self) -> Option<Upgrade> {
        let (own, channels) = (self.boards.own::<Installed>()?.k3s?, self.channels.clone());
        let asked = tokio::task::spawn_blocking(move || newest_patch(&channels, own)).await.ok()?;
        let newest = asked
            .inspect_err(|why| announce!(EventId::AutoUpgradeSkipped, "K3s stays as it is: {why}"))
            .ok()?;
        let boards = self.boards.all();
        let mut versions = boards.iter().filter_map(|board| board.section::<Installed>()?.k3s);
        let has_workers = self.rollouts.view().boards.iter().any(|board| board.is_worker);
        // Workers do not tell their release.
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
    fn window_is_tried_once_whatever_has_come_of_it() {
        let window = Window::parse("Sun 03:00 UTC").unwrap();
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
    fn clock_that_is_unset_never_decides_and_one_without_a_server_only_after_a_wait() {
        for (wall, is_synchronized, has_waited, expected) in [
            (OPENS % WEEK, Some(true), true, false),
            (OPENS, Some(true), false, true),
            (OPENS, Some(false), false, false),
            (OPENS, None, false, false),
            (OPENS, Some(false), true, true),
        ] {
            assert_eq!(is_believed(at(wall), is_synchronized, has_waited), expected);
        }
    }
}
