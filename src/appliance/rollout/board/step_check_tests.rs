//! Tests of the decisions around a step.

use std::net::IpAddr;

use super::*;
use crate::rollout::board::network_check::{Dns, DnsServer, Lookup, NetworkTests, Peers};
use crate::rollout::board::omissions;
use crate::rollout::record::check::PodObstacle;
use crate::rollout::test_cluster::{UPDATES, k3s};
use k3s_server_k3s::objects::app::AppId;

const UPDATE: JobTask = JobTask::Act(UPDATES);
const RESTART: JobTask = JobTask::Act(RolloutAction::RestartK3s);

/// Parses one sign each for the Node, the pod and an add-on: `+` works, `-` fails, `?` is unknown,
/// `/` is untestable or disabled, and `i` has no image.
fn seen(signs: &str) -> Observation {
    let answer = |sign: &str| match sign {
        "+" => Answer::Works,
        "-" => Answer::Fails(String::new()),
        "?" => Answer::Unknown(String::new()),
        _ => Answer::Untestable(String::new()),
    };
    let dns = |trouble| Ok(vec![dns_on("own", trouble)]);
    let add_ons = match &signs[2..] {
        "+" => dns(None),
        "-" => dns(Some(PodTrouble::Crashing)),
        "i" => dns(Some(PodTrouble::NoImage)),
        "?" => Err(String::new()),
        _ => Ok([].into()),
    };
    Observation {
        node: answer(&signs[..1]),
        pod: answer(&signs[1..2]),
        add_ons,
        network: Ok(Network::default()),
    }
}

fn dns_on(node: &str, trouble: Option<PodTrouble>) -> AddOnPod {
    AddOnPod { app: "dns".to_owned(), node: node.to_owned(), is_local: node == "own", trouble }
}

fn changed_nodes() -> BTreeSet<String> {
    ["own".to_owned(), "updated".to_owned()].into()
}

fn run(state: &mut PodCheckState, job: u64, task: &JobTask, signs: [&str; 2]) -> &'static str {
    run_between(state, job, task, signs.map(seen))
}

fn run_between(
    state: &mut PodCheckState,
    job: u64,
    task: &JobTask,
    [first, last]: [Observation; 2],
) -> &'static str {
    assert!(is_checked(task));
    let Ok(before) = begin(state, job, task, changed_nodes(), || first) else { return "postponed" };
    match conclude(state, &before, &last) {
        CheckResult::Passed => "passed",
        CheckResult::Harmed(_) => "harmed",
        CheckResult::Unanswered(_) => "unanswered",
    }
}

#[test]
fn what_worked_before_any_step_must_work_afterwards() {
    for (signs, expected) in [
        (["+++", "+++"], "passed"),
        (["+++", "-??"], "harmed"),
        (["+++", "+-+"], "harmed"),
        (["+++", "+?-"], "harmed"),
        (["++?", "++-"], "harmed"),
        (["+++", "???"], "unanswered"),
        (["+++", "+?+"], "unanswered"),
        (["+++", "++?"], "unanswered"),
        (["+++", "+//"], "passed"),
        (["+--", "+--"], "passed"),
        (["+/i", "+?-"], "passed"),
        (["-??", "+--"], "passed"),
    ] {
        for task in [UPDATE, RESTART, JobTask::Reboot, JobTask::Act(k3s("1.36.4"))] {
            let result = run(&mut PodCheckState::default(), 1, &task, signs);
            assert_eq!(result, expected, "{task}: {signs:?}");
        }
    }
}

#[test]
fn outage_of_the_internet_is_no_harm() {
    for (task, expected) in [(UPDATE, "passed"), (JobTask::Act(k3s("1.36.4")), "unanswered")] {
        assert_eq!(run(&mut PodCheckState::default(), 1, &task, ["+++", "++i"]), expected);
    }
}

#[test]
fn failed_queries_postpone_an_upgrade_once_and_excuse_no_failure() {
    for (after, expected) in [("-??", "harmed"), ("+++", "passed"), ("???", "passed")] {
        let state = &mut PodCheckState::default();
        assert_eq!(run(state, 100, &RESTART, ["???", after]), expected);
        assert_eq!(run(state, 200, &UPDATE, ["???", after]), "postponed");
        assert_eq!(run(state, 201, &UPDATE, ["???", after]), expected);
    }
}

