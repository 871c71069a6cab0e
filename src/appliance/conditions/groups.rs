//! Combines the conditions that one cause raises on several boards or apps, so that `status`, the
//! status page and notifications show them once. JSON and D-Bus keep every entry.

use std::collections::BTreeSet;

use k3s_server_base::fix_steps;

use super::condition::Condition;

/// The time within which conditions count as having begun together.
const TOGETHER_SECONDS: u64 = 60;

/// The most descriptions in one entry, if they differ in more than the board's name.
const SENTENCES_MAX: usize = 3;

/// Conditions of one kind and severity that began together, and have the same fix or are about
/// apps.
#[derive(Clone, Debug)]
pub struct ConditionGroup {
    pub first: Condition,
    pub others: Vec<Condition>,
}

impl ConditionGroup {
    /// Groups conditions, in the order of each group's first one.
    pub fn all(conditions: &[Condition]) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        for condition in conditions {
            match groups.iter_mut().find(|group| belong_together(&group.first, condition)) {
                Some(group) => group.others.push(condition.clone()),
                None => groups.push(Self { first: condition.clone(), others: Vec::new() }),
            }
        }
        groups
    }

    fn members(&self) -> impl Iterator<Item = &Condition> {
        [&self.first].into_iter().chain(&self.others)
    }

    /// Returns the names of the affected boards.
    pub fn boards(&self) -> Vec<&str> {
        let mut seen = BTreeSet::new();
        let boards = self.members().filter_map(|condition| condition.board.as_deref());
        boards.filter(|board| seen.insert(*board)).collect()
    }

    /// Returns the first condition, with a description and a fix that cover all boards.
    pub fn summary(&self) -> Condition {
        let mut summary = self.first.clone();
        if self.others.is_empty() {
            return summary;
        }

        summary.sentence = self.sentence();
        if self.others.iter().any(|other| other.remedy != self.first.remedy) {
            summary.remedy = self.remedy_for_all();
        }
        summary
    }

    fn remedy_for_all(&self) -> String {
        let repetition = match self.first.app {
            Some(_) => "do the same for each of the other apps".to_owned(),
            None => format!("do the same for {}", self.boards()[1..].join(", ")),
        };

        // At the end of a list, the repetition would seem to belong to the last choice alone.
        let mut steps = fix_steps::steps(&self.first.remedy);
        if steps.len() > 1 {
            steps.push(&repetition);
            return fix_steps::numbered(steps);
        }
        format!("{}; {repetition}", self.first.remedy)
    }

    fn sentence(&self) -> String {
        if self.others.iter().all(|other| are_alike(&self.first, other, |it| &it.sentence)) {
            let others = self.boards()[1..].join(", ");
            return format!("{}. The same applies to {others}", self.first.sentence);
        }

        let shown: Vec<_> = self.members().take(SENTENCES_MAX).map(|it| &*it.sentence).collect();
        let text = shown.join(". ");
        let subjects = self.members().filter_map(|it| it.app.as_deref().or(it.board.as_deref()));
        match &subjects.skip(shown.len()).collect::<Vec<_>>()[..] {
            [] => text,
            rest => format!("{text}. This also affects {}", rest.join(", ")),
        }
    }
}

/// Returns whether two conditions are shown as one entry.
pub(crate) fn belong_together(first: &Condition, other: &Condition) -> bool {
    let are_about_apps = first.app.is_some() && other.app.is_some();
    first.id == other.id
        && first.severity == other.severity
        && first.key() != other.key()
        && first.since.abs_diff(other.since) <= TOGETHER_SECONDS
        && (are_about_apps || are_alike(first, other, |it| &it.remedy))
}

/// Returns whether two conditions of boards have a text that differs at most in the board's name.
fn are_alike(first: &Condition, other: &Condition, text: fn(&Condition) -> &str) -> bool {
    let Some(first_board) = first.board.as_deref() else { return false };
    let Some(other_board) = other.board.as_deref() else { return false };
    text(first) == text(other) || text(first).split(first_board).eq(text(other).split(other_board))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::condition;
    use crate::conditions::{Kind, Severity};

    fn away(name: &str) -> Condition {
        Condition {
            sentence: format!("{name} is off"),
            remedy: format!("run `forget {name}`"),
            ..condition(Kind::WorkerAway, Some(name), Severity::Warning, 0)
        }
    }

    #[test]
    fn entry_names_every_board_and_has_one_fix() {
        let mut all = ["w-1", "w-10", "w-2", "w-3"].map(away);
        let summary = ConditionGroup::all(&all)[0].summary();
        assert_eq!(summary.sentence, "w-1 is off. The same applies to w-10, w-2, w-3");
        assert_eq!(summary.remedy, "run `forget w-1`; do the same for w-10, w-2, w-3");

        all[1].sentence = "w-10 is slow".to_owned();
        let summary = ConditionGroup::all(&all)[0].summary();
        assert_eq!(summary.sentence, "w-1 is off. w-10 is slow. w-2 is off. This also affects w-3");
    }

    #[test]
    fn repetition_of_a_fix_with_choices_is_a_step_of_its_own() {
        let all = ["w-1", "w-2"]
            .map(|name| Condition { remedy: format!("start {name}\nor forget it"), ..away(name) });
        let summary = ConditionGroup::all(&all)[0].summary();
        assert_eq!(summary.remedy, "1. start w-1\nor forget it\n2. do the same for w-2");
    }

    #[test]
    fn apps_that_fail_together_are_one_entry_that_names_each() {
        let failing = |app: &str| Condition {
            app: Some(app.to_owned()),
            sentence: format!("{app} fails"),
            remedy: format!("run `describe {app}`"),
            ..condition(Kind::PodsNotStarting, Some("pi-1"), Severity::Warning, 0)
        };
        let mut all = ["a", "b", "c", "d", "later"].map(failing);
        all[4].since = 300;

        let groups = ConditionGroup::all(&all);
        assert_eq!((groups.len(), groups[0].boards()), (2, vec!["pi-1"]));
        assert_eq!(groups[0].summary().sentence, "a fails. b fails. c fails. This also affects d");
    }

    #[test]
    fn another_kind_severity_start_or_fix_gives_another_entry() {
        for other in [
            Condition { id: Kind::TooHot.id().to_owned(), ..away("w-2") },
            Condition { severity: Severity::Critical, ..away("w-2") },
            Condition { since: 61, ..away("w-2") },
            Condition { remedy: "mount its disk".to_owned(), ..away("w-2") },
            Condition { board: None, ..away("w-1") },
        ] {
            assert_eq!(ConditionGroup::all(&[away("w-1"), other]).len(), 2);
        }
    }
}
