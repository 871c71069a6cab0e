//! Runs failures and maintenance tasks on three servers and a worker, with a real K3s and real
//! pods.
//!
//! `make test-k3s` runs this as root, with these variables:
//!
//! | variable | meaning |
//! |---|---|
//! | `K3S=FILE` | the K3s binary to use instead of a download |
//! | `K3S_BEFORE=FILE` | an older K3s for `upgrade` to start from; by default the tested one, or `stable` |
//! | `K3S_INSTALLER=FILE` | K3s' `install.sh` for `k3s-procedures`; with a download, that release's |
//! | `HELM=FILE` | the Helm for `undelete`, instead of the one in `PATH` |
//! | `PACKAGES_BEFORE=DIRECTORY` | an earlier release for `upgrade-packages` to start from |
//! | `IMAGES=DIRECTORY` | image archives, such as K3s' air-gap images; CoreDNS and `local-path` then run |
//! | `ONLY=a,b` | only the events with these names |
//! | `QUICK=1` | only the ten most valuable events |
//! | `PART=2/3` | every third event, from the second on, to share a run among three machines |
//! | `RESUME=1` | continues a run with the same variables: skips the events that have passed |
//! | `TIMEOUT=SECONDS` | the limit of each wait, instead of 15 minutes |
//! | `STOCK=1` | K3s' embedded etcd with its defaults, instead of our packages |
//!
//! # Structure
//!
//! A [`home::Home`] is the cluster, on the hosts of tests/servers/system. [`apps`] has its
//! workloads and [`clients`] its clients. The [`events`] run one after the other on the same
//! cluster, and each ends when the cluster is healthy again. An event fails if a pod is deleted
//! that it did not allow. Times are printed, not asserted: [`table`] stores them, and shows them
//! beside those of stock K3s.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "it prints a table")]
#![allow(clippy::let_underscore_must_use, reason = "tests clean up as far as they can")]

#[path = "../servers/cluster/storage.rs"]
#[allow(dead_code, reason = "the module of another test, used in part")]
mod storage;
#[path = "../support/mod.rs"]
mod support;
#[path = "../servers/system"]
#[allow(dead_code, unused_imports, reason = "the modules of another test, used in part")]
mod system {
    pub mod fake;
    pub mod host;
    pub mod huge_deletion;
    pub mod lab;
    pub mod layout;
}

mod api;
mod apps;
mod clients;
mod events;
mod home;
mod scene;
mod storage_operator;
mod table;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;

use events::{EVENTS, Event, QUICK};
use home::{Home, Setup};
use scene::Scene;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn chosen(is_stock: bool) -> Vec<&'static Event> {
    let names: Vec<_> = EVENTS.iter().map(|event| event.name).collect();
    let default = if variable("QUICK").is_some() { &QUICK[..] } else { &names };
    let only = variable("ONLY").unwrap_or_else(|| default.join(","));
    let find = |name| {
        let event = EVENTS.iter().find(|event| event.name == name);
        event.unwrap_or_else(|| panic!("found ONLY={name}, expected some of {}", names.join(",")))
    };
    let events = only.split(',').map(find).filter(|event| event.on_stock || !is_stock);

    let (part, parts) = part();
    events.skip(part - 1).step_by(parts).collect()
}

/// Returns the two numbers of `PART`.
fn part() -> (usize, usize) {
    let Some(text) = variable("PART") else { return (1, 1) };
    match text.split_once('/').map(|(part, parts)| (part.parse(), parts.parse())) {
        Some((Ok(part), Ok(parts))) if (1..=parts).contains(&part) => (part, parts),
        _ => panic!("found PART={text}, expected a part and the number of parts, such as 2/3"),
    }
}

/// Returns an optional input that an event needs and that this run lacks.
fn missing_input(event: &Event, images: Option<&str>) -> Option<&'static str> {
    if event.needs_images && images.is_none() {
        return Some("IMAGES=DIRECTORY with K3s' air-gap images");
    }
    if event.name == "k3s-procedures" && variable("K3S_INSTALLER").is_none() {
        return Some("K3S_INSTALLER=FILE with K3s' install.sh");
    }
    if event.name.starts_with("undelete") && variable("HELM").is_none() {
        return Some("HELM=FILE, or helm in PATH");
    }
    None
}

fn main() -> ExitCode {
    let k3s = variable("K3S").expect("there is no K3s to test with: run `make test-k3s`");
    let is_stock = variable("STOCK").is_some();
    let (mut home, mut failed) = (None, Vec::new());
    let events = chosen(is_stock);
    if variable("RESUME").is_none() {
        events.iter().for_each(|event| table::forget(event, is_stock));
    }
    let passed: Vec<_> = events.iter().map(|event| table::has_passed(event, is_stock)).collect();

    for (event, has_passed) in events.into_iter().zip(passed) {
        println!("=== {}: {}", event.name, event.what);
        if has_passed {
            println!("  SKIPPED: this event has passed in the run that RESUME=1 continues");
            continue;
        }
        let of_both_releases = variable("UPGRADE_IMAGES").filter(|_| event.name == "upgrade");
        let images = of_both_releases.or_else(|| variable("IMAGES"));
        if let Some(input) = missing_input(event, images.as_deref()) {
            println!("  NOT RUN: this event needs {input}");
            failed.extend(variable("ONLY").map(|_| event.name));
            continue;
        }
        let before = variable("K3S_BEFORE").filter(|_| event.name == "upgrade");
        let setup = Setup {
            first: before.unwrap_or_else(|| k3s.clone()),
            k3s: k3s.clone(),
            earlier_packages: variable("PACKAGES_BEFORE")
                .filter(|_| event.name == "upgrade-packages"),
            is_stock,
            has_upgrade_window: event.name == "first-day",
            images,
        };
        let began = Instant::now();
        let ran = catch_unwind(AssertUnwindSafe(|| {
            // A cluster in which an event fails is dropped, and saves its journals.
            let needs_new_cluster = setup.first != setup.k3s
                || setup.earlier_packages.is_some()
                || event.name == "volume-dead-card";
            let fitting = home.take().filter(|_| !needs_new_cluster);
            let mut here = fitting.unwrap_or_else(|| Home::bootstrap(setup));
            let mut scene = Scene::begin(&mut here);
            (event.happens)(&mut scene);
            table::keep(event, is_stock, &scene.end());
            home = Some(here);
        }));
        println!("  {} took {} s", event.name, began.elapsed().as_secs());
        failed.extend(ran.err().map(|_| event.name));
    }
    drop(home);
    table::print();
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("failed: {}", failed.join(","));
    ExitCode::FAILURE
}
