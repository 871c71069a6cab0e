//! Sends backup requests to the servers, and prints the results in the same format as K3s.
//!
//! A backup is created on the server that receives the request, or on another one if that server
//! lacks disk space. List, delete and prune requests go to all members.

use std::io::{self, Write};
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value as Json, json};

use crate::cli::admin::AdminError;
use crate::cli::options::OutputFormat;
use k3s_server_base::env::host;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::cluster_client::ClusterClient;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{
    BackupFile, BackupsReply, BackupsRequest, DeleteBackups, Nothing, PruneBackups, SaveBackup,
};
use k3s_server_base::types::ClusterId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_data::backup::lost_cluster;
use k3s_server_settings::config::{Config, S3Texts};

/// The timeout for a backup request. A large datastore on a slow SD card takes minutes, because log
/// writes have priority.
const SAVE_TIMEOUT: Duration = Duration::from_hours(1);

/// A parsed `etcd-snapshot` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotCommand {
    /// The backup directory, or empty for each server's configured directory.
    pub dir: String,
    pub task: SnapshotOperation,
    /// The S3 settings from the configuration and the flags.
    pub s3: S3Texts,
    /// The S3 settings that were given as flags.
    pub s3_flags: S3Texts,
    /// The given flags that K3s' command accepts but that have no effect here.
    pub needless: Vec<&'static str>,
}

/// An operation on backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOperation {
    /// Create a backup.
    Save {
        /// The prefix of the file name.
        name: String,
        /// `--snapshot-compress`, if it was given.
        compress: Option<bool>,
    },
    /// List all backups.
    List,
    /// Delete the backups with these names.
    Delete(Vec<String>),
    /// Delete all but the newest backups with a given prefix.
    Prune {
        /// The prefix of the file names.
        name: String,
        /// `--snapshot-retention`, if it was given.
        retention: Option<u32>,
    },
}

impl SnapshotCommand {
    /// Builds the request for the first server, which also handles S3.
    fn first_request(&self) -> BackupsRequest {
        let own = |(name, text): (&str, &str)| (name.to_owned(), text.to_owned());
        let s3 = self.s3.under(&self.s3_flags).pairs().map(own).collect();
        let s3_flags = self.s3_flags.pairs().map(|(name, _)| name.to_owned()).collect();
        BackupsRequest { s3, s3_flags, with_s3: true, ..self.request() }
    }

    fn request(&self) -> BackupsRequest {
        let operation = match self.task.clone() {
            SnapshotOperation::Save { name, compress } => {
                Operation::Save(SaveBackup { name, compress, ..SaveBackup::default() })
            }
            SnapshotOperation::List => Operation::List(Nothing {}),
            SnapshotOperation::Delete(names) => Operation::Delete(DeleteBackups { names }),
            SnapshotOperation::Prune { name, retention } => {
                Operation::Prune(PruneBackups { name, retention })
            }
        };
        let operation = Some(operation);
        BackupsRequest { operation, dir: self.dir.clone(), ..BackupsRequest::default() }
    }
}

/// Sends the request to the servers and prints the results.
pub(super) async fn run(
    connection: &ClientTarget,
    order: &SnapshotCommand,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    for flag in &order.needless {
        writeln!(io::stderr(), "warning: --{flag} has no effect on this command")?;
    }

    match &order.task {
        SnapshotOperation::Save { .. } => save(connection, order, out).await?,
        SnapshotOperation::List => show(send_to_all(connection, order).await?, format, out)?,
        SnapshotOperation::Delete(names) => {
            print_deleted(names, send_to_all(connection, order).await?, out)?
        }
        SnapshotOperation::Prune { .. } => {
            let CombinedResponses { files, trouble } = send_to_all(connection, order).await?;
            for file in files {
                writeln!(out, "Snapshot {} deleted.", file.name)?;
            }
            fail_on_trouble(trouble)?;
        }
    }
    Ok(())
}

async fn save(
    connection: &ClientTarget,
    order: &SnapshotCommand,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let mut server = AdminClient::new(connection.open_for(SAVE_TIMEOUT).await?);
    let reply = server.backups(order.first_request()).await?.into_inner();

    if let Some(file) = reply.files.first() {
        writeln!(out, "Snapshot {} saved.", file.name)?;
    }
    if reply.files.iter().any(|file| file.location.starts_with("s3://")) {
        for file in &reply.files {
            writeln!(out, "  {}", file.location)?;
        }
    }

    fail_on_trouble(reply.trouble)
}

/// Prints which of `names` the servers have deleted, and fails if no server had one of them.
fn print_deleted(
    names: &[String],
    responses: CombinedResponses,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let mut missing = Vec::new();
    for name in names {
        if responses.files.iter().any(|file| file.name == *name) {
            writeln!(out, "Snapshot {name} deleted.")?;
        } else {
            missing.push(name.as_str());
        }
    }

    fail_on_trouble(responses.trouble)?;
    if !missing.is_empty() {
        return Err(AdminError::Refused(format!("Snapshot {} not found.", missing.join(", "))));
    }
    Ok(())
}

