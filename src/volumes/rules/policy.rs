//! Changes the cluster's settings for volume backups: by default, by command, or from
//! `volume-backups`.
//!
//! That key decides whether backups are on, and the second target if it names one. A command may
//! change everything else. While the servers' keys contradict each other, none of them applies.

use std::time::{Duration, Instant};

use tokio::net::TcpStream;

use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{BackupPolicy, BackupTarget};
use crate::model::secrets;
use crate::model::state::{self, Volume, VolumeClusterState, VolumeHost};
use crate::rules::password;
use k3s_server_appliance::boards::record::swapping;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::config::VolumeBackups;

const DEFAULT_INTERVAL_SECONDS: u32 = 6 * 3_600;
const DEFAULT_KEEP: u16 = 8;

const POLL: Duration = Duration::from_millis(500);

/// The time for which `volume enable` waits until a server has seen the policy, and then until its
/// store listens.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);

/// The generations that each target keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeptGenerations {
    /// The newest eight, and daily and weekly ones.
    Default,
    /// So many of the newest.
    Newest(u16),
}

/// A change of the policy. An absent value keeps the current one.
#[derive(Clone, Debug, Default)]
pub struct PolicyChange {
    /// Whether backups are scheduled.
    pub is_enabled: bool,
    /// The time between two backups.
    pub interval_seconds: Option<u32>,
    /// The generations to keep.
    pub keep: Option<KeptGenerations>,
    /// The second target; `Some(None)` removes it.
    pub second_target: Option<Option<BackupTarget>>,
}

impl PolicyChange {
    /// Returns what a server's `volume-backups` asks for.
    pub fn configured_on(board: &VolumeHost) -> Option<Self> {
        let setting = VolumeBackups::parse(board.facts.as_ref()?.setting.as_ref()?).ok()?;
        let is_enabled = setting != VolumeBackups::Off;
        let second = match setting {
            VolumeBackups::Off | VolumeBackups::On => None,
            VolumeBackups::S3 => Some(BackupTarget::S3),
            VolumeBackups::Disk { server, path } => Some(BackupTarget::Disk { server, path }),
        };
        Some(Self { is_enabled, second_target: second.map(Some), ..Self::default() })
    }

    /// Returns whether the cluster has the switch and the second target of this change.
    pub fn is_in_effect(&self, state: &VolumeClusterState) -> bool {
        state.policy.as_ref().is_some_and(|policy| policy.is_enabled == self.is_enabled)
            && self.second_target.as_ref().is_none_or(|it| *it == state.second_target())
    }

    /// Returns a server whose `volume-backups` contradicts this change.
    pub fn contradicted_by<'a>(&self, state: &'a VolumeClusterState) -> Option<&'a VolumeHost> {
        state.boards.iter().find(|board| {
            Self::configured_on(board).is_some_and(|its| {
                let targets = self.second_target.as_ref().zip(its.second_target.as_ref());
                self.is_enabled != its.is_enabled || targets.is_some_and(|(a, b)| a != b)
            })
        })
    }

    fn applied_to(self, mut policy: BackupPolicy, now: i64) -> BackupPolicy {
        let second = self.second_target.unwrap_or(policy.second_target.clone());
        let has_new_target = second.is_some() && second != policy.second_target;
        if self.is_enabled && (!policy.is_enabled || has_new_target) {
            policy.enabled_at = now;
        }
        policy.is_enabled = self.is_enabled;
        policy.second_target = second;
        policy.interval_seconds = self.interval_seconds.unwrap_or(policy.interval_seconds);
        match self.keep {
            Some(KeptGenerations::Default) => {
                BackupPolicy { keep: DEFAULT_KEEP, is_keep_explicit: false, ..policy }
            }
            Some(KeptGenerations::Newest(keep)) => {
                BackupPolicy { keep, is_keep_explicit: true, ..policy }
            }
            None => policy,
        }
    }
}

/// Returns whether the owner has left backups on, even if they have not begun.
pub fn are_copies_wanted(state: &VolumeClusterState) -> bool {
    match &state.policy {
        Some(policy) => policy.is_enabled,
        None => state.boards.iter().filter_map(PolicyChange::configured_on).all(|it| it.is_enabled),
    }
}

