//! A deterministic simulation of a whole cluster in one process. The real node runs on simulated
//! cards, links and clocks, and a seed determines everything that happens.
//!
//! `cargo test --test sim` runs the quick suite, `make sim` runs 400 seeds, and `make sim-mutants`
//! verifies that planted faults are detected. `cargo test --test sim -- --help` lists the other
//! options. Each run is a child process ([`jobs`]), for the reason given in [`entropy`].
//!
//! - [`machine`] assembles a node, which runs on a [`card`] and the [`network`].
//! - [`nemesis`] injects the faults.
//! - [`oracle`] and [`history`] check the invariants.
//! - [`run`] executes one seed from the bootstrap to the final checks.
//! - [`scenarios`] contains the named, scripted runs.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this test is a command-line program"
)]

mod arguments;
mod campaign;
mod card;
mod client;
mod cluster;
mod entropy;
mod history;
mod jobs;
mod late_requests;
mod log_model;
mod machine;
mod membership;
mod message_checker;
mod mutants;
mod nemesis;
mod network;
mod operator;
mod oracle;
mod page_cache;
mod panics;
mod partition;
mod run;
mod scenarios;
mod slow_links;
mod world;

use std::process::ExitCode;

use arguments::{Arguments, Task};

fn main() -> ExitCode {
    match Arguments::parse(std::env::args().skip(1)) {
        Ok(request) => match &request.task {
            Task::Help => {
                println!("{}", arguments::HELP);
                ExitCode::SUCCESS
            }
            Task::List => {
                campaign::names().iter().for_each(|name| println!("{name}: test"));
                ExitCode::SUCCESS
            }
            Task::One(spec) => jobs::run_in_process(spec, request.trace.as_deref()),
            Task::Tests(filters) => campaign::tests(&request, filters),
            Task::Seeds(seeds) => campaign::seeds(&request, seeds.clone()),
            Task::Mutants => campaign::mutants(&request),
        },
        Err(message) => {
            eprintln!("{message}\n\n{}", arguments::HELP);
            ExitCode::from(64)
        }
    }
}
