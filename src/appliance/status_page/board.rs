//! Renders one server's panel on the status page.

use maud::{Html, html};

use super::graph;
use super::text::words;
use crate::conditions::{BoardMeasurements, BoardOverview, HealthOverview, UsageGraph};
use crate::rollout::board::certificates::day;
use k3s_server_base::formatting::{size, span};

/// The placeholder for a value that the server does not report.
const UNKNOWN: &str = "–";

/// Renders the panel of `board` on the page of the server `own_name`.
pub(super) fn board(
    board: &BoardOverview,
    own_name: &str,
    overview: &HealthOverview,
    graph: Option<&UsageGraph>,
) -> Html {
    let own = overview.conditions.iter().find(|one| one.board.as_ref() == Some(&board.name));
    let tone = own.filter(|one| one.is_alarm()).map_or("", |one| one.severity.word());
    let measurements = board.measurements.as_ref();
    html! {
        article class={ "panel board " (tone) } data-key=(board.id.to_string()) {
            header {
                h3 { (words(&board.name)) }
                @if overview.shared.holder() == Some(&board.name) { span.role { "address" } }
                @if !board.is_leader || overview.has_quorum() {
                    span class={ "role " (board.role()) } { (board.role()) }
                }
            }
            p.quiet {
                (words(&board.host))
                @if let Some(model) = measurements.and_then(|measurements| measurements.model.as_ref()) { " · " (model) }
            }
            @match (board.unreachable_for, measurements) {
                (Some(_), _) if !board.has_reported => p.note data-key="note" {
                    "No response since " (words(own_name)) " started. It may have been away for longer."
                },
                (Some(silent), _) => p.note data-key="note" { "No response for " (span(silent.as_secs())) "." },
                (None, None) => p.note data-key="note" { "No report yet: the server is starting." },
                (None, Some(measurements)) => (facts(board, measurements)),
            }
            @if let Some(graph) = graph {
                (graph::fsyncs(graph))
                (graph::bytes(graph, measurements.is_none_or(|measurements| measurements.counters.card_bytes.is_some())))
            }
            @if let Some(measurements) = measurements {
                p.quiet.last data-key="versions" {
                    @if let Some(card) = &measurements.card { (card) " · " }
                    "k3s-server " (measurements.release)
                    @if let Some(end) = overview.shared.certificates.get(&board.name) {
                        br; "K3s' certificates valid until " (words(&day(*end)))
                    }
                }
            }
        }
    }
}

fn facts(board: &BoardOverview, measurements: &BoardMeasurements) -> Html {
    let space = measurements.free_bytes.zip(measurements.total_bytes);
    html! {
        dl.facts {
            div {
                dt { "K3s" }
                dd {
                    (board.k3s_state_name().unwrap_or(UNKNOWN))
                    @if let Some(k3s) = board.k3s.filter(|k3s| 0 < k3s.restarts) {
                        small { (k3s.restarts) "× restarted" }
                    }
                }
            }
            div {
                dt { "Temperature" }
                dd { @if let Some(celsius) = measurements.celsius { (celsius) " °C" } @else { (UNKNOWN) } }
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
