//! The leader's end of `relay`. It appends a follower's commands to the log, and sends back their
//! outcomes.
//!
//! Work is batched where possible. The commands of a message are passed to openraft without waiting
//! for each other, each with a [`Waiter::Numbered`]. The outcomes of commands that are applied
//! together are sent in one message.
//!
//! # Invariants
//!
//! - A stream is refused only before anything has been read from it.
//! - Every command gets a response, unless the stream ends.
//! - There is no timeout, because the caller decides how long it waits. At most [`OWED_MAX`]
//!   commands plus one message are pending.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::{OwnedRwLockReadGuard, mpsc};
use tokio::task::yield_now;

use super::forward::{Accepted, Attempt};
use super::outcome;
use super::relay::MESSAGE_BYTES;
use crate::transport::{BoxStream, CallError, MESSAGE_BYTES_MAX, Refused};
use crate::types::{Told, Waiter, Written};
use crate::{Node, ProposeError};
use k3s_server_base::limits;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::ProposeFailure;
use k3s_server_base::proto::node::proposed::Result as Answer;
use k3s_server_base::types::NodeId;
use k3s_server_store::command::Encoded;

/// The number of pending commands from one follower at which the leader stops reading its stream.
const OWED_MAX: usize = 4_096;

/// Handles a follower's stream of proposals, and returns the stream of responses.
pub(crate) fn answer(
    node: Node,
    from: NodeId,
    requests: BoxStream<Result<Bytes, CallError>>,
) -> BoxStream<Result<Bytes, Refused>> {
    let (tell, told) = mpsc::unbounded_channel();
    let relayed = Relayed { node, from, requests: Some(requests), owed: Vec::new(), tell, told };
    Box::pin(stream::unfold(relayed, |mut relayed| async move {
        let reply = relayed.next_reply().await?;
        Some((Ok(reply.encode_to_vec().into()), relayed))
    }))
}

struct Relayed {
    node: Node,
    from: NodeId,
    /// The follower's requests, or `None` once they have ended.
    requests: Option<BoxStream<Result<Bytes, CallError>>>,
    /// One guard for each pending command. The guards delay a leadership transfer.
    owed: Vec<OwnedRwLockReadGuard<()>>,
    tell: mpsc::UnboundedSender<Told<Written>>,
    told: mpsc::UnboundedReceiver<Told<Written>>,
}

