//! Implements `volume restore`: it carries out the plan of one app after the other, while
//! `holds` keeps the pods of all of them stopped.

use std::collections::{BTreeMap, BTreeSet};

use super::backup::BackupPurpose;
use super::holds::{STOP_TIMEOUT, would_be_stopped};
use super::requests::{ClusterAccess, Operator, StateRead};
use super::reservation::{NeededBoards, ReservedFor};
use super::waiting::BoardsFree;
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::records::{RestoreOrder, VolumeAction};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::restore::advice::{self, VolumeRestore};
use crate::rules::restore::command::{
    RestoreCommand, RestoreIntent, existing, fix_for_deleted_app,
};
use crate::rules::restore::plan::{RestorePlan, RestoreProgress, RestoreStep};
use crate::rules::restore::selection::is_established;
use crate::rules::{apps, choice};
use k3s_server_base::fix_steps::quoted;

/// The number of times that a restore is planned again after its premises have failed.
const REPLANS_MAX: u32 = 2;

/// The seconds for which a command waits until new claims have volumes.
const BIND_TIMEOUT: u64 = 120;

/// The volumes that a command has dealt with.
#[derive(Default)]
struct RestoreSummary {
    planned: BTreeSet<String>,
    has_changes: bool,
    needs_backup: BTreeSet<String>,
    /// The volumes that have left their nodes, or would do so without `--dry-run`.
    moved: BTreeSet<String>,
    failures: Vec<VolumeFailure>,
    /// The failures of the volumes that were left out because their boards are unreachable.
    skipped: Vec<VolumeFailure>,
}

impl<A: ClusterAccess> Operator<A> {
    /// Restores or moves the apps that a command is about, and continues after a failure.
    pub async fn restore(&mut self, command: &RestoreCommand) -> Result<()> {
        self.is_awaited_by_app = !command.only.is_empty();
        let result = self.restore_and_back_up(command).await;
        self.end_reservation().await;

        // Turning backups on, which is the fix otherwise, brings no deleted app back.
        if result.is_err()
            && let Some(namespace) = &command.namespace
            && let Ok(state) = self.access.read(StateRead::Local).await
            && let Err(failure) = state.policy()
        {
            return Err(failure.with_fix(format!(
                "`k3s-server undelete {}` brings back a deleted app with its retained volumes, and \
                 `k3s-server volume enable` copies volumes from now on",
                quoted(namespace)
            )));
        }
        result
    }

    async fn restore_and_back_up(&mut self, command: &RestoreCommand) -> Result<()> {
        let state = self.wait_for_new_volumes(command).await?;
        if !command.is_dry_run {
            // This precedes the survey, because an interrupted backup would start again after it.
            self.reserve(&likely_boards(&state, command)?, ReservedFor::StoppedApps).await?;
        }
        self.refresh(&examined(&state, command)?).await?;

        let state = self.reserve_planned_boards(command).await?;
        let volumes = command.volumes(&state)?;
        let mut summary = self.restore_apps(&state, command, &volumes).await?;
        let mut lines = newer_claims(&state, &summary.moved);
        lines.extend(remarks(&state, command, &volumes));
        for line in lines {
            self.access.print(&line);
        }

        // The restore has succeeded whatever happens here, and the schedule repeats a failed
        // backup.
        let restored = Vec::from_iter(summary.needs_backup);
        if let Err(failure) = self.copy_restored(&restored).await {
            self.access.print(&format!("not every target has the restored data yet: {failure}"));
        }

        if !summary.has_changes || command.may_restart {
            summary.failures.extend(summary.skipped);
        }
        if volumes.is_empty() {
            summary.failures.extend(unknown_scope(&state, command));
        }
        self.report_kept_holds(&volumes, VolumeFailure::check_all(&summary.failures)).await
    }

