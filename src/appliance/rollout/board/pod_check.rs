//! Runs the check around this board's steps, and keeps its state on the card. `observer` finds out
//! what works, and `step_check` decides what that means.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use super::network_check::NetworkTests;
use super::observer::Observer;
use super::omissions;
use super::step_check::{self, Observation};
use crate::rollout::record::check::{Baseline, CheckResult, PodCheckState, UpgradeCheck};
use crate::rollout::record::job::JobOrder;
use crate::rollout::record::timeouts::Timeouts;
use k3s_server_base::env::{Env, kept_file};
use k3s_server_base::types::unix_seconds;
use k3s_server_cluster::client::block_on;

const FILE: &str = "pod-check.json";

/// The check on this board.
pub(super) struct PodCheck<'a> {
    env: &'a Env,
    file: PathBuf,
    /// The current state, which is reported even if the card is too full to store it.
    state: RefCell<Option<PodCheckState>>,
    /// The check of the latest upgrade when this process started.
    earlier_upgrade: Option<UpgradeCheck>,
}

impl<'a> PodCheck<'a> {
    /// Reads the state from root's state directory. A running job has its own copy of its baseline,
    /// so a damaged file does not switch its check off.
    pub(super) fn load(env: &'a Env, directory: &Path) -> Self {
        let file = directory.join(FILE);
        let stored = kept_file::read(&*env.disk, &file, kept_file::json).into_result();
        let state: Option<PodCheckState> = stored.unwrap_or_else(|error| {
            tracing::warn!("the result of this board's last check is unknown: {error}");
            None
        });
        let earlier_upgrade = state.as_ref().and_then(|state| state.upgrade.clone());
        Self { env, file, state: RefCell::new(state), earlier_upgrade }
    }

    pub(super) fn state(&self) -> Option<PodCheckState> {
        self.state.borrow().clone()
    }

    /// See [`step_check::begin`].
    pub(super) fn begin(
        &self,
        order: &JobOrder,
        own_node: String,
        observe: impl FnOnce() -> Observation,
    ) -> Result<Baseline, String> {
        let mut nodes = order.changed_nodes.clone();
        nodes.insert(own_node);
        self.update(|state| step_check::begin(state, order.id, &order.task, nodes, observe))
    }

    /// Decides on the job `job`.
    pub(super) fn conclude(&self, job: u64, before: &Baseline, after: &Observation) -> CheckResult {
        self.update(|state| {
            if state.job != job {
                step_check::adopt(state, job, before);
            }

            let result = step_check::conclude(state, before, after);
            if let Some(why) = &state.unchecked {
                tracing::info!("it was not checked that a new pod starts on this board: {why}");
            }

            state.omitted = omissions::after_check(before, after, &result);
            for omitted in &state.omitted {
                tracing::info!("not checked on this board: {}", omitted.phrase);
            }
            result
        })
    }

    /// Returns whether an earlier attempt has left an upgrade that has yet to pass.
    pub(super) fn is_retry(&self) -> bool {
        self.earlier_upgrade.as_ref().is_some_and(|upgrade| !upgrade.has_passed())
    }

    /// Ends the check of a job that has changed nothing, so no later fault is attributed to it.
    pub(super) fn withdraw(&self) {
        self.update(|state| state.upgrade.clone_from(&self.earlier_upgrade));
    }

    pub(super) fn has_problem(&self) -> bool {
        self.state().is_some_and(|state| state.has_problem())
    }

    /// Returns whether it is time to look for late harm. The unit also runs for other reasons, and
    /// those runs must not use up the repeats.
    pub(super) fn is_repeat_due(&self) -> bool {
        let now = unix_seconds(self.env.clock.wall());
        let age_min = (Timeouts::of_process().step / 4).as_secs();
        self.state().is_some_and(|it| it.wants_repeat() && it.observed.abs_diff(now) >= age_min)
    }

    /// Observes the board again, outside a job.
    pub(super) fn repeat(&self, observer: &Observer<'_>) {
        self.update(|state| {
            let now = match &state.upgrade {
                Some(upgrade) if upgrade.is_open() => observer.again(&upgrade.before),
                _ => observer.present_state(NetworkTests::NONE),
            };
            step_check::repeat(state, &now);

            if let Some(why) = state.upgrade.as_ref().and_then(|it| it.result.problem()) {
                tracing::warn!("since this board's last upgrade, {why}");
            }
        });
    }

    fn update<T>(&self, change: impl FnOnce(&mut PodCheckState) -> T) -> T {
        let mut state = self.state().unwrap_or_default();
        let result = change(&mut state);
        state.observed = unix_seconds(self.env.clock.wall());

        let stored = block_on(kept_file::ensure_json(self.env, &self.file, &state));
        if let Err(error) = stored.flatten() {
            tracing::warn!("cannot write {}: {error}", self.file.display());
        }
        self.state.replace(Some(state));
        result
    }
}
