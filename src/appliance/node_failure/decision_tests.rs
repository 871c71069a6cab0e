//! Simulates a cluster of three servers and a worker, second by second, as seen by its leader
//! `pi-1`.

use super::*;
use k3s_server_k3s::generated_config::lease_policy::{
    CONTROLLER_MANAGER_LEASE as LEASE, OperatorArguments,
};

const NODES: [&str; 4] = ["pi-1", "pi-2", "pi-3", "worker"];

struct World {
    observation: ClusterObservation,
    detector: FailureDetector,
    began: Instant,
    second: u64,
    /// The Nodes, and the controller manager's lease, whose renewals arrive.
    writers: Vec<&'static str>,
    /// Whether the other servers confirm the same Nodes down as this one.
    others_agree: bool,
}

/// Returns a cluster that has just booted, in which `holder` has the controller manager's lease.
fn booted(holder: &str) -> World {
    let server = |number: u64| {
        let name = format!("pi-{number}");
        let report = Some(FailoverSection {
            policy: Some(OperatorArguments::default().terms(&name, &name)),
            ..FailoverSection::default()
        });
        let (id, is_own) = (NodeId::new(number), number == 1);
        MemberState {
            id,
            name,
            is_own,
            is_voter: true,
            has_reported: true,
            report,
            ..MemberState::default()
        }
    };
    let lease =
        ControllerLease { revision: 0, holder: format!("{holder}_a"), seconds: LEASE_SECONDS };
    let observation = ClusterObservation {
        leads: true,
        servers: (1..=3).map(server).collect(),
        nodes: NODES.map(|node| (node.to_owned(), ObservedNode::default())).into(),
        leases: [(LEASE.to_owned(), lease)].into(),
        fence: None,
        run: "a".into(),
    };
    let (writers, began) = ([&NODES[..], &[LEASE]].concat(), Instant::now());
    World {
        observation,
        detector: FailureDetector::default(),
        began,
        second: 0,
        writers,
        others_agree: true,
    }
}

/// Returns a healthy cluster.
fn world(holder: &str) -> World {
    let mut world = booted(holder);
    assert!(world.pass(30, &[], Reachability::Down).is_empty());
    world
}

impl World {
    /// Advances the time. The `silent` boards send nothing, and from the second tick on their
    /// probes return `found`. Returns each action with its time.
    fn pass(&mut self, seconds: u64, silent: &[&str], found: Reachability) -> Vec<String> {
        let mut done = Vec::new();
        for passed in 1..=seconds {
            self.second += 1;
            let now = self.began + Duration::from_secs(self.second);
            let reachability = |name: &str, before: Reachability| match silent.contains(&name) {
                true if passed == 1 => before,
                true => found,
                false => Reachability::Responding,
            };
            for (name, status) in &mut self.observation.nodes {
                status.reachability = reachability(name, status.reachability);
            }
            self.write();
            for server in &mut self.observation.servers {
                server.reachability = reachability(&server.name, server.reachability);
                server.is_reporting = server.reachability == Reachability::Responding;
                if let Some(report) = server.report.as_mut().filter(|_| self.others_agree) {
                    report.down = self.detector.confirmable_nodes(now);
                }
            }
            for action in self.detector.decide(now, &self.observation) {
                done.push(format!("{passed}: {}", self.execute(action)));
            }
        }
        done
    }

    fn write(&mut self) {
        let revision = i64::try_from(self.second).unwrap();
        if self.writers.contains(&LEASE) && revision % 3 == 0 {
            self.observation.leases.get_mut(LEASE).unwrap().revision = revision;
        }
        for (node, status) in &mut self.observation.nodes {
            if self.writers.contains(&node.as_str()) && revision % 10 == 0 {
                status.kubelet = revision;
            }
        }
    }

    fn execute(&mut self, action: FailoverAction) -> String {
        match action {
            FailoverAction::Release { board, leases, fence } => {
                let lease = self.observation.leases.get_mut(LEASE).unwrap();
                assert_eq!(leases, [(LEASE.to_owned(), lease.revision)]);
                lease.holder.clear();
                format!("{} {board}", if fence.is_some() { "fence" } else { "release" })
            }
            FailoverAction::Mark { node, kubelet, mark } => {
                self.node(&node).mark = mark.map(|mark| (mark, kubelet));
                format!("{} {node}", mark.map_or("Back".to_owned(), |mark| format!("{mark:?}")))
            }
            FailoverAction::Evict { node, .. } => {
                self.detector.evicted(&node);
                format!("evict {node}")
            }
            FailoverAction::Lift { fence } => {
                assert_eq!(self.observation.fence.take(), Some(fence));
                "lift".to_owned()
            }
        }
    }

