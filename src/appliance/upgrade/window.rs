//! Decides what a window of `auto-upgrade` starts, and which updates are overdue. It does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::boards::record::ClusterRecord;
use crate::rollout::leader::sequencing;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::window::WINDOW_LENGTH;
use crate::rollout::{AUTO_UPGRADE, Rollout, RolloutPlan, RolloutView};
use k3s_server_base::types::unix_seconds;
use k3s_server_settings::config::UpgradeWindow;

/// Returns the start of the open window, unless it has been attempted. Overlapping windows of
/// different servers count as one. A claim further in the future came from a wrong clock and is
/// ignored.
pub fn due(window: &UpgradeWindow, now: SystemTime, claimed: Option<u64>) -> Option<u64> {
    let opened = unix_seconds(window.opened(now, WINDOW_LENGTH)?);
    claimed
        .is_none_or(|claimed| WINDOW_LENGTH.as_secs() <= claimed.abs_diff(opened))
        .then_some(opened)
}

/// Returns those of the wanted upgrades that could start now, or the reason why none can.
pub fn startable(
    last: Option<&Rollout>,
    view: &RolloutView,
    wanted: Vec<Upgrade>,
) -> Result<Vec<Upgrade>, String> {
    // A leader with an earlier release forgets which boards have fallen silent after an update.
    if !view.keeps_backlog()
        && let Some(why) = view.unhealthy_reason(None)
    {
        return Err(why);
    }

    let mut upgrades = Vec::new();
    let mut refusal = None;
    for upgrade in wanted {
        let plan = RolloutPlan::of_upgrades(AUTO_UPGRADE, vec![upgrade.clone()]);
        match sequencing::begin(last, view, &plan, sequencing::TRIAL_ID) {
            Ok(_) => upgrades.push(upgrade),
            Err(why) => refusal = Some(why.to_string()),
        }
    }

    match refusal {
        Some(why) if upgrades.is_empty() => Err(why),
        Some(_) | None => Ok(upgrades),
    }
}

/// The record of when each board was last seen to install updates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateLog {
    boards: BTreeMap<String, LastUpdate>,
    channel_error: Option<ChannelError>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastUpdate {
    /// The time that the board reports. Its clock may be wrong, so only a change counts.
    reported: Option<i64>,
    /// The time at which a server first saw that value, in Unix seconds.
    seen: u64,
}

/// The first of the consecutive failures to query K3s' release channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ChannelError {
    why: String,
    /// The time in Unix seconds.
    since: u64,
}

impl ClusterRecord for UpdateLog {
    const NAME: &'static str = "update-log";
}

impl UpdateLog {
    /// Notes the boards that are new or have installed updates.
    pub fn observe(&mut self, view: &RolloutView, now: SystemTime) {
        self.boards.retain(|name, _| view.board(name).is_some());

        for board in &view.boards {
            // The facts are missing while a board starts, and in the reports of earlier releases.
            let Some(state) = &board.state else { continue };
            if state.busy_reason().is_some() || !state.keeps_backlog {
                continue;
            }

            let reported = state.facts.updated;
            if self.boards.get(&board.name).is_none_or(|last| last.reported != reported) {
                self.boards
                    .insert(board.name.clone(), LastUpdate { reported, seen: unix_seconds(now) });
            }
        }
    }

    /// Returns the boards that have installed no updates in the last two windows.
    pub fn overdue(
        &self,
        window: &UpgradeWindow,
        view: &RolloutView,
        now: SystemTime,
    ) -> Vec<String> {
        let mut names = Vec::new();
        for (name, last) in &self.boards {
            if view.board(name).is_some() && have_windows_closed(2, window, last.seen, now) {
                names.push(name.clone());
            }
        }
        names
    }

    /// Notes the result of a request to K3s' release channel.
    pub(super) fn note_channel(&mut self, error: Option<String>, now: SystemTime) {
        if error.is_none() || self.channel_error.is_none() {
            self.channel_error = error.map(|why| ChannelError { why, since: unix_seconds(now) });
        }
    }

