//! A cluster of three servers and a worker, second by second, as its leader `pi-1` sees it.

use super::*;
use k3s_server_platform::k3s::handover::lease_policy::Owners;

const LEASE: &str = CONTROLLER_MANAGER_LEASE;

struct World {
    look: Look,
    verdict: Verdict,
    began: Instant,
    second: u64,
    /// Whose writes arrive: Nodes, and the controller manager's lease.
    writers: Vec<&'static str>,
}

/// All is well, and the controller manager runs on this board.
fn world(holder: &str) -> World {
    let server = |number: u64| {
        let name = format!("pi-{number}");
        let terms = Some(Owners::default().terms(&name, &name));
        let report = Some(Report { terms, card_pauses: false });
        let (id, is_own) = (NodeId::new(number), number == 1);
        Server { id, name, is_own, is_voter: true, report, ..Server::default() }
    };
    let lease = Lease { revision: 0, holder: format!("{holder}_a"), seconds: LEASE_SECONDS };
    let nodes = ["pi-1", "pi-2", "pi-3", "worker"];
    let stored = Stored {
        leases: [(LEASE.to_owned(), lease)].into(),
        kubelets: nodes.map(|node| (node.to_owned(), 0)).into(),
        fence: None,
    };
    let look =
        Look { leads: true, servers: (1..=3).map(server).collect(), stored, run: "a".into() };
    let writers = [&nodes[..], &[LEASE]].concat();
    let mut world =
        World { look, verdict: Verdict::default(), began: Instant::now(), second: 0, writers };
    assert!(world.pass(30, &[], false).is_empty());
    world
}

impl World {
    /// Lets seconds pass in which these servers are silent. Returns what was done, and when.
    fn pass(&mut self, seconds: u64, silent: &[&str], is_off: bool) -> Vec<String> {
        let mut done = Vec::new();
        for passed in 1..=seconds {
            self.second += 1;
            for server in &mut self.look.servers {
                let longer = server.silent_for + Duration::from_secs(1);
                let is_silent = silent.contains(&server.name.as_str());
                server.silent_for = if is_silent { longer } else { Duration::ZERO };
                server.is_off = is_off && !server.is_heard();
            }
            self.write();
            let now = self.began + Duration::from_secs(self.second);
            for action in self.verdict.decide(now, &self.look) {
                done.push(format!("{passed}: {}", self.carry_out(action)));
            }
        }
        done
    }

    fn write(&mut self) {
        let (stored, revision) = (&mut self.look.stored, i64::try_from(self.second).unwrap());
        if self.writers.contains(&LEASE) && revision % 3 == 0 {
            stored.leases.get_mut(LEASE).unwrap().revision = revision;
        }
        for (node, at) in &mut stored.kubelets {
            if self.writers.contains(&node.as_str()) && revision % 10 == 0 {
                *at = revision;
            }
        }
    }

    fn carry_out(&mut self, action: Action) -> String {
        match action {
            Action::Release { board, leases, fence } => {
                let lease = self.look.stored.leases.get_mut(LEASE).unwrap();
                assert_eq!(leases, [(LEASE.to_owned(), lease.revision)]);
                lease.holder.clear();
                format!("{} {board}", if fence.is_some() { "fence" } else { "release" })
            }
            Action::Mark { node, kubelet, .. } => {
                self.verdict.marked(&node, kubelet);
                format!("mark {node}")
            }
            Action::Lift { fence } => {
                assert_eq!(self.look.stored.fence.take(), Some(fence));
                "lift".to_owned()
            }
        }
    }

    fn stop(&mut self, writers: &[&str]) {
        self.writers.retain(|writer| !writers.contains(writer));
    }

    fn report(&mut self, number: usize) -> &mut Report {
        self.look.servers[number - 1].report.as_mut().unwrap()
    }

    fn terms(&mut self, number: usize) -> &mut LeasePolicy {
        self.report(number).terms.as_mut().unwrap()
    }
}

#[test]
fn board_that_is_off_is_marked_after_8_s_and_loses_its_leases_behind_a_fence() {
    let mut other = world("pi-3");
    other.stop(&["pi-2"]);
    assert_eq!(other.pass(60, &["pi-2"], true), ["8: mark pi-2"]);

    let mut holder = world("pi-2");
    holder.stop(&["pi-2", LEASE]);
    assert_eq!(holder.pass(60, &["pi-2"], true), ["8: fence pi-2", "8: mark pi-2"]);
}

