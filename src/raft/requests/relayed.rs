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
//! - A command enters the log only in its term, and none does from a stream that its sender
//!   has closed.
//! - Every command gets a response, unless the stream ends.
//! - There is no timeout, because the caller decides how long it waits. At most [`PENDING_MAX`]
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
use super::stream_order::StreamPosition;
use crate::log_command::LogCommand;
use crate::transport::{BoxStream, CallError, MESSAGE_BYTES_MAX, Refused};
use crate::types::{self, NumberedResult, Waiter, Written};
use crate::{Node, ProposeError};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::ProposeFailure;
use k3s_server_base::proto::node::proposal::Request as WireRequest;
use k3s_server_base::proto::node::proposed::Result as WireResult;
use k3s_server_base::types::{NodeId, Term};
use k3s_server_store::command::Encoded;

/// The number of pending commands from one follower at which the leader stops reading its stream.
const PENDING_MAX: usize = 4_096;

/// Handles a follower's stream of proposals, and returns the stream of responses.
pub(crate) fn handle_stream(
    node: Node,
    from: NodeId,
    requests: BoxStream<Result<Bytes, CallError>>,
) -> BoxStream<Result<Bytes, Refused>> {
    let (result_sender, results) = mpsc::unbounded_channel();
    let relayed = Relayed {
        position: node.stream_order().open(from),
        node,
        from,
        requests: Some(requests),
        pending: Vec::new(),
        result_sender,
        results,
    };
    Box::pin(stream::unfold(relayed, |mut relayed| async move {
        let mut reply = relayed.next_reply().await?;
        relayed.name_term_in_failures(&mut reply);
        Some((Ok(reply.encode_to_vec().into()), relayed))
    }))
}

struct Relayed {
    node: Node,
    from: NodeId,
    position: StreamPosition,
    /// The follower's requests, or `None` once they have ended.
    requests: Option<BoxStream<Result<Bytes, CallError>>>,
    /// One guard for each pending command. The guards delay a leadership transfer.
    pending: Vec<OwnedRwLockReadGuard<()>>,
    result_sender: mpsc::UnboundedSender<NumberedResult<Written>>,
    results: mpsc::UnboundedReceiver<NumberedResult<Written>>,
}

