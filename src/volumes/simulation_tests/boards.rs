//! The simulated agents and stores. They have no files and no restic, and decide nothing
//! themselves.

use std::collections::BTreeSet;

use super::deletions::DAY;
use super::world::{Directory, Fault, Repositories, World, path_of};
use crate::changes::{self, VolumeChanges};
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::protocol::{
    BackupTask, JobResult, RepositoryContent, SurveyFinding, SurveyJob, VolumeJob, VolumeTask,
};
use crate::records::{BackupTarget, DirectoryState, Generation, RestoreOrder, VolumeDirectory};
use crate::retention::{DeletableRepository, DeletableSnapshots, ForgottenDirectory};
use crate::{apps, generations, history, jobs, old_copies, retention, schedule, survey};

/// The point at which a job loses its power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// A backup has written its lineage, and a restore nothing.
    Early,
    /// The first volume of the job is complete, and no result is reported.
    Late,
}

/// Returns the snapshots that restic would list for these generations, without their ancestry.
fn snapshots(all: &[Generation]) -> Vec<ResticSnapshot> {
    let pair = |it: &Generation| {
        let generation = Generation { past: None, ..it.clone() };
        let stored =
            StoredGeneration { generation, changes: format!("c{}", &it.id[1..]), unverified: None };
        [
            ResticSnapshot { id: it.id.clone(), tags: vec![BASE_TAG.to_owned()] },
            ResticSnapshot { tags: stored.tags(), id: stored.changes },
        ]
    };
    all.iter().flat_map(pair).collect()
}

impl World {
    fn target(&mut self, target: &BackupTarget) -> Result<&mut Repositories> {
        self.state.store_of(target)?;
        match self.running(target.server().unwrap()) {
            Some(board) if target.is_card() => Ok(&mut self.cards[board].repositories),
            _ if self.is_disk_unplugged => Err(VolumeFailure::other("unplugged")),
            _ => Ok(&mut self.disk),
        }
    }

    fn generations(&mut self, target: &BackupTarget, volume: &str) -> Result<Vec<Generation>> {
        Ok(self.target(target)?.get(volume).into_iter().flatten().map(|it| it.0.clone()).collect())
    }

    fn content(&mut self, target: &BackupTarget, volume: &str) -> Result<RepositoryContent> {
        let all = self.generations(target, volume)?;
        let listing = generations::listing(snapshots(&all).iter().map(|it| it.id.as_str()));
        let claim = self.claims[volume].clone();
        Ok(RepositoryContent { generations: history::for_record(all), listing, claim })
    }

    /// Describes a volume's directories on a board, with the one at its path first.
    fn describe(&self, board: usize, volume: &str) -> Vec<VolumeDirectory> {
        let node = &self.state.boards[board].node;
        let own = self.cards[board].directories.iter().filter(|it| it.1.volume == volume);
        let mut found = Vec::from_iter(own.map(|(path, it)| {
            VolumeDirectory {
                node: node.clone(),
                path: path.clone(),
                state: if it.writes.is_empty() {
                    DirectoryState::Empty
                } else {
                    DirectoryState::Present
                },
                changes: (it.copied.as_ref() != Some(&it.writes))
                    .then(|| format!("{}+{}", it.lineage.id(), it.writes.last().unwrap_or(&0))),
                bytes: Some(self.bytes(&it.writes)),
                ..it.lineage.clone()
            }
        }));
        if self.fault == Some(Fault::OtherDirectoriesUnseen) {
            found.retain(|_| self.state.volumes.get(volume).is_some_and(|it| it.node == *node));
        }
        let path = path_of(volume);
        if found.iter().all(|it| it.path != path) {
            found.insert(
                0,
                VolumeDirectory { path, state: DirectoryState::Missing, ..Default::default() },
            );
        }
        found
    }

