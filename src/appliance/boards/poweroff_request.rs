//! The request to power the cluster off, and the order in which the boards carry it out. Performs
//! no I/O.
//!
//! Every board keeps a copy, records its own progress in it, and merges the copies that it
//! receives. Merging is idempotent and progress only advances, so copies may be repeated, delayed
//! or relayed, and two requests at the same time become one.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::server_report::ReportSection;

/// The longest time for which the others wait for a board to confirm the request. A worker reports
/// every 5 s, and may first try servers that are off.
const CONFIRMATION_MILLIS: i64 = 20_000;

/// The time after its deadline at which a request is discarded, on a board that is still running.
const EXPIRY_MILLIS: i64 = 60_000;

/// The progress of one board.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PoweroffStage {
    /// The board has not confirmed the request.
    #[default]
    Requested,
    StoppingApps,
    AppsStopped,
    /// All pods have stopped, and the operating system is about to shut down.
    PoweringOff,
}

/// The state of a board's wait for dpkg, which is its last step before it powers off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DpkgWait {
    #[default]
    NotBegun,
    Begun,
    /// The deadline does not allow a longer wait, so the shutdown interrupts dpkg.
    TimedOut,
}

/// One board of the cluster. Other releases read it, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoweroffBoard {
    /// The board's last known boot id, or `None` if it has reported none.
    pub boot: Option<String>,
    pub is_worker: bool,
    /// Whether the command was run on this board.
    pub is_origin: bool,
    /// Whether the board had stopped reporting and its Node was not ready. The request still
    /// reaches such a board if it returns, but no board waits for that.
    pub is_down: bool,
    pub stage: PoweroffStage,
    pub dpkg_wait: DpkgWait,
    /// The MAC address of the board's router, if the board has reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router: Option<String>,
}

impl PoweroffBoard {
    /// Returns the board's position in the order. The server that ran the command goes last,
    /// because its shutdown may switch the UPS off.
    const fn rank(&self) -> usize {
        if self.is_worker { 0 } else { 1 + self.is_origin as usize }
    }
}

/// The boards of the cluster, by name.
pub type BoardList = BTreeMap<String, PoweroffBoard>;

/// A request to power off, with the progress of all boards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoweroffRequest {
    /// The time by which all boards are to be off, in milliseconds. It counts from the boot in a
    /// board's files, and from the moment of sending on the network.
    pub deadline: i64,
    /// The time from the command to the deadline, in milliseconds.
    pub timeout: u32,
    pub boards: BoardList,
}

impl ReportSection for Option<PoweroffRequest> {
    const NAME: &'static str = "poweroff";
}

impl PoweroffRequest {
    /// Returns the request with its deadline converted to another clock.
    #[must_use]
    pub fn shifted(self, millis: i64) -> Self {
        Self { deadline: self.deadline.saturating_add(millis), ..self }
    }

    /// Returns the board that the request names with this boot id.
    pub fn board(&self, boot: &str) -> Option<&PoweroffBoard> {
        self.boards.values().find(|board| board.boot.as_deref() == Some(boot))
    }

    /// Records the progress of the board with this boot id.
    pub fn advance(&mut self, boot: &str, stage: PoweroffStage) {
        self.entries_of(boot).for_each(|board| board.stage = board.stage.max(stage));
    }

    /// Records the wait for dpkg of the board with this boot id.
    pub fn note_dpkg_wait(&mut self, boot: &str, wait: DpkgWait) {
        self.entries_of(boot).for_each(|board| board.dpkg_wait = board.dpkg_wait.max(wait));
    }

    fn entries_of(&mut self, boot: &str) -> impl Iterator<Item = &mut PoweroffBoard> {
        self.boards.values_mut().filter(move |board| board.boot.as_deref() == Some(boot))
    }

    /// Merges `received` into the copy that a board has, if any. The board ignores a request that
    /// does not name its current boot, and does not begin one after its deadline.
    pub fn merged(
        known: Option<Self>,
        received: impl IntoIterator<Item = Self>,
        boot: &str,
        now: i64,
    ) -> Option<Self> {
        let is_valid =
            |it: &Self| it.board(boot).is_some() && now < it.deadline.saturating_add(EXPIRY_MILLIS);
        received.into_iter().filter(is_valid).fold(known.filter(is_valid), |known, other| {
            match known {
                Some(known) => Some(known.with(other)),
                None => (now < other.deadline).then_some(other),
            }
        })
    }

    fn with(mut self, other: Self) -> Self {
        if other.deadline < self.deadline {
            self.deadline = other.deadline;
            self.timeout = other.timeout;
        }
        for (name, theirs) in other.boards {
            let ours = self.boards.entry(name).or_insert_with(|| theirs.clone());
            ours.is_origin |= theirs.is_origin;
            ours.dpkg_wait = ours.dpkg_wait.max(theirs.dpkg_wait);
            if ours.stage < theirs.stage {
                ours.stage = theirs.stage;
                ours.boot = theirs.boot;
            }
        }
        self
    }

    /// Returns the time until this percentage of the timeout has passed.
    fn time_until(&self, percent: i64, now: i64) -> Duration {
        let at = self.deadline.saturating_sub(i64::from(self.timeout) * (100 - percent) / 100);
        Duration::from_millis(at.saturating_sub(now).try_into().unwrap_or(0))
    }

    /// Returns the time that the apps still have to stop.
    pub fn time_for_apps(&self, now: i64) -> Duration {
        self.time_until(60, now)
    }

    /// Returns the time that a board's system pods and dpkg still have. The last fifth of the
    /// timeout is left to the operating system.
    pub fn time_for_system_pods(&self, boot: &str, now: i64) -> Duration {
        self.time_until(if self.board(boot).is_some_and(|it| it.is_worker) { 70 } else { 80 }, now)
    }

