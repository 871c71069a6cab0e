//! A simulated home: its cards, its apps, its owner, and what happens to them in a year.

use std::collections::BTreeMap;
use std::time::Duration;

use super::data::{App, Mistake, Random, Shape, StoredRepository};
use crate::model::card_space::CardSpace;
use crate::model::records::{BackupTarget, BoardSurvey};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::card_limit::PruningNotes;
use crate::rules::{old_copies, report};
use crate::tests;
use k3s_server_appliance::conditions::Kind;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;

const GB: u64 = 1_000_000_000;
pub const DAY: i64 = 86_400;

/// The share of free space up to which the kubelet deletes unused images.
const AFTER_COLLECTION_PERCENT: u64 = 20;

/// The day on which some homes move to smaller cards, whose limit their copies may exceed.
const MOVING_DAY: i64 = 40;

/// Whether the stores apply the limit. The homes without it show that the checks can fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stores {
    WithLimit,
    WithoutLimit,
}

/// The card of a server, with what its store remembers.
#[derive(Default)]
pub struct Card {
    pub capacity: u64,
    /// The system, the used images and the board's own volumes.
    pub own_bytes: u64,
    own_growth: u64,
    pub unused_images: u64,
    pub repositories: BTreeMap<String, StoredRepository>,
    pub notes: PruningNotes,
    /// The space that its copies took on the previous card, as long as that is above the limit.
    pub inherited_bytes: u64,
}

impl Card {
    pub fn space(&self) -> CardSpace {
        let copies = self.repositories.values().map(StoredRepository::bytes).sum();
        let used = self.own_bytes + self.unused_images + copies;
        CardSpace { capacity: self.capacity, free: self.capacity.saturating_sub(used), copies }
    }

    /// Does the kubelet's periodic check.
    pub fn collect_images(&mut self) {
        let CardSpace { capacity, free, .. } = self.space();
        if free < capacity / 100 * 16 {
            let wanted = capacity / 100 * AFTER_COLLECTION_PERCENT - free;
            self.unused_images = self.unused_images.saturating_sub(wanted);
        }
    }

    pub fn restart_store(&mut self) {
        self.notes = PruningNotes::default();
    }

    /// Moves the copies to a card that has three quarters of the size, and as much less other data.
    fn shrink(&mut self) {
        for bytes in [&mut self.capacity, &mut self.own_bytes, &mut self.own_growth] {
            *bytes = *bytes / 4 * 3;
        }
        self.unused_images = 0;
        self.inherited_bytes = self.space().copies;
        self.restart_store();
    }
}

/// What has happened in a home.
#[derive(Debug, Default)]
pub struct Counts {
    pub backups: u64,
    pub deleted_for_space: u64,
    pub refusals: u64,
    /// The refusals of a small volume by a card that is within its limit, and has free space.
    pub small_refusals: u64,
    pub deletions: u64,
    pub last_copies: u64,
    pub mistakes: u64,
    /// The mistakes that could not be undone for two days.
    pub lasting_mistakes: u64,
    /// The times that a volume was found without a generation of two days ago.
    pub short_reaches: u64,
    /// The lasting mistakes and the short reaches during which `status` had no warning.
    pub unreported: u64,
    pub steps: u64,
    pub steps_with_warning: u64,
    pub written_bytes: u64,
    /// The bytes that failed backups have written.
    pub wasted_bytes: u64,
    pub repacked_bytes: u64,
}

pub struct Home {
    pub random: Random,
    pub state: VolumeClusterState,
    pub cards: Vec<Card>,
    pub disk: BTreeMap<String, StoredRepository>,
    /// The apps by the name of their volume, including the deleted ones.
    pub apps: BTreeMap<String, App>,
    pub began_at: i64,
    stores: Stores,
    /// The time at which it moves to smaller cards, if it has yet to.
    moves_at: Option<i64>,
    /// Whether the owner follows the printed fixes.
    is_owner_attentive: bool,
    has_ci_system: bool,
    /// The mistakes of the last two days.
    pub mistakes: Vec<Mistake>,
    pub counts: Counts,
    pub violation: Option<String>,
}

