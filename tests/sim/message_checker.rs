//! Decodes peer messages independently of the code under test, and passes every vote,
//! acknowledgement and commit index in them to the oracle.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use k3s_server::proto::node as wire;
use k3s_server::proto::node::append_reply::Result as Appended;
use k3s_server::raft::transport::{Method, StreamMethod};
use k3s_server::types::{LogId, LogIndex, NodeId, Term, Vote};
use prost::Message;

use crate::oracle::Oracle;

/// The observer of the messages between nodes.
#[derive(Clone)]
pub(crate) struct MessageChecker {
    oracle: Oracle,
}

/// The observer of one stream, whose responses arrive in the order of its requests.
#[derive(Clone)]
pub(crate) struct StreamChecker {
    message_checker: MessageChecker,
    callee: NodeId,
    method: StreamMethod,
    pending: Arc<Mutex<VecDeque<PendingRequest>>>,
}

enum PendingRequest {
    Append(Vote),
    Snapshot(Vote, Option<LogId>),
}

fn log_id(id: &wire::LogId) -> LogId {
    LogId {
        term: Term::new(id.term),
        leader: NodeId::new(id.leader),
        index: LogIndex::new(id.index),
    }
}

fn vote(vote: &wire::Vote) -> Vote {
    Vote { term: Term::new(vote.term), node: NodeId::new(vote.node), committed: vote.committed }
}

impl MessageChecker {
    pub(crate) fn new(oracle: Oracle) -> Self {
        Self { oracle }
    }

    /// Checks a request that `node` sends.
    pub(crate) fn on_request(&self, node: NodeId, method: Method, request: &[u8]) {
        match method {
            Method::Append => {
                self.append(node, request);
            }
            Method::Vote => {
                let request = wire::VoteRequest::decode(request).unwrap_or_default();
                if let Some(own_vote) = &request.vote {
                    self.oracle.votes(node, vote(own_vote));
                }
            }
            Method::PreVote
            | Method::TransferLeader
            | Method::Following
            | Method::ReadIndex
            | Method::ChangeMembers
            | Method::Hello
            | Method::Admit
            | Method::Lease
            | Method::Ping
            | Method::Report => {}
        }
    }

    /// Checks a response that `node` sends.
    pub(crate) fn on_response(&self, node: NodeId, method: Method, request: &[u8], reply: &[u8]) {
        match method {
            Method::Append => {
                let request = wire::AppendRequest::decode(request).unwrap_or_default();
                let leader = request.vote.as_ref().map(vote).unwrap_or_default();
                let reply = wire::AppendReply::decode(reply).unwrap_or_default();
                self.appended(node, leader, &reply);
            }
            Method::Vote => {
                let request = wire::VoteRequest::decode(request).unwrap_or_default();
                let reply = wire::VoteReply::decode(reply).unwrap_or_default();
                if let (true, Some(granted)) = (reply.granted, &request.vote) {
                    self.oracle.votes(node, vote(granted));
                }
            }
            Method::PreVote
            | Method::TransferLeader
            | Method::Following
            | Method::ReadIndex
            | Method::ChangeMembers
            | Method::Hello
            | Method::Admit
            | Method::Lease
            | Method::Ping
            | Method::Report => {}
        }
    }

    /// Returns the observer for a new stream to `callee`.
    pub(crate) fn stream(&self, callee: NodeId, method: StreamMethod) -> StreamChecker {
        StreamChecker { message_checker: self.clone(), callee, method, pending: Arc::default() }
    }

    fn append(&self, node: NodeId, request: &[u8]) -> Vote {
        let request = wire::AppendRequest::decode(request).unwrap_or_default();
        let leader = request.vote.as_ref().map(vote).unwrap_or_default();
        self.oracle.leads(node, leader, request.committed.as_ref().map(log_id));
        leader
    }

    fn appended(&self, node: NodeId, leader: Vote, reply: &wire::AppendReply) {
        if let Some(Appended::Appended(appended)) = &reply.result {
            self.oracle.acknowledges(node, leader, appended.upto.as_ref().map(log_id));
        }
    }
}

impl StreamChecker {
    /// Checks the next message that the caller sends on the stream.
    pub(crate) fn on_request(&self, caller: NodeId, message: &[u8]) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        match self.method {
            StreamMethod::Append => pending
                .push_back(PendingRequest::Append(self.message_checker.append(caller, message))),
            // The header comes first; chunks follow.
            StreamMethod::Snapshot if pending.is_empty() => {
                let header = wire::SnapshotHeader::decode(message).unwrap_or_default();
                let leader = header.vote.as_ref().map(vote).unwrap_or_default();
                pending
                    .push_back(PendingRequest::Snapshot(leader, header.last.as_ref().map(log_id)));
            }
            StreamMethod::Snapshot | StreamMethod::Propose => {}
        }
    }

    /// Checks the next response that the callee sends. Progress and keep-alive messages do not
    /// complete a request.
    pub(crate) fn on_response(&self, message: &[u8]) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        match pending.front() {
            Some(PendingRequest::Append(leader)) => {
                let reply = wire::AppendReply::decode(message).unwrap_or_default();
                if let Some(Appended::Working(_)) = reply.result {
                    return;
                }
                self.message_checker.appended(self.callee, *leader, &reply);
            }
            Some(PendingRequest::Snapshot(leader, last)) => {
                let reply = wire::SnapshotReply::decode(message).unwrap_or_default();
                let Some(voted) = reply.vote.as_ref().map(vote) else { return };
                // A response with a newer vote is a rejection.
                if (voted.term, voted.node) == (leader.term, leader.node) {
                    self.message_checker.oracle.acknowledges(self.callee, *leader, *last);
                }
            }
            None => {}
        }
        pending.pop_front();
    }
}
