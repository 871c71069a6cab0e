//! The simulated agents and stores. They have no files and no restic, and decide nothing
//! themselves.

use std::collections::BTreeSet;
use std::path::Path;

use super::deletions::DAY;
use super::world::{Directory, Fault, Repositories, World, path_of};
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::generations::{BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::model::protocol::{
    BackupTask, JobResult, RepositoryContent, SurveyFinding, SurveyJob, VolumeJob, VolumeTask,
};
use crate::model::records::{
    BackupTarget, DirectoryState, Generation, Repository, RestoreOrder, VolumeDirectory,
};
use crate::model::{generations, history};
use crate::rules::changes::{self, VolumeChanges};
use crate::rules::retention::{DeletableRepository, DeletableSnapshots, ForgottenDirectory};
use crate::rules::{apps, jobs, old_copies, retention, schedule, survey};

/// The point at which a job loses its power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// A backup has written its ancestry, and a restore nothing.
    Early,
    /// The first volume of the job is complete, and no result is reported.
    Late,
}

/// Returns the snapshots that restic would list for these generations, without their ancestry.
fn snapshots(all: &[Generation]) -> Vec<ResticSnapshot> {
    let mut snapshots = Vec::new();
    for generation in all {
        let stored = StoredGeneration {
            generation: Generation { past: None, ..generation.clone() },
            changes: format!("c{}", &generation.id[1..]),
            unverified: None,
        };
        snapshots
            .push(ResticSnapshot { id: generation.id.clone(), tags: vec![BASE_TAG.to_owned()] });
        snapshots.push(ResticSnapshot { tags: stored.tags(), id: stored.changes });
    }
    snapshots
}

