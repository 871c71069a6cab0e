//! Exchanges reports between servers, and serves them to commands.
//!
//! A request carries the caller's report and the response carries the callee's, so it is enough if
//! connections can be opened in only one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::record::RecordError;
use super::reports::{ReportRegistry, ReportedBoard};
use super::server_report::{ReportMessage, ReportVersion, ServerReport};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{BoardReport, BoardsReply, Nothing};
use k3s_server_base::task_health;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft::transport::MESSAGE_BYTES_MAX;
use k3s_server_raft::transport::{Method, Transport};
use k3s_server_raft::{Member, member_from_wire, wire_member};

/// The interval between exchanges with a server while the local report is unchanged.
const INTERVAL: Duration = Duration::from_secs(1);

/// The metadata key under which a client sends its [`HeldReports`] as JSON. A server that ignores
/// it sends whole reports.
const HELD_REPORTS: &str = "k3s-server-held-reports";

/// The version of each report that a client has, by member id.
type HeldReports = BTreeMap<u64, ReportVersion>;

/// Exchanges reports with every other member, for as long as the node runs. An unreachable member
/// does not delay the others.
pub async fn exchange(boards: ReportRegistry, transport: Arc<dyn Transport>) {
    let mut local_changes = boards.own_changes();
    let mut tick = boards.clock().sleep(Duration::ZERO);

    // A server is in `due` until it is called, and in `in_flight` until that call completes.
    let mut due = BTreeSet::new();
    let mut in_flight = BTreeSet::new();
    let mut calls = FuturesUnordered::new();

    loop {
        let are_all_due = tokio::select! {
            () = &mut tick => {
                tick = boards.clock().sleep(task_health::align_to_tick(INTERVAL));
                true
            }
            _ = task_health::idle(local_changes.changed()) => true,
            Some(id) = calls.next() => {
                in_flight.remove(&id);
                false
            }
        };

        let status = boards.status();
        let peers: Vec<_> =
            status.members.iter().filter(|member| member.id != status.node).collect();
        if are_all_due {
            let ids: Vec<NodeId> = peers.iter().map(|peer| peer.id).collect();
            boards.expect(&ids);
            due = ids.into_iter().collect();
        }

        for peer in peers {
            if due.contains(&peer.id) && !in_flight.contains(&peer.id) {
                due.remove(&peer.id);
                in_flight.insert(peer.id);
                calls.push(call(&boards, &*transport, peer.clone()));
            }
        }
    }
}

async fn call(boards: &ReportRegistry, transport: &dyn Transport, to: Member) -> NodeId {
    loop {
        let request = boards.message_for(to.id);
        let bytes = request.encode().into();
        let Ok(response) = transport.call(&to, Method::Report, bytes, PEER_TIMEOUT).await else {
            return to.id;
        };
        let response = ReportMessage::decode(&response);

        // A peer that has restarted cannot use the changes, and gets the whole report at once.
        let was_useless = request.is_partial() && response.acknowledged.is_none();
        boards.record_report(to.id, response);
        if !was_useless {
            return to.id;
        }
    }
}

/// Handles a peer's exchange request: stores its report and returns the local one.
pub fn handle_exchange(boards: &ReportRegistry, from: NodeId, request: &[u8]) -> Bytes {
    boards.record_report(from, ReportMessage::decode(request));
    boards.message_for(from).encode().into()
}

/// Builds the response to a command's request for all reports. It has only the changes to those
/// reports that the request names in [`HELD_REPORTS`].
pub async fn reply(boards: ReportRegistry, metadata: MetadataMap) -> BoardsReply {
    boards.caught_up().await;
    changes_for(&boards, &metadata)
}

