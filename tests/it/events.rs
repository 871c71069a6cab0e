//! Checks in the source that every catalogued event is logged somewhere, with all fields that its
//! catalog entry uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use k3s_server::events::EventId;

/// One call of `announce!`.
struct Call {
    place: String,
    event: String,
    fields: BTreeSet<String>,
}

fn read(directory: &Path, found: &mut Vec<Call>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            // The rest of the file is its tests.
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            found.extend(calls(code).map(|(line, call)| {
                Call {
                    place: format!("{}:{line}", path.display()),
                    event: word_after(call, "EventId::").unwrap_or_default().to_owned(),
                    fields: call
                        .match_indices("fields::")
                        .filter_map(|(at, _)| word_after(&call[at..], "fields::"))
                        .map(str::to_lowercase)
                        .collect(),
                }
            }));
        }
    }
}

/// Returns the line and the arguments of each `announce!( … )`.
fn calls(code: &str) -> impl Iterator<Item = (usize, &str)> {
    code.match_indices("announce!(").map(|(at, opening)| {
        let (mut depth, start) = (1, at + opening.len());
        let end = code[start..].find(|character| {
            depth += match character {
                '(' => 1,
                ')' => -1,
                _ => 0,
            };
            depth == 0
        });
        (code[..at].matches('\n').count() + 1, &code[start..start + end.unwrap()])
    })
}

fn word_after<'t>(text: &'t str, start: &str) -> Option<&'t str> {
    let rest = &text[text.find(start)? + start.len()..];
    Some(&rest[..rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len())])
}

/// Returns the placeholders of each catalog entry.
fn shown() -> BTreeMap<String, BTreeSet<String>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let catalog = fs::read_to_string(root.join("systemd/k3s-server.catalog")).unwrap();
    let entry = |section: &str| {
        let placeholders = section.split('@').skip(1).step_by(2);
        let fields = placeholders.map(|name| name.trim_start_matches("K3S_").to_lowercase());
        (section[..32].to_owned(), fields.collect())
    };
    catalog.split("\n-- ").skip(1).map(entry).collect()
}

#[test]
fn every_event_is_logged_with_the_fields_of_its_catalog_entry() {
    let mut found = Vec::new();
    read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut found);
    let shown = shown();
    let mut wrong = Vec::new();
    for event in EventId::ALL {
        let (name, number) = (format!("{event:?}"), event.to_string());
        let places: Vec<&Call> = found.iter().filter(|one| one.event == name).collect();
        if places.is_empty() {
            wrong.push(format!("{name} is in the catalog but never logged"));
        }
        for place in places {
            let missing: Vec<&String> = shown[&number].difference(&place.fields).collect();
            if !missing.is_empty() {
                wrong.push(format!("{}: {name} without {missing:?}", place.place));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Higher priorities force journald to sync to the SD card at once.
#[test]
fn nothing_is_logged_above_error_priority() {
    assert!(EventId::ALL.iter().all(|event| tracing::Level::ERROR <= event.level()));
    let journal = include_str!("../../src/host/telemetry/journal.rs");
    for level in ["Emergency", "Alert", "Critical"] {
        assert!(!journal.contains(&format!("Priority::{level}")), "{level}");
    }
}
