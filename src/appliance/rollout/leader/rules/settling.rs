//! Keeps [`SettledChanges`] up to date as one rollout follows another. It does no I/O.

use std::collections::BTreeSet;

use crate::rollout::record::plan::{Origin, Rollout, RolloutState};
use crate::rollout::record::settled::{SettledChanges, Subject};

impl Rollout {
    /// Returns the subjects that this rollout changes.
    pub fn subjects(&self) -> BTreeSet<Subject> {
        if let Some(subject) = self.settled.limited_to {
            return BTreeSet::from([subject]);
        }
        let steps = self.steps.iter().chain(&self.skipped);
        steps.flat_map(|step| Subject::of_action(&step.action)).copied().collect()
    }

    /// Returns the subjects on which a board may catch up, in a cluster with this history.
    pub fn settled_subjects(&self, history: Option<u32>) -> BTreeSet<Subject> {
        let mut subjects = BTreeSet::new();
        if self.settled.history == history {
            subjects.extend(&self.settled.subjects);
        }
        if self.state == RolloutState::Done && Some(self.history) == history {
            subjects.extend(self.subjects());
        }
        subjects
    }

    /// Takes over what the predecessor has settled, except for what this rollout changes.
    pub(crate) fn inherit_settled(&mut self, before: Option<&Self>) {
        let history = Some(self.history);
        let mut settled = SettledChanges {
            history,
            subjects: Subject::ALL.into(),
            limited_to: self.settled.limited_to,
            ..SettledChanges::default()
        };
        if let Some(before) = before {
            settled.subjects = before.settled_subjects(history);
            settled.attempts = before.settled.attempts.clone();
            if before.settled.history == history {
                settled.edits = before.settled.edits.clone();
            }
        }

        let changing = self.subjects();
        settled.subjects.retain(|subject| !changing.contains(subject));
        if self.origin() != Origin::CatchUp {
            settled.attempts.retain(|attempt| !changing.contains(&attempt.subject));
        }
        self.settled = settled;
    }

    /// Declares that this new rollout changes only one subject, whatever its actions could change.
    pub fn limit_to(&mut self, subject: Subject, before: Option<&Self>) {
        self.settled.limited_to = Some(subject);
        self.inherit_settled(before);
    }
}