#[test]
fn what_leaves_a_doubt_about_the_holder_or_the_fence_releases_nothing() {
    type Arise = fn(&mut World);
    let doubts: [(&str, Arise); 7] = [
        ("an older release may lead", |world| world.look.servers[2].report = None),
        ("two boards have one host name", |world| world.terms(3).host = "pi-2".into()),
        ("the name only begins alike", |world| world.terms(2).host = "pi".into()),
        ("the owner times the lease", |world| world.terms(2).leases.clear()),
        ("K3s is its owner's", |world| world.report(2).terms = None),
        ("K3s runs with other arguments", |world| {
            world.look.stored.leases.get_mut(LEASE).unwrap().seconds = 15;
        }),
        ("it is still renewed", |world| world.writers.push(LEASE)),
    ];
    for (doubt, arise) in doubts {
        let mut world = world("pi-2");
        world.stop(&["pi-2", LEASE]);
        arise(&mut world);
        assert_eq!(world.pass(60, &["pi-2"], true), ["8: mark pi-2"], "{doubt}");
    }
}

#[test]
fn follower_does_nothing_but_knows_enough_when_it_is_elected() {
    let mut world = world("pi-2");
    world.stop(&["pi-2", LEASE]);
    world.look.leads = false;
    assert!(world.pass(10, &["pi-2"], true).is_empty());
    world.look.leads = true;
    assert_eq!(world.pass(5, &["pi-2"], true), ["1: fence pi-2", "1: mark pi-2"]);
}

#[test]
fn datastore_that_is_away_while_its_host_answers_is_left_to_kubernetes() {
    for holder in ["pi-2", "pi-3"] {
        let mut world = world(holder);
        world.stop(if holder == "pi-2" { &["pi-2", LEASE] } else { &["pi-2"] });
        assert!(world.pass(120, &["pi-2"], false).is_empty(), "{holder}");
    }
}

#[test]
fn switch_that_was_off_costs_nothing_although_one_port_comes_back_later() {
    for seconds in [5, 60] {
        let mut world = world("pi-2");
        let writers = std::mem::take(&mut world.writers);
        assert!(world.pass(seconds, &["pi-2", "pi-3"], true).is_empty());
        assert!(world.pass(3, &["pi-2"], true).is_empty());
        world.writers = writers;
        assert!(world.pass(60, &[], false).is_empty());
    }
}

#[test]
fn silent_kubelet_is_marked_after_25_s_in_which_it_could_have_written() {
    let mut calm = world("pi-2");
    calm.stop(&["worker"]);
    assert_eq!(calm.pass(60, &[], false), ["25: mark worker"]);
    calm.writers.push("worker");
    assert!(calm.pass(10, &[], false).is_empty());
    calm.stop(&["worker"]);
    assert_eq!(calm.pass(60, &[], false), ["25: mark worker"], "and again the next time");

    let mut pause = world("pi-2");
    pause.stop(&["worker"]);
    pause.report(3).card_pauses = true;
    assert!(pause.pass(25, &[], false).is_empty());
    pause.report(3).card_pauses = false;
    assert_eq!(pause.pass(60, &[], false), ["26: mark worker"]);

    let mut no_api_server = world("pi-2");
    no_api_server.writers.clear();
    assert!(no_api_server.pass(120, &[], false).is_empty());
}

#[test]
fn kubelet_gets_a_minute_more_when_its_server_may_be_the_one_that_has_gone() {
    let mut world = world("pi-3");
    world.stop(&["pi-2", "worker"]);
    assert_eq!(world.pass(120, &["pi-2"], true), ["8: mark pi-2", "87: mark worker"]);
}

#[test]
fn server_has_25_s_for_its_kubelet_after_its_k3s_is_back_whatever_its_node_is_called() {
    let mut world = world("pi-3");
    world.look.servers[1].name = "other".into();
    world.stop(&["pi-2"]);
    world.look.servers[1].is_k3s_away = true;
    assert!(world.pass(120, &[], false).is_empty());
    world.look.servers[1].is_k3s_away = false;
    assert_eq!(world.pass(60, &[], false), ["26: mark pi-2"]);
}

#[test]
fn grace_period_of_the_owner_on_any_server_leaves_all_nodes_to_kubernetes() {
    let mut world = world("pi-3");
    world.terms(3).marks_nodes = false;
    world.stop(&["pi-2", "worker"]);
    assert!(world.pass(60, &["pi-2"], true).is_empty());
}

#[test]
fn own_lease_and_fence_go_when_their_k3s_has_ended_and_not_when_it_waits() {
    let mut world = world("pi-1");
    world.look.leads = false;
    world.stop(&[LEASE]);
    world.look.stored.fence = Some(7);
    assert!(world.pass(40, &[], false).is_empty());
    world.look.run = "b".into();
    assert_eq!(world.pass(5, &[], false), ["1: lift", "1: release pi-1"]);

    world.look.stored.leases.get_mut(LEASE).unwrap().holder = "pi-1_b".into();
    world.look.stored.fence = Some(8);
    assert!(world.pass(40, &[], false).is_empty(), "both are of the K3s that runs now");
}
