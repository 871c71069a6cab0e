//! Plans the restore or the move of one app.
//!
//! The command carries out the first step of a plan, and then plans again from the new state. So
//! no step rests on what an earlier one has changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::advice::{self, VolumeRestore};
use super::command::{RestoreIntent, existing};
use super::selection::SelectedData;
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::history;
use crate::model::records::{BackupTarget, DirectoryState, RestoreBasis, RestoreOrder};
use crate::model::state::{Volume, VolumeClusterState, VolumeHost};
use crate::rules::choice::{self, Candidate, Source};
use crate::rules::{apps, jobs, schedule};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::span;
use k3s_server_k3s::objects::schema::PodSpec;

/// What a command has done for an app.
#[derive(Clone, Debug, Default)]
pub struct RestoreProgress {
    /// The volumes that have had their last copy.
    pub copied: BTreeSet<String>,
    /// The destination of each volume, once all of them have their data.
    pub restored: BTreeMap<String, String>,
    /// The number of orders that have failed because their premises no longer held.
    pub outdated: u32,
}

/// One step of a restore, with the names of its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// Holds these volumes, and ends the pods that use them.
    Stop(Vec<String>),
    /// Backs up the directories whose data goes to another node or volume.
    LastCopy(Vec<String>),
    /// Has the boards carry out these orders together.
    Restore(Vec<(String, RestoreOrder)>),
}

/// The steps that can be planned now.
#[derive(Clone, Debug, Default)]
pub struct RestorePlan {
    /// The steps; none if the app has its data on the right node.
    pub steps: Vec<RestoreStep>,
    /// The node on which each volume ends.
    pub destinations: BTreeMap<String, String>,
    /// The lines that tell the operator which data each claim gets, and what it does not get.
    pub notes: Vec<String>,
}

/// One volume of the app, with its data and its destination.
struct Part<'a> {
    volume: &'a Volume,
    data: SelectedData,
    node: &'a str,
}

impl Part<'_> {
    /// Returns whether the volume keeps both its directory and its node.
    fn is_unchanged(&self) -> bool {
        self.data.candidate().is_none() && self.node == self.volume.node
    }
}

/// The criteria for a destination, from the most important one on. The lowest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DestinationRank {
    /// The number of other apps' volumes that would move. No directory is a reason for that.
    other_volumes_moved: usize,
    /// The number of selected directories that are on the board already.
    directories_present: Reverse<usize>,
    is_move: bool,
    /// Whether the volume's Node was another board's. With `with-node-id`, a new card gives the
    /// same board another Node.
    is_other_board: bool,
    refuses_ordinary_pods: bool,
    /// Whether the volume would share its card with its copies.
    has_copies: bool,
    volume_count: usize,
}

impl<'a> VolumeRestore<'a> {
    /// Plans the command for the volume's app, from records that a survey has just refreshed.
    pub fn plan(&self, progress: &'a RestoreProgress) -> Result<RestorePlan> {
        let parts = if progress.restored.is_empty() {
            self.parts()?
        } else {
            self.restored_parts(progress)?
        };

        let mut plan = RestorePlan::default();
        let mut to_stop = Vec::new();
        let mut to_copy = Vec::new();
        let mut orders = Vec::new();
        for part in &parts {
            let volume = part.volume;
            let label = volume.label();
            let restore = Self { volume, ..*self };

            plan.destinations.insert(volume.name.clone(), part.node.to_owned());
            for note in restore.notes(part, &parts) {
                plan.notes.push(format!("{label}: {note}"));
            }
            if part.is_unchanged() {
                continue;
            }

            if restore.has_to_stop(part, progress).map_err(|failure| failure.of(label))? {
                to_stop.push(volume.name.clone());
            }

            let chosen = match restore.needs_copy_of(part) {
                Some(source) if !progress.copied.contains(source) => {
                    to_copy.push(source.to_owned());
                    continue;
                }
                Some(source) => last_copy(self.state, source),
                None => part.data.candidate().cloned(),
            };
            let chosen = chosen.ok_or_else(|| VolumeFailure::other("it has no copy").of(label))?;
            orders.push((volume.name.clone(), restore.order(part, &chosen)));
        }

        if !to_stop.is_empty() {
            plan.steps.push(RestoreStep::Stop(to_stop));
        }
        if !to_copy.is_empty() {
            plan.steps.push(RestoreStep::LastCopy(to_copy));
        }
        if !orders.is_empty() {
            plan.steps.push(RestoreStep::Restore(orders));
        }
        Ok(plan)
    }