impl Home {
    pub fn new(seed: u64, stores: Stores) -> Self {
        let mut random = Random(seed);
        let mut state = tests::cluster();
        state.volumes.clear();
        state.boards.truncate(random.pick(&[2, 3, 3]));
        let policy = state.policy.as_mut().unwrap();
        policy.keep = 8;
        policy.interval_seconds = random.pick(&[6, 6, 24]) * 3_600;

        let steps = 365 * DAY.unsigned_abs() / u64::from(policy.interval_seconds);
        let usual_size = random.pick(&[8, 16, 32, 32, 64, 128, 256, 500]);
        let mut cards = Vec::new();
        for _ in &state.boards {
            let size = if random.is_one_in(4) { random.pick(&[16, 64, 500]) } else { usual_size };
            let percent = size * GB / 100;
            cards.push(Card {
                capacity: size * GB,
                own_bytes: (10 + random.below(35)) * percent,
                own_growth: random.pick(&[5, 20, 40, 60]) * percent / steps,
                ..Card::default()
            });
        }

        let moves_at = if random.is_one_in(3) { Some(state.now + MOVING_DAY * DAY) } else { None };
        let mut home = Self {
            began_at: state.now,
            stores,
            moves_at,
            is_owner_attentive: random.is_one_in(2),
            has_ci_system: seed % 2 == 1,
            random,
            state,
            cards,
            disk: BTreeMap::new(),
            apps: BTreeMap::new(),
            mistakes: Vec::new(),
            counts: Counts::default(),
            violation: None,
        };
        home.install(Shape::Small);
        for _ in 0..=home.random.below(3) {
            home.install_any();
        }
        home
    }

    pub fn summary(&self) -> String {
        let sizes: Vec<_> = self.cards.iter().map(|card| card.capacity / GB).collect();
        let mut shapes: Vec<_> = self.apps.values().map(|app| app.shape).collect();
        shapes.retain(|shape| !matches!(shape, Shape::Workspace | Shape::Tried));
        let has_disk = self.state.second_target().is_some();
        format!("{sizes:?} GB, {shapes:?}, disk {has_disk}, {:?}", self.counts)
    }

    pub fn has_limit(&self) -> bool {
        self.stores == Stores::WithLimit
    }

    pub fn interval(&self) -> i64 {
        self.state.policy.as_ref().unwrap().interval_seconds.into()
    }

    pub fn target_of(&self, card: usize) -> BackupTarget {
        BackupTarget::Server(self.state.boards[card].name.clone())
    }

    pub fn card_of(&self, target: &BackupTarget) -> Option<usize> {
        (0..self.cards.len()).find(|card| self.target_of(*card) == *target)
    }

    pub fn repositories(
        &mut self,
        target: &BackupTarget,
    ) -> &mut BTreeMap<String, StoredRepository> {
        match self.card_of(target) {
            Some(card) => &mut self.cards[card].repositories,
            None => &mut self.disk,
        }
    }

    /// Applies a transaction. Nothing runs between a read and its write, so the comparisons hold.
    pub fn apply(&mut self, transaction: TxnRequest) {
        for operation in transaction.success {
            let Some(Request::RequestPut(put)) = operation.request else { continue };
            let stored = KeyValue { key: put.key, value: put.value, ..KeyValue::default() };
            self.state.add(&stored).unwrap();
        }
    }

    fn install_any(&mut self) {
        use Shape::{Growing, Replaced, Rewritten, Rotating, Shrinking, Small};
        let shapes =
            [Small, Rotating, Rotating, Growing, Rewritten, Rewritten, Replaced, Shrinking];
        let shape = self.random.pick(&shapes);
        self.install(shape);
    }

    fn install(&mut self, shape: Shape) {
        let bytes = if shape == Shape::Small {
            (1 + self.random.below(20)) << 20
        } else {
            self.cards[0].capacity / 100 * self.random.pick(&[1, 2, 4, 8, 16, 25])
        };
        self.install_app(App::new(shape, bytes));
    }

