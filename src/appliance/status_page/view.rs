//! The page as a whole: the answer first, then what is wrong, the boards, and the rest.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use k3s_server_base::systemd::phase::PhaseReport;

use super::board::board;
use crate::conditions::formatting::{one_line, size, span, to_the_minute};
use crate::conditions::{ClusterOverview, Condition, Overview, Severity, Snapshot};
use crate::rollout::Rollout;
use crate::rollout::certificates::day;

const STYLE: &str = include_str!("style.css");

/// The browser loads the page again after so many seconds.
const REFRESH_SECONDS: u32 = 10;

/// Conditions that are shown, which bounds the page's size.
const CONDITIONS_MAX: usize = 10;

/// How the page looks as a whole: a class, the strokes of its sign, and the colour of its icon.
#[derive(Clone, Copy)]
struct Tone(&'static str, &'static str, &'static str);

const WELL: Tone = Tone("well", "M7 12.5l3.5 3.5L17 8.5", "1a7f4b");
const NOTICE: Tone = Tone("notice", "M12 7v.1M12 11v6", "4a6785");
const WARNING: Tone = Tone("warning", "M12 6.5v7M12 17.4v.1", "b26a00");
const CRITICAL: Tone = Tone("critical", "M8 8l8 8M16 8l-8 8", "c0292b");

impl Tone {
    const fn of(severity: Option<Severity>) -> Self {
        match severity {
            None => WELL,
            Some(Severity::Notice) => NOTICE,
            Some(Severity::Warning) => WARNING,
            Some(Severity::Critical) => CRITICAL,
        }
    }

    /// Its shape says what its colour says.
    fn sign(self) -> Markup {
        html! {
            svg.sign viewBox="0 0 24 24" aria-hidden="true" {
                circle cx="12" cy="12" r="12" {}
                path d=(self.1) {}
            }
        }
    }

    /// The same for the browser's tab.
    fn icon(self) -> String {
        let Self(_, strokes, colour) = self;
        format!(
            "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 24 24'%3E\
             %3Ccircle cx='12' cy='12' r='12' fill='%23{colour}'/%3E%3Cpath d='{strokes}' \
             fill='none' stroke='%23fff' stroke-width='3' stroke-linecap='round'/%3E%3C/svg%3E"
        )
    }
}

/// The page of the server with this name.
pub(super) fn page(name: &str, snapshot: &Snapshot, phase: &PhaseReport) -> Markup {
    let overview = snapshot.overview.as_deref();
    let (tone, headline, below) = match overview {
        Some(overview) => (Tone::of(overview.severity()), overview.headline(), summary(overview)),
        None => {
            let detail = format!("{}: {}", phase.phase.word(), one_line(&phase.detail));
            (NOTICE, format!("{name} does not take part yet."), detail)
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
                        // A narrow screen breaks the line between the sentences.
                        h1 { @for part in headline.split_inclusive(". ") { span { (part) } } }
                        p { (below) }
                    }
                }
                main {
                    @if let Some(overview) = overview { (cluster(overview, snapshot)) }
                    @else { (events(snapshot)) }
                }
                footer {
                    "As " (name) " saw it at " (to_the_minute(snapshot.wall)) ". "
                    "Renewed every " (REFRESH_SECONDS) " s. "
                    a href="metrics" { "Metrics" }
                }
            }
        }
    }
}

fn summary(overview: &Overview) -> String {
    let answering = overview.boards.iter().filter(|board| board.answers()).count();
    let mut parts = vec![match (answering, overview.boards.len()) {
        (1, 1) => "1 server".to_owned(),
        (1, all) => format!("1 of {all} servers answers"),
        (_, all) => format!("{answering} of {all} servers answer"),
    }];
    let leader = overview.boards.iter().find(|board| board.is_leader);
    parts.extend(leader.map(|leader| format!("{} leads", leader.name)));
    parts.extend(overview.shared.address.iter().map(|address| format!("address {address}")));
    parts.join(" · ")
}