/// Lists this board's directory and bucket, for a board whose server does not run.
pub(super) async fn list_locally(
    config: &Config,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    writeln!(
        io::stderr(),
        "warning: k3s-server cannot be reached on this board, so the other servers' backups are not listed"
    )?;
    let listing = lost_cluster::list_without_server(config, &host::env()).await;
    show(
        CombinedResponses { files: listing.files, trouble: listing.errors.join("\n") },
        format,
        out,
    )
}

fn show(
    CombinedResponses { mut files, trouble }: CombinedResponses,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    files.sort_by(|a, b| (a.made, &a.name, &a.server).cmp(&(b.made, &b.name, &b.server)));
    print(&files, format, out)?;
    fail_on_trouble(trouble)
}

/// The combined responses of all members: the affected files, and any errors.
struct CombinedResponses {
    files: Vec<BackupFile>,
    trouble: String,
}

fn fail_on_trouble(trouble: String) -> Result<(), AdminError> {
    if trouble.is_empty() { Ok(()) } else { Err(AdminError::Refused(trouble)) }
}

/// Lists the backups of all servers and of the bucket. The text names what could not be listed.
pub(in crate::cli) async fn list_all(
    connection: &ClientTarget,
    s3: S3Texts,
) -> Result<(Vec<BackupFile>, String), AdminError> {
    let order = SnapshotCommand {
        dir: String::new(),
        task: SnapshotOperation::List,
        s3,
        s3_flags: S3Texts::default(),
        needless: Vec::new(),
    };
    let (CombinedResponses { files, trouble }, mut unlisted) =
        query_all(connection, &order).await?;
    unlisted.extend(trouble.lines().map(str::to_owned));
    Ok((files, unlisted.join("\n")))
}

/// Sends the request to all members. The first server must respond; any other that is unreachable
/// causes only a warning.
async fn send_to_all(
    connection: &ClientTarget,
    order: &SnapshotCommand,
) -> Result<CombinedResponses, AdminError> {
    let (responses, unreached) = query_all(connection, order).await?;
    for line in unreached {
        writeln!(io::stderr(), "{line}")?;
    }
    Ok(responses)
}

/// Returns the responses of all members, and a line for each member that has not responded.
async fn query_all(
    connection: &ClientTarget,
    order: &SnapshotCommand,
) -> Result<(CombinedResponses, Vec<String>), AdminError> {
    let channel = connection.open_for(SAVE_TIMEOUT).await?;
    let first_response = AdminClient::new(channel.clone()).backups(order.first_request()).await?;
    let BackupsReply { mut files, mut trouble, .. } = first_response.into_inner();

    let request = pb::MemberListRequest { linearizable: false };
    let list = ClusterClient::new(channel).member_list(request).await?.into_inner();
    let first_id = list.header.map_or(0, |header| header.member_id);
    let others: Vec<_> = list.members.iter().filter(|member| member.id != first_id).collect();
    let responses = join_all(others.iter().map(|member| send_to(member, connection, order))).await;

    let mut unreached = Vec::new();
    for (member, response) in others.iter().zip(responses) {
        let name = &member.name;
        match response {
            Ok(reply) => {
                for mut file in reply.files {
                    file.location = file.location.replacen("file://", &format!("file://{name}"), 1);
                    files.push(file);
                }
                trouble.extend(reply.trouble.lines().map(|line| format!("\n{name}: {line}")));
            }
            Err(error) => {
                let why = error.to_string().replace('\n', " ");
                unreached.push(format!("cannot query the backups on {name}: {why}"));
            }
        }
    }

    Ok((CombinedResponses { files, trouble: trouble.trim_start().to_owned() }, unreached))
}

async fn send_to(
    member: &pb::Member,
    connection: &ClientTarget,
    order: &SnapshotCommand,
) -> Result<BackupsReply, AdminError> {
    let channel = connection.to(&member.client_ur_ls).open().await?;
    Ok(AdminClient::new(channel).backups(order.request()).await?.into_inner())
}

fn print(files: &[BackupFile], format: OutputFormat, out: &mut dyn Write) -> io::Result<()> {
    match format {
        OutputFormat::Text => table(files, out),
        OutputFormat::Json => {
            let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            let mut serializer = serde_json::Serializer::with_formatter(&mut *out, formatter);
            serde::Serialize::serialize(&list(files), &mut serializer)?;
            writeln!(out)
        }
        OutputFormat::Yaml => {
            let text = serde_yaml::to_string(&list(files)).map_err(io::Error::other)?;
            out.write_all(text.as_bytes())
        }
    }
}

fn time(made: i64, zone: TimeZone) -> String {
    let time = Timestamp::from_second(made).unwrap_or_default().to_zoned_datetime(zone);
    time.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string().replace("+00:00", "Z")
}

