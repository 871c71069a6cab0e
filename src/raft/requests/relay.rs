//! Carries commands to the leader, those of all clients over one stream.
//!
//! A call of its own for each command cost as much as the client's call that it was for, three
//! times over: here, at the leader, and on the way. On a stream, whatever waits leaves as one
//! message, and whatever is applied comes back as one.
//!
//! # Shape
//!
//! A [`Lane`] for each node that was asked, made when it is needed and over when its stream is or
//! when another node leads. It numbers the commands, and [`Sent`] (pure) remembers which caller
//! waits for which. `relayed` is the other end.
//!
//! # Invariants
//!
//! - What has not left is told so, whatever happened: its sender may offer it again. What has left
//!   and is not answered is unknown.
//! - A refusal ends the stream and says that nothing on it was taken: the callee refuses only
//!   before it reads.
//! - No caller waits for a node that does not lead any more: a command that has not left is given
//!   back as soon as another node leads, and one that has, after [`DEPOSED`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio_stream::wrappers::ReceiverStream;

use crate::Member;
use crate::transport::{BoxStream, CallError, StreamMethod, Transport};
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::NodeId;

/// Bytes of commands after which a message is full: what comes behind it shall not wait for long.
pub(crate) const MESSAGE_BYTES: usize = 512 << 10;

/// Commands that may wait for a lane; more wait for a place.
const WAITING_MAX: usize = 512;

/// The time to wait for responses from a replaced leader. One that stepped down cleanly still
/// responds. If it is gone or partitioned, clients learn after this time that the outcome is
/// unknown, instead of at their deadlines.
const DEPOSED: Duration = Duration::from_millis(500);

/// A command on its way, and the caller that waits for its outcome.
struct Errand {
    command: Bytes,
    answer: oneshot::Sender<Result<wire::Proposed, CallError>>,
}

/// The lanes to other nodes.
pub(crate) struct Relay {
    transport: Arc<dyn Transport>,
    /// The leader that this node follows.
    leader: watch::Receiver<Option<NodeId>>,
    lanes: Mutex<BTreeMap<NodeId, mpsc::Sender<Errand>>>,
}

impl Relay {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        leader: watch::Receiver<Option<NodeId>>,
    ) -> Self {
        Self { transport, leader, lanes: Mutex::default() }
    }

    /// Brings a command to `leader` and its answer back. As with a call, whatever is not
    /// `Interrupted` or an answer says that the callee did not take it.
    pub(crate) async fn carry(
        &self,
        leader: &Member,
        command: Bytes,
    ) -> Result<wire::Proposed, CallError> {
        let (answer, answered) = oneshot::channel();
        let mut errand = Errand { command, answer };
        // A lane may end between being found and being used.
        while let Err(mpsc::error::SendError(back)) = self.lane(leader).send(errand).await {
            errand = back;
        }
        answered.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Completes when this one has not led for a while.
    pub(crate) async fn deposed(&self, leader: NodeId) {
        let _other = replaced(self.leader.clone(), leader).await;
        tokio::time::sleep(DEPOSED).await;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, mpsc::Sender<Errand>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lane(&self, to: &Member) -> mpsc::Sender<Errand> {
        let mut lanes = self.lock();
        if let Some(lane) = lanes.get(&to.id).filter(|lane| !lane.is_closed()) {
            return lane.clone();
        }
        lanes.retain(|_, lane| !lane.is_closed());
        let (sender, errands) = mpsc::channel(WAITING_MAX);
        let (queue, requests) = mpsc::channel(1);
        let lane = Lane {
            to: to.id,
            leader: self.leader.clone(),
            errands,
            loading: Vec::new(),
            queue,
            sent: Sent::default(),
        };
        let requests = Box::pin(ReceiverStream::new(requests));
        let opening = self.transport.stream(to, StreamMethod::Propose, requests);
        tokio::spawn(lane.run(opening));
        lanes.insert(to.id, sender.clone());
        sender
    }
}

type Replies = BoxStream<Result<Bytes, CallError>>;

/// The way to one node, for as long as it leads.
struct Lane {
    to: NodeId,
    leader: watch::Receiver<Option<NodeId>>,
    errands: mpsc::Receiver<Errand>,
    /// The commands collected for the next message.
    loading: Vec<Errand>,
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
        self.turn_away(&over).await;
        self.sent.lose(&over);
    }

    /// Carries commands and answers until one of the two is not to be had any more; says why.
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
        self.turn_away(&other).await;
        let rest = async {
            while !self.sent.is_empty() {
                self.sent.take(replies.next().await)?;
            }
            Ok(())
        };
        match tokio::time::timeout(DEPOSED, rest).await {
            Ok(Err(over)) => over,
            Ok(Ok(())) | Err(_) => other,
        }
    }

    /// Hands one message with whatever waits to the carrier. False when no more commands can come.
    /// Nothing is lost when it is dropped half-way.
    async fn send_next(&mut self) -> bool {
        if self.loading.is_empty() {
            let Some(errand) = self.errands.recv().await else { return false };
            self.loading.push(errand);
            // Others that are about to come, come along.
            yield_now().await;
        }
        let Ok(place) = self.queue.reserve().await else {
            // The stream's other half says why it ended.
            return std::future::pending().await;
        };
        let mut bytes: usize = self.loading.iter().map(|errand| errand.command.len()).sum();
        while bytes < MESSAGE_BYTES
            && let Ok(errand) = self.errands.try_recv()
        {
            bytes += errand.command.len();
            self.loading.push(errand);
        }
        // A command whose caller has given up by now need not be sent.
        let wanted = self.loading.drain(..).filter(|errand| !errand.answer.is_closed());
        if let Some(message) = self.sent.number(wanted) {
            place.send(message);
        }
        true
    }

    /// Takes nothing more, and gives back what has not left.
    async fn turn_away(&mut self, over: &CallError) {
        self.errands.close();
        let why = not_sent(over);
        while let Some(errand) = self.errands.recv().await {
            self.loading.push(errand);
        }
        for errand in self.loading.drain(..) {
            // Its sender may have given up.
            errand.answer.send(Err(why.clone())).ok();
        }
    }
}

