//! Scenarios in which the leader is lost under load, and no write may fail.
//!
//! Every server has clients that put, delete, swap, and grant and revoke leases. Some of their
//! requests are equal. The history shows that each write was applied exactly once, and that each
//! client got the result of its own.

use std::time::Duration;

use k3s_server::apply::Outcome;
use k3s_server::command::Command;
use k3s_server::limits;
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::raft::NodeOptions;
use k3s_server::raft::storage::checkpoint::CheckpointPolicy;
use k3s_server::testkit::Random;
use k3s_server::types::{ByteCount, NodeId};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{ELECTED_WITHIN, SYNC_TIME, Scenario};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::{CallResult, Contents};
use crate::late_requests::Phase;
use crate::machine::{Machine, NodeHandle, raft_options};

/// The prefix of these scenarios' names, which continue with `_of_3_` or `_of_5_` and the event.
pub(super) const PREFIX: &str = "no_write_fails";

/// The time that a server gives a write whose client has set no deadline.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

const CLIENTS_PER_SERVER: u64 = 3;
const CLIENT_PAUSE: Duration = Duration::from_millis(15);

/// The number of times that the event happens, each time at another point of the writes.
const ROUNDS: u64 = 4;

/// A way in which the writes lose their leader.
#[derive(Clone, Copy, Debug)]
enum Event {
    Kill,
    PowerCut,
    /// The leader's link pauses for just long enough to cause an election.
    Pause,
    /// The leader is cut off until its connections have timed out, and its card stalls meanwhile.
    Freeze,
    /// The leader receives writes, but its entries and responses do not leave it.
    Mute,
    /// The leader's entries arrive, but it hears nothing.
    Deaf,
    /// The next leader is lost too, as soon as it is elected.
    TwoChanges,
    /// The connections to the leader are reset, and it stays the leader.
    Reset,
    /// Writes arrive after later ones, and the leader stays.
    LateRequests,
    /// Writes arrive after their leader was replaced and then elected again.
    ElectedAgain,
}

impl Event {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "if_the_leader_is_killed" => Self::Kill,
            "if_the_leader_loses_power" => Self::PowerCut,
            "if_the_leader_pauses" => Self::Pause,
            "if_the_leader_freezes" => Self::Freeze,
            "if_the_leader_is_mute" => Self::Mute,
            "if_the_leader_is_deaf" => Self::Deaf,
            "in_two_changes_in_a_row" => Self::TwoChanges,
            "if_connections_are_reset" => Self::Reset,
            "if_requests_arrive_late" => Self::LateRequests,
            "if_the_leader_is_elected_again" => Self::ElectedAgain,
            _ => return None,
        })
    }
}

/// Returns options with which the log outlasts every event. The small log of the other scenarios
/// would make the former leader need a snapshot, after which its writes have unknown outcomes.
fn with_released_checkpoints() -> NodeOptions {
    let checkpoint = CheckpointPolicy {
        interval: limits::CHECKPOINT_INTERVAL,
        log_bytes: ByteCount::new(limits::CHECKPOINT_LOG_BYTES),
    };
    NodeOptions { checkpoint, ..raft_options() }
}

impl Scenario {
    /// Runs the scenario with this name, which starts with [`PREFIX`].
    pub(super) async fn run_failed_writes_scenario(&mut self, name: &str) -> Result<(), String> {
        let rest = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix("_of_"));
        let (members, event) = rest.and_then(|rest| rest.split_once('_')).ok_or("bad name")?;
        let members = members.parse().map_err(|_| "the name has no number of servers")?;
        let event = Event::named(event).ok_or("the name has no event")?;
        self.cluster = Cluster::new(self.world.clone(), with_released_checkpoints(), SYNC_TIME);
        if matches!(event, Event::LateRequests | Event::ElectedAgain) {
            self.cluster.sim.network.intercept_forwarded_writes();
        }
        self.form(members).await?;

