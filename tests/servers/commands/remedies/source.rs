//! Collects every remedy that the program can print, from its source.
//!
//! A string is one if it stands where remedies are made (`fn remedy`, `.fix(…)`, `fix: …`, the
//! catalog of events), if it begins with what to do, or if it names a command. So a new message
//! needs no entry in any list to be found here.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;

use crate::text::{Kind, blank_comments_and_strings, blank_test_modules, files, is_test, pieces};

/// First words of a sentence that says what to do.
const BEGINNINGS: &str = "add answer ask begin bring change check choose chgrp chmod chown close \
    compare copy correct create decide edit empty free give go import indent insert install join \
    keep leave let look make move name put raise read remove rename repeat replace restart \
    restore run save see set start stop switch take try turn type unset upgrade use wait write";

const COMMANDS: &[&str] = &["`k3s-server ", "`systemctl ", "systemctl restart", "systemctl start"];

/// The manual is no message.
const MANUAL: &str = "cli/man.rs";

/// Strings that look like a remedy and ask for no action.
const OTHERS: &[&str] = &[
    "set is not in order",
    "set aside to be filled again",
    "look for",
    "set aside",
    "this server sets its data aside and joins {theirs}; `k3s-server status` shows how far all are",
    "upgrade to {upgrade}",
    "join the cluster of {url}",
    "go on with the datastore on disk",
    "make this server the only member",
    "From K3s' own files, by `k3s-server k3s adopt`. See also {FILE}.",
    // Told with a remedy of its own.
    "the token of the cluster, as in `k3s-server token --show` on one of its servers",
    "`k3s-server join` was run on this server, but its configuration names no server to join",
];

/// One text, wherever in the source it stands.
#[derive(Debug)]
pub struct Remedy {
    /// As it is written, with `{…}` where something is filled in.
    pub text: String,
    pub places: Vec<String>,
}

impl Remedy {
    /// How many of the letters that were said are its own; `None` if this was not said.
    pub fn said(&self, said: &str) -> Option<usize> {
        let own = self.text.rsplit("fix: ").next().unwrap_or_default();
        let parts = fixed_parts(own.trim());
        let (first, last) = (parts.first()?, parts.last()?);
        let mut rest = said.strip_prefix(first.as_str())?;
        if parts.len() == 1 {
            return rest.is_empty().then_some(first.len());
        }
        for part in &parts[1..parts.len() - 1] {
            rest = &rest[rest.find(part.as_str())? + part.len()..];
        }
        rest.ends_with(last.as_str()).then(|| parts.iter().map(String::len).sum())
    }
}

/// What stands between the places that are filled in.
fn fixed_parts(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('{') {
        parts.last_mut().unwrap().push_str(before);
        rest = after.split_once('}').map_or("", |(_, rest)| rest);
        parts.push(String::new());
    }
    parts.last_mut().unwrap().push_str(rest);
    parts
}

/// All of them, in the order of their texts.
pub fn remedies() -> Vec<Remedy> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in files(&root) {
        let relative = path.strip_prefix(&root).unwrap();
        if is_test(relative)
            || relative.starts_with("base/testkit")
            || relative == Path::new(MANUAL)
        {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        for (at, remedy) in remedies_in(&text) {
            let line = text[..at].matches('\n').count() + 1;
            found.entry(remedy).or_default().push(format!("{}:{line}", relative.display()));
        }
    }
    found.into_iter().map(|(text, places)| Remedy { text, places }).collect()
}

/// Each with its offset.
fn remedies_in(text: &str) -> Vec<(usize, String)> {
    let with_tests = blank_comments_and_strings(text);
    let code = blank_test_modules(&with_tests);
    let regions = regions(&code);
    let tests = |at: usize| {
        // Tests are blank in the one and not in the other.
        let line_end = with_tests[at..].find('\n').map_or(with_tests.len(), |end| at + end);
        let line = with_tests[..at].rfind('\n').map_or(0, |start| start + 1)..line_end;
        with_tests[line.clone()].trim() != code[line].trim() || inside_tests(&with_tests, &code, at)
    };
    let strings = pieces(text).into_iter().filter(|(kind, _)| *kind == Kind::Text);
    strings
        .map(|(_, place)| (place.start, content(&text[place])))
        .filter(|(at, said)| {
            let is_placed = regions.iter().any(|region| region.contains(at));
            is_sentence(said) && (is_placed || reads_like_one(said)) && !tests(*at)
        })
        .filter(|(_, said)| !OTHERS.contains(&said.as_str()))
        .collect()
}

