//! Draws a cluster and its events from a seed. Nothing else in a run is random, so a failing script
//! can be shortened by leaving events out.

use k3s_server_base::testkit::Random;

/// A duration, or the time since the midnight at which a run starts.
pub(super) type Seconds = u64;

pub(super) const MINUTE: Seconds = 60;
pub(super) const HOUR: Seconds = 60 * MINUTE;
pub(super) const DAY: Seconds = 24 * HOUR;

pub(super) const WINDOW: &str = "03:00 UTC";
pub(super) const WINDOW_OPENS: Seconds = 3 * HOUR;
pub(super) const WINDOW_CLOSES: Seconds = 7 * HOUR;

const EVENTS_MAX: u64 = 10;

/// An upper bound for the versions of one topic in a run, including those of its sequences.
pub(super) const VERSIONS_MAX: u64 = EVENTS_MAX + 4;

/// Returns the first time after `now` at which the clock shows `time_of_day`.
pub(super) const fn next_daily(time_of_day: Seconds, now: Seconds) -> Seconds {
    now + DAY - (now + DAY - time_of_day) % DAY
}

/// Something that a rollout gives to boards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Updates,
    Package,
    K3s,
    Settings,
    Flags,
    Token,
    Encryption,
    Restart,
    Reboot,
    Certificates,
}

impl Topic {
    pub(super) const ALL: [Self; 10] = [
        Self::Updates,
        Self::Package,
        Self::K3s,
        Self::Settings,
        Self::Flags,
        Self::Token,
        Self::Encryption,
        Self::Restart,
        Self::Reboot,
        Self::Certificates,
    ];

    pub(super) const fn is_software(self) -> bool {
        matches!(self, Self::Updates | Self::Package | Self::K3s)
    }

    pub(super) const fn stops_datastore(self) -> bool {
        matches!(self, Self::Updates | Self::Package | Self::Settings | Self::Flags | Self::Reboot)
    }
}

/// The effect of a bad version on each board that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    /// The job fails, and the board keeps working with its previous version.
    Reverted,
    /// The job fails, and K3s stays down until the board is repaired or gets a good version.
    BreaksK3s,
    /// The board stops for good, this long after the end of its job.
    KillsBoard(Seconds),
    /// The Node stays ready, but no new pod starts from this long after the job, or after the
    /// reboot that it needs.
    StopsPods(Seconds),
    /// New pods start, but a part fails after the job, or after the reboot that it needs.
    Breaks(BoardPart),
}

/// A part of a board that apt's updates can break while its Node works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BoardPart {
    AddOn,
    PodNetwork,
}

/// The board that an event concerns.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    Board(usize),
    /// The board that has started a step last.
    Latest,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Upgrade,
    UpgradePackage(Option<Defect>),
    UpgradeK3s {
        is_minor: bool,
        defect: Option<Defect>,
    },
    ApplyFile(Option<Defect>),
    SetFlag,
    RotateToken,
    Encrypt,
    Restart(Option<Target>),
    Reboot(Option<Target>),
    /// `upgrade --k3s` with the previous patch release.
    DowngradeK3s,
    /// `config apply` with the file that the operator has tried by hand.
    ApplyEditedFile,
    Pause,
    Cancel,
}

