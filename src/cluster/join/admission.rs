//! Admission: both sides of the request by which a node with the cluster's credentials becomes a
//! member.
//!
//! # Invariants
//!
//! - The leader only adds a node whose critical flags match the cluster's.
//! - The request is idempotent: a retry gets the same response, wherever the first attempt was
//!   interrupted.
//! - A name belongs to one live member. A node that takes the name of a dead member replaces it.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::access::{Request, Requester};
use crate::start_check::lost_quorum::lost_quorum_message;
use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::admit_reply::Result as AdmitResult;
use k3s_server_base::proto::node::{AdmitReply, AdmitRequest};
use k3s_server_base::types::NodeId;
use k3s_server_base::{announce, limits, versions};
use k3s_server_raft as raft;
use k3s_server_raft::transport::{CallError, Method, Refused, Transport};
use k3s_server_raft::{ChangeError, Member, Node, Role, Status};
use k3s_server_settings::critical_flags::matching::{self, NotAdmitted};
use k3s_server_store::apply;

/// The time that the leader may spend on one admission request.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader's decision on an admission request.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// The node is already a member.
    AlreadyMember,
    /// The node is added as this learner.
    Add(Member),
    /// A live member has the same name.
    NameTaken(String),
    /// The cluster already has the maximum number of learners.
    Later,
}

fn decide(
    members: &[Member],
    alive: impl Fn(NodeId) -> bool,
    candidate: Member,
    replaces: Option<NodeId>,
) -> Decision {
    if members.iter().any(|member| member.id == candidate.id) {
        return Decision::AlreadyMember;
    }
    let former = replaces.filter(|old| members.iter().any(|member| member.id == *old));
    let same_name =
        members.iter().find(|member| member.name == candidate.name && Some(member.id) != former);
    if let Some(same_name) = same_name
        && alive(same_name.id)
    {
        return Decision::NameTaken(format!(
            "the name {} is already used by the running node {} at {}",
            same_name.name,
            same_name.id,
            same_name.peer_urls.join(", ")
        ));
    }
    if limits::LEARNERS_MAX <= members.iter().filter(|member| member.learner).count() {
        return Decision::Later;
    }
    // After a restore, the node's previous id is not a member. It is still recorded, so that
    // servers with the old data can see which of their peers have moved to the restored cluster.
    let replaces = former.or_else(|| same_name.map(|same_name| same_name.id)).or(replaces);
    Decision::Add(Member { learner: true, replaces, ..candidate })
}

fn reply(result: AdmitResult, detail: impl Into<String>) -> AdmitReply {
    AdmitReply { result: result.into(), detail: detail.into(), ..AdmitReply::default() }
}

/// The voters that have lost their data and are requesting readmission under a new id.
#[derive(Debug, Default)]
pub struct PendingReplacements(Mutex<ReplacementState>);

#[derive(Debug, Default)]
struct ReplacementState {
    voters: BTreeSet<NodeId>,
    last_logged: Option<String>,
}

impl PendingReplacements {
    /// Records an admission request. Returns a message to log when too few voters remain to elect a
    /// leader, unless the same message was returned last time.
    fn note(
        &self,
        status: &Status,
        request: &AdmitRequest,
        alive: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let mut pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let replaces = NodeId::new(request.replaces);
        // Every node tracks this, because there is no leader without a majority of voters.
        pending.voters.insert(replaces);
        // A reinstalled server has the name of the member that it replaces, but does not know its
        // id.
        let name = request.member.as_ref().map(|member| member.name.as_str());
        let same_name = status.members.iter().find(|member| Some(&*member.name) == name);
        pending.voters.extend(same_name.map(|one| one.id).filter(|id| !alive.contains(id)));
        pending.voters.retain(|id| status.members.iter().any(|one| one.id == *id && !one.learner));
        // Nothing is known about voters that sent no request, so they count as available.
        let all = status.members.iter().map(|member| member.id).collect();
        let text = lost_quorum_message(&status.members, &pending.voters, &all)?;
        if pending.last_logged.as_ref() == Some(&text) {
            return None;
        }
        pending.last_logged = Some(text.clone());
        Some(text)
    }
}

