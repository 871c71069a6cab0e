//! Explains a YAML syntax error in terms of the mistake that probably caused it.
//!
//! A YAML parser reports the line where it gave up, in terms of its own internals. The actual
//! mistake is usually one of a few common ones, on that line or where the failed construct began: a
//! line in environment file syntax, a non-breaking space, or a code fence copied from a web page.
//!
//! # Structure
//!
//! [`explain`] looks for a known mistake on the lines between the two positions of a
//! [`ParserError`], and otherwise translates the parser's message.
//!
//! # Invariants
//!
//! - No message repeats the text after a key, because it may be a secret.

use super::key::ConfigKey;
use super::keys::{KEYS, find_any};

/// An error from the YAML parser. Lines and columns start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParserError {
    /// The parser's message, without positions.
    reason: String,
    /// The line and column at which the parser gave up.
    at: (usize, usize),
    /// The line and column at which the unfinished construct began.
    since: (usize, usize),
}

impl ParserError {
    /// Extracts the positions from a message such as `no ':' at line 4 column 1, while scanning a
    /// key at line 3 column 1`.
    pub(super) fn new(message: &str, at: Option<(usize, usize)>) -> Self {
        let mut reason = String::new();
        let mut positions = Vec::new();
        let mut rest = message;
        while let Some((before, after)) = rest.split_once(" at line ") {
            reason.push_str(before);
            let digits =
                |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
            let (line, tail) = after.split_at(digits(after));
            let tail = tail.trim_prefix(" column ");
            let (column, tail) = tail.split_at(digits(tail));
            positions.push((line.parse().unwrap_or(1).max(1), column.parse().unwrap_or(1)));
            rest = tail;
        }
        reason.push_str(rest);
        let at = at.or_else(|| positions.first().copied()).unwrap_or((1, 1));
        // The parser omits the position if the construct began at the very start of the file.
        let began_before = ["simple key", "quoted scalar", "while parsing"];
        let since = match positions.last() {
            Some(last) if *last != at => *last,
            _ if began_before.iter().any(|thing| reason.contains(thing)) => (1, 1),
            _ => at,
        };
        Self { reason, at, since }
    }
}

/// A syntax mistake, with its position and a fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SyntaxHint {
    /// The line, starting at 1.
    pub(super) line: usize,
    /// The column in characters, starting at 1.
    pub(super) column: usize,
    /// A description of the mistake.
    pub(super) what: String,
    /// The suggested fix.
    pub(super) fix: String,
}

/// A mistake within one line: its column, description and fix.
type LineMistake = (usize, String, String);

/// The detectors for known mistakes. The first one that matches is used.
const KNOWN: &[fn(&str) -> Option<LineMistake>] = &[
    fence,
    template,
    tab,
    odd_character,
    flag,
    comment,
    section,
    assignment,
    no_space_after_colon,
    no_colon,
];

/// Turns a parser error into a description of the mistake and its fix.
pub(super) fn explain(text: &str, parser_error: &ParserError) -> SyntaxHint {
    let lines: Vec<&str> = text.lines().collect();
    let first = parser_error.since.0.min(parser_error.at.0);
    let last = parser_error.at.0;
    let before = lines.iter().take(last - 1).rposition(|line| has_content(line));
    let before = before.map(|index| index + 1);
    // A key without a colon swallows the following lines. Every other mistake is on the line that
    // the parser reports, or just before it.
    let suspects: Vec<usize> = if parser_error.reason.contains("simple key") {
        (first..=last).chain(before).collect()
    } else {
        std::iter::once(last).chain(before).chain(first..last).collect()
    };
    for line in suspects {
        let Some(typed) = lines.get(line - 1).filter(|line| has_content(line)) else { continue };
        if let Some((column, what, fix)) = KNOWN.iter().find_map(|hint| hint(typed)) {
            return SyntaxHint { line, column, what, fix };
        }
    }
    by_reason(&lines, parser_error)
}

/// Returns the known mistake on a single line, if there is one.
pub(super) fn on_line(line: usize, typed: &str) -> Option<SyntaxHint> {
    let (column, what, fix) = KNOWN.iter().find_map(|hint| hint(typed))?;
    Some(SyntaxHint { line, column, what, fix })
}

fn has_content(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with('#')
}

/// Returns the column of the first non-blank character on a line.
fn indent(line: &str) -> usize {
    line.chars().take_while(|c| c.is_whitespace()).count() + 1
}