#[test]
fn damage_of_an_update_is_the_previous_state_only_for_other_changes() {
    let state = &mut PodCheckState::default();
    let broken = ["+-+", "+-+"];
    assert_eq!(run(state, 100, &UPDATE, ["+++", "+++"]), "passed");
    assert_eq!(run(state, 102, &JobTask::Reboot, broken), "harmed");

    assert_eq!(run(state, 200, &RESTART, broken), "passed");
    assert_eq!(run(state, 300, &JobTask::Reboot, broken), "passed");
    assert_eq!(run(state, 400, &JobTask::Act(k3s("1.36.4")), broken), "passed");

    assert_eq!(run(state, 500, &UPDATE, broken), "harmed");
    assert_eq!(run(state, 600, &UPDATE, ["+-+", "+++"]), "passed");

    // A fault counts as the previous state only after the repeats that look for late harm.
    assert_eq!(run(&mut state.clone(), 700, &UPDATE, broken), "harmed");
    for _ in 0..REPEATS {
        repeat(state, &seen("+++"));
    }
    assert_eq!(run(state, 700, &UPDATE, broken), "passed");
}

#[test]
fn job_that_begins_again_keeps_its_baseline() {
    let state = &mut PodCheckState::default();
    begin(state, 1, &RESTART, changed_nodes(), || seen("+++")).unwrap();
    assert_eq!(run(state, 1, &RESTART, ["+-+", "+-+"]), "harmed");
}

#[test]
fn repeats_find_late_harm_and_recovery_and_then_end() {
    let state = &mut PodCheckState::default();
    run(state, 1, &UPDATE, ["+++", "+++"]);

    for _ in 0..REPEATS * 2 {
        repeat(state, &seen("++-"));
        assert!(state.has_problem());
    }
    for _ in 0..REPEATS {
        assert!(state.wants_repeat());
        repeat(state, &seen("+++"));
        assert!(!state.has_problem());
    }
    assert!(!state.wants_repeat());
}

#[test]
fn full_node_and_unreported_pod_depend_on_the_change() {
    for (change, full, unreported) in [
        (ChangeKind::Apt, Before::Untestable, Before::Unknown),
        (ChangeKind::Other, Before::Failed, Before::Untestable),
    ] {
        let before = seen("+++").as_baseline(change, None);
        let answer = |error| Answer::of_test_pod(Err(error), Some(&before)).as_before();
        assert_eq!(answer(PodStartError::Full(String::new())), full);
        assert_eq!(answer(PodStartError::Unreported(String::new())), unreported);
    }
}

#[test]
fn add_on_that_does_not_start_is_harm_only_where_neither_a_move_nor_a_pull_explains_it() {
    for (change, kind, node, is_harm) in [
        (ChangeKind::Apt, "DaemonSet", "own", true),
        (ChangeKind::Apt, "DaemonSet", "other", false),
        (ChangeKind::Apt, "Deployment", "own", false),
        (ChangeKind::K3s, "DaemonSet", "own", false),
    ] {
        let pod = AppPod {
            app: AppId { namespace: "kube-system".into(), kind: kind.into(), name: "lb".into() },
            name: "lb-1".into(),
            node: node.into(),
            is_add_on: true,
            is_ready: false,
            trouble: Some(PodTrouble::Starting),
        };
        let before = seen("++?").as_baseline(change, None);

        let result = compare_add_on(&before, &dns_on(node, trouble_after(change, &pod, "own")));
        assert_eq!(matches!(result, CheckResult::Harmed(_)), is_harm, "{change:?} {kind} {node}");
    }
}

/// Returns a working board that sees a pod of `dns` on each of these Nodes. A `-` marks a crash.
fn with_dns(nodes: &str) -> Observation {
    let pods = nodes.split(' ').map(|node| match node.strip_prefix('-') {
        Some(node) => dns_on(node, Some(PodTrouble::Crashing)),
        None => dns_on(node, None),
    });
    Observation { add_ons: Ok(pods.collect()), ..seen("+++") }
}

#[test]
fn after_apt_or_a_reboot_an_add_on_counts_only_on_a_node_that_has_the_change() {
    for (nodes, of_board, of_cluster) in [
        (["own", "-other"], "passed", "harmed"),
        (["own", "-updated"], "harmed", "harmed"),
        (["other", "-own"], "harmed", "harmed"),
        (["own -other", "-own -other"], "harmed", "harmed"),
        (["own -updated", "-own -updated"], "harmed", "harmed"),
        (["-own updated", "-updated"], "passed", "passed"),
        (["own -updated", "own -updated"], "passed", "passed"),
        (["-other", "-own"], "passed", "passed"),
    ] {
        for (task, expected) in [
            (UPDATE, of_board),
            (JobTask::Reboot, of_board),
            (RESTART, of_cluster),
            (JobTask::Act(k3s("1.36.4")), of_cluster),
        ] {
            let result = run_between(&mut PodCheckState::default(), 1, &task, nodes.map(with_dns));
            assert_eq!(result, expected, "{task}: {nodes:?}");
        }
    }
}

