//! Checks that a new pod can start after a step has changed K3s' settings or version.
//!
//! A [test pod](test_pod) runs before and after the change, and the step fails if only the first
//! one starts. Otherwise a board that is already broken could never get the setting that fixes it.
//!
//! # Invariants
//!
//! - The first result is stored before the change. After a power cut, the damage of the change
//!   would otherwise count as the board's previous state.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::check::PodCheckState;
use crate::rollout::record::upgrade::Upgrade;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::test_pod::{self, PodStartError};
use k3s_server_settings::config::Config;

/// The file with the [`PodCheckState`], in root's state directory.
pub(super) const FILE: &str = "pod-check.json";

const NONE_BEFORE: &str = "none could start there before the change either";
const NEW_NETWORK: &str = "the pod network is being replaced";

impl PodCheckState {
    fn observe(&mut self, result: &Result<(), PodStartError>) {
        match result {
            Ok(()) | Err(PodStartError::Untestable(_)) => self.failure = None,
            Err(PodStartError::Failed(why)) => self.failure = Some(why.clone()),
            // No pod was tried, and other conditions describe such a Node.
            Err(PodStartError::NotAccepted(_)) => {}
        }
    }

    /// Decides on the step, given the result of the test after the change.
    fn conclude(&mut self, result: Result<(), PodStartError>) -> Result<(), String> {
        self.observe(&result);
        self.unchecked = match result {
            Ok(()) => None,
            Err(PodStartError::Untestable(why)) => Some(why),
            Err(why) if self.could_start_before => return Err(format!("no new pod starts: {why}")),
            Err(_) => Some(NONE_BEFORE.to_owned()),
        };
        Ok(())
    }
}

/// Returns whether an action may change K3s' settings or version.
pub(super) fn applies_to(action: &RolloutAction, is_node_ready: bool) -> bool {
    // A plain restart gives a worker the servers' new flags, and any board its edits by hand.
    if *action == RolloutAction::RestartK3s {
        return is_node_ready;
    }
    matches!(
        action,
        RolloutAction::ApplyFlags
            | RolloutAction::ApplySettings
            | RolloutAction::Upgrade(Upgrade::K3s(..))
    )
}

/// Returns the time that a pod gets if its failure stops no rollout.
fn short_timeout() -> Duration {
    Timings::of_process().rollout_step_timeout / 5
}

/// Returns the time after which a pod fails the step. A new K3s may first pull its sandbox image.
fn long_timeout() -> Duration {
    Timings::of_process().rollout_step_timeout / 2
}

/// The check on this board.
pub(super) struct PodCheck<'a> {
    pub(super) config: &'a Config,
    pub(super) env: &'a Env,
    pub(super) file: PathBuf,
}

impl PodCheck<'_> {
    pub(super) fn state(&self) -> Option<PodCheckState> {
        small_file::read_json(&self.file)
    }

    /// Records whether a pod can start before a job changes anything.
    pub(super) fn before_change(&self, job: u64, is_node_ready: bool) -> io::Result<()> {
        if self.state().is_some_and(|state| state.job == job) {
            return Ok(());
        }

        let mut state = PodCheckState { job, ..PodCheckState::default() };
        if is_node_ready {
            let result = test_pod::start(self.config, self.env, short_timeout());
            state.could_start_before = result.is_ok();
            state.observe(&result);
        }
        self.store(&state)
    }

    /// Fails if the job has made the board unable to start pods. Does nothing for a job without a
    /// [`Self::before_change`].
    pub(super) fn after_change(
        &self,
        job: u64,
        node: ExpectedNode,
        progress: &dyn Fn(&str),
    ) -> Result<(), String> {
        let Some(mut state) = self.state().filter(|state| state.job == job) else { return Ok(()) };

        let result = match node {
            ExpectedNode::WithoutNetwork => Err(PodStartError::Untestable(NEW_NETWORK.to_owned())),
            ExpectedNode::NotReady => {
                Err(PodStartError::Untestable("it had no ready Node before".to_owned()))
            }
            ExpectedNode::Ready => {
                progress("is checking that a new pod starts");
                let timeout =
                    if state.could_start_before { long_timeout() } else { short_timeout() };
                test_pod::start(self.config, self.env, timeout)
            }
        };

        let decision = state.conclude(result);
        if let Some(why) = &state.unchecked {
            tracing::info!("it was not checked that a new pod starts on this board: {why}");
        }
        self.store(&state).map_err(|error| format!("{}: {error}", self.file.display()))?;
        decision
    }

    /// Repeats a test that has failed, because its cause may be gone. Returns whether the state has
    /// changed.
    pub(super) fn repeat_if_failed(&self) -> io::Result<bool> {
        let Some(mut state) = self.state().filter(|state| state.failure.is_some()) else {
            return Ok(false);
        };

        state.observe(&test_pod::start(self.config, self.env, short_timeout()));
        if state.failure.is_some() {
            return Ok(false);
        }
        self.store(&state)?;
        Ok(true)
    }

    fn store(&self, state: &PodCheckState) -> io::Result<()> {
        block_on(small_file::replace(self.env, &self.file, &serde_json::to_vec(state)?))?
    }
}

/// The state that a board's Node should have after a change.
#[derive(Clone, Copy, Debug)]
pub(super) enum ExpectedNode {
    Ready,
    /// The Node was not ready before the change, or the board has none.
    NotReady,
    /// The operator installs another network plugin afterwards.
    WithoutNetwork,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_fails_only_if_a_pod_could_start_before_and_cannot_now() {
        let failed = Err(PodStartError::Failed("no file".to_owned()));
        let full = Err(PodStartError::NotAccepted("full".to_owned()));
        let untestable = Err(PodStartError::Untestable("no image".to_owned()));

        for (could_start_before, result, succeeds, unchecked, failure) in [
            (true, Ok(()), true, None, None),
            (false, Ok(()), true, None, None),
            (true, failed.clone(), false, None, Some("no file")),
            (false, failed, true, Some(NONE_BEFORE), Some("no file")),
            (true, full, false, None, Some("earlier")),
            (true, untestable, true, Some("no image"), None),
        ] {
            let mut state = PodCheckState {
                could_start_before,
                failure: Some("earlier".to_owned()),
                ..PodCheckState::default()
            };

            assert_eq!(state.conclude(result).is_ok(), succeeds, "{state:?}");
            assert_eq!(state.unchecked.as_deref(), unchecked);
            assert_eq!(state.failure.as_deref(), failure);
        }
    }
}
