//! Checks the prose of the comments under `src/`: it names the part that acts, such as a client or
//! the leader, and uses no retired word.

use std::fs;

use crate::text::{self, Kind};

/// Pronouns that leave the reader to guess which part is meant.
const INDEFINITE: &[&str] =
    &["anybody", "anyone", "everybody", "everyone", "nobody", "somebody", "someone", "whoever"];

/// Metaphors that have a standard term.
const RETIRED: &[&str] =
    &["ailment", "errand", "farewell", "knock", "mend", "patience", "standpoint", "teller"];

/// Returns the line and the text of each use of these words in a comment. Code is exempt, both in
/// backticks (such as the user `nobody`) and in a fenced block (such as a table of files).
fn uses_in_comments<'a>(source: &'a str, listed: &[&str]) -> Vec<(usize, &'a str)> {
    let mut found = Vec::new();
    let mut is_fenced = false;
    for (_, range) in text::pieces(source).into_iter().filter(|(kind, _)| *kind == Kind::Comment) {
        let comment = &source[range.clone()];
        is_fenced ^= comment.trim_start_matches(['/', '!']).trim_start().starts_with("```");
        if is_fenced {
            continue;
        }
        let prose = comment.split('`').step_by(2);
        let words = prose.flat_map(|part| part.split(|c: char| !c.is_alphabetic()));
        for word in words.filter(|word| listed.iter().any(|it| word.eq_ignore_ascii_case(it))) {
            found.push((source[..range.start].matches('\n').count() + 1, word));
        }
    }
    found
}

/// Asserts that no comment under `src/` uses one of these words. A failure shows `advice`.
fn assert_unused(listed: &[&str], advice: &str) {
    let mut errors = Vec::new();
    for path in text::files(&crate::root().join("src")) {
        let source = fs::read_to_string(&path).unwrap();
        let shown = path.strip_prefix(crate::root()).unwrap().display();
        for (line, word) in uses_in_comments(&source, listed) {
            errors.push(format!("{shown}:{line}: \"{word}\": {advice}"));
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn comments_name_the_part_that_acts() {
    assert_unused(INDEFINITE, "name the part that acts");
}

#[test]
fn comments_use_no_retired_word() {
    assert_unused(RETIRED, "use the standard term; see Wording in CONTRIBUTING.md");
}

#[test]
fn only_the_prose_of_comments_counts() {
    let source = "/// Runs as `nobody`.\nlet user = \"nobody\"; // Somebody's.\n//! For whoever.\n";
    assert_eq!(uses_in_comments(source, INDEFINITE), [(2, "Somebody"), (3, "whoever")]);
}

#[test]
fn fenced_blocks_count_as_code() {
    let source = "//! ```text\n//!     farewell  a file\n//! ```\n//! An errand to amend.\n";
    assert_eq!(uses_in_comments(source, RETIRED), [(4, "errand")]);
}
