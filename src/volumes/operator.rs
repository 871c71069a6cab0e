//! Implements the operator's commands. Each one changes a record, and the boards do the work, so a
//! command that is interrupted leaves nothing half done.

use std::time::{Duration, Instant};

use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::protocol::PRESENT;
use crate::records::{
    BackupPolicy, BackupTarget, SurveyRequest, VolumeAction, VolumeRecord, VolumeRequest,
};
use crate::restore_plan::{self, ClaimUsage, RestoreOptions, RestorePlan, RestoreStep};
use crate::state::{self, Volume, VolumeClusterState};
use crate::{schedule, survey};
use k3s_server_appliance::boards::record::{self, RevisedRecord};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::host;
use k3s_server_cluster::client::ClientTarget;

const DEFAULT_INTERVAL_SECONDS: u32 = 6 * 3_600;
const DEFAULT_KEEP: u16 = 8;

const POLL: Duration = Duration::from_millis(500);

/// The time for which a command waits for surveys. A board may be busy with a long backup.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(90);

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

/// Returns the name of the PersistentVolume that the operator means by `NAMESPACE/CLAIM`, by a
/// claim's name alone, or by its own name. A claim means the volume that is bound to it, or else
/// one that it has released, or else a deleted one.
pub fn resolve(state: &VolumeClusterState, text: &str) -> Result<String> {
    resolve_except(state, text, "")
}

