//! The state of a run: the boards, the datastore, the outside world, and the notes of the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::board::{Board, Change, MINOR, NEVER, Versions, k3s_release, topic_of};
use super::script::{
    DAY, Defect, HOUR, MINUTE, Script, Seconds, Topic, WINDOW_CLOSES, WINDOW_OPENS,
};
use crate::rollout::leader::decisions::Leader;
use crate::rollout::record::apps::AppReport;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::{PlannedStep, RegisteredWorkers, Rollout, RolloutView, WorkerNode};
use crate::upgrade::window::UpdateLog;

pub(super) const STEP_TIMEOUT: Duration = Duration::from_mins(10);

/// The distance between the ids of two rollouts. The ids of a rollout's jobs follow its own.
pub(super) const IDS_PER_ROLLOUT: u64 = 1 << 16;

/// The day on which a run starts, counted from 1970.
const FIRST_DAY: u64 = 21_000;

/// A wrong rule that a run puts in the place of the product's, to prove that the checks notice it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WrongRule {
    /// A job starts only while all other boards are healthy.
    WaitsForEveryBoard,
    /// A stopped rollout keeps the record until the operator resumes or cancels it.
    StopBlocksEverything,
    /// Nothing records or derives what a board has missed.
    ForgetsMissedChanges,
    /// A board that has fallen silent after its step counts as absent.
    ForgetsHarmedBoards,
    /// The decisions take no notice of servers that are off.
    OverlooksAbsentServers,
    /// No check surrounds apt's updates and reboots.
    LeavesAptUnchecked,
    /// A failed query before a step means that the Node was broken.
    TakesSilenceForFailure,
    /// An add-on counts against apt's updates on any Node.
    BlamesEveryAddOn,
    /// An add-on that fails on one board with the update is checked on no other.
    GivesUpFailingAddOns,
    /// Only the board's own packets are tested, and none of a pod.
    TestsNoPodTraffic,
    /// An automatic upgrade goes on right after its first board.
    WatchesNoBoard,
    /// No card remembers the release from which it has gone back.
    ForgetsDowngrades,
    /// What a board has missed in a window outlasts `auto-upgrade`.
    OutlastsWindow,
    /// Only a step changes the baseline of the settings.
    ForgetsEdits,
    /// A catch-up assumes that a server has the applied settings.
    TrustsAppliedFile,
    /// A refused drain is retried like any other obstacle.
    RepeatsDrains,
}

/// The contents of the datastore, which a restore replaces.
#[derive(Clone, Debug, Default)]
pub(super) struct Datastore {
    pub(super) rollout: Option<Rollout>,
    pub(super) workers: RegisteredWorkers,
    pub(super) update_log: UpdateLog,
    pub(super) claimed_window: Option<u64>,
    pub(super) encrypts: bool,
    pub(super) has_plain_secrets: bool,
    /// The versions that the operator has asked for. The product sees only those that it stores:
    /// the file, the flags, the token and K3s' key file.
    pub(super) wanted: Versions,
    /// The newest software that a job has installed successfully, which only the checks read.
    pub(super) installed: Versions,
    /// The software whose rollout was cancelled, which only the checks read.
    pub(super) cancelled: BTreeSet<Topic>,
}

/// The state of the world outside the cluster.
#[derive(Debug, Default)]
pub(super) struct Outside {
    /// The newest versions that exist.
    pub(super) newest: Versions,
    /// The latest version of apt's updates that has a new kernel.
    pub(super) kernel: u64,
    pub(super) defects: BTreeMap<Change, Defect>,
    pub(super) offline_until: Seconds,
    pub(super) budget_refuses_until: Seconds,
    /// The duration of the crash that begins during the next update.
    pub(super) next_add_on_crash: Option<Seconds>,
}

/// The history that the checks need.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The first board that each bad change has harmed.
    pub(super) victims: BTreeMap<Change, usize>,
    /// The topics for which the cluster may wait for the operator.
    pub(super) excused: BTreeSet<Topic>,
    /// The time at which each board last worked on each topic.
    pub(super) recent_steps: BTreeMap<(usize, Topic), Seconds>,
    /// The rollouts that the operator has started or resumed.
    pub(super) requested: BTreeSet<u64>,
    /// The number of times that the operator has started or resumed apt's updates.
    pub(super) update_requests: usize,
    pub(super) cancelled_steps: Vec<PlannedStep>,
    /// The time and the rollout of each failed job since the last event, command or successful
    /// step.
    pub(super) failures: Vec<(Seconds, u64)>,
    /// The topics of all steps that have succeeded.
    pub(super) completed: BTreeSet<Topic>,
    /// The topics of all rollouts that the operator has started or resumed.
    pub(super) requested_topics: BTreeSet<Topic>,
    /// The boards and rollouts whose drains were refused since the last window or command.
    pub(super) refused_drains: BTreeSet<(usize, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    QuorumLost,
    LastApiServerStopped,
    JobInterrupted,
    RebootWithoutDrain,
    NoNodeForPods,
    BadChangeSpread,
    TooManyBoardsHarmed,
    OperatorReverted,
    EvictedAgain,
    OutsideWindow,
    StartedAfterCancel,
    RetriedTooOften,
    ConditionFlapped,
    NeverIdle,
    OperatorNeeded,
    DifferenceUnreported,
    SkewUnreported,
    FixDoesNotWork,
}

pub(super) struct World {
    pub(super) now: Seconds,
    started: Instant,
    pub(super) has_window: bool,
    pub(super) wrong_rule: Option<WrongRule>,

