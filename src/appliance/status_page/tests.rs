//! Tests the page with cluster states that tests with real servers cannot produce.

use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::testkit::ManualClock;

use super::view::page;
use crate::boards::ReportedBoard;
use crate::conditions::examples::{board, condition, counters, rollout};
use crate::conditions::formatting::one_line;
use crate::conditions::{
    BackupSummary, BoardMeasurements, ConditionMonitor, HealthOverview, Kind, Severity,
};
use crate::rollout::RolloutState;

/// Renders the largest possible page: seven servers with `text` in every text field, and a full day
/// of history and conditions.
fn worst_page(text: &str) -> String {
    let clock = Arc::new(ManualClock::new());
    let monitor = ConditionMonitor::new(text, Arc::<ManualClock>::clone(&clock));
    let hostile = || text.to_owned();
    for step in 0..100 {
        let backup =
            BackupSummary { name: hostile(), servers: vec![hostile()], ..BackupSummary::default() };
        let measurements = BoardMeasurements {
            release: hostile(),
            model: Some(hostile()),
            card: Some(hostile()),
            backup: Some(backup),
            counters: counters(1, step * 900),
            ..BoardMeasurements::default()
        };
        let named = |mut board: ReportedBoard| {
            (board.member.name, board.member.peer_urls) = (hostile(), vec![hostile()]);
            board.with(&measurements)
        };
        let mut overview = HealthOverview::of(&(1..=7).map(board).map(named).collect::<Vec<_>>());
        let mut stopped = rollout(RolloutState::Stopped(hostile()));
        (stopped.name, stopped.steps[1].board) = (hostile(), hostile());
        (overview.shared.rollout, overview.shared.workers) =
            (Some(stopped), vec![(hostile(), true)]);
        for number in 0..50 {
            let name = format!("{step}-{number}");
            let since = i64::try_from(number).unwrap() * 3_600;
            let mut one = condition(Kind::BackupFailed, Some(&name), Severity::Warning, since);
            one.sentence = hostile();
            one.remedy =
                k3s_server_base::fix_steps::numbered(vec![format!("`{text}`"); 1 + number % 2]);
            overview.conditions.push(one);
        }
        monitor.show(overview.clone());
        clock.advance(Duration::from_mins(15));
        if step == 99 {
            assert_eq!(monitor.overview(), None, "a stale overview is not shown");
            monitor.show(overview);
        }
    }
    page(text, &monitor.snapshot(), &PhaseReport::default()).into_string()
}

#[test]
fn untrusted_text_is_escaped_everywhere() {
    let (hostile, harmless) = ("\"><script>x</script>&", "harmless");
    let escaped = "&quot;&gt;&lt;script&gt;x&lt;/script&gt;&amp;";
    let (page, expected) = (worst_page(hostile), worst_page(harmless));
    assert!(50 < expected.matches(harmless).count());
    assert!(expected.contains("<ol class=\"steps\"><li><code>harmless</code></li><li>"));
    assert_eq!(page, expected.replace(harmless, escaped));

    let monitor = ConditionMonitor::new("pi-1", Arc::new(ManualClock::new()));
    let phase = PhaseReport { detail: hostile.to_owned(), ..PhaseReport::default() };
    let starting = super::view::page("pi-1", &monitor.snapshot(), &phase).into_string();
    assert!(starting.contains("<span>pi-1 has not finished starting.</span></h1>"), "{starting}");
    assert!(starting.contains(escaped) && !starting.contains("<script"), "{starting}");
}

#[test]
fn largest_page_shows_a_day_of_each_card_in_less_than_100_kb() {
    let page = worst_page(&one_line(&"long ".repeat(1_000)));
    assert!(page.len() < 100_000, "{} bytes", page.len());
    assert_eq!(page.matches("24 h ago").count(), 7 * 2);
    assert_eq!(page.matches("datastore <b>337.5 MiB</b>").count(), 7);
    assert_eq!(page.matches("other writes <b>82.4 MiB</b>").count(), 7);
}

#[test]
fn boards_that_fail_together_do_not_displace_another_condition() {
    let mut overview = HealthOverview::of(&[board(1)]);
    for number in 0..12 {
        let name = format!("w-{number}");
        overview.conditions.push(condition(Kind::WorkerAway, Some(&name), Severity::Warning, 0));
    }
    overview.conditions.push(condition(Kind::TooHot, Some("pi-1"), Severity::Warning, 0));
    let monitor = ConditionMonitor::new("pi-1", Arc::new(ManualClock::new()));
    monitor.show(overview);

    let page = page("pi-1", &monitor.snapshot(), &PhaseReport::default()).into_string();
    assert_eq!(page.matches(" · worker-away").count(), 1);
    assert!(page.contains("w-10, w-11") && page.contains(" · too-hot"), "{page}");
}
