//! Scenarios in which a link stays slow or narrow. A connected majority must serve: no call through
//! any running voter may fail, except while the leader changes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use k3s_server::raft::Role;
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;
use tokio::time::sleep;

use super::Scenario;
use crate::client::call_like_kubernetes;
use crate::machine::{Machine, NodeHandle};
use crate::slow_links::{LARGE_BYTES, SlowLink};

/// The beginning of these scenarios' names.
pub(super) const PREFIX: &str = "a_majority_serves_with_";

/// The time for which the clients call in each phase.
const PHASE: Duration = Duration::from_secs(20);

/// The interval at which a write and a read begin through each voter.
const CALL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time after which K3s' etcd replaces a dead leader. It may lose any call that begins
/// earlier.
const ETCD_ELECTION: Duration = Duration::from_secs(5);

/// The time that a server gets to start or to join.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The servers that have the slow link.
#[derive(Clone, Copy, Debug)]
enum Affected {
    Leader,
    Follower,
    All,
}

impl Scenario {
    pub(super) async fn run_slow_link_scenario(&mut self, name: &str) -> Result<(), String> {
        let (link, affected) = match name.strip_prefix(PREFIX) {
            Some("a_distant_leader") => (SlowLink::MOST_DISTANT, Affected::Leader),
            Some("a_distant_follower") => (SlowLink::MOST_DISTANT, Affected::Follower),
            Some("all_servers_distant") => {
                (SlowLink::Distant(Duration::from_millis(600)), Affected::All)
            }
            Some("a_narrow_link_to_the_leader") => (SlowLink::NARROWEST, Affected::Leader),
            Some("a_narrow_link_to_a_follower") => (SlowLink::NARROWEST, Affected::Follower),
            _ => return Err("no such scenario".to_owned()),
        };

        let before = self.form(3).await?.node.status();
        let slow_nodes = match affected {
            Affected::Leader => vec![before.node],
            Affected::Follower => self.followers_of(before.node)[..1].to_vec(),
            Affected::All => self.cluster.ids(),
        };
        for node in &slow_nodes {
            self.cluster.sim.network.slow_down(*node, link);
        }

        self.check_calls("the link has become slow").await?;
        self.check_idle_cluster_serves().await?;
        self.check_large_object(before.node).await?;
        let statuses = self.cluster.statuses();
        if statuses.iter().any(|status| status.term != before.term) {
            return Err(format!("the slow link has caused an election: {statuses:?}"));
        }

        self.check_restart(slow_nodes[0], Machine::kill).await?;
        for end in [Machine::power_cut, Machine::kill] {
            let leader = self.cluster.leader().ok_or("no leader")?.node.status().node;
            self.check_restart(leader, end).await?;
        }
        self.check_join(link).await?;
        self.end().await
    }

    /// Checks single calls after pauses, in which only heartbeats keep the leader in office.
    async fn check_idle_cluster_serves(&mut self) -> Result<(), String> {
        for live in self.serving_voters() {
            for pause in [5_000, 5_300, 5_600] {
                sleep(Duration::from_millis(pause)).await;
                let tag = self.next_tag();
                if !call_like_kubernetes(&live, &self.history, Some(tag)).await? {
                    return Err(format!("a write has failed when idle: {:?}", live.node.status()));
                }
            }
        }
        Ok(())
    }

    /// Writes a large object through the leader, while the clients go on.
    async fn check_large_object(&mut self, leader: NodeId) -> Result<(), String> {
        let live = self.machine(leader).live().ok_or("the leader is down")?;
        // Use incompressible data.
        let mut value = vec![0; LARGE_BYTES];
        Random::new(self.written).fill(&mut value);

        let history = self.history.clone();
        let large = call_like_kubernetes(&live, &history, Some(value.into()));
        let (is_written, calls) = tokio::join!(large, self.check_calls("a large object"));
        calls?;
        if !is_written? {
            return Err("the large object was not written".to_owned());
        }

        let broken = live.node.broken_links();
        if !broken.is_empty() {
            return Err(format!("a slow link counts as broken: {broken:?}"));
        }
        Ok(())
    }

    async fn check_restart(&mut self, node: NodeId, end: fn(&Machine)) -> Result<(), String> {
        let machine = self.machine(node);
        end(&machine);
        sleep(ETCD_ELECTION).await;
        self.check_calls(&format!("node {node} has died")).await?;

        machine.start();
        self.wait_until_serving(&machine).await?;
        self.check_calls(&format!("node {node} has started again")).await
    }

    async fn check_join(&mut self, link: SlowLink) -> Result<(), String> {
        let machine = self.cluster.add_machine();
        self.cluster.sim.network.slow_down(machine.id, link);
        machine.start();
        if !self.cluster.admit(&machine, START_TIMEOUT).await {
            return Err(format!("the new server has not joined: {:?}", self.cluster.statuses()));
        }
        self.wait_until_serving(&machine).await?;
        self.check_calls("a server has joined").await
    }

    /// Waits for what the daemon waits for before it reports that it is ready.
    async fn wait_until_serving(&self, machine: &Machine) -> Result<(), String> {
        let started = self.cluster.wait(START_TIMEOUT, || machine.live()).await;
        let live = started.ok_or_else(|| format!("node {} has not started", machine.id))?;
        let deadline = (tokio::time::Instant::now() + START_TIMEOUT).into_std();
        let caught_up = live.node.catch_up(deadline).await;
        caught_up.map_err(|error| format!("node {} has not caught up: {error}", machine.id))
    }

    /// Writes and reads through every running voter for one [`PHASE`], and fails if a call does.
    async fn check_calls(&mut self, after: &str) -> Result<(), String> {
        let mut planned = Vec::new();
        let mut delay = Duration::ZERO;
        while delay < PHASE {
            for live in self.serving_voters() {
                planned.push((delay, live.clone(), Some(self.next_tag())));
                planned.push((delay, live, None));
            }
            delay += CALL_INTERVAL;
        }

        let history = &self.history;
        let calls = planned.into_iter().map(|(delay, live, tag)| async move {
            sleep(delay).await;
            let kind = if tag.is_some() { "write" } else { "read" };
            if call_like_kubernetes(&live, history, tag).await? {
                return Ok(());
            }
            Err(format!("a {kind} through node {} at {delay:?}", live.node.status().node))
        });

        let results: Vec<Result<(), String>> = join_all(calls).await;
        let failures: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        let Some(first) = failures.first() else { return Ok(()) };
        Err(format!(
            "{} of {} calls have failed after {after}, first {first}: {:?}",
            failures.len(),
            results.len(),
            self.cluster.statuses()
        ))
    }

    fn serving_voters(&self) -> Vec<NodeHandle> {
        let machines = self.cluster.machines();
        let running = machines.iter().filter_map(Machine::live);
        running.filter(|live| live.node.status().role != Role::Learner).collect()
    }

    fn next_tag(&mut self) -> Bytes {
        self.written += 1;
        Bytes::from(format!("slow-{}", self.written))
    }
}