        for round in 0..ROUNDS {
            let stop = watch::Sender::new(false);
            let writers = self.start_writers(&stop);
            sleep(Duration::from_millis(200 + 7 * round)).await;
            self.cause(event).await?;
            sleep(Duration::from_millis(300)).await;

            stop.send_replace(true);
            writers.join_all().await.into_iter().collect::<Result<(), _>>()?;
            self.cluster.machines().iter().for_each(Machine::start);
            self.until_converged().await?;
        }
        self.end().await
    }

    fn start_writers(&mut self, stop: &watch::Sender<bool>) -> JoinSet<Result<(), String>> {
        let mut writers = JoinSet::new();
        for live in self.cluster.machines().iter().filter_map(Machine::live) {
            for _ in 0..CLIENTS_PER_SERVER {
                self.written += 1;
                let client = Client {
                    number: self.written,
                    world: self.world.clone(),
                    cluster: self.cluster.clone(),
                    history: self.history.clone(),
                    random: Random::new(self.written),
                    renews: false,
                    pause: CLIENT_PAUSE,
                };
                let (live, stop) = (live.clone(), stop.subscribe());
                writers.spawn(async move {
                    tokio::select! {
                        biased;
                        // Nothing is promised to the clients of a server that does not stay up.
                        () = live.gone() => Ok(()),
                        result = write_until_stopped(client, &live, stop) => result,
                    }
                });
            }
        }
        writers
    }

    async fn cause(&self, event: Event) -> Result<(), String> {
        let leader = self.until_leader(|_| true).await?;
        let network = &self.cluster.sim.network;
        let followers = self.cluster.ids().into_iter().filter(|id| *id != leader);

        match event {
            Event::Kill => self.machine(leader).kill(),
            Event::PowerCut => self.machine(leader).power_cut(),
            Event::Pause => {
                self.cut_off(leader);
                sleep(Duration::from_millis(3_500)).await;
            }
            Event::Freeze => {
                self.cut_off(leader);
                self.machine(leader).card.stall(Duration::from_secs(8));
                sleep(Duration::from_secs(8)).await;
            }
            Event::Mute => {
                followers.for_each(|follower| network.cut(leader, follower));
                self.until_leader(|next| next != leader).await?;
            }
            Event::Deaf => {
                followers.for_each(|follower| network.cut(follower, leader));
                self.until_leader(|next| next != leader).await?;
            }
            Event::TwoChanges => {
                self.cut_off(leader);
                let next = self.until_leader(|next| next != leader).await?;
                network.heal();
                self.machine(next).power_cut();
            }
            Event::Reset => followers.for_each(|follower| network.reset(leader, follower)),
            Event::LateRequests => {
                network.late_requests().enter(Phase::Holding);
                sleep(Duration::from_millis(50)).await;
                network.late_requests().enter(Phase::Overtaking);
                sleep(Duration::from_millis(500)).await;
                network.late_requests().enter(Phase::Delivering);
            }
            Event::ElectedAgain => self.elect_again(leader).await?,
        }
        network.heal();
        Ok(())
    }

    /// Holds back the writes to the leader until it leads in a later term.
    async fn elect_again(&self, leader: NodeId) -> Result<(), String> {
        let late_requests = self.cluster.sim.network.late_requests();
        let node = self.machine(leader).live().ok_or("the leader is down")?.node;
        let other = self.cluster.ids().into_iter().find(|id| *id != leader).ok_or("no follower")?;

        late_requests.enter(Phase::Holding);
        sleep(Duration::from_millis(50)).await;
        for next in [other, leader] {
            let deadline = (Instant::now() + ELECTED_WITHIN).into_std();
            node.transfer_leader(next, deadline).await.map_err(|error| error.to_string())?;
            late_requests.enter(Phase::Overtaking);
            sleep(Duration::from_millis(500)).await;
        }
        late_requests.enter(Phase::Delivering);
        Ok(())
    }

    async fn until_leader(&self, is_wanted: impl Fn(NodeId) -> bool) -> Result<NodeId, String> {
        let leader = || Some(self.cluster.leader()?.node.status().node).filter(|id| is_wanted(*id));
        let leader = self.cluster.wait(ELECTED_WITHIN, leader).await;
        leader.ok_or_else(|| format!("no leader was elected: {:?}", self.cluster.statuses()))
    }

    async fn until_converged(&self) -> Result<(), String> {
        let converged = self.cluster.wait(ELECTED_WITHIN, || self.cluster.converged()).await;
        converged.map(drop).ok_or_else(|| format!("no convergence: {:?}", self.cluster.statuses()))
    }
}

/// Writes through one server, and returns an error at the first write that fails.
async fn write_until_stopped(
    mut client: Client,
    live: &NodeHandle,
    stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let server = live.node.status().node;
    let mut number = 0;
    while !*stop.borrow() {
        client.pause().await;
        number += 1;
        if client.random.percent(20) {
            let lease = i64::try_from(client.number << 32 | number).unwrap_or(i64::MAX);
            grant_and_revoke(live, lease).await?;
            continue;
        }

        let write = client.random_write(number, &Contents::new());
        let result = client.call(live, write, WRITE_TIMEOUT).await;
        if matches!(result, CallResult::Refused | CallResult::Unknown) {
            return Err(format!("a write through node {server} has failed: {result:?}"));
        }
    }
    Ok(())
}

/// Grants and revokes a lease. The store would refuse either command the second time.
async fn grant_and_revoke(live: &NodeHandle, id: i64) -> Result<(), String> {
    let grant = Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 });
    let revoke = Command::LeaseRevoke(pb::LeaseRevokeRequest { id });
    for command in [grant, revoke] {
        let kind = command.kind();
        let deadline = (Instant::now() + WRITE_TIMEOUT).into_std();
        let result = live.node.propose(command, deadline).await;
        if !matches!(result, Ok(Outcome { reply: Ok(_), .. })) {
            return Err(format!("the {kind} of lease {id} has failed: {result:?}"));
        }
    }
    Ok(())
}