    /// Returns the volumes that have got their data, and may still have to move.
    fn restored_parts(&self, progress: &'a RestoreProgress) -> Result<Vec<Part<'a>>> {
        let mut parts = Vec::new();
        for (name, node) in &progress.restored {
            let volume = existing(self.state, name)?;
            parts.push(Part { volume, data: SelectedData::Present, node });
        }
        Ok(parts)
    }

    /// Returns the volumes of the app, and those that have to follow it to another node.
    fn parts(&self) -> Result<Vec<Part<'a>>> {
        let Self { state, volume, command } = *self;
        if !state.is_up(&volume.node) && !command.moves(volume) {
            return Err(advice::unreachable(&volume.node).of(volume.label()));
        }

        let mut selected = self.select_for_app()?;
        let mut group = apps::moved_together(state, volume);
        if command.is_alone && command.intent() == RestoreIntent::Newest {
            group.retain(|member| member.name == volume.name);
        }

        let node = self.destination(&group, &selected).map_err(|it| it.of(volume.label()))?;
        if node == volume.node && command.to.is_none() {
            let stays = |(volume, data): (&'a Volume, _)| Part { volume, data, node: &volume.node };
            return Ok(selected.into_iter().map(stays).collect());
        }

        group.retain(|member| {
            member.node != node && selected.iter().all(|(known, _)| known.name != member.name)
        });
        for volume in group {
            match (Self { volume, ..*self }).select_to_follow() {
                Ok(data) => selected.push((volume, data)),
                // Each claim of a lost node may need a choice of its own, and no pod runs anyway.
                Err(_)
                    if command.is_alone
                        || (matches!(selected[0].1, SelectedData::Named(_))
                            && !state.is_up(&volume.node)) => {}
                Err(failure) => return Err(failure.of(volume.label())),
            }
        }
        Ok(selected.into_iter().map(|(volume, data)| Part { volume, data, node }).collect())
    }

    fn select_to_follow(&self) -> Result<SelectedData> {
        let Volume { exclusion, annotated_object: object, node, .. } = self.volume;
        let Some(reason) = exclusion else { return self.select(RestoreIntent::Newest) };
        let message =
            format!("it has to move with its pod, but has no copy because it is {reason}");
        Err(VolumeFailure::other(message).with_fix(fix_steps::numbered([
            &format!("while {node} runs, include it: `kubectl annotate --overwrite {object} k3s-server.io/backup=true`"),
            &format!("or give up its files: `kubectl delete --wait=false {object}`"),
            "repeat the command, and create a deleted claim again",
        ])))
    }

    /// Returns the node for a group of volumes: the named one, or the best that can run their pods.
    fn destination(
        &self,
        group: &[&Volume],
        selected: &[(&Volume, SelectedData)],
    ) -> Result<&'a str> {
        let Self { state, volume, command } = *self;
        let running: Vec<_> = state.boards.iter().filter(|board| board.is_up).collect();
        let mut boards = running.clone();
        match &command.to {
            Some(to) => boards.retain(|board| board.node == *to),
            None => boards.retain(|board| Some(&board.node) != command.from_node.as_ref()),
        }
        boards.sort_by_key(|board| self.rank(board, group, selected));

        let mut causes = Vec::new();
        for board in boards {
            let checked = match &command.to {
                None if board.node == volume.node => Ok(()),
                Some(to) if command.is_alone => state.moved(volume, to).map(drop),
                Some(_) | None => apps::check_placement(state, group, &board.node),
            };
            match checked {
                Ok(()) => return Ok(&board.node),
                Err(failure) => causes.push(failure.message),
            }
        }

        if causes.is_empty() {
            let running = Vec::from_iter(running.iter().map(|board| &*board.node)).join(", ");
            let message =
                format!("no running board can be its destination; these nodes run: {running}");
            let fix = "start another board, or name a running one with --to";
            return Err(VolumeFailure::other(message).with_fix(fix));
        }

        let fix = "change the pod's rules or the Node, or name another node with --to; --alone \
                   moves one claim regardless of its pod";
        Err(VolumeFailure::other(causes.join("\n")).with_fix(fix))
    }

    fn rank(
        &self,
        board: &VolumeHost,
        group: &[&Volume],
        selected: &[(&Volume, SelectedData)],
    ) -> DestinationRank {
        let Self { state, volume, .. } = *self;
        let of_other_apps =
            group.iter().filter(|member| selected.iter().all(|(own, _)| own.name != member.name));
        let data_nodes = selected.iter().filter_map(|(volume, data)| node_with_data(volume, data));
        let node = apps::node(state, &board.node);
        let card = BackupTarget::Server(board.name.clone());

        DestinationRank {
            other_volumes_moved: of_other_apps.filter(|other| other.node != board.node).count(),
            directories_present: Reverse(data_nodes.filter(|node| **node == board.node).count()),
            is_move: board.node != volume.node,
            is_other_board: !volume.node.starts_with(&format!("{}-", board.name)),
            refuses_ordinary_pods: node.is_some_and(|node| !node.takes(&PodSpec::default())),
            has_copies: state.record(&volume.name).repository(&card).is_some(),
            volume_count: state.bound_volumes().filter(|it| it.node == board.node).count(),
        }
    }