    pub(super) const fn has_channel_error(&self) -> bool {
        self.channel_error.is_some()
    }

    /// Returns the channel's error if it has lasted through a second window.
    pub(super) fn lasting_channel_error(
        &self,
        window: &UpgradeWindow,
        now: SystemTime,
    ) -> Option<String> {
        let error = self.channel_error.as_ref()?;
        if have_windows_closed(1, window, error.since, now) {
            Some(error.why.clone())
        } else {
            None
        }
    }
}

/// Returns whether `count` windows have opened after the Unix time `since`, and have closed again.
fn have_windows_closed(count: u32, window: &UpgradeWindow, since: u64, now: SystemTime) -> bool {
    let mut closed = UNIX_EPOCH.checked_add(Duration::from_secs(since));
    for _ in 0..count {
        closed = closed.and_then(|time| window.next(time)).map(|opened| opened + WINDOW_LENGTH);
    }
    closed.is_some_and(|closed| now >= closed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::{BoardState, RolloutBoard};

    const HOUR: u64 = 3_600;
    const WEEK: u64 = 7 * 24 * HOUR;

    /// 03:00 UTC on a Sunday in 2065.
    const OPENS: u64 = 5_000 * WEEK + (3 * 24 + 3) * HOUR;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn window_is_attempted_once_regardless_of_the_outcome() {
        let window = UpgradeWindow::parse("Sun 03:00 UTC").unwrap();
        for (now, claimed, expected) in [
            (OPENS - 1, None, None),
            (OPENS, None, Some(OPENS)),
            (OPENS + 60, Some(OPENS), None),
            (OPENS + 60, Some(OPENS - HOUR), None),
            (OPENS + 2 * HOUR, Some(OPENS + HOUR), None),
            (OPENS + 3 * HOUR, Some(OPENS - WEEK), Some(OPENS)),
            (OPENS + 4 * HOUR, Some(OPENS - WEEK), None),
            (OPENS, Some(OPENS + 52 * WEEK), Some(OPENS)),
        ] {
            assert_eq!(due(&window, at(now), claimed), expected, "{now} {claimed:?}");
        }
    }

    #[test]
    fn updates_are_overdue_after_two_windows_until_the_board_reports_any_other_time() {
        let window = UpgradeWindow::parse("Sun 03:00 UTC").unwrap();
        let mut log = UpdateLog::default();
        let mut is_overdue = |updated, now| {
            let mut state = BoardState { keeps_backlog: true, ..BoardState::default() };
            state.facts.updated = updated;
            let boards = vec![RolloutBoard { state: Some(state), ..RolloutBoard::default() }];
            let view = RolloutView { boards, ..RolloutView::default() };

            log.observe(&view, at(now));
            !log.overdue(&window, &view, at(now)).is_empty()
        };

        assert!(!is_overdue(None, OPENS - HOUR));
        assert!(!is_overdue(None, OPENS + WEEK + 3 * HOUR));
        assert!(is_overdue(None, OPENS + WEEK + 4 * HOUR));
        assert!(!is_overdue(Some(1), OPENS + WEEK + 5 * HOUR));
    }

    #[test]
    fn unreachable_channel_is_reported_after_its_second_window() {
        let window = UpgradeWindow::parse("Sun 03:00 UTC").unwrap();
        let mut log = UpdateLog::default();
        let second_closes = at(OPENS + WEEK + 4 * HOUR);

        log.note_channel(Some("no route".to_owned()), at(OPENS + 10));
        log.note_channel(Some("no route".to_owned()), at(OPENS + WEEK));
        assert_eq!(log.lasting_channel_error(&window, at(OPENS + WEEK)), None);
        assert!(log.lasting_channel_error(&window, second_closes).is_some());

        log.note_channel(None, second_closes);
        assert_eq!(log.lasting_channel_error(&window, second_closes), None);
    }
}
