//! Decides what a window of `auto-upgrade` starts, and which updates are overdue. It does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::boards::record::ClusterRecord;
use crate::k3s_history;
use crate::rollout::leader::sequencing;
use crate::rollout::record::upgrade::{K3sSource, Upgrade};
use crate::rollout::record::window::WINDOW_LENGTH;
use crate::rollout::{AUTO_UPGRADE, Rollout, RolloutPlan, RolloutView};
use k3s_server_base::types::unix_seconds;
use k3s_server_k3s::release::K3sVersion;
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

/// Returns what a window should install, given the release that K3s' channel names.
pub fn wanted(
    view: &RolloutView,
    log: &UpdateLog,
    newest_patch: Option<K3sVersion>,
) -> Vec<Upgrade> {
    let mut upgrades = vec![Upgrade::Updates];
    if let Some(newest) = newest_patch
        && is_lacking(view, newest)
        && !k3s_history::excludes(log.withdrawn_k3s(view), newest)
    {
        upgrades.push(Upgrade::K3s(newest, K3sSource::Patch));
    }
    upgrades
}

/// Returns whether a board has an earlier K3s than `release`.
fn is_lacking(view: &RolloutView, release: K3sVersion) -> bool {
    let mut workers = view.boards.iter().filter(|board| board.is_worker);
    oldest_on_servers(view).is_some_and(|oldest| oldest < release)
        || workers.any(|worker| view.worker_version(&worker.name) < Some(release))
}

fn oldest_on_servers(view: &RolloutView) -> Option<K3sVersion> {
    view.servers().filter_map(|server| server.state.as_ref()?.facts.k3s).min()
}

/// Returns those of the wanted upgrades that could start now, or the reason why none can.
pub fn startable(
    last: Option<&Rollout>,
    view: &RolloutView,
    wanted: Vec<Upgrade>,
) -> Result<Vec<Upgrade>, String> {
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
    /// The withdrawn release that a board has last reported. That board may be off in the next
    /// window, or have a new card.
    #[serde(skip_serializing_if = "Option::is_none")]
    withdrawn_k3s: Option<K3sVersion>,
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
    /// Returns the release of K3s from which the operator has gone back. Once no board reports it,
    /// it counts until the servers have that release or a later one.
    pub fn withdrawn_k3s(&self, view: &RolloutView) -> Option<K3sVersion> {
        let states = view.boards.iter().filter_map(|board| board.state.as_ref());
        let reported = states.filter_map(|state| state.facts.withdrawn_k3s).max();

        let oldest = oldest_on_servers(view);
        let remembered = self.withdrawn_k3s.filter(|withdrawn| {
            oldest.is_none_or(|oldest| oldest.has_minor_of(*withdrawn) && oldest < *withdrawn)
        });
        reported.max(remembered)
    }

    /// Notes a withdrawn release, and the boards that are new or have installed updates.
    pub fn observe(&mut self, view: &RolloutView, now: SystemTime) {
        self.withdrawn_k3s = self.withdrawn_k3s(view);
        self.boards.retain(|name, _| view.board(name).is_some());

        for board in &view.boards {
            // The facts are missing while a board starts.
            let Some(state) = &board.state else { continue };
            if state.busy_reason().is_some() {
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
            let mut state = BoardState::default();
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

    #[test]
    fn withdrawn_release_outlasts_a_restore_and_a_new_card_but_not_its_installation() {
        let patch = |number: u32| format!("1.36.{number}+k3s1").parse().ok();
        // The worker's release is unknown, so it always lacks the newest one.
        let cluster = |k3s, withdrawn| {
            let mut state = BoardState::default();
            state.facts.k3s = k3s;
            state.facts.withdrawn_k3s = withdrawn;
            let server = RolloutBoard { state: Some(state), ..RolloutBoard::default() };
            let worker =
                RolloutBoard { name: "w".to_owned(), is_worker: true, ..RolloutBoard::default() };
            RolloutView { boards: vec![server, worker], ..RolloutView::default() }
        };

        let gone_back = cluster(patch(3), patch(4));
        let mut log = UpdateLog::default();
        assert_eq!(wanted(&gone_back, &log, patch(4)), [Upgrade::Updates]);
        assert_eq!(wanted(&gone_back, &log, patch(5)).len(), 2);

        let new_card = cluster(patch(3), None);
        log.observe(&gone_back, at(OPENS));
        log.observe(&new_card, at(OPENS));
        assert_eq!(wanted(&new_card, &log, patch(4)), [Upgrade::Updates]);

        assert_eq!(wanted(&cluster(patch(4), None), &log, patch(4)).len(), 2);
    }
}
