//! Implements `volume backup`, and the backups before and after a restore.

use std::collections::BTreeMap;

use super::requests::{ClusterAccess, Operator};
use super::reservation::{NeededBoards, ReservedFor};
use crate::model::failure::{Result, SECOND_TARGET_STEPS, VolumeFailure, VolumeFailureKind};
use crate::model::records::{BackupExceptions, BackupTarget, Repository, VolumeAction};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::restore::{advice, command};
use crate::rules::{apps, schedule, trial};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::size;

/// The reason for a requested backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupPurpose {
    /// A new generation is wanted.
    Copy,
    /// The directory has to supersede all other data.
    Force,
    /// The targets have to show a restore.
    AfterRestore,
}

impl BackupPurpose {
    fn action(self, target: &BackupTarget) -> VolumeAction {
        VolumeAction::Backup {
            target: target.clone(),
            force: self == Self::Force,
            follows_restore: self == Self::AfterRestore,
            exceptions: BackupExceptions::default(),
        }
    }
}

/// One backup of a volume.
struct Attempt {
    target: BackupTarget,
    result: Result<()>,
}

impl Attempt {
    fn was_not_for_cards(&self) -> bool {
        use VolumeFailureKind::{Encrypted, TooLarge};
        self.target.is_card()
            && self.result.as_ref().is_err_and(|it| matches!(it.kind, TooLarge | Encrypted))
    }

    /// Returns whether no attempt on `target` has to follow. One copy on a card is enough.
    fn settles(&self, target: &BackupTarget) -> bool {
        self.target == *target || (self.result.is_ok() && self.target.is_card() == target.is_card())
    }
}

/// The attempts of one volume.
type Attempts = Vec<Attempt>;

impl<A: ClusterAccess> Operator<A> {
    /// Backs up one claim or all of them.
    pub async fn backup(&mut self, claim: Option<&str>, force: bool) -> Result<()> {
        let result = self.back_up_claims(claim, force).await;
        self.end_reservation().await;
        result
    }

    async fn back_up_claims(&mut self, claim: Option<&str>, force: bool) -> Result<()> {
        let state = self.read().await?;
        trial::refuse_changes(&state)?;
        let volumes = selected(&state, claim)?;
        let names: Vec<_> = volumes.iter().map(|volume| volume.name.clone()).collect();
        if names.is_empty() {
            self.access.print("No volume qualifies; `k3s-server volume list` shows them all.");
        } else if force {
            self.reserve(&NeededBoards::of(&state, &names), ReservedFor::Backup).await?;
            // The directory supersedes all others, so the cluster has to know those.
            let others = state.other_volumes(volumes[0]).into_iter().map(str::to_owned);
            self.refresh(&Vec::from_iter(others.chain(names.clone()))).await?;
        }

        let purpose = if force { BackupPurpose::Force } else { BackupPurpose::Copy };
        self.copy_to_all(&names, purpose).await
    }

    /// Backs up one claim or all of them to each target whose repository is damaged. A board that
    /// finds the damage again starts a new repository beside that one.
    pub async fn replace_damaged(&mut self, claim: Option<&str>) -> Result<()> {
        let result = self.back_up_damaged(claim).await;
        self.end_reservation().await;
        result
    }

    async fn back_up_damaged(&mut self, claim: Option<&str>) -> Result<()> {
        let state = self.read().await?;
        let mut damaged = Vec::new();
        for volume in selected(&state, claim)? {
            let repositories = state.record(&volume.name).repositories.iter();
            let found = repositories.filter(|it| it.is_damaged() && state.has_target(&it.target));
            damaged.extend(found.map(|repository| (volume, &repository.target)));
        }
        if damaged.is_empty() {
            self.access.print(
                "No repository is known to be damaged; `k3s-server volume backup` checks them.",
            );
            return Ok(());
        }

        let mut failures = Vec::new();
        for (volume, target) in damaged {
            if let Err(failure) = self.start_successor(&state, volume, target).await {
                failures.push(failure.of(volume.label()));
            }
        }

        // Only a survey finds the damaged repositories under their new names.
        self.refresh(&[]).await?;
        VolumeFailure::check_all(&failures)
    }

