//! A seeded simulation of three apps with four claims on three servers.
//!
//! The commands and all decisions are the real ones. The model replaces files, restic and
//! Kubernetes, whose controllers replace every pod at once. The invariants look only at the apps'
//! writes, and not at the ancestry that they test:
//!
//! 1. No command gives a claim data if reachable data has all of its writes and more, unless the
//!    owner has given those up. A restore of the datastore moves no app.
//! 2. `status` is not silent while a claim has such data, or no directory.
//! 3. No automatic step deletes the last instance of a write that the owner has not given up.
//! 4. No generation that the manual promises is deleted.
//! 5. With all boards on, the command that `status` prints first succeeds, and that advice ends
//!    with all apps running. A deleted namespace then has its last copy again.
//! 6. The claims of one app stay on one node and at one instant, and other apps lose no write.
//! 7. Only the owner deletes the last generation in a place, the latest or the largest one before a
//!    sharp shrink, or an adopted one.
//!
//! `VOLUME_SEED=7` repeats one run, and `VOLUME_SEEDS=5000` makes more of them.

mod advice;
mod boards;
mod busy_boards;
mod deletions;
mod last_copies;
mod scenarios;
mod terminal;
mod undeleted;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use self::boards::PowerCut;
use self::deletions::DAY;
use self::world::{APPS, Card, Fault, World, Writes};
use crate::model::records::BackupTarget;
use crate::model::state::VolumeClusterState;
use crate::rules::{carry_over, report};
use k3s_server_appliance::conditions::{Condition, Kind};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::Pod;

const SEEDS: u64 = 12;
const STEPS: usize = 40;
const CLAIMS: [&str; 4] = ["shop/data", "shop/log", "home/notes", "home/files"];

struct Owner {
    world: World,
    datastore_backup: (VolumeClusterState, BTreeMap<Bytes, KeyValue>),
    image: (usize, Card),
    /// The writes to each claim that the owner has given up, by a command that said so.
    given_up: BTreeMap<&'static str, Writes>,
}

/// Returns the first command of k3s-server in a fix that changes something.
fn first_command(fix: &str) -> Option<&str> {
    let mut all = fix.split('`').filter_map(|it| it.strip_prefix("k3s-server volume "));
    all.find(|it| !it.starts_with("list"))
}