fn changes_for(boards: &ReportRegistry, metadata: &MetadataMap) -> BoardsReply {
    let held = metadata.get(HELD_REPORTS).and_then(|it| serde_json::from_slice(it.as_bytes()).ok());
    let held: HeldReports = held.unwrap_or_default();

    let report = |board: ReportedBoard| BoardReport {
        member: Some(wire_member(&board.member)),
        learner: board.member.learner,
        own: board.is_own,
        silent_millis: u64::try_from(board.silent_for.as_millis()).unwrap_or(u64::MAX),
        heard: board.has_reported,
        report: board.report.message(held.get(&board.member.id.get()).copied()).encode().into(),
    };
    BoardsReply { boards: boards.all().into_iter().map(report).collect() }
}

/// Fetches every member's report from the server behind `connection`. Needs no quorum.
pub async fn fetch_reports(connection: &ClientTarget) -> Result<Vec<ReportedBoard>, RecordError> {
    fetch_reports_on(connection.open().await?, &[]).await
}

/// Fetches the reports like [`fetch_reports`] on a connection that is already open. Sections that
/// are unchanged since the result `earlier` are neither sent nor decoded again.
pub async fn fetch_reports_on(
    channel: Channel,
    earlier: &[ReportedBoard],
) -> Result<Vec<ReportedBoard>, RecordError> {
    let mut client = AdminClient::new(channel).max_decoding_message_size(3 * MESSAGE_BYTES_MAX);
    let reply = client.boards(request_after(earlier)).await?;
    Ok(read_reply(reply.into_inner(), earlier))
}

fn request_after(earlier: &[ReportedBoard]) -> Request<Nothing> {
    let held: HeldReports = earlier.iter().map(|it| (it.member.id.get(), it.report.id)).collect();

    let mut request = Request::new(Nothing {});
    if let Ok(value) = serde_json::to_string(&held).unwrap_or_default().parse() {
        request.metadata_mut().insert(HELD_REPORTS, value);
    }
    request
}

fn read_reply(reply: BoardsReply, earlier: &[ReportedBoard]) -> Vec<ReportedBoard> {
    let mut boards = Vec::new();
    for sent in reply.boards {
        let member = member_from_wire(sent.member.unwrap_or_default());
        let known = earlier.iter().find(|it| it.member.id == member.id).map(|it| &*it.report);
        let report = ServerReport::received(ReportMessage::decode(&sent.report), known);

        boards.push(ReportedBoard {
            member: Member { learner: sent.learner, ..member },
            is_own: sent.own,
            silent_for: Duration::from_millis(sent.silent_millis),
            has_reported: sent.heard,
            report: Arc::new(report.unwrap_or_default()),
            summary: None,
        });
    }
    boards
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::volume_jobs::VolumeJobs;
    use crate::rollout::RolloutReport;
    use k3s_server_base::testkit::ManualClock;
    use k3s_server_raft::Status;

    fn server(run: u64) -> ReportRegistry {
        let members = [Member::default()].into();
        let status = tokio::sync::watch::channel(Status { members, ..Status::default() }).1;
        ReportRegistry::new(status, Arc::new(ManualClock::new()), run)
    }

    fn fetch(server: &ReportRegistry, earlier: &[ReportedBoard]) -> Vec<ReportedBoard> {
        read_reply(changes_for(server, request_after(earlier).metadata()), earlier)
    }

    #[test]
    fn second_fetch_gets_only_the_changed_sections_unless_the_server_has_restarted() {
        let server_before = server(1);
        server_before.publish(&RolloutReport::default());
        server_before.publish(&VolumeJobs::default());
        let first = fetch(&server_before, &[]);
        let unchanged = first[0].shared_section::<RolloutReport>().unwrap();

        let changed = VolumeJobs { has_s3: true, ..VolumeJobs::default() };
        server_before.publish(&changed);
        let second = fetch(&server_before, &first);
        assert_eq!(second[0].section(), Some(changed));
        assert!(Arc::ptr_eq(&unchanged, &second[0].shared_section().unwrap()));

        assert_eq!(fetch(&server(2), &second)[0].section::<VolumeJobs>(), None);
    }
}
