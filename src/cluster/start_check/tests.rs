//! Tests of nodes that check each other over an in-memory transport, each with its own log and
//! state.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use super::peer_records::{Incarnation, PeerRecords};
use super::requester::{StartupCheck, StartupCheckParts};
use super::{CheckResponder, LostState, RecordingTransport, StartupDecision, responder};
use crate::identity::{Identity, MembershipPhase};
use crate::token::Password;
use crate::token::rotation::Current;
use k3s_server_base::env::{BoxFuture, Env, host};
use k3s_server_base::limits;
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::{
    self as wire, AppendReply, Boot, ClusterChange, HelloReply, Retire, StoredMembership, VoteReply,
};
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term, Vote};
use k3s_server_raft::transport::{BoxStream, CallError, Method, Refused, StreamMethod, Transport};
use k3s_server_raft::{self as raft, Member};
use k3s_server_store::apply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{self, DrainOn, Store};
use k3s_server_store::wal::{self, LogRecord, Urgency, Wal};

const CLUSTER: ClusterId = ClusterId::new(0xc1);
const NODES: [u64; 3] = [1, 2, 3];

/// The reachable nodes, by address.
#[derive(Default)]
struct FakeNetwork(Mutex<BTreeMap<String, Arc<CheckResponder>>>);

/// One node's transport.
struct Connected {
    from: NodeId,
    network: Arc<FakeNetwork>,
}

impl Transport for Connected {
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        assert_eq!(method, Method::Hello);
        let found =
            to.peer_urls.first().and_then(|url| self.network.0.lock().unwrap().get(url).cloned());
        let from = self.from;
        Box::pin(async move {
            let responder =
                found.ok_or_else(|| CallError::Unreachable("connection refused".to_owned()))?;
            responder.answer(from, &request).await.map_err(CallError::Refused)
        })
    }

    fn stream(
        &self,
        _to: &Member,
        _method: StreamMethod,
        _requests: BoxStream<Bytes>,
    ) -> BoxFuture<'static, Result<BoxStream<Result<Bytes, CallError>>, CallError>> {
        Box::pin(async { Err(CallError::Unreachable("streams are not supported".to_owned())) })
    }

    fn runs(&self, member: &Member, incarnation: u64) -> BoxFuture<'static, bool> {
        let probe = super::wire::probe(CLUSTER, self.from, 0);
        let answer = self.call(member, Method::Hello, probe, Duration::ZERO);
        Box::pin(async move {
            let reply = answer.await.ok().and_then(|reply| HelloReply::decode(reply).ok());
            reply.is_some_and(|reply| reply.incarnation == incarnation)
        })
    }
}

/// A node's card.
struct Card {
    env: Env,
    id: u64,
    wal: Wal,
    store: Store,
    /// The records that the node collects during its check.
    peer_records: Arc<PeerRecords>,
    _dir: TempDir,
}

fn url(id: u64) -> String {
    format!("https://10.0.0.{id}:2380")
}

fn member(id: u64, url: String) -> Member {
    Member {
        id: NodeId::new(id),
        name: format!("pi-{id}"),
        peer_urls: vec![url],
        ..Member::default()
    }
}

fn membership(ids: &[u64]) -> StoredMembership {
    let members = ids
        .iter()
        .map(|id| wire::Member {
            id: *id,
            name: format!("pi-{id}"),
            peer_urls: vec![url(*id)],
            client_urls: vec![],
            ..wire::Member::default()
        })
        .collect();
    let configs = vec![wire::VoterSet { ids: ids.to_vec() }];
    let log_id = Some(wire::LogId { term: 1, leader: 1, index: 1 });
    StoredMembership { log_id, membership: Some(wire::Membership { configs, members }) }
}

fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId { term: Term::new(term), leader: NodeId::new(leader), index: LogIndex::new(index) }
}

fn vote(term: u64, node: u64) -> Vote {
    Vote { term: Term::new(term), node: NodeId::new(node), committed: false }
}