/// Handles an admission request from the node `from`. Only the leader can grant it.
pub async fn handle_request(
    node: &Node,
    waiting: &PendingReplacements,
    from: NodeId,
    request: Bytes,
) -> Result<Bytes, Refused> {
    let request =
        AdmitRequest::decode(request).map_err(|error| Refused::Malformed(error.to_string()))?;
    let status = node.status();
    let alive = match status.leader {
        // Only the leader probes the members. A follower assumes that all are alive.
        Some(leader) if leader != status.node => {
            status.members.iter().map(|member| member.id).collect()
        }
        Some(_) | None => node.alive().await,
    };
    if let Some(text) = waiting.note(&status, &request, &alive) {
        announce!(EventId::MajorityForgot, "{text}");
    }
    Ok(admit(node, from, request).await?.encode_to_vec().into())
}

fn not_ready(error: impl ToString) -> Refused {
    Refused::NotReady(error.to_string())
}

/// Adds the caller as a learner, if it is not retired and its release, flags and name fit.
async fn admit(node: &Node, from: NodeId, request: AdmitRequest) -> Result<AdmitReply, Refused> {
    let candidate = raft::member_from_wire(request.member.clone().unwrap_or_default());
    if candidate.id != from {
        return Err(Refused::Malformed(format!(
            "node {from} requested admission for a different node ({})",
            candidate.id
        )));
    }
    let status = node.status();
    if status.role != Role::Leader {
        return Err(Refused::NotLeader(status.leader));
    }

    let deadline = node.env().clock.now() + ADMISSION_TIMEOUT;
    let _fresh = node.read_barrier(deadline).await.map_err(not_ready)?;
    let view = node.store().read().map_err(not_ready)?;
    let known = apply::node(&view, from).map_err(not_ready)?.unwrap_or_default();
    let requester =
        if known.retired { Requester::RemovedMember } else { Requester::CertificateHolder };
    if !Request::Admission.is_allowed_for(requester) {
        return Ok(reply(AdmitResult::Retired, known.retired_reason));
    }

    let cluster_format = node.format();
    let readable_format = versions::announced(request.format);
    if readable_format < cluster_format {
        let detail = format!(
            "the cluster's data is in format {cluster_format}, but release {} reads only up to \
             format {readable_format}",
            request.release
        );
        announce!(
            EventId::Incompatible,
            "refused to admit {} to the cluster: {detail}",
            candidate.name
        );
        return Ok(reply(AdmitResult::Incompatible, detail));
    }

    let record = apply::flags(&view).map_err(not_ready)?;
    let _matched = match matching::admission(&record.unwrap_or_default(), &request.flags) {
        Ok(matched) => matched,
        Err(NotAdmitted::Rejected(reply)) => return Ok(reply),
        Err(NotAdmitted::Malformed(error)) => return Err(Refused::Malformed(error.to_string())),
        Err(NotAdmitted::Damaged(error)) => return Err(not_ready(error)),
    };

    let replaces = (request.replaces != 0).then(|| NodeId::new(request.replaces));
    let alive = node.alive().await;
    match decide(&status.members, |id| alive.contains(&id), candidate, replaces) {
        Decision::AlreadyMember => Ok(reply(AdmitResult::Admitted, "")),
        Decision::NameTaken(detail) => Ok(reply(AdmitResult::NameTaken, detail)),
        Decision::Later => {
            Ok(reply(AdmitResult::Later, "too many other servers are joining at the moment"))
        }
        Decision::Add(member) => match node.add_learner(&member, deadline).await {
            Ok(()) => Ok(reply(AdmitResult::Admitted, "")),
            Err(error @ (ChangeError::Busy | ChangeError::TimedOut)) => {
                Ok(reply(AdmitResult::Later, error.to_string()))
            }
            Err(ChangeError::NoLeader) => Err(Refused::NotLeader(None)),
            Err(error) => Err(not_ready(error)),
        },
    }
}

/// The result of sending an admission request to every known member once.
#[derive(Debug)]
pub enum AdmissionAttempt {
    /// The leader responded with this reply.
    Responded(AdmitReply),
    /// No member could process the request.
    Unavailable {
        /// The error from the last member that was tried.
        why: String,
        /// The members that responded under their known node id, and so have not lost their data.
        responding: BTreeSet<NodeId>,
    },
}

