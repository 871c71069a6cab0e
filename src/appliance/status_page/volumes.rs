//! The section of the page that lists the volumes and their copies.

use maud::{Html, html};

use super::text::{code, words};
use crate::conditions::{CardCopies, VolumeOverview};

/// The number of volumes that are shown, which bounds the size of the page.
const VOLUMES_MAX: usize = 40;

/// Renders the section; nothing if volume backups were never turned on.
pub(super) fn section(volumes: &[VolumeOverview], cards: &[CardCopies], wall: i64) -> Html {
    let hidden = volumes.len().saturating_sub(VOLUMES_MAX);
    html! {
        @if !volumes.is_empty() {
            section id="volumes" {
                h2 { "Volumes" }
                div.panel {
                    @for volume in volumes.iter().take(VOLUMES_MAX) {
                        p.sentence {
                            (words(&volume.claim))
                            @if !volume.node.is_empty() { " on " (words(&volume.node)) }
                        }
                        @for copy in &volume.copies { p { "Copy on " (words(&copy.summary(wall))) } }
                        @if !volume.has_copy { p { b { "No reachable copy on another device" } } }
                        @if !volume.note.is_empty() { p.quiet { (words(&volume.note)) } }
                    }
                    @if let Some(usage) = CardCopies::summary(cards) {
                        p.quiet { "The " (words(&usage)) "." }
                    }
                    @if hidden > 0 {
                        p.quiet { "And " (hidden) " more; see " (code("k3s-server volume list")) "." }
                    }
                }
            }
        }
    }
}
