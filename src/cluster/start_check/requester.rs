//! Asks the other members what they remember of this node, until there is a verdict.
//!
//! # Invariants
//!
//! - Nothing is decided here but which nodes to ask, and when: see `verdict`.
//! - A verdict that no other answer can change ends it at once. The others wait for the members
//!   that have not answered, a welcome only a little, because one of them may remember more.
//! - Every round asks all members again, by the newest membership that an answer has brought, and
//!   also the nodes that call meanwhile: all others may have been replaced while this node was
//!   away, or while it asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;

use super::decision::{LocalState, LostState, PeerResponse, Restored, StartupDecision, decide};
use super::find::Finder;
use super::peer_records::{Incarnation, LackOfSpace, PeerRecords};
use super::sides::{Cause, Past, QUORUM_PATIENCE, Side};
use super::standpoint::{self, Standpoint};
use super::successor::Successor;
use super::wire;
use crate::identity::Identity;
use crate::start_check::lost_quorum::stranded;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::{HelloReply, HelloRequest, StoredMembership};
use k3s_server_base::types::NodeId;
use k3s_server_base::{announce, versions};
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{CallError, Method, Refused, Transport};
use k3s_server_raft::{self as raft, Leaving, Member};
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// How long one other may take. Longer than its own probe of an old incarnation.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a welcome waits for the rest.
const GRACE: Duration = Duration::from_secs(1);
/// Between two rounds.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LAST: Duration = Duration::from_secs(2);
/// Rounds between two lines of the journal.
const MENTION_EVERY: u32 = 8;
/// Calls that a successor has to miss to count as gone: a busy board misses the first.
const SUCCESSOR_CALLS: u32 = 3;
/// Room that a joiner needs beside the cluster's state, for what is written meanwhile.
const ROOM_SPARE: u64 = 4 << 20;

/// Compares recorded flags with this node's: how they differ, or `None`.
pub type CompareFlags = Arc<dyn Fn(&[u8]) -> Option<String> + Send + Sync>;

/// One question to all, under way.
pub struct StartupCheck {
    env: Env,
    transport: Arc<dyn Transport>,
    book: Arc<PeerRecords>,
    own: LocalState,
    /// Its name and addresses now.
    member: Member,
    request: Bytes,
    /// The members, by the newest membership known so far, without this one.
    others: Vec<Member>,
    compare: CompareFlags,
    said: BTreeMap<NodeId, PeerResponse>,
    finder: Finder,
    /// The member that has this node's place, as each of the others says.
    successors: BTreeMap<NodeId, Successor>,
    /// The restore that has called this node in this round.
    called: Option<Restored>,
    /// For how much more of the cluster's data its card needs room, if it joins.
    lacking_bytes: u64,
    store: Store,
}

/// Everything a [`StartupCheck`] works with.
pub struct StartupCheckParts<'a> {
    /// The world.
    pub env: &'a Env,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
    /// Where the others' incarnations are noted.
    pub book: Arc<PeerRecords>,
    /// This node's identity, with this start counted.
    pub identity: Identity,
    /// The number of this run of the process.
    pub incarnation: u64,
    /// Its name and addresses now.
    pub member: &'a Member,
    /// The state.
    pub store: &'a Store,
    /// The log.
    pub wal: &'a Wal,
    /// The members as they were told to a node that has no state yet: `join::contacts`.
    pub contacts: Option<StoredMembership>,
    /// When this node last had a quorum.
    pub served: Option<SystemTime>,
    /// Compares critical flags.
    pub compare: CompareFlags,
}

fn request(
    identity: Identity,
    incarnation: u64,
    member: &Member,
    own: &LocalState,
) -> HelloRequest {
    HelloRequest {
        cluster: identity.cluster.get(),
        epoch: identity.epoch,
        incarnation,
        wire_version_min: *versions::own().wire.start(),
        wire_version_max: *versions::own().wire.end(),
        release: versions::own().name.to_owned(),
        self_: Some(raft::wire_member(member)),
        vote: own.vote.map(wire::wire_vote),
        last: own.last.map(wire::wire_log_id),
        format: versions::own().format,
        ..HelloRequest::default()
    }
}

