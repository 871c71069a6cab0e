//! Rewrites the lines of one key in a YAML text, and keeps the comments.
//!
//! A comment is lost only if it ends the line of a key or an item that is removed.

use crate::shared_settings::entries::EntryId;
use crate::shared_settings::shared_values::argument_name;
use k3s_server_settings::config::{
    self, Assignment, ConfigKey, RepeatMode, ValueKind, ValueOrigin, keys, parse_text,
};

pub(super) fn sets_key(text: &str, key: &str) -> bool {
    assignments(text).unwrap_or_default().iter().any(|assignment| assignment.key.name == key)
}

fn assignments(text: &str) -> Option<Vec<Assignment>> {
    Some(parse_text("", text.as_bytes()).ok()?.0.assignments)
}

/// Replaces all assignments of a key, which may end with `+`, with a single one. Returns `None` if
/// that would change another key.
pub fn with_key(text: &str, written: &str, values: &[String]) -> Option<String> {
    let key = keys::find(written.trim_end_matches('+'))?;
    let new = NewAssignment { key, written, values, keeps_layout: true };

    edit(text, key.name, Some(&new))
        .or_else(|| edit(text, key.name, Some(&NewAssignment { keeps_layout: false, ..new })))
}

/// Removes all lines that set the key. Returns `None` if that would change another key.
pub fn without_key(text: &str, key: &str) -> Option<String> {
    edit(text, key, None)
}

fn edit(text: &str, key: &str, new: Option<&NewAssignment<'_>>) -> Option<String> {
    let before = assignments(text)?;
    let old_assignments: Vec<_> = before.iter().filter(|it| it.key.name == key).collect();
    let indent = " ".repeat(before.first().map_or(0, |first| first.position.column - 1));
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();

    if old_assignments.is_empty() {
        let Some(new) = new else { return Some(text.to_owned()) };
        lines.push(new.on_one_line(&indent));
    }

    // Editing from the end keeps the line numbers of the earlier assignments valid.
    for (index, old) in old_assignments.iter().enumerate().rev() {
        let first = old.position.line - 1;
        let last = first + continuation_count(lines.get(first + 1..)?, indent.len());
        let old_lines = &lines[first..=last];

        let new_lines = match new {
            Some(new) if index + 1 == old_assignments.len() => {
                new.replacing(old, old_lines, &indent)
            }
            Some(_) => comments_of(old_lines, &indent),
            None => old_lines.iter().filter(|line| line.trim().starts_with('#')).cloned().collect(),
        };
        lines.splice(first..=last, new_lines);
    }

    let ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let edited: String = lines.iter().map(|line| format!("{line}{ending}")).collect();

    let mut expected: Vec<_> = before.iter().map(Meaning::of).collect();
    expected.retain(|meaning| meaning.key != key);
    expected.extend(new.map(NewAssignment::meaning));
    let mut found: Vec<_> = assignments(&edited)?.iter().map(Meaning::of).collect();
    found.sort_by_key(|meaning| meaning.key == key);
    if found == expected { Some(edited) } else { None }
}

/// The assignment that is to be written.
struct NewAssignment<'a> {
    key: &'static ConfigKey,
    /// The key's name, with a `+` if the assignment appends.
    written: &'a str,
    values: &'a [String],
    /// Whether a list of several lines keeps one line for each item.
    keeps_layout: bool,
}

impl NewAssignment<'_> {
    fn on_one_line(&self, indent: &str) -> String {
        let words: Vec<_> = self.values.iter().map(|value| yaml_word(value)).collect();
        if self.key.is_list() {
            format!("{indent}{}: [{}]", self.written, words.join(", "))
        } else {
            format!("{indent}{}: {}", self.written, words.join(", "))
        }
    }

    /// Returns the lines that take the place of an old assignment.
    fn replacing(&self, old: &Assignment, old_lines: &[String], indent: &str) -> Vec<String> {
        let has_items = self.key.is_list() && !self.values.is_empty();
        if self.keeps_layout && has_items && old_lines.len() > 1 {
            return self.as_block(old, old_lines, indent);
        }

        let mut lines = comments_of(&old_lines[1..], indent);
        lines.push(self.on_one_line(indent) + comment_of(&old_lines[0]));
        lines
    }

    /// Returns a list with one item on each line, in which the old items keep their places.
    fn as_block(&self, old: &Assignment, old_lines: &[String], indent: &str) -> Vec<String> {
        let dash = match old_lines.iter().find(|line| is_block_item(line)) {
            Some(line) => format!("{}- ", &line[..line.len() - line.trim_start().len()]),
            None => format!("{indent}  - "),
        };
        let mut unwritten = self.values.to_vec();
        let mut lines = vec![format!("{indent}{}:{}", self.written, comment_of(&old_lines[0]))];

        for (offset, line) in old_lines.iter().enumerate() {
            let items = items_on_line(old, old.position.line + offset);
            let mut comment = if offset == 0 { "" } else { comment_of(line) };
            if items.is_empty() && (line.trim().is_empty() || !comment.is_empty()) {
                lines.push(comment.to_owned());
            }

            for item in &items {
                let Some(value) = take_successor(self.key, item, &mut unwritten) else { continue };
                if is_block_item(line) && items == [value.as_str()] {
                    lines.push(line.clone());
                } else {
                    lines.push(format!("{dash}{}{comment}", yaml_word(&value)));
                    comment = "";
                }
            }
        }

        lines.extend(unwritten.iter().map(|value| format!("{dash}{}", yaml_word(value))));
        lines
    }

    fn meaning(&self) -> Meaning {
        let values = in_significant_order(self.key, self.values.to_vec());
        Meaning { key: self.key.name, appends: self.written.ends_with('+'), values }
    }
}

