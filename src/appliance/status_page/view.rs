//! Renders the whole page: the headline, then the conditions, the servers, and the remaining
//! sections.
//!
//! The script matches the elements of two versions of the page by their `id` or `data-key`. An
//! element needs one if a sibling with the same tag may appear or disappear before it.

use maud::{DOCTYPE, Html, html};

use super::board::board;
use super::headline::{self, Headline};
use super::severity::SeverityStyle;
use super::text::{ago, words};
use super::{backups, conditions, volumes};
use crate::conditions::{ClusterOverview, HealthOverview, MonitorSnapshot, OwnBackups};
use crate::rollout::Rollout;
use crate::rollout::board::certificates::day;
use k3s_server_base::formatting::{one_line, to_the_minute};
use k3s_server_base::systemd::phase::PhaseReport;

const STYLE: &str = include_str!("style.css");
pub(super) const SCRIPT: &str = include_str!("update.js");

/// The interval at which the browser requests the page again.
const REFRESH_SECONDS: u32 = 10;

/// Everything that one version of the page shows.
pub(super) struct PageContent<'a> {
    /// The name of this server.
    pub(super) name: &'a str,
    pub(super) snapshot: MonitorSnapshot,
    pub(super) phase: PhaseReport,
    /// This server's backups, or `None` if they have not been listed yet.
    pub(super) own_backups: Option<OwnBackups>,
    /// See [`super::StatusPage::network_port`].
    pub(super) network_port: Option<u16>,
}

pub(super) fn page(content: &PageContent<'_>) -> Html {
    let PageContent { name, snapshot, phase, own_backups, network_port } = content;
    let overview = snapshot.overview.as_deref();
    let headline = match overview {
        Some(overview) => Headline::of_cluster(overview),
        None => Headline::of_phase(name, phase),
    };
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                // Without the URL, a page whose address has a `#` would only scroll.
                noscript { meta http-equiv="refresh" content={ (REFRESH_SECONDS) "; url=./" }; }
                title { (headline.text) " · " (name) }
                link rel="icon" href=(headline.style.icon());
                style { (Html::from_already_escaped_const(STYLE)) }
                script type="module" { (Html::from_already_escaped_const(SCRIPT)) }
            }
            body data-release=(env!("CARGO_PKG_VERSION")) data-refresh-seconds=(REFRESH_SECONDS)
                data-age-millis=(snapshot.overview_age.as_millis())
                data-lacks-overview[overview.is_none()] {
                (headline.render())
                (headline::when_old(name, &snapshot.last_overview.boards, *network_port))
                main {
                    @if let Some(overview) = overview {
                        (cluster(content, overview))
                    } @else {
                        @if let Some(own) = own_backups {
                            (backups::section_without_overview(name, own, snapshot.wall))
                        }
                        (events(snapshot))
                    }
                }
                footer {
                    "As seen by " (words(name)) " at " (words(&to_the_minute(snapshot.wall))) ". "
                    "Updates every " (REFRESH_SECONDS) " s. "
                    // A download in this tab would cancel the next reload.
                    a href="metrics" target="_blank" { "Metrics" }
                }
            }
        }
    }
}

fn cluster(content: &PageContent<'_>, overview: &HealthOverview) -> Html {
    let PageContent { name, snapshot, own_backups, .. } = content;
    html! {
        (conditions::section(overview, snapshot.wall))
        section id="servers" {
            h2 { "Servers" }
            div.boards {
                @for one in &overview.boards { (board(one, name, overview, snapshot.graphs.get(&one.id))) }
            }
        }
        div.columns {
            div {
                @if let Some(rollout) = &overview.shared.rollout {
                    section id="rollout" { h2 { "Rollout" } div.panel { (rollout_progress(rollout)) } }
                }
                @if !overview.shared.workers.is_empty() {
                    section id="workers" { h2 { "Workers" } div.panel { (workers(&overview.shared)) } }
                }
                (backups::section(name, overview, own_backups.as_ref(), snapshot.wall))
                (volumes::section(&overview.volumes, &overview.card_copies, snapshot.wall))
            }
            (events(snapshot))
        }
    }
}

fn rollout_progress(rollout: &Rollout) -> Html {
    html! {
        p.sentence { (words(&one_line(&rollout.summary()))) }
        progress max=(rollout.steps.len()) value=(rollout.done) {}
        @if let Some(next) = rollout.steps.get(rollout.done + usize::from(rollout.current_node().is_some())) {
            p.quiet { "Next: " (words(&one_line(&next.board))) }
        }
    }
}

fn workers(shared: &ClusterOverview) -> Html {
    html! {
        dl.rows {
            @for (name, is_reachable) in &shared.workers {
                dt { (words(name)) }
                dd {
                    @if *is_reachable { "responding" } @else { b { "not responding" } }
                    @if let Some(end) = shared.certificates.get(name) {
                        ", certificates valid until " (words(&day(*end)))
                    }
                }
            }
        }
    }
}

fn events(snapshot: &MonitorSnapshot) -> Html {
    html! {
        section id="events" {
            h2 { "Recent events" }
            ol.panel.events {
                @for event in &snapshot.events {
                    @let age = snapshot.now.saturating_duration_since(event.at).as_secs();
                    @let key = event.at.saturating_duration_since(snapshot.started).as_millis();
                    @let style = event.severity.map(|severity| SeverityStyle::of(Some(severity)));
                    li class=[style.map(|style| style.class)] data-key=(key) {
                        span.quiet { (ago(snapshot.wall.saturating_sub_unsigned(age), snapshot.wall)) }
                        span { @if let Some(style) = style { (style.sign()) } (words(&event.sentence)) }
                    }
                }
            }
        }
    }
}
