//! The cluster-wide part of `status --details` and of the JSON output.

use std::cmp::Reverse;
use std::io::{self, Write};

use serde_json::{Value as Json, json};

use super::conditions;
use crate::cli::member::{self, ClusterMembers};
use crate::cli::table;
use k3s_server_appliance::conditions::{
    BoardOverview, CardCopies, ClusterOverview, HealthOverview,
};
use k3s_server_appliance::rollout::board::certificates::day;
use k3s_server_base::env::host;
use k3s_server_base::formatting::{one_line, size, unix};
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::node_sync::volumes::{self, LocalVolume};
use k3s_server_undelete::listing;
use k3s_server_undelete::records::client::DeletionIndex;

/// The most volumes without a copy that are named.
const NAMED_VOLUMES_MAX: usize = 10;

/// The volumes, by whether they have a copy.
pub(super) struct CopyCoverage {
    pub(super) copied: Vec<LocalVolume>,
    /// The volumes whose only copies cannot be read now.
    pub(super) unreachable: Vec<LocalVolume>,
    pub(super) uncopied: Vec<LocalVolume>,
}

impl CopyCoverage {
    pub(super) fn of(volumes: &[LocalVolume], overview: &HealthOverview) -> Self {
        let (copied, others): (Vec<_>, Vec<_>) =
            volumes.iter().cloned().partition(|volume| has_copy(volume, overview));
        let (unreachable, uncopied) =
            others.into_iter().partition(|volume| has_unreachable_copy(volume, overview));
        Self { copied, unreachable, uncopied }
    }
}

/// Describes the pods that fail for a reason of their own, if there are any.
pub(super) fn failing_pods(overview: &HealthOverview) -> Option<String> {
    let failing = &overview.failing_pods;
    match failing.count {
        0 => None,
        1 => Some(format!("1 pod fails: {failing}")),
        count => Some(format!("{count} pods fail: {failing}")),
    }
}

/// Prints the boards, the state of the cluster, and the conditions.
pub(super) fn print(
    overview: &HealthOverview,
    members: Option<&ClusterMembers>,
    volumes: &[LocalVolume],
    deletions: &DeletionIndex,
    out: &mut dyn Write,
) -> io::Result<()> {
    let rows: Vec<_> = overview.boards.iter().map(|board| row(board, members)).collect();
    table::draw(["BOARD", "ADDRESS", "ROLE", "ONLINE", "LAG", "K3S", "TEMP", "FREE"], &rows, out)?;
    if let Some(members) = members {
        let is_reachable = |id| {
            overview.boards.iter().any(|board| board.id == id && board.unreachable_for.is_none())
        };
        member::print_quorum(members, is_reachable, out)?;
    }

    for (name, text) in shared(&overview.shared) {
        writeln!(out, "{}", hanging(&format!("{name}: "), &text))?;
    }
    print_volumes(overview, volumes, deletions, out)?;

    if let Some(failing) = failing_pods(overview) {
        writeln!(out, "apps: {failing}")?;
    }

    if let Some(silenced) = overview.silenced_summary() {
        writeln!(out, "{}", hanging("silenced: ", &silenced))?;
    }

    write!(out, "{}", conditions::list_with_headline(overview))
}

/// Prints how many volumes have a copy, which ones have none, and the size of old copies.
fn print_volumes(
    overview: &HealthOverview,
    volumes: &[LocalVolume],
    deletions: &DeletionIndex,
    out: &mut dyn Write,
) -> io::Result<()> {
    let CopyCoverage { copied, unreachable, uncopied } = CopyCoverage::of(volumes, overview);
    if !copied.is_empty() {
        writeln!(out, "volumes: {} with a copy; see `k3s-server volume list`", copied.len())?;
    }

    if !unreachable.is_empty() {
        let count = unreachable.len();
        writeln!(out, "volumes: {count} whose copy is unreachable; see `k3s-server volume list`")?;
    }

    if uncopied.len() > NAMED_VOLUMES_MAX {
        writeln!(out, "volumes: {} without a copy; see `k3s-server volume list`", uncopied.len())?;
    } else {
        for (node, list) in volumes::by_node(&uncopied) {
            let text = format!("on {}, without a copy: {list}", one_line(&node));
            writeln!(out, "{}", hanging("volumes: ", &text))?;
        }
    }

    for line in copy_details(overview) {
        writeln!(out, "{}", hanging("volumes: ", &line))?;
    }

    for offer in listing::offers(&overview.volumes, deletions) {
        writeln!(out, "{}", hanging("volumes: ", &offer))?;
    }
    if let Some(space) = overview.old_copies_bytes.map(size) {
        writeln!(out, "volumes: old copies take about {space}; see `k3s-server volume list`")?;
    }
    Ok(())
}

