//! The servers of one cluster, with all their files in one temporary directory.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use super::lan::Lan;
use super::load;
use super::machine::{Machine, until};
use super::subnet::Subnet;

/// Servers that form one cluster.
#[derive(Debug)]
pub struct Cluster {
    pub machines: Vec<Machine>,
    subnet: Subnet,
    // The last field, so that it is dropped after the processes that write into it.
    dir: TempDir,
}

impl Cluster {
    /// Creates a cluster without machines.
    pub fn empty() -> Self {
        load::reserve(3);
        let dir = tempfile::tempdir().unwrap();
        Self { machines: Vec::new(), subnet: Subnet::new(), dir }
    }

    /// Starts a cluster of `count` servers, of which all but the first join at the same time.
    /// `lines` are added to every server's configuration.
    pub fn of(count: usize, lines: &str) -> Self {
        Self::with(count, lines, |_| ())
    }

    /// Starts a cluster like [`Self::of`], and calls `prepare` on each machine before its first
    /// start.
    pub fn with(count: usize, lines: &str, prepare: impl Fn(&mut Machine)) -> Self {
        let mut cluster = Self::empty();
        for _ in 0..count {
            prepare(cluster.add());
        }
        cluster.bootstrap(lines);
        cluster
    }

    /// Starts a cluster with one server in each network namespace of `lan`.
    pub fn of_places(lan: &Lan, count: usize) -> Self {
        Self::in_places(lan, count, false)
    }

    /// Starts a cluster like [`Self::of_places`], whose servers detect their own addresses.
    pub fn that_finds_addresses(lan: &Lan, count: usize) -> Self {
        Self::in_places(lan, count, true)
    }

    fn in_places(lan: &Lan, count: usize, finds_address: bool) -> Self {
        let mut cluster = Self::empty();
        for at in 0..count {
            let machine = cluster.add();
            machine.address = lan.address(at);
            machine.place = Some(lan.place(at));
            machine.finds_address = finds_address;
        }
        cluster.bootstrap("");
        cluster
    }

    fn bootstrap(&mut self, lines: &str) {
        let cluster = self;
        let count = cluster.machines.len();
        cluster.machines[0].configure(&format!("cluster-init: true\n{lines}"));
        let bootstrapped = cluster.machines[0].up();
        for number in 1..count {
            let joining = cluster.machines[number].joining(&cluster.machines[0]);
            cluster.machines[number].configure(&format!("{joining}{lines}"));
            cluster.machines[number].start();
        }
        let joined: Vec<Duration> =
            cluster.machines.iter_mut().skip(1).map(Machine::ready).collect();
        println!("bootstrapped in {bootstrapped:?}, joined in {joined:?}");
        cluster.settled(count);
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub const fn subnet(&self) -> Subnet {
        self.subnet
    }

    /// Adds a machine that has no configuration yet.
    pub fn add(&mut self) -> &mut Machine {
        load::reserve(self.machines.len() + 1);
        let number = u8::try_from(self.machines.len() + 1).unwrap();
        let machine =
            Machine::new(self.dir.path(), &format!("pi-{number}"), self.subnet.address(number));
        self.machines.push(machine);
        self.machines.last_mut().unwrap()
    }

    /// Stops every running server, each of which must exit cleanly.
    pub fn stop(mut self) {
        self.machines.iter_mut().filter(|machine| machine.runs()).for_each(Machine::stop);
    }

    /// Returns a machine that is running.
    pub fn any(&self) -> &Machine {
        self.machines.iter().find(|machine| machine.runs()).expect("a machine that runs")
    }

    /// Waits until a server reports itself as the leader, and returns its position.
    pub fn leader(&self) -> usize {
        until("a leader", || {
            self.machines.iter().position(|machine| machine.runs() && machine.leads())
        })
    }

    /// Returns the positions of the running servers other than the leader.
    pub fn followers(&self) -> Vec<usize> {
        let leader = self.leader();
        let all = 0..self.machines.len();
        all.filter(|at| *at != leader && self.machines[*at].runs()).collect()
    }

    /// Returns all positions except `leader`, whether those servers run or not.
    pub fn followers_without(&self, leader: usize) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| *at != leader).collect()
    }

    /// Waits until the cluster has this many voters and no learner.
    pub fn settled(&self, voters: usize) {
        until(&format!("{voters} voters"), || {
            // A server that is being resynced refuses to list the members.
            let members = self.any().kv().members()?;
            let is_settled = members.len() == voters && members.iter().all(|it| !it.is_learner);
            if is_settled { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }

    /// Asserts that a linearizable read through each running server returns this value.
    pub fn all_have(&self, key: &str, value: &str) {
        for machine in self.machines.iter().filter(|machine| machine.runs()) {
            assert_eq!(machine.value(key), value, "{key} on {}", machine.name);
        }
    }

    /// Writes through every server, and reads all these writes through every server.
    pub fn serves(&self, round: &str) {
        for machine in self.machines.iter().filter(|machine| machine.runs()) {
            machine.put(&format!("serves/{}", machine.name), round);
        }
        for machine in self.machines.iter().filter(|machine| machine.runs()) {
            self.all_have(&format!("serves/{}", machine.name), round);
        }
    }
}

/// Returns the members as `etcdctl member list` prints them.
pub fn members(machine: &Machine) -> Vec<Value> {
    machine.json(&["member", "list"])["members"].as_array().cloned().unwrap_or_default()
}