    /// Makes the surveys that are due.
    pub fn survey(&mut self) {
        for board in 0..3 {
            let node = self.state.boards[board].node.clone();
            let Some(mut job) = survey::next(&self.state, &node) else { continue };
            self.delete_in_survey(board, &job);
            let found = self.cards[board].directories.values().map(|it| &it.volume);
            let unknown = found.filter(|name| !job.known_volumes.contains(*name));
            let names: BTreeSet<_> =
                job.volumes.iter().map(|it| &it.0.volume).chain(unknown).collect();
            let mut findings =
                Vec::from_iter(names.into_iter().map(|name| SurveyFinding::Directories {
                    volume: name.clone(),
                    claim: self.claims[name].clone(),
                    found: self.describe(board, name),
                }));
            for surveyed in job.targets {
                let target = &surveyed.target;
                if let Err(failure) = self.target(target) {
                    job.survey.failures.push((target.clone(), failure.message));
                    continue;
                }
                job.survey
                    .listed
                    .extend((!job.survey.listed.contains(target)).then(|| target.clone()));
                for volume in self.claims.clone().into_keys() {
                    let recorded = surveyed.listings.get(&volume).cloned().unwrap_or_default();
                    let content = self.content(target, &volume);
                    if content.as_ref().is_ok_and(|it| it.listing != recorded) {
                        findings.push(SurveyFinding::Repository {
                            volume,
                            target: target.clone(),
                            recorded,
                            content,
                        });
                    }
                }
            }
            for finding in findings {
                let (name, record) = survey::apply(&self.state, &node, finding).unwrap();
                self.state.records.insert(name, (record, 1));
            }
            job.survey.can_verify &= self.fault != Some(Fault::MoveUnverified);
            self.state.surveys.insert(node, job.survey);
        }
    }

    fn delete_in_survey(&mut self, board: usize, survey: &SurveyJob) {
        for (job, _) in survey.volumes.iter().filter(|it| !it.0.forgotten_directories.is_empty()) {
            for directory in ForgottenDirectory::among(job, &self.describe(board, &job.volume)) {
                self.cards[board].directories.remove(directory.path());
            }
        }
        for surveyed in &survey.targets {
            for volume in surveyed.surplus.keys() {
                let all =
                    snapshots(&self.generations(&surveyed.target, volume).unwrap_or_default());
                if let Some(gone) = DeletableSnapshots::in_survey(&all, surveyed, volume) {
                    self.prune(&surveyed.target, volume, |it| gone.ids().contains(&it.id));
                }
            }
        }
    }

    fn prune(
        &mut self,
        target: &BackupTarget,
        volume: &str,
        is_gone: impl Fn(&Generation) -> bool,
    ) {
        let gone =
            Vec::from_iter(self.generations(target, volume).unwrap().into_iter().filter(is_gone));
        self.check_deletion(target, volume, &gone);
        self.target(target)
            .unwrap()
            .entry(volume.to_owned())
            .or_default()
            .retain(|it| !gone.contains(&it.0));
    }

    /// Applies the retention after an attempt.
    fn clean_up(&mut self, job: &VolumeJob, task: &BackupTask) -> Result<()> {
        let all = self.generations(&task.target, &job.volume)?;
        let mut gone =
            DeletableSnapshots::after_backup(&snapshots(&all), &task.retention).ids().to_vec();
        if self.fault == Some(Fault::ShrinksExpire) {
            let ids = retention::kept_for_shrinks(&all, &task.retention);
            gone.extend(
                all.iter()
                    .filter(|it| ids.contains(&it.id) && it.time + 35 * DAY < job.time)
                    .map(|it| it.id.clone()),
            );
        }
        let drops_unverified = self.fault == Some(Fault::UnverifiedDropped)
            && all.last().is_some_and(|it| !it.is_unverified);
        self.prune(&task.target, &job.volume, |it| {
            gone.contains(&it.id) || (drops_unverified && it.is_unverified)
        });
        Ok(())
    }

