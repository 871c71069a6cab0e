//! Renders the top of the status page: the headline, and the one that replaces it when the page is
//! old.

use maud::{Html, html};

use super::severity::SeverityStyle;
use super::text::{fix, prose, words};
use crate::conditions::{BoardOverview, HealthOverview};
use k3s_server_base::formatting::one_line;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::systemd::phase::PhaseReport;

/// The most lines of a fix that are shown during a start, which bounds the size of the page.
const FIX_LINES_MAX: usize = 10;

/// The state of the cluster in one line.
pub(super) struct Headline {
    pub(super) style: SeverityStyle,
    pub(super) text: String,
    below: Html,
}

impl Headline {
    pub(super) fn of_cluster(overview: &HealthOverview) -> Self {
        Self {
            style: SeverityStyle::of(overview.severity()),
            text: overview.headline(),
            below: html! { p { (words(&summary(overview))) } },
        }
    }

    /// Describes the server `name` while it has no overview of its cluster.
    pub(super) fn of_phase(name: &str, report: &PhaseReport) -> Self {
        let text = match report.phase {
            StartupPhase::Opening
            | StartupPhase::Joining
            | StartupPhase::Meeting
            | StartupPhase::Settling => format!("{name} has not finished starting."),
            StartupPhase::Ready => format!("{name} is checking the cluster."),
            StartupPhase::Stopping => format!("{name} is stopping."),
            StartupPhase::Failed => format!("{name} has failed."),
        };

        let (activity, remedy) =
            report.detail.split_once("; fix: ").unwrap_or((&report.detail, ""));
        let remedy: Vec<String> = remedy.lines().take(FIX_LINES_MAX).map(one_line).collect();
        let below = html! {
            p { (prose(&one_line(activity))) }
            (fix(&remedy.join("\n")))
        };
        Self { style: SeverityStyle::NOTICE, text, below }
    }

    pub(super) fn render(&self) -> Html {
        html! {
            header class={ "answer " (self.style.class) } id="current" {
                (self.style.sign())
                div {
                    // One span per sentence, so that narrow screens wrap between sentences.
                    h1 { @for part in self.text.split_inclusive(". ") { span { (words(part)) } } }
                    (self.below)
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
    // A leader that has lost its followers steps down only after a timeout.
    if overview.has_quorum() {
        let leader = overview.boards.iter().find(|board| board.is_leader);
        parts.extend(leader.map(|leader| format!("{} is the leader", leader.name)));
    }
    parts.extend(overview.shared.address.iter().map(|address| format!("address {address}")));
    parts.join(" · ")
}

/// Renders the hidden headline for the time when the server `name` no longer answers, or answers
/// without an overview. The script fills in the time and the startup phase, and shows it.
pub(super) fn when_old(name: &str, boards: &[BoardOverview], port: Option<u16>) -> Html {
    let mut links = Vec::new();
    for board in boards.iter().filter(|board| !board.is_own) {
        if let Some(url) = port.and_then(|port| page_url(&board.host, port)) {
            // A new tab keeps this page open if that server does not answer either.
            links.push(html! { a href=(url) target="_blank" { (words(&board.name)) } });
        }
    }

    let style = SeverityStyle::OLD;
    html! {
        header class={ "answer " (style.class) } id="old" role="alert" data-icon=(style.icon()) hidden {
            (style.sign())
            div {
                div id="silence" {
                    h1 { "No answer from " (words(name)) " since " time {} "." }
                    p { "Everything below is old. This page keeps trying." }
                }
                div id="startup" hidden {
                    p { "Everything below is old. It is from " time {} "." }
                }
                @if !links.is_empty() {
                    p.others { "Try another server:" @for link in &links { " " (link) } }
                }
            }
        }
    }
}

/// Returns the address of a server's page, unless `host` is more than a name or an IP address.
fn page_url(host: &str, port: u16) -> Option<String> {
    let is_plain = host.chars().all(|it| it.is_ascii_alphanumeric() || ".-:[]".contains(it));
    if is_plain && !host.is_empty() { Some(format!("http://{host}:{port}/")) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_made_only_from_a_name_or_an_address() {
        assert_eq!(page_url("pi-2.local", 2381).unwrap(), "http://pi-2.local:2381/");
        assert_eq!(page_url("[fd00::2]", 9000).unwrap(), "http://[fd00::2]:9000/");
        for host in ["", "a/b?", "a@b", "a\"b"] {
            assert_eq!(page_url(host, 2381), None);
        }
    }
}