impl Card {
    /// All nodes have the same log and state: three voters, a vote in term 1, entries up to 9,
    /// start 4 of every node known.
    async fn new(id: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (env, path) = (host::env(), dir.path());
        let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&env, &path.join("state.redb"), &options).unwrap();
        let identity = wal::LogIdentity { cluster: CLUSTER, node: NodeId::new(id) };
        let options =
            wal::WalOptions { segment_bytes: 1 << 20, slots_min: 1, ..wal::WalOptions::default() };
        let opened = Wal::open(&env, &path.join("wal"), identity, options).await;
        let (wal, _, writer) = opened.unwrap();
        writer.spawn_thread().unwrap();
        let card = Self { env, id, wal, store, peer_records: Arc::default(), _dir: dir };
        card.store.write(|txn| txn.set_membership(&membership(&NODES).encode_to_vec())).unwrap();
        for id in NODES {
            card.change(Change::Boot(Boot { node: id, epoch: 4, ..Boot::default() }));
        }
        card.append(vec![LogRecord::Vote(vote(1, 1))]);
        for index in 4..10 {
            let payload = Bytes::from_static(&[0]);
            card.append(vec![LogRecord::Entry { id: log_id(1, 1, index), payload }]);
        }
        card
    }

    fn append(&self, records: Vec<LogRecord>) {
        self.wal.append(records, Urgency::Urgent, |_| {}).unwrap();
    }

    fn change(&self, change: Change) {
        let command = Command::Cluster(ClusterChange { change: Some(change) });
        self.store
            .write(|txn| {
                let index = txn.applied().map_or(1, |applied| applied.index.get() + 1);
                apply::apply(txn, log_id(1, 1, index), &command).map(drop)
            })
            .unwrap();
    }

    /// Starts to respond at an address.
    fn answer(&self, network: &Arc<FakeNetwork>, url: &str, incarnation: u64) -> Arc<PeerRecords> {
        let peer_records = Arc::clone(&self.peer_records);
        let parts = responder::ResponderParts {
            password: Current::new(Password::random(&self.env)),
            cluster: CLUSTER,
            node: NodeId::new(self.id),
            incarnation,
            epoch: 5,
            store: self.store.clone(),
            wal: self.wal.clone(),
            peer_records: Arc::clone(&peer_records),
            transport: self.transport(network),
            env: self.env.clone(),
            leader_silent_max: limits::leader_silent_max(limits::election_max(
                limits::ELECTION_MIN,
            )),
        };
        let responder = Arc::new(CheckResponder::new(parts).unwrap());
        network.0.lock().unwrap().insert(url.to_owned(), responder);
        peer_records
    }

    fn transport(&self, network: &Arc<FakeNetwork>) -> Arc<dyn Transport> {
        Arc::new(Connected { from: NodeId::new(self.id), network: Arc::clone(network) })
    }

    fn hello(
        &self,
        network: &Arc<FakeNetwork>,
        url: &str,
        epoch: u64,
        incarnation: u64,
    ) -> StartupCheck {
        self.hello_as(network, url, epoch, incarnation, MembershipPhase::Member, None)
    }

    fn hello_as(
        &self,
        network: &Arc<FakeNetwork>,
        url: &str,
        epoch: u64,
        incarnation: u64,
        phase: MembershipPhase,
        contacts: Option<StoredMembership>,
    ) -> StartupCheck {
        let node = NodeId::new(self.id);
        let asked = StartupCheckParts {
            env: &self.env,
            transport: self.transport(network),
            peer_records: Arc::clone(&self.peer_records),
            identity: Identity { cluster: CLUSTER, node, epoch, phase },
            incarnation,
            member: &member(self.id, url.to_owned()),
            store: &self.store,
            wal: &self.wal,
            contacts,
            compare: Arc::new(|flags| {
                (flags != b"ours").then(|| "service-cidr differs".to_owned())
            }),
        };
        StartupCheck::new(asked).unwrap()
    }
}

