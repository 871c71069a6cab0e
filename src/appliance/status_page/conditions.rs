//! The section of the page that lists the conditions with their fixes.

use maud::{Html, html};

use super::severity::SeverityStyle;
use super::text::{ago, code, fix, words};
use crate::conditions::{Condition, ConditionGroup, HealthOverview};

/// The maximum number of conditions shown, which bounds the size of the page.
const CONDITIONS_MAX: usize = 10;

/// Renders the section; nothing if there is no condition.
pub(super) fn section(overview: &HealthOverview, wall: i64) -> Html {
    let groups = ConditionGroup::all(&overview.shown_conditions());
    let unshown = groups.len().saturating_sub(CONDITIONS_MAX);
    html! {
        @if !groups.is_empty() {
            section id="conditions" {
                h2 { "Conditions" }
                ul.conditions {
                    @for group in groups.iter().take(CONDITIONS_MAX) {
                        (entry(&group.summary(), overview, wall))
                    }
                }
                @if unshown > 0 {
                    p.quiet { "And " (unshown) " more; run " (code("k3s-server status")) " to see all." }
                }
            }
        }
        @if let Some(silenced) = overview.silenced_summary() {
            p.quiet { "Silenced: " (words(&silenced)) }
        }
    }
}

fn entry(condition: &Condition, overview: &HealthOverview, wall: i64) -> Html {
    let style = SeverityStyle::of(Some(condition.severity));
    let (id, board, app) = condition.key();
    let key = [Some(id), board, app].map(Option::unwrap_or_default).join(" ");
    html! {
        li class={ "panel " (style.class) } data-key=(key.trim_end()) {
            (style.sign())
            div {
                p.sentence { (words(&format!("{}.", condition.sentence))) }
                (fix(&condition.remedy))
                p.quiet {
                    span.severity { (condition.severity.word()) }
                    @if overview.may_have_begun_earlier(condition) {
                        " · start unknown, noticed "
                    } @else {
                        " · began "
                    }
                    (ago(condition.since, wall)) " · " (words(id))
                }
            }
        }
    }
}
