//! A cluster of three servers and a worker, second by second, as its leader `pi-1` sees it.

use super::*;
use k3s_server_k3s::handover::lease_policy::{CONTROLLER_MANAGER_LEASE as LEASE, Owners};

const NODES: [&str; 4] = ["pi-1", "pi-2", "pi-3", "worker"];

struct World {
    look: Look,
    verdict: Verdict,
    began: Instant,
    second: u64,
    /// Whose writes arrive: Nodes, and the controller manager's lease.
    writers: Vec<&'static str>,
    /// The other servers find off what this one does.
    others_agree: bool,
}

/// Nothing was seen yet, and the controller manager's lease names this board.
fn booted(holder: &str) -> World {
    let server = |number: u64| {
        let name = format!("pi-{number}");
        let report = Some(Report {
            terms: Some(Owners::default().terms(&name, &name)),
            ..Report::default()
        });
        let (id, is_own) = (NodeId::new(number), number == 1);
        Server { id, name, is_own, is_voter: true, was_heard: true, report, ..Server::default() }
    };
    let lease = Lease { revision: 0, holder: format!("{holder}_a"), seconds: LEASE_SECONDS };
    let look = Look {
        leads: true,
        servers: (1..=3).map(server).collect(),
        nodes: NODES.map(|node| (node.to_owned(), Signs::default())).into(),
        leases: [(LEASE.to_owned(), lease)].into(),
        fence: None,
        run: "a".into(),
    };
    let (writers, began) = ([&NODES[..], &[LEASE]].concat(), Instant::now());
    World { look, verdict: Verdict::default(), began, second: 0, writers, others_agree: true }
}

/// All is well.
fn world(holder: &str) -> World {
    let mut world = booted(holder);
    assert!(world.pass(30, &[], Reach::Off).is_empty());
    world
}

impl World {
    /// Lets seconds pass in which these boards say nothing, and their hosts are found like this
    /// from the second second on. Returns what was done, and when.
    fn pass(&mut self, seconds: u64, silent: &[&str], found: Reach) -> Vec<String> {
        let mut done = Vec::new();
        for passed in 1..=seconds {
            self.second += 1;
            let now = self.began + Duration::from_secs(self.second);
            let reach = |name: &str, before: Reach| match silent.contains(&name) {
                true if passed == 1 => before,
                true => found,
                false => Reach::Answers,
            };
            for (name, signs) in &mut self.look.nodes {
                signs.reach = reach(name, signs.reach);
            }
            self.write();
            for server in &mut self.look.servers {
                server.reach = reach(&server.name, server.reach);
                server.is_heard = server.reach == Reach::Answers;
                if let Some(report) = server.report.as_mut().filter(|_| self.others_agree) {
                    report.off = self.verdict.found_off(now);
                }
            }
            for action in self.verdict.decide(now, &self.look) {
                done.push(format!("{passed}: {}", self.carry_out(action)));
            }
        }
        done
    }

    fn write(&mut self) {
        let revision = i64::try_from(self.second).unwrap();
        if self.writers.contains(&LEASE) && revision % 3 == 0 {
            self.look.leases.get_mut(LEASE).unwrap().revision = revision;
        }
        for (node, signs) in &mut self.look.nodes {
            if self.writers.contains(&node.as_str()) && revision % 10 == 0 {
                signs.kubelet = revision;
            }
        }
    }

    fn carry_out(&mut self, action: Action) -> String {
        match action {
            Action::Release { board, leases, fence } => {
                let lease = self.look.leases.get_mut(LEASE).unwrap();
                assert_eq!(leases, [(LEASE.to_owned(), lease.revision)]);
                lease.holder.clear();
                format!("{} {board}", if fence.is_some() { "fence" } else { "release" })
            }
            Action::Mark { node, kubelet, mark } => {
                self.node(&node).mark = mark.map(|mark| (mark, kubelet));
                format!("{} {node}", mark.map_or("Back".to_owned(), |mark| format!("{mark:?}")))
            }
            Action::Evict { node, .. } => {
                self.verdict.evicted(&node);
                format!("evict {node}")
            }
            Action::Lift { fence } => {
                assert_eq!(self.look.fence.take(), Some(fence));
                "lift".to_owned()
            }
        }
    }

    /// These lose their power for a minute.
    fn dies(&mut self, writers: &[&str]) -> Vec<String> {
        self.stop(writers);
        self.pass(60, writers, Reach::Off)
    }

    fn stop(&mut self, writers: &[&str]) {
        self.writers.retain(|writer| !writers.contains(writer));
    }

    fn node(&mut self, name: &str) -> &mut Signs {
        self.look.nodes.get_mut(name).unwrap()
    }

    fn report(&mut self, number: usize) -> &mut Report {
        self.look.servers[number - 1].report.as_mut().unwrap()
    }