    /// Cuts the power of these boards for a minute.
    fn dies(&mut self, writers: &[&str]) -> Vec<String> {
        self.stop(writers);
        self.pass(60, writers, Reachability::Down)
    }

    fn stop(&mut self, writers: &[&str]) {
        self.writers.retain(|writer| !writers.contains(writer));
    }

    fn node(&mut self, name: &str) -> &mut ObservedNode {
        self.observation.nodes.get_mut(name).unwrap()
    }

    fn report(&mut self, number: usize) -> &mut FailoverSection {
        self.observation.servers[number - 1].report.as_mut().unwrap()
    }

    fn policy(&mut self, number: usize) -> &mut LeasePolicy {
        self.report(number).policy.as_mut().unwrap()
    }
}

#[test]
fn board_that_is_off_is_marked_after_8_s_and_its_pods_move_after_14_s() {
    assert_eq!(
        world("pi-2").dies(&["pi-2", LEASE]),
        ["8: fence pi-2", "8: Off pi-2", "14: evict pi-2"]
    );

    let mut world = world("pi-3");
    for time in ["first", "second"] {
        assert_eq!(world.dies(&["worker"]), ["8: Off worker", "14: evict worker"], "{time}");
        world.writers.push("worker");
        assert_eq!(world.pass(20, &[], Reachability::Down), ["10: Back worker"]);
    }
}

#[test]
fn responding_board_is_left_to_kubernetes_however_long_its_k3s_or_datastore_is_down() {
    for (board, found) in [
        ("worker", Reachability::Responding),
        ("pi-2", Reachability::Responding),
        ("pi-2", Reachability::Unknown),
    ] {
        let mut world = world("pi-2");
        world.stop(&[board, LEASE]);
        assert_eq!(world.pass(600, &[board], found), [""; 0], "{board}");
    }
}

#[test]
fn board_that_another_server_reaches_or_whose_kubelet_reports_loses_no_pod() {
    let mut reached = world("pi-3");
    reached.others_agree = false;
    assert_eq!(reached.dies(&["worker"]), [""; 0]);

    let done = world("pi-3").pass(60, &["worker"], Reachability::Down);
    assert!(!done.iter().any(|one| one.contains("evict")), "{done:?}");
}

#[test]
fn board_that_shuts_down_leaves_its_services_at_once_and_keeps_its_pods() {
    let mut world = world("pi-3");
    world.node("worker").is_shutting_down = true;
    assert_eq!(world.pass(1, &[], Reachability::Down), ["1: ShutDown worker"]);
    world.node("worker").is_shutting_down = false;
    assert_eq!(world.dies(&["worker"]), [""; 0]);
}

#[test]
fn server_that_shuts_down_marks_itself_and_releases_only_the_leases_of_a_k3s_that_has_ended() {
    for (run, expected) in [("a", &["ShutDown pi-1"][..]), ("", &["ShutDown pi-1", "release pi-1"])]
    {
        let mut world = world("pi-1");
        world.observation.run = run.into();
        let done: Vec<_> =
            world.observation.shutdown_actions().into_iter().map(|it| world.execute(it)).collect();
        assert_eq!(done, expected);
    }
}

#[test]
fn after_a_blackout_late_boards_leave_their_services_and_keep_their_pods() {
    let mut all_off = booted("pi-3");
    (all_off.observation.servers[2].has_reported, all_off.observation.servers[2].report) =
        (false, None);
    assert_eq!(all_off.dies(&["pi-3", LEASE]), ["8: fence pi-3", "8: Off pi-3"]);

    let mut one_stayed_on = world("pi-1");
    assert_eq!(one_stayed_on.dies(&["pi-2", "pi-3"]), [""; 0]);
    assert_eq!(one_stayed_on.pass(60, &["pi-3"], Reachability::Down), ["7: Off pi-3"]);
}

#[test]
fn nothing_moves_when_half_of_the_boards_are_off_or_the_only_server_reaches_none() {
    assert_eq!(world("pi-3").dies(&["pi-2", "worker"]), ["8: Off pi-2", "8: Off worker"]);

    let mut alone = world("pi-1");
    alone.observation.servers.truncate(1);
    assert_eq!(alone.dies(&["pi-2", "pi-3", "worker"]), [""; 0]);
}