    /// Returns the time that containers still have if they are stopped with the operating system.
    pub fn time_for_remaining_containers(&self, now: i64) -> Duration {
        self.time_until(90, now)
    }

    /// Returns whether a board may stop its system pods and power off. It waits for the apps of all
    /// boards and for the boards before it in the order, as far as the deadline allows.
    pub fn may_power_off(&self, boot: &str, now: i64) -> bool {
        self.awaited(boot, now).is_empty()
    }

    /// Returns the names of the boards because of which [`Self::may_power_off`] is false.
    pub fn awaited(&self, boot: &str, now: i64) -> Vec<&str> {
        let rank = self.board(boot).map_or(0, PoweroffBoard::rank);
        let began = self.deadline.saturating_sub(self.timeout.into());
        let may_confirm =
            now.saturating_sub(began) < CONFIRMATION_MILLIS.min(i64::from(self.timeout) / 2);
        let is_awaited = |other: &PoweroffBoard| match other.stage {
            PoweroffStage::Requested => other.boot.is_some() && !other.is_down && may_confirm,
            PoweroffStage::StoppingApps => true,
            PoweroffStage::AppsStopped => other.rank() < rank,
            PoweroffStage::PoweringOff => false,
        };

        if self.time_until([60, 70, 75][rank], now).is_zero() {
            return Vec::new();
        }
        let awaited = self.boards.iter().filter(|(_, board)| is_awaited(board));
        awaited.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the names of the boards that have not confirmed the request.
    pub fn unreached(&self) -> Vec<&str> {
        let boards = self.boards.iter().filter(|(_, it)| it.stage == PoweroffStage::Requested);
        boards.map(|(name, _)| name.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::PoweroffStage::*;
    use super::*;

    /// Builds a request of 100 s from time 0, made on the server `a`. `b` is a server and `w` a
    /// worker. Each board's boot id is its name.
    fn request(stages: [PoweroffStage; 3]) -> PoweroffRequest {
        let board = |(name, stage): (&str, _)| {
            let boot = Some(name.to_owned());
            let is_worker = name == "w";
            let is_origin = name == "a";
            let board = PoweroffBoard { boot, is_worker, is_origin, stage, ..Default::default() };
            (name.to_owned(), board)
        };
        let boards = ["a", "b", "w"].into_iter().zip(stages).map(board).collect();
        PoweroffRequest { deadline: 100_000, timeout: 100_000, boards }
    }

    #[test]
    fn apps_stop_first_then_workers_then_servers_and_the_origin_last() {
        for (stages, seconds, expected) in [
            ([AppsStopped, StoppingApps, AppsStopped], 59, ""),
            ([AppsStopped, AppsStopped, AppsStopped], 1, "w"),
            ([AppsStopped, AppsStopped, PoweringOff], 1, "bw"),
            ([AppsStopped, PoweringOff, PoweringOff], 1, "abw"),
            // A board that does not confirm is awaited only briefly.
            ([AppsStopped, Requested, PoweringOff], 19, ""),
            ([AppsStopped, Requested, PoweringOff], 20, "abw"),
            // A board that fails after confirming cannot hold the others past the deadline.
            ([AppsStopped, AppsStopped, StoppingApps], 60, "w"),
            ([AppsStopped, AppsStopped, StoppingApps], 70, "bw"),
            ([AppsStopped, AppsStopped, StoppingApps], 75, "abw"),
        ] {
            let may = |boot: &&str| request(stages).may_power_off(boot, seconds * 1_000);
            let actual: String = ["a", "b", "w"].into_iter().filter(may).collect();
            assert_eq!(actual, expected, "{stages:?} after {seconds} s");
        }
    }

    #[test]
    fn board_that_was_down_is_awaited_only_if_it_confirms() {
        for (stage, expected) in [(Requested, true), (StoppingApps, false)] {
            let mut request = request([AppsStopped, stage, PoweringOff]);
            request.boards.get_mut("b").unwrap().is_down = true;
            assert_eq!(request.may_power_off("a", 1_000), expected);
        }
    }

    #[test]
    fn request_is_ignored_in_another_boot_and_after_its_deadline() {
        let new = || request([Requested; 3]);
        for (known, boot, seconds, expected) in [
            (None, "b", 99, true),
            (None, "b after a reboot", 1, false),
            (Some(new()), "b after a reboot", 1, false),
            (None, "b", 100, false),
            (Some(new()), "b", 159, true),
            (Some(new()), "b", 160, false),
        ] {
            let merged = PoweroffRequest::merged(known, [new()], boot, seconds * 1_000);
            assert_eq!(merged.is_some(), expected, "{boot} after {seconds} s");
        }
    }

    #[test]
    fn wait_for_dpkg_reaches_the_other_boards() {
        let known = request([AppsStopped; 3]);
        let mut waiting = known.clone();
        waiting.note_dpkg_wait("b", DpkgWait::Begun);

        assert_eq!(PoweroffRequest::merged(Some(known), [waiting.clone()], "a", 0), Some(waiting));
    }

    #[test]
    fn two_requests_merge_to_the_earlier_deadline_and_the_further_progress() {
        let first = request([AppsStopped, Requested, Requested]);
        let second = request([StoppingApps, StoppingApps, Requested]).shifted(-30_000);
        let expected = request([AppsStopped, StoppingApps, Requested]).shifted(-30_000);
        assert_eq!(expected.unreached(), ["w"]);
        for copies in [[first.clone(), second.clone()], [second, first]] {
            assert_eq!(PoweroffRequest::merged(None, copies, "w", 0).as_ref(), Some(&expected));
        }
    }
}