/// Resolves a name like [`resolve`], but a claim does not mean the volume `except`.
pub fn resolve_except(state: &VolumeClusterState, text: &str, except: &str) -> Result<String> {
    let is_meant = |name: &str, claim: &str| {
        let is_claim = claim == text || claim.split_once('/').is_some_and(|(_, it)| it == text);
        name == text || (is_claim && name != except)
    };
    let existing = state.volumes.values().map(|it| (u8::from(it.is_released), &it.name, &it.claim));
    let recorded = state.records.iter().map(|(name, (record, _))| (2, name, &record.claim));
    let all: Vec<_> =
        existing.chain(recorded).filter(|(_, name, claim)| is_meant(name, claim)).collect();
    let best = all.iter().map(|(rank, ..)| *rank).min();
    let found = all.iter().filter(|(rank, ..)| Some(*rank) == best);
    let found: Vec<_> = found.map(|(_, name, claim)| (*name, *claim)).collect();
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
        policy.is_keep_explicit |= change.keep.is_some();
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

/// Has all running boards compare the records with their directories and repositories, and examine
/// the files of `volumes`. Returns the boards that did not finish in time.
pub async fn refresh(datastore: &ClientTarget, volumes: &[String]) -> Result<Vec<String>> {
    let serial = loop {
        let RevisedRecord { value, revision } =
            record::get_through::<SurveyRequest>(datastore).await.cannot("request a survey")?;
        let (mut request, now) = (value.unwrap_or_default(), unix(host::env().clock.wall()));
        // Another command may still be waiting for its volumes.
        request.volumes.retain(|_| now.abs_diff(request.time) < SURVEY_TIMEOUT.as_secs());
        request.volumes.extend(volumes.iter().cloned());
        (request.serial, request.time) = (request.serial + 1, now);
        if record::swap_through(datastore, revision, Some(&request))
            .await
            .cannot("request a survey")?
        {
            break request.serial;
        }
    };
    let began = Instant::now();
    loop {
        let state = VolumeClusterState::read(datastore, true).await?;
        let awaited = state.boards.iter().filter(|board| survey::is_awaited(&state, board, serial));
        let awaited: Vec<_> = awaited.map(|board| board.name.clone()).collect();
        if awaited.is_empty() || SURVEY_TIMEOUT < began.elapsed() {
            return Ok(awaited);
        }
        tokio::time::sleep(POLL).await;
    }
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
        self.backup_to_each(force, false).await?.into_iter().try_for_each(|(_, result)| result)
    }

    async fn backup_to_each(
        &mut self,
        force: bool,
        follows_restore: bool,
    ) -> Result<Vec<(BackupTarget, Result<()>)>> {
        let (state, volume) = self.read().await?;
        if let Some(reason) = volume.exclusion {
            return Err(VolumeFailure::other(format!("it is {reason}")));
        }
        if !state.board_of(&volume.node).is_some_and(|board| board.is_up) {
            return Err(VolumeFailure::other(format!("its node {} is unreachable", volume.node)));
        }
        let (targets, mut results) = (schedule::targets(&state, &volume), Vec::new());
        if targets.is_empty() {
            return Err(VolumeFailure::other(
                "no other server, disk or S3 bucket can receive a copy",
            ));
        }
        for target in targets {
            let action = VolumeAction::Backup { target: target.clone(), force, follows_restore };
            results.push((target, self.request(action).await));
        }
        Ok(results)
    }

    /// Makes a backup before the volume leaves its node, or before the server `leaving` leaves the
    /// cluster. One copy that stays reachable is enough.
    pub async fn last_copy(&mut self, leaving: Option<&str>) -> Result<()> {
        let node = self.read().await?.1.node;
        (self.print)(&format!("making a last backup on {node}"));
        let mut results = self.backup_to_each(false, false).await?;
        results.retain(|(target, _)| {
            !matches!(target, BackupTarget::Disk { server, .. } if Some(&**server) == leaving)
        });
        let failures: Vec<_> = results.iter().filter_map(|(_, it)| it.clone().err()).collect();
        if failures.len() == results.len() {
            let none = || VolumeFailure::other("no target would remain to hold a copy");
            return Err(failures.into_iter().next().unwrap_or_else(none));
        }
        failures.iter().for_each(|failure| (self.print)(&failure.message));
        Ok(())
    }

    /// Restores the volume, and moves it if the options name another node or its newest data is on
    /// one. Returns whether anything changed. The caller has called [`refresh`].
    pub async fn restore(&mut self, options: &RestoreOptions) -> Result<bool> {
        let (mut options, mut has_last_copy) = (options.clone(), false);
        loop {
            let (state, volume) = self.read().await?;
            let usage = ClaimUsage::read(self.datastore, &volume).await?;
            if let Some(node) = &options.to {
                restore_plan::check(&state, &volume, &usage, node)?;
            }
            let RestorePlan { step, notes } =
                restore_plan::plan(&state, &volume, &options, has_last_copy)?;
            let order = match step {
                RestoreStep::Nothing => {
                    (self.print)(PRESENT);
                    return Ok(false);
                }
                RestoreStep::LastCopy => {
                    match self.last_copy(None).await {
                        Err(failure) if failure.kind == VolumeFailureKind::Missing => {
                            (self.print)(&failure.message)
                        }
                        copied => copied.map_err(|failure| {
                            let action = "cannot make it (--at moves an earlier generation)";
                            VolumeFailure { message: format!("{action}: {failure}"), ..failure }
                        })?,
                    }
                    has_last_copy = true;
                    continue;
                }
                RestoreStep::Order(order) => order,
            };
            restore_plan::check(&state, &volume, &usage, &order.node)?;
            notes.iter().for_each(|note| (self.print)(note));
            self.request(VolumeAction::Restore(order.clone())).await.map_err(|failure| {
                let is_in_use = failure.kind == VolumeFailureKind::InUse && failure.fix.is_none();
                if is_in_use && !usage.pods.is_empty() {
                    failure.with_fix(usage.how_to_stop(&volume))
                } else {
                    failure
                }
            })?;
            if order.node != volume.node {
                (self.print)(&format!("moved from {} to {}", volume.node, order.node));
            }
            if options.to.as_ref().is_some_and(|to| *to != order.node) {
                (options, has_last_copy) =
                    (RestoreOptions { to: options.to, ..Default::default() }, false);
                continue;
            }
            if order.basis.is_some_and(|basis| basis.needs_backup) && volume.exclusion.is_none() {
                self.back_up_restored_data().await;
            }
            return Ok(true);
        }
    }

    /// Makes the restored data the newest generation on all targets. The restore has succeeded
    /// whatever happens here, and the schedule repeats a backup that fails.
    async fn back_up_restored_data(&mut self) {
        let results = self.backup_to_each(false, true).await;
        if let Err(failure) = results.and_then(|all| all.into_iter().try_for_each(|it| it.1)) {
            (self.print)(&format!("not every target has the restored data yet: {failure}"));
        }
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
            schedule::complete_backup_after_restore(record, "the restored data has a copy");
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