#[test]
fn lease_is_not_released_if_the_holder_or_the_fence_is_uncertain() {
    type Change = fn(&mut World);
    let reasons: [(&str, Change); 6] = [
        ("two boards have one host name", |world| world.policy(3).host = "pi-2".into()),
        ("the host name is only a prefix of the holder", |world| {
            world.policy(2).host = "pi".into()
        }),
        ("the operator configures the lease", |world| world.policy(2).leases.clear()),
        ("k3s-server does not configure K3s", |world| world.report(2).policy = None),
        ("K3s runs with other arguments", |world| {
            world.observation.leases.get_mut(LEASE).unwrap().seconds = 15;
        }),
        ("the lease is still renewed", |world| world.writers.push(LEASE)),
    ];
    for (reason, change) in reasons {
        let mut world = world("pi-2");
        world.stop(&[LEASE]);
        change(&mut world);
        assert!(!world.dies(&["pi-2"]).iter().any(|one| one.contains("fence")), "{reason}");
    }
}

#[test]
fn follower_takes_no_action_but_acts_at_once_when_elected() {
    let mut world = world("pi-2");
    world.observation.leads = false;
    assert!(world.dies(&["pi-2", LEASE]).is_empty());
    world.observation.leads = true;
    assert_eq!(
        world.pass(5, &["pi-2"], Reachability::Down),
        ["1: fence pi-2", "1: Off pi-2", "2: evict pi-2"]
    );
}

#[test]
fn switch_outage_causes_no_action_even_if_some_ports_return_later() {
    for seconds in [5, 60] {
        let mut world = world("pi-2");
        let writers = std::mem::take(&mut world.writers);
        assert!(world.pass(seconds, &NODES[1..], Reachability::Down).is_empty());
        assert!(world.pass(5, &["pi-2", "worker"], Reachability::Down).is_empty());
        world.writers = writers;
        assert!(world.pass(60, &[], Reachability::Down).is_empty());
    }
}

#[test]
fn custom_grace_period_on_any_server_leaves_all_nodes_to_kubernetes() {
    let mut world = world("pi-3");
    world.policy(3).marks_boards = false;
    assert!(world.dies(&["pi-2"]).is_empty());
}

#[test]
fn own_lease_and_fence_are_removed_only_after_their_k3s_has_exited() {
    let mut world = world("pi-1");
    world.observation.leads = false;
    world.stop(&[LEASE]);
    world.observation.fence = Some(7);
    assert!(world.pass(40, &[], Reachability::Down).is_empty());
    world.observation.run = "b".into();
    assert_eq!(world.pass(5, &[], Reachability::Down), ["1: lift", "1: release pi-1"]);

    world.observation.leases.get_mut(LEASE).unwrap().holder = "pi-1_b".into();
    world.observation.fence = Some(8);
    assert!(
        world.pass(40, &[], Reachability::Down).is_empty(),
        "the lease and the fence belong to the current K3s run"
    );
}

#[test]
fn server_whose_peer_port_is_firewalled_is_not_down_while_another_port_responds() {
    use Reachability::{Down, Responding, Unknown};
    for (probe, expected) in [(Responding, 0), (Unknown, 2), (Down, 2)] {
        let mut world = world("pi-3");
        world.stop(&["pi-2"]);
        let actions = world.pass(60, &["pi-2"], Down.unless_responding(probe));
        assert_eq!(actions.len(), expected, "{probe:?}: {actions:?}");
    }
}

#[test]
fn flapping_link_deletes_no_pod_if_no_outage_lasts_long_enough() {
    let mut world = world("pi-3");
    world.stop(&["worker"]);
    for _ in 0..10 {
        assert_eq!(world.pass(6, &["worker"], Reachability::Down), [""; 0]);
        assert_eq!(world.pass(2, &[], Reachability::Down), [""; 0]);
    }
}

#[test]
fn report_keeps_the_field_names_of_earlier_releases() {
    let report =
        FailoverSection { down: ["pi-2".to_owned()].into(), is_shutting_down: true, policy: None };
    let json = serde_json::to_string(&report).unwrap();
    assert_eq!(json, r#"{"terms":null,"off":["pi-2"],"goes_down":true}"#);
}

#[test]
fn server_at_another_site_marks_no_worker_itself_but_does_not_keep_the_leader_from_it() {
    let mut world = world("pi-1");
    world.stop(&["worker"]);

    assert_eq!(world.pass(60, &["worker"], Reachability::Unresolved), [""; 0]);

    let now = world.began + Duration::from_secs(world.second);
    assert_eq!(world.detector.confirmable_nodes(now), BTreeSet::from(["worker".to_owned()]));
}
