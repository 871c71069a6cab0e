//! The simulated agents and stores. They have no files and no restic, and decide nothing
//! themselves.

use std::collections::BTreeSet;

use super::world::{Directory, Fault, Repositories, World, path_of};
use crate::changes::{self, VolumeChanges};
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::protocol::{
    BackupTask, JobResult, RepositoryContent, SurveyFinding, VolumeJob, VolumeTask,
};
use crate::records::{BackupTarget, DirectoryState, Generation, RestoreOrder, VolumeDirectory};
use crate::{apps, generations, history, jobs, retention, schedule, survey};

const DAY: i64 = 86_400;

/// The point at which a job loses its power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// A backup has written its lineage, and a restore nothing.
    Early,
    /// The first volume of the job is complete, and no result is reported.
    Late,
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
        let listing = generations::listing(all.iter().map(|it| it.id.as_str()));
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

    /// Returns a volume's generations on all cards, or on the disk, the newest first.
    fn series(&self, target: &BackupTarget, volume: &str) -> Vec<&Generation> {
        let places = if target.is_card() {
            self.cards.iter().map(|it| &it.repositories).collect()
        } else {
            vec![&self.disk]
        };
        let mut all: Vec<_> =
            places.into_iter().filter_map(|it| it.get(volume)).flatten().map(|it| &it.0).collect();
        all.sort_by_key(|generation| -generation.time);
        all
    }

    /// Returns the generations that the manual's table promises, without the product's rule.
    fn promised(&self, target: &BackupTarget, volume: &str) -> Vec<Generation> {
        let all = self.series(target, volume);
        let policy = self.state.policy.as_ref().unwrap();
        let mut promised: Vec<_> = all.iter().take(policy.keep.into()).collect();
        for (count, days) in [(7, 1), (4, 7)].into_iter().filter(|_| !policy.is_keep_explicit) {
            let period = |it: &Generation| (it.time / DAY + 3) / days;
            promised
                .extend(all.chunk_by(|a, b| period(a) == period(b)).take(count).map(|it| &it[0]));
        }
        let shrunk = all.windows(2).filter(|it| {
            self.before_shrinks.contains(&it[1].id) && 2 * it[0].bytes + 4096 < it[1].bytes
        });
        let shrunk = shrunk.map(|it| &it[1]).filter(|it| self.state.now - it.time < 35 * DAY);
        // Of several shrinks, the product may keep a larger one instead.
        promised.extend(
            shrunk.filter(|it| all.iter().all(|other| other.id == it.id || other.bytes < it.bytes)),
        );
        promised.into_iter().map(|it| (*it).clone()).collect()
    }

    /// Deletes the generations of a repository that are not `kept`.
    fn prune(&mut self, target: &BackupTarget, volume: &str, kept: &BTreeSet<String>) {
        let promised = self.promised(target, volume);
        let repository = self.target(target).unwrap().entry(volume.to_owned()).or_default();
        for (gone, _) in Vec::from_iter(repository.extract_if(.., |it| !kept.contains(&it.0.id))) {
            self.check(!promised.contains(&gone), || {
                format!("rule 4: generation {} of {volume} on {target} was deleted", gone.number)
            });
        }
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
        live.lineage.past = [&past[..], std::slice::from_ref(&id)].concat();
        live.lineage.changed_at = job.time;
        live.lineage.synced_at = Some(job.time);
        live.lineage.restored_from = None;
        live.copied = cut.is_none().then(|| live.writes.clone());
        let writes = live.writes.clone();
        let generation = Generation {
            number: known.iter().map(|it| it.number).max().unwrap_or(0) + 1,
            id,
            time: job.time,
            bytes: self.bytes(&writes),
            is_unverified: false,
            node: job.node.clone(),
            past: Some(past),
            app: task.options.app.clone(),
        };
        if cut == Some(PowerCut::Early) {
            return Ok(());
        }
        let last = self
            .series(&task.target, &job.volume)
            .first()
            .filter(|it| known.iter().any(|known| known.id == it.id))
            .copied();
        let shrunk = last.filter(|it| 2 * generation.bytes < it.bytes).map(|it| it.id.clone());
        self.before_shrinks.extend(shrunk);
        self.target(&task.target)?
            .entry(job.volume.clone())
            .or_default()
            .push((generation, writes));
        let kept = retention::kept(&self.generations(&task.target, &job.volume)?, &task.retention);
        self.prune(&task.target, &job.volume, &kept);
        Ok(())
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

    /// Deletes the repositories of previous receivers, as their stores do.
    pub fn upkeep(&mut self) {
        for volume in self.state.volumes.clone().values() {
            let Some(receiver) = schedule::receiver(&self.state, volume) else { continue };
            let record = self.state.record(&volume.name).clone();
            let received = record.repository(&receiver).map_or(0, |it| it.generations.len());
            let has_enough = self.fault == Some(Fault::ReceiversCountAlone)
                && usize::from(self.state.policy.as_ref().unwrap().keep) <= received;
            for repository in record.repositories.iter().filter(|it| it.target.is_card()) {
                let target = &repository.target;
                let is_obsolete =
                    retention::is_superseded(&self.state, volume, repository, &receiver)
                        || (has_enough && *target != receiver);
                if is_obsolete && self.target(target).is_ok() {
                    self.prune(target, &volume.name, &BTreeSet::new());
                    self.state
                        .records
                        .get_mut(&volume.name)
                        .unwrap()
                        .0
                        .repositories
                        .retain(|it| it.target != *target);
                }
            }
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
