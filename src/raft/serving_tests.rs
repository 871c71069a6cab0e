//! Tests of a serving cluster in simulated time, with real logs and stores on simulated cards and
//! an in-memory network. This file contains the test cluster, and each submodule tests one subject.

mod fences;
mod leader_calls;
mod leaders;
mod lost_responses;
mod members;
mod pauses;
mod proposal_check;
mod reads;
mod waiting_writes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::change::{ChangeError, RetirementReason};
use super::leadership::leader_tasks::LeaderTask;
use super::runtime::seed_this_thread;
use super::storage::checkpoint::CheckpointPolicy;
use super::types::Membership;
use super::{Member, Node, NodeOptions, NodeParts, ProposeError, ReadError, Role};
use crate::test_network::TestNetwork;
use k3s_server_base::env::{BoxFuture, Clock, Env};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::node as wire;
use k3s_server_base::testkit::{FaultDisk, Random, SeededEntropy};
use k3s_server_base::types::{ByteCount, ClusterId, LogIndex, NodeId, Term};
use k3s_server_store::apply;
use k3s_server_store::command::{Class, Command};
use k3s_server_store::mvcc::{self, DrainOn, Store};
use k3s_server_store::wal::{self, Wal};

const CLUSTER: ClusterId = ClusterId::new(0xc1);
const DIR: &str = "/data";

const OPTIONS: NodeOptions = NodeOptions {
    heartbeat: Duration::from_millis(500),
    election_min: Duration::from_secs(2),
    election_max: Duration::from_secs(4),
    learner_silent_max: limits::LEARNER_SILENT_MAX,
    checkpoint: CheckpointPolicy {
        interval: limits::CHECKPOINT_INTERVAL,
        log_bytes: ByteCount::new(limits::CHECKPOINT_LOG_BYTES),
    },
};

/// Returns the runtime's simulated time, which does not advance while a task runs.
#[derive(Debug)]
struct RuntimeClock;

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl Clock for RuntimeClock {
    fn now(&self) -> Instant {
        now()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

fn member(id: NodeId) -> Member {
    Member { id, name: format!("pi-{}", id.get()), ..Member::default() }
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn deadline(after: Duration) -> Instant {
    now() + after
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    })
}

/// A simulated board: its card, the path below which the card hangs, and its node.
struct Board {
    hangs: watch::Sender<Option<PathBuf>>,
    node: Node,
}

struct Cluster {
    network: TestNetwork,
    boards: BTreeMap<NodeId, Board>,
}

/// Returns a card whose fsyncs take 5 ms, and block while the card hangs.
fn card(hangs: &watch::Sender<Option<PathBuf>>) -> FaultDisk {
    let disk = FaultDisk::with_dir(Path::new(DIR));
    let hangs = hangs.subscribe();
    disk.set_sync_delay(Some(Arc::new(move |path| {
        let (mut hangs, path) = (hangs.clone(), path.to_owned());
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let _gone =
                hangs.wait_for(|at| at.as_ref().is_none_or(|at| !path.starts_with(at))).await;
        })
    })));
    disk
}

async fn open(env: &Env, node: NodeId) -> (Wal, Store) {
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Task };
    let store = Store::open(env, &Path::new(DIR).join("state.redb"), &options).unwrap();
    let identity = wal::LogIdentity { cluster: CLUSTER, node };
    let options = wal::WalOptions {
        segment_bytes: 256 << 10,
        slots_min: 2,
        slots_max: 4,
        fill_pause: Duration::ZERO,
        ..wal::WalOptions::default()
    };
    let (wal, _, writer) =
        Wal::open(env, &Path::new(DIR).join("wal"), identity, options).await.unwrap();
    tokio::spawn(writer.run());
    (wal, store)
}

impl Cluster {
    /// Starts a cluster with this many voters. The first node bootstraps it, and the leader
    /// promotes the others.
    async fn of(voters: u64, seed: u64) -> Self {
        seed_this_thread(seed);
        let mut cluster = Self { network: TestNetwork::new(seed), boards: BTreeMap::new() };
        cluster.start(id(1)).await;
        cluster.node(1).bootstrap(&member(id(1))).await.unwrap();
        cluster.node(1).elect_if_alone().await.unwrap();
        for number in 2..=voters {
            cluster.start(id(number)).await;
            let added = cluster.node(1).add_learner(&member(id(number)), deadline(secs(10))).await;
            added.unwrap();
            cluster.until_voters(&(1..=number).collect::<Vec<_>>(), secs(20)).await;
        }
        cluster
    }

