//! The default output of `status` on a server that is serving: the headline, a row for each board,
//! a line for each subject, and the conditions. A healthy cluster fits in 15 lines.

use super::conditions;
use super::overview::{CopyCoverage, failing_pods};
use crate::cli::columns;
use k3s_server_appliance::boards::K3sState;
use k3s_server_appliance::conditions::{BoardOverview, HealthOverview, Kind, VolumeOverview};
use k3s_server_appliance::rollout::RolloutBoard;
use k3s_server_base::formatting::{one_line, size, span};
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::node_sync::volumes::LocalVolume;
use k3s_server_undelete::listing;
use k3s_server_undelete::records::client::DeletionIndex;

/// The lines of a terminal of 24 that remain beside the command and the next prompt.
const SCREEN_LINES: usize = 22;

const ONLINE: &str = "yes";
const OFFLINE: &str = "NO";
const UNKNOWN: &str = "-";

/// The conditions that name pods which do not run.
const OF_PODS: [Kind; 3] = [Kind::PodsWaiting, Kind::PodsNotStarting, Kind::AppNotReturned];

/// The content of the summary.
pub(super) struct Summary<'a> {
    pub(super) overview: &'a HealthOverview,
    pub(super) workers: &'a [RolloutBoard],
    /// The volumes that exist on only one board, or `None` if they could not be read.
    pub(super) volumes: Option<&'a [LocalVolume]>,
    pub(super) deletions: &'a DeletionIndex,
    /// The description of the datastore's newest backup.
    pub(super) backup: String,
    /// The lines on the problems that only this board can see.
    pub(super) local_problems: String,
    /// The present time, in seconds since 1970.
    pub(super) now: i64,
}

/// Formats a line of the summary, with its line break.
pub(super) fn labelled(label: &str, text: &str) -> String {
    hanging(&format!("{:<10}", format!("{label}:")), text) + "\n"
}

/// Formats the time since `then` without the word "ago".
pub(super) fn age(then: i64, now: i64) -> String {
    span(now.saturating_sub(then).try_into().unwrap_or(0))
}

