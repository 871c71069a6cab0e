//! Implements the operator's commands. Each one changes a record, and the boards do the work, so a
//! command that is interrupted leaves nothing half done.

use std::time::Duration;

use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::records::{
    BackupPolicy, BackupTarget, RestoreOrder, VolumeAction, VolumeRecord, VolumeRequest,
};
use crate::restore_plan::{self, ClaimUsage, GenerationChoice};
use crate::schedule;
use crate::state::{self, Volume, VolumeClusterState};
use k3s_server_appliance::boards::record::{self, RevisedRecord};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::host;
use k3s_server_cluster::client::ClientTarget;

const DEFAULT_INTERVAL_SECONDS: u32 = 6 * 3_600;
const DEFAULT_KEEP: u16 = 8;

const POLL: Duration = Duration::from_millis(500);

/// The number of polls for which `volume enable` waits until all servers have seen the policy.
const STORE_POLLS: u32 = 24;

/// The number of polls after which a command reports that no board has started its request.
const SLOW_START_POLLS: u32 = 60;

/// The changes that `volume enable` makes. An absent value keeps the current one.
#[derive(Clone, Debug, Default)]
pub struct PolicyChange {
    /// The time between two backups.
    pub interval_seconds: Option<u32>,
    /// The number of generations.
    pub keep: Option<u16>,
    /// The second target; `Some(None)` removes it.
    pub second_target: Option<Option<BackupTarget>>,
}

/// The options of `volume restore`.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The node to move the volume to.
    pub to: Option<String>,
    /// The generation.
    pub at: GenerationChoice,
    /// The volume whose copies are restored, if it is another one.
    pub from: Option<String>,
    /// Whether a directory that is present is left alone.
    pub only_if_missing: bool,
}

/// Returns the name of the PersistentVolume that the operator means by `NAMESPACE/CLAIM`, by a
/// claim's name alone, or by its own name. An existing volume has priority over deleted ones.
pub fn resolve(state: &VolumeClusterState, text: &str) -> Result<String> {
    let is_meant = |name: &str, claim: &str| {
        name == text || claim == text || claim.split_once('/').is_some_and(|(_, it)| it == text)
    };
    let existing = state.volumes.values().map(|volume| (&volume.name, &volume.claim));
    let mut found: Vec<_> = existing.filter(|(name, claim)| is_meant(name, claim)).collect();
    if found.is_empty() {
        let recorded = state.records.iter().map(|(name, (record, _))| (name, &record.claim));
        found.extend(recorded.filter(|(name, claim)| is_meant(name, claim)));
    }
    let names: Vec<_> = found.iter().map(|(name, claim)| format!("{name} ({claim})")).collect();
    match found[..] {
        [(name, _)] => Ok(name.clone()),
        [] => Err(VolumeFailure::other(format!("no local volume or claim is named {text:?}"))),
        _ => Err(VolumeFailure::other(format!("{text:?} is ambiguous: {}", names.join(", ")))),
    }
}

