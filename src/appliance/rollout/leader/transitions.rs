//! The transitions of a rollout's state and of its step's stage. No other file assigns either.
//!
//! ```text
//!                pause
//!  Running ───────────────> Paused       resume leads back to Running
//!   │ │ │        stop
//!   │ │ └─────────────────> Stopped      resume, or the retry of an obstacle, leads back to Running
//!   │ │   cancel, drop_step
//!   │ └───────────────────> Cancelled    also from Paused and Stopped
//!   │   end_step, skip_step
//!   └─────────────────────> Done         after the last step
//!
//!          assign_action              finish_job               end_step
//!  Waiting ─────────────> Acting ────────────────> Returning ──────────> Waiting, at the next step
//!     │                     │ finish_job,              ^
//!     │                     v if a reboot is needed    │ finish_job
//!     └────────────────> Draining ───────────────> Rebooting
//!        begin_draining             assign_reboot
//! ```
//!
//! A paused rollout finishes its step, so it can also stop or become done. Two transitions go back:
//! [`Rollout::withdraw_job`] by one stage, and [`Rollout::restart_step`] to `Waiting`.

use super::rules::{barring, missed};
use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::job::{JobOutcome, JobTask, RolloutJob};
use crate::rollout::record::plan::{
    MissCause, PlannedStep, Retry, Rollout, RolloutState, StepResult, StepStage, StopCause,
};

/// The transitions of [`RolloutState`].
impl Rollout {
    /// Starts no further step. A rollout that has stopped keeps its reason.
    pub(super) fn pause(&mut self) {
        if self.is_active() {
            self.state = RolloutState::Paused;
        }
    }

    /// Continues at the operator's request.
    pub(super) fn resume(&mut self) {
        self.state = RolloutState::Running;
        self.is_resumed = true;
        self.failed_drains.clear();
        barring::accept(self);
    }

    /// Continues after an obstacle, without the operator.
    pub(super) fn begin_retry(&mut self) {
        self.state = RolloutState::Running;
        if let Some(retry) = &mut self.retry {
            retry.count = retry.count.saturating_add(1);
        }
    }

    /// Stops at the current step, or replaces the cause of an earlier stop.
    pub(super) fn stop(&mut self, cause: StopCause, why: String) {
        let count = self.retry.take().map_or(0, |retry| retry.count);
        match cause {
            StopCause::Obstacle => {
                self.retry =
                    self.step().cloned().map(|step| Retry { step, why: why.clone(), count });
            }
            StopCause::BoardFailed => barring::watch(self, StepResult::Failed),
            StopCause::ServerLeft => {}
        }

        self.is_resumed = false;
        self.stop_cause = Some(cause);
        self.state = RolloutState::Stopped(why);
    }

    pub(super) fn stop_if_active(&mut self, cause: StopCause, why: String) {
        if self.is_active() {
            self.stop(cause, why);
        }
    }

    pub(super) fn cancel(&mut self, cause: MissCause, why: &str) {
        missed::record(self, cause);
        self.state = RolloutState::Cancelled(why.to_owned());
        self.job = None;
        self.retry = None;
    }

    /// Ends the work of a window that has closed between two steps.
    pub(super) fn close_window(&mut self) {
        self.restart_step();

        if let Some(retry) = &self.retry {
            // The obstacle stays a condition until the next window.
            self.state = RolloutState::Stopped(retry.why.clone());
            self.stop_cause = Some(StopCause::Obstacle);
        } else {
            self.cancel(MissCause::WindowClosed, "because its maintenance window has closed");
        }
    }

    fn finish_if_complete(&mut self) {
        if self.step().is_none() {
            missed::record(self, MissCause::Absent);
            self.retry = None;
            self.state = RolloutState::Done;
        }
    }
}

/// The transitions of [`StepStage`].
impl Rollout {
    pub(super) fn assign_action(&mut self, action: RolloutAction) {
        self.assign_job(StepStage::Acting, JobTask::Act(action));
    }

    pub(super) const fn begin_draining(&mut self) {
        self.stage = StepStage::Draining;
    }

    pub(super) fn assign_reboot(&mut self) {
        self.assign_job(StepStage::Rebooting, JobTask::Reboot);
    }

    fn assign_job(&mut self, stage: StepStage, task: JobTask) {
        let Some(PlannedStep { board, .. }) = self.step().cloned() else { return };
        self.stage = stage;
        self.job = Some(self.new_job(&board, task));
        barring::watch(self, StepResult::Started);
    }

    /// Gives a drain or an uncordon to a server. The stage stays.
    pub(super) fn delegate(&mut self, server: &str, task: JobTask) {
        self.delegated_job = Some(self.new_job(server, task));
    }

    fn new_job(&mut self, board: &str, task: JobTask) -> RolloutJob {
        self.last_job = self.last_job.wrapping_add(1);
        RolloutJob { id: self.last_job, board: board.to_owned(), task }
    }

    pub(super) fn finish_job(&mut self, outcome: &JobOutcome) {
        let was_reboot = self.job.take().is_some_and(|job| job.task == JobTask::Reboot);
        self.stage = match outcome {
            JobOutcome::Done => StepStage::Returning,
            JobOutcome::NeedsReboot => StepStage::Draining,
            // Do not repeat a failed reboot after the operator has repaired the node.
            JobOutcome::Failed(_) if was_reboot => StepStage::Returning,
            JobOutcome::Failed(_) => StepStage::Waiting,
        };
    }

    /// Takes the job back, and returns to the stage before it. A reboot then needs a new drain.
    pub(super) fn withdraw_job(&mut self) {
        self.job = None;
        self.stage = match self.stage {
            StepStage::Waiting | StepStage::Acting => StepStage::Waiting,
            StepStage::Draining | StepStage::Rebooting => StepStage::Draining,
            StepStage::Returning => StepStage::Returning,
        };
    }

    /// Takes the job back, so that the whole step is repeated, including its action.
    pub(super) fn restart_step(&mut self) {
        self.job = None;
        self.stage = StepStage::Waiting;
    }

    pub(super) fn end_step(&mut self) {
        if let Some(step) = self.steps.get(self.done) {
            self.retry.take_if(|retry| retry.step.has_target_of(step));
            if step.action == RolloutAction::ApplySettings {
                self.settled.edits.remove(&step.board);
            }
        }

        self.done += 1;
        self.restart_step();
        self.finish_if_complete();
    }

    /// Removes a step that is no longer wanted, and cancels the rollout if it was the last one.
    pub(super) fn drop_step(&mut self, position: usize, why: &str) {
        if position == self.done {
            self.restart_step();
        }
        let step = self.steps.remove(position);
        self.retry.take_if(|retry| retry.step.has_target_of(&step));

        if self.step().is_none() {
            let cause =
                if self.is_automatic() { MissCause::WindowClosed } else { MissCause::Cancelled };
            self.cancel(cause, why);
        }
    }

    /// Goes on without the current step, which has not started.
    pub(super) fn skip_step(&mut self) {
        let step = self.steps.remove(self.done);
        self.skipped.push(step);
        self.finish_if_complete();
    }
}