fn cluster(overview: &Overview, snapshot: &Snapshot) -> Markup {
    let unshown = overview.conditions.len().saturating_sub(CONDITIONS_MAX);
    // A phone shows one board at a time.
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
                    @for one in overview.conditions.iter().take(CONDITIONS_MAX) {
                        (condition(one, snapshot.wall))
                    }
                }
                @if 0 < unshown { p.quiet { "And " (unshown) " more; the command status lists all." } }
            }
        }
        section {
            h2 { "Boards" }
            div.boards {
                @for one in boards { (board(one, overview, snapshot.graphs.get(&one.id))) }
            }
        }
        div.columns {
            div {
                @if let Some(rollout) = &overview.shared.rollout {
                    section { h2 { "Rollout" } div.panel { (turns(rollout)) } }
                }
                @if !overview.shared.workers.is_empty() {
                    section { h2 { "Workers" } div.panel { (workers(&overview.shared)) } }
                }
                section { h2 { "Backups" } div.panel { (backups(overview, snapshot.wall)) } }
            }
            (events(snapshot))
        }
    }
}

/// A time in seconds since 1970, as its distance from now.
fn ago(then: i64, now: i64) -> Markup {
    let seconds = u64::try_from(now.saturating_sub(then)).unwrap_or(0);
    html! { span title=(to_the_minute(then)) { (span(seconds)) " ago" } }
}

/// What stands between backticks is set as code.
fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn condition(condition: &Condition, wall: i64) -> Markup {
    let tone = Tone::of(Some(condition.severity));
    html! {
        li class={ "panel " (tone.0) } {
            (tone.sign())
            div {
                p.sentence { (condition.sentence) "." }
                p { b { "What helps: " } (prose(&condition.remedy)) "." }
                p.quiet {
                    span.severity { (condition.severity.word()) }
                    " · began " (ago(condition.since, wall)) " · " (condition.id)
                }
            }
        }
    }
}

fn turns(rollout: &Rollout) -> Markup {
    html! {
        p.sentence { (one_line(&rollout.summary())) }
        progress max=(rollout.steps.len()) value=(rollout.done) {}
        @if let Some(next) = rollout.steps.get(rollout.done + usize::from(rollout.turn().is_some())) {
            p.quiet { "Next: " (one_line(&next.board)) }
        }
    }
}

fn workers(shared: &ClusterOverview) -> Markup {
    html! {
        dl.rows {
            @for (name, answers) in &shared.workers {
                dt { (name) }
                dd {
                    @if *answers { "answers" } @else { b { "does not answer" } }
                    @if let Some(end) = shared.certificates.get(name) {
                        ", certificates until " (day(*end))
                    }
                }
            }
        }
    }
}

fn backups(overview: &Overview, wall: i64) -> Markup {
    let Some(backup) = &overview.backup else {
        return html! { p.quiet { "No backup is known yet." } };
    };
    let places = backup.servers.iter().map(String::as_str);
    let places: Vec<&str> = places.chain(overview.is_backup_in_s3.then_some("S3")).collect();
    html! {
        dl.rows {
            dt { "Newest" } dd { (ago(backup.made, wall)) ", " (size(backup.bytes)) }
            dt { "Kept on" } dd { (places.join(", ")) }
            dt { "File" } dd { (backup.name) }
        }
    }
}

fn events(snapshot: &Snapshot) -> Markup {
    html! {
        section {
            h2 { "Recent events" }
            ol.panel.events {
                @for event in &snapshot.events {
                    @let age = snapshot.now.saturating_duration_since(event.at).as_secs();
                    @let tone = event.severity.map(|severity| Tone::of(Some(severity)));
                    li class=[tone.map(|tone| tone.0)] {
                        span.quiet { (ago(snapshot.wall.saturating_sub_unsigned(age), snapshot.wall)) }
                        span { @if let Some(tone) = tone { (tone.sign()) } (event.sentence) }
                    }
                }
            }
        }
    }
}
