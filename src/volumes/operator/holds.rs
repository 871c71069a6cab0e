//! Stops the pods whose data a restore replaces, and lets them start again.
//!
//! The apps of one namespace may be replicas of one database, which could resync from an empty
//! peer. So a restore of several apps stops all of them first. Their holds outlast a failure or an
//! interruption, until the command has succeeded or the operator runs `volume release`.

use std::collections::BTreeSet;

use super::requests::{ClusterAccess, Operator, VOLUMES_PER_WRITE};
use crate::changes::VolumeChanges;
use crate::failure::{Result, VolumeFailure};
use crate::records::{DirectoryState, HoldScope};
use crate::restore::advice::{self, VolumeRestore};
use crate::restore::command::RestoreCommand;
use crate::restore::plan::{RestoreProgress, RestoreStep};
use crate::restore::selection::is_established;
use crate::state::{Volume, VolumeClusterState};
use crate::{apps, choice, jobs, schedule};

/// The seconds for which a command waits until pods have ended or can start. K3s may be starting.
pub(super) const STOP_TIMEOUT: u64 = 600;

/// Returns whether a volume's pods run without the data that a command is meant to give them.
fn runs_empty(state: &VolumeClusterState, command: &RestoreCommand, volume: &Volume) -> bool {
    let all = choice::candidates(state, volume);
    let is_empty = state.live_directory(volume).is_some_and(|it| it.state == DirectoryState::Empty);
    choice::has_started_empty(volume, &all)
        || (is_empty && all.iter().any(|it| it.bytes != Some(0)))
        || (command.namespace.is_some()
            && !choice::predecessors(state, volume).is_empty()
            && !is_established(state, volume))
}

/// Returns whether a volume's pods wait for its directory, and so need no hold.
fn cannot_start(state: &VolumeClusterState, volume: &Volume) -> bool {
    jobs::is_unmountable(state, volume) && !volume.is_host_path && !volume.is_held
}

/// Returns the volumes of the apps that have to wait for each other. An app whose restore cannot be
/// planned is among them if another one of its namespace is restored.
fn affected<'a>(
    state: &'a VolumeClusterState,
    command: &RestoreCommand,
) -> Result<Vec<&'a Volume>> {
    let (mut stopped, mut refused) = (Vec::new(), Vec::new());
    for volume in command.volumes(state)? {
        let app = apps::restored_together(state, volume);
        match (VolumeRestore { state, volume, command }).plan(&RestoreProgress::default()) {
            _ if volume.is_held => stopped.push(volume),
            Ok(plan) if matches!(plan.steps.first(), Some(RestoreStep::Stop(_))) => {
                stopped.push(volume)
            }
            Ok(plan) if !plan.steps.is_empty() && cannot_start(state, volume) => {
                stopped.push(volume)
            }
            Err(_) if app.iter().any(|it| runs_empty(state, command, it)) => refused.push(volume),
            Ok(_) | Err(_) => {}
        }
    }
    refused.retain(|it| stopped.iter().any(|other| other.namespace() == it.namespace()));
    Ok([stopped, refused].concat())
}

impl<A: ClusterAccess> Operator<A> {
    /// Stops the pods of all apps that a command restores together, and returns their volumes.
    pub(super) async fn stop_together(
        &mut self,
        state: &VolumeClusterState,
        command: &RestoreCommand,
    ) -> Result<BTreeSet<String>> {
        let Some(scope) = command.joint_scope() else { return Ok(BTreeSet::new()) };
        let all = affected(state, command)?;
        let (mut stopped, mut kept) = (Vec::new(), Vec::new());
        for volume in all.iter().filter(|it| !cannot_start(state, it)) {
            let pods = apps::pods_on(state, volume, &volume.node);
            if !volume.is_pinned || pods.iter().any(|user| user.pod.controller().is_none()) {
                continue;
            } else if !pods.is_empty() {
                let (label, pods) = (volume.label(), apps::names(&pods));
                self.access
                    .print(&format!("{label}: stopping {pods} until all apps have their data"));
            }
            let app = apps::restored_together(state, volume);
            let is_other_app = |it: &&Volume| {
                it.namespace() == volume.namespace() && app.iter().all(|own| own.name != it.name)
            };
            kept.extend(all.iter().any(is_other_app).then(|| volume.name.clone()));
            stopped.push(volume.name.clone());
        }
        if self.stop(&stopped).await? {
            self.refresh(&stopped).await?;
        }
        self.change_each(&kept, &|state, changes, name| {
            changes.record(name).held_by = state.record(name).held_by.max(Some(scope));
        })
        .await?;
        Ok(all.iter().map(|volume| volume.name.clone()).collect())
    }

