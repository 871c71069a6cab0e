//! Defines the colour and the symbol of each severity on the status page.

use maud::{Html, html};

use crate::conditions::Severity;

/// The appearance of a severity.
#[derive(Clone, Copy)]
pub(super) struct SeverityStyle {
    /// The CSS class.
    pub(super) class: &'static str,
    /// The SVG path of the symbol.
    strokes: &'static str,
    /// The colour of the favicon.
    colour: &'static str,
}

impl SeverityStyle {
    const WELL: Self = Self { class: "well", strokes: "M7 12.5l3.5 3.5L17 8.5", colour: "1a7f4b" };
    pub(super) const NOTICE: Self =
        Self { class: "notice", strokes: "M12 7v.1M12 11v6", colour: "4a6785" };
    const WARNING: Self =
        Self { class: "warning", strokes: "M12 6.5v7M12 17.4v.1", colour: "b26a00" };
    const CRITICAL: Self =
        Self { class: "critical", strokes: "M8 8l8 8M16 8l-8 8", colour: "c0292b" };
    /// The appearance of a page whose server does not answer: a question mark.
    pub(super) const OLD: Self = Self {
        class: "old",
        strokes: "M8.8 9.2a3.2 3.2 0 1 1 4.8 2.8Q12 12.9 12 14M12 18v.1",
        colour: "7a3fb0",
    };

    pub(super) const fn of(severity: Option<Severity>) -> Self {
        match severity {
            None => Self::WELL,
            Some(Severity::Notice) => Self::NOTICE,
            Some(Severity::Warning) => Self::WARNING,
            Some(Severity::Critical) => Self::CRITICAL,
        }
    }

    /// Renders the severity symbol. Its shape carries the same information as its colour.
    pub(super) fn sign(self) -> Html {
        html! {
            svg.sign viewBox="0 0 24 24" aria-hidden="true" {
                circle cx="12" cy="12" r="12" {}
                path d=(self.strokes) {}
            }
        }
    }

    /// Returns the severity symbol as a favicon URL.
    pub(super) fn icon(self) -> String {
        let Self { strokes, colour, .. } = self;
        format!(
            "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 24 24'%3E\
             %3Ccircle cx='12' cy='12' r='12' fill='%23{colour}'/%3E%3Cpath d='{strokes}' \
             fill='none' stroke='%23fff' stroke-width='3' stroke-linecap='round'/%3E%3C/svg%3E"
        )
    }
}
