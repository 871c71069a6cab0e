//! Sample servers, counters and conditions for tests.

use super::condition::{Condition, Kind, Severity};
use super::history::{CardHistory, CardUsage};
use super::sections::{BoardMeasurements, ConditionsSection, IoCounters};
use super::tracker::Finding;
use crate::boards::ReportedBoard;
use crate::boards::differences::Difference;
use crate::rollout::{PlannedStep, Rollout, RolloutAction, RolloutState, RolloutView, StepStage};
use k3s_server_base::metrics::{Histogram, MICROS};
use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;

/// The wall-clock time used in tests, in Unix seconds.
pub(crate) const WALL: i64 = 1_800_000_000;

/// Returns the report of a healthy voter. Number 1 is the local server.
pub(crate) fn board(number: u64) -> ReportedBoard {
    let member = Member {
        id: NodeId::new(number),
        name: format!("pi-{number}"),
        peer_urls: vec![format!("https://10.0.0.{number}:2380")],
        ..Member::default()
    };
    ReportedBoard::new(member, number == 1)
        .with(&BoardMeasurements { clock: WALL, ..BoardMeasurements::default() })
        .with(&ConditionsSection::default())
}

/// Returns a condition whose description is its id.
pub(crate) fn condition(
    kind: Kind,
    board: Option<&str>,
    severity: Severity,
    since: i64,
) -> Condition {
    let id = kind.id().to_owned();
    let board = board.map(str::to_owned);
    Condition {
        sentence: id.clone(),
        id,
        board,
        severity,
        since,
        remedy: String::new(),
        app: None,
        is_independent: false,
    }
}

/// Returns the counters of a card that, every second, writes one datastore block in 3 ms and 1,000
/// other bytes.
pub(crate) fn counters(run: u64, seconds: u64) -> IoCounters {
    let mut fsyncs = vec![0; MICROS.len() + 1];
    fsyncs[MICROS.partition_point(|bound| *bound < 3_000)] = seconds;
    IoCounters {
        run,
        millis: seconds * 1_000,
        fsyncs,
        fsync_micros: seconds * 3_000,
        datastore_bytes: seconds * 4_096,
        card_bytes: Some(seconds * 5_096),
    }
}

/// Returns the usage of a minute with `fast` fsyncs of 3 ms and one fsync of `micros`.
pub(crate) fn minute_with(fast: u64, micros: u64) -> CardUsage {
    let histogram = Histogram::new(&MICROS);
    (0..fast).for_each(|_| histogram.observe(3_000));
    histogram.observe(micros);
    let seen = histogram.snapshot();
    let mut history = CardHistory::default();
    history.record(0, &counters(1, 0));
    history
        .record(0, &IoCounters { fsyncs: seen.buckets, fsync_micros: seen.sum, ..counters(1, 60) });
    CardUsage::sum(&history.graph(0).bars)
}

/// Returns a rollout that reboots three servers and has reached the second.
pub(crate) fn rollout(state: RolloutState) -> Rollout {
    let step =
        |number| PlannedStep { board: format!("pi-{number}"), action: RolloutAction::Reboot };
    Rollout {
        id: 1,
        name: "reboot".to_owned(),
        history: 0,
        state,
        steps: (1..=3).map(step).collect(),
        done: 1,
        stage: StepStage::Rebooting,
        last_job: 1,
        ..Rollout::default()
    }
}

/// Returns the findings about rollouts, and about what they have left undone.
pub(crate) fn rollout_findings(
    reports: &[ReportedBoard],
    view: &RolloutView,
    differences: &[Difference],
) -> Vec<Finding> {
    let mut findings = super::checks::rollouts::evaluate(view);
    findings.extend(super::checks::rollouts::overdue(reports));
    findings.extend(super::checks::k3s_versions::evaluate(reports, view));
    findings.extend(super::checks::missed_changes::evaluate(differences));
    findings.extend(super::checks::server_settings::evaluate(reports));
    findings
}