    /// Holds volumes, and waits until their pods have ended. Returns whether they had any.
    pub(super) async fn stop(&mut self, names: &[String]) -> Result<bool> {
        self.held.extend(names.iter().cloned());
        // The hold comes first, so that the scheduler sees it before a controller replaces a pod.
        self.change_each(names, &|state, changes, name| {
            state.volumes.get(name).into_iter().for_each(|it| changes.hold(it));
        })
        .await?;
        let began = self.read().await?.now;
        let stop = |state: &VolumeClusterState, changes: &mut VolumeChanges<'_>| {
            let volumes = names.iter().filter_map(|name| state.volumes.get(name));
            let pods: Vec<_> = volumes.flat_map(|it| apps::pods_on(state, it, &it.node)).collect();
            let running = pods.iter().filter(|it| it.pod.metadata.deletion_timestamp.is_none());
            running.take(VOLUMES_PER_WRITE).for_each(|pod| changes.stop(pod));
            // No kubelet confirms the end of a pod on a board that is off.
            let pods = Vec::from_iter(
                pods.into_iter().filter(|it| it.node().is_some_and(|node| state.is_up(node))),
            );
            if !pods.is_empty() && STOP_TIMEOUT < state.now.abs_diff(began) {
                let message = format!("these pods have not ended: {}", apps::names(&pods));
                let fix =
                    "check K3s on their node with `k3s-server status`, and repeat the command";
                return Err(VolumeFailure::other(message).with_fix(fix));
            }
            Ok(!pods.is_empty())
        };
        let mut had_pods = false;
        while self.change(&stop).await? {
            had_pods = true;
            self.poll().await?;
        }
        Ok(had_pods)
    }

    /// Lets the pods start again, except where a board is still replacing their data, or where they
    /// wait for an app that a command of this scope has not restored.
    pub(super) async fn end_holds(
        &mut self,
        scope: Option<HoldScope>,
        unfinished: &BTreeSet<&str>,
    ) -> Result<()> {
        let held = Vec::from_iter(std::mem::take(&mut self.held));
        self.change_each(&held, &|state, changes, name| {
            let (Some(volume), record) = (state.volumes.get(name), state.record(name)) else {
                return;
            };
            let finished = scope.filter(|_| !unfinished.contains(volume.namespace()));
            if record.pending_restore(state.now).is_none() && record.held_by <= finished {
                changes.end_hold(volume);
            }
        })
        .await
    }

    /// Adds the pods that are still held, and the way to start them, to the result of a restore.
    pub(super) async fn report_kept_holds(
        &mut self,
        volumes: &[&Volume],
        mut result: Result<()>,
    ) -> Result<()> {
        let state = self.read().await?;
        for namespace in BTreeSet::from_iter(volumes.iter().map(|it| it.namespace())) {
            let held =
                || state.bound_volumes().filter(|it| it.is_held && it.namespace() == namespace);
            let Some(scope) = held().filter_map(|it| state.record(&it.name).held_by).max() else {
                continue;
            };
            let pods = held().flat_map(|volume| {
                let has_pod = apps::users(&state, volume).any(|it| it.stored.is_some());
                apps::users(&state, volume).filter(move |it| it.stored.is_some() == has_pod)
            });
            let names = Vec::from_iter(BTreeSet::from_iter(pods.map(|it| &*it.pod.metadata.name)));
            let line = format!(
                "these pods in {namespace} are held until all apps there have their data: {}",
                names.join(", ")
            );
            match &mut result {
                Err(failure) => {
                    failure.message += &format!("\n{line}");
                    failure.fix =
                        Some(advice::after_kept_hold(failure.fix.as_deref(), scope, namespace));
                }
                Ok(()) => {
                    let fix = advice::after_kept_hold(None, scope, namespace);
                    [&*line].into_iter().chain(fix.lines()).for_each(|it| self.access.print(it));
                }
            }
        }
        result
    }

    /// Lets the pods start that a restore of several apps has left held.
    pub async fn release(&mut self, namespace: Option<&str>) -> Result<()> {
        let state = self.read().await?;
        let all = state.volumes.values().filter(|it| state.record(&it.name).held_by.is_some());
        let all: Vec<_> =
            all.filter(|it| namespace.is_none_or(|own| own == it.namespace())).collect();
        if let Some(busy) = all.iter().find(|it| schedule::is_being_restored(&state, &it.name)) {
            let failure = VolumeFailure::other("its board is still restoring it");
            return Err(failure
                .with_fix("repeat the command when that has ended")
                .of(busy.label()));
        }
        let names = Vec::from_iter(all.iter().map(|it| it.name.clone()));
        self.change_each(&names, &|state, changes, name| {
            state.volumes.get(name).into_iter().for_each(|it| changes.end_hold(it));
        })
        .await?;
        all.iter().for_each(|it| self.access.print(&format!("{}: its pods may start", it.label())));
        if all.is_empty() {
            self.access.print("No restore has left a pod held.");
        }
        Ok(())
    }
}