/// Returns the lines on the limit of the cards, on the reach of the copies, and on the volumes that
/// no card may receive.
fn copy_details(overview: &HealthOverview) -> Vec<String> {
    let now = unix(host::env().clock.wall());
    let existing = overview.volumes.iter().filter(|volume| !volume.node.is_empty());
    let mut lines = Vec::from_iter(CardCopies::summary(&overview.card_copies));

    let mut reaches = Vec::new();
    for volume in existing.clone() {
        let furthest =
            volume.copies.iter().min_by_key(|copy| copy.oldest_time.unwrap_or(copy.time));
        if let Some(copy) = furthest {
            reaches
                .push((Reverse(copy.oldest_time), format!("{} {}", volume.claim, copy.reach(now))));
        }
    }
    // The shortest ones matter most, and the list may be cut.
    reaches.sort();
    let reaches: Vec<_> = reaches.into_iter().map(|(_, text)| text).collect();
    lines.extend(named(&reaches).map(|list| format!("the copies reach back: {list}")));

    let encrypted = existing.filter(|volume| volume.is_kept_off_cards);
    let encrypted: Vec<_> = encrypted.map(|volume| volume.claim.clone()).collect();
    lines.extend(
        named(&encrypted)
            .map(|list| format!("on an encrypted device, so not copied to a card: {list}")),
    );
    lines
}

/// Returns a list with the first of these texts, or `None` if there are none.
fn named(texts: &[String]) -> Option<String> {
    match texts.split_at_checked(NAMED_VOLUMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            Some(format!("{}, and {} more", first.join(", "), rest.len()))
        }
        Some(_) | None if texts.is_empty() => None,
        Some(_) | None => Some(texts.join(", ")),
    }
}

fn has_copy(volume: &LocalVolume, overview: &HealthOverview) -> bool {
    overview.volumes.iter().any(|known| known.name == volume.name && known.has_copy)
}

fn has_unreachable_copy(volume: &LocalVolume, overview: &HealthOverview) -> bool {
    let known = overview.volumes.iter().filter(|known| known.name == volume.name);
    let mut copies = known.flat_map(|known| &known.copies);
    copies.any(|copy| copy.is_unreachable && !copy.is_unverified && copy.target != volume.node)
}

fn shared(shared: &ClusterOverview) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();

    let mut workers = Vec::new();
    for (name, is_reachable) in &shared.workers {
        workers.push(if *is_reachable { name.clone() } else { format!("{name} (unreachable)") });
    }
    if !workers.is_empty() {
        lines.push(("workers", workers.join(", ")));
    }

    if let Some(address) = &shared.address {
        lines.push(("address", one_line(&address.to_string())));
    }
    if let Some(summary) = shared.rollout_summary() {
        lines.push(("rollout", summary));
    }
    if let Some(schedule) = &shared.auto_upgrade {
        lines.push(("upgrades", one_line(&schedule.to_string())));
    }
    if let Some((name, end)) = shared.certificates.iter().min_by_key(|(_, end)| **end) {
        let text = format!("the first K3s certificate expires on {}, on {name}", day(*end));
        lines.push(("certificates", text));
    }

    lines
}

