//! Decides whether a step has harmed its board: what worked before must work afterwards. That means
//! the Node, a new pod, the add-ons, and the pod network. Performs no I/O.
//!
//! | before | works afterwards | fails afterwards | unknown afterwards |
//! |---|---|---|---|
//! | worked | passed | harmed | unanswered |
//! | unknown | passed | harmed | passed |
//! | failed, or untestable | passed | passed | passed |
//!
//! # Invariants
//!
//! - The damage of an upgrade never counts as the board's previous state: its reboot and its retry
//!   are compared with the state before its first attempt.
//! - A later upgrade takes the add-ons as they are, because they may fail for reasons that no
//!   upgrade can repair. For the same reason, the pod network counts only until a step has passed.
//! - An add-on that works on a board counts there, even if it fails on other boards.
//! - Any other job is compared with the state just before it, so a broken board can be repaired.

use std::collections::BTreeSet;

use super::network_check::{self, Network};
use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::check::{AddOnOnNode, NetworkBaseline, PodCheckState, UpgradeCheck};
pub use crate::rollout::record::check::{Baseline, Before, ChangeKind, CheckResult};
use crate::rollout::record::job::JobTask;
use k3s_server_k3s::objects::app::AppPod;
pub use k3s_server_k3s::objects::app::PodTrouble;
use k3s_server_k3s::test_pod::PodStartError;

/// The number of observations after an upgrade has passed. They outlast the leader's watch.
const REPEATS: u32 = 8;

/// The greatest distance between the job ids of an update and of its reboot or its retry. Each
/// rollout counts up from a random id, and only drains and uncordons lie between the two.
const JOBS_IN_STEP_MAX: u64 = 16;

/// The result of testing the Node or a new pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Works,
    Fails(String),
    /// The test does not apply to this board.
    Untestable(String),
    /// The query has failed, although it was repeated.
    Unknown(String),
}

impl Answer {
    /// Interprets a test pod. `before` is `None` for the test before a change.
    pub fn of_test_pod(result: Result<(), PodStartError>, before: Option<&Baseline>) -> Self {
        let Err(error) = result else { return Self::Works };
        let has_worked = before.is_some_and(|it| it.pod == Before::Worked);
        let is_upgrade = before.is_some_and(|it| it.change.is_upgrade());

        match error {
            PodStartError::Failed(why) | PodStartError::NotAccepted(why) => Self::Fails(why),
            PodStartError::Unanswered(why) => Self::Unknown(why),
            // Only a setting moves the directory of static pods, or lowers the limit of pods.
            PodStartError::Unreported(why) if has_worked && is_upgrade => Self::Unknown(why),
            PodStartError::Full(why) if has_worked && !is_upgrade => Self::Fails(why),
            PodStartError::Unreported(why)
            | PodStartError::Full(why)
            | PodStartError::Untestable(why) => Self::Untestable(why),
        }
    }

    const fn as_before(&self) -> Before {
        match self {
            Self::Works => Before::Worked,
            Self::Fails(_) => Before::Failed,
            Self::Untestable(_) => Before::Untestable,
            Self::Unknown(_) => Before::Unknown,
        }
    }
}

/// One pod of an add-on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddOnPod {
    /// The add-on, as `NAMESPACE/NAME`.
    pub app: String,
    pub node: String,
    /// Whether the pod runs on the observing board.
    pub is_local: bool,
    pub trouble: Option<PodTrouble>,
}

impl AddOnPod {
    fn on_its_node(&self) -> AddOnOnNode {
        AddOnOnNode { app: self.app.clone(), node: self.node.clone() }
    }
}

/// The pods of the add-ons, or the error of the query.
pub type AddOns = Result<Vec<AddOnPod>, String>;

/// The state of a board at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    pub node: Answer,
    pub pod: Answer,
    pub add_ons: AddOns,
    /// The results of the pod network's tests, or the reason why they could not run.
    pub network: Result<Network, String>,
}

impl Observation {
    /// Returns the observation of a board on which nothing can be tested.
    pub fn untestable(why: &str) -> Self {
        let answer = Answer::Untestable(why.to_owned());
        let network = Ok(Network::default());
        Self { node: answer.clone(), pod: answer, add_ons: Ok(Vec::new()), network }
    }

