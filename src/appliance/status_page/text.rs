//! Renders the text of the status page: names, commands, fixes and times.

use maud::{Html, html};

use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{span, to_the_minute};

/// Renders text that a browser breaks at a hyphen only if the word is wider than a line. A name or
/// a flag that is broken at its hyphen reads as two words, or as one without the hyphen.
pub(super) fn words(text: &str) -> Html {
    html! {
        @for (at, word) in text.split(' ').enumerate() {
            @if at > 0 { " " }
            @if word.contains('-') {
                span.word { (word) }
            } @else {
                (word)
            }
        }
    }
}

/// Renders a command or a file name, which one tap selects.
pub(super) fn code(text: &str) -> Html {
    html! { code { (words(text)) } }
}

/// Renders text, with the parts between backticks as commands that the Tab key reaches. A command
/// that lacks its closing backtick has been cut off, and stays ordinary text.
pub(super) fn prose(text: &str) -> Html {
    let parts: Vec<&str> = text.split('`').collect();
    html! {
        @for (at, part) in parts.iter().enumerate() {
            @if at % 2 == 1 && at + 1 < parts.len() {
                code tabindex="0" { (words(part)) }
            } @else {
                (words(part))
            }
        }
    }
}

/// Renders a fix. A sequence is a numbered list, and the choices of a step are a list with bullets.
pub(super) fn fix(remedy: &str) -> Html {
    let sequence: Vec<Vec<&str>> = fix_steps::sequence(remedy)
        .into_iter()
        .map(|step| step.into_iter().flat_map(inline_choices).collect())
        .collect();
    html! {
        div.fix {
            @match sequence.as_slice() {
                [] => {},
                [only] if only.len() == 1 => { p { b { "Fix: " } (choices(only)) "." } },
                [only] => { p { b { "Fix:" } } (choices(only)) },
                steps => {
                    p { b { "Fix:" } }
                    ol.steps { @for step in steps { li { (choices(step)) } } }
                },
            }
        }
    }
}

/// Splits a line before each "; or" outside a command. A fix that the journal shares has one line.
fn inline_choices(line: &str) -> Vec<&str> {
    let mut choices = Vec::new();
    let mut start = 0;
    for (at, separator) in line.match_indices("; ") {
        let next = at + separator.len();
        let is_choice = line[next..].starts_with("or ") || line[next..].starts_with("or, ");
        let is_in_command = line[..at].matches('`').count() % 2 == 1;
        if is_choice && !is_in_command {
            choices.push(&line[start..at]);
            start = next;
        }
    }
    choices.push(&line[start..]);
    choices
}

fn choices(step: &[&str]) -> Html {
    match step {
        [only] => prose(only),
        _ => html! { ul.choices { @for choice in step { li { (prose(choice)) } } } },
    }
}

/// Renders a Unix time relative to `now`, such as "5 minutes ago".
pub(super) fn ago(then: i64, now: i64) -> Html {
    let seconds = u64::try_from(now.saturating_sub(then)).unwrap_or(0);
    html! { span title=(to_the_minute(then)) { (span(seconds)) " ago" } }
}