impl Owner {
    /// Starts the apps, and makes their first copies.
    fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut world = World::new(seed, fault);
        world.run_apps();
        let mut owner = Self {
            datastore_backup: (world.state.clone(), world.objects.clone()),
            image: (0, world.cards[0].clone()),
            given_up: CLAIMS.map(|claim| (claim, Writes::new())).into(),
            world,
        };
        owner.run_schedule(0, None);
        owner
    }

    fn writes(&self, claim: &str) -> Option<Writes> {
        self.world.live(claim).map(|directory| directory.writes.clone())
    }

    /// Returns the writes that reachable data has in addition to all that a claim had at `counter`.
    fn newer_writes(&self, claim: &str, counter: u32) -> Writes {
        let all = self.writes(claim).unwrap_or_default();
        let own: Writes = all.range(..=counter).copied().collect();
        let newer = self
            .world
            .data_of(claim, true)
            .into_iter()
            .filter(|it| !own.is_empty() && it.is_superset(&own));
        newer
            .map(|it| it - &all)
            .filter(|more| more.is_disjoint(&self.given_up[claim]))
            .flatten()
            .collect()
    }

    /// Types a command and checks what it has done. Returns the fix of its failure.
    fn command(&mut self, line: &str) -> Result<(), String> {
        let restored_by = |world: &World, claim| world.live(claim).and_then(|it| it.restored_by);
        let before = CLAIMS.map(|it| {
            (
                self.writes(it),
                restored_by(&self.world, it),
                self.world.state.is_up(&self.world.volume(it).node),
            )
        });
        let counter = self.world.counter;
        let is_together =
            |world: &World| world.volume(CLAIMS[0]).node == world.volume(CLAIMS[1]).node;
        let was_together = is_together(&self.world);
        let cut = [PowerCut::Early, PowerCut::Late].get(self.world.below(6)).copied();
        let result = terminal::run(&mut self.world, line, cut);
        let has = |flags: &[&str]| line.split(' ').any(|word| flags.contains(&word));
        let is_explicit = has(&["--at", "--use", "--from"]);
        for (claim, (writes, restore, was_up)) in CLAIMS.into_iter().zip(before) {
            let is_changed = restored_by(&self.world, claim) != restore;
            let Some(now) = self.writes(claim) else { continue };
            if is_changed && !is_explicit {
                let newer = self.newer_writes(claim, counter);
                self.world.check(newer.is_empty(), || format!("rule 1: {claim} lacks {newer:?}"));
            }
            let is_other_app = is_explicit && has(&["home/notes"]) && claim != "home/notes";
            let has_lost = writes.as_ref().is_some_and(|writes| !now.is_superset(writes));
            self.world.check(!(is_other_app && has_lost), || format!("rule 6: {claim} went back"));
            let is_choice = is_explicit || !was_up || has(&["--namespace"]);
            if (is_changed && is_choice) || (has(&["--force"]) && has(&[claim])) {
                self.given_up.insert(claim, &(0..=self.world.counter).collect::<Writes>() - &now);
            }
        }
        if result.is_ok() && !has(&["--alone"]) {
            let last =
                |claim| self.writes(claim).and_then(|it| it.range(..=counter).last().copied());
            let is_torn = has(&["--at"]) && has(&CLAIMS[..2]) && last(CLAIMS[0]) != last(CLAIMS[1]);
            let is_split = was_together && !is_together(&self.world);
            self.world
                .check(!is_torn && !is_split, || "rule 6: the shop's claims were separated".into());
        }
        result.map_err(|failure| failure.fix.unwrap_or_default())
    }

    /// Types a command, and then the first one that its failure prints.
    fn insist(&mut self, line: &str) {
        if let Err(fix) = self.command(line)
            && let Some(next) = first_command(&fix)
        {
            drop(self.command(next));
        }
    }

    /// Returns the conditions on the volumes' data, as the daemon computes them without the pods.
    fn status(&mut self) -> Vec<Condition> {
        self.world.state.now += 300;
        self.world.end_holds();
        self.world.survey();
        let state = VolumeClusterState { users: Vec::new(), ..self.world.view() };
        let mut all = report::report(&state).conditions;
        all.retain(|it| {
            !it.is(Kind::VolumeBackupOverdue)
                && !it.is(Kind::VolumeBackupFailed)
                && !it.is(Kind::VolumeBackupInconsistent)
        });
        all.sort_by_key(|condition| !condition.is_alarm());
        all
    }

    /// Switches everything on, and types what `status` prints first until it prints nothing.
    fn follow_advice(&mut self) {
        (0..3).for_each(|board| self.world.boot(board));
        self.world.is_disk_unplugged = false;
        self.run_schedule(6, None);
        for _ in 0..12 {
            let Some(first) = self.status().into_iter().next() else {
                // An explicit choice may separate two claims. `pods-waiting` then prints this move.
                let [notes, files] = [2, 3].map(|it| self.world.volume(CLAIMS[it]).node.clone());
                if notes != files {
                    self.insist(&format!("restore {} --to {notes} --restart", CLAIMS[3]));
                    continue;
                }
                for app in APPS {
                    let runs = self.world.start(app).is_some();
                    self.world.check(runs, || format!("rule 5: {} does not run", app.0));
                }
                return;
            };
            self.world.log.push(format!("status: {}: {}", first.sentence, first.remedy));
            if let Some(line) = first_command(&first.remedy) {
                // A hand-made directory may outgrow its copy meanwhile, and the command then asks.
                let may_ask = !self.world.has_host_paths
                    && CLAIMS.iter().any(|it| {
                        self.world.live(it).is_some_and(|it| it.ancestry.past.is_empty())
                    });
                let works =
                    self.command(line).err().is_none_or(|fix| may_ask && fix.contains("--force"));
                self.world.check(works, || format!("rule 5: `{line}` fails"));
            } else if let Some((_, rest)) = first.remedy.split_once("mkdir -p -m 777 /srv/") {
                let board = self.world.running(first.board.as_ref().unwrap()).unwrap();
                self.world.create_directory(board, rest.split('`').next().unwrap());
            } else {
                let claim = first.sentence.split(' ').nth(2).unwrap();
                let own = &self.world.volume(claim).name;
                let has_copy = self
                    .world
                    .repositories(true)
                    .any(|it| it.get(own).is_some_and(|it| !it.is_empty()));
                self.world
                    .check(!has_copy, || format!("rule 5: {claim} is given up despite its copy"));
                self.reinstall(claim.split('/').next().unwrap(), 0);
            }
        }
        self.world.check(false, || "rule 5: the advice does not end".into());
    }

    /// Lets some hours pass, after which the boards do what is due.
    fn run_schedule(&mut self, hours: u32, cut: Option<PowerCut>) {
        let all = |world: &World, claim| {
            world.data_of(claim, false).into_iter().flatten().copied().collect::<Writes>()
        };
        let world = &mut self.world;
        world.run_apps();
        world.state.now += i64::from(hours) * 3_600;
        for board in world.state.boards.iter_mut().filter(|board| !board.is_up) {
            board.silent_for += Duration::from_hours(hours.into());
        }
        let before = CLAIMS.map(|claim| all(world, claim));
        world.survey();
        for board in 0..3 {
            while let Some(job) = world.next_job(board) {
                world.work(board, job, cut);
                if cut.is_some() {
                    world.boot(board);
                    break;
                }
            }
        }
        world.upkeep();
        for (claim, before) in CLAIMS.into_iter().zip(before) {
            let lost = &(&before - &all(world, claim)) - &self.given_up[claim];
            world.check(lost.is_empty(), || format!("rule 3: {lost:?} of {claim} were deleted"));
        }
    }

    fn restore_datastore(&mut self) {
        let world = &mut self.world;
        let before = std::mem::take(&mut world.state);
        (world.state, world.objects) = self.datastore_backup.clone();
        world.state.boards = before.boards;
        world.state.now = before.now;
        for (record, _) in world.state.records.values_mut() {
            record.request.take_if(|request| request.outcome.is_none());
        }
        for board in 0..3 {
            world.state.boards[board].member = world.below(1 << 24) as u64;
        }
        for (name, node) in world.remembered.clone().undone_moves(&world.state) {
            if world.fault != Some(Fault::NoCarryOver) {
                world.apply(
                    carry_over::repeated_move(&world.state, &world.state.volumes[name], node)
                        .unwrap(),
                );
            }
        }
        let is_undone = before
            .volumes
            .iter()
            .any(|(name, it)| world.state.volumes.get(name).is_some_and(|now| now.node != it.node));
        world.check(!is_undone, || "rule 1: a move was undone".into());
    }

    /// Deletes a namespace, and applies its manifests again.
    fn reinstall(&mut self, namespace: &str, board: usize) {
        let world = &mut self.world;
        let apps: Vec<_> = APPS.iter().filter(|app| app.0.starts_with(namespace)).collect();
        apps.iter().for_each(|app| world.delete(&Pod::key(app.0)));
        for claim in apps[0].1 {
            let volume = world.volume(claim).clone();
            if let Some(board) = world.running(&volume.node) {
                world.cards[board].directories.remove(&volume.path);
            }
            world.delete(&volume.object.key);
        }
        world.provision(apps[0].1, board);
        world.run_apps();
    }

    fn delete_namespace_by_mistake(&mut self, board: usize) {
        self.follow_advice();
        self.world.run_apps();
        let copied = self.writes(CLAIMS[0]).filter(|_| self.command("backup").is_ok());
        self.reinstall("shop", board);
        self.follow_advice();
        let is_back =
            copied.is_none_or(|it| it.is_subset(&self.writes(CLAIMS[0]).unwrap_or_default()));
        self.world.check(is_back, || "rule 5: the deleted namespace lacks its data".into());
    }

    /// Gives a board another name, as a new host name or a disk in another board does.
    fn rename(&mut self, board: usize) {
        let name = format!("pi-{}", self.world.unique() + 10);
        self.world.state.boards[board].name.clone_from(&name);
        self.world.state.boards[board].node = name;
    }

    /// Lets the apps delete all their rows.
    fn lose_files(&mut self) {
        let first = self.world.counter + 1;
        self.world.run_apps();
        self.world.deletions.extend(first..=self.world.counter);
    }

    /// Loses all cards and the datastore, and installs the apps in a new cluster that adopts the
    /// disk.
    fn adopt(&mut self) {
        let world = &mut self.world;
        world.cards = Default::default();
        world.adopted.extend(world.disk.values().flatten().map(|it| it.0.id.clone()));
        world.state.records.clear();
        world.state.surveys.clear();
        (0..3).for_each(|board| world.boot(board));
        self.reinstall("shop", 0);
        self.reinstall("home", 1);
        self.image = (0, Card::default());
        self.datastore_backup = (self.world.state.clone(), self.world.objects.clone());
    }

    /// Does one of the things that put the retention to the test.
    fn strain_retention(&mut self, board: usize, claim: &str) {
        let action = self.world.below(8);
        self.world.log.push(format!("strain {action} with {claim}"));
        match action {
            0 | 1 => {
                self.world.are_apps_busy = true;
                (0..=board).for_each(|_| self.run_schedule(6, None));
                self.world.are_apps_busy = false;
                if action == 0 {
                    self.lose_files();
                }
            }
            2 => {
                // The cluster is off for two months.
                self.world.state.now += 60 * DAY;
                self.lose_files();
            }
            3 => {
                // The clock is a year ahead for one round of backups.
                self.world.state.now += 365 * DAY;
                self.run_schedule(0, None);
                self.world.state.now -= 365 * DAY;
            }
            4 => {
                let card = BackupTarget::Server(self.world.state.boards[board].name.clone());
                self.world.full =
                    self.world.state.second_target().filter(|_| board == 2).or(Some(card));
                (0..3).for_each(|_| self.run_schedule(24, None));
                self.world.full = None;
            }
            5 if !self.world.volume(claim).is_held => {
                self.world.exclude(claim, true);
                (0..2).for_each(|_| self.run_schedule(40 * 24, None));
                self.world.exclude(claim, false);
            }
            6 if self.world.state.second_target().is_some() => self.adopt(),
            _ => {
                self.follow_advice();
                drop(self.command("forget --all"));
            }
        }
        self.run_schedule(6, None);
    }

    fn step(&mut self) {
        let action = self.world.below(28);
        let board = self.world.below(3);
        let claim = CLAIMS[self.world.below(4)];
        let node = self.world.state.boards[board].node.clone();
        self.world.log.push(format!("action {action} with {node}"));
        match action {
            0..=2 => self.run_schedule(6, None),
            3 => (0..3).for_each(|_| self.run_schedule(40, None)),
            4 => self.run_schedule(6, Some([PowerCut::Early, PowerCut::Late][board % 2])),
            5 | 6 => self.insist(&format!("restore {claim} --to {node} --restart")),
            7 => self.insist("restore"),
            8 => {
                let all = self.world.state.record(&self.world.volume(claim).name).generations();
                let number = all.get(self.world.below(4)).map_or(1, |it| it.number);
                self.insist(&format!("restore {claim} --at {number} --restart"));
            }
            9 => self.datastore_backup = (self.world.state.clone(), self.world.objects.clone()),
            10 => self.restore_datastore(),
            11 | 12 => {
                self.world.state.boards[board].is_up = false;
                let volumes = report::report(&self.world.view()).volumes;
                if let Some(line) =
                    volumes.iter().find_map(|it| it.move_command.as_ref()).filter(|_| action == 12)
                {
                    self.insist(first_command(line).unwrap());
                }
            }
            13 => (0..3).for_each(|board| self.world.boot(board)),
            14 => self.world.is_disk_unplugged ^= true,
            15 => self.image = (board, self.world.cards[board].clone()),
            16 | 17 => {
                // A card dies, and is replaced by an empty one or by an old image.
                let (board, card) =
                    if action == 16 { (board, Card::default()) } else { self.image.clone() };
                self.world.cards[board] = card;
                self.world.boot(board);
            }
            18 if board != 2 => self.rename(board),
            19 if self.world.state.is_up(&node) => self.reinstall("shop", board),
            20 => self.delete_namespace_by_mistake(board),
            21 => self.follow_advice(),
            22 if board != 2 && self.world.state.is_up(&node) && self.command("backup").is_ok() => {
                // `member remove`, after which an empty board joins.
                self.world.cards[board] = Card::default();
                self.rename(board);
            }
            23.. => self.strain_retention(board, claim),
            _ => {}
        }
        self.check_status();
        self.world.run_apps();
    }

    fn check_status(&mut self) {
        let conditions = self.status();
        for claim in CLAIMS {
            let volume = self.world.volume(claim);
            let is_failing =
                self.world.state.record(&volume.name).repositories.iter().any(|it| it.is_running);
            let is_reported = conditions
                .iter()
                .any(|it| it.board.as_ref().map_or(volume.is_held, |board| *board == volume.node));
            if self.world.state.is_up(&volume.node) && !is_failing && !is_reported {
                let newer = self.newer_writes(claim, u32::MAX);
                let is_well = newer.is_empty() && self.world.live(claim).is_some();
                self.world
                    .check(is_well, || format!("rule 2: {claim} is missing or lacks {newer:?}"));
            }
        }
    }
}

