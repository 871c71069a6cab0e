//! Comments name the part that acts: a client, the leader, the operator.

use std::fs;

use crate::text::{self, Kind};

/// Each leaves the reader to guess which part is meant.
const INDEFINITE: &[&str] =
    &["anybody", "anyone", "everybody", "everyone", "nobody", "somebody", "someone", "whoever"];

/// Line and word of each one in a comment. Code in backticks, such as the user `nobody`, is exempt.
fn indefinite_words(source: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (_, range) in text::pieces(source).into_iter().filter(|(kind, _)| *kind == Kind::Comment) {
        let prose = source[range.clone()].split('`').step_by(2);
        let words = prose.flat_map(|part| part.split(|c: char| !c.is_alphabetic()));
        for word in words.filter(|word| INDEFINITE.iter().any(|it| word.eq_ignore_ascii_case(it))) {
            found.push((source[..range.start].matches('\n').count() + 1, word));
        }
    }
    found
}

#[test]
fn comments_name_the_part_that_acts() {
    let mut errors = Vec::new();
    for path in text::files(&crate::root().join("src")) {
        let source = fs::read_to_string(&path).unwrap();
        let shown = path.strip_prefix(crate::root()).unwrap().display();
        for (line, word) in indefinite_words(&source) {
            errors.push(format!("{shown}:{line}: \"{word}\": name the part that acts"));
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn only_the_prose_of_comments_counts() {
    let source = "/// Runs as `nobody`.\nlet user = \"nobody\"; // Somebody's.\n//! For whoever.\n";
    assert_eq!(indefinite_words(source), [(2, "Somebody"), (3, "whoever")]);
}
