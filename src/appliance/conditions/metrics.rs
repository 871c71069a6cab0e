//! Exports the cluster overview as Prometheus metrics. Every server exports all servers, so one
//! scrape target is enough. A metric's name is exported even if it has no samples.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use k3s_server_base::metrics::{Labelled, Page};

use super::condition::Severity;
use super::monitor::ConditionMonitor;
use super::overview::HealthOverview;
use super::servers::BoardOverview;
use crate::boards::K3sState;

impl Collector for ConditionMonitor {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(overview) = self.overview() else { return Ok(()) };
        let mut page = Page::new(encoder);
        conditions(&mut page, &overview)?;
        boards(&mut page, &overview)?;
        shared(&mut page, &overview)
    }
}

fn conditions(page: &mut Page<'_>, overview: &HealthOverview) -> fmt::Result {
    let active = overview.conditions.iter().map(|condition| {
        let labels = vec![
            ("id", condition.id.clone()),
            ("board", condition.board.clone().unwrap_or_default()),
            ("severity", condition.severity.word().to_owned()),
        ];
        (labels, 1_u64)
    });
    // The conditions of several apps on one board have the same labels.
    let mut active: Vec<_> = active.collect();
    active.sort();
    active.dedup();
    page.gauges_by(
        "k3s_server_condition",
        "1 for each active condition; the board label is empty for cluster-wide conditions",
        &active,
    )?;
    let count = |severity: Severity| {
        let active = overview.conditions.iter().filter(|one| one.severity == severity);
        (severity.word(), active.count() as u64)
    };
    page.labelled(
        ("k3s_server_conditions", "Number of active conditions", "severity"),
        &Severity::ALL.map(count),
    )?;
    page.gauges(&[(
        "k3s_server_boards_may_fail",
        "Number of server failures that the cluster can tolerate without losing quorum",
        overview.tolerated_failures as u64,
    )])
}

/// Returns one sample per server name, with the greatest value. Two members share a name while a
/// reinstalled server replaces its previous member.
fn rows<V: Ord>(values: impl Iterator<Item = (String, V)>) -> Vec<Labelled<V>> {
    let mut sorted: Vec<_> = values.collect();
    sorted.sort();
    let greatest: BTreeMap<String, V> = sorted.into_iter().collect();
    greatest.into_iter().map(|(name, value)| (vec![("board", name)], value)).collect()
}

fn boards(page: &mut Page<'_>, overview: &HealthOverview) -> fmt::Result {
    type Value = fn(&BoardOverview) -> Option<i64>;
    let gauges: [(&str, &str, Value); 4] = [
        ("k3s_server_board_up", "Whether the server is responding. 1 is yes, 0 is no", |board| {
            Some(board.is_reachable().into())
        }),
        ("k3s_server_board_temperature_celsius", "CPU temperature", |board| {
            board.measurements.as_ref()?.celsius.map(i64::from)
        }),
        ("k3s_server_board_free_bytes", "Free space on the datastore's file system", |board| {
            board.measurements.as_ref()?.free_bytes?.try_into().ok()
        }),
        (
            "k3s_server_board_k3s_ready",
            "Whether K3s is ready, on servers where it is installed",
            |board| {
                let state = board.k3s?.state;
                (state != K3sState::Absent).then_some((state == K3sState::Ready).into())
            },
        ),
    ];
    for (name, help, value) in gauges {
        let known = overview.boards.iter().filter_map(|one| Some((one.name.clone(), value(one)?)));
        page.gauges_by(name, help, &rows(known))?;
    }
    Ok(())
}

fn shared(
    page: &mut Page<'_>,
    HealthOverview { boards, shared, .. }: &HealthOverview,
) -> fmt::Result {
    page.gauges_by(
        "k3s_server_board_certificates_end_timestamp_seconds",
        "Earliest expiry of a K3s certificate on the server or worker, in seconds since 1970",
        &rows(shared.certificates.clone().into_iter()),
    )?;

    let holds = |board: &BoardOverview| u64::from(shared.holder() == Some(&board.name));
    let candidates = if shared.address.is_some() { boards.as_slice() } else { &[] };
    page.gauges_by(
        "k3s_server_board_holds_address",
        "Whether the server holds the cluster address, if one is configured. 1 is yes, 0 is no",
        &rows(candidates.iter().map(|board| (board.name.clone(), holds(board)))),
    )?;

    let is_now = |state| (state, u64::from(state == shared.rollout_state()));
    page.labelled(
        ("k3s_server_rollout", "1 for the current rollout state", "state"),
        &["idle", "running", "stopped"].map(is_now),
    )
}