    /// Returns whether the volume's pods have to be stopped first. Fails if they may not be.
    fn has_to_stop(&self, part: &Part<'_>, progress: &RestoreProgress) -> Result<bool> {
        let Self { state, volume, command } = *self;
        if !state.is_up(part.node) {
            return Err(advice::unreachable(part.node));
        }
        if part.node == volume.node
            && let Some(directory) = state.live_directory(volume)
            && let DirectoryState::Unmounted(point) = &directory.state
        {
            return Err(VolumeFailure::unmounted(part.node, point));
        }

        let can_start =
            !jobs::is_unmountable(state, volume) || volume.is_host_path || progress.outdated > 0;
        let pods = apps::pods_on(state, volume, &volume.node);
        let bare = pods.iter().find(|user| user.pod.controller().is_none());
        if command.may_restart
            && can_start
            && state.is_up(&volume.node)
            && volume.is_pinned
            && bare.is_none()
        {
            return Ok(!volume.is_held || !pods.is_empty());
        }

        jobs::check_stopped(state, volume).map(|()| false).map_err(|failure| match bare {
            _ if failure.kind != VolumeFailureKind::InUse => failure,
            Some(bare) => failure.with_fix(fix_steps::numbered([
                &format!(
                    "run `kubectl delete pod {} --namespace={}`",
                    bare.pod.metadata.name,
                    volume.namespace()
                ),
                "repeat the command",
                "create that pod again, because it has no controller",
            ])),
            None if volume.is_pinned => failure,
            None => failure.with_fix("stop the app, and repeat the command"),
        })
    }

    /// Returns the volume whose directory has the data and keeps it, so that a copy has to carry
    /// it.
    fn needs_copy_of(&self, part: &Part<'_>) -> Option<&'a str> {
        let Some(data) = part.data.candidate() else { return Some(&self.volume.name) };
        let other =
            self.state.volumes.get(&data.volume).filter(|it| it.name != self.volume.name)?;
        let can_be_copied = other.exclusion.is_none()
            && history::lacks(
                &data.directory()?.past,
                &self.state.record(&other.name).generations(),
            )
            .is_none();
        (data.is_live_directory_of(other) && can_be_copied).then_some(&other.name)
    }

    /// Returns the order that gives the volume the chosen data, which supersedes all that is known.
    fn order(&self, part: &Part<'_>, chosen: &Candidate) -> RestoreOrder {
        let Self { state, volume, command } = *self;
        let record = state.record(&volume.name);
        let is_named = matches!(part.data, SelectedData::Named(_));
        let is_foreign = chosen.volume != volume.name;

        let mut supersedes = self.known_states(is_named);
        if is_foreign {
            supersedes.extend(schedule::related_ids(state, volume));
        }
        let basis = RestoreBasis {
            id: chosen.generation().map(|it| it.id.clone()).unwrap_or_default(),
            directory: chosen.directory().map(|it| it.path.clone()),
            supersedes,
            is_explicit: is_named || command.intent() == RestoreIntent::LastCopy,
            needs_backup: is_named
                || is_foreign
                || part.node != volume.node
                || record.choice.is_some()
                || chosen.directory().is_some(),
            was_node_up: state.is_up(&volume.node),
        };

        let (target, node) = match &chosen.source {
            Source::Generation { target, .. } => (target.clone(), part.node),
            // A directory is in no repository, and no server has this name.
            Source::Directory(directory) => (BackupTarget::Server(String::new()), &*directory.node),
        };
        RestoreOrder {
            source: chosen.volume.clone(),
            target,
            generation: chosen.generation().map(|it| it.number),
            node: node.to_owned(),
            basis,
        }
    }

    /// Returns the ids of the states of the volume, and of the later volumes of its claim.
    /// `is_named` says whether the operator has named the data that supersedes them.
    fn known_states(&self, is_named: bool) -> Vec<String> {
        let Self { state, volume, .. } = *self;
        let record = state.record(&volume.name);

        // Changes on a board that is off are not given up unless the operator has chosen other
        // data, so they are reported when that board returns.
        let mut directories = record.directories.clone();
        for directory in &mut directories {
            if !is_named && !state.is_up(&directory.node) {
                directory.changes = None;
            }
        }

        let mut ids = history::all_ids(&record.generations(), &directories);
        ids.extend(record.choice.as_ref().and_then(|choice| choice.past.last().cloned()));
        let later =
            choice::candidates(state, volume).into_iter().filter(|it| it.volume != volume.name);
        ids.extend(later.map(|candidate| candidate.id));
        ids
    }

    /// Returns which data the volume gets, what that leaves out, and which claims it separates.
    fn notes(&self, part: &Part<'_>, parts: &[Part<'_>]) -> Vec<String> {
        let Self { state, volume, .. } = *self;
        if part.is_unchanged() {
            return vec!["its directory is present, and was left as it is".to_owned()];
        }

        let mut notes = Vec::new();
        if part.node != volume.node {
            notes.push(format!("moving from {} to {}", volume.node, part.node));
            for other in apps::moved_together(state, volume) {
                let is_planned = parts.iter().any(|part| part.volume.name == other.name);
                if !is_planned && other.node != part.node {
                    notes.push(format!(
                        "{} stays on {}, so a pod with both claims cannot start",
                        other.claim, other.node
                    ));
                }
            }
        }

        if !volume.options.excludes.is_empty() && !jobs::is_unmountable(state, volume) {
            let paths = volume.options.excludes.join(", ");
            notes.push(format!(
                "no copy has {paths}; these paths stay in {}:{}, which is renamed",
                volume.node,
                volume.path.display()
            ));
        }

        if let Some(chosen) = part.data.candidate() {
            notes.extend(self.notes_on(chosen));
            notes.extend(self.notes_on_other_claims(chosen, parts));
        }
        notes
    }

