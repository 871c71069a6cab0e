//! Finds out, as root, whether this board's Node, a new pod and K3s' add-ons work.
//!
//! A server sees the add-ons of the whole cluster. A worker may list only the pods of its own Node.

use std::collections::BTreeMap;
use std::time::Duration;

use super::step_check::{self, AddOns, Answer, Observation};
use crate::rollout::record::check::{Baseline, Before, ChangeKind, CheckResult};
use crate::rollout::record::timeouts::Timeouts;
use k3s_server_base::env::Env;
use k3s_server_base::timings::Timings;
use k3s_server_host::systemctl::UnitState;
use k3s_server_k3s::objects::app::{ADD_ON_NAMESPACE, PodTrouble};
use k3s_server_k3s::objects::json;
use k3s_server_k3s::service::effective::EffectiveConfig;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::test_pod::{self, OnRefusal};
use k3s_server_k3s::{BoardRole, K3sPaths};
use k3s_server_settings::config::Config;

const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// The least number of attempts, because one query may take longer than the time for all.
const ATTEMPTS_MIN: u32 = 3;

/// The times that the parts of one observation get.
struct Limits {
    node: Duration,
    pod: Duration,
    add_ons: Duration,
}

impl Limits {
    /// Returns the limits of an observation that fails no job: one, two and one minutes.
    fn short() -> Self {
        let step = Timeouts::of_process().step;
        Self { node: step / 10, pod: step / 5, add_ons: step / 10 }
    }

    /// Returns the limits after a change. A new K3s may first have to pull its images.
    fn after_change(before: &Baseline) -> Self {
        let step = Timeouts::of_process().step;
        Self {
            // The rollout stops before the unready Node becomes a warning of its own.
            node: if before.node == Before::Worked { step * 4 / 5 } else { step / 5 },
            pod: if before.pod.may_have_worked() { step / 2 } else { step / 10 },
            add_ons: step / 2,
        }
    }
}

/// The queries and tests on this board.
pub(super) struct Observer<'a> {
    pub(super) config: &'a Config,
    pub(super) env: &'a Env,
    /// A callback that shows the current activity in `rollout status`.
    pub(super) progress: &'a dyn Fn(&str),
}

