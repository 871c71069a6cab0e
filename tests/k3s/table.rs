//! Stores the outcome of each event in target/test-k3s, and prints it beside that of stock K3s.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use crate::events::{EVENTS, Event};
use crate::scene::Outcome;
use crate::system::layout::root;

pub fn directory() -> PathBuf {
    let directory = root().join("target/test-k3s");
    fs::create_dir_all(&directory).unwrap();
    directory
}

fn file(event: &Event, is_stock: bool) -> PathBuf {
    directory().join(format!("{}.{}.json", event.name, if is_stock { "stock" } else { "ours" }))
}

pub fn keep(event: &Event, is_stock: bool, outcome: &Outcome) {
    fs::write(file(event, is_stock), serde_json::to_vec(outcome).unwrap()).unwrap();
}

fn stored(event: &Event, is_stock: bool) -> Option<Outcome> {
    serde_json::from_slice(&fs::read(file(event, is_stock)).ok()?).ok()
}

/// Returns whether an event has an outcome, which only a passed one stores.
pub fn has_passed(event: &Event, is_stock: bool) -> bool {
    stored(event, is_stock).is_some()
}

/// Deletes the outcome of an earlier run, so that it does not count for a new one.
pub fn forget(event: &Event, is_stock: bool) {
    let file = file(event, is_stock);
    if file.exists() {
        fs::remove_file(file).unwrap();
    }
}

fn or_dash(words: impl IntoIterator<Item = String>) -> String {
    words.into_iter().reduce(|all, one| format!("{all}, {one}")).unwrap_or_else(|| "-".to_owned())
}

/// Counts labels by kind, as in `2 web, 1 db`.
fn by_kind(labels: &BTreeSet<String>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    labels
        .iter()
        .for_each(|label| *counts.entry(label.split('@').next().unwrap()).or_default() += 1);
    or_dash(counts.iter().map(|(kind, count)| format!("{count} {kind}")))
}

fn row(what: &str, outcome: Outcome) -> String {
    let failures = |(count, last): (usize, u64)| match count {
        0 => "-".to_owned(),
        _ => format!("{count}, until {last} s"),
    };
    let notified =
        |id: &String| if outcome.messages.contains(id) { format!("**{id}**") } else { id.clone() };
    let cells = [
        by_kind(&outcome.deleted),
        outcome.exits.to_string(),
        failures(outcome.app),
        failures(outcome.writes),
        or_dash(outcome.status.union(&outcome.messages).map(notified)),
        or_dash(outcome.notes),
    ];
    format!("| {what} | {} |", cells.join(" | "))
}

/// Prints the table in Markdown and writes it to results.md, with the outcomes of earlier runs.
pub fn print() {
    let mut lines = vec![
        "| event | pods deleted | exits of K3s | failed requests | failed writes | `status`, **sent** | |"
            .to_owned(),
        "|---|---|---|---|---|---|---|".to_owned(),
    ];
    for event in EVENTS {
        let what = format!("`{}`: {}", event.name, event.what);
        let ours = stored(event, false).map(|outcome| row(&what, outcome));
        let name = if ours.is_some() { "stock".to_owned() } else { format!("stock, {what}") };
        let stock = stored(event, true).map(|outcome| row(&name, outcome));
        lines.extend(ours.into_iter().chain(stock));
    }
    let table = lines.join("\n") + "\n";
    print!("\n{table}");
    fs::write(directory().join("results.md"), table).unwrap();
}