fn fence(line: &str) -> Option<LineMistake> {
    let is_fence = ["```", "~~~"].iter().any(|mark| line.trim_start().starts_with(mark));
    is_fence.then(|| {
        let what = "this line is a Markdown code fence, probably copied from a web page";
        (indent(line), what.to_owned(), "remove this line".to_owned())
    })
}

fn template(line: &str) -> Option<LineMistake> {
    let is_template = ["{%", "{{"].iter().any(|mark| line.trim_start().starts_with(mark));
    is_template.then(|| {
        let what = "this line is a template expression that was not expanded";
        (
            indent(line),
            what.to_owned(),
            "replace the template expression with its result".to_owned(),
        )
    })
}

fn tab(line: &str) -> Option<LineMistake> {
    let blank = line.len() - line.trim_start_matches([' ', '\t']).len();
    let at = line[..blank].find('\t')?;
    let fix = "indent with spaces, not with tabs";
    Some((at + 1, "this line is indented with a tab".to_owned(), fix.to_owned()))
}

/// Returns the name of a character that is invisible or looks like another one, and the fix for it.
pub(super) fn look_alike(c: char) -> Option<(&'static str, &'static str)> {
    const SPACE: &str = "replace it with an ordinary space";
    Some(match c {
        '\u{a0}' | '\u{202f}' | '\u{2007}' => ("a non-breaking space", SPACE),
        '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => {
            ("an unusual space", SPACE)
        }
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}' | '\u{feff}' => {
            ("an invisible character", "remove it, or type the line again")
        }
        '\u{ff1a}' => ("a full-width colon", "write an ordinary colon and a space"),
        '\u{ff1d}' => ("a full-width equals sign", "write a colon and a space"),
        '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '«' | '»' => {
            ("a curly quote", "write straight quotes (\") or none")
        }
        _ => return None,
    })
}

fn odd_character(line: &str) -> Option<LineMistake> {
    let code = line.split(" #").next().unwrap_or(line);
    let (index, c) = code.chars().enumerate().find(|(_, c)| look_alike(*c).is_some())?;
    let (name, fix) = look_alike(c)?;
    let what = format!(
        "{name} (U+{:04X}), which YAML does not treat like the character that it resembles",
        u32::from(c)
    );
    Some((index + 1, what, fix.to_owned()))
}

/// Returns the key with this name or this environment variable.
fn key_of(name: &str) -> Option<&'static ConfigKey> {
    let variable = || KEYS.iter().find(|key| key.environment.contains(&name));
    find_any(name).or_else(variable)
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

/// Detects a command-line flag such as `--server https://pi-1:6443`, with or without a list dash.
fn flag(line: &str) -> Option<LineMistake> {
    let typed = line.trim_start().trim_start_matches("- ").trim_start_matches(['"', '\'']);
    let rest = typed.strip_prefix("--")?;
    let end = rest.find(['=', ' ', ':']).unwrap_or(rest.len());
    let name = &rest[..end];
    is_name(name).then(|| {
        let what = format!("`--{name}` is written like a command-line flag");
        (indent(line), what, format!("write `{name}: VALUE` in the first column"))
    })
}

fn comment(line: &str) -> Option<LineMistake> {
    let typed = line.trim_start();
    let mark = ["//", ";", "/*"].iter().find(|mark| typed.starts_with(*mark))?;
    let what = format!("`{mark}` does not start a comment in YAML");
    Some((indent(line), what, "begin comments with `#`".to_owned()))
}

fn section(line: &str) -> Option<LineMistake> {
    let name = line.trim().strip_circumfix('[', ']')?;
    is_name(name).then(|| {
        let what = format!("`[{name}]` is an INI-style section header");
        (indent(line), what, "remove this line; the configuration has no sections".to_owned())
    })
}

/// Detects `token=…`, as written in an environment file.
fn assignment(line: &str) -> Option<LineMistake> {
    let typed = line.trim_start();
    let typed = typed.trim_prefix("export ");
    let (name, value) = typed.split_once('=')?;
    let name = name.trim_end();
    is_name(name).then(|| {
        let key = key_of(name).map_or(name, |key| key.name);
        let value = if value.trim().is_empty() { "" } else { "…" };
        let what = format!("`{name}={value}` is not YAML syntax");
        (indent(line), what, format!("write `{key}: VALUE`, with a colon and a space"))
    })
}

