//! A seeded simulation of one volume on three servers with a disk.
//!
//! The decisions are the real ones: the schedule, surveys, the choice, the plan of a restore,
//! ancestry, retention and what a server remembers through a restore of the datastore. The model
//! replaces files, restic and Kubernetes: data is a set of numbered rows, which the app appends.
//! The invariants look only at those rows, and not at the ancestry that they test:
//!
//! 1. No command starts the app on data if reachable data has all of its rows and more, unless the
//!    operator has given those up. A restore of the datastore does not move the app.
//! 2. The cluster is not reported as well while the app runs on such data, or has no directory.
//! 3. No automatic step deletes the last instance of a row that a generation held, unless the
//!    operator has given that row up.
//!
//! `VOLUME_SEED=7` repeats one run, and `VOLUME_SEEDS=5000` makes more of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::carry_over::RememberedVolumes;
use crate::choice::{self, Choice, Source};
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{self, BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::protocol::{
    BackupTask, JobResult, RepositoryContent, SurveyFinding, VolumeJob, VolumeTask,
};
use crate::records::{
    BackupTarget, DirectoryState, Generation, RestoreOrder, VolumeAction, VolumeDirectory,
    VolumeRecord, VolumeRequest,
};
use crate::restore_plan::{self, GenerationChoice, RestoreOptions, RestoreStep};
use crate::retention::Retention;
use crate::state::{Volume, VolumeClusterState};
use crate::{directory_conditions, history, retention, schedule, survey, tests};

const SEEDS: u64 = 60;
const STEPS: usize = 60;
const PATH: &str = "/storage/pv";

type Rows = BTreeSet<u32>;

/// A bug that the simulation plants, to show that its invariants can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A move takes the last scheduled copy.
    NoLastCopy,
    /// A restore of the datastore brings back the volume's old node.
    NoCarryOver,
    /// Surveys report only the directory on the volume's node.
    OtherDirectoriesUnseen,
    /// Surveys report no directory.
    NoDirectoriesSeen,
    /// A backup accepts any directory.
    AncestryUnchecked,
}

#[derive(Clone, Debug, Default)]
struct Directory {
    identity: u32,
    rows: Rows,
    past: Vec<String>,
    /// The rows in the last state of `past`, if they are certain.
    copied: Option<Rows>,
    changed_at: i64,
    is_rejected: bool,
}

#[derive(Clone, Default)]
struct Card {
    directories: BTreeMap<PathBuf, Directory>,
    repository: Vec<(Generation, Rows)>,
}

struct World {
    random: u64,
    fault: Option<Fault>,
    counter: u32,
    state: VolumeClusterState,
    revision: i64,
    remembered: RememberedVolumes,
    datastore_backup: VolumeClusterState,
    cards: Vec<Card>,
    image: (usize, Card),
    disk: Vec<(Generation, Rows)>,
    is_disk_plugged: bool,
    /// The rows that the operator has given up, by a command that said so.
    given_up: Rows,
    log: Vec<String>,
}

type Checked = std::result::Result<(), String>;

