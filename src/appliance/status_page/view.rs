//! Renders the whole page: the headline, then the conditions, the servers, and the remaining
//! sections.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use k3s_server_base::fix_steps;
use k3s_server_base::systemd::phase::PhaseReport;

use super::board::board;
use crate::conditions::formatting::{one_line, size, span, to_the_minute};
use crate::conditions::{
    ClusterOverview, Condition, ConditionGroup, HealthOverview, MonitorSnapshot, Severity,
};
use crate::rollout::Rollout;
use crate::rollout::board::certificates::day;

const STYLE: &str = include_str!("style.css");

/// The interval at which the browser reloads the page.
const REFRESH_SECONDS: u32 = 10;

/// The maximum number of conditions shown, which bounds the size of the page.
const CONDITIONS_MAX: usize = 10;

/// The appearance of a severity: its CSS class, the SVG path of its symbol, and the colour of its
/// favicon.
#[derive(Clone, Copy)]
struct SeverityStyle(&'static str, &'static str, &'static str);

const WELL: SeverityStyle = SeverityStyle("well", "M7 12.5l3.5 3.5L17 8.5", "1a7f4b");
const NOTICE: SeverityStyle = SeverityStyle("notice", "M12 7v.1M12 11v6", "4a6785");
const WARNING: SeverityStyle = SeverityStyle("warning", "M12 6.5v7M12 17.4v.1", "b26a00");
const CRITICAL: SeverityStyle = SeverityStyle("critical", "M8 8l8 8M16 8l-8 8", "c0292b");

impl SeverityStyle {
    const fn of(severity: Option<Severity>) -> Self {
        match severity {
            None => WELL,
            Some(Severity::Notice) => NOTICE,
            Some(Severity::Warning) => WARNING,
            Some(Severity::Critical) => CRITICAL,
        }
    }

    /// Renders the severity symbol. Its shape carries the same information as its colour.
    fn sign(self) -> Markup {
        html! {
            svg.sign viewBox="0 0 24 24" aria-hidden="true" {
                circle cx="12" cy="12" r="12" {}
                path d=(self.1) {}
            }
        }
    }

    /// Returns the severity symbol as a favicon URL.
    fn icon(self) -> String {
        let Self(_, strokes, colour) = self;
        format!(
            "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 24 24'%3E\
             %3Ccircle cx='12' cy='12' r='12' fill='%23{colour}'/%3E%3Cpath d='{strokes}' \
             fill='none' stroke='%23fff' stroke-width='3' stroke-linecap='round'/%3E%3C/svg%3E"
        )
    }
}

/// Renders the status page of the server `name`.
pub(super) fn page(name: &str, snapshot: &MonitorSnapshot, phase: &PhaseReport) -> Markup {
    let overview = snapshot.overview.as_deref();
    let (tone, headline, below) = match overview {
        Some(overview) => {
            (SeverityStyle::of(overview.severity()), overview.headline(), summary(overview))
        }
        None => {
            let detail = format!("{}: {}", phase.phase.word(), one_line(&phase.detail));
            (NOTICE, format!("{name} has not finished starting."), detail)
        }
    };
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                meta http-equiv="refresh" content=(REFRESH_SECONDS);
                title { (headline) " · " (name) }
                link rel="icon" href=(tone.icon());
                style { (PreEscaped(STYLE)) }
            }
            body {
                header class={ "answer " (tone.0) } {
                    (tone.sign())
                    div {
                        // One span per sentence, so that narrow screens wrap between sentences.
                        h1 { @for part in headline.split_inclusive(". ") { span { (part) } } }
                        p { (below) }
                    }
                }
                main {
                    @if let Some(overview) = overview { (cluster(overview, snapshot)) }
                    @else { (events(snapshot)) }
                }
                footer {
                    "As seen by " (name) " at " (to_the_minute(snapshot.wall)) ". "
                    "Refreshes every " (REFRESH_SECONDS) " s. "
                    a href="metrics" { "Metrics" }
                }
            }
        }
    }
}

fn summary(overview: &HealthOverview) -> String {
    let responding = overview.boards.iter().filter(|board| board.is_reachable()).count();
    let mut parts = vec![match (responding, overview.boards.len()) {
        (1, 1) => "1 server".to_owned(),
        (1, all) => format!("1 of {all} servers is responding"),
        (_, all) => format!("{responding} of {all} servers are responding"),
    }];
    let leader = overview.boards.iter().find(|board| board.is_leader);
    parts.extend(leader.map(|leader| format!("{} is the leader", leader.name)));
    parts.extend(overview.shared.address.iter().map(|address| format!("address {address}")));
    parts.join(" · ")
}

