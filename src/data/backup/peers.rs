//! Backup requests to other servers: listing their backups, fetching a copy, and creating a backup
//! that this server cannot create.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use k3s_server_base::env::threads;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupFile, BackupsReply, BackupsRequest, Nothing, ReadBackup};
use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;
use tonic::transport::Channel;

use super::name;
use super::places::ServerBackups;
use super::service::{BackupService, BackupStage};
use super::write::{self, BackupDestination, PacedWriter};
use k3s_server_base::limits::PEER_TIMEOUT;

/// The timeout for creating a backup. A large datastore on a slow card takes minutes, because the
/// WAL has priority.
const SAVE_TIMEOUT: Duration = Duration::from_hours(1);

pub(super) fn request(operation: Operation) -> BackupsRequest {
    BackupsRequest { operation: Some(operation), ..BackupsRequest::default() }
}

/// Lists the backups of every other server that responds.
pub(super) async fn inventories(service: &BackupService) -> Vec<ServerBackups> {
    let status = service.node().status();
    let query = async |member: &Member| {
        let channel = service.connection().to(&member.client_urls).open().await.ok()?;
        let reply = AdminClient::new(channel).backups(request(Operation::List(Nothing {}))).await;
        let BackupsReply { files, room, retention, .. } = reply.ok()?.into_inner();
        let files = files.into_iter().filter(has_plain_name).collect();
        let retention = retention.into_iter().collect();
        let available_bytes = room.unwrap_or_default();
        Some(ServerBackups { server: member.id, files, available_bytes, retention })
    };
    let others = status.members.iter().filter(|member| member.id != status.node);
    let responses = others.map(|member| tokio::time::timeout(PEER_TIMEOUT, query(member)));
    let all: Vec<ServerBackups> =
        join_all(responses).await.into_iter().flatten().flatten().collect();
    for file in all.iter().flat_map(|one| &one.files).filter(|file| file.ours()) {
        service.catalog().record_serial(file.serial);
    }
    all
}

/// Returns whether a file that a peer has listed can be stored under its name in the backup
/// directory.
fn has_plain_name(file: &BackupFile) -> bool {
    name::is_plain(&file.name)
}

/// Returns the servers that can create a backup instead of this one, in the order in which to try
/// them.
pub(super) fn fallbacks(service: &BackupService) -> Vec<Member> {
    let status = service.node().status();
    let others = status.members.iter().filter(|one| one.id != status.node && !one.learner);
    let mut others: Vec<Member> = others.cloned().collect();
    others.sort_by_key(|member| (member.id < status.node, member.id));
    others
}

/// Asks the other servers in turn to create a backup, after this server failed with `reason`.
pub(super) async fn delegate_backup(
    service: &BackupService,
    save: BackupsRequest,
    reason: &io::Error,
) -> io::Result<BackupsReply> {
    let save = BackupsRequest { passed_on: true, ..save };
    let query = async |member: &Member| {
        let connection = service.connection().to(&member.client_urls);
        let channel =
            connection.open_for(SAVE_TIMEOUT).await.map_err(|_| "the server is not responding")?;
        let reply = AdminClient::new(channel).backups(save.clone()).await;
        reply.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    };
    let mut reasons = vec![reason.to_string()];
    for member in fallbacks(service) {
        match query(&member).await {
            Ok(reply) => {
                if let Some(file) = reply.files.first() {
                    tracing::info!("{} created the backup instead: {}", member.name, file.name);
                    service.record_failure(BackupStage::Make, None);
                }
                return Ok(reply);
            }
            Err(why) => reasons.push(format!("on {}: {why}", member.name)),
        }
    }
    let error = io::Error::new(reason.kind(), reasons.join("; "));
    service.failed(service.directory(), &error);
    Err(error)
}

/// Copies a backup from the server `from` to the local directory.
pub(super) async fn fetch(
    service: &BackupService,
    from: NodeId,
    file: &BackupFile,
) -> io::Result<()> {
    let gone = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            "the server that has the backup has left the cluster",
        )
    };
    let urls = service.node().status().member(from).ok_or_else(gone)?.client_urls.clone();
    let channel = service.connection().to(&urls).open().await.map_err(io::Error::other)?;
    let service = service.clone();
    let file = file.clone();
    let handle = tokio::runtime::Handle::current();
    let work = threads::for_feature(move || {
        handle.block_on(service.source().unless_stopping(copy(&service, channel, &file)))
    });
    work.await?
}

async fn copy(service: &BackupService, channel: Channel, file: &BackupFile) -> io::Result<()> {
    let fill = async |out: &mut PacedWriter<'_>| {
        let mut server = AdminClient::new(channel);
        let mut offset = 0;
        loop {
            let read = request(Operation::Read(ReadBackup { name: file.name.clone(), offset }));
            let piece = server.backups(read).await.map_err(io::Error::other)?.into_inner().piece;
            offset += piece.len() as u64;
            if piece.is_empty() || file.bytes < offset {
                break;
            }
            out.put(&piece).await?;
        }
        if offset == file.bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    };
    let directory = service.directory();
    directory.prepare()?;
    let path = directory.path().join(&file.name);
    let target = BackupDestination {
        env: &directory.env(),
        path: &path,
        is_private: directory.is_private(),
    };
    write::into_file(service.node(), target, file.bytes, fill).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_name_cannot_leave_the_backup_directory() {
        let names = ["s-b-17", "../s-b-17", "/s-b-17"];
        let files = names.map(|name| BackupFile { name: name.into(), ..BackupFile::default() });
        assert_eq!(files.each_ref().map(has_plain_name), [true, false, false]);
    }
}