/// An action of the operator outside any rollout.
#[derive(Clone, Copy, Debug)]
pub(super) enum ManualAction {
    /// Gives all running boards a new value.
    TryValue,
    /// Returns a board, or else all running servers, to the value before the applied one.
    EditBack(Option<Target>),
    /// Writes a new card with the file that a server has now.
    NewerCard(Target),
    /// Installs the previous patch release on all running servers.
    DowngradeK3s,
    Reboot(Target),
    TurnWindowOff,
    TurnWindowOn,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Command(Command),
    Manual(ManualAction),
    /// The operator runs `upgrade` again if it has stopped, without a repair.
    RepeatStoppedUpgrade {
        cancels_first: bool,
    },
    /// This many of the board's next queries get no response.
    QueriesFail(Target, u64),
    NewUpdates {
        needs_reboot: bool,
        defect: Option<Defect>,
    },
    NewK3sPatch(Option<Defect>),
    CertificatesDue(Target),
    Off(Target, Seconds),
    OffForGood(Target),
    /// The operator deletes the Nodes of dead workers, and removes dead servers.
    RemoveDeadBoards,
    NewCard(Target),
    PowerCut(Seconds),
    /// K3s fails until it is restarted.
    K3sFails(Target),
    /// During the next update of any board, an add-on begins to crash on one that lacks the update.
    AddOnCrashesElsewhere(Seconds),
    NextJobFails(Target),
    NextJobHangs(Target),
    NoInternet(Seconds),
    BudgetRefuses(Seconds),
    Backup,
    Restore,
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) servers: usize,
    pub(super) workers: usize,
    pub(super) has_window: bool,
    /// Whether one more worker has been off for three minor versions of K3s.
    pub(super) has_stored_worker: bool,
    pub(super) events: Vec<(Seconds, Event)>,
}

impl Script {
    /// Draws a harmful update, and an operator who repeats the command whenever it has stopped.
    pub(super) fn of_repeated_upgrade(seed: u64) -> Self {
        let mut script = Self::of_single_events(seed);
        let random = &mut Random::new(seed.rotate_left(16) ^ 2);

        let defect = Some(Defect::Breaks(*random.pick(&[BoardPart::AddOn, BoardPart::PodNetwork])));
        let updates = Event::NewUpdates { needs_reboot: random.percent(50), defect };
        script.events = vec![(HOUR, updates), (HOUR, Event::Command(Command::Upgrade))];

        let mut time = HOUR;
        for _ in 0..=random.below(3) {
            time += *random.pick(&[5 * MINUTE, 20 * MINUTE, 2 * HOUR, DAY]);
            let cancels_first = random.percent(30);
            script.events.push((time, Event::RepeatStoppedUpgrade { cancels_first }));
        }
        script
    }

    /// Adds faults that have nothing to do with any update to [`Self::draw`].
    pub(super) fn with_unrelated_faults(seed: u64) -> Self {
        let mut script = Self::draw(seed);
        let random = &mut Random::new(seed.rotate_left(32) ^ 1);

        for _ in 0..random.below(3) {
            let length = *random.pick(&[5 * MINUTE, 40 * MINUTE, 10 * HOUR]);
            script
                .events
                .push((HOUR + random.below(2 * HOUR), Event::AddOnCrashesElsewhere(length)));
        }
        script.events.sort_by_key(|(time, _)| *time);
        script
    }

    /// Draws single events, and mixes up to two sequences of related ones into them.
    pub(super) fn draw(seed: u64) -> Self {
        let mut script = Self::of_single_events(seed);
        let random = &mut Random::new(!seed);

        for _ in 0..random.below(3) {
            let mut time = HOUR + random.below(2 * HOUR);
            for event in draw_sequence(random, script.servers + script.workers) {
                if random.percent(90) {
                    script.events.push((time, event));
                }
                time += *random.pick(&[MINUTE, 12 * MINUTE, 20 * MINUTE, 2 * HOUR]);
            }
        }
        script.events.sort_by_key(|(time, _)| *time);
        script
    }

    pub(super) fn of_single_events(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let mut script = Self {
            servers: *random.pick(&[1, 2, 3, 3, 3, 3, 3, 5]),
            workers: *random.pick(&[0, 1, 1, 2]),
            has_window: random.percent(40),
            has_stored_worker: random.percent(10),
            events: Vec::new(),
        };

        let mut time = HOUR;
        for _ in 0..=random.below(EVENTS_MAX).max(3) {
            // Most events follow each other so closely that they meet a running rollout.
            time = match random.below(10) {
                0..4 => time + random.below(2 * MINUTE),
                4..7 => time + random.below(15 * MINUTE),
                7..9 if time < WINDOW_OPENS => WINDOW_OPENS + random.below(5 * MINUTE),
                _ => time + random.below(6 * HOUR),
            };
            script.events.push((time, draw_event(random, script.servers + script.workers)));
        }
        script
    }
}