    fn failed_query(&self) -> Option<&str> {
        match (&self.node, &self.pod) {
            (Answer::Unknown(why), _) | (Answer::Works, Answer::Unknown(why)) => Some(why),
            _ => self.network.as_ref().err().map(String::as_str),
        }
    }

    fn as_baseline(&self, change: ChangeKind, nodes: Option<BTreeSet<String>>) -> Baseline {
        let node = self.node.as_before();
        let mut baseline = Baseline {
            change,
            node,
            pod: node,
            add_ons: Some([].into()),
            nodes,
            failing_add_ons: [].into(),
            network: NetworkBaseline::default(),
        };
        if !node.may_have_worked() {
            return baseline;
        }

        baseline.pod = self.pod.as_before();
        baseline.network =
            self.network.as_ref().map_or_else(|_| NetworkBaseline::unknown(), Network::as_baseline);
        baseline.add_ons = self.add_ons.as_ref().ok().map(|it| working_add_ons(it, &baseline));
        baseline.failing_add_ons = failing_add_ons(self.add_ons.iter().flatten(), &baseline);
        baseline
    }
}

/// Returns the add-ons whose nearest pods all work: those on this board, or else those on the Nodes
/// that count, or else all, because a drain may move one of them.
fn working_add_ons(pods: &[AddOnPod], baseline: &Baseline) -> BTreeSet<String> {
    let nearness = |pod: &AddOnPod| (pod.is_local, baseline.covers(&pod.node));

    let mut working: BTreeSet<_> = pods.iter().map(|pod| pod.app.clone()).collect();
    for failing in pods.iter().filter(|pod| pod.trouble.is_some()) {
        let mut of_same_app = pods.iter().filter(|pod| pod.app == failing.app);
        if !of_same_app.any(|pod| nearness(pod) > nearness(failing)) {
            working.remove(&failing.app);
        }
    }
    working
}

/// Returns the failures that keep an add-on from being checked, entirely or on one Node.
fn failing_add_ons<'p>(
    pods: impl Iterator<Item = &'p AddOnPod>,
    baseline: &Baseline,
) -> BTreeSet<AddOnOnNode> {
    let mut failing = BTreeSet::new();
    for pod in pods.filter(|pod| pod.trouble.is_some()) {
        let is_checked = baseline.add_ons.as_ref().is_some_and(|it| it.contains(&pod.app));
        if baseline.covers(&pod.node) || !is_checked {
            failing.insert(pod.on_its_node());
        }
    }
    failing
}

/// Returns whether the check surrounds a job, as it does all that change or reboot their board.
pub const fn is_checked(task: &JobTask) -> bool {
    !task.runs_on_any_server()
}

/// Returns the kind of change that a job makes by itself.
pub fn change_of(task: &JobTask) -> ChangeKind {
    let JobTask::Act(RolloutAction::Upgrade(upgrade)) = task else { return ChangeKind::Other };
    if upgrade.uses_apt() { ChangeKind::Apt } else { ChangeKind::K3s }
}

/// Returns the Nodes whose add-ons a job can break, or `None` for all. A server's release of K3s
/// and its settings also change the add-ons' manifests, and the API that they use.
fn affected_nodes(task: &JobTask, changed_nodes: BTreeSet<String>) -> Option<BTreeSet<String>> {
    if *task == JobTask::Reboot || change_of(task) == ChangeKind::Apt {
        Some(changed_nodes)
    } else {
        None
    }
}

/// Returns what must work after a job, or the reason why the job should be tried again later.
/// `changed_nodes` are the board's own Node, and those that have the job's change already.
pub fn begin(
    state: &mut PodCheckState,
    job: u64,
    task: &JobTask,
    changed_nodes: BTreeSet<String>,
    observe: impl FnOnce() -> Observation,
) -> Result<Baseline, String> {
    if state.job == job
        && let Some(before) = &state.before
    {
        return Ok(before.clone());
    }

    let before = match &state.upgrade {
        Some(upgrade) if *task == JobTask::Reboot && is_same_step(upgrade, job) => {
            let network = state.before.as_ref().map(|it| it.network.clone()).unwrap_or_default();
            Baseline { network, ..upgrade.before.clone() }
        }
        _ => {
            let now = observe();
            let present = now.as_baseline(change_of(task), affected_nodes(task, changed_nodes));
            new_baseline(state, job, present, &now)?
        }
    };
    adopt(state, job, &before);
    Ok(before)
}