/// Requests admission from each of `contacts` in turn, trying next whichever member is named as the
/// leader.
pub async fn request_admission(
    transport: &dyn Transport,
    contacts: &[Member],
    request: &AdmitRequest,
) -> AdmissionAttempt {
    let bytes = Bytes::from(request.encode_to_vec());
    let mut left: Vec<&Member> = contacts.iter().collect();
    let mut last = "no other server is known".to_owned();
    let mut responding = BTreeSet::new();

    while let Some(to) = left.pop() {
        let timeout = ADMISSION_TIMEOUT + Duration::from_secs(2);
        match transport.call(to, Method::Admit, bytes.clone(), timeout).await {
            Ok(response) => match AdmitReply::decode(response) {
                Ok(reply) => return AdmissionAttempt::Responded(reply),
                Err(error) => last = format!("{}: {error}", to.name),
            },
            Err(CallError::Refused(Refused::NotLeader(Some(leader)))) => {
                // Try the leader next, unless it was already tried.
                if let Some(at) = left.iter().position(|other| other.id == leader) {
                    let leader = left.remove(at);
                    left.push(leader);
                }
                responding.insert(to.id);
                last = format!("{} is not the leader", to.name);
            }
            Err(error) => {
                if let CallError::Refused(Refused::NotLeader(None) | Refused::NotReady(_)) = error {
                    responding.insert(to.id);
                }
                last = format!("{}: {error}", to.name);
            }
        }
    }
    AdmissionAttempt::Unavailable { why: last, responding }
}

/// Builds the admission request of this node.
pub fn request(member: &Member, flags: Vec<u8>, replaces: Option<NodeId>) -> AdmitRequest {
    AdmitRequest {
        member: Some(raft::wire_member(member)),
        flags: flags.into(),
        release: versions::own().name.to_owned(),
        wire_version: *versions::own().wire.end(),
        replaces: replaces.map_or(0, NodeId::get),
        format: versions::own().format,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn member(id: u64, name: &str) -> Member {
        Member { id: NodeId::new(id), name: name.to_owned(), ..Member::default() }
    }

    fn three() -> Vec<Member> {
        vec![member(1, "pi-1"), member(2, "pi-2"), member(3, "pi-3")]
    }

    #[test]
    fn new_server_is_added_as_a_learner() {
        let Decision::Add(added) = decide(&three(), |_| true, member(4, "pi-4"), None) else {
            panic!()
        };
        assert!(added.learner && added.replaces.is_none());
    }

    #[test]
    fn repeated_admission_request_is_idempotent() {
        assert_eq!(decide(&three(), |_| true, member(2, "pi-2"), None), Decision::AlreadyMember);
    }

    #[test]
    fn name_of_a_live_member_is_refused_and_a_dead_member_is_replaced() {
        let candidate = || member(9, "pi-2");
        let taken = decide(&three(), |_| true, candidate(), None);
        assert_matches!(&taken, Decision::NameTaken(text) if text.contains("pi-2"));
        let dead = decide(&three(), |id| id != NodeId::new(2), candidate(), None);
        assert_matches!(&dead, Decision::Add(one) if one.replaces == Some(NodeId::new(2)));
    }

    #[test]
    fn resyncing_server_replaces_its_old_id_even_if_that_seems_alive() {
        let back = decide(&three(), |_| true, member(9, "pi-2"), Some(NodeId::new(2)));
        assert_matches!(&back, Decision::Add(one) if one.replaces == Some(NodeId::new(2)));
    }

    #[test]
    fn server_that_resyncs_after_a_restore_records_its_previous_id() {
        let former = Some(NodeId::new(2));
        let added = decide(&three()[..1], |_| true, member(9, "pi-2"), former);
        assert_matches!(&added, Decision::Add(one) if one.replaces == former);
    }

    #[test]
    fn number_of_learners_is_limited() {
        let mut members = three();
        for id in 10..10 + limits::LEARNERS_MAX as u64 {
            members.push(Member { learner: true, ..member(id, &format!("pi-{id}")) });
        }
        assert_eq!(decide(&members, |_| true, member(99, "pi-99"), None), Decision::Later);
    }
}
