//! Extracts the commands and settings that a message's `fix:` names, so that a test can apply them.

use super::events::contains_all;

/// Returns each `fix:` of the output, with the lines that continue it, as one line.
fn fixes(output: &str) -> Vec<String> {
    let mut fixes = Vec::new();
    let mut lines = output.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((_, first)) = line.split_once("fix: ") else { continue };
        let mut fix = first.to_owned();
        let continues = |next: &&str| next.starts_with("   ") && !next.contains("fix: ");
        while let Some(next) = lines.next_if(continues) {
            assert!(fix.matches('`').count() % 2 == 0, "a command is broken over lines:\n{output}");
            fix = format!("{fix} {}", next.trim());
        }
        // In the text log, the fields of an event follow its message.
        fix.truncate(fix.find(" event=").unwrap_or(fix.len()));
        fixes.push(fix);
    }
    fixes
}

/// Returns the first `fix:` that contains all of `data`, and panics if there is none.
#[track_caller]
pub fn expect_fix(output: &str, data: &[&str]) -> String {
    let found = fixes(output).into_iter().find(|fix| contains_all(fix, data));
    let Some(fix) = found else { panic!("expected a fix with {data:?} in:\n{output}") };
    fix
}

/// Returns the parts of a message that are in backticks.
pub fn code_spans(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

/// Returns the command or setting that begins with `start`: a span in backticks if there is one,
/// otherwise the rest of the line.
#[track_caller]
pub fn quoted<'a>(text: &'a str, start: &str) -> &'a str {
    let span = text.lines().flat_map(code_spans).find(|span| span.starts_with(start));
    let rest = || text[text.find(start)?..].lines().next();
    let Some(found) = span.or_else(rest) else { panic!("expected {start:?} in:\n{text}") };
    found.trim()
}

/// Returns the word that contains `part`, such as a path or a flag, without the punctuation and
/// backticks around it.
#[track_caller]
pub fn word_with<'a>(text: &'a str, part: &str) -> &'a str {
    let word = text.split_whitespace().find(|word| word.contains(part));
    let Some(word) = word else { panic!("expected {part:?} in:\n{text}") };
    word.trim_matches(['`', ',', ';', ':', '.', '(', ')'])
}