impl World {
    fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut state = tests::cluster();
        state.boards.truncate(3);
        (1..).zip(&mut state.boards).for_each(|(id, board)| board.member = 1 << id);
        let disk = BackupTarget::Disk { server: "pi-3".into(), path: "/mnt".into() };
        let policy = state.policy.as_mut().unwrap();
        (policy.second_target, policy.is_keep_explicit) = (Some(disk), true);
        state.volumes.get_mut("pv").unwrap().path = PATH.into();
        let mut cards = vec![Card::default(); 3];
        cards[0]
            .directories
            .insert(PATH.into(), Directory { rows: [0].into(), ..Directory::default() });
        let mut world = Self {
            random: seed,
            fault,
            counter: 0,
            datastore_backup: state.clone(),
            state,
            revision: 1,
            remembered: RememberedVolumes::default(),
            image: (0, cards[0].clone()),
            cards,
            disk: Vec::new(),
            is_disk_plugged: true,
            given_up: Rows::new(),
            log: Vec::new(),
        };
        world.remembered.observe(&world.state, 1);
        world
    }

    /// Returns a number below a limit (SplitMix64).
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from(mixed >> 40).unwrap() % limit
    }

    fn unique(&mut self) -> u32 {
        self.state.now += 1;
        self.counter += 1;
        self.counter
    }

    fn volume(&self) -> Volume {
        self.state.volumes["pv"].clone()
    }

    fn record(&mut self) -> &mut VolumeRecord {
        &mut self.state.records.entry("pv".to_owned()).or_default().0
    }

    /// Returns the index of a node's board, if that runs.
    fn running(&self, node: &str) -> Option<usize> {
        self.state.boards.iter().position(|board| board.node == node && board.is_up)
    }

    fn live(&mut self) -> Option<&mut Directory> {
        let board = self.running(&self.volume().node)?;
        self.cards[board].directories.get_mut(&PathBuf::from(PATH))
    }

    fn repository(&mut self, target: &BackupTarget) -> Result<&mut Vec<(Generation, Rows)>> {
        self.state.store_of(target)?;
        match target {
            BackupTarget::Server(name) => {
                let board = self.running(name).unwrap();
                Ok(&mut self.cards[board].repository)
            }
            _ if self.is_disk_plugged => Ok(&mut self.disk),
            BackupTarget::Disk { .. } | BackupTarget::S3 => Err(VolumeFailure::other("unplugged")),
        }
    }

    /// Returns the data on all cards and the disk, or only that which can be read now.
    fn all_data(&self, is_reachable: bool) -> Vec<&Rows> {
        let is_up = |board: usize| !is_reachable || self.state.boards[board].is_up;
        let cards = || (0..3).filter(|board| is_up(*board)).map(|board| &self.cards[board]);
        let has_disk = !is_reachable || (self.is_disk_plugged && is_up(2));
        let disk = self.disk.iter().filter(|_| has_disk);
        let generations = cards().flat_map(|card| &card.repository).chain(disk).map(|it| &it.1);
        generations
            .chain(cards().flat_map(|it| it.directories.values()).map(|it| &it.rows))
            .collect()
    }

    fn all_rows(&self) -> Rows {
        self.all_data(false).into_iter().flatten().copied().collect()
    }

    /// Returns the rows that reachable data has in addition to all that the app has.
    fn newer_rows(&mut self) -> Rows {
        let Some(own) = self.live().map(|it| it.rows.clone()) else { return Rows::new() };
        let newer = self.all_data(true).into_iter().filter(|rows| rows.is_superset(&own));
        let newer = newer.map(|rows| rows - &own).filter(|more| more.is_disjoint(&self.given_up));
        newer.flatten().collect()
    }

    fn describe(&self, board: usize) -> Vec<VolumeDirectory> {
        if self.fault == Some(Fault::NoDirectoriesSeen) {
            return Vec::new();
        }
        let node = &self.state.boards[board].node;
        let directories = self.cards[board].directories.iter();
        let mut found = Vec::from_iter(directories.map(|(path, it)| {
            VolumeDirectory {
                node: node.clone(),
                path: path.clone(),
                state: DirectoryState::Present,
                identity: it.identity.to_string(),
                past: it.past.clone(),
                changes: (it.copied.as_ref() != Some(&it.rows))
                    .then(|| history::id_of(&format!("{:?}{:?}", it.past.last(), it.rows))),
                changed_at: it.changed_at,
                bytes: Some(it.rows.len() as u64),
                is_rejected: it.is_rejected,
            }
        }));
        if self.fault == Some(Fault::OtherDirectoriesUnseen) {
            found.retain(|it| *node == self.volume().node && it.path == self.volume().path);
        }
        if found.iter().all(|it| it.path != self.volume().path) {
            found.push(VolumeDirectory {
                path: PATH.into(),
                state: DirectoryState::Missing,
                ..Default::default()
            });
        }
        found
    }

    fn content(&mut self, target: &BackupTarget) -> Result<RepositoryContent> {
        let all: Vec<_> = self.repository(target)?.iter().map(|it| it.0.clone()).collect();
        let listing = generations::listing(all.iter().map(|it| it.id.as_str()));
        Ok(RepositoryContent {
            generations: history::for_record(all),
            listing,
            claim: String::new(),
        })
    }

    fn survey(&mut self) {
        for board in 0..3 {
            let node = self.state.boards[board].node.clone();
            let Some(mut job) = survey::next(&self.state, &node) else { continue };
            let mut findings = vec![SurveyFinding::Directories {
                volume: "pv".into(),
                found: self.describe(board),
            }];
            for surveyed in job.targets {
                let (target, recorded) =
                    (surveyed.target, surveyed.listings.get("pv").cloned().unwrap_or_default());
                match self.content(&target) {
                    Ok(content) => {
                        job.survey
                            .listed
                            .extend((!job.survey.listed.contains(&target)).then(|| target.clone()));
                        let has_changed = content.listing != recorded;
                        let finding = SurveyFinding::Repository {
                            volume: "pv".into(),
                            target,
                            recorded,
                            content: Ok(content),
                        };
                        findings.extend(has_changed.then_some(finding));
                    }
                    Err(failure) => job.survey.failures.push((target, failure.message)),
                }
            }
            for finding in findings {
                *self.record() = survey::apply(&self.state, &node, finding).unwrap().1;
            }
            self.state.surveys.insert(node, job.survey);
        }
    }

    fn refresh(&mut self) {
        self.state.survey_request.serial += 1;
        self.state.survey_request.time = self.state.now;
        self.survey();
    }

    /// Forgets the generations that the real retention policy gives up.
    fn prune(&mut self, task: &BackupTask) {
        let repository = self.repository(&task.target).unwrap();
        let snapshots = repository.iter().flat_map(|(generation, _)| {
            let (id, changes) = (generation.id.clone(), format!("changes-{}", generation.id));
            let stored =
                StoredGeneration { generation: generation.clone(), changes, unverified: None };
            let base = ResticSnapshot { id, tags: vec![BASE_TAG.to_owned()] };
            [base, ResticSnapshot { tags: stored.tags(), id: stored.changes }]
        });
        let obsolete = retention::obsolete(
            &snapshots.collect::<Vec<_>>(),
            Retention { keep: task.keep, has_calendar: false },
        );
        repository.retain(|(generation, _)| !obsolete.contains(&generation.id));
    }

    /// Runs a backup. A power cut ends it after the lineage (1) or after the generation (2).
    fn backup(&mut self, job: &VolumeJob, task: &BackupTask, cut: usize) -> Result<String> {
        let listed = self.repository(&task.target)?.iter().map(|it| it.0.clone());
        let known: Vec<_> = listed.chain(job.known.clone()).collect();
        let force = task.force || self.fault == Some(Fault::AncestryUnchecked);
        let (id, time) = (format!("{:08x}", self.unique()), self.state.now);
        let live = self.live().ok_or_else(|| VolumeFailureKind::Missing.because("missing"))?;
        let past = history::before_backup(job, &live.past, &known, force)?;
        (live.past, live.copied, live.changed_at) =
            ([&past[..], std::slice::from_ref(&id)].concat(), None, time);
        let number = known.iter().map(|it| it.number).max().unwrap_or(0) + 1;
        let (rows, past) = (live.rows.clone(), Some(past));
        let generation = Generation {
            number,
            id,
            time,
            bytes: rows.len() as u64,
            past,
            ..Generation::default()
        };
        if cut != 1 {
            self.repository(&task.target)?.push((generation, rows.clone()));
        }
        if cut == 0 {
            self.live().unwrap().copied = Some(rows);
            self.prune(task);
        }
        Ok(String::new())
    }

    fn set_aside(&mut self, board: usize, is_rejected: bool) {
        let kept = PathBuf::from(format!("{PATH}.replaced-{}", self.unique()));
        let directories = &mut self.cards[board].directories;
        if let Some(previous) = directories.remove(&PathBuf::from(PATH)) {
            directories.insert(kept, Directory { is_rejected, ..previous });
        }
    }

    fn restore(&mut self, board: usize, job: &VolumeJob, order: &RestoreOrder) -> Result<String> {
        let (identity, changed_at) = (self.unique(), self.state.now);
        let restored = match &order.basis.as_ref().unwrap().directory {
            Some(path) => {
                let found = self.cards[board].directories.remove(path).unwrap();
                let past = history::after_restore(job, order, &found.past, &job.known);
                Directory { past, copied: None, is_rejected: false, changed_at, ..found }
            }
            None => {
                let repository = self.repository(&order.target)?;
                let all: Vec<_> = repository.iter().map(|it| it.0.clone()).collect();
                let chosen = history::ordered(order, &all).unwrap();
                let rows = repository.iter().find(|it| it.0 == *chosen).unwrap().1.clone();
                let known = [&all[..], &job.known].concat();
                let past =
                    history::after_restore(job, order, chosen.past.as_ref().unwrap(), &known);
                Directory {
                    identity,
                    copied: Some(rows.clone()),
                    rows,
                    past,
                    changed_at,
                    is_rejected: false,
                }
            }
        };
        self.set_aside(board, true);
        self.cards[board].directories.insert(PATH.into(), restored);
        Ok(String::new())
    }

    fn place(&mut self, node: &str) {
        self.revision += 1;
        let volume = self.state.volumes.get_mut("pv").unwrap();
        (volume.node, volume.object.mod_revision) = (node.to_owned(), self.revision);
        self.remembered.observe(&self.state, 1);
    }

    /// Runs a board's next job, and returns its outcome unless there is none or the power is cut.
    fn work(&mut self, board: usize, cut: usize) -> Option<Result<String>> {
        let (node, volume) = (self.state.boards[board].node.clone(), self.volume());
        let job =
            schedule::next_job(&self.state, &node).filter(|_| self.state.boards[board].is_up)?;
        schedule::record_start(self.record(), &job);
        let (outcome, content) = match &job.task {
            VolumeTask::Backup(task) => {
                (self.backup(&job, task, cut), self.content(&task.target).ok())
            }
            VolumeTask::Restore(order) => (self.restore(board, &job, order), None),
            VolumeTask::Quarantine | VolumeTask::List => {
                self.set_aside(board, false);
                (Ok(String::new()), None)
            }
        };
        self.log.push(format!("  {node}: {:?}: {outcome:?}, cut {cut}", job.task));
        if cut != 0 {
            return None;
        }
        if matches!(job.task, VolumeTask::Restore(_)) && outcome.is_ok() {
            self.place(&node);
        }
        let listing = content.as_ref().map(|it| it.listing.clone()).unwrap_or_default();
        let (generations, directories) =
            (content.map(|it| it.generations), Some(self.describe(board)));
        let result =
            JobResult { generations, listing, directories, ..JobResult::new(job, outcome.clone()) };
        schedule::record_result(self.record(), &volume, &node, &result);
        Some(outcome)
    }

    fn request(&mut self, node: &str, action: VolumeAction) -> bool {
        let Some(board) = self.running(node) else { return false };
        let (id, time, progress) = (self.unique().into(), self.state.now, String::new());
        self.record().request =
            Some(VolumeRequest { id, action, time, starts: 0, progress, outcome: None });
        self.work(board, 0).unwrap().is_ok()
    }

    /// Backs up to all targets, and returns those that succeeded.
    fn backup_now(&mut self, force: bool) -> Vec<BackupTarget> {
        let (volume, mut targets) = (self.volume(), schedule::targets(&self.state, &self.volume()));
        targets.retain(|it| {
            self.request(
                &volume.node,
                VolumeAction::Backup { target: it.clone(), force, follows_restore: false },
            )
        });
        targets
    }

    /// Lets the operator give up every row that the app does not have.
    fn give_up_others(&mut self) {
        let own = self.live().unwrap().rows.clone();
        self.given_up = &(0..=self.counter).collect::<Rows>() - &own;
    }

    /// Runs `volume restore`, and returns whether it succeeded.
    fn command(&mut self, mut options: RestoreOptions) -> std::result::Result<bool, String> {
        self.log.push(format!("  restore {options:?}"));
        let is_explicit = options.at != GenerationChoice::Newest || options.directory.is_some();
        let is_from_dead_board = self.running(&self.volume().node).is_none();
        let mut has_last_copy = self.fault == Some(Fault::NoLastCopy);
        self.refresh();
        loop {
            let order =
                match restore_plan::plan(&self.state, &self.volume(), &options, has_last_copy)
                    .map(|it| it.step)
                {
                    Ok(RestoreStep::Nothing) => break,
                    Ok(RestoreStep::LastCopy) if !self.backup_now(false).is_empty() => {
                        has_last_copy = true;
                        continue;
                    }
                    Ok(RestoreStep::Order(order)) => order,
                    Ok(RestoreStep::LastCopy) | Err(_) => return Ok(false),
                };
            if !self.request(&order.node, VolumeAction::Restore(order.clone())) {
                return Ok(false);
            }
            if is_explicit {
                self.give_up_others();
            }
            if options.to.as_ref().is_none_or(|to| *to == order.node) {
                // The power may fail before the backups that follow.
                if order.basis.unwrap().needs_backup && self.below(3) != 0 {
                    self.backup_now(false);
                }
                break;
            }
            (options, has_last_copy) =
                (RestoreOptions { to: options.to, ..Default::default() }, false);
        }
        let newer = self.newer_rows();
        if is_from_dead_board {
            // The command has said that the rows on the unreachable board stay there.
            self.give_up_others();
        }
        if newer.is_empty() { Ok(true) } else { Err(format!("rule 1: the app lacks {newer:?}")) }
    }

    /// Restores the volume as an operator does, who picks one of the alternatives if asked to.
    fn repair(&mut self, to: String) -> Checked {
        if self.command(RestoreOptions { to: Some(to.clone()), ..Default::default() })? {
            return Ok(());
        }
        let (volume, all) = (self.volume(), choice::candidates(&self.state, "pv"));
        let choice =
            choice::choose(&self.state, &volume, &all, self.running(&volume.node).is_none());
        let Choice::Undecided { mut among, .. } = choice else { return Ok(()) };
        among.retain(|it| it.obstacle.is_none());
        let index = self.below(among.len().max(1));
        let mut options = RestoreOptions { to: Some(to), ..Default::default() };
        match among.get(index).map(|it| (it.is_live_directory_of(&volume), &it.source)) {
            Some((true, _)) => {
                if !self.backup_now(true).is_empty() {
                    self.give_up_others();
                }
                return Ok(());
            }
            Some((_, Source::Directory(it))) => {
                options.directory = Some((it.node.clone(), it.path.clone()))
            }
            Some((_, Source::Generation { generation, .. })) => {
                options.at = GenerationChoice::Id(u32::from_str_radix(&generation.id, 16).unwrap());
            }
            None => return Ok(()),
        }
        self.command(options).map(drop)
    }

    /// Lets six hours pass, in which the boards do what is due.
    fn run_schedule(&mut self) -> Checked {
        self.state.now += 6 * 3_600;
        let cards = self.cards.iter().flat_map(|card| &card.repository);
        let held: Rows = cards.chain(&self.disk).flat_map(|it| it.1.clone()).collect();
        self.survey();
        for board in 0..3 {
            let cut = [0, 0, 0, 0, 0, 0, 1, 2][self.below(8)];
            while self.work(board, cut).is_some() {}
        }
        for repository in self.record().repositories.clone() {
            if schedule::is_superseded(&self.state, &self.volume(), &repository)
                && let Ok(stored) = self.repository(&repository.target)
            {
                stored.clear();
                self.record().repositories.retain(|it| it.target != repository.target);
            }
        }
        let lost = &(&held - &self.all_rows()) - &self.given_up;
        if lost.is_empty() { Ok(()) } else { Err(format!("rule 3: {lost:?} were deleted")) }
    }

    fn restore_datastore(&mut self) -> Checked {
        let (before, backup) = (self.volume().node, self.datastore_backup.clone());
        self.state =
            VolumeClusterState { boards: self.state.boards.clone(), now: self.state.now, ..backup };
        for board in 0..3 {
            self.state.boards[board].member = self.below(1 << 24) as u64;
        }
        let undone = self.remembered.undone_moves(&self.state).pop().map(|it| it.1.to_owned());
        if let Some(node) = undone.filter(|_| self.fault != Some(Fault::NoCarryOver)) {
            let restored = self.volume().node;
            crate::carry_over::record_move(self.record(), &restored, &node);
            self.place(&node);
        }
        if self.volume().node == before { Ok(()) } else { Err("rule 1: a move was undone".into()) }
    }

    /// Makes the monitor notice that a board has started.
    fn boot(&mut self, board: usize) {
        self.state.boards[board].is_up = true;
        let survey = self.state.surveys.get_mut(&self.state.boards[board].node);
        survey.into_iter().for_each(|survey| survey.time = 0);
    }

    /// Gives a board another name, as a new host name or a disk in another board does.
    fn rename(&mut self, board: usize) {
        let name = format!("pi-{}", self.unique() + 10);
        let board = &mut self.state.boards[board];
        (board.name, board.node) = (name.clone(), name);
    }

    fn step(&mut self) -> Checked {
        let (board, action) = (self.below(3), self.below(20));
        let (node, row) = (self.state.boards[board].node.clone(), self.unique());
        self.log
            .push(format!("action {action} with {node}; the volume is on {}", self.volume().node));
        match action {
            0..=3 => self.run_schedule()?,
            4..=6 => self.repair(node)?,
            7 => {
                self.command(RestoreOptions { only_if_missing: true, ..Default::default() })?;
            }
            8 => {
                let (all, index) = (self.record().generations(), self.below(8));
                let at = GenerationChoice::Number(all.get(index).map_or(1, |it| it.number));
                self.command(RestoreOptions { at, ..Default::default() })?;
            }
            9 => self.datastore_backup = self.state.clone(),
            10 => self.restore_datastore()?,
            11 => self.state.boards[board].is_up = false,
            12 | 13 => (0..3).for_each(|board| self.boot(board)),
            14 => self.is_disk_plugged = !self.is_disk_plugged,
            15 => {
                let board = self.running(&self.volume().node).unwrap_or(board);
                self.image = (board, self.cards[board].clone());
            }
            16 | 17 => {
                // A card dies, and is replaced by an empty one or by an old image.
                let (board, card) =
                    if action == 16 { (board, Card::default()) } else { self.image.clone() };
                self.cards[board] = card;
                self.boot(board);
            }
            18 if board != 2 => self.rename(board),
            19 if board != 2 && self.state.boards[board].is_up => {
                // `member remove`, after which an empty board joins.
                let is_removed = self.volume().node != node || !self.backup_now(false).is_empty();
                if is_removed {
                    self.cards[board] = Card::default();
                    self.rename(board);
                }
            }
            _ => {}
        }
        self.check_status()?;
        let now = self.state.now + 1;
        self.state.now += 2;
        if let Some(live) = self.live() {
            live.rows.insert(row);
            live.changed_at = now;
        }
        Ok(())
    }

    fn check_status(&mut self) -> Checked {
        self.state.now += 300;
        self.survey();
        let volume = self.volume();
        let is_failing = self.record().repositories.iter().any(|it| it.is_running);
        let is_well = directory_conditions::problem(&self.state, &volume).is_none();
        if !is_well || is_failing || self.running(&volume.node).is_none() {
            return Ok(());
        }
        match (self.live().is_some(), self.newer_rows()) {
            (true, newer) if newer.is_empty() => Ok(()),
            (is_present, newer) => Err(format!("rule 2: present: {is_present}; lacking {newer:?}")),
        }
    }
}

/// Returns the first violation of a run, with the steps that led to it.
fn run(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = World::new(seed, fault);
    let checked = (0..STEPS).try_for_each(|_| world.step());
    checked
        .map_err(|violation| format!("{}\nVOLUME_SEED={seed}: {violation}", world.log.join("\n")))
}

#[test]
fn no_sequence_puts_the_app_on_older_data_or_deletes_the_last_instance_of_a_row() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds =
        number("VOLUME_SEED").map_or(0..number("VOLUME_SEEDS").unwrap_or(SEEDS), |it| it..it + 1);
    for seed in seeds {
        run(seed, None).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn each_planted_fault_violates_an_invariant() {
    for (fault, rule) in [
        (Fault::NoLastCopy, "rule 1"),
        (Fault::NoCarryOver, "rule 1"),
        (Fault::OtherDirectoriesUnseen, "rule 1"),
        (Fault::NoDirectoriesSeen, "rule 2"),
        (Fault::AncestryUnchecked, "rule 3"),
    ] {
        let violates = |seed| run(seed, Some(fault)).is_err_and(|it| it.contains(rule));
        assert!((0..200).any(violates), "{fault:?} never violates {rule}");
    }
}