    /// Backs a volume up into a new repository, beside the damaged one on this target.
    async fn start_successor(
        &mut self,
        state: &VolumeClusterState,
        volume: &Volume,
        target: &BackupTarget,
    ) -> Result<()> {
        check_can_back_up(state, volume)?;
        self.reserve(&NeededBoards::of(state, [&volume.name]), ReservedFor::Backup).await?;

        let action = VolumeAction::Backup {
            target: target.clone(),
            force: false,
            follows_restore: false,
            exceptions: BackupExceptions { replaces_damaged: true },
        };
        self.request(&[(volume.name.clone(), action)]).await
    }

    /// Backs up volumes, and fails unless every target has got its copies.
    pub(super) async fn copy_to_all(
        &mut self,
        names: &[String],
        purpose: BackupPurpose,
    ) -> Result<()> {
        self.copy(names, purpose, &|attempts| attempts.into_iter().try_for_each(|it| it.result))
            .await
    }

    /// Backs up volumes before their server leaves the cluster.
    pub async fn last_copy(&mut self, names: &[String], server: &str) -> Result<()> {
        let needed = NeededBoards::of(&self.read().await?, names);
        self.reserve(&needed, ReservedFor::StoppedApps).await?;
        let result = self.copy_to_any(names, Some(server)).await;
        self.end_reservation().await;
        result
    }

    /// Backs up volumes, and fails unless each has got a copy that is not on the server `leaving`.
    pub(super) async fn copy_to_any(
        &mut self,
        names: &[String],
        leaving: Option<&str>,
    ) -> Result<()> {
        self.copy(names, BackupPurpose::Copy, &|attempts| {
            let staying = attempts
                .into_iter()
                .filter(|it| leaving.is_none() || it.target.server() != leaving);
            let results: Vec<_> = staying.map(|attempt| attempt.result).collect();
            if results.iter().any(Result::is_ok) {
                return Ok(());
            }
            let none = || Err(VolumeFailure::other("no target would remain to hold a copy"));
            results.into_iter().next().unwrap_or_else(none)
        })
        .await
    }

    /// Backs up each volume once to each of its targets, and lets `judge` rate its attempts. All
    /// copies between servers come first, because the second target may be slow or hang.
    async fn copy(
        &mut self,
        names: &[String],
        purpose: BackupPurpose,
        judge: &dyn Fn(Attempts) -> Result<()>,
    ) -> Result<()> {
        let mut attempts = BTreeMap::<String, Attempts>::new();
        let mut state = self.read().await?;

        while let Some((name, target)) = next_backup(&state, names, &attempts) {
            // One board is reserved at a time, so that a long backup delays no other's schedule.
            let needed = NeededBoards::of(&state, [&name]);
            if !self.reserved().covers(&needed) {
                self.reserve(&needed, ReservedFor::Backup).await?;
            }

            let result = self.request(&[(name.clone(), purpose.action(&target))]).await;

            let before = std::mem::replace(&mut state, self.read().await?);
            for (other, repository) in companions(&before, &state, &name, &target) {
                if repository.failure.is_none()
                    && let Some(made) = repository.newest()
                {
                    self.access.print(&format!(
                        "{}: generation {} ({}) is on {target}",
                        other.claim,
                        made.number,
                        size(made.bytes)
                    ));
                }
                let result = repository.failure.clone().map_or(Ok(()), Err);
                attempts
                    .entry(other.name.clone())
                    .or_default()
                    .push(Attempt { target: target.clone(), result });
            }
            attempts.entry(name).or_default().push(Attempt { target, result });
        }

        let mut failures = Vec::new();
        for name in names {
            let volume = command::existing(&state, name)?;
            let mut made = attempts.remove(name).unwrap_or_default();
            // Another server may have taken the place of a receiver that has failed.
            if made.iter().any(|attempt| attempt.target.is_card() && attempt.result.is_ok()) {
                made.retain(|attempt| attempt.result.is_ok() || !attempt.target.is_card());
            }
            // The second target is the fix for a volume that no card can or may receive.
            if made.iter().any(|attempt| attempt.result.is_ok()) {
                made.retain(|attempt| !attempt.was_not_for_cards());
            }
            if let Err(failure) = check_can_back_up(&state, volume).and_then(|()| judge(made)) {
                failures.push(failure.of(volume.label()));
            }
        }
        VolumeFailure::check_all(&failures)
    }
}