    fn backup(
        &mut self,
        board: usize,
        job: &VolumeJob,
        task: &BackupTask,
        cut: Option<PowerCut>,
    ) -> Result<()> {
        let known = [self.generations(&task.target, &job.volume)?, job.known.clone()].concat();
        let force = task.force || self.fault == Some(Fault::AncestryUnchecked);
        let id = format!("{:08x}", self.unique());
        let live = self.cards[board].directories.get_mut(&job.path);
        let live = live.ok_or_else(|| VolumeFailureKind::Missing.because("missing"))?;
        let past = history::before_backup(job, &live.lineage.past, &known, force)?;
        if self.full.as_ref() == Some(&task.target) {
            return self.clean_up(job, task).and(Err(VolumeFailureKind::Full.because("full")));
        }
        live.lineage.past = [&past[..], std::slice::from_ref(&id)].concat();
        live.lineage.changed_at = job.time;
        live.lineage.synced_at = Some(job.time);
        live.lineage.restored_from = None;
        live.copied = (cut.is_none() && !self.are_apps_busy).then(|| live.writes.clone());
        let writes = live.writes.clone();
        let generation = Generation {
            number: known.iter().map(|it| it.number).max().unwrap_or(0) + 1,
            id,
            time: job.time,
            bytes: self.bytes(&writes),
            is_unverified: self.are_apps_busy,
            node: job.node.clone(),
            past: Some(past),
            app: task.options.app.clone(),
        };
        if cut == Some(PowerCut::Early) {
            return Ok(());
        }
        self.target(&task.target)?
            .entry(job.volume.clone())
            .or_default()
            .push((generation, writes));
        self.clean_up(job, task)?;
        if self.are_apps_busy {
            Err(VolumeFailureKind::Inconsistent.because("busy"))
        } else {
            Ok(())
        }
    }

    fn rename(&mut self, board: usize, job: &VolumeJob, is_rejected: bool) {
        let kept = job.path.with_extension(format!("replaced-{}", self.unique()));
        if let Some(mut previous) = self.cards[board].directories.remove(&job.path) {
            previous.lineage.is_rejected = is_rejected;
            self.cards[board].directories.insert(kept, previous);
        }
    }

    fn is_restored(&self, board: usize, job: &VolumeJob) -> bool {
        self.cards[board].directories.get(&job.path).is_some_and(|it| it.restored_by == job.request)
    }

    /// Makes the checks of the store and of the agent before a directory is replaced.
    fn check_premises(&self, board: usize, job: &VolumeJob) -> Result<()> {
        let VolumeTask::Restore(order) = &job.task else { return Ok(()) };
        if self.is_restored(board, job) {
            return Ok(());
        }
        if self.unrestorable == Some(&job.claim) {
            return Err(VolumeFailure::other("restic failed"));
        }
        for restore in schedule::pending_restores(&self.state, job.request.unwrap()) {
            jobs::check_premises(&self.state, &restore)?;
        }
        let found = self.describe(board, &job.volume);
        let pods = apps::pods_on(&self.state, &self.state.volumes[&job.volume], &job.node);
        if found[0].state != DirectoryState::Missing && !pods.is_empty() {
            return Err(VolumeFailureKind::InUse.because("in use"));
        }
        let is_explicit = order.basis.as_ref().unwrap().is_explicit;
        if is_explicit { Ok(()) } else { history::check_superseded(order, &found[..1]) }
    }

    fn restore(&mut self, board: usize, job: &VolumeJob, order: &RestoreOrder) -> Result<()> {
        if self.is_restored(board, job) {
            return Ok(());
        }
        let gone = || VolumeFailureKind::Outdated.because("the data is gone");
        let mut known = job.known.clone();
        let mut new = Directory {
            volume: job.volume.clone(),
            restored_by: job.request,
            ..Default::default()
        };
        let origin = if let Some(path) = &order.basis.as_ref().unwrap().directory {
            let found = self.cards[board].directories.remove(path).ok_or_else(gone)?;
            new.writes = found.writes;
            new.lineage.identity = found.lineage.identity;
            found.lineage.past
        } else {
            let all = self.generations(&order.target, &order.source)?;
            let chosen = history::ordered(order, &all).ok_or_else(gone)?.clone();
            let stored =
                self.target(&order.target)?[&order.source].iter().find(|it| it.0 == chosen);
            new.writes = stored.unwrap().1.clone();
            new.copied = Some(new.writes.clone());
            new.lineage.identity = self.unique().to_string();
            new.lineage.restored_from = Some(chosen.id);
            known.extend(all);
            chosen.past.unwrap()
        };
        new.lineage.past = history::after_restore(job, order, &origin, &known);
        new.lineage.changed_at = job.time;
        new.lineage.synced_at = Some(job.time);
        self.rename(board, job, true);
        self.cards[board].directories.insert(job.path.clone(), new);
        Ok(())
    }

    /// Returns the job that a running board would do next.
    pub fn next_job(&self, board: usize) -> Option<VolumeJob> {
        let board = Some(&self.state.boards[board]).filter(|board| board.is_up)?;
        schedule::next_job(&self.state, &board.node)
    }

