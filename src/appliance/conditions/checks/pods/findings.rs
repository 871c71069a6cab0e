//! Describes the waiting pods of each Node, with the fix for their cause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::cause::{NodeProblem, OUT_OF_SERVICE, WaitCause};
use super::list::PodList;
use super::watch::{PodFacts, WaitingPod};
use crate::conditions::checks::kubernetes::board_of;
use crate::conditions::condition::Kind;
use crate::conditions::tracker::Finding;
use crate::conditions::volumes::VolumeReport;
use crate::rollout::RolloutView;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{one_line, shell_word};
use k3s_server_base::timings::Timings;

/// The time that a pod gets to start, apart from pulling its images, before it is mentioned.
const START_TIME: Duration = Duration::from_mins(2);

/// The time for which a problem that may end by itself is only a notice. It is longer than a
/// reboot.
const WARNING_AFTER: Duration = Duration::from_mins(3);

const NAMES_MAX: usize = 8;

/// A board whose cable is out looks like one that is off, and its apps would run twice.
const POWERED_OFF: &str = "make sure that it is powered off";

fn list(pods: &[&WaitingPod], names_max: usize) -> PodList {
    let name = |pod: &&WaitingPod| one_line(&format!("{}/{}", pod.namespace, pod.name));
    PodList { count: pods.len(), names: pods.iter().take(names_max).map(name).collect() }
}

fn is_late(pod: &WaitingPod, now: Instant) -> bool {
    pod.since + Timings::of_process().pause(START_TIME) <= now
}

/// Returns the pods that crash or wait for a reason of their own.
pub(crate) fn failing_apps(facts: &PodFacts, now: Instant) -> PodList {
    let is_failing = |pod: &&WaitingPod| {
        pod.cause == WaitCause::AppFails || (pod.cause == WaitCause::AppWaits && is_late(pod, now))
    };
    list(&facts.waiting.iter().filter(is_failing).collect::<Vec<_>>(), 1)
}

/// Returns the findings for the pods that wait because of a board or a local volume.
pub(crate) fn evaluate(
    facts: &PodFacts,
    view: &RolloutView,
    volumes: &VolumeReport,
    now: Instant,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &facts.out_of_service {
        findings.push(out_of_service(&shell_word(node)).on(&board_name(view, node)));
    }
    for (node, kind) in &facts.pressures {
        findings.push(pressure(&shell_word(node), kind).on(&board_name(view, node)));
    }

    for ((node, problem), pods) in pods_to_report(facts, view, volumes, now) {
        let mut finding = describe(&shell_word(node), problem, &pods, volumes);
        finding.is_independent = *problem == NodeProblem::Cordoned;

        // The taint for a lost board would let the pods of a running board run twice.
        let is_online = board_of(&view.boards, node).is_some_and(|board| board.state.is_some());
        if is_online && matches!(problem, NodeProblem::DownWithPod | NodeProblem::Down) {
            finding.remedy = format!(
                "that board is online, so wait until its Node is ready; `kubectl describe node {}` \
                 shows its state",
                shell_word(node)
            );
        }
        findings.push(finding.on(&board_name(view, node)));
    }

    findings
}

