//! Converts a rollout that a release before 0.7.0 has stored, which has no backlog.

use super::rules::barring;
use crate::boards::record::ClusterRecord;
use crate::rollout::record::error::{LEFT_THE_CLUSTER, REFUSED_BY_BUDGET};
use crate::rollout::record::plan::{
    Rollout, RolloutState, StepResult, StepStage, StopCause, WatchedStep,
};

impl ClusterRecord for Rollout {
    const NAME: &'static str = "rollout";

    fn converted(mut self) -> Self {
        if self.backlog.is_maintained || self.has_ended() {
            return self;
        }
        self.backlog.is_maintained = true;

        for step in self.steps.iter().take(self.done).cloned() {
            let watched = WatchedStep::new(step, StepResult::Succeeded);
            self.backlog.watched.push(WatchedStep { rollout: Some(self.id), ..watched });
        }
        if self.stage != StepStage::Waiting {
            barring::watch(&mut self, StepResult::Started);
        }

        if let RolloutState::Stopped(why) = self.state.clone() {
            self.stop(cause_in_text(&why), why);
        }
        self
    }
}

/// Returns the cause of a stop of which only the text was stored.
fn cause_in_text(why: &str) -> StopCause {
    if why.contains(REFUSED_BY_BUDGET) {
        StopCause::Obstacle
    } else if why.ends_with(LEFT_THE_CLUSTER) {
        StopCause::ServerLeft
    } else {
        StopCause::BoardFailed
    }
}