    /// Runs a job with its companions, and reports their results unless the power is cut.
    pub fn work(&mut self, board: usize, job: VolumeJob, cut: Option<PowerCut>) {
        let (transaction, job) = jobs::start(&self.state, job);
        self.apply(transaction);
        self.state.now += 1;
        let Some(job) = job else { return };
        let others = if let VolumeTask::Backup(task) = &job.task {
            &task.companions
        } else {
            &job.restored_with
        };
        let all = || [&job].into_iter().chain(others);
        let premises = all().try_for_each(|job| self.check_premises(board, job));
        for job in all() {
            let mut result = JobResult::new(job.clone(), Ok(String::new()));
            let (what, outcome) = match &job.task {
                VolumeTask::Backup(task) => {
                    let outcome = self.backup(board, job, task, cut);
                    if let Ok(content) = self.content(&task.target, &job.volume) {
                        result.generations = Some(content.generations);
                        result.listing = content.listing;
                    }
                    (format!("backup to {}", task.target), outcome)
                }
                VolumeTask::Restore(order) if cut != Some(PowerCut::Early) => (
                    "restore".to_owned(),
                    premises.clone().and_then(|()| self.restore(board, job, order)),
                ),
                VolumeTask::Quarantine => {
                    self.rename(board, job, false);
                    ("quarantine".to_owned(), Ok(()))
                }
                VolumeTask::Restore(_) | VolumeTask::Verify | VolumeTask::List => {
                    ("no change".to_owned(), Ok(()))
                }
            };
            self.log.push(format!(
                "    {} {} on {}: {what}: {outcome:?}, cut {cut:?}",
                job.claim, job.volume, job.node
            ));
            if cut.is_some() {
                return;
            }
            result.outcome = outcome.map(|()| String::new());
            result.directories = Some(self.describe(board, &job.volume));
            self.apply(jobs::finish(&self.state, &job.node, &result).unwrap());
        }
    }

    /// Ends abandoned holds, as the daemon does.
    pub fn end_holds(&mut self) {
        let mut changes = VolumeChanges::to(&self.state);
        let abandoned =
            self.state.volumes.values().filter(|it| changes::is_hold_abandoned(&self.state, it));
        abandoned.for_each(|volume| changes.end_hold(volume));
        self.apply(changes.into_transaction());
    }

    /// Deletes whole repositories and tidies the records, as the stores do.
    pub fn upkeep(&mut self) {
        for (name, (mut record, _)) in self.state.records.clone() {
            if retention::being_read(&self.state).contains(&name) {
                continue;
            }
            let receiver =
                self.state.volumes.get(&name).and_then(|it| schedule::receiver(&self.state, it));
            let received = receiver
                .as_ref()
                .and_then(|it| record.repository(it))
                .map_or(0, |it| it.generations.len());
            let has_enough = self.fault == Some(Fault::ReceiversCountAlone)
                && usize::from(self.state.policy.as_ref().unwrap().keep) <= received;
            let has_expired = self.fault == Some(Fault::CopiesExpire)
                && !self.state.gets_new_copies(&name)
                && record.last_generation().is_some_and(|it| it.time + 30 * DAY < self.state.now);
            record.repositories.retain(|repository| {
                let target = &repository.target;
                let decision =
                    DeletableRepository::of(&self.state, &name, repository, receiver.as_ref());
                let is_planted = has_expired
                    || (has_enough && target.is_card() && Some(target) != receiver.as_ref());
                let is_gone = (is_planted && self.target(target).is_ok())
                    || decision.is_some_and(|it| {
                        self.content(target, &name).is_ok_and(|found| it.covers(&found.listing))
                    });
                if is_gone {
                    self.prune(target, &name, |_| true);
                }
                !is_gone
            });
            match old_copies::tidied(&self.state, &name, &record) {
                Some(record) => self.state.records.insert(name, (record, 1)),
                None => self.state.records.remove(&name),
            };
        }
    }

    /// Makes the monitor notice that a board has started.
    pub fn boot(&mut self, board: usize) {
        self.state.boards[board].is_up = true;
        self.state.boards[board].silent_for = std::time::Duration::ZERO;
        let survey = self.state.surveys.get_mut(&self.state.boards[board].node);
        survey.into_iter().for_each(|survey| survey.time = 0);
    }
}