/// Completes when another node leads: what has not left for `leader` shall not.
async fn replaced(mut leads: watch::Receiver<Option<NodeId>>, leader: NodeId) -> CallError {
    let other = |now: &Option<NodeId>| now.is_some_and(|other| other != leader);
    if leads.wait_for(other).await.is_err() {
        return stopping();
    }
    CallError::Unreachable(format!("node {leader} does not lead any more"))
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

/// Returns the error for a command that was sent but not answered before the stream failed.
fn not_answered(over: &CallError) -> CallError {
    match over {
        CallError::Unreachable(why) => CallError::Interrupted(why.clone()),
        CallError::Interrupted(_) | CallError::Refused(_) => over.clone(),
    }
}

/// The callers of commands that have left.
#[derive(Default)]
struct Sent {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<wire::Proposed, CallError>>>,
}

impl Sent {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Makes one message of these, if there are any.
    fn number(&mut self, errands: impl Iterator<Item = Errand>) -> Option<Bytes> {
        let proposals = errands.map(|Errand { command, answer }| {
            self.last += 1;
            self.waiting.insert(self.last, answer);
            wire::Proposal { number: self.last, command }
        });
        let request = wire::ProposeRequest { proposals: proposals.collect() };
        (!request.proposals.is_empty()).then(|| request.encode_to_vec().into())
    }

    /// Passes the answers on to their callers. An error ends the stream.
    fn take(&mut self, reply: Option<Result<Bytes, CallError>>) -> Result<(), CallError> {
        let interrupted = |why: String| CallError::Interrupted(why);
        let reply = reply.ok_or_else(|| interrupted("the stream ended".to_owned()))??;
        let reply = wire::ProposeReply::decode(reply)
            .map_err(|error| interrupted(format!("an answer that cannot be read: {error}")))?;
        for proposed in reply.proposed {
            if let Some(answer) = self.waiting.remove(&proposed.number) {
                // The caller may have given up.
                answer.send(Ok(proposed)).ok();
            }
        }
        Ok(())
    }

    /// There will be no answers any more.
    fn lose(&mut self, over: &CallError) {
        let why = not_answered(over);
        for (_, answer) in std::mem::take(&mut self.waiting) {
            answer.send(Err(why.clone())).ok();
        }
    }
}

#[cfg(test)]
#[path = "relay_tests.rs"]
mod tests;
