//! Writes and reads fixes that have several steps.
//!
//! Such a fix is ordinary text with one numbered step on each line, so JSON, D-Bus, notifications
//! and earlier releases carry it as they carry any other. An alternative is a step that begins with
//! "or", and the choice that keeps the most data comes first.

use crate::wrap::hanging;

/// Stands for a space inside a command while a text is wrapped. No fix contains it.
const JOINER: &str = "\0";

/// Returns the fix that consists of these steps. A single step gets no number.
pub fn numbered<S: AsRef<str>>(steps: impl IntoIterator<Item = S>) -> String {
    let mut lines: Vec<_> =
        steps.into_iter().map(|step| step.as_ref().replace(char::is_control, " ")).collect();
    if 1 < lines.len() {
        for (number, line) in (1..).zip(&mut lines) {
            line.insert_str(0, &format!("{number}. "));
        }
    }
    lines.join("\n")
}

/// Returns the steps of a fix without their numbers. Any other text is one step.
pub fn steps(fix: &str) -> Vec<&str> {
    let lines = (1..).zip(fix.lines());
    let steps = lines.map(|(number, line)| line.strip_prefix(&format!("{number}. ")));
    steps.collect::<Option<_>>().unwrap_or_else(|| vec![fix])
}

/// Returns `lead` and the wrapped fix. A command in backticks stays on one line, so that it can be
/// copied.
pub fn wrapped(lead: &str, fix: &str) -> String {
    let mut parts: Vec<_> = fix.split('`').map(str::to_owned).collect();
    for command in parts.iter_mut().skip(1).step_by(2) {
        *command = command.replace(' ', JOINER);
    }
    let fix = parts.join("`");
    let steps = steps(&fix);
    if steps.len() < 2 {
        return hanging(lead, &fix).replace(JOINER, " ");
    }
    let indent = " ".repeat(lead.chars().count());
    let lines = (1..).zip(steps).map(|(number, step)| {
        hanging(&format!("{}{number}. ", if number == 1 { lead } else { &indent }), step)
    });
    lines.collect::<Vec<_>>().join("\n").replace(JOINER, " ")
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
}