/// Returns the world after its first violation, or at the end of a run.
fn run(seed: u64, fault: Option<Fault>) -> World {
    let mut owner = Owner::new(seed, fault);
    for _ in 0..STEPS {
        owner.step();
        if owner.world.violation.is_some() {
            return owner.world;
        }
    }
    owner.follow_advice();
    owner.check_status();
    owner.world
}

#[test]
fn no_sequence_violates_an_invariant() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("VOLUME_SEED") {
        let world = run(seed, None);
        return assert_eq!(world.violation, None, "\n{}", world.log.join("\n"));
    }
    let violation = |seed| {
        let World { log, violation, .. } = run(seed, None);
        let end = log.iter().position(|line| line == "VIOLATION")?;
        Some(format!(
            "{}\nVOLUME_SEED={seed}: {}\n",
            log[end.saturating_sub(6)..end].join("\n"),
            violation?
        ))
    };
    let all: Vec<_> = (0..number("VOLUME_SEEDS").unwrap_or(SEEDS)).filter_map(violation).collect();
    assert!(all.is_empty(), "\n{}", all.join("\n"));
}

#[test]
fn each_planted_fault_violates_an_invariant() {
    // Each seed is one that has detected its fault, and is tried first.
    for (fault, rule, known) in [
        (Fault::NoCarryOver, "rule 1", 0),
        (Fault::MoveUnverified, "rule 1", 1),
        (Fault::OtherDirectoriesUnseen, "rule 1", 5),
        (Fault::FormerVolumesUnseen, "rule 5", 0),
        (Fault::AncestryUnchecked, "rule 3", 16),
        (Fault::ReceiversCountAlone, "rule 4", 2),
        (Fault::ClaimsAlone, "rule 6", 1),
        (Fault::CopiesExpire, "rule 7", 2),
        (Fault::ShrinksExpire, "rule 7", 1),
        (Fault::UnverifiedDropped, "rule 7", 0),
    ] {
        let violates =
            |seed| run(seed, Some(fault)).violation.is_some_and(|it| it.starts_with(rule));
        let seed = [known].into_iter().chain(0..100).find(|seed| violates(*seed));
        println!("{fault:?} is detected with the seed {seed:?}");
        assert!(seed.is_some(), "no seed detects {fault:?}");
    }
}