impl StartupCheck {
    /// Reads what this node has. The error says what cannot be read.
    pub fn new(asked: StartupCheckParts<'_>) -> Result<Self, String> {
        let StartupCheckParts {
            env,
            transport,
            book,
            identity,
            incarnation,
            member,
            store,
            wal,
            ..
        } = asked;
        let view = store.read().map_err(|error| error.to_string())?;
        let tail = stored::tail(&view, wal)?;
        let membership = match (tail.membership.log_id, asked.contacts) {
            (None, Some(contacts)) => contacts,
            (_, _) => tail.membership,
        };
        let mut known = tail.epochs;
        let nodes = apply::nodes(&view).map_err(|error| error.to_string())?;
        let mut past = Past::new(tail.resets, &nodes);
        // A reset stands in the log until this start applies it.
        let left = tail.retired.iter().filter(|(_, reason)| Leaving::was_reset(reason));
        past.left_behind.extend(left.map(|(node, _)| *node));
        for (node, record) in nodes {
            let epoch = known.entry(node).or_default();
            *epoch = record.epoch.max(*epoch);
        }
        let own = LocalState {
            node: identity.node,
            epoch: identity.epoch,
            vote: wal.hard_state().vote,
            last: stored::end(&view, wal),
            voters: wire::voters(&membership),
            known,
            past,
            served: asked.served,
            joining: identity.phase.joins(),
            wire_versions: versions::own().wire.clone(),
            format: versions::own().format,
        };
        let request = request(identity, incarnation, member, &own);
        if !own.joining {
            let known = own.known.keys().filter(|node| !own.past.left_behind.contains(node));
            book.meet(own.voters.members.iter().chain(known).copied());
        }
        book.note_own(member);
        let others = wire::others(&membership, identity.node);
        let (env, request) = (env.clone(), request.encode_to_vec().into());
        let (compare, said, successors) = (asked.compare, BTreeMap::new(), BTreeMap::new());
        let is_voter = own.voters.all().contains(&identity.node);
        let member = Member { learner: !is_voter, ..member.clone() };
        let (cluster, node) = (identity.cluster, identity.node);
        let finder = Finder { cluster, node, incarnation, transport: Arc::clone(&transport) };
        Ok(Self {
            env,
            transport,
            book,
            own,
            member,
            request,
            others,
            compare,
            said,
            finder,
            successors,
            called: None,
            lacking_bytes: 0,
            store: store.clone(),
        })
    }

    /// What this node has, as it is compared.
    pub const fn own(&self) -> &LocalState {
        &self.own
    }