fn row(board: &BoardOverview, roll: Option<&ClusterMembers>) -> [String; 8] {
    let measurements = board.measurements.as_ref();
    let (role, reachability) = match (board.unreachable_for, board.is_voter) {
        (None, _) => (board.role(), "yes"),
        (Some(_), true) => ("voter", "NO"),
        (Some(_), false) => ("learner", "NO"),
    };
    [
        Some(board.name.clone()),
        Some(board.host.clone()),
        Some(role.to_owned()),
        Some(reachability.to_owned()),
        roll.and_then(|roll| roll.lag_of(board.id)),
        board.k3s_state_name().map(str::to_owned),
        measurements
            .and_then(|measurements| measurements.celsius)
            .map(|celsius| format!("{celsius} °C")),
        measurements.and_then(|measurements| measurements.free_bytes).map(size),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

pub(super) fn as_json(overview: &HealthOverview, volumes: &[LocalVolume]) -> Json {
    let shared = &overview.shared;
    let board = |board: &BoardOverview| {
        let measurements = board.measurements.as_ref();
        json!({
            "name": board.name,
            "node": board.id.to_string(),
            "host": board.host,
            "role": board.role(),
            "away_seconds": board.unreachable_for.map(|silent| silent.as_secs()),
            "k3s": board.k3s_state_name(),
            "k3s_restarts": board.k3s.map(|k3s| k3s.restarts),
            "release": measurements.map(|measurements| &measurements.release),
            "temperature_celsius": measurements.and_then(|measurements| measurements.celsius),
            "free_bytes": measurements.and_then(|measurements| measurements.free_bytes),
            "certificates_end": shared.certificates.get(&board.name),
        })
    };
    json!({
        "well": overview.is_healthy(),
        "headline": overview.headline(),
        "boards_may_fail": overview.tolerated_failures,
        "conditions": overview.conditions,
        "silenced": overview.silenced,
        "boards": overview.boards.iter().map(board).collect::<Vec<_>>(),
        "workers": shared.workers.iter().map(|(name, reachability)| json!({
            "name": name, "answers": reachability, "certificates_end": shared.certificates.get(name),
        })).collect::<Vec<_>>(),
        "address": shared.address.as_ref().map(|seen| json!({
            "address": seen.address,
            "holder": seen.holder,
            "conflict": seen.conflict.map(|mac| mac.to_string()),
        })),
        "rollout": shared.rollout.as_ref().map(|rollout| json!({
            "name": rollout.name,
            "state": shared.rollout_state(),
            "turn": rollout.current_node(),
            "done": rollout.done,
            "steps": rollout.steps.len(),
        })),
        "backup": overview.known_backups.newest(None).map(|backup| json!({
            "name": backup.name,
            "made": backup.made,
            "bytes": backup.bytes,
            "servers": backup.servers,
            "servers_away": backup.away,
            "in_s3": backup.is_in_s3,
        })),
        "auto_upgrade": shared.auto_upgrade,
        "failing_pods": overview.failing_pods.count,
        "volumes": volumes,
        "old_volume_copies_bytes": overview.old_copies_bytes,
        "volume_backups": overview.volumes,
        "volume_cards": overview.card_copies,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use expect_test::expect;

    use super::*;
    use k3s_server_appliance::boards::{K3sHealth, K3sState};
    use k3s_server_appliance::conditions::{
        BoardMeasurements, Condition, Severity, VolumeCopy, VolumeOverview,
    };

    #[test]
    fn all_boards_are_one_table_and_each_condition_has_its_remedy() {
        let named = |name: &str| BoardOverview {
            name: name.to_owned(),
            host: name.replace("pi-", "10.0.0."),
            is_voter: true,
            has_reported: true,
            ..BoardOverview::default()
        };
        let measurements = BoardMeasurements {
            celsius: Some(52),
            free_bytes: Some(20 << 30),
            ..BoardMeasurements::default()
        };
        let k3s = Some(K3sHealth { state: K3sState::Ready, ..K3sHealth::default() });
        let overview = HealthOverview {
            boards: vec![
                BoardOverview { measurements: Some(measurements), k3s, ..named("pi-1") },
                BoardOverview { unreachable_for: Some(Duration::from_mins(10)), ..named("pi-2") },
                named("pi-3"),
            ],
            conditions: vec![Condition {
                app: None,
                is_independent: false,
                id: "server-away".to_owned(),
                board: Some("pi-2".to_owned()),
                severity: Severity::Warning,
                since: 1_800_000_000,
                sentence: "pi-2 (10.0.0.2) does not answer".to_owned(),
                remedy: "check its cable".to_owned(),
            }],
            ..HealthOverview::default()
        };
        let mut out = Vec::new();
        let [node, claim, name, size, path] =
            ["pi-1", "apps/db", "pv", "2Gi", "/d"].map(String::from);
        print(
            &overview,
            None,
            &[LocalVolume { node, claim, name, size, path }],
            &DeletionIndex::default(),
            &mut out,
        )
        .unwrap();
        expect![[r#"
            +-------+----------+----------+--------+-----+-------+-------+----------+
            | BOARD | ADDRESS  | ROLE     | ONLINE | LAG | K3S   | TEMP  | FREE     |
            +-------+----------+----------+--------+-----+-------+-------+----------+
            | pi-1  | 10.0.0.1 | follower | yes    | -   | ready | 52 °C | 20.0 GiB |
            | pi-2  | 10.0.0.2 | voter    | NO     | -   | -     | -     | -        |
            | pi-3  | 10.0.0.3 | follower | yes    | -   | -     | -     | -        |
            +-------+----------+----------+--------+-----+-------+-------+----------+
            volumes: on pi-1, without a copy: apps/db (2Gi)
            The cluster needs attention. No redundancy: a server failure stops writes.
            WARNING: pi-2 (10.0.0.2) does not answer (server-away, since 2027-01-15 08:00
                     UTC)
              fix: check its cable
        "#]]
        .assert_eq(&String::from_utf8(out).unwrap());
    }

    #[test]
    fn many_volumes_are_counted_and_an_unreachable_copy_is_not_called_missing() {
        let volume = |number| {
            let [node, claim, size, path] = ["pi-1", "apps/db", "2Gi", "/d"].map(String::from);
            LocalVolume { node, claim, name: format!("pv-{number}"), size, path }
        };
        let copy = VolumeCopy { target: "pi-2".into(), is_unreachable: true, ..Default::default() };
        let known =
            VolumeOverview { name: "pv-0".into(), copies: vec![copy], ..Default::default() };
        let overview = HealthOverview { volumes: vec![known], ..HealthOverview::default() };

        let mut out = Vec::new();
        print_volumes(
            &overview,
            &Vec::from_iter((0..100).map(volume)),
            &DeletionIndex::default(),
            &mut out,
        )
        .unwrap();
        expect![[r#"
            volumes: 1 whose copy is unreachable; see `k3s-server volume list`
            volumes: 99 without a copy; see `k3s-server volume list`
        "#]]
        .assert_eq(&String::from_utf8(out).unwrap());
    }
}