fn cluster(overview: &HealthOverview, snapshot: &MonitorSnapshot) -> Markup {
    let groups = ConditionGroup::all(&overview.conditions);
    let unshown = groups.len().saturating_sub(CONDITIONS_MAX);
    // List servers with problems first, because a phone shows only one panel at a time.
    let mut boards: Vec<_> = overview.boards.iter().collect();
    boards.sort_by_key(|board| {
        !overview
            .conditions
            .iter()
            .any(|one| one.is_alarm() && one.board.as_ref() == Some(&board.name))
    });
    html! {
        @if !overview.conditions.is_empty() {
            section {
                h2 { "Conditions" }
                ul.conditions {
                    @for group in groups.iter().take(CONDITIONS_MAX) {
                        (condition(&group.summary(), snapshot.wall))
                    }
                }
                @if unshown > 0 { p.quiet { "And " (unshown) " more; run k3s-server status to see all." } }
            }
        }
        @if let Some(silenced) = overview.silenced_summary() { p.quiet { "Silenced: " (silenced) } }
        section {
            h2 { "Servers" }
            div.boards {
                @for one in boards { (board(one, overview, snapshot.graphs.get(&one.id))) }
            }
        }
        div.columns {
            div {
                @if let Some(rollout) = &overview.shared.rollout {
                    section { h2 { "Rollout" } div.panel { (rollout_progress(rollout)) } }
                }
                @if !overview.shared.workers.is_empty() {
                    section { h2 { "Workers" } div.panel { (workers(&overview.shared)) } }
                }
                section { h2 { "Backups" } div.panel { (backups(overview, snapshot.wall)) } }
                (super::volumes::section(&overview.volumes, snapshot.wall))
            }
            (events(snapshot))
        }
    }
}

/// Renders a Unix time relative to `now`, such as "5 minutes ago".
fn ago(then: i64, now: i64) -> Markup {
    let seconds = u64::try_from(now.saturating_sub(then)).unwrap_or(0);
    html! { span title=(to_the_minute(then)) { (span(seconds)) " ago" } }
}

/// Renders text, with the parts between backticks as code.
fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn condition(condition: &Condition, wall: i64) -> Markup {
    let tone = SeverityStyle::of(Some(condition.severity));
    let steps = fix_steps::sequence(&condition.remedy);
    let choices = |step: &[&str]| {
        html! { @for (at, choice) in step.iter().enumerate() { @if at > 0 { br; } (prose(choice)) } }
    };
    html! {
        li class={ "panel " (tone.0) } {
            (tone.sign())
            div {
                p.sentence { (condition.sentence) "." }
                @if steps.len() > 1 {
                    p { b { "Fix:" } }
                    ol.steps { @for step in &steps { li { (choices(step)) } } }
                } @else {
                    p { b { "Fix: " } (choices(&steps.concat())) "." }
                }
                p.quiet {
                    span.severity { (condition.severity.word()) }
                    " · began " (ago(condition.since, wall)) " · " (condition.id)
                }
            }
        }
    }
}

fn rollout_progress(rollout: &Rollout) -> Markup {
    html! {
        p.sentence { (one_line(&rollout.summary())) }
        progress max=(rollout.steps.len()) value=(rollout.done) {}
        @if let Some(next) = rollout.steps.get(rollout.done + usize::from(rollout.current_node().is_some())) {
            p.quiet { "Next: " (one_line(&next.board)) }
        }
    }
}

fn workers(shared: &ClusterOverview) -> Markup {
    html! {
        dl.rows {
            @for (name, is_reachable) in &shared.workers {
                dt { (name) }
                dd {
                    @if *is_reachable { "responding" } @else { b { "not responding" } }
                    @if let Some(end) = shared.certificates.get(name) {
                        ", certificates valid until " (day(*end))
                    }
                }
            }
        }
    }
}

fn backups(overview: &HealthOverview, wall: i64) -> Markup {
    let Some(backup) = &overview.backup else {
        return html! { p.quiet { "No backup has been reported yet." } };
    };
    let locations = backup.servers.iter().map(String::as_str);
    let locations: Vec<&str> = locations.chain(overview.is_backup_in_s3.then_some("S3")).collect();
    html! {
        dl.rows {
            dt { "Newest" } dd { (ago(backup.made, wall)) ", " (size(backup.bytes)) }
            dt { "Stored on" } dd { (locations.join(", ")) }
            dt { "File" } dd { (backup.name) }
        }
    }
}

fn events(snapshot: &MonitorSnapshot) -> Markup {
    html! {
        section {
            h2 { "Recent events" }
            ol.panel.events {
                @for event in &snapshot.events {
                    @let age = snapshot.now.saturating_duration_since(event.at).as_secs();
                    @let tone = event.severity.map(|severity| SeverityStyle::of(Some(severity)));
                    li class=[tone.map(|tone| tone.0)] {
                        span.quiet { (ago(snapshot.wall.saturating_sub_unsigned(age), snapshot.wall)) }
                        span { @if let Some(tone) = tone { (tone.sign()) } (event.sentence) }
                    }
                }
            }
        }
    }
}
