//! Writes and reads fixes that have several steps.
//!
//! Such a fix is ordinary text with one step on each line, so JSON, D-Bus and notifications carry
//! it as they carry any other. Numbers mark a sequence. A step that begins with "or" is an
//! alternative to the one before it, and has no number. The choice that keeps the most data comes
//! first.

use std::fmt::Display;
use std::path::Path;

use crate::wrap::hanging;

/// An error that ends a command, and may know what the owner should do about it.
///
/// An error that always has a fix returns it from a method of its own, also named `fix`.
pub trait Fixable: Display {
    /// Returns the fix, unless there is none or the message already contains it.
    fn fix(&self) -> Option<String>;
}

/// Returns text as one word of a command, which a shell reads literally.
pub fn quoted(text: &str) -> String {
    let is_plain = text.chars().all(|it| it.is_ascii_alphanumeric() || "/:._-".contains(it));
    if is_plain && !text.is_empty() {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Works like [`quoted`], for a path.
pub fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

fn is_alternative(step: &str) -> bool {
    step.starts_with("or ") || step.starts_with("or, ")
}

/// Returns the fix that consists of these steps. A single step gets no number.
pub fn numbered<S: AsRef<str>>(steps: impl IntoIterator<Item = S>) -> String {
    let mut lines: Vec<_> =
        steps.into_iter().map(|step| step.as_ref().replace(char::is_control, " ")).collect();
    let sequence: Vec<_> = lines.chunk_by_mut(|_, next| is_alternative(next)).collect();
    if 1 < sequence.len() {
        for (number, choices) in (1..).zip(sequence) {
            choices[0].insert_str(0, &format!("{number}. "));
        }
    }
    lines.join("\n")
}

/// Returns the steps and alternatives of a fix without their numbers. Any other text is one step.
pub fn steps(fix: &str) -> Vec<&str> {
    if fix.lines().skip(1).all(is_alternative) {
        return fix.lines().collect();
    }
    let mut numbers = 1..;
    let steps = fix.lines().map(|line| match is_alternative(line) {
        true => Some(line),
        false => line.strip_prefix(&format!("{}. ", numbers.next()?)),
    });
    steps.collect::<Option<_>>().unwrap_or_else(|| vec![fix])
}

/// Returns the steps that follow each other, each together with its alternatives.
pub fn sequence(fix: &str) -> Vec<Vec<&str>> {
    steps(fix).chunk_by(|_, next| is_alternative(next)).map(<[_]>::to_vec).collect()
}

/// Returns `lead` and the wrapped fix, with its steps aligned.
pub fn wrapped(lead: &str, fix: &str) -> String {
    let sequence = sequence(fix);
    let blank = |text: &str| " ".repeat(text.chars().count());
    let mut lines = Vec::new();
    for (number, choices) in (1..).zip(&sequence) {
        let mut prefix = if number == 1 { lead.to_owned() } else { blank(lead) };
        if 1 < sequence.len() {
            prefix += &format!("{number}. ");
        }
        for choice in choices {
            lines.push(hanging(&prefix, choice));
            prefix = blank(&prefix);
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_read_back_and_a_name_cannot_add_one() {
        assert_eq!(numbered(["only"]), "only");
        assert_eq!(numbered(["a", "b"]), "1. a\n2. b");
        assert_eq!(steps(&numbered(["a\n2. name", "b"])), ["a 2. name", "b"]);
        assert_eq!(steps("1. a\nb"), ["1. a\nb"]);
    }

    #[test]
    fn steps_are_aligned_and_a_command_is_never_broken() {
        let command = format!("`{}`", ["word"; 20].join(" "));
        let fix = numbered([&format!("run {command}"), "wait"]);
        assert_eq!(wrapped("fix: ", &fix), format!("fix: 1. run\n        {command}\n     2. wait"));
    }

    #[test]
    fn only_a_sequence_is_numbered() {
        for (given, expected) in [
            (["a", "or b", "or c"], "fix: a\n     or b\n     or c"),
            (["a", "or b", "c"], "fix: 1. a\n        or b\n     2. c"),
        ] {
            assert_eq!(steps(&numbered(given)), given);
            assert_eq!(wrapped("fix: ", &numbered(given)), expected);
        }
        assert_eq!(sequence("1. a\n2. or b"), [["a", "or b"]], "a numbered alternative");
    }
}