impl Summary<'_> {
    pub(super) fn text(&self) -> String {
        let headline = conditions::headline(self.overview);
        let top =
            format!("{headline}\n{}\n{}{}", self.boards(), self.subjects(), self.local_problems);

        let list = conditions::list(self.overview);
        let whole = if list.is_empty() { top.clone() } else { format!("{top}\n{list}") };
        if whole.lines().count() <= SCREEN_LINES {
            return whole;
        }
        format!("{top}\n{}", conditions::list_with_headline(self.overview))
    }

    fn boards(&self) -> String {
        let mut rows: Vec<_> = self.overview.boards.iter().map(server_row).collect();
        rows.extend(self.workers.iter().map(worker_row));
        columns::aligned(["BOARD", "ROLE", "ONLINE", "K3S", "ADDRESS", "TEMP", "FREE"], &rows)
    }

    fn subjects(&self) -> String {
        let shared = &self.overview.shared;
        let subjects = [
            ("backups", Some(self.backup.clone())),
            ("volumes", Some(self.describe_volumes())),
            ("apps", Some(self.describe_apps())),
            ("deleted", self.describe_deletions()),
            ("address", shared.address.as_ref().map(|it| one_line(&it.to_string()))),
            ("upgrades", shared.auto_upgrade.as_ref().map(|it| one_line(&it.to_string()))),
            ("rollout", shared.rollout_summary()),
            ("silenced", self.overview.silenced_summary()),
        ];
        subjects.into_iter().filter_map(|(label, text)| Some(labelled(label, &text?))).collect()
    }

    fn describe_volumes(&self) -> String {
        let Some(volumes) = self.volumes else { return "cannot be read now".to_owned() };
        if volumes.is_empty() {
            return "no app has a local volume".to_owned();
        }

        let CopyCoverage { copied, unreachable, uncopied } =
            CopyCoverage::of(volumes, self.overview);
        let verb = if copied.len() == 1 { "has" } else { "have" };
        let mut text = format!("{} of {} {verb} a copy", copied.len(), volumes.len());

        if copied.len() == volumes.len()
            && let Some(time) = self.least_recent_copy(volumes)
        {
            text += &format!(", at most {} old", age(time, self.now));
        }
        if let Some(names) = first_name(&uncopied) {
            text += &format!("; none for {names}");
        }
        if let Some(names) = first_name(&unreachable) {
            text += &format!("; unreachable for {names}");
        }
        text
    }

    /// Returns the earliest time among the newest usable copies of these volumes.
    fn least_recent_copy(&self, volumes: &[LocalVolume]) -> Option<i64> {
        let known = self.overview.volumes.iter();
        let listed = known.filter(|known| volumes.iter().any(|volume| volume.name == known.name));
        listed.filter_map(newest_usable_copy).min()
    }

    fn describe_apps(&self) -> String {
        let HealthOverview { boards, conditions, .. } = self.overview;
        if let Some(failing) = failing_pods(self.overview) {
            return failing;
        }

        let is_ready =
            |board: &BoardOverview| board.k3s.is_some_and(|it| it.state == K3sState::Ready);
        let text = if OF_PODS.iter().any(|kind| conditions.iter().any(|it| it.is(*kind))) {
            "not all pods can run; see below"
        } else if boards.iter().any(is_ready) {
            "no pod is reported as failing"
        } else {
            "unknown, because K3s is ready on no server"
        };
        text.to_owned()
    }

    /// Returns the offer to undo the latest deletion of an app that has left copies.
    fn describe_deletions(&self) -> Option<String> {
        match &listing::offers(&self.overview.volumes, self.deletions)[..] {
            [] => None,
            [only] => Some(only.clone()),
            [latest, ..] => Some(format!("{latest}, and `k3s-server undelete` lists more")),
        }
    }
}

/// Returns the time of the newest copy that would survive the loss of the volume's card.
fn newest_usable_copy(volume: &VolumeOverview) -> Option<i64> {
    let elsewhere = volume.copies.iter().filter(|copy| copy.target != volume.node);
    elsewhere.filter(|copy| !copy.is_unreachable && !copy.is_unverified).map(|it| it.time).max()
}

/// Names the first of these volumes, and counts the others.
fn first_name(volumes: &[LocalVolume]) -> Option<String> {
    let (first, others) = volumes.split_first()?;
    let name = one_line(if first.claim.is_empty() { &first.name } else { &first.claim });
    Some(if others.is_empty() { name } else { format!("{name} and {} more", others.len()) })
}

fn server_row(server: &BoardOverview) -> [String; 7] {
    let measurements = server.measurements.as_ref();
    let celsius = measurements.and_then(|measurements| measurements.celsius);
    let free_bytes = measurements.and_then(|measurements| measurements.free_bytes);
    [
        server.name.clone(),
        if server.is_voter { "server" } else { "joining" }.to_owned(),
        if server.is_reachable() { ONLINE } else { OFFLINE }.to_owned(),
        server.k3s_state_name().unwrap_or(UNKNOWN).to_owned(),
        server.host.clone(),
        celsius.map_or(UNKNOWN.to_owned(), |celsius| format!("{celsius} °C")),
        free_bytes.map_or(UNKNOWN.to_owned(), size),
    ]
}

/// Returns the row of a worker, whose report has no address and no measurements.
fn worker_row(worker: &RolloutBoard) -> [String; 7] {
    let name = one_line(&worker.name);
    let online = if worker.state.is_some() { ONLINE } else { OFFLINE };
    let k3s = worker.state.as_ref().map_or(UNKNOWN, |state| state.k3s.word());
    [name.as_str(), "worker", online, k3s, UNKNOWN, UNKNOWN, UNKNOWN].map(str::to_owned)
}