impl Relayed {
    /// Returns a message with the outcomes that are available next, or `None` once the requests
    /// have ended and no command is pending.
    async fn next_reply(&mut self) -> Option<wire::ProposeReply> {
        loop {
            let full = PENDING_MAX <= self.pending.len();
            let request = async {
                match self.requests.as_mut().filter(|_| !full) {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                first = self.results.recv(), if !self.pending.is_empty() => {
                    return Some(self.reply(first?).await);
                }
                request = request => match request {
                    Some(Ok(message)) => {
                        // A request that cannot be decoded ends the stream.
                        let proposals = wire::ProposeRequest::decode(message).ok()?.proposals;
                        let responses = self.take(proposals).await;
                        if !responses.is_empty() {
                            return Some(wire::ProposeReply { proposed: responses });
                        }
                    }
                    // A caller that has disconnected needs no responses.
                    Some(Err(_)) => return None,
                    None => self.requests = None,
                },
            }
            if self.requests.is_none() && self.pending.is_empty() {
                return None;
            }
        }
    }

    /// Tells the follower this node's term, so that it can bind its next commands to that term.
    fn name_term_in_failures(&self, reply: &mut wire::ProposeReply) {
        for response in &mut reply.proposed {
            if matches!(response.result, Some(WireResult::Failure(_))) {
                response.term = self.node.status().term.get();
            }
        }
    }

    /// Handles the requests of a message. Returns the responses that wait for no entry.
    async fn take(&mut self, proposals: Vec<wire::Proposal>) -> Vec<wire::Proposed> {
        self.node.follower_activity().note(self.from);
        let mut responses = Vec::new();
        for wire::Proposal { number, request, term } in proposals {
            let term = Term::new(term);
            let appended = match request {
                Some(WireRequest::BoundCommand(command)) => {
                    self.append(number, command, term).await
                }
                Some(WireRequest::CloseEarlierStreams(_)) => {
                    responses.push(Box::pin(self.close_earlier_streams(number, term)).await);
                    continue;
                }
                None => Err(ProposeError::NoLeader),
            };
            if let Err(error) = appended {
                responses.push(proposed(number, Attempt::Failed(error)));
            }
        }
        responses
    }

    /// Passes a command to openraft, which appends it only in `term`.
    async fn append(
        &mut self,
        number: u64,
        command: Bytes,
        term: Term,
    ) -> Result<(), ProposeError> {
        let encoded = LogCommand::check(Encoded::from_log(command), self.node.wal())?;
        self.node.wait_backlog().await?;
        if !self.node.may_append(self.from, &encoded).await {
            return Err(ProposeError::NoLeader);
        }
        let _open = self.position.keep_open().await.ok_or(ProposeError::NoLeader)?;
        let guard = Arc::clone(self.node.proposal_lock()).try_read_owned();
        self.pending.push(guard.map_err(|_closed| ProposeError::NoLeader)?);

        let waiter = Waiter::numbered(number, self.result_sender.clone());
        let mut write = self.node.raft().write(encoded).responder(waiter);
        if !is_planted(Mutant::BoundTermIgnored) {
            write = write.with_leader(types::leadership(term, self.node.id()));
        }
        // If openraft has stopped, it drops the waiter, which reports the failure.
        drop(write.await);
        Ok(())
    }

    /// Closes the follower's earlier streams, and responds with the end of the log if this node
    /// still leads in `term`. In a later term, its log may have lost entries of that one.
    async fn close_earlier_streams(&mut self, number: u64, term: Term) -> wire::Proposed {
        self.position.close_earlier().await;

        // openraft responds in order, so it has then appended the commands of those streams.
        let id = self.node.id();
        let query = self.node.raft().with_raft_state(move |state| {
            let last = types::log_id(state.log_ids.last()?);
            let vote = types::vote(state.vote_ref());
            let leads = state.server_state == openraft::ServerState::Leader
                && (vote.term, vote.node) == (term, id);
            leads.then_some(last.index)
        });

        let Ok(Some(end)) = query.await else { return proposed(number, Attempt::NotEntered(None)) };
        wire::Proposed { number, result: Some(WireResult::LogEnd(end.get())), ..Default::default() }
    }

    async fn reply(&mut self, first: NumberedResult<Written>) -> wire::ProposeReply {
        // The outcomes of one batch arrive one by one, possibly from another thread. Yield to
        // collect them all.
        yield_now().await;

        let mut responses = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some((number, written)) = next {
            let attempt = written.map_or(Attempt::Failed(ProposeError::Stopped), Attempt::of);
            let response = within_a_message(proposed(number, attempt));
            bytes += response.encoded_len();
            responses.push(response);
            next = if bytes < MESSAGE_BYTES { self.results.try_recv().ok() } else { None };
        }
        self.pending.truncate(self.pending.len().saturating_sub(responses.len()));
        wire::ProposeReply { proposed: responses }
    }
}

/// Omits the outcome from a response that is too large for a message. Sending it would end the
/// stream and lose all other responses. The follower gets the outcome when it applies the entry.
fn within_a_message(response: wire::Proposed) -> wire::Proposed {
    if response.encoded_len() + MESSAGE_BYTES <= MESSAGE_BYTES_MAX {
        return response;
    }
    proposed(response.number, Attempt::Unanswered)
}

/// Converts the result of an attempt to its wire form.
fn proposed(number: u64, attempt: Attempt) -> wire::Proposed {
    let failed = |failure: ProposeFailure, leader: Option<NodeId>| wire::Proposed {
        number,
        result: Some(WireResult::Failure(failure.into())),
        leader: leader.map_or(0, NodeId::get),
        ..Default::default()
    };
    match attempt {
        Attempt::Done(Accepted { outcome, index }) => match outcome::to_wire(outcome) {
            Some(outcome) => wire::Proposed {
                number,
                result: Some(WireResult::Outcome(outcome)),
                index: index.get(),
                ..Default::default()
            },
            // The follower gets the outcome when it applies the entry.
            None => failed(ProposeFailure::LeaderChanged, None),
        },
        Attempt::NotEntered(leader) => failed(ProposeFailure::NotEntered, leader),
        // The sender has made the same check. If it runs another release, another leader may take
        // its command.
        Attempt::Failed(
            ProposeError::NoLeader
            | ProposeError::TooManyRequests
            | ProposeError::TooLarge { .. }
            | ProposeError::Undecodable(_),
        ) => failed(ProposeFailure::NotEntered, None),
        Attempt::Failed(ProposeError::Stopped) => failed(ProposeFailure::Stopped, None),
        // This wait has no deadline, so it cannot time out.
        Attempt::Unanswered
        | Attempt::Failed(ProposeError::LeaderChanged | ProposeError::TimedOut) => {
            failed(ProposeFailure::LeaderChanged, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::forward::classify;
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
    fn result_of_an_attempt_round_trips() {
        let other = Some(NodeId::new(9));
        for (attempt, read) in [
            (done(Err(Refusal::NoSpace)), done(Err(Refusal::NoSpace))),
            (Attempt::NotEntered(other), Attempt::NotEntered(other)),
            (Attempt::NotEntered(None), Attempt::NotEntered(None)),
            (Attempt::Failed(ProposeError::NoLeader), Attempt::NotEntered(None)),
            (Attempt::Failed(ProposeError::TooManyRequests), Attempt::NotEntered(None)),
            (Attempt::Unanswered, Attempt::Unanswered),
            // `Stopped` refers to the leader and not to the caller.
            (Attempt::Failed(ProposeError::Stopped), Attempt::Unanswered),
        ] {
            let response = proposed(5, attempt.clone());
            assert_eq!(response.number, 5);
            assert_eq!(classify(Ok(response)), read, "{attempt:?}");
        }
    }

    #[test]
    fn oversized_response_becomes_an_unknown_outcome() {
        let put = |bytes| {
            let kv = mvccpb::KeyValue { value: vec![0; bytes].into(), ..Default::default() };
            Reply::Put(pb::PutResponse { prev_kv: Some(kv), ..Default::default() })
        };
        let small = within_a_message(proposed(1, done(Ok(put(MESSAGE_BYTES_MAX / 2)))));
        assert_eq!(classify(Ok(small)), done(Ok(put(MESSAGE_BYTES_MAX / 2))));
        let large = within_a_message(proposed(2, done(Ok(put(MESSAGE_BYTES_MAX)))));
        assert_eq!(large.number, 2);
        assert_eq!(classify(Ok(large)), Attempt::Unanswered);
    }

    #[test]
    fn dropped_waiter_reports_a_missing_result() {
        let (result_sender, mut results) = mpsc::unbounded_channel::<(u64, Option<&str>)>();
        Waiter::numbered(1, result_sender.clone()).on_complete("done");
        drop(Waiter::numbered(2, result_sender));
        assert_eq!(results.try_recv().unwrap(), (1, Some("done")));
        assert_eq!(results.try_recv().unwrap(), (2, None));
        assert!(results.try_recv().is_err());
    }
}