async fn cards() -> [Card; 3] {
    [Card::new(1).await, Card::new(2).await, Card::new(3).await]
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_that_lost_power_comes_back_whatever_the_order() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let (cards, network) = (cards().await, Arc::new(FakeNetwork::default()));
        let mut starting = Vec::new();
        for index in order {
            let card = &cards[index];
            card.answer(&network, &url(card.id), 0x100 + card.id);
            let hello = card.hello(&network, &url(card.id), 5, 0x100 + card.id);
            starting.push(tokio::spawn(hello.run()));
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        for start in starting {
            assert_eq!(start.await.unwrap(), StartupDecision::Proceed, "{order:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_three_waits_and_two_are_enough() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let waiting = tokio::spawn(a.hello(&network, &url(1), 5, 0x101).run());
    tokio::time::sleep(Duration::from_mins(10)).await;
    assert!(!waiting.is_finished(), "accepted without a quorum");
    b.answer(&network, &url(2), 0x102);
    assert_eq!(waiting.await.unwrap(), StartupDecision::Proceed);
}

/// Two of three servers were old images and have taken new ids before this one queried them. It
/// waits for a quorum that cannot form.
#[tokio::test(start_paused = true)]
async fn majority_with_lost_data_is_reported() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let mut hello = a.hello(&network, &url(1), 5, 0x101);
    b.answer(&network, &url(2), 0x102);
    a.answer(&network, &url(1), 0x101);
    let [second, third] = [Card::new(12).await, Card::new(13).await];
    third.answer(&network, &url(13), 0x10d);
    let place = Member { id: NodeId::new(13), ..member(3, url(13)) };
    a.peer_records.note_incarnation(place.id, 1, Incarnation { number: 13, member: place });
    assert_eq!(hello.round().await, StartupDecision::Proceed);
    assert_eq!(hello.lost_quorum_message(), None, "two of three are running");

    network.0.lock().unwrap().remove(&url(2));
    assert!(matches!(hello.round().await, StartupDecision::Wait { .. }));
    let text = hello.lost_quorum_message().unwrap();
    assert!(text.contains("lost data: pi-3; servers that do not respond"), "{text}");
    // The name is only in the peer's response.
    let place = Member { id: NodeId::new(12), ..member(2, url(12)) };
    second.peer_records.note_own(&place);
    second.answer(&network, &url(12), 0x10c);
    a.peer_records.note_addresses(Member { name: String::new(), ..place });
    assert!(matches!(hello.round().await, StartupDecision::Wait { .. }));
    let text = hello.lost_quorum_message().unwrap();
    assert!(text.contains("lost data: pi-2, pi-3; intact servers: pi-1"), "{text}");
}

/// Simulated seed 313: all nodes that this one knows have been replaced meanwhile, and the new
/// leader calls.
#[tokio::test(start_paused = true)]
async fn unknown_leader_is_queried_once_it_calls() {
    let ([a, b, c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let [moved_b, moved_c] = [12, 13].map(url);
    b.answer(&network, &moved_b, 0x102);
    c.answer(&network, &moved_c, 0x103);
    a.answer(&network, &url(1), 0x101);
    let waiting = tokio::spawn(a.hello(&network, &url(1), 5, 0x101).run());
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!waiting.is_finished(), "accepted without a quorum");

    let leader = raft::wire_member(&member(2, moved_b));
    let request =
        wire::FollowingRequest { vote: None, leader: Some(leader), room: true, resigns: false }
            .encode_to_vec();
    let responder = network.0.lock().unwrap()[&url(1)].clone();
    responder
        .check_member_request(NodeId::new(3), Method::Following, &request.clone().into())
        .unwrap();
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!waiting.is_finished(), "the decision used another peer's response");
    responder.check_member_request(NodeId::new(2), Method::Following, &request.into()).unwrap();
    assert_eq!(waiting.await.unwrap(), StartupDecision::Proceed);
}

/// Simulated seed 68. The leader can be reached by the others only; it remembers an entry that this
/// card has lost.
#[tokio::test(start_paused = true)]
async fn leader_is_awaited_only_while_it_contacts_its_followers() {
    let ([a, b, c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let leads = |id| LogRecord::Vote(Vote { committed: true, ..vote(1, id) });
    for card in [&a, &b, &c] {
        card.append(vec![leads(3)]);
    }
    b.answer(&network, &url(2), 0x102);
    let leader_contacts = {
        let network = Arc::clone(&network);
        tokio::spawn(async move {
            loop {
                let follower = network.0.lock().unwrap().get(&url(2)).cloned().unwrap();
                follower
                    .check_member_request(NodeId::new(3), Method::Append, &Bytes::new())
                    .unwrap();
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        })
    };
    let hello = a.hello(&network, &url(1), 5, 0x101);
    let waiting = tokio::spawn(hello.run());
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!waiting.is_finished(), "accepted without a response from the leader");
    c.answer(&network, &url(3), 0x103).note_acknowledged(NodeId::new(1), log_id(1, 3, 40), None);
    let decision = waiting.await.unwrap();
    assert_matches!(decision, StartupDecision::DataLost { what: LostState::Entry { .. }, .. });

    network.0.lock().unwrap().remove(&url(3));
    let waiting = tokio::spawn(a.hello(&network, &url(1), 6, 0x105).run());
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!waiting.is_finished(), "accepted without a response from the leader");
    leader_contacts.abort();
    assert_eq!(waiting.await.unwrap(), StartupDecision::Proceed);
}

/// Simulated seed 412: the only peer that responds has named its leader, and then stays silent for
/// a while.
#[tokio::test(start_paused = true)]
async fn response_from_an_earlier_round_does_not_count_towards_the_quorum() {
    let ([a, b, c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    for card in [&a, &b, &c] {
        card.append(vec![LogRecord::Vote(Vote { committed: true, ..vote(1, 3) })]);
    }
    b.answer(&network, &url(2), 0x102);
    let follower = network.0.lock().unwrap()[&url(2)].clone();
    follower.check_member_request(NodeId::new(3), Method::Append, &Bytes::new()).unwrap();
    let waiting = tokio::spawn(a.hello(&network, &url(1), 5, 0x101).run());
    tokio::time::sleep(Duration::from_millis(50)).await;
    network.0.lock().unwrap().clear();
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!waiting.is_finished(), "accepted without a response from the leader");
    c.answer(&network, &url(3), 0x103).note_acknowledged(NodeId::new(1), log_id(1, 3, 40), None);
    let decision = waiting.await.unwrap();
    assert_matches!(decision, StartupDecision::DataLost { .. });
}

/// Simulated seed 80: while this node was away, every member it knew was replaced.
#[tokio::test(start_paused = true)]
async fn members_that_joined_while_this_node_was_offline_are_found() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let newer = |ids: &[u64], index| StoredMembership {
        log_id: Some(wire::LogId { term: 1, leader: 1, index }),
        ..membership(ids)
    };
    let reported = |card: &Card, ids: &[u64], index| {
        let bytes = newer(ids, index).encode_to_vec();
        card.store.write(|txn| txn.set_membership(&bytes)).unwrap();
    };
    // The second one knows the fourth, the fourth one the fifth.
    let [fourth, fifth] = [Card::new(4).await, Card::new(5).await];
    reported(&b, &[1, 2, 4], 20);
    reported(&fourth, &[1, 4, 5], 30);
    reported(&fifth, &[1, 4, 5], 30);
    b.answer(&network, &url(2), 0x102);
    let waiting = tokio::spawn(a.hello(&network, &url(1), 5, 0x101).run());
    fifth.answer(&network, &url(5), 0x105);
    fourth.answer(&network, &url(4), 0x104);
    assert_eq!(waiting.await.unwrap(), StartupDecision::Proceed);
}

#[tokio::test(start_paused = true)]
async fn old_image_is_detected_by_its_epoch() {
    let ([a, b, c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    for card in [&b, &c] {
        card.answer(&network, &url(card.id), 0x100);
    }
    let decision = a.hello(&network, &url(1), 3, 0x101).run().await;
    let what = LostState::Epoch { here: 3, known: 4 };
    assert_matches!(decision, StartupDecision::DataLost { what: found, .. } if found == what);
}

/// The record of a start may be in the log only: the state's last checkpoint is minutes old.
#[tokio::test(start_paused = true)]
async fn epoch_that_is_only_in_the_log_is_reported() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    let change =
        ClusterChange { change: Some(Change::Boot(Boot { node: 1, epoch: 9, ..Boot::default() })) };
    let payload = Command::Cluster(change).encode().bytes().clone();
    b.append(vec![LogRecord::Entry { id: log_id(1, 1, 10), payload }]);
    b.answer(&network, &url(2), 0x102);
    let decision = a.hello(&network, &url(1), 7, 0x101).run().await;
    let what = LostState::Epoch { here: 7, known: 9 };
    assert_matches!(decision, StartupDecision::DataLost { what: found, .. } if found == what);
}

#[tokio::test(start_paused = true)]
async fn peers_detect_lost_votes_and_acknowledgements() {
    for (acknowledged, granted) in [(Some(log_id(1, 1, 20)), None), (None, Some(vote(4, 2)))] {
        let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
        let peer_records = b.answer(&network, &url(2), 0x102);
        let witness = RecordingTransport::new(b.transport(&network), Arc::clone(&peer_records));
        drop(witness);
        if let Some(acknowledged) = acknowledged {
            peer_records.note_acknowledged(NodeId::new(1), acknowledged, None);
        }
        if let Some(granted) = granted {
            peer_records.note_vote(NodeId::new(1), granted);
        }
        let decision = a.hello(&network, &url(1), 5, 0x101).run().await;
        assert_matches!(decision, StartupDecision::DataLost { .. });
    }
}

/// The leader has lost its vote for itself, which its followers have in their own logs.
#[tokio::test(start_paused = true)]
async fn lost_vote_of_a_leader_is_detected_by_its_followers() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    b.append(vec![LogRecord::Vote(Vote { committed: true, ..vote(6, 1) })]);
    b.answer(&network, &url(2), 0x102);
    let decision = a.hello(&network, &url(1), 5, 0x101).run().await;
    assert_matches!(decision, StartupDecision::DataLost { what: LostState::Vote { .. }, .. });
}

/// The original responds at its address while its copy starts at another one.
#[tokio::test(start_paused = true)]
async fn copy_is_refused_while_the_original_runs_and_a_restart_is_not() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    b.answer(&network, &url(2), 0x102);
    a.answer(&network, &url(1), 0x101);
    assert_eq!(a.hello(&network, &url(1), 5, 0x101).run().await, StartupDecision::Proceed);

    let copy = a.hello(&network, "https://10.0.0.77:2380", 6, 0x777).run().await;
    let StartupDecision::Duplicate { found, .. } = copy else { panic!("{copy:?}") };
    assert!(found.contains("pi-1") && found.contains("10.0.0.1"), "{found}");

    // The original restarts, first at its old address and then at a new one. Its old incarnation is
    // gone.
    a.answer(&network, &url(1), 0x105);
    assert_eq!(a.hello(&network, &url(1), 7, 0x105).run().await, StartupDecision::Proceed);
    network.0.lock().unwrap().remove(&url(1));
    a.answer(&network, "https://10.0.0.9:2380", 0x106);
    assert_eq!(
        a.hello(&network, "https://10.0.0.9:2380", 8, 0x106).run().await,
        StartupDecision::Proceed
    );
}

/// A server that has restarted since knows the starts of the original, but not where it runs.
#[tokio::test(start_paused = true)]
async fn copy_is_detected_even_if_the_original_has_contacted_only_one_server() {
    let ([a, b, c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    c.answer(&network, &url(3), 0x103);
    a.answer(&network, &url(1), 0x101);
    b.answer(&network, &url(2), 0x102);
    assert_eq!(a.hello(&network, &url(1), 5, 0x101).run().await, StartupDecision::Proceed);
    for card in [&b, &c] {
        card.change(Change::Boot(Boot { node: 1, epoch: 5, ..Boot::default() }));
    }

    b.peer_records.forget(NodeId::new(1));
    let copy = a.hello(&network, "https://10.0.0.77:2380", 5, 0x777).run().await;
    let StartupDecision::Duplicate { who, .. } = copy else { panic!("{copy:?}") };
    assert_eq!(who, NodeId::new(3));
}

#[tokio::test(start_paused = true)]
async fn removed_node_learns_which_peer_reported_it() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    b.change(Change::Retire(Retire { node: 1, reason: "removed by an operator".to_owned() }));
    b.answer(&network, &url(2), 0x102);
    let decision = a.hello(&network, &url(1), 5, 0x101).run().await;
    let reason = "removed by an operator".to_owned();
    assert_eq!(decision, StartupDecision::Retired { reason, who: NodeId::new(2) });
}

#[tokio::test(start_paused = true)]
async fn differing_flags_are_reported() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    b.change(Change::RecordFlags(wire::RecordFlags { flags: Bytes::from_static(b"theirs") }));
    b.answer(&network, &url(2), 0x102);
    let decision = a.hello(&network, &url(1), 5, 0x101).run().await;
    assert_matches!(decision, StartupDecision::FlagsDiffer { .. });
}

/// A joining node has no state, and finds the members through the contacts that it was given.
#[tokio::test(start_paused = true)]
async fn joiner_finds_the_members_by_its_contacts() {
    let (cards, network) = (cards().await, Arc::new(FakeNetwork::default()));
    cards[1].answer(&network, &url(2), 0x102);
    let mut joiner = Card::new(9).await;
    let dir = tempfile::tempdir().unwrap();
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    joiner.store = Store::open(&joiner.env, &dir.path().join("state.redb"), &options).unwrap();
    let phase = MembershipPhase::Joining { replaces: None };
    let contacts = Some(membership(&NODES));
    let hello = joiner.hello_as(&network, &url(9), 1, 0x109, phase, contacts);
    assert_eq!(hello.run().await, StartupDecision::Proceed);
}

#[tokio::test]
async fn another_clusters_and_malformed_hellos_are_refused() {
    let ([a, b, _c], network) = (cards().await, Arc::new(FakeNetwork::default()));
    b.answer(&network, &url(2), 0x102);
    let to = member(2, url(2));
    let hello = |cluster, id| wire::HelloRequest {
        cluster,
        self_: Some(wire::Member { id, ..wire::Member::default() }),
        ..wire::HelloRequest::default()
    };
    let transport = a.transport(&network);
    let call = |request: Bytes| transport.call(&to, Method::Hello, request, Duration::from_secs(1));
    let foreign = call(hello(0xbad, 1).encode_to_vec().into()).await;
    assert_matches!(foreign, Err(CallError::Refused(Refused::WrongCluster(_))));
    let other = call(hello(0xc1, 3).encode_to_vec().into()).await;
    assert_matches!(other, Err(CallError::Refused(Refused::Malformed(_))));
    let noise = call(Bytes::from_static(&[0xff; 9])).await;
    assert_matches!(noise, Err(CallError::Refused(Refused::Malformed(_))));
    assert!(call(hello(0xc1, 1).encode_to_vec().into()).await.is_ok());
}

/// A transport that responds to everything with the same bytes.
struct FixedReply(Bytes);

impl Transport for FixedReply {
    fn call(
        &self,
        _to: &Member,
        _method: Method,
        _request: Bytes,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let reply = self.0.clone();
        Box::pin(async move { Ok(reply) })
    }

    fn stream(
        &self,
        _to: &Member,
        _method: StreamMethod,
        _requests: BoxStream<Bytes>,
    ) -> BoxFuture<'static, Result<BoxStream<Result<Bytes, CallError>>, CallError>> {
        let replies = [Ok(self.0.clone())];
        let replies: BoxStream<_> = Box::pin(futures_util::stream::iter(replies));
        Box::pin(async move { Ok(replies) })
    }
}

#[tokio::test]
async fn recorder_keeps_only_durable_promises() {
    use futures_util::StreamExt;
    use wire::append_reply::Result as Appended;
    let appended =
        |result| Bytes::from(AppendReply { result: Some(result), hint: None }.encode_to_vec());
    let id = wire::LogId { term: 3, leader: 1, index: 7 };
    let acknowledged = appended(Appended::Appended(wire::Appended { upto: Some(id) }));
    let conflict = appended(Appended::Conflict(id));
    let voted = |granted| {
        let vote = Some(wire::Vote { term: 5, node: 1, committed: false });
        Bytes::from(VoteReply { vote, granted, last: None }.encode_to_vec())
    };
    let (no, node) = (Bytes::new(), NodeId::new(2));
    for (method, reply, expected) in [
        (Some(Method::Append), acknowledged.clone(), (Some(log_id(3, 1, 7)), None)),
        (Some(Method::Append), conflict, (None, None)),
        (Some(Method::Vote), voted(true), (None, Some(vote(5, 1)))),
        (Some(Method::Vote), voted(false), (None, None)),
        (Some(Method::PreVote), voted(true), (None, None)),
        (None, acknowledged, (Some(log_id(3, 1, 7)), None)),
        (Some(Method::Append), Bytes::from_static(&[0xff]), (None, None)),
    ] {
        let peer_records = Arc::new(PeerRecords::default());
        let witness =
            RecordingTransport::new(Arc::new(FixedReply(reply.clone())), Arc::clone(&peer_records));
        let to = member(2, url(2));
        match method {
            Some(method) => {
                let passed = witness.call(&to, method, no.clone(), Duration::ZERO).await;
                assert_eq!(passed.unwrap(), reply);
            }
            None => {
                let requests: BoxStream<Bytes> = Box::pin(futures_util::stream::empty());
                let stream = witness.stream(&to, StreamMethod::Append, requests).await;
                let passed: Vec<_> = stream.unwrap().collect().await;
                assert_eq!(passed, [Ok(reply)]);
            }
        }
        let known = peer_records.known(node);
        assert_eq!((known.acknowledged, known.vote), expected, "{method:?}");
    }
}

#[test]
fn records_keep_the_highest_values() {
    let (peer_records, node) = (PeerRecords::default(), NodeId::new(2));
    for index in [5, 9, 7] {
        peer_records.note_acknowledged(node, log_id(1, 1, index), None);
    }
    for term in [2, 4, 3] {
        peer_records.note_vote(node, vote(term, 1));
    }
    let known = peer_records.known(node);
    assert_eq!((known.acknowledged, known.vote), (Some(log_id(1, 1, 9)), Some(vote(4, 1))));
    peer_records.forget(node);
    assert_eq!(peer_records.known(node), super::peer_records::PeerRecord::default());
}

#[tokio::test]
async fn member_with_a_new_address_is_found_through_a_third_member() {
    let network = Arc::new(FakeNetwork::default());
    let (a, b, c) = (Card::new(1).await, Card::new(2).await, Card::new(3).await);
    c.answer(&network, &url(3), 30);
    // Both have moved, and contact the third node from their new addresses.
    for (card, moved) in [(&a, "https://10.9.9.1:2380"), (&b, "https://10.9.9.2:2380")] {
        card.answer(&network, moved, card.id * 10);
        card.hello(&network, moved, 5, card.id * 10).run().await;
    }
    let finder = super::ProbeClient {
        cluster: CLUSTER,
        node: NodeId::new(1),
        incarnation: 10,
        transport: a.transport(&network),
    };

    let seen = finder.members_seen_by(&member(3, url(3))).await;

    let found =
        seen.iter().find(|one| one.id == NodeId::new(2)).expect("the third node knows the member");
    assert_eq!(found.peer_urls, ["https://10.9.9.2:2380"]);
    assert!(
        finder.members_seen_by(&member(3, "https://10.9.9.3:2380".to_owned())).await.is_empty()
    );
}