/// Whether the code around an offset was blanked as a test module.
fn inside_tests(with_tests: &str, code: &str, at: usize) -> bool {
    let before = with_tests[..at].rfind(|c: char| !c.is_whitespace());
    before.is_some_and(|before| code.as_bytes()[before] == b' ')
}

/// Where remedies are made.
fn regions(code: &str) -> Vec<Range<usize>> {
    let mut regions = Vec::new();
    for (marker, is_body) in [
        (".fix(", false),
        ("fix:", false),
        ("remedy:", false),
        ("let fix = ", false),
        ("let remedy = ", false),
        ("let advice =", false),
        ("fn remedy", true),
        ("fn advice", true),
        ("\nevents! {", true),
    ] {
        for (at, _) in code.match_indices(marker) {
            let mut from = at + marker.len();
            if is_body && !marker.ends_with('{') {
                from = code[from..].find('{').map_or(code.len(), |open| from + open + 1);
            }
            regions.push(from..end(code, from, is_body));
        }
    }
    regions
}

/// Where the brackets around an offset close, or, unless it is a body, what stands in them ends.
fn end(code: &str, from: usize, is_body: bool) -> usize {
    let mut depth = 0;
    let closes = |(_, byte): &(usize, u8)| {
        match byte {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth -= 1,
            b',' | b';' if depth == 0 && !is_body => return true,
            _ => {}
        }
        depth < 0
    };
    code.bytes().enumerate().skip(from).find(closes).map_or(code.len(), |(at, _)| at)
}

/// Not a name, a mode or the frame around a remedy.
fn is_sentence(said: &str) -> bool {
    let own = fixed_parts(&said.replace("fix:", "")).concat();
    let is_word = |word: &&str| 2 < word.chars().filter(char::is_ascii_lowercase).count();
    1 < own.split_whitespace().count() && own.split_whitespace().any(|word| is_word(&word))
}

fn reads_like_one(said: &str) -> bool {
    let begins = |word: &str| BEGINNINGS.split_whitespace().any(|beginning| beginning == word);
    said.split(' ').next().is_some_and(begins)
        || said.contains("fix: ")
        || COMMANDS.iter().any(|command| said.contains(command))
}

/// What a string holds, as the program has it.
fn content(piece: &str) -> String {
    if let Some(raw) = piece.trim_start_matches('b').strip_prefix('r') {
        return raw.trim_matches('#').trim_matches('"').to_owned();
    }
    let inner = piece.trim_start_matches('b');
    let inner = &inner[1..inner.len() - 1];
    let mut said = String::new();
    let mut rest = inner;
    while let Some((before, after)) = rest.split_once('\\') {
        said.push_str(before);
        rest = match after.chars().next() {
            Some('n') => {
                said.push('\n');
                &after[1..]
            }
            Some('\n') => after.trim_start(),
            Some(c) => {
                said.push(c);
                &after[c.len_utf8()..]
            }
            None => after,
        };
    }
    said + rest
}

#[test]
fn remedies_are_found_wherever_they_are_made() {
    let text = r#"
        fn remedy(&self) -> &'static str { match self { A => "nothing has to be done", B => "640" } }
        let problem = Problem::new("x is y").fix(format!("a {b} c"));
        let other = ["write `{}` \"there\"", "not this", "see `systemctl status x`"];
        #[cfg(test)]
        mod tests { const X: &str = "write nothing"; }
    "#;
    let found: Vec<String> = remedies_in(text).into_iter().map(|(_, said)| said).collect();
    assert_eq!(
        found,
        ["nothing has to be done", "write `{}` \"there\"", "see `systemctl status x`"]
    );
}

#[test]
fn what_was_said_is_known_by_what_is_fixed_in_it() {
    let remedy = |text: &str| Remedy { text: text.to_owned(), places: Vec::new() };
    assert_eq!(remedy("write `{}: {value}`").said("write `a: b`"), Some(10));
    assert_eq!(remedy("write `{}: {value}`").said("write `a`"), None);
    assert_eq!(remedy("remove it").said("remove it"), Some(9));
    assert_eq!(remedy("remove it").said("remove it all"), None);
}