/// Draws events that matter only in this order, which single events would too rarely have.
fn draw_sequence(random: &mut Random, boards: usize) -> Vec<Event> {
    use Event::Manual;
    let target = Target::Board(random.index(boards));
    let off = Event::Off(target, 10 * HOUR);
    let defect = Some(Defect::StopsPods(*random.pick(&[0, 10 * MINUTE])));
    let bad_updates = Event::NewUpdates { needs_reboot: random.percent(50), defect };
    let failing_queries =
        Event::QueriesFail(*random.pick(&[target, Target::Latest]), 1 + random.below(2));
    let downgrade =
        *random.pick(&[Manual(ManualAction::DowngradeK3s), Event::Command(Command::DowngradeK3s)]);

    match random.below(9) {
        0 => vec![bad_updates, failing_queries],
        1 => vec![failing_queries, bad_updates, Event::Command(Command::Upgrade), failing_queries],
        2 => vec![Event::NewK3sPatch(defect), Manual(ManualAction::TurnWindowOn)],
        3 => vec![
            off,
            Event::Command(Command::UpgradeK3s { is_minor: false, defect: None }),
            downgrade,
        ],
        4 => vec![Event::NewK3sPatch(None), Event::Backup, downgrade, Event::Restore],
        5 => vec![Manual(ManualAction::TurnWindowOn), off, Manual(ManualAction::TurnWindowOff)],
        6 => vec![
            Manual(ManualAction::TryValue),
            Event::Command(Command::ApplyEditedFile),
            Manual(ManualAction::EditBack(Some(target))),
        ],
        7 => vec![
            Event::Command(Command::ApplyFile(None)),
            Manual(ManualAction::EditBack(None)),
            Manual(ManualAction::NewerCard(target)),
        ],
        _ => vec![
            Event::BudgetRefuses(10 * HOUR),
            Event::Command(Command::Reboot(Some(target))),
            Manual(ManualAction::Reboot(target)),
        ],
    }
}

fn draw_event(random: &mut Random, boards: usize) -> Event {
    let target =
        if random.percent(30) { Target::Latest } else { Target::Board(random.index(boards)) };
    let length = *random.pick(&[MINUTE, 20 * MINUTE, 10 * HOUR, 10 * HOUR]);

    match random.below(100) {
        0..44 => Event::Command(draw_command(random, target)),
        44..51 => {
            Event::NewUpdates { needs_reboot: random.percent(40), defect: draw_defect(random) }
        }
        51..54 => Event::NewK3sPatch(draw_defect(random)),
        54..57 => Event::CertificatesDue(target),
        57..68 => Event::Off(target, length),
        68..71 => Event::OffForGood(target),
        71..74 => Event::RemoveDeadBoards,
        74..78 => Event::NewCard(target),
        78..81 => Event::PowerCut(length),
        81..84 => Event::K3sFails(target),
        84..86 => Event::NextJobFails(target),
        86..89 => Event::NextJobHangs(target),
        89..93 => Event::NoInternet(length),
        93..95 => Event::BudgetRefuses(length),
        95..98 => Event::Backup,
        _ => Event::Restore,
    }
}

fn draw_command(random: &mut Random, target: Target) -> Command {
    let only = if random.percent(40) { Some(target) } else { None };

    match random.below(28) {
        0..4 => Command::Upgrade,
        4 => Command::UpgradePackage(draw_defect(random)),
        5..9 => Command::UpgradeK3s { is_minor: random.percent(50), defect: draw_defect(random) },
        9..11 => Command::ApplyFile(None),
        11 => Command::ApplyFile(Some(Defect::Reverted)),
        12..14 => Command::SetFlag,
        14..17 => Command::RotateToken,
        17..19 => Command::Encrypt,
        19 => Command::Restart(only),
        20..22 => Command::Reboot(only),
        22 => Command::Pause,
        _ => Command::Cancel,
    }
}

fn draw_defect(random: &mut Random) -> Option<Defect> {
    match random.below(12) {
        0 => Some(Defect::Reverted),
        1 => Some(Defect::BreaksK3s),
        2 => Some(Defect::KillsBoard(0)),
        3 => Some(Defect::KillsBoard(random.below(5 * MINUTE))),
        _ => None,
    }
}
