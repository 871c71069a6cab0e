//! Every remedy that the program prints helps an operator who does what it says.
//!
//! # Shape
//!
//! [`source`] finds the remedies in the source. A case brings a server into trouble, takes the
//! printed remedy, does it to the letter, and sees the trouble gone: [`files`] has the mistakes in
//! a configuration, [`cards`] what is wrong with data and certificates, [`clusters`] what is wrong
//! between three servers, [`imports`] what a K3s has left, [`starts`] everything else.
//! [`elsewhere`] names the tests that follow the others, and those that cannot be followed here. A
//! remedy without any of that fails the test.
//!
//! No systemd runs here: where a remedy says `systemctl start k3s-server`, the test starts its
//! server. `tests/servers/system/remedies.rs` has the real one.

mod cards;
mod clusters;
mod elsewhere;
mod files;
mod imports;
mod source;
mod starts;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use serde_json::Value as Json;

use crate::support::machine::program;
use files::Edit;
use source::Remedy;

/// A kind of trouble, and the way out.
type Case = fn(&Book);

/// What was followed so far.
pub struct Book {
    remedies: Vec<Remedy>,
    followed: Mutex<BTreeSet<usize>>,
}

impl Book {
    fn new() -> Self {
        Self { remedies: source::remedies(), followed: Mutex::default() }
    }

    /// Does what a printed remedy says. `act` gets its text, and returns when the trouble is gone.
    pub fn follow(&self, printed: &str, words: &str, act: impl FnOnce(&str)) {
        let told = told(printed);
        let told = told.iter().find(|told| told.contains(words));
        let told = told.unwrap_or_else(|| panic!("no remedy with {words:?} in:\n{printed}"));
        act(told);
        self.note(told);
    }

    /// Another text with the same advice, which the case follows anyway.
    pub fn says_the_same(&self, printed: &str, words: &str) {
        self.follow(printed, words, |_| ());
    }

    /// Finds the text in the source by what was said: all of it, or its end after another sentence.
    fn note(&self, told: &str) {
        let ends = told.match_indices("; ").flat_map(|(at, _)| [&told[at..], &told[at + 2..]]);
        let found = std::iter::once(told).chain(ends).find_map(|said| {
            let fitting = self.remedies.iter().filter_map(|remedy| remedy.said(said)).max()?;
            let known = self.remedies.iter().enumerate();
            let known = known.filter(|(_, remedy)| remedy.said(said) == Some(fitting));
            Some(known.map(|(at, _)| at).collect::<Vec<_>>())
        });
        let found = found.unwrap_or_else(|| panic!("not found in the source: {told:?}"));
        self.followed.lock().unwrap_or_else(PoisonError::into_inner).extend(found);
    }
}

/// The remedies in what was printed: what follows `fix:`, and lines that are one by themselves.
fn told(printed: &str) -> Vec<String> {
    // The fields of an event follow its text.
    let text = |line: &str| {
        let ends = [" cluster=", " flag="].iter().filter_map(|field| line.find(field));
        line[..ends.min().unwrap_or(line.len())].trim().to_owned()
    };
    let fixes = printed.lines().filter_map(|line| Some(text(line.split_once("fix: ")?.1)));
    fixes.chain(printed.lines().map(text)).collect()
}

/// What is wrong with a configuration, with the remedy where there is one.
fn problems(dir: &Path, db_dir: &Path, text: &str) -> Vec<(String, Option<String>)> {
    let config = dir.join("config.yaml");
    fs::write(&config, text).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();
    let mut command = program();
    command.args(["check", "-o", "json", "--config"]).arg(&config).arg("--db-dir").arg(db_dir);
    let output = command.output().unwrap();
    let report: Json = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {text:?}: {output:?}"));
    let listed = report["problems"].as_array().unwrap().iter();
    let text = |value: &Json| value.as_str().map(str::to_owned);
    listed.map(|problem| (text(&problem["what"]).unwrap(), text(&problem["fix"]))).collect()
}

/// What has to stand in the file of an operator who does as told.
fn is_literal(told: &str, after: &str) -> bool {
    let quoted = told.split('`').nth(1).unwrap_or_default();
    let is_whole = !["VALUE", "…", "...", "*"].iter().any(|gap| quoted.contains(gap));
    if told.starts_with("write `") && is_whole {
        return after.contains(quoted);
    }
    let key = format!("{quoted}:");
    !told.starts_with("remove `") || !after.lines().any(|line| line.starts_with(&key))
}

fn edit(book: &Book, db_dir: &Path, (before, after): &Edit) {
    let dir = tempfile::tempdir().unwrap();
    let told = problems(dir.path(), db_dir, before).into_iter().filter_map(|(_, fix)| fix);
    let told: Vec<String> = told.collect();
    assert!(!told.is_empty(), "nothing is wrong with {before:?}");
    for after in *after {
        let left = problems(dir.path(), db_dir, after);
        assert!(left.is_empty(), "{before:?}\n  fix: {told:?}\n{after:?}\n  fix: {left:?}");
    }
    assert!(told.iter().all(|told| is_literal(told, after[0])), "{before:?}: {told:?}");
    told.iter().for_each(|told| book.note(told));
}

/// Runs all of them, a few at a time. Returns how many failed: each has said why.
fn failures<T: Sync>(items: &[T], run: impl Fn(&T) + Sync) -> usize {
    const WORKERS: usize = 3;
    let (next, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if panic::catch_unwind(AssertUnwindSafe(|| run(item))).is_err() {
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    failed.into_inner()
}

#[test]
fn every_remedy_that_is_printed_helps_when_it_is_followed() {
    let book = Book::new();
    let empty = tempfile::tempdir().unwrap();
    let used = cards::pristine();
    let db_dir = empty.path().join("db");
    let failed = failures(files::ON_A_NEW_CARD, |row| edit(&book, &db_dir, row))
        + failures(files::ON_A_USED_CARD, |row| edit(&book, used, row))
        + failures(
            &[clusters::CASES, cards::CASES, imports::CASES, starts::CASES].concat(),
            |case| case(&book),
        );
    assert_eq!(failed, 0, "remedies that do not help; see above");

    let mut followed = book.followed.into_inner().unwrap_or_else(PoisonError::into_inner);
    followed.extend(elsewhere::followed(&book.remedies));
    let left: BTreeMap<&str, &[String]> = (book.remedies.iter().enumerate())
        .filter(|(at, _)| !followed.contains(at))
        .map(|(_, remedy)| (remedy.text.as_str(), remedy.places.as_slice()))
        .collect();
    assert!(left.is_empty(), "no test follows these; tests/servers/commands/remedies: {left:#?}");
}
