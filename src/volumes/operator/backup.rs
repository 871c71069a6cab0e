//! Implements `volume backup`, and the backups before and after a restore.

use std::collections::BTreeMap;

use super::requests::{ClusterAccess, Operator};
use super::reservation::{NeededBoards, ReservedFor};
use crate::failure::{Result, VolumeFailure};
use crate::records::{BackupTarget, Repository, VolumeAction};
use crate::restore::{advice, command};
use crate::state::{Volume, VolumeClusterState};
use crate::{apps, schedule};
use k3s_server_appliance::conditions::formatting::size;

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

/// One backup of a volume.
struct Attempt {
    target: BackupTarget,
    result: Result<()>,
}

impl Attempt {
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
        let volumes = match claim {
            Some(claim) => vec![command::existing(&state, &command::resolve(&state, claim)?)?],
            None => {
                state.volumes.values().filter(|it| schedule::is_scheduled(&state, it)).collect()
            }
        };
        let names: Vec<_> = volumes.iter().map(|volume| volume.name.clone()).collect();
        if names.is_empty() {
            self.access.print("No volume qualifies; `k3s-server volume list` shows them all.");
        } else if force {
            self.reserve(&NeededBoards::of(&state, &names), ReservedFor::Backup).await?;
            // The directory supersedes all others, so the cluster has to know those.
            let others = state.other_volumes(volumes[0]).into_iter().map(str::to_owned);
            self.refresh(&Vec::from_iter(others.chain(names.clone()))).await?;
        }
        self.copy_to_all(&names, if force { BackupPurpose::Force } else { BackupPurpose::Copy })
            .await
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
            let none = || Err(VolumeFailure::other("no target would remain to hold a copy"));
            staying.map(|it| it.result).min_by_key(Result::is_err).unwrap_or_else(none)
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

            let action = VolumeAction::Backup {
                target: target.clone(),
                force: purpose == BackupPurpose::Force,
                follows_restore: purpose == BackupPurpose::AfterRestore,
            };
            let result = self.request(&[(name.clone(), action)]).await;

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
            if let Err(failure) = targets(&state, volume).and_then(|_| judge(made)) {
                failures.push(failure.of(volume.label()));
            }
        }
        VolumeFailure::check_all(&failures)
    }
}

/// Returns the volume and the target of the next backup to attempt. Cards come first.
fn next_backup(
    state: &VolumeClusterState,
    names: &[String],
    attempts: &BTreeMap<String, Attempts>,
) -> Option<(String, BackupTarget)> {
    let mut remaining = Vec::new();
    for volume in names.iter().filter_map(|name| state.volumes.get(name)) {
        let made = attempts.get(&volume.name).map(Vec::as_slice).unwrap_or_default();
        for target in targets(state, volume).unwrap_or_default() {
            if !made.iter().any(|attempt| attempt.settles(&target)) {
                remaining.push((volume.name.clone(), target));
            }
        }
    }
    remaining.into_iter().min_by_key(|(_, target)| !target.is_card())
}

/// Returns the targets of a requested backup, or the reason why none can be made.
fn targets(state: &VolumeClusterState, volume: &Volume) -> Result<Vec<BackupTarget>> {
    let targets = schedule::targets_now(state, volume);
    match volume.exclusion {
        Some(reason) => Err(VolumeFailure::other(format!("it is {reason}"))),
        None if state.is_unregistered_worker(&volume.node) => {
            Err(advice::unregistered_worker(volume))
        }
        None if !state.is_up(&volume.node) => Err(advice::unreachable(&volume.node)),
        None if targets.is_empty() => {
            Err(VolumeFailure::other("no other server, disk or S3 bucket can receive a copy")
                .with_fix("add a server, or run `k3s-server volume enable` with --disk or --s3"))
        }
        None => Ok(targets),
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
        .collect()
}
