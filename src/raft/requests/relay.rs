//! Forwards the commands of all local clients to the leader over one stream.
//!
//! A separate call for each command cost as much as the client's own call three times: on this
//! node, on the leader, and on the network. On a stream, all waiting commands are sent in one
//! message, and the outcomes of commands that are applied together return in one message.
//!
//! # Structure
//!
//! There is one [`Lane`] for each target node. It is created on demand, and ends when its stream
//! ends or another node becomes the leader. The lane numbers the commands, and [`Sent`] maps the
//! numbers to the waiting callers. `relayed` is the leader's end of the stream.
//!
//! # Invariants
//!
//! - A command that was not sent is always reported as not sent, so that its caller can retry it. A
//!   command that was sent and got no response is reported as interrupted.
//! - A refusal ends the stream, and means that none of its commands was accepted, because the peer
//!   refuses a stream only before it reads from it.
//! - No caller keeps waiting for a former leader. Once another node is the leader, an unsent
//!   command fails immediately, and a sent command fails after [`DEPOSED`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::locator::Target;
use crate::Member;
use crate::own_proposals::Leadership;
use crate::transport::{BoxStream, CallError, StreamMethod, Transport};
use crate::write_slots::WriteSlot;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::ProposeFailure;
use k3s_server_base::proto::node::proposal::Request as WireRequest;
use k3s_server_base::proto::node::proposed::Result as WireResult;
use k3s_server_base::types::{NodeId, Term};

/// The size at which no more commands are added to a message, so that later messages are not
/// delayed for long.
pub(crate) const MESSAGE_BYTES: usize = 512 << 10;

/// The capacity of a lane's queue. Further commands wait until the queue has space.
const WAITING_MAX: usize = 512;

/// The time to wait for responses from a replaced leader. One that stepped down cleanly still
/// responds. If it is gone or partitioned, the callers stop waiting for it after this time.
const DEPOSED: Duration = Duration::from_millis(500);

/// A request to the leader.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// A command that the leader may append only in this term.
    Command(Bytes, Term, WriteSlot),
    /// The request that the leader of this term appends nothing more from earlier streams.
    CloseEarlierStreams(Term),
}

impl Request {
    fn slot(&self) -> WriteSlot {
        match self {
            Self::Command(.., slot) => slot.clone(),
            Self::CloseEarlierStreams(_) => WriteSlot::UNCOUNTED,
        }
    }

    fn to_wire(&self, number: u64) -> wire::Proposal {
        let (request, term) = match self {
            Self::Command(command, term, _) => (WireRequest::BoundCommand(command.clone()), *term),
            Self::CloseEarlierStreams(term) => {
                (WireRequest::CloseEarlierStreams(wire::Nothing {}), *term)
            }
        };
        wire::Proposal { number, request: Some(request), term: term.get() }
    }
}

/// A request to forward, and the channel to the caller that waits for its outcome.
struct QueuedCommand {
    /// The request, which the caller owns. A cancelled command thus frees its memory even while the
    /// leader reads nothing.
    command: Weak<Request>,
    respond: oneshot::Sender<Result<wire::Proposed, CallError>>,
}

impl QueuedCommand {
    fn bytes(&self) -> usize {
        match self.command.upgrade().as_deref() {
            Some(Request::Command(command, ..)) => command.len(),
            Some(Request::CloseEarlierStreams(_)) | None => 0,
        }
    }
}

/// The binding that a leader's refusal has shown to be right, while this node's status names the
/// leadership `assumed`.
#[derive(Clone, Copy, Debug)]
struct Correction {
    assumed: Leadership,
    binding: Leadership,
}

/// Returns the binding to use after `response` to a command that was bound to `sent`, if that is
/// another one. A member whose card is stalled may not know its leader's newest term.
fn corrected_binding(sent: Leadership, response: &wire::Proposed) -> Option<Leadership> {
    if response.result != Some(WireResult::Failure(ProposeFailure::NotEntered.into())) {
        return None;
    }

    let named = Leadership { term: Term::new(response.term), leader: NodeId::new(response.leader) };
    (named.leader == sent.leader && named.term > sent.term).then_some(named)
}

/// The time at which a leader last sent the outcome of a command. Clones share their state.
#[derive(Clone, Debug, Default)]
struct LastOutcome(Arc<Mutex<Option<Instant>>>);

impl LastOutcome {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Forwards commands to the leader, with one lane for each target node.
pub(crate) struct Relay {
    transport: Arc<dyn Transport>,
    /// The leader that this node follows.
    leader: watch::Receiver<Option<NodeId>>,
    lanes: Mutex<BTreeMap<NodeId, mpsc::Sender<QueuedCommand>>>,
    correction: Mutex<Option<Correction>>,
    last_outcome: LastOutcome,
}

impl Relay {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        leader: watch::Receiver<Option<NodeId>>,
    ) -> Self {
        Self {
            transport,
            leader,
            lanes: Mutex::default(),
            correction: Mutex::default(),
            last_outcome: LastOutcome::default(),
        }
    }

