//! Evicts the pods of a cordoned Node through `kubectl`, in the order that `drain_plan` decides.
//!
//! `kubectl drain` evicts what it can and then waits for the rest, so one app may be down for as
//! long as the budget of another blocks the drain. It also deletes pods that no controller
//! recreates, and pods that cannot run on any other node.
//!
//! # Invariants
//!
//! - A drain succeeds only after the API server has shown that no pod is left to evict, and that
//!   no budget refuses the disruption of a pod that stays.

use std::io;
use std::time::Duration;

use serde_json::{Value as Json, json};
use thiserror::Error;

use super::drain_plan::{self, DrainInputs, Evictor, PlannedPod};
use crate::service::kubectl::Kubectl;
use k3s_server_base::env::Clock;
use k3s_server_base::timings::Timings;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: &str = "--request-timeout=20s";

/// The reason why a drain did not finish.
#[derive(Debug, Error)]
pub enum DrainError {
    /// A PodDisruptionBudget still refused at the timeout.
    #[error("the disruption budget {budget} does not allow the pod {pod} to be stopped")]
    Budget {
        /// The pod, as `NAMESPACE/NAME`.
        pod: String,
        /// The name of the budget.
        budget: String,
        /// Whether the drain may have evicted other pods.
        has_evicted: bool,
    },
    /// The API server did not respond, or refused a request for another reason.
    #[error(transparent)]
    Api(#[from] io::Error),
    /// The caller cancelled the drain.
    #[error("the drain was cancelled")]
    Cancelled,
}

/// The parameters of one drain.
pub struct Drain<'a> {
    /// A `kubectl` with the rights of the cluster administrator.
    pub kubectl: &'a Kubectl,
    /// The name of the Node.
    pub node: &'a str,
    /// Whether the node comes back, as after a reboot. Pods that can run nowhere else then stay.
    pub node_returns: bool,
    /// Whether a pod whose budget refuses is left on the node instead of blocking the drain.
    pub ignores_budgets: bool,
    /// The time after which a blocked drain fails.
    pub timeout: Duration,
    /// A check that is made before each pass. The drain is cancelled when it returns `false`.
    pub is_wanted: &'a dyn Fn() -> bool,
}

/// What a drain remembers from one pass to the next.
#[derive(Default)]
struct EarlierPasses {
    uids: Option<Vec<String>>,
    has_evicted: bool,
}

impl Drain<'_> {
    /// Runs the drain. Calls `progress` whenever the reason for waiting changes.
    pub fn run(&self, clock: &dyn Clock, progress: &mut dyn FnMut(&str)) -> Result<(), DrainError> {
        let deadline = clock.now() + self.timeout;
        let mut reported = String::new();
        let mut passes = EarlierPasses::default();

        while (self.is_wanted)() {
            let is_late = deadline <= clock.now();
            let reason = match self.pass(&mut passes) {
                Ok(None) => return Ok(()),
                // All pods are evicted. One that is still terminating stops with its node.
                Ok(Some(_)) if is_late => return Ok(()),
                Err(error) if is_late => return Err(error),
                Ok(Some(pod)) => format!("waiting for the pod {pod} to terminate"),
                Err(error) => error.to_string(),
            };
            if reason != reported {
                progress(&reason);
                reported = reason;
            }
            std::thread::sleep(Timings::of_process().pause(POLL_INTERVAL));
        }
        Err(DrainError::Cancelled)
    }

    /// Evicts the pods that may go now, and returns one that is still terminating.
    ///
    /// Only the pods of the first pass count, whose `uids` are recorded here: the replacement of a
    /// pod that tolerates the cordon may be scheduled to the same node.
    fn pass(&self, earlier: &mut EarlierPasses) -> Result<Option<String>, DrainError> {
        let mut pods = drain_plan::plan(self.node, &self.cluster_state()?);
        let uids =
            earlier.uids.get_or_insert_with(|| pods.iter().map(|pod| pod.uid.clone()).collect());
        pods.retain(|pod| uids.contains(&pod.uid));
        let mut api = self.kubectl;
        let pass = drain_plan::evict_allowed(&pods, self.ignores_budgets, &mut api);
        // A pass that has failed may have evicted pods before its error.
        earlier.has_evicted |= !pass.as_ref().is_ok_and(|pass| pass.evicted.is_none());

        let pass = pass?;
        if let Some(pod) = pass.blocked {
            let budget = pod.budget.as_ref().map(|budget| budget.name.clone()).unwrap_or_default();
            return Err(DrainError::Budget {
                pod: pod.path(),
                budget,
                has_evicted: earlier.has_evicted,
            });
        }
        if let Some(pod) = pass.evicted {
            return Ok(Some(pod.path()));
        }

        let terminating = pods.iter().find(|pod| pod.is_terminating && !pod.stays);
        // Pods never finish terminating while their kubelet is down.
        if terminating.is_some() && matches!(self.kubectl.is_ready(self.node), Ok(false)) {
            return Ok(None);
        }
        Ok(terminating.map(PlannedPod::path))
    }

    fn cluster_state(&self) -> io::Result<DrainInputs> {
        let list = |what: &[&str]| -> io::Result<Json> {
            let arguments = [&["get"], what, &["-A", "-o=json", TIMEOUT]].concat();
            Ok(serde_json::from_str(&self.kubectl.run(&arguments)?)?)
        };
        let pods = list(&["pods", &format!("--field-selector=spec.nodeName={}", self.node)])?;
        let mut state = DrainInputs { pods, ..DrainInputs::default() };
        if state.pods["items"][0].is_object() {
            state.budgets = list(&["poddisruptionbudgets"])?;
            if self.node_returns {
                (state.nodes, state.volumes) = (list(&["nodes"])?, list(&["persistentvolumes"])?);
            }
        }
        Ok(state)
    }
}

impl Evictor for &Kubectl {
    type Error = io::Error;

    fn evict(&mut self, pod: &PlannedPod, is_dry_run: bool) -> io::Result<bool> {
        let PlannedPod { namespace, name, .. } = pod;
        let query = if is_dry_run { "?dryRun=All" } else { "" };
        let path = format!("--raw=/api/v1/namespaces/{namespace}/pods/{name}/eviction{query}");
        let eviction =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        let Err(error) = self.run_with(&["create", &path, "-f=-", TIMEOUT], &eviction.to_string())
        else {
            return Ok(true);
        };
        // The API server writes "disruption budget", or "PodDisruptionBudget" if several apply.
        let message = error.to_string().to_lowercase().replace(' ', "");
        match message.contains("disruptionbudget") {
            true => Ok(false),
            false if message.contains("(notfound)") => Ok(true),
            false => Err(error),
        }
    }
}
