//! Formats the status that a running server reports about itself, as text and as JSON.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use super::line;
use k3s_server_base::formatting::{micros, size, to_the_minute};
use k3s_server_base::proto::node::ServerStatus;
use k3s_server_base::types::{ClusterId, NodeId};

/// Formats the status that a running server reports, with the lines about its backups.
pub(super) fn running(status: &ServerStatus, backups: &str) -> String {
    let mut text = format!(
        "{} is {} in term {}, k3s-server {}, pid {}\n",
        status.name, status.role, status.term, status.release, status.pid
    );
    let ids =
        format!("{}, this is node {}", ClusterId::new(status.cluster), NodeId::new(status.node));
    line(&mut text, "cluster", &ids);

    if !status.writes_wait.is_empty() {
        line(&mut text, "leader", &format!("NONE: {}", status.writes_wait));
        line(&mut text, "fix", &status.writes_wait_remedy);
    } else if status.leader == 0 {
        line(&mut text, "leader", "NONE: writes are blocked");
    }
    text.push_str(&broken_links(status));

    line(&mut text, "log", &log_position(status));
    line(&mut text, "datastore", &datastore_size(status));
    line(&mut text, "fsyncs", &barriers(status));
    line(&mut text, "written", &written_today(status));
    line(&mut text, "memory", &size(status.resident_bytes));
    text.push_str(backups);

    for alarm in &status.alarms {
        line(&mut text, "ALARM", alarm);
    }
    if !status.notice.is_empty() {
        line(&mut text, "note", &status.notice);
    }
    if !status.last_error.is_empty() {
        line(&mut text, "last error", &last_error(status));
    }
    text
}

fn log_position(status: &ServerStatus) -> String {
    let lag = status.committed.saturating_sub(status.applied);
    let behind = if lag == 0 { String::new() } else { format!(" ({lag} behind)") };

    format!(
        "entry {} committed, {} applied{behind}, checkpoint at {}",
        status.committed, status.applied, status.checkpoint
    )
}

fn datastore_size(status: &ServerStatus) -> String {
    let quota = match status.quota_bytes {
        0 => String::new(),
        quota => format!(" of {}", size(quota)),
    };
    format!("{}{quota}, revision {}", size(status.store_bytes), status.revision)
}

fn written_today(status: &ServerStatus) -> String {
    let second_of_day = status.written_since.rem_euclid(86_400);
    let hour = second_of_day / 3_600;
    let minute = second_of_day % 3_600 / 60;

    format!("{} today, since {hour:02}:{minute:02} UTC", size(status.written))
}

fn last_error(status: &ServerStatus) -> String {
    let error = status.last_error.replace('\n', "; ");
    format!("{}, {error}", to_the_minute(status.last_error_at))
}

/// Formats each broken link, followed by each distinct fix.
pub(super) fn broken_links(status: &ServerStatus) -> String {
    let mut text = String::new();
    for link in &status.broken_links {
        let when =
            (link.last_seen != 0).then(|| format!("; last seen {}", to_the_minute(link.last_seen)));
        line(&mut text, "LINK", &(link.what.clone() + &when.unwrap_or_default()));
    }
    let remedies: BTreeSet<&str> = status.broken_links.iter().map(|link| &*link.remedy).collect();
    for remedy in remedies {
        line(&mut text, "fix", remedy);
    }
    text
}

fn barriers(status: &ServerStatus) -> String {
    if status.barriers == 0 {
        return "none yet".to_owned();
    }
    format!(
        "{}; p50 {}, p90 {}, p99 {}, max {}",
        status.barriers,
        micros(status.barrier_p50),
        micros(status.barrier_p90),
        micros(status.barrier_p99),
        micros(status.barrier_slowest)
    )
}

/// Returns `None` for zero and for an empty text, which is how protobuf represents an unset field.
fn if_set<T: Default + PartialEq>(field: &T) -> Option<&T> {
    if *field == T::default() { None } else { Some(field) }
}

pub(super) fn server_json(status: &ServerStatus) -> Json {
    json!({
        "name": status.name,
        "release": status.release,
        "pid": status.pid,
        "cluster": ClusterId::new(status.cluster).to_string(),
        "node": NodeId::new(status.node).to_string(),
        "role": status.role,
        "leader": if_set(&status.leader).map(|id| NodeId::new(*id).to_string()),
        "term": status.term,
        "last": status.last,
        "committed": status.committed,
        "applied": status.applied,
        "lag": status.committed.saturating_sub(status.applied),
        "checkpoint": status.checkpoint,
        "revision": status.revision,
        "store_bytes": status.store_bytes,
        "quota_bytes": if_set(&status.quota_bytes),
        "barriers": {
            "count": status.barriers,
            "p50_micros": status.barrier_p50,
            "p90_micros": status.barrier_p90,
            "p99_micros": status.barrier_p99,
            "slowest_micros": status.barrier_slowest,
        },
        "written_today_bytes": status.written,
        "written_since": status.written_since,
        "alarms": status.alarms,
        "broken_links": status.broken_links.iter().map(|link| json!({
            "what": link.what,
            "fix": link.remedy,
            "last_seen": if_set(&link.last_seen),
        })).collect::<Vec<_>>(),
        "notice": if_set(&status.notice),
        "last_error": if_set(&status.last_error),
        "last_error_at": if_set(&status.last_error_at),
        "resident_bytes": status.resident_bytes,
        "writes_wait": if_set(&status.writes_wait),
        "backup": status.backups.as_ref().map(|seen| json!({
            "name": seen.name,
            "made": seen.made,
            "bytes": seen.bytes,
            "servers": seen.servers,
            "overdue_seconds": seen.overdue_secs,
            "trouble": if_set(&seen.trouble),
        })),
    })
}