impl Relayed {
    /// Returns a message with the outcomes that are available next, or `None` once the requests
    /// have ended and no command is pending.
    async fn next_reply(&mut self) -> Option<wire::ProposeReply> {
        loop {
            let full = OWED_MAX <= self.owed.len();
            let request = async {
                match self.requests.as_mut().filter(|_| !full) {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                told = self.told.recv(), if !self.owed.is_empty() => return Some(self.reply(told?).await),
                request = request => match request {
                    Some(Ok(message)) => {
                        // A request that cannot be decoded ends the stream.
                        let proposals = wire::ProposeRequest::decode(message).ok()?.proposals;
                        let turned_away = self.take(proposals).await;
                        if !turned_away.is_empty() {
                            return Some(wire::ProposeReply { proposed: turned_away });
                        }
                    }
                    // A caller that has disconnected needs no responses.
                    Some(Err(_)) => return None,
                    None => self.requests = None,
                },
            }
            if self.requests.is_none() && self.owed.is_empty() {
                return None;
            }
        }
    }

    /// Appends the commands of a message to the log. Returns the responses for the commands that
    /// were rejected.
    async fn take(&mut self, proposals: Vec<wire::Proposal>) -> Vec<wire::Proposed> {
        self.node.askers().note(self.from);
        let mut turned_away = Vec::new();
        for wire::Proposal { number, command } in proposals {
            let (encoded, node) = (Encoded::from_log(command), &self.node);
            let is_fenced = node.fences_off(self.from, &encoded).await;
            match if is_fenced { Err(ProposeError::NoLeader) } else { self.admit(&encoded) } {
                Ok(inside) => {
                    self.owed.push(inside);
                    let waiter = Waiter::numbered(number, self.tell.clone());
                    // If openraft has stopped, it drops the waiter, which reports the failure.
                    drop(self.node.raft().write(encoded).responder(waiter).await);
                }
                Err(error) => turned_away.push(proposed(number, Attempt::Failed(error))),
            }
        }
        turned_away
    }

    /// Checks that a forwarded command may enter the log. One that this release cannot decode would
    /// stop every member, so it is rejected and the sender may try another leader.
    fn admit(&self, encoded: &Encoded) -> Result<OwnedRwLockReadGuard<()>, ProposeError> {
        self.node.check_backlog()?;
        let inside = Arc::clone(self.node.offers()).try_read_owned();
        let inside = inside.map_err(|_closed| ProposeError::NoLeader)?;
        let fits = encoded.bytes().len() as u64 <= limits::WAL_RECORD_BYTES_MAX;
        (fits && encoded.decode().is_ok()).then_some(inside).ok_or(ProposeError::NoLeader)
    }

    async fn reply(&mut self, first: Told<Written>) -> wire::ProposeReply {
        // The outcomes of one batch arrive one by one, possibly from another thread. Yield to
        // collect them all.
        yield_now().await;
        let (mut answers, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some((number, written)) = next {
            let attempt = written.map_or(Attempt::Failed(ProposeError::Stopped), Attempt::of);
            let answer = within_a_message(proposed(number, attempt));
            bytes += answer.encoded_len();
            answers.push(answer);
            next = if bytes < MESSAGE_BYTES { self.told.try_recv().ok() } else { None };
        }
        self.owed.truncate(self.owed.len().saturating_sub(answers.len()));
        wire::ProposeReply { proposed: answers }
    }
}

/// Replaces a response that is too large for a message by an unknown outcome. Sending it would end
/// the stream and lose all other responses.
fn within_a_message(answer: wire::Proposed) -> wire::Proposed {
    if answer.encoded_len() + MESSAGE_BYTES <= MESSAGE_BYTES_MAX {
        return answer;
    }
    proposed(answer.number, Attempt::Failed(ProposeError::LeaderChanged))
}

/// Converts the result of an attempt to its wire form.
fn proposed(number: u64, attempt: Attempt) -> wire::Proposed {
    let failed = |failure: ProposeFailure, leader: Option<NodeId>| wire::Proposed {
        number,
        result: Some(Answer::Failure(failure.into())),
        index: 0,
        leader: leader.map_or(0, NodeId::get),
    };
    match attempt {
        Attempt::Done(Accepted { outcome, index }) => wire::Proposed {
            number,
            result: Some(Answer::Outcome(outcome::to_wire(outcome))),
            index: index.get(),
            leader: 0,
        },
        Attempt::NotEntered(leader) => failed(ProposeFailure::NotEntered, leader),
        Attempt::Failed(ProposeError::NoLeader) => failed(ProposeFailure::NotEntered, None),
        Attempt::Failed(ProposeError::TooManyRequests) => {
            failed(ProposeFailure::TooManyRequests, None)
        }
        Attempt::Failed(ProposeError::Stopped) => failed(ProposeFailure::Stopped, None),
        // This wait has no deadline, so it cannot time out.
        Attempt::Failed(ProposeError::LeaderChanged | ProposeError::TimedOut) => {
            failed(ProposeFailure::LeaderChanged, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::forward::judge;
    use super::*;
    use k3s_server_base::proto::{etcdserverpb as pb, mvccpb};
    use k3s_server_base::types::{LogIndex, Revision};
    use k3s_server_store::apply::{Outcome, Refusal, Reply};
    use openraft::raft::responder::Responder as _;

    fn done(reply: Result<Reply, Refusal>) -> Attempt {
        let outcome = Outcome { revision: Revision::new(3), reply };
        Attempt::Done(Accepted { outcome, index: LogIndex::new(7) })
    }

    #[test]
    fn how_a_try_ended_is_what_the_caller_reads() {
        let other = Some(NodeId::new(9));
        for (attempt, read) in [
            (done(Err(Refusal::NoSpace)), done(Err(Refusal::NoSpace))),
            (Attempt::NotEntered(other), Attempt::NotEntered(other)),
            (Attempt::NotEntered(None), Attempt::NotEntered(None)),
            (Attempt::Failed(ProposeError::NoLeader), Attempt::NotEntered(None)),
            (
                Attempt::Failed(ProposeError::TooManyRequests),
                Attempt::Failed(ProposeError::TooManyRequests),
            ),
            (
                Attempt::Failed(ProposeError::LeaderChanged),
                Attempt::Failed(ProposeError::LeaderChanged),
            ),
            // `Stopped` refers to the leader and not to the caller.
            (Attempt::Failed(ProposeError::Stopped), Attempt::Failed(ProposeError::LeaderChanged)),
        ] {
            let answer = proposed(5, attempt.clone());
            assert_eq!(answer.number, 5);
            assert_eq!(judge(Ok(answer)), read, "{attempt:?}");
        }
    }

    #[test]
    fn an_answer_that_no_message_can_hold_is_an_unknown_outcome() {
        let put = |bytes| {
            let kv = mvccpb::KeyValue { value: vec![0; bytes].into(), ..Default::default() };
            Reply::Put(pb::PutResponse { prev_kv: Some(kv), ..Default::default() })
        };
        let small = within_a_message(proposed(1, done(Ok(put(MESSAGE_BYTES_MAX / 2)))));
        assert_eq!(judge(Ok(small)), done(Ok(put(MESSAGE_BYTES_MAX / 2))));
        let large = within_a_message(proposed(2, done(Ok(put(MESSAGE_BYTES_MAX)))));
        assert_eq!(large.number, 2);
        assert_eq!(judge(Ok(large)), Attempt::Failed(ProposeError::LeaderChanged));
    }

    #[test]
    fn whoever_is_not_answered_hears_that() {
        let (tell, mut told) = mpsc::unbounded_channel::<(u64, Option<&str>)>();
        Waiter::numbered(1, tell.clone()).on_complete("done");
        drop(Waiter::numbered(2, tell));
        assert_eq!(told.try_recv().unwrap(), (1, Some("done")));
        assert_eq!(told.try_recv().unwrap(), (2, None));
        assert!(told.try_recv().is_err());
    }
}