    fn terms(&mut self, number: usize) -> &mut LeasePolicy {
        self.report(number).terms.as_mut().unwrap()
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
        assert_eq!(world.pass(20, &[], Reach::Off), ["10: Back worker"]);
    }
}

#[test]
fn board_that_answers_is_left_to_kubernetes_however_long_its_k3s_or_its_datastore_is_away() {
    for (board, found) in
        [("worker", Reach::Answers), ("pi-2", Reach::Answers), ("pi-2", Reach::Unknown)]
    {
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

    let done = world("pi-3").pass(60, &["worker"], Reach::Off);
    assert!(!done.iter().any(|one| one.contains("evict")), "{done:?}");
}

#[test]
fn board_that_shuts_down_leaves_its_services_at_once_and_keeps_its_pods() {
    let mut world = world("pi-3");
    world.node("worker").goes_down = true;
    assert_eq!(world.pass(1, &[], Reach::Off), ["1: ShutDown worker"]);
    world.node("worker").goes_down = false;
    assert_eq!(world.dies(&["worker"]), [""; 0]);
}

#[test]
fn server_that_shuts_down_marks_itself_and_releases_only_the_leases_of_a_k3s_that_has_ended() {
    for (run, expected) in [("a", &["ShutDown pi-1"][..]), ("", &["ShutDown pi-1", "release pi-1"])]
    {
        let mut world = world("pi-1");
        world.look.run = run.into();
        let done: Vec<_> =
            world.look.farewell().into_iter().map(|it| world.carry_out(it)).collect();
        assert_eq!(done, expected);
    }
}

#[test]
fn after_a_blackout_late_boards_leave_their_services_and_keep_their_pods() {
    let mut all_off = booted("pi-3");
    (all_off.look.servers[2].was_heard, all_off.look.servers[2].report) = (false, None);
    assert_eq!(all_off.dies(&["pi-3", LEASE]), ["8: fence pi-3", "8: Off pi-3"]);

    let mut one_stayed_on = world("pi-1");
    assert_eq!(one_stayed_on.dies(&["pi-2", "pi-3"]), [""; 0]);
    assert_eq!(one_stayed_on.pass(60, &["pi-3"], Reach::Off), ["7: Off pi-3"]);
}

#[test]
fn nothing_moves_when_half_of_the_boards_are_off_or_the_only_server_reaches_none() {
    assert_eq!(world("pi-3").dies(&["pi-2", "worker"]), ["8: Off pi-2", "8: Off worker"]);

    let mut alone = world("pi-1");
    alone.look.servers.truncate(1);
    assert_eq!(alone.dies(&["pi-2", "pi-3", "worker"]), [""; 0]);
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
            world.look.leases.get_mut(LEASE).unwrap().seconds = 15;
        }),
        ("it is still renewed", |world| world.writers.push(LEASE)),
    ];
    for (doubt, arise) in doubts {
        let mut world = world("pi-2");
        world.stop(&[LEASE]);
        arise(&mut world);
        assert!(!world.dies(&["pi-2"]).iter().any(|one| one.contains("fence")), "{doubt}");
    }
}

#[test]
fn follower_does_nothing_but_knows_enough_when_it_is_elected() {
    let mut world = world("pi-2");
    world.look.leads = false;
    assert!(world.dies(&["pi-2", LEASE]).is_empty());
    world.look.leads = true;
    assert_eq!(
        world.pass(5, &["pi-2"], Reach::Off),
        ["1: fence pi-2", "1: Off pi-2", "2: evict pi-2"]
    );
}

#[test]
fn switch_that_was_off_costs_nothing_although_some_ports_come_back_later() {
    for seconds in [5, 60] {
        let mut world = world("pi-2");
        let writers = std::mem::take(&mut world.writers);
        assert!(world.pass(seconds, &NODES[1..], Reach::Off).is_empty());
        assert!(world.pass(5, &["pi-2", "worker"], Reach::Off).is_empty());
        world.writers = writers;
        assert!(world.pass(60, &[], Reach::Off).is_empty());
    }
}

#[test]
fn grace_period_of_the_owner_on_any_server_leaves_all_nodes_to_kubernetes() {
    let mut world = world("pi-3");
    world.terms(3).marks_boards = false;
    assert!(world.dies(&["pi-2"]).is_empty());
}

#[test]
fn own_lease_and_fence_go_when_their_k3s_has_ended_and_not_when_it_waits() {
    let mut world = world("pi-1");
    world.look.leads = false;
    world.stop(&[LEASE]);
    world.look.fence = Some(7);
    assert!(world.pass(40, &[], Reach::Off).is_empty());
    world.look.run = "b".into();
    assert_eq!(world.pass(5, &[], Reach::Off), ["1: lift", "1: release pi-1"]);

    world.look.leases.get_mut(LEASE).unwrap().holder = "pi-1_b".into();
    world.look.fence = Some(8);
    assert!(world.pass(40, &[], Reach::Off).is_empty(), "both are of the K3s that runs now");
}
