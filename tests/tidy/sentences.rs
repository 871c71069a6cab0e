//! Integration tests match identifiers and data, never the product's sentences.
//!
//! A test that matches a sentence fails when the message is reworded, or passes without checking
//! anything if the assertion is negative. Exact wording belongs in `tests/golden`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::text::{self, Kind};

/// The suites that are checked, below `tests`.
const SUITES: &[&str] = &["servers", "it", "peers", "abuse", "image", "volumes", "device"];

/// Functions and macros whose string arguments are compared with the product's output.
const MATCHERS: &[&str] = &[
    "assert_eq!",
    "assert_mentions",
    "assert_ne!",
    "assert_stopped",
    "contains",
    "contains_all",
    "ends_with",
    "expect_fix",
    "find",
    "matches",
    "notified",
    "shows",
    "split_once",
    "starts_with",
    "strip_prefix",
    "strip_suffix",
    "wait_for",
    "wait_for_log_text",
    "wait_for_with",
];

/// The number of consecutive words that make a match a sentence.
const WORDS: usize = 3;

/// Messages with these beginnings are copied from etcd or K3s, whose clients match them.
const FOREIGN: &[&str] = &["etcdserver: ", "Snapshot {", "404 page"];

/// Phrases with these first words are commands, which are data.
const COMMANDS: &[&str] = &["etcdctl", "journalctl", "k3s", "k3s-server", "sudo", "systemctl"];

/// Returns each run of [`WORDS`] plain words in a string, leaving out commands and backticks.
fn phrases(literal: &str) -> Vec<String> {
    let literal = literal.replace("\\\n", " ").replace("\\n", " . ");
    let mut phrases = Vec::new();
    for prose in literal.trim_matches('"').split('`').step_by(2) {
        let words =
            prose.split_whitespace().map(|word| word.trim_end_matches([',', ';', ':', '.']));
        let words: Vec<&str> = words.collect();
        if words.first().is_some_and(|first| COMMANDS.contains(first)) {
            continue;
        }
        let is_plain = |word: &&str| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic() || c == '\'')
        };
        let runs = words.windows(WORDS).filter(|run| run.iter().all(is_plain));
        phrases.extend(runs.map(|run| run.join(" ")));
    }
    phrases
}

/// Returns the offset and text of each string literal.
fn literals(source: &str) -> impl Iterator<Item = (usize, &str)> {
    let strings = text::pieces(source).into_iter().filter(|(kind, _)| *kind == Kind::Text);
    strings.map(|(_, range)| (range.start, &source[range]))
}

/// Returns the string literals of the product, without those of its unit tests.
fn product_literals() -> Vec<String> {
    let source_dir = crate::root().join("src");
    let mut all = Vec::new();
    for path in text::files(&source_dir) {
        if !text::is_test(path.strip_prefix(&source_dir).unwrap()) {
            let source = fs::read_to_string(path).unwrap();
            let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
            all.extend(literals(code).map(|(_, literal)| literal.to_owned()));
        }
    }
    all
}

/// Returns whether the string at `offset` is an argument of one of the [`MATCHERS`]. `code` is the
/// source with its strings and comments blanked.
fn is_matched(code: &str, offset: usize) -> bool {
    let (mut depth, mut commas) = (0, 0);
    for (at, character) in code[..offset].char_indices().rev() {
        match character {
            ')' | ']' | '}' => depth += 1,
            '(' | '[' | '{' if 0 < depth => depth -= 1,
            ',' if depth == 0 => commas += 1,
            '[' => commas = 0,
            '{' | ';' if depth == 0 => return false,
            '(' => {
                let is_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '!');
                let name = code[..at].rsplit(|c| !is_name(c)).next().unwrap();
                if !matches!(name, "" | "format!" | "concat!" | "Some") {
                    // The third argument of a comparing macro is its failure message.
                    return MATCHERS.contains(&name) && (commas < 2 || !name.ends_with('!'));
                }
                commas = 0;
            }
            _ => {}
        }
    }
    false
}

/// Returns the line and the phrase of each matched string that quotes one of the product's phrases.
fn quotations(source: &str, product: &BTreeSet<String>) -> Vec<(usize, String)> {
    let code = text::blank_comments_and_strings(source);
    let quotation = |(offset, literal)| {
        let phrase = phrases(literal).into_iter().find(|phrase| product.contains(phrase))?;
        is_matched(&code, offset).then(|| (source[..offset].matches('\n').count() + 1, phrase))
    };
    literals(source).filter_map(quotation).collect()
}

fn suite_files() -> Vec<PathBuf> {
    SUITES.iter().flat_map(|suite| text::files(&crate::root().join("tests").join(suite))).collect()
}

fn relative(path: &Path) -> impl std::fmt::Display {
    path.strip_prefix(crate::root()).unwrap().display().to_string()
}

#[test]
fn tests_do_not_match_the_products_sentences() {
    let is_foreign = |it: &String| FOREIGN.iter().any(|start| it[1..].starts_with(start));
    let (foreign, own): (Vec<_>, Vec<_>) = product_literals().into_iter().partition(is_foreign);
    let [foreign, own] =
        [foreign, own].map(|all| all.iter().flat_map(|it| phrases(it)).collect::<BTreeSet<_>>());
    // The fake K3s is part of the tests, so its messages may be matched.
    let fake = text::files(&crate::root().join("tests/fake-k3s"));
    let fake: String = fake.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    let fake: BTreeSet<String> = literals(&fake).flat_map(|(_, it)| phrases(it)).collect();
    let mut product = &(&own - &foreign) - &fake;
    // These words are a released interface, which scripts may match.
    product.remove("All is well");
    let mut errors = Vec::new();
    for path in suite_files() {
        for (line, phrase) in quotations(&fs::read_to_string(&path).unwrap(), &product) {
            errors.push(format!("{}:{line}: \"{phrase}\"", relative(&path)));
        }
    }
    let advice = "match an event id, a code, an exit status, a JSON field or the message's data";
    assert!(errors.is_empty(), "\n{}\n{advice}; see tests/support/events.rs\n", errors.join("\n"));
}

#[test]
fn every_log_code_in_a_test_exists_in_the_product() {
    let product: BTreeSet<String> = product_literals().into_iter().collect();
    let mut errors = Vec::new();
    for path in text::files(&crate::root().join("tests")) {
        let source = fs::read_to_string(&path).unwrap();
        for (offset, literal) in literals(&source) {
            if source[..offset].trim_end().ends_with("Code(") && !product.contains(literal) {
                errors.push(format!("{}: the product logs no code {literal}", relative(&path)));
            }
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn only_matched_prose_is_a_quotation() {
    let product = phrases("\"{name} was removed from the cluster; run `k3s-server member list`\"");
    let source = r#"
        assert!(!log.contains("was removed from"), "was removed from");
        assert_mentions(&log, &["pi-1", "pi-2", &format!("{name} from the cluster")]);
        assert_eq!(status, 0, "was removed from");
        until("it was removed from the list", || log.contains("k3s-server member list"));
        assert!(log.contains("a text of systemd"));
    "#;
    let found = quotations(source, &product.into_iter().collect());
    assert_eq!(found, [(2, "was removed from".to_owned()), (3, "from the cluster".to_owned())]);
}