    async fn copy_restored(&mut self, names: &[String]) -> Result<()> {
        if !names.is_empty() {
            let needed = NeededBoards::of(&self.read().await?, names);
            self.reserve(&needed, ReservedFor::Backup).await?;
        }
        self.copy_to_all(names, BackupPurpose::AfterRestore).await
    }

    /// Reserves only the boards that the plans of all apps need, and returns the state. If the apps
    /// are stopped together, it waits until all those boards are free.
    async fn reserve_planned_boards(
        &mut self,
        command: &RestoreCommand,
    ) -> Result<VolumeClusterState> {
        loop {
            let state = self.read().await?;
            if command.is_dry_run {
                return Ok(state);
            }

            let needed = planned_boards(&state, command)?;
            self.reserve(&needed, ReservedFor::StoppedApps).await?;
            if command.joint_scope().is_none() || !stops_an_app(&state, &needed) {
                return Ok(state);
            }
            let examined = examined(&state, command)?;
            if self.wait_for_boards(&needed, &examined).await? == BoardsFree::AtOnce {
                return Ok(state);
            }
        }
    }

    /// Reserves the boards of one app's plan. If the command is about to stop that app, it waits
    /// until they are free.
    async fn prepare_boards(
        &mut self,
        state: &VolumeClusterState,
        command: &RestoreCommand,
        plan: &RestorePlan,
    ) -> Result<BoardsFree> {
        if command.is_dry_run {
            return Ok(BoardsFree::AtOnce);
        }

        let mut needed = NeededBoards::default();
        needed.add_plan(state, plan);
        let mut reserved = self.reserved();
        if !reserved.covers(&needed) {
            reserved.extend(&needed);
            self.reserve(&reserved, ReservedFor::StoppedApps).await?;
        }

        // The hold has lapsed if a move has waited for a board that was off.
        let mut held = self.held.intersection(&needed.volumes);
        let has_stopped_app = held.any(|name| state.volumes.get(name).is_some_and(|it| it.is_held));
        if !command.may_restart || has_stopped_app || !stops_an_app(state, &needed) {
            return Ok(BoardsFree::AtOnce);
        }
        self.wait_for_boards(&needed, &examined(state, command)?).await
    }

    /// Waits for a limited time until the recreated claims have volumes, and returns the state.
    async fn wait_for_new_volumes(
        &mut self,
        command: &RestoreCommand,
    ) -> Result<VolumeClusterState> {
        let mut state = self.read().await?;
        let began = state.now;
        while !command.is_dry_run
            && unbound(&state, command).is_some()
            && state.now.abs_diff(began) < BIND_TIMEOUT
        {
            state = self.poll().await?;
        }
        Ok(state)
    }

    /// Stops the apps of these volumes, restores each, and starts those that need not wait.
    async fn restore_apps(
        &mut self,
        state: &VolumeClusterState,
        command: &RestoreCommand,
        volumes: &[&Volume],
    ) -> Result<RestoreSummary> {
        let mut summary = RestoreSummary::default();
        summary.failures.extend(unbound(state, command));
        let stopped_together = self.stop_together(state, command).await?;

        let mut unfinished_namespaces = BTreeSet::new();
        for volume in volumes {
            let Volume { name, claim, node, .. } = volume;
            let mut is_unfinished = false;

            if command.intent() == RestoreIntent::Missing && !state.is_up(node) {
                self.access.print(&format!("{claim}: skipped, because {node} is unreachable"));
                summary.skipped.push(advice::unreachable(node).of(claim));
                is_unfinished = true;
            } else if !summary.planned.contains(name) {
                let app = apps::restored_together(state, volume);
                summary.planned.extend(app.iter().map(|member| member.name.clone()));
                if let Err(failure) = self.restore_app(volume, command, &mut summary).await {
                    summary.failures.push(failure);
                    is_unfinished = true;
                }
                if command.joint_scope().is_none() {
                    self.end_holds(None, &unfinished_namespaces).await?;
                }
            }

            if is_unfinished && stopped_together.contains(name) {
                unfinished_namespaces.insert(volume.namespace());
            }
        }

        self.end_holds(command.joint_scope(), &unfinished_namespaces).await?;
        Ok(summary)
    }