impl Observer<'_> {
    /// Observes the board without an expectation, as before a change.
    pub(super) fn present_state(&self) -> Observation {
        if self.config.boolean("disable-agent") || Kubectl::of_kubelet(self.config).is_none() {
            return Observation::untestable("it has no kubelet");
        }

        (self.progress)("is checking what works before the change");
        let limits = Limits::short();
        let is_answered = |answer: &Answer| !matches!(answer, Answer::Unknown(_));
        match self.poll(limits.node, || self.node(), is_answered) {
            Answer::Works => Observation {
                node: Answer::Works,
                pod: self.test_pod(limits.pod, None),
                add_ons: self.poll(
                    limits.add_ons,
                    || self.add_ons(ChangeKind::Other),
                    Result::is_ok,
                ),
            },
            Answer::Unknown(_) if self.is_k3s_down() => {
                without_node(Answer::Fails("K3s is not running".to_owned()))
            }
            node @ (Answer::Fails(_) | Answer::Untestable(_) | Answer::Unknown(_)) => {
                without_node(node)
            }
        }
    }

    /// Observes the board after a change, and waits for what worked before it.
    pub(super) fn after_change(&self, before: &Baseline) -> Observation {
        self.expecting(before, &Limits::after_change(before))
    }

    /// Observes the board some time after an upgrade.
    pub(super) fn again(&self, before: &Baseline) -> Observation {
        self.expecting(before, &Limits::short())
    }

    fn expecting(&self, before: &Baseline, limits: &Limits) -> Observation {
        if self.config.boolean("disable-agent") || !before.node.may_have_worked() {
            return Observation::untestable("it had no ready Node before");
        }

        let node = self.wait_for_node(limits.node);
        if node != Answer::Works {
            return without_node(node);
        }

        (self.progress)("is checking that a new pod starts");
        let pod = self.test_pod(limits.pod, Some(before));
        if before.pod == Before::Worked && matches!(pod, Answer::Fails(_)) {
            // The result is certain, and further waiting would only delay a rollback.
            return Observation { node, pod, add_ons: self.add_ons(before.change) };
        }

        (self.progress)("is checking K3s' add-ons");
        let have_returned =
            |now: &AddOns| step_check::compare_add_ons(before, now) == CheckResult::Passed;
        let add_ons = self.poll(limits.add_ons, || self.add_ons(before.change), have_returned);
        Observation { node, pod, add_ons }
    }

    /// Waits until the Node is ready. K3s keeps running even if an update has broken the container
    /// runtime or the pod network.
    pub(super) fn wait_for_node(&self, limit: Duration) -> Answer {
        (self.progress)("is checking that its Node is ready");
        self.poll(limit, || self.node(), |answer| *answer == Answer::Works)
    }

    fn node_name(&self) -> String {
        program::own_node(self.config, &EffectiveConfig::of(self.config, &K3sPaths::default()))
    }

    fn kubelet(&self) -> Result<Kubectl, String> {
        Kubectl::of_kubelet(self.config).ok_or_else(|| "its kubelet has no kubeconfig".to_owned())
    }

    fn node(&self) -> Answer {
        let name = self.node_name();
        let is_ready = |kubectl: Kubectl| kubectl.is_ready(&name).map_err(|it| it.to_string());
        match self.kubelet().and_then(is_ready) {
            Ok(true) => Answer::Works,
            Ok(false) => Answer::Fails(format!("`kubectl describe node {name}` shows why")),
            Err(why) => Answer::Unknown(why),
        }
    }

    fn is_k3s_down(&self) -> bool {
        let state = UnitState::of(units::of_k3s(BoardRole::of(self.config)));
        state.is_some_and(|state| state.active != "active")
    }

    fn test_pod(&self, limit: Duration, before: Option<&Baseline>) -> Answer {
        let has_worked = before.is_some_and(|it| it.pod == Before::Worked);
        let on_refusal = if has_worked { OnRefusal::Wait } else { OnRefusal::End };
        Answer::of_test_pod(test_pod::start(self.config, self.env, limit, on_refusal), before)
    }

    /// Lists the add-ons twice, because a pod in a crash loop may be ready for a moment.
    fn add_ons(&self, change: ChangeKind) -> AddOns {
        let mut add_ons = BTreeMap::new();
        self.list_add_ons(change, &mut add_ons)?;

        if !add_ons.is_empty() {
            std::thread::sleep(Timings::of_process().pause(QUERY_INTERVAL));
            self.list_add_ons(change, &mut add_ons)?;
        }
        Ok(add_ons)
    }

    fn list_add_ons(
        &self,
        change: ChangeKind,
        found: &mut BTreeMap<String, Option<PodTrouble>>,
    ) -> Result<(), String> {
        let own_node = self.node_name();
        let namespace = format!("--namespace={ADD_ON_NAMESPACE}");
        let list = if BoardRole::of(self.config).is_worker() {
            let on_node = format!("--field-selector=spec.nodeName={own_node}");
            self.kubelet()?.get(&["pods", &namespace, &on_node])
        } else {
            Kubectl::of(self.config).get(&["pods", &namespace])
        };
        let list = list.map_err(|error| error.to_string())?;

        for pod in json::items(&list["items"]).iter().filter_map(json::app_pod) {
            if pod.is_add_on {
                let worst = found.entry(pod.app.to_string()).or_default();
                *worst = step_check::trouble_after(change, &pod, &own_node).max(*worst);
            }
        }
        Ok(())
    }

    /// Repeats a query until its result is final or the time is up, and returns the last result.
    fn poll<T>(&self, limit: Duration, query: impl Fn() -> T, is_final: impl Fn(&T) -> bool) -> T {
        let deadline = self.env.clock.now() + limit;
        let mut attempts = 0;
        loop {
            let result = query();
            attempts += 1;
            if is_final(&result) || (attempts >= ATTEMPTS_MIN && self.env.clock.now() >= deadline) {
                return result;
            }
            std::thread::sleep(Timings::of_process().pause(QUERY_INTERVAL));
        }
    }
}

fn without_node(node: Answer) -> Observation {
    let why = "its Node was not seen ready";
    Observation { node, pod: Answer::Unknown(why.to_owned()), add_ons: Err(why.to_owned()) }
}