/// Returns the volume of a claim, or else all that the schedule copies.
fn selected<'a>(state: &'a VolumeClusterState, claim: Option<&str>) -> Result<Vec<&'a Volume>> {
    match claim {
        Some(claim) => Ok(vec![command::existing(state, &command::resolve(state, claim)?)?]),
        None => Ok(state.volumes.values().filter(|it| schedule::is_scheduled(state, it)).collect()),
    }
}

/// Returns the volume and the target of the next backup to attempt. Cards come first.
fn next_backup(
    state: &VolumeClusterState,
    names: &[String],
    attempts: &BTreeMap<String, Attempts>,
) -> Option<(String, BackupTarget)> {
    let mut remaining = Vec::new();
    let volumes = names.iter().filter_map(|name| state.volumes.get(name));
    for volume in volumes.filter(|volume| check_can_back_up(state, volume).is_ok()) {
        let made = attempts.get(&volume.name).map(Vec::as_slice).unwrap_or_default();
        for target in schedule::targets_now(state, volume) {
            if !made.iter().any(|attempt| attempt.settles(&target)) {
                remaining.push((volume.name.clone(), target));
            }
        }
    }
    remaining.into_iter().min_by_key(|(_, target)| !target.is_card())
}

/// Fails with the reason why no backup of a volume can be requested.
fn check_can_back_up(state: &VolumeClusterState, volume: &Volume) -> Result<()> {
    let targets = schedule::targets_now(state, volume);
    match volume.exclusion {
        Some(reason) => Err(VolumeFailure::other(format!("it is {reason}"))),
        None if state.is_unregistered_worker(&volume.node) => {
            Err(advice::unregistered_worker(volume))
        }
        None if !state.is_up(&volume.node) => Err(advice::unreachable(&volume.node)),
        None if targets.is_empty() && state.is_kept_off_cards(volume) => {
            Err(advice::kept_off_cards(volume))
        }
        None if targets.is_empty() => {
            Err(VolumeFailure::other("no other server, disk or S3 bucket can receive a copy")
                .with_fix(fix_steps::numbered(
                    SECOND_TARGET_STEPS.into_iter().chain(["or add a server"]),
                )))
        }
        None => Ok(()),
    }
}

/// Returns the other volumes that the job of a volume has copied to a target since `before`.
fn companions<'a>(
    before: &VolumeClusterState,
    state: &'a VolumeClusterState,
    name: &str,
    target: &BackupTarget,
) -> Vec<(&'a Volume, &'a Repository)> {
    let Some(volume) = state.volumes.get(name) else { return Vec::new() };
    let attempted_at = state.record(name).repository(target).map(|it| it.attempted_at);
    if attempted_at == before.record(name).repository(target).map(|it| it.attempted_at) {
        return Vec::new();
    }

    apps::copied_together(state, volume)
        .into_iter()
        .skip(1)
        .filter_map(|other| Some((other, state.record(&other.name).repository(target)?)))
        .filter(|(_, repository)| Some(repository.attempted_at) == attempted_at)
        .filter(|(_, repository)| repository.space_request.is_none() || repository.is_refused())
        .collect()
}