/// A change of the policy that the servers make by themselves.
#[derive(Clone, Debug)]
pub enum DueChange {
    /// The servers' `volume-backups` asks for it.
    Configured(PolicyChange),
    /// Backups begin, because the owner has not decided otherwise.
    Default,
}

/// Returns the change that is due.
pub fn due(state: &VolumeClusterState) -> Option<DueChange> {
    let configured: Vec<_> = state.boards.iter().filter_map(PolicyChange::configured_on).collect();
    if configured.is_empty() && is_default_due(state) {
        return Some(DueChange::Default);
    }

    let mut changes = configured.into_iter().filter(|change| !change.is_in_effect(state));
    changes.find(|change| change.contradicted_by(state).is_none()).map(DueChange::Configured)
}

/// Returns whether backups begin now without any setting. They wait for the first volume that a
/// server can receive, so that a cluster without one runs no store and no survey.
fn is_default_due(state: &VolumeClusterState) -> bool {
    let servers: Vec<_> =
        state.boards.iter().filter(|board| board.is_up && board.facts.is_some()).collect();
    let has_receiver = |volume: &Volume| servers.iter().any(|server| server.node != volume.node);

    // A board that waits for new settings may lack the owner's choice.
    state.policy.is_none()
        && !state.has_rollout
        && state.volumes.values().any(|volume| volume.needs_copy() && has_receiver(volume))
}

/// Makes the change that is due, if it still is in the quorum's state. Returns that change.
pub async fn apply_due(datastore: &ClientTarget) -> Result<Option<DueChange>> {
    let state = VolumeClusterState::read(datastore).await?;
    let Some(due) = due(&state) else { return Ok(None) };
    let change = match &due {
        DueChange::Configured(change) => change.clone(),
        DueChange::Default => PolicyChange { is_enabled: true, ..PolicyChange::default() },
    };
    let is_stored = store(datastore, state, change).await?;
    Ok(is_stored.then_some(due))
}

/// Changes the policy. Turning backups off keeps the copies and their password.
pub async fn change(datastore: &ClientTarget, change: PolicyChange) -> Result<()> {
    loop {
        let state = VolumeClusterState::read(datastore).await?;
        if let Some(VolumeHost { name, .. }) = change.contradicted_by(&state) {
            let message =
                format!("`volume-backups` in the configuration of {name} asks for something else");
            let fix =
                "change or remove that key in your file, and run `k3s-server config apply FILE`";
            return Err(VolumeFailure::other(message).with_fix(fix));
        }

        // The default may begin at the same time.
        if store(datastore, state, change.clone()).await? {
            return Ok(());
        }
    }
}

/// Stores a change unless the policy is no longer that of `state`, and returns whether it did.
/// "Off" is stored too, so that the default never undoes it.
async fn store(
    datastore: &ClientTarget,
    state: VolumeClusterState,
    change: PolicyChange,
) -> Result<bool> {
    if change.is_enabled {
        password::establish(datastore).await?;
    }

    let policy = state.policy.unwrap_or_else(|| BackupPolicy {
        interval_seconds: DEFAULT_INTERVAL_SECONDS,
        keep: DEFAULT_KEEP,
        server_secret: secrets::random(),
        ..BackupPolicy::default()
    });
    let write = swapping(state.policy_revision, Some(&change.applied_to(policy, state.now)));
    state::commit(datastore, write).await
}

/// Waits until the stores of the running servers accept connections, and returns the names of the
/// servers whose stores do not.
pub async fn wait_for_stores(datastore: &ClientTarget) -> Result<Vec<String>> {
    let began = Instant::now();
    let mut polls = 0..STORE_TIMEOUT.as_millis() / POLL.as_millis();
    loop {
        let mut servers = VolumeClusterState::read_local(datastore).await?.boards;
        servers.retain(|board| board.is_server && board.is_up);
        let is_unreported =
            servers.iter().any(|it| it.store.is_none()) && began.elapsed() < STORE_TIMEOUT;
        let mut late = Vec::new();
        for VolumeHost { name, store, .. } in servers {
            let connection = tokio::time::timeout(POLL, TcpStream::connect(store.as_slice())).await;
            late.extend((!matches!(connection, Ok(Ok(_)))).then_some(name));
        }
        if late.is_empty() || (!is_unreported && polls.next().is_none()) {
            return Ok(late);
        }
        tokio::time::sleep(Timings::of_process().pause(POLL)).await;
    }
}
