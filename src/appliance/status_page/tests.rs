//! Tests the page with cluster states that tests with real servers cannot produce.

use std::sync::Arc;
use std::time::Duration;

use super::view::{self, PageContent, SCRIPT};
use crate::boards::ReportedBoard;
use crate::boards::silence::UNREACHABLE;
use crate::conditions::examples::{board, condition, counters, rollout};
use crate::conditions::{
    BackupSummary, BoardMeasurements, ConditionMonitor, HealthOverview, Kind, OwnBackups, Severity,
};
use crate::rollout::RolloutState;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::testkit::ManualClock;

/// Returns the content of a page that has no links, and whose server has not listed its backups.
fn content<'a>(name: &'a str, monitor: &ConditionMonitor) -> PageContent<'a> {
    PageContent {
        name,
        snapshot: monitor.snapshot(),
        phase: PhaseReport::default(),
        own_backups: None,
        network_port: None,
    }
}

/// Renders a page without its script, whose text would match in searches.
fn render(content: &PageContent<'_>) -> String {
    view::page(content)
        .into_string()
        .replace(&format!("<script type=\"module\">{SCRIPT}</script>"), "")
}

/// Returns a monitor of pi-1 that shows this overview.
fn showing(overview: HealthOverview) -> ConditionMonitor {
    let monitor = ConditionMonitor::new("pi-1", Arc::new(ManualClock::new()));
    monitor.show(overview);
    monitor
}

/// Returns the text of an HTML fragment.
fn without_tags(html: &str) -> String {
    html.split('<').map(|part| part.split_once('>').map_or(part, |it| it.1)).collect()
}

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
    let file = BackupFile { name: hostile(), ours: Some(true), ..BackupFile::default() };
    let own_backups = Some(OwnBackups::of(text, Ok(vec![file; 100])));
    render(&PageContent { own_backups, ..content(text, &monitor) })
}

#[test]
fn untrusted_text_is_escaped_everywhere() {
    let (hostile, harmless) = ("\"><script>x</script>&", "harmless");
    let escaped = "&quot;&gt;&lt;script&gt;x&lt;/script&gt;&amp;";
    let (page, expected) = (worst_page(hostile), worst_page(harmless));
    assert!(50 < expected.matches(harmless).count());
    assert!(
        expected.contains("<ol class=\"steps\"><li><code tabindex=\"0\">harmless</code></li><li>")
    );
    assert_eq!(page, expected.replace(harmless, escaped));

    let monitor = ConditionMonitor::new("pi-1", Arc::new(ManualClock::new()));
    let phase = PhaseReport { detail: hostile.to_owned(), ..PhaseReport::default() };
    let starting = render(&PageContent { phase, ..content("pi-1", &monitor) });
    assert!(without_tags(&starting).contains("pi-1 has not finished starting."), "{starting}");
    assert!(starting.contains(escaped) && !starting.contains("<script"), "{starting}");
}

#[test]
fn largest_page_shows_a_day_of_each_card_in_less_than_128_kb() {
    let page = worst_page(&one_line(&"long ".repeat(1_000)));
    assert!(page.len() + SCRIPT.len() < 128_000, "{} bytes", page.len());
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

    let page = without_tags(&render(&content("pi-1", &showing(overview))));
    assert_eq!(page.matches(" · worker-away").count(), 1);
    assert!(page.contains("w-10, w-11") && page.contains(" · too-hot"), "{page}");
}

#[test]
fn startup_page_lists_the_choices_of_a_fix_and_does_not_name_the_phase() {
    let detail = "waiting for a server; fix: start it\nor run `reset`".to_owned();
    let phase = PhaseReport { phase: StartupPhase::Meeting, detail, ..PhaseReport::default() };

    let page = render(&PageContent { phase, ..content("pi-1", &showing(Default::default())) });

    assert!(
        page.contains("<li>start it</li><li>or run <code tabindex=\"0\">reset</code></li></ul>"),
        "{page}"
    );
    assert!(!page.contains(StartupPhase::Meeting.word()), "{page}");
}

#[test]
fn choices_in_one_line_are_a_list_but_a_command_stays_whole() {
    let fix = super::text::fix("wait; or run `a; or b`; then check").into_string();
    assert!(
        fix.contains(
            "<li>wait</li><li>or run <code tabindex=\"0\">a; or b</code>; then check</li>"
        ),
        "{fix}"
    );
}

#[test]
fn command_that_was_cut_off_cannot_be_selected_as_one() {
    let text = super::text::prose("run `a`, then `rm /var/li…").into_string();
    assert_eq!(text, "run <code tabindex=\"0\">a</code>, then rm /var/li…");
}

#[test]
fn server_that_starts_alone_dates_no_outage_and_its_fixes_name_both_others() {
    let mut reports = [1, 2, 3].map(|number| ReportedBoard::new(board(number).member, number == 1));
    for report in &mut reports[1..] {
        report.silent_for = UNREACHABLE;
        report.has_reported = false;
    }

    let page = without_tags(&render(&content("pi-1", &showing(HealthOverview::of(&reports)))));

    assert_eq!(page.matches("start unknown").count(), 2, "{page}");
    assert_eq!(page.matches("No response since pi-1 started").count(), 2, "{page}");
    assert!(page.contains("start pi-2 and pi-3,"), "{page}");
    assert!(page.contains("cable of pi-2,") && page.contains("the same for pi-3"), "{page}");
    assert!(!page.contains("release") && !page.contains("No response for"), "{page}");
}

#[test]
fn stopping_server_still_links_to_the_others_unless_its_page_is_on_loopback() {
    let monitor = showing(HealthOverview::of(&[board(1), board(2)]));
    monitor.clear();
    let page = |network_port| render(&PageContent { network_port, ..content("pi-1", &monitor) });

    assert_eq!(page(Some(2381)).matches("href=\"http://").count(), 1);
    assert!(page(Some(2381)).contains("href=\"http://10.0.0.2:2381/\""));
    assert!(!page(None).contains("href=\"http://"));
}

#[test]
fn page_states_the_age_of_its_overview_for_the_script() {
    let clock = Arc::new(ManualClock::new());
    let monitor = ConditionMonitor::new("pi-1", Arc::<ManualClock>::clone(&clock));
    monitor.show(HealthOverview::of(&[board(1)]));
    clock.advance(Duration::from_secs(14));

    assert!(render(&content("pi-1", &monitor)).contains("data-age-millis=\"14000\""));
}

#[test]
fn leader_that_has_not_stepped_down_yet_is_not_named_without_a_quorum() {
    let page = |silent_for| {
        let mut reports = [1, 2, 3].map(board);
        reports[1..].iter_mut().for_each(|report| report.silent_for = silent_for);
        let mut overview = HealthOverview::of(&reports);
        overview.boards[0].is_leader = true;
        render(&content("pi-1", &showing(overview)))
    };

    for text in [" is the leader", ">leader<"] {
        assert!(page(Duration::ZERO).contains(text) && !page(UNREACHABLE).contains(text), "{text}");
    }
}
