//! The simulated agents and stores. They have no files and no restic.

use super::data::{Pieces, Shape, total};
use super::home::Home;
use crate::board::required_space;
use crate::model::card_space::RESERVE_PERCENT;
use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::history;
use crate::model::protocol::{
    BackupOccasion, BackupTask, JobResult, PruningStep, PruningTask, UNUSED_PERCENT_MAX, VolumeJob,
    VolumeTask,
};
use crate::model::records::{BackupTarget, Generation, SpaceStage, VolumeDirectory};
use crate::rules::card_limit::{self, CardPlan, MeasuredCard};
use crate::rules::retention::{DeletableRepository, DeletableSnapshots};
use crate::rules::{jobs, new_volumes, old_copies, schedule};

/// The most rounds after which the boards must have nothing left to do.
const ROUNDS_MAX: u32 = 2_000;

/// The share of unused data that a backup leaves in its repository.
const UNUSED_AFTER_BACKUP_PERCENT: u64 = 40;

impl Home {
    /// Runs the agents and the stores until none of them has work.
    pub fn work_until_idle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let mut has_worked = false;
            for board in 0..self.cards.len() {
                has_worked |= self.state.boards[board].is_up && self.run_board(board);
            }
            if !has_worked && !self.delete_repositories() {
                return;
            }
        }
        self.check(false, || "the boards never become idle".to_owned());
    }

    /// Lets a board's store plan, and its agent do one job. Returns whether anything has changed.
    fn run_board(&mut self, board: usize) -> bool {
        if self.has_limit() {
            let plan = self.plan(board);
            let decisions = plan.transaction(&self.state, &self.target_of(board));
            if !decisions.success.is_empty() {
                self.check_forgotten(&plan.forgotten);
                let refused_before = self.refused_on(board);
                self.apply(decisions);
                self.check_refusals(board, &refused_before);
                return true;
            }
            if let Some(job) = plan.job {
                self.free_space(board, job);
                return true;
            }
        }

        let Some(job) = schedule::next_job(&self.state, &self.state.boards[board].node) else {
            return false;
        };
        self.apply(jobs::start(&self.state, job.clone()).0);
        self.state.now += 1;
        let VolumeTask::Backup(task) = &job.task else { panic!("{job:?} is no backup") };
        let result = self.back_up(&job, task);
        self.apply(jobs::finish(&self.state, &job.node, &result).unwrap());
        true
    }

    fn plan(&self, board: usize) -> CardPlan {
        let card = &self.cards[board];
        let sizes = card.repositories.iter().map(|(name, it)| (name.clone(), it.bytes()));
        let measured = MeasuredCard {
            target: self.target_of(board),
            space: card.space(),
            repositories: sizes.collect(),
        };
        card_limit::plan(&self.state, &measured, &card.notes)
    }

    /// Returns the names of the volumes that a card has refused.
    pub fn refused_on(&self, board: usize) -> Vec<String> {
        let card = self.target_of(board);
        let is_refused = |name: &&String| {
            let repository = self.state.record(name).repository(&card);
            repository.is_some_and(|it| it.space_stage() == Some(SpaceStage::Refused))
        };
        self.state.volumes.keys().filter(is_refused).cloned().collect()
    }

    fn free_space(&mut self, board: usize, job: VolumeJob) {
        let VolumeTask::FreeSpace(task) = job.task.clone() else { panic!("{job:?}") };
        self.cards[board].notes.start(&job);
        let mut result = JobResult::new(job.clone(), Ok(String::new()));
        result.measured_bytes = self.prune_for_space(board, &job.volume, &task);

        // The power fails before the result is reported.
        if self.random.is_one_in(200) {
            self.cards[board].restart_store();
            return;
        }
        self.describe(&task.target, &mut result);
        self.cards[board].notes.finish(&self.state, &result);
        self.apply(jobs::finish(&self.state, &job.node, &result).unwrap());
    }

    /// Carries out a step, and returns the result of a measurement.
    fn prune_for_space(&mut self, board: usize, name: &str, task: &PruningTask) -> Option<u64> {
        let repository = &self.cards[board].repositories[name];
        let deletable = DeletableSnapshots::for_space(&repository.snapshots(), task)?;
        match &task.step {
            PruningStep::Measure(ids) => {
                return Some(total(&repository.needed_by(|it| ids.contains(&it.id))));
            }
            PruningStep::Delete(_) => {
                self.counts.deleted_for_space += 1;
                self.check_deletion_for_space(board, name);
            }
            PruningStep::RemoveUnusedData => {}
        }

        self.delete(&task.target, name, |generation| deletable.ids().contains(&generation.id));
        self.prune(&task.target, name, UNUSED_PERCENT_MAX, task.repack_bytes);
        None
    }

    fn delete(
        &mut self,
        target: &BackupTarget,
        name: &str,
        is_deleted: impl Fn(&Generation) -> bool,
    ) {
        let generations = &mut self.repositories(target).get_mut(name).unwrap().generations;
        let deleted: Vec<_> = generations.extract_if(.., |(it, _)| is_deleted(it)).collect();
        for (generation, _) in deleted {
            self.check_deleted(target, name, &generation);
        }
    }

    fn prune(&mut self, target: &BackupTarget, name: &str, unused_percent: u64, repack_bytes: u64) {
        let is_scattered = self.apps[name].is_scattered();
        let repository = self.repositories(target).get_mut(name).unwrap();
        let repacked = repository.prune(is_scattered, unused_percent, repack_bytes);
        if target.is_card() {
            self.counts.repacked_bytes += repacked;
        }
    }

    fn describe(&mut self, target: &BackupTarget, result: &mut JobResult) {
        let repository = &self.repositories(target)[&result.job.volume];
        let generations = repository.generations.iter().map(|(generation, _)| generation.clone());
        result.generations = Some(history::for_record(generations.collect()));
        result.listing = repository.listing();
    }

    /// Returns the bytes that the store of a target admits now.
    fn usable(&self, target: &BackupTarget) -> u64 {
        let Some(card) = self.card_of(target) else { return u64::MAX };
        let space = self.cards[card].space();
        if self.has_limit() {
            space.usable()
        } else {
            space.free.saturating_sub(space.capacity / 100 * RESERVE_PERCENT)
        }
    }

    fn back_up(&mut self, job: &VolumeJob, task: &BackupTask) -> JobResult {
        let mut result = JobResult::new(job.clone(), Ok(String::new()));
        if let Err(unreachable) = self.state.store_of(&task.target) {
            result.outcome = Err(unreachable);
        } else {
            let pieces = self.apps[&job.volume].pieces.clone();
            let repository = self.repositories(&task.target).entry(job.volume.clone()).or_default();
            let new = repository.missing(&pieces);

            let shortage = self.shortage(job, task, total(&new));
            if shortage.is_some_and(|bytes| self.is_omitted_for_space(job, task, bytes)) {
                result.is_omitted = true;
            } else {
                result.measured_bytes = shortage;
                result.outcome = match shortage {
                    Some(_) => Err(VolumeFailureKind::Full.because("asking for space")),
                    None => self.write(job, task, new).map(|()| String::new()),
                };
                self.clean_up(job, task, result.outcome.is_ok());
            }
            self.describe(&task.target, &mut result);
        }

        let past = self.apps[&job.volume].past.clone();
        let directory = VolumeDirectory { path: job.path.clone(), past, ..Default::default() };
        result.directories = Some(vec![directory]);
        result
    }

    fn is_omitted_for_space(&self, job: &VolumeJob, task: &BackupTask, bytes: u64) -> bool {
        let Some(index) = self.card_of(&task.target) else { return false };
        let card = &self.cards[index];
        let newest = card.repositories[&job.volume].generations.last().map(|(newest, _)| newest);
        task.occasion == BackupOccasion::NewVolume
            && !new_volumes::may_ask_for_space(newest, bytes, card.space().limit())
    }

    /// Returns the space that a backup asks for instead of writing.
    fn shortage(&mut self, job: &VolumeJob, task: &BackupTask, new_bytes: u64) -> Option<u64> {
        if !task.target.is_card() || !self.has_limit() {
            return None;
        }

        // A database changes further between the measurement and the backup.
        let is_busy = self.apps[&job.volume].shape == Shape::Rewritten && self.random.is_one_in(10);
        let measured = if is_busy { new_bytes / 3 * 2 } else { new_bytes };
        let required = required_space(task.space_check, measured);
        if required.is_some_and(|bytes| bytes <= self.usable(&task.target)) {
            return None;
        }
        Some(measured)
    }

    fn write(&mut self, job: &VolumeJob, task: &BackupTask, new: Pieces) -> Result<()> {
        let target = &task.target;
        if total(&new) > self.usable(target) {
            self.counts.wasted_bytes += self.usable(target);
            return Err(VolumeFailureKind::Full.because("full"));
        }

        self.counts.backups += 1;
        let id = format!("{:08x}", self.counts.backups);
        let app = self.apps.get_mut(&job.volume).unwrap();
        let past = history::before_backup(job, &app.past, &job.known, false)?;
        app.past = [&past[..], std::slice::from_ref(&id)].concat();

        let bytes = app.file_bytes();
        if target.is_card() {
            self.counts.written_bytes += total(&new);
            let previous = app.last_copied.replace((id.clone(), bytes));
            if previous.as_ref().is_some_and(|(_, before)| 2 * bytes < *before) {
                app.before_loss = previous;
            }
        }

        let pieces = app.pieces.clone();
        let generation = Generation {
            number: job.known.iter().map(|known| known.number).max().unwrap_or(0) + 1,
            id,
            time: job.time,
            bytes,
            node: job.node.clone(),
            past: Some(past),
            ..Generation::default()
        };
        let repository = self.repositories(target).get_mut(&job.volume).unwrap();
        repository.pieces.extend(new);
        repository.generations.push((generation, pieces));
        Ok(())
    }

    /// Applies the retention after an attempt.
    fn clean_up(&mut self, job: &VolumeJob, task: &BackupTask, has_succeeded: bool) {
        let target = &task.target;
        let snapshots = self.repositories(target)[&job.volume].snapshots();
        let obsolete = DeletableSnapshots::after_backup(&snapshots, &task.retention);
        if obsolete.ids().is_empty() {
            return;
        }
        self.delete(target, &job.volume, |generation| obsolete.ids().contains(&generation.id));

        let repack_bytes = if has_succeeded { self.usable(target) } else { 0 };
        self.prune(target, &job.volume, UNUSED_AFTER_BACKUP_PERCENT, repack_bytes);
    }

    /// Deletes whole repositories and tidies the records, as the stores do. Returns whether it has
    /// deleted one.
    fn delete_repositories(&mut self) -> bool {
        let mut has_deleted = false;
        for name in Vec::from_iter(self.state.records.keys().cloned()) {
            let volume = self.state.volumes.get(&name);
            let receiver = volume.and_then(|volume| schedule::receiver(&self.state, volume));
            let record = self.state.record(&name);
            let deletable = record.repositories.iter().find(|repository| {
                self.state.store_of(&repository.target).is_ok()
                    && DeletableRepository::of(&self.state, &name, repository, receiver.as_ref())
                        .is_some()
            });
            let Some(deletable) = deletable.cloned() else { continue };

            let mut record = record.clone();
            if deletable.forgotten.is_none() {
                self.delete(&deletable.target, &name, |_| true);
            }
            self.repositories(&deletable.target).remove(&name);
            record.repositories.retain(|repository| repository.target != deletable.target);
            match old_copies::tidied(&self.state, &name, &record) {
                Some(record) => self.state.records.insert(name, (record, 1)),
                None => self.state.records.remove(&name),
            };
            has_deleted = true;
        }
        has_deleted
    }
}