/// Groups the pods by Node and problem, without those whose wait is expected or reported elsewhere.
fn pods_to_report<'a>(
    facts: &'a PodFacts,
    view: &RolloutView,
    volumes: &VolumeReport,
    now: Instant,
) -> BTreeMap<(&'a String, &'a NodeProblem), Vec<&'a WaitingPod>> {
    let board_in_rollout = view.rollout.as_ref().and_then(|rollout| rollout.current_node());
    let is_any_pulling = facts.waiting.iter().any(|pod| pod.cause == WaitCause::Pulling);
    let mut groups = BTreeMap::<_, Vec<_>>::new();

    for pod in &facts.waiting {
        let WaitCause::Node(node, problem) = &pod.cause else { continue };
        if waits_for_restore(pod, volumes) {
            continue;
        }

        let should_report = match problem {
            NodeProblem::DownWithPod
            | NodeProblem::Down
            | NodeProblem::Removed
            | NodeProblem::SplitVolumes(_) => true,
            // A drain may take long, and the rollout has its own timeouts.
            NodeProblem::Cordoned => board_in_rollout != Some(&board_name(view, node)),
            NodeProblem::Unsuitable => is_late(pod, now) && !facts.out_of_service.contains(node),
            NodeProblem::Runtime => is_late(pod, now),
            NodeProblem::VolumeNotMounted => {
                is_late(pod, now) && !pod.claims.iter().any(|claim| lacks_directory(claim, volumes))
            }
            // local-path and its helper pod may be waiting for their own images.
            NodeProblem::VolumeNotCreated => is_late(pod, now) && !is_any_pulling,
        };
        if should_report {
            groups.entry((node, problem)).or_default().push(pod);
        }
    }

    groups
}

/// Returns the name of the board that runs `node`, or the Node's name if no board reports it.
fn board_name(view: &RolloutView, node: &str) -> String {
    one_line(board_of(&view.boards, node).map_or(node, |board| &board.name))
}

fn waits_for_restore(pod: &WaitingPod, report: &VolumeReport) -> bool {
    report
        .volumes
        .iter()
        .any(|volume| volume.note == "restoring" && pod.claims.contains(&volume.claim))
}

fn lacks_directory(claim: &str, report: &VolumeReport) -> bool {
    report.volumes.iter().any(|volume| volume.lacks_directory && volume.claim == claim)
}

/// Describes a ready Node with the taint for a lost board. No pod has to wait for it: the pods of
/// DaemonSets, such as ServiceLB's, are not even created.
fn out_of_service(node: &str) -> Finding {
    let sentence =
        format!("The Node {node} runs no pods, because it is still marked as out of service");
    let fix = format!("run `kubectl taint node {node} {OUT_OF_SERVICE}-`");
    let finding = Finding::new(Kind::PodsNotStarting, sentence, &fix);
    Finding { warning_after: WARNING_AFTER, is_independent: true, ..finding }
}

fn pressure(node: &str, kind: &str) -> Finding {
    let sentence = format!("The Node {node} refuses new pods, because it has the condition {kind}");
    let fix = format!("`kubectl describe node {node}` shows what that board lacks, and its pods");
    Finding { warning_after: WARNING_AFTER, ..Finding::new(Kind::PodsNotStarting, sentence, &fix) }
}