    /// Carries out the first step of an app's plan, and plans again, until no step is left.
    async fn restore_app(
        &mut self,
        volume: &Volume,
        command: &RestoreCommand,
        summary: &mut RestoreSummary,
    ) -> Result<()> {
        let mut progress = RestoreProgress::default();
        loop {
            let state = &self.read().await?;
            let volume = existing(state, &volume.name)?;
            let label = volume.label();
            let plan = VolumeRestore { state, volume, command }.plan(&progress)?;

            let names: Vec<_> = plan.destinations.keys().cloned().collect();
            summary.planned.extend(names.clone());
            let boards = self.prepare_boards(state, command, &plan).await;
            if boards.map_err(|failure| failure.of(label))? == BoardsFree::AfterWaiting {
                continue;
            }

            summary.has_changes |= !plan.steps.is_empty();
            for line in announcements(state, command, &plan, &progress) {
                self.access.print(&line);
            }
            if command.is_dry_run {
                let moves =
                    plan.destinations.iter().filter(|(name, to)| state.volumes[*name].node != **to);
                summary.moved.extend(moves.map(|(name, _)| name.clone()));
                return Ok(());
            }

            if command.may_restart {
                // An interrupted command may have left its holds.
                self.held.extend(names.iter().filter(|name| state.volumes[*name].is_held).cloned());
            }

            match plan.steps.into_iter().next() {
                None => return Ok(()),
                Some(RestoreStep::Stop(to_stop)) => {
                    let had_pods = self.stop(&to_stop).await.map_err(|it| it.of(label))?;
                    if had_pods {
                        progress.copied.clear();
                        self.refresh(&names).await?;
                    }
                }
                Some(RestoreStep::LastCopy(to_copy)) => {
                    self.copy_to_any(&to_copy, None).await?;
                    progress.copied.extend(to_copy);
                }
                Some(RestoreStep::Restore(orders)) => {
                    progress.copied.clear();
                    let Err(failure) = self.carry_out(state, orders, summary).await else {
                        progress.restored = plan.destinations;
                        continue;
                    };
                    if !may_plan_again(&failure, &progress) {
                        return Err(failure.of(label));
                    }

                    self.access.print(&format!("{label}: planning again, because {failure}"));
                    progress.outdated += 1;
                    if !command.is_alone {
                        self.wait_for_placement(&plan.destinations).await?;
                    }
                    self.refresh(&names).await?;
                }
            }
        }
    }

    /// Has the boards carry out the orders that were planned from `state`, and reports the moves.
    async fn carry_out(
        &mut self,
        state: &VolumeClusterState,
        orders: Vec<(String, RestoreOrder)>,
        summary: &mut RestoreSummary,
    ) -> Result<()> {
        let actions =
            orders.iter().map(|(name, order)| (name.clone(), VolumeAction::Restore(order.clone())));
        self.request(&Vec::from_iter(actions)).await?;

        for (name, order) in orders {
            let volume = existing(state, &name)?;
            if order.node != volume.node {
                summary.moved.insert(name.clone());
                self.access.print(&format!(
                    "{}: moved from {} to {}",
                    volume.label(),
                    volume.node,
                    order.node
                ));
            }
            let gets_copies = volume.exclusion.is_none() && state.trial_server().is_none();
            if order.basis.needs_backup && gets_copies {
                summary.needs_backup.insert(name);
            }
        }
        Ok(())
    }