/// Makes `job` the one that is being checked.
pub(super) fn adopt(state: &mut PodCheckState, job: u64, before: &Baseline) {
    // An upgrade of another kind must not make the board forget the harm of an earlier one.
    let earlier = state.upgrade.as_ref();
    let may_replace = earlier.is_none_or(|it| it.has_passed() || it.before.change == before.change);
    if before.change.is_upgrade() && may_replace {
        let result = CheckResult::Unanswered("its upgrade has not been checked yet".to_owned());
        let repeats_left = if before.node.may_have_worked() { REPEATS } else { 0 };
        state.upgrade = Some(UpgradeCheck { job, before: before.clone(), result, repeats_left });
    }

    state.job = job;
    state.before = Some(before.clone());
    state.unchecked = None;
    state.omitted.clear();
    state.is_unanswered = false;
}

const fn is_same_step(upgrade: &UpgradeCheck, job: u64) -> bool {
    job.wrapping_sub(upgrade.job) <= JOBS_IN_STEP_MAX
}

fn new_baseline(
    state: &mut PodCheckState,
    job: u64,
    present: Baseline,
    now: &Observation,
) -> Result<Baseline, String> {
    note_test_pod(state, &now.pod);
    if !present.change.is_upgrade() {
        return Ok(present);
    }

    // The earlier check is up to five minutes old. It gives way after a recovery, and late harm
    // must not count as the state before this upgrade.
    if let Some(earlier) = &mut state.upgrade
        && earlier.is_open()
        && now.node == Answer::Works
    {
        let result = compare(&earlier.before, now);
        record(earlier, result, now);
    }

    // If the earlier state is unknown, a retry is the operator's only way to go on.
    if let Some(earlier) = &state.upgrade
        && !earlier.has_passed()
        && earlier.before.change == present.change
        && earlier.before.node == Before::Worked
    {
        return Ok(inherited(earlier, job, present));
    }

    // The second attempt goes ahead, because the upgrade may be what repairs the board.
    let was_postponed = std::mem::take(&mut state.is_postponed);
    if !was_postponed && let Some(why) = now.failed_query() {
        state.is_postponed = true;
        return Err(format!("cannot find out what works before the upgrade: {why}"));
    }
    Ok(present)
}

/// Returns the baseline of a job that follows an upgrade which has not passed.
fn inherited(earlier: &UpgradeCheck, job: u64, mut present: Baseline) -> Baseline {
    let before = &earlier.before;
    present.node = before.node;
    if before.pod == Before::Worked {
        present.pod = before.pod;
    }

    if is_same_step(earlier, job) && before.add_ons.is_some() {
        present.add_ons.clone_from(&before.add_ons);
        present.failing_add_ons.clone_from(&before.failing_add_ons);
    }
    network_check::inherit(&mut present.network, &before.network);
    present
}

/// Stores the result of an upgrade's latest observation.
fn record(upgrade: &mut UpgradeCheck, result: CheckResult, now: &Observation) {
    upgrade.result = result;
    if upgrade.has_passed()
        && let Ok(network) = &now.network
    {
        network_check::end_tests(&mut upgrade.before.network, network);
    }
}

/// Decides on the job that [`begin`] was last called for.
pub fn conclude(state: &mut PodCheckState, before: &Baseline, after: &Observation) -> CheckResult {
    let result = compare(before, after);
    note_test_pod(state, &after.pod);

    state.unchecked = match result {
        CheckResult::Passed => unchecked_reason(before, &after.pod),
        CheckResult::Harmed(_) | CheckResult::Unanswered(_) => None,
    };
    if let Some(upgrade) = &mut state.upgrade
        && upgrade.job == state.job
    {
        record(upgrade, result.clone(), after);
        state.is_unanswered = matches!(result, CheckResult::Unanswered(_));
    }
    result
}

/// Records an observation outside a job, which may show late harm or a recovery.
pub fn repeat(state: &mut PodCheckState, now: &Observation) {
    note_test_pod(state, &now.pod);

    if let Some(upgrade) = &mut state.upgrade
        && upgrade.is_open()
    {
        let result = compare(&upgrade.before, now);
        record(upgrade, result, now);
        if upgrade.has_passed() {
            upgrade.repeats_left = upgrade.repeats_left.saturating_sub(1);
        }
    }
}