/// Describes at least one pod with the same problem.
fn describe(
    node: &str,
    problem: &NodeProblem,
    pods: &[&WaitingPod],
    volumes: &VolumeReport,
) -> Finding {
    let first = format!("pod -n {} {}", shell_word(&pods[0].namespace), shell_word(&pods[0].name));
    let look = format!("run `kubectl describe {first}` to see the reason");
    let (what, steps) = match problem {
        NodeProblem::DownWithPod | NodeProblem::Down | NodeProblem::Removed => (
            format!("Pods are waiting for {node} and cannot run elsewhere"),
            lost_node_steps(node, problem, pods, volumes),
        ),
        NodeProblem::SplitVolumes(claim) => (
            format!(
                "Pods cannot run, because they have local volumes on {node} and on another node"
            ),
            split_volumes_steps(node, claim, volumes),
        ),
        NodeProblem::Cordoned => (
            format!("Pods can run only on {node}, which is cordoned"),
            vec![format!("run `kubectl uncordon {node}`")],
        ),
        NodeProblem::Unsuitable => (
            format!("Pods can run only on {node}, but the scheduler does not place them there"),
            vec![
                look,
                format!(
                    "remove that obstacle; `kubectl describe node {node}` shows the taints and the free resources"
                ),
            ],
        ),
        NodeProblem::Runtime => (
            format!("{node} does not start its pods"),
            vec![
                format!(
                    "{look}; if it names a file or a setting, correct that, and skip the other steps"
                ),
                format!(
                    "if other pods start there, run `kubectl delete {first}`; otherwise reboot {node}"
                ),
                format!(
                    "if that does not help, run `sudo k3s-server k3s repair --force` on {node}"
                ),
            ],
        ),
        NodeProblem::VolumeNotMounted => (
            format!("{node} cannot mount the local volumes of its pods"),
            vec![look, "mount the volume's disk, or put its directory back".to_owned()],
        ),
        NodeProblem::VolumeNotCreated => (
            format!("Pods are waiting for local-path to create their volumes on {node}"),
            vec![
                "run `kubectl logs -n kube-system -l app=local-path-provisioner` to see the reason"
                    .to_owned(),
            ],
        ),
    };
    let is_placed = matches!(
        problem,
        NodeProblem::Runtime | NodeProblem::VolumeNotMounted | NodeProblem::VolumeNotCreated
    );
    let kind = if is_placed { Kind::PodsNotStarting } else { Kind::PodsWaiting };
    let sentence = one_line(&format!("{what}: {}", list(pods, NAMES_MAX)));
    let is_permanent = matches!(problem, NodeProblem::Removed | NodeProblem::SplitVolumes(_));
    let warning_after = if is_permanent { Duration::ZERO } else { WARNING_AFTER };
    Finding { warning_after, ..Finding::new(kind, sentence, &fix_steps::numbered(steps)) }
}

fn split_volumes_steps(node: &str, claim: &str, volumes: &VolumeReport) -> Vec<String> {
    let enable = volumes.volumes.is_empty().then(|| "run `k3s-server volume enable`".to_owned());
    let restore = format!("run `k3s-server volume restore {} --to {node}`", shell_word(claim));
    enable.into_iter().chain([restore]).collect()
}

/// Returns whether the move of a lost Node's volumes lets a pod start elsewhere.
fn moves_with_its_volumes(pod: &WaitingPod, report: &VolumeReport) -> bool {
    let can_move = |claim: &String| {
        report.volumes.iter().any(|it| it.claim == *claim && it.move_command.is_some())
    };
    pod.claims.iter().any(can_move)
}

/// Returns the fix for the pods of a lost Node. Each step stays in the fix until it is done,
/// because it is listed for as long as a pod needs it.
fn lost_node_steps(
    node: &str,
    problem: &NodeProblem,
    pods: &[&WaitingPod],
    report: &VolumeReport,
) -> Vec<String> {
    let here = report.volumes.iter().filter(|volume| volume.node == node);
    let moves: BTreeSet<_> = here.filter_map(|volume| volume.move_command.as_ref()).collect();
    let mut steps: Vec<_> = moves
        .iter()
        .map(|it| {
            format!("{POWERED_OFF}, and run `{it}` to go on from the last copies of its volumes")
        })
        .collect();

    if *problem == NodeProblem::DownWithPod {
        if !pods.iter().all(|pod| moves_with_its_volumes(pod, report)) {
            steps.push(format!(
                "{POWERED_OFF}, and run `kubectl taint node {node} \
                 {OUT_OF_SERVICE}=nodeshutdown:NoExecute`; this deletes its pods, and those with a \
                 controller and no local volume start elsewhere; when the board is back, \
                 `k3s-server status` prints the command that removes the taint"
            ));
        }
    } else if moves.is_empty() && pods.iter().any(|pod| !pod.claims.is_empty()) {
        steps.push(
            "if its disk is lost and `k3s-server volume list` shows no copy, delete the pods' \
             claims and create them again, empty"
                .to_owned(),
        );
    }

    let first = format!("bring {node} back");
    match &mut steps[..] {
        [] => vec![first],
        [only] => vec![first, format!("or {only}")],
        _ => [vec![format!("{first} if you can; the next steps apply only if you cannot")], steps]
            .concat(),
    }
}