    /// Creates an app's volume, and returns its name.
    pub fn install_app(&mut self, app: App) -> String {
        let name = format!("pv-{}", self.apps.len());
        let board = self.random.index_in(&self.cards);
        let volume = Volume {
            name: name.clone(),
            // Each app has its own namespace, so that no two are copied together.
            claim: format!("{name}/data"),
            node: self.state.boards[board].node.clone(),
            claim_uid: name.clone(),
            path: name.clone().into(),
            is_disposable: true,
            created_at: self.state.now,
            ..Volume::default()
        };
        self.state.volumes.insert(name.clone(), volume);
        self.apps.insert(name.clone(), app);
        name
    }

    /// Lets the time between two backups pass.
    fn pass_interval(&mut self) {
        let interval = self.interval();
        self.state.now += interval;
        let steps_per_day = (DAY / interval).unsigned_abs();

        for name in self.state.volumes.keys() {
            self.apps.get_mut(name).unwrap().run(&mut self.random);
        }
        if self.random.is_one_in(120 * steps_per_day) {
            self.install_any();
        }

        if self.moves_at.take_if(|time| *time <= self.state.now).is_some() {
            self.cards.iter_mut().for_each(Card::shrink);
        }

        for (card, board) in self.cards.iter_mut().zip(&mut self.state.boards) {
            // The kubelet would evict the apps of a card that is fuller.
            let spare = card.space().free.saturating_sub(card.capacity / 100 * 6);
            let growth = card.own_growth.min(spare);
            card.own_bytes += growth;
            if self.random.is_one_in(7 * steps_per_day) {
                card.unused_images += (card.capacity / 50).min(spare - growth);
            }
            // The kubelet has checked the card many times during the interval.
            card.collect_images();

            if board.is_up {
                board.is_up = !self.random.is_one_in(200 * steps_per_day);
            } else {
                board.is_up = self.random.is_one_in(2 * steps_per_day);
                card.restart_store();
            }
            board.silent_for = if board.is_up { Duration::ZERO } else { Duration::from_hours(2) };
        }

        let survey = BoardSurvey { time: self.state.now, ..BoardSurvey::default() };
        for board in self.state.boards.iter().filter(|board| board.is_up) {
            self.state.surveys.insert(board.node.clone(), survey.clone());
        }
    }

    /// Deletes or tries an app now and then, and runs the CI system about once a week.
    fn delete_claims(&mut self) {
        let steps_per_day = (DAY / self.interval()).unsigned_abs();
        if self.random.is_one_in(150 * steps_per_day) && self.state.volumes.len() > 1 {
            let name = self.state.volumes.keys().next_back().unwrap().clone();
            self.apps.get_mut(&name).unwrap().run(&mut self.random);
            self.delete_claim(&name);
        }
        if self.has_ci_system && self.random.is_one_in(7 * steps_per_day) {
            self.run_ci_job();
        }
        if self.random.is_one_in(60 * steps_per_day) {
            self.try_app();
        }
    }

    /// Deletes the old repositories and adds a disk if a volume's backups fail, as the fix says.
    fn follow_fixes(&mut self) {
        let conditions = report::report(&self.state).conditions;
        if !conditions.iter().any(|it| it.is(Kind::VolumeBackupFailed) && it.is_alarm()) {
            return;
        }

        for copy in old_copies::freeable(&self.state) {
            if !self.state.gets_new_copies(&copy.volume) {
                copy.forget(&mut self.state.records.get_mut(&copy.volume).unwrap().0);
            }
        }
        let disk = BackupTarget::Disk { server: "pi-1".to_owned(), path: "/mnt".into() };
        let policy = self.state.policy.as_mut().unwrap();
        policy.second_target = Some(disk);
        policy.enabled_at = self.state.now;
    }

    /// Runs until the year ends or a rule is violated.
    pub fn live_for_a_year(&mut self) {
        while self.state.now < self.began_at + 365 * DAY && self.violation.is_none() {
            self.pass_interval();
            self.work_until_idle();
            self.check_step();
            self.check_mistakes();
            self.delete_claims();

            if self.random.is_one_in((30 * DAY / self.interval()).unsigned_abs()) {
                self.make_mistake();
            }
            if self.is_owner_attentive && self.random.is_one_in(20) {
                self.follow_fixes();
            }
        }
    }
}
