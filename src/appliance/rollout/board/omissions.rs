//! Names the tests that a check has left out, although it has passed. Performs no I/O.
//!
//! The test pod itself and the parts that already failed have their own fields in the record.

use super::network_check::Network;
use super::step_check::{Answer, Observation};
use crate::rollout::record::check::{Baseline, Before, CheckResult, OmittedTest, PodObstacle};

const POD_NETWORK: &str = "the pods' DNS and traffic";
const DNS: &str = "the pods' DNS";
const TRAFFIC: &str = "the pods' traffic to other boards";

/// Returns the tests that have played no part in `result`.
pub(super) fn after_check(
    before: &Baseline,
    after: &Observation,
    result: &CheckResult,
) -> Vec<OmittedTest> {
    // A board without a kubelet is not expected to run pods.
    if *result != CheckResult::Passed || before.node == Before::Untestable {
        return Vec::new();
    }
    if after.node != Answer::Works {
        return vec![omitted("the pod network and the add-ons", "the Node was not seen ready")];
    }

    let mut tests = match &after.network {
        _ if after.pod != Answer::Works => vec![omitted(POD_NETWORK, reason(PodObstacle::NoPod))],
        Ok(network) => of_network(before, network),
        Err(_) => vec![omitted(POD_NETWORK, "the Nodes and pods could not be listed")],
    };
    if after.add_ons.is_err() {
        tests.push(omitted("the add-ons", "their pods could not be listed"));
    }
    tests
}

fn of_network(before: &Baseline, after: &Network) -> Vec<OmittedTest> {
    let earlier = &before.network;
    let has_worked = earlier.dns == Before::Worked || earlier.traffic == Before::Worked;

    // A retry keeps the results from before the first attempt, whatever has hindered it since.
    let earlier_obstacle = if has_worked { None } else { earlier.obstacle };
    if let Some(obstacle) = after.obstacle.or(earlier_obstacle) {
        return vec![omitted(POD_NETWORK, reason(obstacle))];
    }
    if has_worked && earlier.policies != after.policies {
        return vec![omitted(POD_NETWORK, "the network policies in kube-system changed meanwhile")];
    }

    let mut tests = Vec::new();
    if earlier.dns != Before::Failed && after.dns.is_none() {
        tests.push(of_absent_dns(before));
    }

    let is_traffic_tested = earlier.traffic.may_have_worked() && after.peers.is_any_reached();
    if after.has_peers && earlier.traffic != Before::Failed && !is_traffic_tested {
        tests.push(omitted(TRAFFIC, "no other board responded"));
    }
    tests
}

fn of_absent_dns(before: &Baseline) -> OmittedTest {
    let mut test = omitted(DNS, "the cluster's DNS had no ready pod");
    if before.change.is_upgrade() && before.network.dns.may_have_worked() {
        test.phrase.push_str("; the board tests it later");
        test.is_postponed = true;
    }
    test
}

const fn reason(obstacle: PodObstacle) -> &'static str {
    match obstacle {
        PodObstacle::NoPod => "no test pod ran",
        PodObstacle::NetworkPolicy => {
            "a NetworkPolicy in kube-system limits the egress of the pod with the label \
             k3s-server.io/test-pod"
        }
        PodObstacle::RebootNeeded => "changed settings await a reboot",
        PodObstacle::NoCredentials => "K3s has no kubeconfig with which to list the Nodes",
        PodObstacle::NoNamespace => "the test pod's network could not be opened",
    }
}

fn omitted(test: &str, reason: &str) -> OmittedTest {
    OmittedTest { phrase: format!("{test}, because {reason}"), is_postponed: false }
}