#[test]
fn first_board_notices_an_add_on_that_a_later_drain_moves_to_it() {
    let state = &mut PodCheckState::default();
    run_between(state, 1, &UPDATE, ["other", "other"].map(with_dns));

    repeat(state, &with_dns("-other"));
    assert!(!state.has_problem());
    repeat(state, &with_dns("-own"));
    let problem = state.upgrade.as_ref().unwrap().result.problem().unwrap();
    assert!(problem.ends_with("on own"), "{problem}");
}

/// Returns a working board with flannel's VXLAN, and one sign for each peer: `+` exchanges
/// full-size packets with the test pod, `p` does so but ignores the board, `b` responds only to the
/// board, `-` only outside the pod network, and `/` not at all.
fn with_peers(signs: &str) -> Observation {
    let peers_with = |wanted: &str| -> BTreeSet<IpAddr> {
        let numbered = (1..).zip(signs.chars()).filter(|(_, sign)| wanted.contains(*sign));
        numbered.map(|(number, _)| IpAddr::from([192, 168, 1, number])).collect()
    };

    let mut peers =
        Peers { is_tunnelled: true, from_pod: Some(peers_with("+p")), ..Peers::default() };
    peers.from_board = Some(peers_with("+b"));
    if peers.has_failed_test() {
        peers.running = peers_with("+pb-");
    }
    let has_peers = !signs.is_empty();
    let network = Network { policies: Some(0), has_peers, peers, ..Network::default() };
    Observation { network: Ok(network), ..seen("+++") }
}

/// Adds the result of a lookup to [`with_peers`], and the ready DNS pods. Each is its Node's name
/// and a sign: `+` responds to the test pod, `b` only to the board, `-` to neither, and `/` is on a
/// board that is off.
fn with_lookup(peers: &str, lookup: Lookup, servers: &str) -> Observation {
    let server = |text: &str| {
        let (node, sign) = text.split_at(text.len() - 1);
        DnsServer {
            node: node.to_owned(),
            is_local: node == "own",
            answers_pod: sign == "+",
            is_alive: "+b".contains(sign),
            is_board_on: sign != "/",
        }
    };

    let mut observation = with_peers(peers);
    let dns = Dns { lookup, servers: servers.split(' ').map(server).collect() };
    observation.network.as_mut().unwrap().dns = Some(dns);
    observation
}

fn result_of_update(observations: [Observation; 2]) -> &'static str {
    run_between(&mut PodCheckState::default(), 1, &UPDATE, observations)
}

#[test]
fn board_that_reached_a_peer_through_the_pod_network_must_reach_one_that_is_on() {
    for (signs, expected) in [
        (["++", "--"], "harmed"),
        (["++", "bb"], "harmed"),
        (["++", "/-"], "harmed"),
        (["bb", "--"], "harmed"),
        (["++", "pp"], "harmed"),
        (["pp", "pp"], "passed"),
        (["+p", "/p"], "passed"),
        (["+b", "/b"], "passed"),
        (["++", "-+"], "passed"),
        (["++", "//"], "passed"),
        (["bb", "bb"], "passed"),
        (["--", "--"], "passed"),
        (["+-", "/-"], "passed"),
        (["", ""], "passed"),
    ] {
        assert_eq!(result_of_update(signs.map(with_peers)), expected, "{signs:?}");
    }
}

#[test]
fn failed_lookup_counts_unless_the_dns_pod_or_its_board_is_the_cause() {
    use Lookup::{NoAddress, Resolved, Silent};

    for (peers, before, lookup, after, expected) in [
        ("++", "other+", Silent, "other+", "harmed"),
        ("++", "other+", Silent, "otherb", "harmed"),
        ("++", "own+", Silent, "own+", "harmed"),
        ("++", "own+", Silent, "otherb", "harmed"),
        ("++", "updated+", Silent, "updated-", "harmed"),
        ("++", "own+", NoAddress, "own+", "harmed"),
        ("++", "own+ other+", Resolved, "own+ otherb", "harmed"),
        ("++", "own+", Resolved, "other+", "passed"),
        ("++", "other+", Silent, "other-", "passed"),
        ("++", "updated+", Silent, "updated/", "passed"),
        ("++", "other+", NoAddress, "other+", "passed"),
        ("++", "own+ other+", Resolved, "own+ other-", "passed"),
        // These paths between boards never worked.
        ("++", "own+ otherb", Resolved, "own+ otherb", "passed"),
        ("--", "own+", Silent, "other-", "passed"),
        // Nothing shows that this board's end of the tunnel works.
        ("", "other+", Silent, "other-", "harmed"),
    ] {
        let observations =
            [with_lookup(peers, Resolved, before), with_lookup(peers, lookup, after)];
        assert_eq!(result_of_update(observations), expected, "{before}, {lookup:?} {after}");
    }
}