fn note_test_pod(state: &mut PodCheckState, pod: &Answer) {
    match pod {
        Answer::Works | Answer::Untestable(_) => state.failure = None,
        Answer::Fails(why) => state.failure = Some(why.clone()),
        Answer::Unknown(_) => {}
    }
}

fn unchecked_reason(before: &Baseline, pod: &Answer) -> Option<String> {
    // A board without a kubelet is not expected to run pods.
    if before.node == Before::Untestable {
        return None;
    }

    match pod {
        Answer::Works => None,
        Answer::Fails(_) => Some("none could start there before the change either".to_owned()),
        Answer::Untestable(why) | Answer::Unknown(why) => Some(why.clone()),
    }
}

fn compare(before: &Baseline, after: &Observation) -> CheckResult {
    worst([
        compare_part(before.node, &after.node, "its Node is not ready", "its Node is ready"),
        compare_part(before.pod, &after.pod, "no new pod starts", "a new pod starts"),
        network_check::compare(before, &after.network),
        compare_add_ons(before, &after.add_ons),
    ])
}

fn compare_part(before: Before, after: &Answer, failure: &str, question: &str) -> CheckResult {
    match (before, after) {
        (Before::Worked | Before::Unknown, Answer::Fails(why)) => {
            CheckResult::Harmed(format!("{failure}: {why}"))
        }
        (Before::Worked, Answer::Unknown(why)) => {
            CheckResult::Unanswered(format!("cannot find out whether {question}: {why}"))
        }
        _ => CheckResult::Passed,
    }
}

/// Returns the problem of an add-on's pod after a change on `own_node`. apt changes no image, and
/// no drain moves a DaemonSet's pod, so nothing but the board can keep that pod from starting.
pub(super) fn trouble_after(
    change: ChangeKind,
    pod: &AppPod,
    own_node: &str,
) -> Option<PodTrouble> {
    let has_stayed = pod.app.kind == "DaemonSet" && pod.node == own_node;
    if change == ChangeKind::Apt && has_stayed && pod.trouble == Some(PodTrouble::Starting) {
        return Some(PodTrouble::NotRestarted);
    }
    pod.trouble
}

/// Compares the add-ons. One that has no pod any more was disabled, or has left a worker.
pub fn compare_add_ons(before: &Baseline, after: &AddOns) -> CheckResult {
    match after {
        Ok(pods) => worst(pods.iter().map(|pod| compare_add_on(before, pod))),
        Err(why) if before.add_ons.as_ref().is_some_and(|worked| !worked.is_empty()) => {
            CheckResult::Unanswered(format!("cannot find out whether the add-ons work: {why}"))
        }
        Err(_) => CheckResult::Passed,
    }
}

fn compare_add_on(before: &Baseline, pod: &AddOnPod) -> CheckResult {
    let AddOnPod { app, node, trouble: Some(trouble), .. } = pod else {
        return CheckResult::Passed;
    };
    let was_broken = before.add_ons.as_ref().is_some_and(|worked| !worked.contains(app))
        || before.failing_add_ons.contains(&pod.on_its_node());
    if was_broken || !before.covers(node) {
        return CheckResult::Passed;
    }

    let why = format!("the add-on {app} {trouble} on {node}");
    match trouble {
        PodTrouble::Crashing | PodTrouble::Unready | PodTrouble::NotRestarted => {
            CheckResult::Harmed(why)
        }
        // It is unknown whether the new image works, but the internet is no fault of the release.
        PodTrouble::Starting | PodTrouble::NoImage if before.change == ChangeKind::K3s => {
            CheckResult::Unanswered(why)
        }
        // A drain has moved the pod, and the servers report it if it does not return.
        PodTrouble::Starting | PodTrouble::NoImage | PodTrouble::Unscheduled => CheckResult::Passed,
    }
}

/// Returns the first harm, or else the first missing answer.
fn worst(results: impl IntoIterator<Item = CheckResult>) -> CheckResult {
    let mut worst = CheckResult::Passed;
    for result in results {
        if matches!(result, CheckResult::Harmed(_)) {
            return result;
        }
        if worst == CheckResult::Passed {
            worst = result;
        }
    }
    worst
}

#[cfg(test)]
#[path = "step_check_tests.rs"]
mod tests;