    /// Waits until the pods can run on their destinations again. A board that has interrupted a
    /// move continues it before its Node is ready.
    async fn wait_for_placement(&mut self, destinations: &BTreeMap<String, String>) -> Result<()> {
        let mut state = self.read().await?;
        let began = state.now;
        let is_possible = |state: &VolumeClusterState| {
            let all: Vec<_> = destinations.keys().filter_map(|it| state.volumes.get(it)).collect();
            let nodes = BTreeSet::from_iter(destinations.values());
            nodes.len() > 1 || nodes.iter().all(|to| apps::check_placement(state, &all, to).is_ok())
        };
        while !is_possible(&state) && state.now.abs_diff(began) < STOP_TIMEOUT {
            self.poll().await?;
            state = self.read().await?;
        }
        Ok(())
    }
}

/// Returns the boards that a command may need, as far as that is known before it is planned.
fn likely_boards(state: &VolumeClusterState, command: &RestoreCommand) -> Result<NeededBoards> {
    let volumes = command.volumes(state)?;
    let mut needed = NeededBoards::of(state, volumes.iter().map(|volume| &volume.name));
    if let Some(node) = &command.to {
        needed.nodes.insert(node.clone());
    } else if command.from_node.is_some() {
        needed.nodes.extend(state.boards.iter().map(|board| board.node.clone()));
    }
    Ok(needed)
}

/// Returns the boards that the plans of all apps of a command need.
fn planned_boards(state: &VolumeClusterState, command: &RestoreCommand) -> Result<NeededBoards> {
    let mut needed = NeededBoards::default();
    for volume in command.volumes(state)? {
        // A refusal is reported when it is that app's turn.
        if let Ok(plan) =
            (VolumeRestore { state, volume, command }).plan(&RestoreProgress::default())
        {
            needed.add_plan(state, &plan);
        }
    }
    Ok(needed)
}

fn stops_an_app(state: &VolumeClusterState, needed: &NeededBoards) -> bool {
    let mut volumes = needed.volumes.iter().filter_map(|name| state.volumes.get(name));
    volumes.any(|volume| would_be_stopped(state, volume))
}

fn may_plan_again(failure: &VolumeFailure, progress: &RestoreProgress) -> bool {
    let has_failed_premise =
        matches!(failure.kind, VolumeFailureKind::Outdated | VolumeFailureKind::InUse);
    has_failed_premise && progress.outdated < REPLANS_MAX
}

/// Returns the lines that announce the next step of a plan, or all of them in a dry run.
fn announcements(
    state: &VolumeClusterState,
    command: &RestoreCommand,
    plan: &RestorePlan,
    progress: &RestoreProgress,
) -> Vec<String> {
    let mut lines = Vec::new();
    for step in plan.steps.iter().take(if command.is_dry_run { usize::MAX } else { 1 }) {
        let (RestoreStep::Stop(names) | RestoreStep::LastCopy(names)) = step else { continue };
        for volume in names.iter().filter_map(|name| state.volumes.get(name)) {
            let pods = apps::names(&apps::pods_on(state, volume, &volume.node));
            if matches!(step, RestoreStep::LastCopy(_)) {
                lines.push(format!("{}: making a last backup on {}", volume.label(), volume.node));
            } else if !pods.is_empty() {
                lines.push(format!(
                    "{}: stopping {pods} until the data is in place",
                    volume.label()
                ));
            }
        }
    }
    let is_decided = matches!(plan.steps[..], [] | [RestoreStep::Restore(_)]);
    if command.is_dry_run || (is_decided && progress.restored.is_empty()) {
        lines.extend(plan.notes.iter().cloned());
    }
    lines
}

/// Returns the volumes whose files a survey has to examine before a command is planned.
fn examined(state: &VolumeClusterState, command: &RestoreCommand) -> Result<Vec<String>> {
    let all = command.volumes(state)?.into_iter().flat_map(|it| apps::moved_together(state, it));
    let names = all.flat_map(|volume| {
        let mut names = state.other_volumes(volume);
        if command.intent() != RestoreIntent::Missing || !names.is_empty() {
            names.push(&volume.name);
        }
        names
    });
    Ok(names.map(str::to_owned).collect())
}