    /// Returns a note for each other claim of the app whose data may not match the chosen data.
    fn notes_on_other_claims(&self, chosen: &Candidate, parts: &[Part<'_>]) -> Vec<String> {
        let Self { state, volume, command } = *self;
        // A command without a claim deals with the shared claims too.
        let group = if command.claim.is_some() {
            apps::copied_together(state, volume)
        } else {
            apps::restored_together(state, volume)
        };

        let mut notes = Vec::new();
        for other in group.into_iter().skip(1) {
            let part = parts.iter().find(|part| part.volume.name == other.name);
            let cause = match part.and_then(|part| part.data.candidate()) {
                None => "is not restored with it",
                Some(data) if choice::are_of_one_instant(self.state, data, chosen) => continue,
                Some(data) if data.directory().is_some() && chosen.directory().is_some() => {
                    continue;
                }
                Some(_) => "has no data of the same instant",
            };
            notes.push(format!("{} {cause}, so the two claims may not match", other.claim));
        }
        notes
    }

    /// Returns how old the chosen data is, and what newer data it leaves out.
    fn notes_on(&self, chosen: &Candidate) -> Vec<String> {
        let Self { state, volume, .. } = *self;
        let time = chosen.generation().map_or(chosen.time, |generation| generation.time);
        let age = span(state.now.saturating_sub(time).try_into().unwrap_or(0));
        let mut notes = vec![format!("using {}, which is {age} old", self.describe(chosen))];
        let mut newer = choice::everything(state, &volume.name);
        newer.retain(|it| !chosen.covers(it));
        if !state.is_up(&volume.node) && chosen.generation().is_some() {
            notes.push(format!(
                "{} is unreachable, so anything that the app wrote after that time stays there",
                volume.node
            ));
        } else if let Some(own) =
            newer.iter().find(|it| it.is_live_directory_of(volume) && it.obstacle.is_none())
        {
            notes.push(format!("{own} has other data, and is kept under another name"));
        }
        let unverified = newer.iter().filter(|it| it.is_unverified()).max_by_key(|it| it.time);
        notes.extend(unverified.map(|it| format!("{it} is newer, and only --at restores it")));
        notes
    }
}

/// Returns the node on which a volume's selected data is a directory; `None` for a generation.
fn node_with_data<'a>(volume: &'a Volume, data: &'a SelectedData) -> Option<&'a String> {
    match data.candidate() {
        Some(candidate) => Some(&candidate.directory()?.node),
        None => Some(&volume.node),
    }
}

/// Returns the generation that a [`RestoreStep::LastCopy`] has made.
fn last_copy(state: &VolumeClusterState, name: &str) -> Option<Candidate> {
    let all = choice::everything(state, name).into_iter().filter(|it| !it.is_unverified());
    let copies = all.filter_map(|it| Some((it.generation()?.number, it)));
    copies.max_by_key(|it| it.0).map(|it| it.1)
}