/// Turns backups on or changes their settings, and returns the new policy.
pub async fn enable(datastore: &ClientTarget, change: PolicyChange) -> Result<BackupPolicy> {
    let (env, state) = (host::env(), VolumeClusterState::read(datastore, false).await?);
    if let Some(Some(BackupTarget::Disk { server, .. })) = &change.second_target
        && !state.has_target(&BackupTarget::Server(server.clone()))
    {
        return Err(VolumeFailure::other(format!("no server is named {server:?}")));
    }
    let password = crate::password::establish(datastore).await?;
    let policy = change_policy(datastore, |policy| {
        let mut policy = policy.unwrap_or_else(|| BackupPolicy {
            interval_seconds: DEFAULT_INTERVAL_SECONDS,
            keep: DEFAULT_KEEP,
            password,
            server_secret: crate::secrets::random(),
            ..BackupPolicy::default()
        });
        if !std::mem::replace(&mut policy.is_enabled, true) {
            policy.enabled_at = unix(env.clock.wall());
        }
        policy.interval_seconds = change.interval_seconds.unwrap_or(policy.interval_seconds);
        policy.keep = change.keep.unwrap_or(policy.keep);
        policy.second_target = change.second_target.unwrap_or(policy.second_target);
        Ok(policy)
    })
    .await?;
    // A backup that is requested next needs the servers to have reported their stores.
    for _ in 0..STORE_POLLS {
        let boards = VolumeClusterState::read(datastore, true).await?.boards;
        if boards.iter().all(|board| !board.is_server || !board.is_up || board.store.is_some()) {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(policy)
}

/// Turns scheduled backups off. The copies and their password are kept.
pub async fn disable(datastore: &ClientTarget) -> Result<()> {
    if VolumeClusterState::read(datastore, false).await?.policy.is_none() {
        return Ok(());
    }
    let off = |it: Option<_>| Ok(BackupPolicy { is_enabled: false, ..it.unwrap_or_default() });
    change_policy(datastore, off).await.map(drop)
}

async fn change_policy(
    datastore: &ClientTarget,
    change: impl FnOnce(Option<BackupPolicy>) -> Result<BackupPolicy>,
) -> Result<BackupPolicy> {
    let RevisedRecord { value, revision } =
        record::get_through(datastore).await.cannot("read the policy")?;
    let policy = change(value)?;
    let swapped = record::swap_through(datastore, revision, Some(&policy)).await;
    let conflict = || VolumeFailure::other("another command changed the settings at the same time");
    swapped.cannot("write the policy")?.then_some(policy).ok_or_else(conflict)
}

/// Has the copies of a deleted or excluded volume deleted now.
pub async fn forget(datastore: &ClientTarget, name: &str) -> Result<()> {
    change_record(datastore, name, |state, record| {
        if state.volumes.get(name).is_some_and(|volume| volume.exclusion.is_none()) {
            return Err(VolumeFailure::other(
                "only the copies of a deleted or excluded claim can go",
            ));
        }
        record.expires_at = Some(0);
        Ok(())
    })
    .await
}

async fn change_record(
    datastore: &ClientTarget,
    name: &str,
    change: impl Fn(&VolumeClusterState, &mut VolumeRecord) -> Result<()>,
) -> Result<()> {
    loop {
        let state = VolumeClusterState::read(datastore, false).await?;
        state.policy()?;
        let mut record = state.record(name);
        change(&state, &mut record)?;
        if state::commit(datastore, state.replacing(name, Some(&record))).await? {
            return Ok(());
        }
    }
}

/// A command on one volume, which reports its progress line by line.
pub struct VolumeCommand<'a> {
    /// The server that is asked.
    pub datastore: &'a ClientTarget,
    /// The name of the PersistentVolume.
    pub name: &'a str,
    /// The receiver of the lines.
    pub print: &'a mut dyn FnMut(&str),
}

impl VolumeCommand<'_> {
    async fn read(&self) -> Result<(VolumeClusterState, Volume)> {
        let state = VolumeClusterState::read(self.datastore, false).await?;
        state.policy()?;
        let deleted = || {
            let name = self.name;
            VolumeFailure::other(format!(
                "it was deleted; restore it into a new claim with --from {name}"
            ))
        };
        let volume = state.volumes.get(self.name).cloned().ok_or_else(deleted)?;
        Ok((state, volume))
    }

    /// Backs the volume up to each of its targets.
    pub async fn backup(&mut self, force: bool) -> Result<()> {
        let (state, volume) = self.read().await?;
        if let Some(reason) = volume.exclusion {
            return Err(VolumeFailure::other(format!("it is {reason}")));
        }
        if !state.board_of(&volume.node).is_some_and(|board| board.is_up) {
            return Err(VolumeFailure::other(format!("its node {} is unreachable", volume.node)));
        }
        let (targets, mut result) = (schedule::targets(&state, &volume), Ok(()));
        if targets.is_empty() {
            return Err(VolumeFailure::other(
                "no other server, disk or S3 bucket can receive a copy",
            ));
        }
        for target in targets {
            result = result.and(self.request(VolumeAction::Backup { target, force }).await);
        }
        result
    }

    /// Restores the volume, and moves it if the options name another node.
    pub async fn restore(&mut self, options: &RestoreOptions) -> Result<()> {
        let (mut state, volume) = self.read().await?;
        let node = options.to.clone().unwrap_or_else(|| volume.node.clone());
        let usage = ClaimUsage::read(self.datastore, &volume).await?;
        restore_plan::check(&state, &volume, &usage, &node)?;
        let wants_newest = options.at == GenerationChoice::Newest && options.from.is_none();
        // Repeating a move must not roll the volume back to its last copy.
        let only_if_missing =
            options.only_if_missing || (wants_newest && options.to.as_ref() == Some(&volume.node));
        let is_old_node_up = state.board_of(&volume.node).is_some_and(|board| board.is_up);
        if wants_newest && node != volume.node && is_old_node_up {
            (self.print)(&format!("making a last backup on {}", volume.node));
            match self.backup(false).await {
                Err(failure) if failure.kind == VolumeFailureKind::Missing => {
                    (self.print)(&failure.message)
                }
                copied => copied.cannot("make it (--at moves an earlier generation)")?,
            }
            state = self.read().await?.0;
        }
        let source = options.from.clone().unwrap_or_else(|| volume.name.clone());
        let (target, generation) = restore_plan::choose(&state, &source, options.at)?;
        // The repository may have a newer generation than its record.
        let generation = (options.at != GenerationChoice::Newest).then_some(generation.number);
        let order = RestoreOrder { source, target, generation, node, only_if_missing };
        self.request(VolumeAction::Restore(order.clone())).await?;
        if order.node != volume.node {
            (self.print)(&format!("moved from {} to {}", volume.node, order.node));
        }
        Ok(())
    }

    /// Records a request in place of an earlier one, and waits for its outcome.
    async fn request(&mut self, action: VolumeAction) -> Result<()> {
        let id = host::env().entropy.next_u64();
        change_record(self.datastore, self.name, |state, record| {
            let is_backup = matches!(action, VolumeAction::Backup { .. });
            if is_backup && schedule::is_being_restored(state, record) {
                return Err(VolumeFailure::other("a restore of it has not finished"));
            }
            let (action, progress) = (action.clone(), String::new());
            let (time, starts, outcome) = (state.now, 0, None);
            record.request = Some(VolumeRequest { id, action, time, starts, progress, outcome });
            Ok(())
        })
        .await?;
        let mut printed = String::new();
        for poll in 1_u32.. {
            tokio::time::sleep(POLL).await;
            let state = VolumeClusterState::read(self.datastore, true).await;
            let state = state.cannot("follow the request, which continues")?;
            // A server that is asked locally may not have applied the request yet.
            let request = match state.record(self.name).request.filter(|it| it.id == id) {
                Some(request) => Some(request),
                None => self.read().await?.0.record(self.name).request.filter(|it| it.id == id),
            };
            let request =
                request.ok_or_else(|| VolumeFailure::other("another command replaced it"))?;
            if let Some(outcome) = request.outcome {
                return outcome.map(|summary| (self.print)(&summary));
            } else if !request.is_pending(state.now) {
                break;
            } else if request.progress != printed {
                printed = request.progress;
                (self.print)(&printed);
            } else if poll == SLOW_START_POLLS && request.starts == 0 {
                (self.print)(
                    "waiting for the board; see `journalctl -u k3s-server-volume-agent` there",
                );
            }
        }
        Err(VolumeFailure::other("its board did not carry out the request in time"))
    }
}
