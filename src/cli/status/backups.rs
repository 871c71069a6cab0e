//! The lines of `status` about backups: the newest known one, and this server's own files.

use serde_json::{Value as Json, json};
use tokio::sync::watch;

use super::summary::age;
use super::{DISK_TIMEOUT, line};
use k3s_server_appliance::conditions::{
    BackupSummary, HealthOverview, KnownBackups, NewestBackup, OwnBackups,
};
use k3s_server_base::env::host;
use k3s_server_base::formatting::{size, to_the_minute};
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupStatus, BackupsRequest, Nothing, ServerStatus};
use k3s_server_base::types::ClusterId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_data::backup::{BackupListing, OfflineDirectory};
use k3s_server_settings::config::Config;

/// The label of the line with this server's own files.
pub(super) const OWN_LABEL: &str = "own backups";

/// The name under which a server reports a bucket among the holders of a backup.
const BUCKET: &str = "S3";

const NONE_KNOWN: &str = "none known";

/// Requests the backups of the running server `name`. That needs no quorum.
pub(super) async fn of_running(name: &str, connection: &ClientTarget) -> OwnBackups {
    let listing = async {
        let channel = connection.open().await.map_err(|error| error.to_string())?;
        let operation = Some(Operation::List(Nothing {}));
        let request = BackupsRequest { operation, ..BackupsRequest::default() };
        match AdminClient::new(channel).backups(request).await {
            Ok(reply) => Ok(reply.into_inner().files),
            Err(status) => Err(status.message().to_owned()),
        }
    };
    OwnBackups::of(name, unless_hung(listing).await)
}

/// Reads the backup directory of a server that does not respond.
pub(super) async fn of_stopped(config: &Config, cluster: ClusterId) -> OwnBackups {
    let (_never_sent, stopping) = watch::channel(false);
    let directory = OfflineDirectory::new(config, &host::env(), cluster, stopping);
    let listing = async { directory.list().await.map_err(|error| error.to_string()) };
    OwnBackups::of(&config.node_name, unless_hung(listing).await)
}

async fn unless_hung(listing: impl Future<Output = BackupListing>) -> BackupListing {
    let timed_out =
        |_| Err(format!("the directory did not respond within {} s", DISK_TIMEOUT.as_secs()));
    tokio::time::timeout(DISK_TIMEOUT, listing).await.unwrap_or_else(timed_out)
}

/// Formats the lines of a running server. Without a quorum, they name each of its files.
pub(super) fn lines(
    status: &ServerStatus,
    overview: Option<&HealthOverview>,
    own: Option<&OwnBackups>,
) -> String {
    let mut text = String::new();
    if let Some(seen) = &status.backups {
        let known = overview.map(|overview| overview.known_backups.clone()).unwrap_or_default();
        let newest = newest(seen, &known, own).map_or(NONE_KNOWN.to_owned(), |it| describe(&it));
        line(&mut text, "backup", &(newest + &problems(seen)));
    }

    match own {
        Some(OwnBackups::Listed { files, foreign: 0 })
            if status.leader != 0 && !files.is_empty() =>
        {
            let count = format!("{}; see `k3s-server etcd-snapshot ls`", files.len());
            line(&mut text, OWN_LABEL, &count);
        }
        Some(own) => line(&mut text, OWN_LABEL, &own_files(own)),
        None => {}
    }
    text
}

/// Describes the newest backup by its age and its places, for the summary.
pub(super) fn summary(
    status: &ServerStatus,
    overview: &HealthOverview,
    own: Option<&OwnBackups>,
    now: i64,
) -> String {
    let seen = status.backups.clone().unwrap_or_default();
    let text = match newest(&seen, &overview.known_backups, own) {
        Some(backup) => {
            format!("the newest is {} old, on {}", age(backup.made, now), backup.places())
        }
        None => NONE_KNOWN.to_owned(),
    };
    text + &problems(&seen)
}

/// Returns the newest backup. The server's own status has it even if the reports are missing.
fn newest(
    seen: &BackupStatus,
    known: &KnownBackups,
    own: Option<&OwnBackups>,
) -> Option<NewestBackup> {
    let of_status = BackupSummary {
        name: seen.name.clone(),
        made: seen.made,
        bytes: seen.bytes,
        servers: seen.servers.iter().filter(|holder| *holder != BUCKET).cloned().collect(),
        ..BackupSummary::default()
    };
    let mut local = Vec::from_iter(own.and_then(OwnBackups::newest));
    if !seen.name.is_empty() {
        local.push(&of_status);
    }

    let mut backup = known.newest(local)?;
    backup.is_in_s3 |= backup.name == seen.name && seen.servers.iter().any(|it| it == BUCKET);
    Some(backup)
}

fn describe(backup: &NewestBackup) -> String {
    let made = to_the_minute(backup.made);
    format!("{made}, {}: {} on {}", size(backup.bytes), backup.name, backup.places())
}

/// Describes an overdue or failed backup, as a continuation of the line.
fn problems(seen: &BackupStatus) -> String {
    let mut text = String::new();
    if seen.overdue_secs > 3_600 {
        text += &format!("; the next one is {} hours OVERDUE", seen.overdue_secs / 3_600);
    }
    if !seen.trouble.is_empty() {
        text += &format!("; the last attempt FAILED: {}", seen.trouble);
    }
    text
}

/// Lists the files, one on each line and the newest first.
pub(super) fn own_files(own: &OwnBackups) -> String {
    let files = match own {
        OwnBackups::Listed { files, foreign: 0 } if files.is_empty() => return "none".to_owned(),
        OwnBackups::Listed { files, .. } => files,
        OwnBackups::Unreadable(error) => return format!("cannot be listed: {error}"),
    };

    let mut lines = Vec::new();
    for file in files.iter().take(OwnBackups::SHOWN_MAX) {
        lines.push(format!("{}, {}, {}", file.name, to_the_minute(file.made), size(file.bytes)));
    }
    lines.extend(own.unnamed());
    lines.join("\n")
}

pub(super) fn own_as_json(own: &OwnBackups) -> Json {
    let file_json =
        |file: &BackupSummary| json!({ "name": file.name, "made": file.made, "bytes": file.bytes });
    match own {
        OwnBackups::Listed { files, foreign } => {
            json!({ "files": Vec::from_iter(files.iter().map(file_json)), "foreign": foreign })
        }
        OwnBackups::Unreadable(error) => json!({ "error": error }),
    }
}
