//! Finds out, as root, whether this board's Node, a new pod, the pod network and the add-ons work.
//!
//! A server sees the add-ons of the whole cluster. A worker may list only the pods of its own Node.

use std::io;
use std::time::Duration;

use super::leftovers;
use super::network_check::{self, Network, NetworkTests};
use super::pod_network::{self, PodNamespace, Targets};
use super::step_check::{self, AddOnPod, AddOns, Answer, Observation};
use crate::rollout::record::check::{Baseline, Before, ChangeKind, CheckResult, PodObstacle};
use crate::rollout::record::timeouts::Timeouts;
use k3s_server_base::env::Env;
use k3s_server_base::timings::Timings;
use k3s_server_host::systemctl::UnitState;
use k3s_server_k3s::objects::json;
use k3s_server_k3s::repair::flannel_subnet::has_run_flannel;
use k3s_server_k3s::service::effective::EffectiveConfig;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::test_pod::{self, OnRefusal, StartedPod};
use k3s_server_k3s::{BoardRole, K3sPaths};
use k3s_server_settings::config::Config;

const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// The least number of attempts, because one query may take longer than the time for all.
const ATTEMPTS_MIN: u32 = 3;

/// The times that the parts of one observation get.
struct Limits {
    node: Duration,
    pod: Duration,
    pod_network: Duration,
    add_ons: Duration,
}

impl Limits {
    /// Returns the limits of an observation that fails no job, which are one or two minutes.
    fn short() -> Self {
        let step = Timeouts::of_process().step;
        Self { node: step / 10, pod: step / 5, pod_network: step / 10, add_ons: step / 10 }
    }