/// Returns the claims of a command's namespace that have data, but no volume.
fn without_volume<'a>(
    state: &'a VolumeClusterState,
    command: &RestoreCommand,
) -> BTreeSet<&'a String> {
    let all = state.records.iter().filter(|(name, (record, _))| {
        record.claim.split('/').next() == command.namespace.as_deref()
            && command.only.is_empty()
            && state.bound_volumes().all(|volume| volume.claim != record.claim)
            && !choice::of_volume(state, name).is_empty()
    });
    all.map(|(_, (record, _))| &record.claim).collect()
}

/// Returns the failure for a recreated claim that waits for its volume.
fn unbound(state: &VolumeClusterState, command: &RestoreCommand) -> Option<VolumeFailure> {
    let waits = |claim: &&String| state.claims.get(*claim).is_some_and(|it| !it.is_bound);
    let claim = without_volume(state, command).into_iter().find(waits)?;
    let failure = VolumeFailure::other("it has no volume yet, because no pod has used it");
    Some(failure.with_fix("start its app, and repeat the command").of(claim))
}

/// Returns a line for each namespace that has gone back to copies only in part, by a move off a
/// dead board. `state` is from before the move. A database and the files that it refers to usually
/// have separate pods, so only the namespace shows that they belong together.
fn newer_claims(state: &VolumeClusterState, moved: &BTreeSet<String>) -> Vec<String> {
    let mut set_back = BTreeMap::<&str, Vec<&str>>::new();
    let mut running = BTreeMap::<&str, Vec<&str>>::new();
    for volume in state.bound_volumes() {
        if state.is_up(&volume.node) {
            running.entry(volume.namespace()).or_default().push(&volume.claim);
        } else if moved.contains(&volume.name) {
            set_back.entry(volume.namespace()).or_default().push(&volume.claim);
        }
    }

    let mut lines = Vec::new();
    for (namespace, older) in set_back {
        let Some(newer) = running.get(namespace) else { continue };
        lines.push(format!(
            "The data of {} may be NEWER than that of {}, which comes from a copy.",
            newer.join(", "),
            older.join(", ")
        ));
    }
    lines
}

/// Returns the lines on the data that a command without a claim leaves where it is.
fn remarks(
    state: &VolumeClusterState,
    command: &RestoreCommand,
    volumes: &[&Volume],
) -> Vec<String> {
    let mut lines = Vec::new();
    for claim in without_volume(state, command) {
        lines.push(format!(
            "{claim}: skipped, because it has no volume; repeat the command when it has one"
        ));
    }

    if command.claim.is_none() && command.sources.is_empty() {
        for volume in volumes {
            let has_earlier_data = !choice::predecessors(state, volume).is_empty();
            if has_earlier_data && (command.namespace.is_none() || is_established(state, volume)) {
                lines.push(format!(
                    "{}: the data from before the claim was created again is not used; \
                     `k3s-server status` has the command for that",
                    volume.claim
                ));
            }
        }
    }

    if volumes.is_empty() {
        lines.push("No volume qualifies; `k3s-server volume list` shows them all.".to_owned());
    }
    if command.is_dry_run {
        lines.push("This was a dry run, and nothing was changed.".to_owned());
    }
    lines
}

/// Returns the failure for a command that has found no volume, unless that is its goal.
fn unknown_scope(state: &VolumeClusterState, command: &RestoreCommand) -> Option<VolumeFailure> {
    if let Some(namespace) = &command.namespace {
        let failure =
            VolumeFailure::other(format!("the namespace {namespace:?} has no local volume"));
        return Some(failure.with_fix(fix_for_deleted_app(state, namespace)));
    }
    let node = command.from_node.as_ref().filter(|node| state.board_of(node).is_none())?;
    let was_left = state.records.values().any(|(record, _)| record.former_nodes.contains(node));
    if was_left { None } else { Some(VolumeFailure::other(format!("no node is named {node:?}"))) }
}