#[test]
fn new_network_policy_excuses_the_pod_but_not_the_board() {
    for (peers, expected) in [("bb", "passed"), ("--", "harmed")] {
        let mut after = with_lookup(peers, Lookup::Silent, "otherb");
        after.network.as_mut().unwrap().policies = Some(1);
        let before = with_lookup("++", Lookup::Resolved, "other+");
        assert_eq!(result_of_update([before, after]), expected);
    }
}

#[test]
fn failed_query_for_the_network_is_no_result() {
    let unknown = || Observation { network: Err(String::new()), ..seen("+++") };
    assert_eq!(result_of_update([with_peers("+"), unknown()]), "unanswered");
    assert_eq!(result_of_update([unknown(), with_peers("+")]), "postponed");

    for (after, expected) in [
        (with_lookup("+", Lookup::Resolved, "other+"), "passed"),
        (with_lookup("+", Lookup::Silent, "other-"), "passed"),
        (unknown(), "passed"),
        (with_peers("-"), "harmed"),
        (with_peers("b"), "harmed"),
        (with_lookup("+", Lookup::Silent, "otherb"), "harmed"),
    ] {
        let state = &mut PodCheckState::default();
        assert_eq!(run_between(state, 1, &JobTask::Reboot, [unknown(), after]), expected);
        assert_eq!(NetworkTests::after(&state.before.as_ref().unwrap().network), NetworkTests::ALL);
    }
}

#[test]
fn repeat_tests_the_tunnel_for_as_long_as_it_tests_dns() {
    let silent = with_lookup("++", Lookup::Silent, "other-");
    let state = &mut PodCheckState::default();
    let observations = [with_lookup("++", Lookup::Resolved, "other+"), silent.clone()];
    assert_eq!(run_between(state, 1, &UPDATE, observations), "passed");

    assert!(NetworkTests::after(&state.upgrade.as_ref().unwrap().before.network).peers);
    repeat(state, &silent);
    assert!(!state.has_problem());
}

#[test]
fn network_of_the_test_pod_is_needed_if_one_of_its_tests_has_worked() {
    for (before, expected) in [
        (with_peers("+"), true),
        (with_lookup("", Lookup::Resolved, "own+"), true),
        (with_peers("b"), false),
    ] {
        let before = before.as_baseline(ChangeKind::Apt, None);
        assert_eq!(NetworkTests::after(&before.network).needs_pod, expected);
    }
}

#[test]
fn retry_expects_the_board_to_reach_what_it_reached_before_the_first_attempt() {
    let state = &mut PodCheckState::default();
    assert_eq!(run_between(state, 100, &UPDATE, ["++", "pp"].map(with_peers)), "harmed");
    assert_eq!(run_between(state, 200, &UPDATE, ["pp", "pp"].map(with_peers)), "harmed");
}

#[test]
fn dns_that_has_no_ready_pod_after_the_step_is_tested_until_it_has_resolved_a_name() {
    let working = with_lookup("+", Lookup::Resolved, "other+");
    let failing = with_lookup("+", Lookup::Silent, "otherb");
    let state = &mut PodCheckState::default();
    assert_eq!(run_between(state, 1, &UPDATE, [working.clone(), with_peers("+")]), "passed");

    repeat(state, &failing);
    assert!(state.has_problem());
    assert_eq!(run_between(state, 100, &UPDATE, [failing.clone(), failing.clone()]), "harmed");

    repeat(state, &working);
    repeat(state, &failing);
    assert!(!state.has_problem());
}

#[test]
fn baseline_of_release_0_9_0_is_compared_with_what_the_board_reaches() {
    let stored = r#"{"change": "apt", "node": "worked", "pod": "worked", "add_ons": [],
        "nodes": ["own"], "peers": ["192.168.1.1"]}"#;
    let before: Baseline = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_value(&before).unwrap()["peers"][0], "192.168.1.1");

    for (peers, has_passed) in [("+", true), ("b", true), ("-", false)] {
        let after = with_lookup(peers, Lookup::Silent, "own+");
        assert_eq!(compare(&before, &after) == CheckResult::Passed, has_passed, "{peers}");
    }
}