    /// Returns the limits after a change. A new K3s may first have to pull its images.
    fn after_change(before: &Baseline) -> Self {
        let step = Timeouts::of_process().step;
        Self {
            // The rollout stops before the unready Node becomes a warning of its own.
            node: if before.node == Before::Worked { step * 4 / 5 } else { step / 5 },
            pod: if before.pod.may_have_worked() { step / 2 } else { step / 10 },
            pod_network: step / 5,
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
    pub(super) fn present_state(&self, tests: NetworkTests) -> Observation {
        if self.config.boolean("disable-agent") || Kubectl::of_kubelet(self.config).is_none() {
            return Observation::untestable("it has no kubelet");
        }

        (self.progress)("is checking what works before the change");
        let limits = Limits::short();
        let is_answered = |answer: &Answer| !matches!(answer, Answer::Unknown(_));
        match self.poll(limits.node, || self.node(), is_answered) {
            Answer::Works => {
                let (pod, started) = self.start_test_pod(limits.pod, None);
                let network = self.network(started, tests, limits.pod_network, Result::is_ok);
                let list = || self.add_ons(ChangeKind::Other);
                let add_ons = self.poll(limits.add_ons, list, Result::is_ok);
                Observation { node: Answer::Works, pod, add_ons, network }
            }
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
        let (pod, started) = self.start_test_pod(limits.pod, Some(before));
        if before.pod == Before::Worked && matches!(pod, Answer::Fails(_)) {
            // The result is certain, and further waiting would only delay a rollback.
            let network = Ok(Network::default());
            return Observation { node, pod, add_ons: self.add_ons(before.change), network };
        }

        (self.progress)("is checking the pod network");
        let tests = NetworkTests::after(&before.network);
        let has_passed = |now: &Result<Network, String>| {
            network_check::compare(before, now) == CheckResult::Passed
        };
        let network = self.network(started, tests, limits.pod_network, has_passed);
        if !has_passed(&network) {
            return Observation { node, pod, add_ons: self.add_ons(before.change), network };
        }

        (self.progress)("is checking the add-ons");
        let have_returned =
            |now: &AddOns| step_check::compare_add_ons(before, now) == CheckResult::Passed;
        let add_ons = self.poll(limits.add_ons, || self.add_ons(before.change), have_returned);
        Observation { node, pod, add_ons, network }
    }

    /// Tests the pod network until the result is final or the time is up, and deletes the pod.
    fn network(
        &self,
        pod: Option<StartedPod<'_>>,
        tests: NetworkTests,
        limit: Duration,
        is_final: impl Fn(&Result<Network, String>) -> bool,
    ) -> Result<Network, String> {
        let kubectl = match Kubectl::of_network_controllers(self.config) {
            None => {
                let obstacle = Some(PodObstacle::NoCredentials);
                return Ok(Network { obstacle, ..Network::default() });
            }
            Some(_) if tests == NetworkTests::NONE => return Ok(Network::default()),
            Some(kubectl) if BoardRole::of(self.config).is_worker() => kubectl,
            // Before K3s 1.32, the network controllers may not list Nodes.
            Some(_) => Kubectl::of(self.config),
        };
        let own_node = self.node_name();
        let has_flannel = has_run_flannel(&self.config.data_dir);

        let probe = || {
            let namespace = namespace_of(pod.as_ref(), tests)?;
            let targets = Targets::fetch(&kubectl, &own_node, has_flannel)?;
            pod_network::probe(namespace.as_ref().map_err(|it| *it), &targets, tests)
        };
        self.poll(limit, || probe().map_err(|error| error.to_string()), is_final)
    }

    /// Waits until the Node is ready. K3s keeps running even if an update has broken the container
    /// runtime or the pod network.
    pub(super) fn wait_for_node(&self, limit: Duration) -> Answer {
        (self.progress)("is checking that its Node is ready");
        self.poll(limit, || self.node(), |answer| *answer == Answer::Works)
    }

    pub(super) fn node_name(&self) -> String {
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

    /// Returns whether a new pod starts, and that pod if it runs.
    fn start_test_pod(
        &self,
        limit: Duration,
        before: Option<&Baseline>,
    ) -> (Answer, Option<StartedPod<'_>>) {
        let has_worked = before.is_some_and(|it| it.pod == Before::Worked);
        let on_refusal = if has_worked { OnRefusal::Wait } else { OnRefusal::End };
        match test_pod::start(self.config, self.env, limit, on_refusal) {
            Ok(pod) => (Answer::Works, Some(pod)),
            Err(error) => (Answer::of_test_pod(Err(error), before), None),
        }
    }

    /// Lists the add-ons twice, because a pod in a crash loop may be ready for a moment.
    fn add_ons(&self, change: ChangeKind) -> AddOns {
        let mut pods = self.list_add_ons(change)?;
        if !pods.is_empty() {
            std::thread::sleep(Timings::of_process().pause(QUERY_INTERVAL));
            pods.extend(self.list_add_ons(change)?);
        }
        Ok(pods)
    }

    fn list_add_ons(&self, change: ChangeKind) -> AddOns {
        let own_node = self.node_name();
        let list = if BoardRole::of(self.config).is_worker() {
            let on_node = format!("--field-selector=spec.nodeName={own_node}");
            self.kubelet()?.get(&["pods", "--all-namespaces", &on_node])
        } else {
            Kubectl::of(self.config).get(&["pods", "--all-namespaces"])
        };
        let list = list.map_err(|error| error.to_string())?;

        let mut add_ons = Vec::new();
        for pod in json::items(&list["items"]).iter().filter_map(json::app_pod) {
            if pod.is_add_on {
                let trouble = step_check::trouble_after(change, &pod, &own_node);
                let is_local = pod.node == own_node;
                add_ons.push(AddOnPod {
                    app: pod.app.to_string(),
                    node: pod.node,
                    is_local,
                    trouble,
                });
            }
        }
        Ok(add_ons)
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
    let pod = Answer::Unknown(why.to_owned());
    Observation { node, pod, add_ons: Err(why.to_owned()), network: Ok(Network::default()) }
}

/// Returns the network of the test pod, or the reason why it is not tested.
fn namespace_of(
    pod: Option<&StartedPod<'_>>,
    tests: NetworkTests,
) -> io::Result<Result<PodNamespace, PodObstacle>> {
    let Some(pod) = pod else { return Ok(Err(PodObstacle::NoPod)) };

    // After a change such as of flannel's backend, pods may be cut off until every board has
    // rebooted.
    if leftovers::is_reboot_needed() {
        return Ok(Err(PodObstacle::RebootNeeded));
    }

    let process = pod.process().ok_or_else(|| io::Error::other("its process was not found"));
    match process.and_then(|process| PodNamespace::of_process(&process)) {
        Ok(namespace) => Ok(Ok(namespace)),
        Err(error) if tests.needs_pod => {
            Err(io::Error::other(format!("cannot open the test pod's network: {error}")))
        }
        Err(error) => {
            tracing::warn!("cannot test the test pod's network: {error}");
            Ok(Err(PodObstacle::NoNamespace))
        }
    }
}
