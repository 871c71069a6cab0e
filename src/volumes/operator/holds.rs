//! Stops the pods whose data a restore replaces, and lets them start again.
//!
//! The apps of one namespace may be replicas of one database, which could resync from an empty
//! peer. So a restore of several apps stops all of them first. Their holds outlast a failure or an
//! interruption, until the command has succeeded or the operator runs `volume release`.

use std::collections::BTreeSet;

use super::requests::{ClusterAccess, Operator, VOLUMES_PER_WRITE};
use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{DirectoryState, HoldScope};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::changes::VolumeChanges;
use crate::rules::restore::advice::{self, VolumeRestore};
use crate::rules::restore::command::RestoreCommand;
use crate::rules::restore::plan::{RestoreProgress, RestoreStep};
use crate::rules::restore::selection::is_established;
use crate::rules::{apps, choice, jobs, schedule};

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

/// Returns whether a restore with `--restart` would keep pods from running that can run now.
pub(super) fn would_be_stopped(state: &VolumeClusterState, volume: &Volume) -> bool {
    !cannot_start(state, volume)
        && !schedule::is_being_restored(state, &volume.name)
        && state.record(&volume.name).held_by.is_none()
}

/// Returns the volumes of the apps that have to wait for each other. An app whose restore cannot be
/// planned is among them if another one of its namespace is restored.
fn affected<'a>(
    state: &'a VolumeClusterState,
    command: &RestoreCommand,
) -> Result<Vec<&'a Volume>> {
    let mut stopped = Vec::new();
    let mut refused = Vec::new();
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

fn has_other_app_in_namespace(
    state: &VolumeClusterState,
    volume: &Volume,
    among: &[&Volume],
) -> bool {
    let app = apps::restored_together(state, volume);
    let mut neighbours = among.iter().filter(|other| other.namespace() == volume.namespace());
    neighbours.any(|neighbour| app.iter().all(|member| member.name != neighbour.name))
}

/// Stops as many pods of these volumes as fit into one transaction. Returns whether any pod has yet
/// to end, and fails if that has taken too long since `began`.
fn stop_some_pods(
    state: &VolumeClusterState,
    changes: &mut VolumeChanges<'_>,
    names: &[String],
    began: i64,
) -> Result<bool> {
    let volumes = names.iter().filter_map(|name| state.volumes.get(name));
    let mut pods: Vec<_> = volumes.flat_map(|it| apps::pods_on(state, it, &it.node)).collect();
    let running = pods.iter().filter(|user| user.pod.metadata.deletion_timestamp.is_none());
    for pod in running.take(VOLUMES_PER_WRITE) {
        changes.stop(pod);
    }

    // No kubelet confirms the end of a pod on a board that is off.
    pods.retain(|pod| pod.node().is_some_and(|node| state.is_up(node)));
    if !pods.is_empty() && state.now.abs_diff(began) > STOP_TIMEOUT {
        let message = format!("these pods have not ended: {}", apps::names(&pods));
        let fix = "check K3s on their node with `k3s-server status`, and repeat the command";
        return Err(VolumeFailure::other(message).with_fix(fix));
    }
    Ok(!pods.is_empty())
}

/// Lists the pods that use these volumes. For a volume without pods, it names their workloads.
fn pod_names(state: &VolumeClusterState, volumes: &[&Volume]) -> String {
    let mut names = BTreeSet::new();
    for volume in volumes {
        let (pods, templates): (Vec<_>, Vec<_>) =
            apps::users(state, volume).partition(|user| user.stored.is_some());
        let users = if pods.is_empty() { templates } else { pods };
        names.extend(users.into_iter().map(|user| &*user.pod.metadata.name));
    }
    Vec::from_iter(names).join(", ")
}

impl<A: ClusterAccess> Operator<A> {
    /// Stops the pods of all apps that a command restores together, and returns their volumes.
    pub(super) async fn stop_together(
        &mut self,
        state: &VolumeClusterState,
        command: &RestoreCommand,
    ) -> Result<BTreeSet<String>> {
        let Some(scope) = command.joint_scope() else { return Ok(BTreeSet::new()) };
        let volumes = affected(state, command)?;

        let mut to_stop = Vec::new();
        let mut waiting_for_others = Vec::new();
        for volume in volumes.iter().filter(|volume| !cannot_start(state, volume)) {
            let pods = apps::pods_on(state, volume, &volume.node);
            let has_bare_pod = pods.iter().any(|user| user.pod.controller().is_none());
            if !volume.is_pinned || has_bare_pod {
                continue;
            }

            if !pods.is_empty() {
                self.access.print(&format!(
                    "{}: stopping {} until all apps have their data",
                    volume.label(),
                    apps::names(&pods)
                ));
            }
            to_stop.push(volume.name.clone());
            if has_other_app_in_namespace(state, volume, &volumes) {
                waiting_for_others.push(volume.name.clone());
            }
        }

        let had_pods = self.stop(&to_stop).await?;
        if had_pods {
            self.refresh(&to_stop).await?;
        }

        self.change_each(&waiting_for_others, &|state, changes, name| {
            changes.record(name).held_by = state.record(name).held_by.max(Some(scope));
        })
        .await?;
        Ok(volumes.iter().map(|volume| volume.name.clone()).collect())
    }

    /// Holds volumes, and waits until their pods have ended. Returns whether they had any.
    pub(super) async fn stop(&mut self, names: &[String]) -> Result<bool> {
        self.held.extend(names.iter().cloned());
        // The hold comes first, so that the scheduler sees it before a controller replaces a pod.
        self.change_each(names, &|state, changes, name| {
            if let Some(volume) = state.volumes.get(name) {
                changes.hold(volume);
            }
        })
        .await?;

        let began = self.read().await?.now;
        let mut had_pods = false;
        while self.change(&|state, changes| stop_some_pods(state, changes, names, began)).await? {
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
            let Some(volume) = state.volumes.get(name) else { return };
            let record = state.record(name);
            let finished = if unfinished.contains(volume.namespace()) { None } else { scope };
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
            let held: Vec<_> = state
                .bound_volumes()
                .filter(|it| it.is_held && it.namespace() == namespace)
                .collect();
            let widest_scope = held.iter().filter_map(|it| state.record(&it.name).held_by).max();
            let Some(scope) = widest_scope else { continue };

            let line = format!(
                "these pods in {namespace} are held until all apps there have their data: {}",
                pod_names(&state, &held)
            );
            match &mut result {
                Err(failure) => {
                    failure.message += &format!("\n{line}");
                    failure.fix =
                        Some(advice::after_kept_hold(failure.fix.as_deref(), scope, namespace));
                }
                Ok(()) => {
                    self.access.print(&line);
                    for step in advice::after_kept_hold(None, scope, namespace).lines() {
                        self.access.print(step);
                    }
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
            if let Some(volume) = state.volumes.get(name) {
                changes.end_hold(volume);
            }
        })
        .await?;

        for volume in &all {
            self.access.print(&format!("{}: its pods may start", volume.label()));
        }
        if all.is_empty() {
            self.access.print("No restore has left a pod held.");
        }
        Ok(())
    }
}