/// Detects a missing space after the colon, as in `token:secret`.
fn no_space_after_colon(line: &str) -> Option<LineMistake> {
    let (name, value) = line.trim().split_once(':')?;
    let is_right = value.is_empty() || value.starts_with([' ', '\t', '/']) || !is_name(name);
    (!is_right).then(|| {
        let what = format!("`{name}:` has no space after its colon");
        let key = key_of(name).map_or(name, |key| key.name);
        (indent(line), what, format!("write `{key}: VALUE`, with a space after the colon"))
    })
}

/// Detects a missing colon, as in `cluster-init true`.
fn no_colon(line: &str) -> Option<LineMistake> {
    let typed = line.trim();
    let end = typed.find(char::is_whitespace).unwrap_or(typed.len());
    let name = &typed[..end];
    let key = key_of(name).filter(|_| 1 < name.len())?;
    let what = format!("`{name}` has no colon");
    Some((indent(line), what, format!("write `{}: VALUE`", key.name)))
}

/// Translations of parser messages. Each row has the text to look for, whether to report the start
/// of the construct, the description, and the fix.
const REASONS: &[(&str, bool, &str, &str)] = &[
    (
        "unknown escape character",
        false,
        "a backslash in double quotes starts an escape sequence, and this one is invalid",
        "use single quotes, or write each backslash twice",
    ),
    (
        "while scanning a quoted scalar",
        true,
        "the quote that opens here is not closed",
        "close it at the end of the value, or remove it",
    ),
    (
        "while parsing a flow",
        true,
        "the bracket that opens here is not closed, or a comma is missing between items",
        "close it, and separate the items by commas",
    ),
    (
        "cannot start any token",
        false,
        "a value cannot begin with this character",
        "put the whole value in double quotes",
    ),
    (
        "while scanning an alias",
        false,
        "`*` at the start of a value is a YAML alias",
        "put the whole value in double quotes",
    ),
    (
        "unknown anchor",
        false,
        "`*` at the start of a value is a YAML alias, and no anchor has that name",
        "put the whole value in double quotes",
    ),
    (
        "while scanning an anchor",
        false,
        "`&` at the start of a value defines a YAML anchor",
        "put the whole value in double quotes",
    ),
    (
        "tag",
        false,
        "`!` at the start of a value is a YAML type tag",
        "put the whole value in double quotes",
    ),
    (
        "aliases expanded",
        false,
        "the aliases expand to more text than a file may contain",
        "write the values out instead of using aliases",
    ),
    (
        "aliases followed",
        false,
        "the aliases expand to thousands of values",
        "write the values out instead of using aliases",
    ),
    (
        "limit exceeded",
        false,
        "the aliases are recursive",
        "write the values out instead of using aliases",
    ),
    (
        "a key is not a single word",
        false,
        "a key is not a single word",
        "write one `key: value` on each line",
    ),
    (
        "did not find expected '-' indicator",
        false,
        "this line is inside a list but is not a list item",
        "begin an item with `- `, and a key in the first column",
    ),
    (
        "could not find expected ':'",
        true,
        "this line is not of the form `key: value`",
        "write a key, a colon, a space and the value; begin an item of a list with `- `",
    ),
];

const COLUMN: &str = "begin every key in the first column and put a space after its colon";

fn by_reason(lines: &[&str], parser_error: &ParserError) -> SyntaxHint {
    let hint = |(line, column), what: String, fix: &str| SyntaxHint {
        line,
        column,
        what,
        fix: fix.to_owned(),
    };
    let ParserError { reason, at, since } = parser_error;
    if reason.contains("control characters") {
        let is_control = |c: char| c.is_control() && c != '\t';
        let place = lines.iter().enumerate().find_map(|(index, line)| {
            let column = line.chars().position(is_control)?;
            Some((index + 1, column + 1))
        });
        return hint(
            place.unwrap_or(*at),
            "a control character".to_owned(),
            "remove it, or type the line again",
        );
    }
    if let Some((_, at_beginning, what, fix)) = REASONS.iter().find(|row| reason.contains(row.0)) {
        return hint(if *at_beginning { *since } else { *at }, (*what).to_owned(), fix);
    }
    let typed = lines.get(at.0 - 1).copied().unwrap_or_default();
    if reason.contains("mapping values are not allowed") && indent(typed) == 1 {
        let what = "there is a second `: ` in this line".to_owned();
        return hint(*at, what, "put the whole value in double quotes");
    }
    if indent(typed) != 1 && typed.contains(':') {
        return hint(
            (at.0, indent(typed)),
            "this line is indented, but does not continue a list or a text".to_owned(),
            COLUMN,
        );
    }
    hint(*at, reason.clone(), COLUMN)
}
