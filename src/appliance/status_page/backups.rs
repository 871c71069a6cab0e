//! The section of the page that shows the newest known backup, and this server's own files.

use maud::{Html, html};

use super::text::{ago, code, words};
use crate::conditions::{HealthOverview, OwnBackups};
use k3s_server_base::formatting::size;

/// Renders the section of the server `name`.
pub(super) fn section(
    name: &str,
    overview: &HealthOverview,
    own: Option<&OwnBackups>,
    wall: i64,
) -> Html {
    let newest = overview.known_backups.newest(own.and_then(OwnBackups::newest));
    let away = overview.boards.iter().filter(|board| !board.is_reachable());
    let away: Vec<&str> = away.map(|board| board.name.as_str()).collect();
    html! {
        section id="backups" {
            h2 { "Backups" }
            div.panel {
                @if let Some(backup) = newest {
                    dl.rows {
                        dt { "Newest" } dd { (ago(backup.made, wall)) ", " (size(backup.bytes)) }
                        dt { "Stored on" } dd { (words(&backup.places())) }
                        dt { "File" } dd.file { (code(&backup.name)) }
                    }
                } @else {
                    p.quiet { "No backup is known." }
                }
                @if !away.is_empty() {
                    p.quiet { (words(&format!("Away, and may have a newer backup: {}.", away.join(", ")))) }
                }
                @if let Some(own) = own { (own_files(name, own, wall)) }
            }
        }
    }
}

/// Renders the section while the server `name` knows only its own files.
pub(super) fn section_without_overview(name: &str, own: &OwnBackups, wall: i64) -> Html {
    html! { section id="backups" { h2 { "Backups" } div.panel { (own_files(name, own, wall)) } } }
}

fn own_files(name: &str, own: &OwnBackups, wall: i64) -> Html {
    html! {
        div.own {
            p.sentence { "Files on " (words(name)) }
            @match own {
                OwnBackups::Unreadable(error) => {
                    p { "They cannot be listed: " (words(error)) }
                },
                OwnBackups::Listed { files, foreign: 0 } if files.is_empty() => { p.quiet { "None." } },
                OwnBackups::Listed { files, .. } => {
                    ul.files {
                        @for file in files.iter().take(OwnBackups::SHOWN_MAX) {
                            li data-key=(file.made) {
                                (code(&file.name)) " "
                                span.quiet { (ago(file.made, wall)) ", " (size(file.bytes)) }
                            }
                        }
                    }
                    @for count in own.unnamed() { p.quiet { (count) } }
                },
            }
        }
    }
}