#[test]
fn report_names_what_already_fails_and_is_small_whatever_the_add_ons_are_called() {
    let mut before = with_lookup("b", Lookup::Silent, "otherb");
    before.add_ons = with_dns("own -updated -other").add_ons;
    let state = &mut PodCheckState::default();
    assert_eq!(run_between(state, 1, &UPDATE, [before.clone(), before]), "passed");

    let parts = state.clone().into_report().already_failing("pi-1");
    assert_eq!(parts.len(), 3, "{parts:?}");
    assert!(parts[0].ends_with("dns on updated") && parts[1].contains("DNS"), "{parts:?}");

    let add_on = |number: usize, trouble| AddOnPod {
        app: format!("{number}{}", "\"".repeat(20_000)),
        ..dns_on("own", trouble)
    };
    let with_failing = |count: usize| {
        let pods = (0..60).map(|at| add_on(at, (at < count).then_some(PodTrouble::Crashing)));
        Observation { add_ons: Ok(pods.collect()), ..seen("+++") }
    };
    assert_eq!(run_between(state, 100, &UPDATE, [30, 60].map(with_failing)), "harmed");
    assert!(serde_json::to_vec(&state.clone().into_report()).unwrap().len() < 4 << 10);
}

#[test]
fn later_command_takes_the_add_ons_as_they_are_but_a_retry_does_not() {
    let state = &mut PodCheckState::default();
    assert_eq!(run(state, 100, &UPDATE, ["+++", "++-"]), "harmed");
    assert_eq!(run(state, 101, &UPDATE, ["++-", "++-"]), "harmed");
    assert_eq!(run(state, 200, &UPDATE, ["++-", "++-"]), "passed");
    assert!(!state.has_problem());
}

#[test]
fn pod_network_counts_against_an_update_until_its_reboot_has_passed() {
    for (after_reboot, later_upgrade) in [("--", "harmed"), ("++", "passed")] {
        let state = &mut PodCheckState::default();
        run_between(state, 100, &UPDATE, ["++", "++"].map(with_peers));
        repeat(state, &with_peers("++"));
        let result = run_between(state, 102, &JobTask::Reboot, ["", after_reboot].map(with_peers));
        assert_eq!(result, later_upgrade);

        repeat(state, &with_peers("--"));
        assert_eq!(run_between(state, 200, &UPDATE, ["--", "--"].map(with_peers)), later_upgrade);
    }
}

#[test]
fn every_test_that_a_passed_check_has_left_out_is_named() {
    let healthy = || with_lookup("+", Lookup::Resolved, "other+");
    let changed = |change: fn(&mut Network)| {
        let mut observation = healthy();
        change(observation.network.as_mut().unwrap());
        observation
    };
    let restricted = || {
        changed(|network| {
            network.obstacle = Some(PodObstacle::NetworkPolicy);
            network.peers.from_pod = None;
            network.dns = None;
        })
    };
    let alone = || with_lookup("", Lookup::Resolved, "own+");
    let failing = || with_lookup("b", Lookup::Silent, "otherb");
    let unlisted = || Observation { add_ons: Err(String::new()), ..healthy() };

    for (first, last, expected) in [
        (healthy(), healthy(), None),
        (alone(), alone(), None),
        (failing(), failing(), None),
        (seen("///"), seen("///"), None),
        (restricted(), restricted(), Some("NetworkPolicy")),
        (healthy(), restricted(), Some("NetworkPolicy")),
        (restricted(), seen("+++"), Some("NetworkPolicy")),
        (healthy(), changed(|it| it.policies = Some(1)), Some("changed")),
        (seen("+/+"), seen("+/+"), Some("no test pod")),
        (with_peers("+"), with_peers("+"), Some("no ready pod")),
        (healthy(), with_peers("+"), Some("later")),
        (healthy(), with_lookup("/", Lookup::Resolved, "own+"), Some("no other board")),
        (unlisted(), unlisted(), Some("add-ons")),
    ] {
        let state = &mut PodCheckState::default();
        let before = begin(state, 1, &UPDATE, changed_nodes(), || first).unwrap();
        let result = conclude(state, &before, &last);
        assert_eq!(result, CheckResult::Passed, "{expected:?}");

        let omitted = omissions::after_check(&before, &last, &result);
        assert_eq!(omitted.len(), expected.iter().len(), "{omitted:?}");
        for (test, word) in omitted.iter().zip(expected) {
            assert!(test.phrase.contains(word), "{test:?}");
            assert_eq!(test.is_postponed, word == "later", "{test:?}");
        }
    }
}