fn table(files: &[BackupFile], out: &mut dyn Write) -> io::Result<()> {
    let mut rows = vec![["Name", "Location", "Size", "Created"].map(str::to_owned)];
    for file in files {
        let mut created = time(file.made, TimeZone::system());
        if let Some(id) = file.other_cluster {
            created += &format!(" by another cluster ({})", ClusterId::new(id));
        }
        if !file.unreadable.is_empty() {
            created += &format!(" cannot be read: {}", one_line(&file.unreadable));
        }
        rows.push([file.name.clone(), file.location.clone(), file.bytes.to_string(), created]);
    }

    let [name_width, location_width, size_width] = [0, 1, 2]
        .map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    for [name, location, size, created] in &rows {
        writeln!(
            out,
            "{name:name_width$} {location:location_width$} {size:size_width$} {created}"
        )?;
    }
    Ok(())
}

/// Formats the backups as a list of K3s' `ETCDSnapshotFile` objects, for tools that read those.
fn list(files: &[BackupFile]) -> Json {
    let item = |file: &BackupFile| {
        let location = if file.location.starts_with("s3://") { "s3" } else { "local" };
        let mut labels = json!({ "etcd.k3s.cattle.io/snapshot-storage-node": file.server });
        if let Some(id) = file.other_cluster {
            labels["k3s-server.io/other-cluster"] = ClusterId::new(id).to_string().into();
        }
        let mut status = json!({
            "size": file.bytes.to_string(),
            "creationTime": time(file.made, TimeZone::UTC),
            "readyToUse": file.unreadable.is_empty(),
        });
        if !file.unreadable.is_empty() {
            status["error"] = json!({ "message": file.unreadable });
        }
        json!({
            "apiVersion": "k3s.cattle.io/v1",
            "kind": "ETCDSnapshotFile",
            "metadata": {
                "name": format!("{location}-{}", file.name),
                "labels": labels,
            },
            "spec": {
                "snapshotName": file.name,
                "nodeName": file.server,
                "location": file.location,
            },
            "status": status,
        })
    };
    let items: Vec<Json> = files.iter().map(item).collect();
    json!({ "apiVersion": "v1", "kind": "List", "metadata": {}, "items": items })
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn files() -> Vec<BackupFile> {
        let file = |name: &str, server: &str, bytes| BackupFile {
            name: name.to_owned(),
            server: server.to_owned(),
            location: format!("file:///var/lib/k3s-server/backups/{name}"),
            bytes,
            made: 1_800_000_000,
            ..BackupFile::default()
        };
        vec![file("on-demand-pi-1-1800000000", "pi-1", 12_345), file("short", "pi-2", 7)]
    }

    #[test]
    fn backups_are_listed_as_k3s_lists_them() {
        let mut out = Vec::new();
        print(&files(), OutputFormat::Json, &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        expect![[r#"
            {
                "apiVersion": "v1",
                "items": [
                    {
                        "apiVersion": "k3s.cattle.io/v1",
                        "kind": "ETCDSnapshotFile",
                        "metadata": {
                            "labels": {
                                "etcd.k3s.cattle.io/snapshot-storage-node": "pi-1"
                            },
                            "name": "local-on-demand-pi-1-1800000000"
                        },
                        "spec": {
                            "location": "file:///var/lib/k3s-server/backups/on-demand-pi-1-1800000000",
                            "nodeName": "pi-1",
                            "snapshotName": "on-demand-pi-1-1800000000"
                        },
                        "status": {
                            "creationTime": "2027-01-15T08:00:00Z",
                            "readyToUse": true,
                            "size": "12345"
                        }
                    },
                    {
                        "apiVersion": "k3s.cattle.io/v1",
                        "kind": "ETCDSnapshotFile",
                        "metadata": {
                            "labels": {
                                "etcd.k3s.cattle.io/snapshot-storage-node": "pi-2"
                            },
                            "name": "local-short"
                        },
                        "spec": {
                            "location": "file:///var/lib/k3s-server/backups/short",
                            "nodeName": "pi-2",
                            "snapshotName": "short"
                        },
                        "status": {
                            "creationTime": "2027-01-15T08:00:00Z",
                            "readyToUse": true,
                            "size": "7"
                        }
                    }
                ],
                "kind": "List",
                "metadata": {}
            }
        "#]].assert_eq(&text);
    }

    #[test]
    fn columns_of_the_table_are_as_wide_as_they_must_be() {
        let mut out = Vec::new();
        table(&files(), &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].starts_with("Name                      Location "), "{text}");
        assert!(lines[0].ends_with(" Size  Created"), "{text}");
        assert!(lines[2].starts_with("short                     file:///var/"), "{text}");
        assert!(lines[1].contains(" 12345 2027-01-1"), "{text}");
    }
}
