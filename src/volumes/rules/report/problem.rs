//! Turns the problems of single volumes into conditions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::model::state::{NO_NODE, Volume, VolumeClusterState};
use k3s_server_appliance::conditions::{Condition, Finding, Kind, Severity};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;

/// One problem of a volume, of a board or of the cluster.
pub(super) struct Problem {
    pub(super) finding: Finding,
    /// The time at which it began, if that was after backups were turned on.
    pub(super) since: Option<i64>,
    pub(super) volume: Option<String>,
}

impl Problem {
    /// Returns a warning.
    pub(super) fn new(
        kind: Kind,
        board: Option<&str>,
        sentence: String,
        fix: impl Into<String>,
    ) -> Self {
        let mut finding = Finding::new(kind, sentence, &fix.into());
        finding.board = board.map(one_line);
        Self { finding, since: None, volume: None }
    }

    /// Returns a warning about a volume. `cause` continues a sentence whose subject is the volume.
    pub(super) fn of(
        state: &VolumeClusterState,
        volume: &Volume,
        kind: Kind,
        cause: &str,
        fix: impl Into<String>,
    ) -> Self {
        let node = Some(&*volume.node).filter(|node| *node != NO_NODE);
        let board = node.map(|node| state.board_of(node).map_or(node, |board| &board.name));
        let place = node.map(|node| format!(" on {node}")).unwrap_or_default();
        // The claim of a released volume may have another volume by now, which has no problem.
        let sentence = if volume.is_released {
            format!("The released volume {}{place} {cause}", volume.name)
        } else {
            format!("The volume {}{place} {cause}", volume.claim)
        };
        Self { volume: Some(volume.name.clone()), ..Self::new(kind, board, sentence, fix) }
    }

    /// Returns whether the volume's pods get no data, or not the newest.
    pub(super) const fn is_wrong_directory(&self) -> bool {
        matches!(self.finding.kind, Kind::VolumeDirectoryMissing | Kind::VolumeDirectoryStale)
    }

    pub(super) fn is_missing_directory_of(&self, volume: &str) -> bool {
        self.finding.kind == Kind::VolumeDirectoryMissing && self.volume.as_deref() == Some(volume)
    }

    pub(super) fn is_warning_about(&self, volume: &str) -> bool {
        self.finding.severity > Severity::Notice && self.volume.as_deref() == Some(volume)
    }

    pub(super) fn since(self, time: i64) -> Self {
        Self { since: Some(time), ..self }
    }

    pub(super) const fn with(mut self, severity: Severity) -> Self {
        self.finding.severity = severity;
        self
    }
}

/// Returns one condition for each kind and board, because these two identify a condition.
pub(super) fn conditions(state: &VolumeClusterState, problems: &[Problem]) -> Vec<Condition> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for problem in problems {
        grouped.entry((problem.finding.kind, &problem.finding.board)).or_default().push(problem);
    }
    let enabled_at = state.policy.as_ref().map_or(state.now, |policy| policy.enabled_at);
    let conditions = grouped.into_values().filter_map(|all| {
        let worst = all.iter().map(|it| &it.finding).min_by_key(|it| Reverse(it.severity))?;
        let more = match all.iter().map(|it| &it.volume).collect::<BTreeSet<_>>().len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let since = all.iter().filter_map(|it| it.since).min().unwrap_or(enabled_at);
        Some(Condition {
            sentence: one_line(&worst.sentence) + &more,
            remedy: fix_steps::numbered(fix_steps::steps(&worst.remedy)),
            ..worst.clone().at(since.min(state.now))
        })
    });
    conditions.collect()
}