fn name_of(task: &VolumeTask) -> String {
    match task {
        VolumeTask::Backup(task) => format!("backup to {}", task.target),
        VolumeTask::Restore(_) => "restore".to_owned(),
        VolumeTask::Quarantine => "quarantine".to_owned(),
        VolumeTask::FreeSpace(_) => "free space".to_owned(),
        VolumeTask::Verify | VolumeTask::List => "no change".to_owned(),
    }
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
        let is_on_this_board = self.state.volumes.get(volume).is_some_and(|it| it.node == *node);
        let is_hidden = self.fault == Some(Fault::OtherDirectoriesUnseen) && !is_on_this_board;

        let mut found = Vec::new();
        for (path, directory) in &self.cards[board].directories {
            if directory.volume == volume && !is_hidden {
                found.push(self.describe_directory(node, path, directory));
            }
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

    fn describe_directory(
        &self,
        node: &str,
        path: &Path,
        directory: &Directory,
    ) -> VolumeDirectory {
        let Directory { writes, copied, ancestry, .. } = directory;
        let state = if writes.is_empty() { DirectoryState::Empty } else { DirectoryState::Present };

        let mut changes = None;
        if copied.as_ref() != Some(writes) {
            changes = Some(format!("{}+{}", ancestry.id(), writes.last().unwrap_or(&0)));
        }

        VolumeDirectory {
            node: node.to_owned(),
            path: path.to_owned(),
            state,
            changes,
            bytes: Some(self.bytes(writes)),
            ..ancestry.clone()
        }
    }

    /// Starts a job if it is the backup that never ends, and returns whether it is.
    pub fn begins_endless_backup(&mut self, board: usize, job: &VolumeJob) -> bool {
        if self.endless_backup != Some(&job.claim) {
            return false;
        }
        self.apply(jobs::start(&self.state, job.clone()).0);
        self.busy_board = Some(board);
        true
    }

    /// Makes the surveys that are due.
    pub fn survey(&mut self) {
        for board in 0..3 {
            if self.busy_board == Some(board) {
                continue;
            }
            let node = self.state.boards[board].node.clone();
            let Some(mut job) = survey::next(&self.state, &node) else { continue };
            self.delete_in_survey(board, &job);

            let mut findings = self.survey_directories(board, &job);
            findings.extend(self.survey_targets(&mut job));
            for finding in findings {
                let (name, record) = survey::apply(&self.state, &node, finding).unwrap();
                self.state.records.insert(name, (record, 1));
            }
            self.state.surveys.insert(node, job.survey);
        }
    }

    /// Describes the job's volumes, and those on the card that the cluster does not know.
    fn survey_directories(&self, board: usize, job: &SurveyJob) -> Vec<SurveyFinding> {
        let on_card = self.cards[board].directories.values().map(|it| &it.volume);
        let unknown = on_card.filter(|name| !job.known_volumes.contains(*name));
        let requested = job.volumes.iter().map(|(volume_job, _)| &volume_job.volume);
        let names: BTreeSet<_> = requested.chain(unknown).collect();

        let mut findings = Vec::new();
        for name in names {
            findings.push(SurveyFinding::Directories {
                volume: name.clone(),
                claim: self.claims[name].clone(),
                found: self.describe(board, name),
            });
        }
        findings
    }

    /// Returns the repositories that differ from their records, and notes each target's result.
    fn survey_targets(&mut self, job: &mut SurveyJob) -> Vec<SurveyFinding> {
        let mut findings = Vec::new();
        for surveyed in &job.targets {
            let target = &surveyed.target;
            if let Err(failure) = self.target(target) {
                job.survey.failures.push((target.clone(), failure.message));
                continue;
            }
            if !job.survey.listed.contains(target) {
                job.survey.listed.push(target.clone());
            }

            for volume in self.claims.clone().into_keys() {
                let recorded = surveyed.listings.get(&volume).cloned().unwrap_or_default();
                let content = self.content(target, &volume);
                if content.as_ref().is_ok_and(|it| it.listing != recorded) {
                    let target = target.clone();
                    let found = String::new();
                    findings.push(SurveyFinding::Repository {
                        volume,
                        target,
                        recorded,
                        found,
                        content,
                    });
                }
            }
        }
        findings
    }

    fn delete_in_survey(&mut self, board: usize, survey: &SurveyJob) {
        for (job, _) in &survey.volumes {
            if job.forgotten_directories.is_empty() {
                continue;
            }
            for directory in ForgottenDirectory::among(job, &self.describe(board, &job.volume)) {
                self.cards[board].directories.remove(directory.path());
            }
        }

        for surveyed in &survey.targets {
            for volume in surveyed.surplus.keys() {
                let stored = self.generations(&surveyed.target, volume).unwrap_or_default();
                let listed = snapshots(&stored);
                if let Some(deletable) = DeletableSnapshots::in_survey(&listed, surveyed, volume) {
                    self.prune(&surveyed.target, volume, |it| deletable.ids().contains(&it.id));
                }
            }
        }
    }

    /// Deletes generations from a repository, after checking that they may be deleted.
    fn prune(
        &mut self,
        target: &BackupTarget,
        volume: &str,
        is_deleted: impl Fn(&Generation) -> bool,
    ) {
        let mut deleted = self.generations(target, volume).unwrap();
        deleted.retain(is_deleted);
        self.check_deletion(target, volume, &deleted);

        let repository = self.target(target).unwrap().entry(volume.to_owned()).or_default();
        repository.retain(|(generation, _)| !deleted.contains(generation));
    }

    /// Applies the retention after an attempt.
    fn clean_up(&mut self, job: &VolumeJob, task: &BackupTask) -> Result<()> {
        let all = self.generations(&task.target, &job.volume)?;
        let mut deleted_ids =
            DeletableSnapshots::after_backup(&snapshots(&all), &task.retention).ids().to_vec();

        if self.fault == Some(Fault::ShrinksExpire) {
            let kept_ids = retention::kept_for_shrinks(&all, &task.retention);
            for generation in &all {
                if kept_ids.contains(&generation.id) && job.time > generation.time + 35 * DAY {
                    deleted_ids.push(generation.id.clone());
                }
            }
        }
        let is_newest_verified = all.last().is_some_and(|it| !it.is_unverified);
        if self.fault == Some(Fault::UnverifiedDropped) && is_newest_verified {
            deleted_ids.extend(all.iter().filter(|it| it.is_unverified).map(|it| it.id.clone()));
        }

        self.prune(&task.target, &job.volume, |it| deleted_ids.contains(&it.id));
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
        let past = history::before_backup(job, &live.ancestry.past, &known, force)?;
        if self.full.as_ref() == Some(&task.target) {
            self.clean_up(job, task)?;
            return Err(VolumeFailureKind::Full.because("full"));
        }

        // The agent writes the ancestry before the repository has the generation.
        live.ancestry.past = [&past[..], std::slice::from_ref(&id)].concat();
        live.ancestry.changed_at = job.time;
        live.ancestry.synced_at = Some(job.time);
        live.ancestry.restored_from = None;
        let is_exact_copy = cut.is_none() && !self.are_apps_busy;
        live.copied = if is_exact_copy { Some(live.writes.clone()) } else { None };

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

    /// Gives the directory at the volume's path another name, and returns it if there is one.
    fn rename_live_directory(&mut self, board: usize, job: &VolumeJob) -> Option<&mut Directory> {
        let kept = job.path.with_extension(format!("replaced-{}", self.unique()));
        let directories = &mut self.cards[board].directories;
        let previous = directories.remove(&job.path)?;
        Some(directories.entry(kept).or_insert(previous))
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
        if order.basis.is_explicit { Ok(()) } else { history::check_superseded(order, &found[..1]) }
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

        let origin = if let Some(path) = &order.basis.directory {
            let found = self.cards[board].directories.remove(path).ok_or_else(gone)?;
            new.writes = found.writes;
            new.ancestry.identity = found.ancestry.identity;
            found.ancestry.past
        } else {
            let all = self.generations(&order.target, &order.source)?;
            let chosen = history::ordered(order, &all).ok_or_else(gone)?.clone();
            let stored =
                self.target(&order.target)?[&order.source].iter().find(|it| it.0 == chosen);
            new.writes = stored.unwrap().1.clone();
            new.copied = Some(new.writes.clone());
            new.ancestry.identity = self.unique().to_string();
            new.ancestry.restored_from = Some(chosen.id);
            known.extend(all);
            chosen.past.unwrap()
        };

        new.ancestry.past = history::after_restore(job, order, &origin, &known);
        new.ancestry.changed_at = job.time;
        new.ancestry.synced_at = Some(job.time);

        if let Some(previous) = self.rename_live_directory(board, job) {
            previous.ancestry.is_rejected = true;
        }
        self.cards[board].directories.insert(job.path.clone(), new);
        Ok(())
    }

    /// Returns the job that a running board would do next.
    pub fn next_job(&self, board: usize) -> Option<VolumeJob> {
        if self.busy_board == Some(board) {
            return None;
        }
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
        let all: Vec<_> = [&job].into_iter().chain(others).collect();
        let premises = all.iter().try_for_each(|job| self.check_premises(board, job));

        for job in all {
            let outcome = self.carry_out(board, job, &premises, cut);
            self.log.push(format!(
                "    {} {} on {}: {}: {outcome:?}, cut {cut:?}",
                job.claim,
                job.volume,
                job.node,
                name_of(&job.task)
            ));
            if cut.is_some() {
                return;
            }
            self.report_result(board, job, outcome);
        }
    }

    fn carry_out(
        &mut self,
        board: usize,
        job: &VolumeJob,
        premises: &Result<()>,
        cut: Option<PowerCut>,
    ) -> Result<()> {
        match &job.task {
            VolumeTask::Backup(task) => self.backup(board, job, task, cut),
            VolumeTask::Restore(order) if cut != Some(PowerCut::Early) => {
                premises.clone()?;
                self.restore(board, job, order)
            }
            VolumeTask::Quarantine => {
                self.rename_live_directory(board, job);
                Ok(())
            }
            VolumeTask::Restore(_)
            | VolumeTask::Verify
            | VolumeTask::FreeSpace(_)
            | VolumeTask::List => Ok(()),
        }
    }

    fn report_result(&mut self, board: usize, job: &VolumeJob, outcome: Result<()>) {
        let mut result = JobResult::new(job.clone(), outcome.map(|()| String::new()));
        if let VolumeTask::Backup(task) = &job.task
            && let Ok(content) = self.content(&task.target, &job.volume)
        {
            result.generations = Some(content.generations);
            result.listing = content.listing;
        }
        result.directories = Some(self.describe(board, &job.volume));
        if self.fault == Some(Fault::MoveUnverified) && job.task == VolumeTask::Verify {
            result.directories = None;
        }
        self.apply(jobs::finish(&self.state, &job.node, &result).unwrap());
    }

    /// Ends abandoned holds, as the daemon does.
    pub fn end_holds(&mut self) {
        let mut changes = VolumeChanges::to(&self.state);
        for volume in self.state.volumes.values() {
            if changes::is_hold_abandoned(&self.state, volume) {
                changes.end_hold(volume);
            }
        }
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

            for repository in std::mem::take(&mut record.repositories) {
                if self.is_deleted_by_fault(&name, &repository.target, receiver.as_ref())
                    || self.is_deletable(&name, &repository, receiver.as_ref())
                {
                    self.prune(&repository.target, &name, |_| true);
                } else {
                    record.repositories.push(repository);
                }
            }

            match old_copies::tidied(&self.state, &name, &record) {
                Some(record) => self.state.records.insert(name, (record, 1)),
                None => self.state.records.remove(&name),
            };
        }
    }

    /// Returns whether the product deletes a repository with its present content.
    fn is_deletable(
        &mut self,
        volume: &str,
        repository: &Repository,
        receiver: Option<&BackupTarget>,
    ) -> bool {
        let Some(decision) = DeletableRepository::of(&self.state, volume, repository, receiver)
        else {
            return false;
        };
        self.content(&repository.target, volume).is_ok_and(|found| decision.covers(&found.listing))
    }

    /// Returns whether the planted fault deletes a volume's repository on a target.
    fn is_deleted_by_fault(
        &mut self,
        volume: &str,
        target: &BackupTarget,
        receiver: Option<&BackupTarget>,
    ) -> bool {
        if self.target(target).is_err() {
            return false;
        }
        let record = self.state.record(volume);

        if self.fault == Some(Fault::CopiesExpire) {
            let is_old =
                record.last_generation().is_some_and(|it| self.state.now > it.time + 30 * DAY);
            return is_old && !self.state.gets_new_copies(volume);
        }
        if self.fault == Some(Fault::ReceiversCountAlone) {
            let on_receiver = receiver.and_then(|it| record.repository(it));
            let received = on_receiver.map_or(0, |it| it.generations.len());
            let keep = usize::from(self.state.policy.as_ref().unwrap().keep);
            return received >= keep && target.is_card() && Some(target) != receiver;
        }
        false
    }

    /// Makes the monitor notice that a board has started.
    pub fn boot(&mut self, board: usize) {
        self.state.boards[board].is_up = true;
        self.state.boards[board].silent_for = std::time::Duration::ZERO;
        if let Some(survey) = self.state.surveys.get_mut(&self.state.boards[board].node) {
            survey.time = 0;
        }
    }
}