    pub(super) boards: Vec<Board>,
    /// The board that has started a step last.
    pub(super) latest: usize,
    pub(super) outside: Outside,

    pub(super) store: Datastore,
    pub(super) backup: Datastore,
    pub(super) revision: i64,
    /// The number of restores.
    pub(super) history: u32,

    pub(super) leader: Leader,
    pub(super) leading_board: usize,
    /// The upgrades that the open window has started.
    pub(super) started_in_window: Vec<Upgrade>,
    pub(super) view: RolloutView,
    /// The boards whose reports in `view` are outdated.
    pub(super) changed_boards: BTreeSet<usize>,
    /// The time of the last change of a board or of the rollout record.
    pub(super) changed_at: Seconds,
    /// The time at which the leader last compared the boards with the records.
    pub(super) compared_at: Seconds,

    pub(super) notes: Notes,
    pub(super) violation: Option<Violation>,
    /// The log, which is kept only when a failing run is repeated.
    pub(super) log: Option<Vec<String>>,
}

impl World {
    pub(super) fn new(script: &Script, wrong_rule: Option<WrongRule>) -> Self {
        let versions = Versions::of_first_day();
        let servers =
            (0..script.servers).map(|at| Board::new(format!("server-{at}"), false, versions));
        let workers =
            (0..script.workers).map(|at| Board::new(format!("worker-{at}"), true, versions));
        let mut boards: Vec<_> = servers.chain(workers).collect();

        if script.has_stored_worker {
            let mut stored = Board::new("worker-stored".to_owned(), true, versions);
            stored.on_card[Topic::K3s] -= 3 * MINOR;
            stored.in_k3s = stored.on_card;
            stored.off_until = Some(NEVER);
            boards.push(stored);
        }

        let mut store =
            Datastore { wanted: versions, has_plain_secrets: true, ..Datastore::default() };
        for Board { name, on_card, .. } in boards.iter().filter(|board| board.is_worker) {
            let node =
                WorkerNode { name: name.clone(), k3s: Some(k3s_release(on_card[Topic::K3s])) };
            store.workers.keys.insert(name.clone(), String::new());
            store.workers.nodes.insert(name.clone(), node);
        }

        let mut outside = Outside { newest: versions, ..Outside::default() };
        outside.newest[Topic::Updates] += 1;

        Self {
            now: HOUR,
            started: Instant::now(),
            has_window: script.has_window,
            wrong_rule,
            changed_boards: (0..boards.len()).collect(),
            boards,
            latest: 0,
            outside,
            backup: store.clone(),
            store,
            revision: 1,
            history: 0,
            leader: Leader::new(STEP_TIMEOUT),
            leading_board: 0,
            started_in_window: Vec::new(),
            view: RolloutView { apps: Some(AppReport::default()), ..RolloutView::default() },
            changed_at: 0,
            compared_at: 0,
            notes: Notes::default(),
            violation: None,
            log: None,
        }
    }

    pub(super) fn instant(&self) -> Instant {
        self.started + Duration::from_secs(self.now)
    }

    pub(super) fn wall(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(FIRST_DAY * DAY + self.now)
    }

    pub(super) fn is_window_open(&self) -> bool {
        self.has_window && (WINDOW_OPENS..WINDOW_CLOSES).contains(&(self.now % DAY))
    }

    pub(super) fn position(&self, name: &str) -> usize {
        self.boards.iter().position(|board| board.name == name).unwrap()
    }

    pub(super) fn board_mut(&mut self, at: usize) -> &mut Board {
        self.changed_at = self.now;
        self.changed_boards.insert(at);
        &mut self.boards[at]
    }

    pub(super) fn mark_all_changed(&mut self) {
        self.changed_at = self.now;
        self.changed_boards.extend(0..self.boards.len());
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &Board> {
        self.boards.iter().filter(|board| !board.is_worker && !board.is_removed)
    }

    pub(super) fn is_majority(&self, servers: usize) -> bool {
        2 * servers > self.servers().count()
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.is_majority(self.servers().filter(|server| server.is_on()).count())
    }

    /// Returns the newest version that a server has.
    pub(super) fn on_servers(&self, topic: Topic) -> u64 {
        self.servers().map(|server| server.on_card[topic]).max().unwrap()
    }

    /// Returns an id for a new rollout.
    pub(super) const fn new_id(&self) -> u64 {
        self.revision.unsigned_abs() * IDS_PER_ROLLOUT
    }

    /// Returns the topics of the current rollout.
    pub(super) fn current_topics(&self) -> BTreeSet<Topic> {
        self.store.rollout.iter().flat_map(topics_of).collect()
    }

    pub(super) fn log(&mut self, text: fmt::Arguments<'_>) {
        let now = self.now;
        if let Some(log) = &mut self.log {
            log.push(format!(
                "{}:{:02}:{:02} {text}",
                now / HOUR,
                now % HOUR / MINUTE,
                now % MINUTE
            ));
        }
    }

    /// Ends the run as failed. Only the first violation counts.
    pub(super) fn violate(&mut self, violation: Violation, subject: impl fmt::Debug) {
        if self.violation.is_none() {
            self.log(format_args!("{violation:?}: {subject:?}"));
            self.violation = Some(violation);
        }
    }
}

pub(super) fn topics_of(rollout: &Rollout) -> impl Iterator<Item = Topic> {
    rollout.steps.iter().chain(&rollout.skipped).map(|step| topic_of(&step.action))
}