    /// Asks until there is a verdict that is not to wait: never that one.
    pub async fn run(mut self) -> StartupDecision {
        let mut pause = PAUSE_FIRST;
        let (mut rounds, mut welcome, mut told) = (0u32, None, None);
        let patient_until = self.env.clock.now() + QUORUM_PATIENCE;
        loop {
            let verdict = self.round().await;
            if verdict == StartupDecision::Welcome && self.lacks_room() {
                self.env.clock.sleep(PAUSE_LAST).await;
                continue;
            }
            if verdict == StartupDecision::Welcome && self.is_anybody_silent() {
                // After a power cut all start at once, and the node that remembers more may be the
                // last to open its port.
                let now = self.env.clock.now();
                if now < *welcome.get_or_insert(now + GRACE) {
                    self.env.clock.sleep(PAUSE_FIRST).await;
                    continue;
                }
            }
            let StartupDecision::Wait { missing } = &verdict else {
                return self.check_successor(verdict).await;
            };
            if let Some(called) = self.called.take_if(|_| patient_until <= self.env.clock.now()) {
                return StartupDecision::Restored(called);
            }
            if rounds.is_multiple_of(MENTION_EVERY) {
                self.mention(missing);
                // In the first round others may still be starting.
                let text = self.stranded().filter(|text| 0 < rounds && told.as_ref() != Some(text));
                if let Some(text) = text {
                    announce!(EventId::MajorityForgot, "{text}");
                    told = Some(text);
                }
            }
            rounds = rounds.saturating_add(1);
            self.env.clock.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_LAST);
        }
    }

    /// A joiner without room would write until its card is full, be given up, and begin again.
    fn lacks_room(&self) -> bool {
        let needed = self.lacking_bytes + ROOM_SPARE;
        let free = self.env.disk.free_bytes(self.store.path()).unwrap_or(u64::MAX);
        let lacks = self.own.joining && 0 < self.lacking_bytes && free < needed;
        self.book.note_lack(lacks.then_some(LackOfSpace { needed, free }));
        lacks
    }

    /// Whether a node that may remember this node has not answered.
    fn is_anybody_silent(&self) -> bool {
        let others = self.others.iter().filter(|other| !other.learner);
        !self.own.joining && others.into_iter().any(|other| !self.said.contains_key(&other.id))
    }

    /// A node that was replaced is an old image like any other, if its successor is gone.
    async fn check_successor(&self, verdict: StartupDecision) -> StartupDecision {
        let StartupDecision::Retired { who, .. } = verdict else { return verdict };
        let Some(Successor { member, membership }) = self.successors.get(&who) else {
            return verdict;
        };
        for _ in 0..SUCCESSOR_CALLS {
            if !self.finder.answering(std::slice::from_ref(member)).await.is_empty() {
                return verdict;
            }
        }
        self.book.note_told(membership);
        StartupDecision::Amnesia { what: LostState::Member { known: member.id }, who }
    }

    fn mention(&self, missing: &BTreeSet<NodeId>) {
        let name = |node: &NodeId| {
            let other = self.others.iter().find(|other| other.id == *node);
            other.map_or_else(
                || node.to_string(),
                |other| format!("{} ({})", other.name, other.peer_urls.join(", ")),
            )
        };
        let names: Vec<String> = missing.iter().map(name).collect();
        tracing::info!(
            { fields::CODE } = "waiting-for-majority",
            "waiting for a majority of the servers before taking part; no answer yet from {}",
            names.join(", ")
        );
    }

    /// What to tell the operator, if the quorum that this node waits for cannot come: servers that
    /// have forgotten what they had promised are back under new ids, and ask to be let in.
    pub(super) fn stranded(&self) -> Option<String> {
        if self.own.joining {
            return None;
        }
        let answers = |id: NodeId| self.said.get(&id).is_some_and(|said| !said.earlier);
        let mut members = self.others.clone();
        members.push(self.member.clone());
        let is_member = |id: NodeId| members.iter().any(|member| member.id == id);
        let mut seen = self.book.seen();
        seen.retain(|seen| answers(seen.id) && !is_member(seen.id));
        let (mut forgot, mut there) = (BTreeSet::new(), BTreeSet::from([self.own.node]));
        for other in &self.others {
            if answers(other.id) {
                there.insert(other.id);
            } else if seen.iter().any(|seen| seen.name == other.name) {
                forgot.insert(other.id);
            }
        }
        stranded(&members, &forgot, &there)
    }

    /// Asks every known node once. What the others remembered in earlier rounds still counts.
    pub(super) async fn round(&mut self) -> StartupDecision {
        for said in self.said.values_mut() {
            said.earlier = true;
        }
        self.called = None;
        let mut calls: FuturesUnordered<_> = self
            .reachable()
            .into_iter()
            .map(|other| {
                let request = self.request.clone();
                let call = self.transport.call(&other, Method::Hello, request, CALL_TIMEOUT);
                async move { (other, call.await) }
            })
            .collect();
        let mut verdict = decide(&self.own, &self.said);
        let mut grace = None;
        loop {
            if verdict != StartupDecision::Welcome {
                grace = None;
            } else if grace.is_none() {
                grace = Some(self.env.clock.sleep(GRACE));
            }
            let answered = match &mut grace {
                None => calls.next().await,
                Some(over) => tokio::select! {
                    biased;
                    answered = calls.next() => answered,
                    () = over => None,
                },
            };
            let Some((other, result)) = answered else { return verdict };
            self.note(&other, result);
            verdict = decide(&self.own, &self.said);
            if !verdict.may_change() {
                return verdict;
            }
        }
    }

    /// Nodes that have called this one since it started, and the other members: the known ones may
    /// all have moved or been replaced.
    fn reachable(&self) -> Vec<Member> {
        let mut reachable = self.book.seen();
        reachable.retain(|seen| seen.id != self.own.node);
        for other in &self.others {
            if reachable.iter().all(|seen| seen.id != other.id) {
                reachable.push(other.clone());
            }
        }
        // A restored server on a new card answers where its old card did.
        for id in self.transport.strangers() {
            if reachable.iter().all(|known| known.id != id) {
                reachable.push(Member { id, ..Member::default() });
            }
        }
        reachable
    }

    /// A newer membership counts from the next round on, if it continues what this node has.
    fn learn(&mut self, reply: &HelloReply) {
        if let Some(membership) = &reply.membership {
            let members = &wire::voters(membership).members;
            if !self.own.joining && !members.contains(&self.own.node) {
                return;
            }
            if !self.own.joining {
                self.book.meet(members.iter().copied());
                self.book.note_told(membership);
            }
            let said = self.said.values().map(|said| said.voters.log_id);
            if said.fold(self.own.voters.log_id, Option::max) < wire::voters(membership).log_id {
                self.others = wire::others(membership, self.own.node);
            }
        }
    }

    /// What an answer says of this node. Across a reset that is only whether this one is out.
    fn read(&mut self, other: &Member, reply: HelloReply) -> Option<PeerResponse> {
        let said = wire::said(&reply, None);
        let out = |words| {
            let retired = said.retired.clone().or(Some(words));
            PeerResponse {
                retired,
                wire_versions: said.wire_versions.clone(),
                ..PeerResponse::default()
            }
        };
        let is_known = self.others.iter().any(|known| known.id == other.id);
        let has_called = || self.book.seen().iter().any(|seen| seen.id == other.id);
        let (own, book, clock) = (&self.own, &*self.book, &*self.env.clock);
        match (Standpoint { own, joining: own.joining, book, clock }).side(other, &reply) {
            Side::Same if is_known || has_called() => Some(self.take(other, &reply)),
            Side::Joined(cause) => {
                let restored = Some(standpoint::restored(cause, other.id, reply));
                Some(PeerResponse { restored, ..PeerResponse::default() })
            }
            Side::Called { on, .. } => {
                self.called = Some(standpoint::restored(Cause::Called(on), other.id, reply));
                None
            }
            Side::Ahead(words) => Some(out(words)),
            Side::Same | Side::Apart(_) | Side::LeftBehind { .. } => None,
        }
    }

    fn take(&mut self, other: &Member, reply: &HelloReply) -> PeerResponse {
        // One that was called by its id alone may have greeted meanwhile, and must keep its name.
        let named = reply.self_.as_ref().filter(|own| other.name.is_empty() && own.id != 0);
        let member = named.map_or_else(|| other.clone(), |own| wire::member(own, false));
        let incarnation = Incarnation { number: reply.incarnation, member };
        self.book.note_incarnation(other.id, 0, incarnation);
        self.learn(reply);
        let here = self.store.size().map_or(0, |size| size.total);
        self.lacking_bytes = reply.state_bytes.saturating_sub(here);
        let successor = Successor::of(self.own.node, &self.member.name, reply);
        self.successors.extend(successor.map(|successor| (other.id, successor)));
        let last = reply.last.as_ref().map(wire::log_id);
        if let Some(last) = last.filter(|last| last.leader == self.own.node) {
            self.book.note_led_to(last);
        }
        let recorded = Some(&reply.flags).filter(|flags| !flags.is_empty());
        wire::said(reply, recorded.and_then(|flags| (self.compare)(flags)))
    }

    fn note(&mut self, other: &Member, result: Result<Bytes, CallError>) {
        let said = match result {
            Ok(reply) => match HelloReply::decode(reply) {
                Ok(reply) => self.read(other, reply),
                Err(error) => {
                    Some(PeerResponse { release: error.to_string(), ..PeerResponse::default() })
                }
            },
            Err(CallError::Refused(refused)) => refusal(refused),
            Err(CallError::Unreachable(_) | CallError::Interrupted(_)) => None,
        };
        if let Some(said) = said {
            self.said.insert(other.id, said);
        }
    }
}

/// What a refusal says of us, if it will not change by asking again.
fn refusal(refused: Refused) -> Option<PeerResponse> {
    match refused {
        Refused::Removed(reason) => {
            Some(PeerResponse { retired: Some(reason), ..PeerResponse::default() })
        }
        Refused::Duplicate(found) => {
            Some(PeerResponse { duplicate: Some(found), ..PeerResponse::default() })
        }
        Refused::Incompatible(found) => {
            Some(PeerResponse { release: found, ..PeerResponse::default() })
        }
        // It may be behind, or starting; the others know.
        Refused::NotReady(_)
        | Refused::NotAMember
        | Refused::WrongCluster(_)
        | Refused::Malformed(_)
        | Refused::Busy
        | Refused::NotLeader(_) => None,
    }
}