/// Removes and returns the value that takes the place of an old item: the item itself, or a new
/// value of the same argument.
pub(super) fn take_successor(
    key: &ConfigKey,
    old: &str,
    values: &mut Vec<String>,
) -> Option<String> {
    let slot = EntryId::of(key, old).slot;
    let index = values.iter().position(|value| EntryId::of(key, value).slot == slot)?;
    Some(values.remove(index))
}

fn is_block_item(line: &str) -> bool {
    line.trim_start().starts_with("- ")
}

fn items_on_line(assignment: &Assignment, line: usize) -> Vec<&str> {
    assignment
        .items
        .iter()
        .filter(|item| matches!(&item.origin, ValueOrigin::File(position) if position.line == line))
        .map(|item| item.text.as_str())
        .collect()
}

/// Returns a value as YAML, in quotes unless it is a plain word.
fn yaml_word(text: &str) -> String {
    let is_word = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| c.is_ascii_lowercase() || c == '-');

    if is_word && config::upstream_reading(text).is_none() {
        text.to_owned()
    } else {
        // A JSON string is also a valid YAML string.
        serde_json::Value::from(text).to_string()
    }
}

/// Returns the comments of these lines, each on a line of its own.
fn comments_of(lines: &[String], indent: &str) -> Vec<String> {
    let comments = lines.iter().map(|line| comment_of(line).trim_start());
    comments.filter(|it| !it.is_empty()).map(|comment| format!("{indent}{comment}")).collect()
}

/// Returns the comment that ends a line with the space before it, or else an empty text.
fn comment_of(line: &str) -> &str {
    let mut open_quote = None;
    let mut characters = line.char_indices();

    while let Some((index, character)) = characters.next() {
        let before = line[..index].trim_end();
        let follows_space = index == 0 || before.len() < index;
        // Two single quotes in a row stand for one, so the second opens the text again.
        let starts_value = before.is_empty() || before.ends_with([':', '-', '[', ',', '\'']);

        match (open_quote, character) {
            (None, '#') if follows_space => return &line[before.len()..],
            (None, '"' | '\'') if starts_value => open_quote = Some(character),
            (Some('"'), '\\') => {
                characters.next();
            }
            (Some(quote), _) if character == quote => open_quote = None,
            _ => {}
        }
    }
    ""
}

/// Returns how many of the lines below a key belong to its value.
fn continuation_count(below: &[String], indent: usize) -> usize {
    let mut count = 0;
    for (index, line) in below.iter().enumerate() {
        if line.trim().is_empty() || line.trim().starts_with('#') {
            continue;
        }

        let rest = line.get(indent..).unwrap_or_default();
        if !rest.starts_with([' ', '\t', ']']) && !rest.starts_with("- ") {
            break;
        }
        count = index + 1;
    }
    count
}

/// Sorts values as far as their order has no effect, so that equivalent lists are equal.
pub(crate) fn in_significant_order(key: &ConfigKey, mut values: Vec<String>) -> Vec<String> {
    let is_dual_stack = matches!(key.kind, ValueKind::Cidr | ValueKind::Address);

    if key.kind == ValueKind::Argument {
        // K3s sorts arguments by name, and keeps the order of those with the same name.
        values.sort_by_key(|value| argument_name(value).to_owned());
    } else if key.repeat == RepeatMode::Split && !is_dual_stack {
        values.sort();
        values.dedup();
    }
    values
}

/// An assignment without its position and spelling.
#[derive(PartialEq)]
struct Meaning {
    key: &'static str,
    appends: bool,
    values: Vec<String>,
}

impl Meaning {
    fn of(assignment: &Assignment) -> Self {
        let values = assignment.items.iter().map(|item| item.text.clone()).collect();
        let values = in_significant_order(assignment.key, values);
        Self { key: assignment.key.name, appends: assignment.append, values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_survive_a_change() {
        for (before, values, after) in [
            ("debug: false  # why\n", "true", "debug: true  # why\n"),
            ("token: \"a\\\" #b\" # why\n", "c", "token: c # why\n"),
            ("token: 'it''s #b'\n", "c", "token: c\n"),
            ("token: it's#a # why\n", "c", "token: c # why\n"),
            (
                "tls-san: # all\n  # VPN\n  - 'z'  # laptop\n\n  - b # old\n",
                "a z",
                "tls-san: # all\n  # VPN\n  - 'z'  # laptop\n\n  - a\n",
            ),
            ("tls-san: [\n a, # one\n b\n]\n", "a c", "tls-san:\n  - a # one\n  - c\n"),
            ("tls-san: a # one\ntls-san+: b # two\n", "a b", "# one\ntls-san: [a, b] # two\n"),
            (
                "kubelet-arg:\n- v=1 # logs\n- a=b\n",
                "a=b v=2",
                "kubelet-arg:\n- \"v=2\" # logs\n- a=b\n",
            ),
            (
                "node-ip:\n- 10.0.0.1 # cable\n",
                "fd00::1 10.0.0.1",
                "# cable\nnode-ip: [\"fd00::1\", \"10.0.0.1\"]\n",
            ),
        ] {
            let key = before.split_once(':').unwrap().0;
            let values: Vec<_> = values.split(' ').map(str::to_owned).collect();
            assert_eq!(with_key(before, key, &values).as_deref(), Some(after));
        }
    }
}
