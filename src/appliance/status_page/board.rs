//! Renders one server's panel on the status page.

use maud::{Markup, html};

use super::graph;
use crate::conditions::formatting::{size, span};
use crate::conditions::{BoardMeasurements, BoardOverview, Overview, UsageGraph};
use crate::rollout::certificates::day;

/// The placeholder for a value that the server does not report.
const UNKNOWN: &str = "–";

pub(super) fn board(
    board: &BoardOverview,
    overview: &Overview,
    graph: Option<&UsageGraph>,
) -> Markup {
    let own = overview.conditions.iter().find(|one| one.board.as_ref() == Some(&board.name));
    let tone = own.filter(|one| one.is_alarm()).map_or("", |one| one.severity.word());
    let vitals = board.vitals.as_ref();
    html! {
        article class={ "panel board " (tone) } {
            header {
                h3 { (board.name) }
                @if overview.shared.holder() == Some(&board.name) { span.role { "address" } }
                span class={ "role " (board.role()) } { (board.role()) }
            }
            p.quiet {
                (board.host)
                @if let Some(model) = vitals.and_then(|vitals| vitals.model.as_ref()) { " · " (model) }
            }
            @match (board.away_for, vitals) {
                (Some(silent), _) => p.note { "No response for " (span(silent.as_secs())) "." },
                (None, None) => p.note { "No report yet: the server is starting, or runs an older release." },
                (None, Some(vitals)) => (facts(board, vitals)),
            }
            @if let Some(graph) = graph {
                (graph::fsyncs(graph))
                (graph::bytes(graph, vitals.is_none_or(|vitals| vitals.counters.card_bytes.is_some())))
            }
            @if let Some(vitals) = vitals {
                p.quiet.last {
                    @if let Some(card) = &vitals.card { (card) " · " }
                    "k3s-server " (vitals.release)
                    @if let Some(end) = overview.shared.certificates.get(&board.name) {
                        br; "K3s' certificates valid until " (day(*end))
                    }
                }
            }
        }
    }
}

fn facts(board: &BoardOverview, vitals: &BoardMeasurements) -> Markup {
    let space = vitals.free_bytes.zip(vitals.total_bytes);
    html! {
        dl.facts {
            div {
                dt { "K3s" }
                dd {
                    (board.k3s_word().unwrap_or(UNKNOWN))
                    @if let Some(k3s) = board.k3s.filter(|k3s| 0 < k3s.restarts) {
                        small { (k3s.restarts) "× restarted" }
                    }
                }
            }
            div {
                dt { "Temperature" }
                dd { @if let Some(celsius) = vitals.celsius { (celsius) " °C" } @else { (UNKNOWN) } }
            }
            div {
                dt { "Free space" }
                dd {
                    @if let Some((free, total)) = space {
                        (size(free)) small { "of " (size(total)) }
                    } @else { (UNKNOWN) }
                }
            }
        }
    }
}