    async fn start(&mut self, id: NodeId) {
        let hangs = watch::Sender::new(None);
        let disk = card(&hangs);
        let entropy = Arc::new(SeededEntropy::new(id.get()));
        let env = Env { disk: Arc::new(disk), clock: Arc::new(RuntimeClock), entropy };
        let (wal, store) = open(&env, id).await;
        let (member, transport) = (member(id), self.network.transport(id));
        let parts = NodeParts {
            env,
            cluster: CLUSTER,
            member,
            wal,
            store,
            followers: vec![],
            transport,
            led_to: None,
        };
        let node = Node::start(parts, &OPTIONS).await.unwrap();
        self.network.join(id, Arc::new(node.clone()));
        self.boards.insert(id, Board { hangs, node });
    }

    fn node(&self, number: u64) -> &Node {
        &self.boards[&id(number)].node
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.boards.values().map(|board| &board.node)
    }

    fn hang(&self, id: NodeId, hangs: bool) {
        self.boards[&id].hangs.send_replace(hangs.then(|| DIR.into()));
    }

    /// Partitions a node from all others, in both directions.
    fn isolate(&self, id: NodeId) {
        for other in self.boards.keys().filter(|other| **other != id) {
            self.network.separate(id, *other);
        }
    }

    /// Returns the leader of the newest term that any node knows.
    fn leader(&self) -> Option<NodeId> {
        let newest = self.nodes().map(|node| node.status().term).max();
        let leaders = self.nodes().filter(|node| node.status().role == Role::Leader);
        leaders.map(Node::status).find(|status| Some(status.term) == newest).map(|s| s.node)
    }

    async fn until_leader(&self, wanted: impl Fn(NodeId) -> bool) -> NodeId {
        let give_up = deadline(secs(60));
        loop {
            if let Some(leader) = self.leader().filter(|leader| wanted(*leader)) {
                return leader;
            }
            assert!(now() < give_up, "no such leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the leader sees exactly these voters, and no learner.
    async fn until_voters(&self, voters: &[u64], within: Duration) {
        let wanted: BTreeSet<NodeId> = voters.iter().copied().map(id).collect();
        let give_up = deadline(within);
        loop {
            let leader = self.until_leader(|_| true).await;
            let members = self.boards[&leader].node.status().members;
            let ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
            if ids == wanted && members.iter().all(|member| !member.learner) {
                return;
            }
            assert!(now() < give_up, "{members:?}, expected voters {wanted:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the ids of the other nodes.
    fn others(&self, than: NodeId) -> Vec<NodeId> {
        self.boards.keys().copied().filter(|id| *id != than).collect()
    }

    async fn until_retired(&self, node: NodeId) {
        let give_up = deadline(secs(30));
        loop {
            let leader = &self.boards[&self.until_leader(|_| true).await].node;
            let record = apply::node(&leader.store().read().unwrap(), node).unwrap();
            if record.is_some_and(|record| record.retired) {
                return;
            }
            assert!(now() < give_up, "node {node} is not recorded as retired");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn write(node: &Node, key: &str, value: &str) {
    node.propose(put(key, value), deadline(secs(20))).await.unwrap();
}

/// Reads a key from the node's local store, which may be stale.
fn stored(node: &Node, key: &str) -> Option<(Bytes, i64)> {
    let view = node.store().read().unwrap();
    view.get(key.as_bytes(), None).unwrap().map(|kv| (kv.value, kv.version))
}

async fn read(node: &Node, key: &str) -> Result<Option<Bytes>, ReadError> {
    let _barrier = node.read_barrier(deadline(secs(5))).await?;
    Ok(stored(node, key).map(|(value, _)| value))
}

/// Writes 50 times a second through a follower for the time `during`. Returns the longest gap
/// between two responses.
async fn longest_gap(cluster: &Cluster, through: NodeId, during: Duration) -> Duration {
    let node = &cluster.boards[&through].node;
    let (end, mut last, mut longest) = (deadline(during), now(), Duration::ZERO);
    let mut number = 0;
    while now() < end {
        write(node, &format!("g{number}"), "v").await;
        longest = longest.max(now() - last);
        last = now();
        number += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    longest
}

/// Returns a write like those of a Kubernetes API server.
fn of_kubernetes() -> Command {
    let compare = vec![pb::Compare { key: "/registry/a".into(), ..Default::default() }];
    Command::Txn(pb::TxnRequest { compare, ..Default::default() })
}

/// Blocks a node's state machine for `duration`, as a read from its stalled card does.
fn block_state_machine(node: &Node, duration: Duration) {
    let node = node.clone();
    tokio::spawn(async move { node.block_state_machine(deadline(duration).into()).await });
}