    /// Returns the leadership to which a command is bound while this node's status names `assumed`.
    pub(crate) fn binding(&self, assumed: Leadership) -> Leadership {
        match *self.correction.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(correction) if correction.assumed == assumed => correction.binding,
            Some(_) | None => assumed,
        }
    }

    /// Sends a command to `leader`, and remembers if the response asks for another binding.
    pub(crate) async fn send_command(
        &self,
        leader: &Target,
        binding: Leadership,
        command: Bytes,
        slot: WriteSlot,
    ) -> Result<wire::Proposed, CallError> {
        let response = self.send(leader, Request::Command(command, binding.term, slot)).await?;
        if let Some(binding) = corrected_binding(binding, &response) {
            let correction = Correction { assumed: leader.leadership(), binding };
            *self.correction.lock().unwrap_or_else(PoisonError::into_inner) = Some(correction);
        }
        Ok(response)
    }

    /// Sends a request to `leader`, and returns the response. As with a call, any error other than
    /// `Interrupted` means that the peer did not accept the request.
    pub(crate) async fn send(
        &self,
        leader: &Member,
        request: Request,
    ) -> Result<wire::Proposed, CallError> {
        let (respond, response_receiver) = oneshot::channel();
        let command = Arc::new(request);
        let mut queued = QueuedCommand { command: Arc::downgrade(&command), respond };
        // A lane may close between the lookup and the send.
        while let Err(mpsc::error::SendError(back)) = self.lane(leader).send(queued).await {
            queued = back;
        }
        response_receiver.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Completes [`DEPOSED`] after a node other than `leader` has become the leader.
    pub(crate) async fn deposed(&self, leader: NodeId) {
        let _other = replaced(self.leader.clone(), leader).await;
        tokio::time::sleep(DEPOSED).await;
    }

    /// Completes when no outcome has arrived for `duration`, counted from this call or later.
    pub(crate) async fn no_outcome_for(&self, duration: Duration) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep_until(since + duration).await;
            match *self.last_outcome.lock() {
                Some(arrived) if arrived > since => since = arrived,
                Some(_) | None => return,
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, mpsc::Sender<QueuedCommand>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lane(&self, to: &Member) -> mpsc::Sender<QueuedCommand> {
        let mut lanes = self.lock();
        if let Some(lane) = lanes.get(&to.id).filter(|lane| !lane.is_closed()) {
            return lane.clone();
        }
        lanes.retain(|_, lane| !lane.is_closed());
        let (sender, queued_commands) = mpsc::channel(WAITING_MAX);
        let (queue, requests) = mpsc::channel(1);
        let lane = Lane {
            to: to.id,
            leader: self.leader.clone(),
            queued_commands,
            loading: Vec::new(),
            queue,
            sent: Sent { last_outcome: self.last_outcome.clone(), ..Sent::default() },
        };
        let requests = Box::pin(ReceiverStream::new(requests));
        let opening = self.transport.stream(to, StreamMethod::Propose, requests);
        tokio::spawn(lane.run(opening));
        lanes.insert(to.id, sender.clone());
        sender
    }
}

type Replies = BoxStream<Result<Bytes, CallError>>;

/// The task that forwards commands to one node for as long as that node is the leader.
struct Lane {
    to: NodeId,
    leader: watch::Receiver<Option<NodeId>>,
    queued_commands: mpsc::Receiver<QueuedCommand>,
    /// The commands collected for the next message.
    loading: Vec<QueuedCommand>,
    queue: mpsc::Sender<Bytes>,
    sent: Sent,
}

impl Lane {
    async fn run(mut self, opening: impl Future<Output = Result<Replies, CallError>>) {
        let opened = tokio::select! {
            opened = opening => opened,
            other = replaced(self.leader.clone(), self.to) => Err(other),
        };
        let over = match opened {
            Ok(replies) => self.serve(replies).await,
            Err(error) => error,
        };
        self.reject_unsent(&over).await;
        self.sent.lose(&over);
    }

    /// Exchanges commands and responses until the stream ends or the leader changes. Returns the
    /// reason.
    async fn serve(&mut self, mut replies: Replies) -> CallError {
        let mut replaced = std::pin::pin!(replaced(self.leader.clone(), self.to));
        let other = loop {
            tokio::select! {
                biased;
                reply = replies.next() => if let Err(over) = self.sent.take(reply) {
                    return over;
                },
                other = &mut replaced => break other,
                is_open = self.send_next() => if !is_open {
                    return stopping();
                },
            }
        };
        self.reject_unsent(&other).await;
        let remaining = async {
            while !self.sent.is_empty() {
                self.sent.take(replies.next().await)?;
            }
            Ok(())
        };
        match tokio::time::timeout(DEPOSED, remaining).await {
            Ok(Err(over)) => over,
            Ok(Ok(())) | Err(_) => other,
        }
    }

    /// Passes the waiting commands to the transport as one message. Returns false if no more
    /// commands can arrive. The future is cancel safe.
    async fn send_next(&mut self) -> bool {
        if self.loading.is_empty() {
            let Some(queued) = self.queued_commands.recv().await else { return false };
            self.loading.push(queued);
            // Let other ready tasks add their commands to this message.
            yield_now().await;
        }
        let Ok(permit) = self.queue.reserve().await else {
            // The response stream reports why the stream ended.
            return std::future::pending().await;
        };
        let mut bytes: usize = self.loading.iter().map(QueuedCommand::bytes).sum();
        while bytes < MESSAGE_BYTES
            && let Ok(queued) = self.queued_commands.try_recv()
        {
            bytes += queued.bytes();
            self.loading.push(queued);
        }
        if let Some(message) = self.sent.number(self.loading.drain(..)) {
            permit.send(message);
        }
        true
    }

    /// Closes the queue, and fails all unsent commands with an error that allows a retry.
    async fn reject_unsent(&mut self, over: &CallError) {
        self.queued_commands.close();
        let why = not_sent(over);
        while let Some(queued) = self.queued_commands.recv().await {
            self.loading.push(queued);
        }
        for queued in self.loading.drain(..) {
            // The caller may have given up.
            queued.respond.send(Err(why.clone())).ok();
        }
    }
}

/// Completes when a node other than `leader` becomes the leader. Returns the error for the commands
/// that have not been sent.
async fn replaced(mut leads: watch::Receiver<Option<NodeId>>, leader: NodeId) -> CallError {
    let other = |now: &Option<NodeId>| now.is_some_and(|other| other != leader);
    if leads.wait_for(other).await.is_err() {
        return stopping();
    }
    CallError::Unreachable(format!("node {leader} is no longer the leader"))
}

fn stopping() -> CallError {
    CallError::Interrupted("this process is stopping".to_owned())
}

/// Returns the error for a command that was not sent before the stream failed.
fn not_sent(over: &CallError) -> CallError {
    match over {
        CallError::Interrupted(why) => CallError::Unreachable(why.clone()),
        CallError::Unreachable(_) | CallError::Refused(_) => over.clone(),
    }
}

/// Returns the error for a command that was sent but got no response before the stream failed.
fn no_response(over: &CallError) -> CallError {
    match over {
        CallError::Unreachable(why) => CallError::Interrupted(why.clone()),
        CallError::Interrupted(_) | CallError::Refused(_) => over.clone(),
    }
}

/// A command that the leader has not responded to. Its caller may have given up.
struct SentCommand {
    respond: oneshot::Sender<Result<wire::Proposed, CallError>>,
    _slot: WriteSlot,
}

/// The callers that are waiting for the outcomes of sent commands, by command number.
#[derive(Default)]
struct Sent {
    last: u64,
    waiting: BTreeMap<u64, SentCommand>,
    last_outcome: LastOutcome,
}

impl Sent {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Numbers the commands, and encodes them as one message. Returns `None` if there are no
    /// commands.
    fn number(&mut self, queued_commands: impl Iterator<Item = QueuedCommand>) -> Option<Bytes> {
        let proposals = queued_commands.filter_map(|QueuedCommand { command, respond }| {
            // A command whose caller has given up by now need not be sent.
            let command = command.upgrade()?;
            self.last += 1;
            self.waiting.insert(self.last, SentCommand { respond, _slot: command.slot() });
            Some(command.to_wire(self.last))
        });
        let request = wire::ProposeRequest { proposals: proposals.collect() };
        (!request.proposals.is_empty()).then(|| request.encode_to_vec().into())
    }

    /// Delivers the outcomes in a response to their callers. An error means that the stream has
    /// ended.
    fn take(&mut self, reply: Option<Result<Bytes, CallError>>) -> Result<(), CallError> {
        let interrupted = |why: String| CallError::Interrupted(why);
        let reply = reply.ok_or_else(|| interrupted("the stream ended".to_owned()))??;
        let reply = wire::ProposeReply::decode(reply).map_err(|error| {
            interrupted(format!("cannot decode the leader's response: {error}"))
        })?;
        if reply.proposed.iter().any(|it| matches!(it.result, Some(WireResult::Outcome(_)))) {
            *self.last_outcome.lock() = Some(Instant::now());
        }

        for proposed in reply.proposed {
            if let Some(SentCommand { respond, .. }) = self.waiting.remove(&proposed.number) {
                // The caller may have given up.
                respond.send(Ok(proposed)).ok();
            }
        }
        Ok(())
    }

    /// Fails all waiting callers after the stream has ended.
    fn lose(&mut self, over: &CallError) {
        let why = no_response(over);
        for SentCommand { respond, .. } in std::mem::take(&mut self.waiting).into_values() {
            respond.send(Err(why.clone())).ok();
        }
    }
}

#[cfg(test)]
#[path = "relay_tests.rs"]
mod tests;
