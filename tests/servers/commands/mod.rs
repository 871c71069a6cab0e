//! Tests of the CLI commands against running servers: their output and their effects.

mod backup;
mod check;
mod flags;
mod join;
mod member;
mod remedies;
mod waits;

use crate::support::machine::{Machine, program};
use crate::support::process::CommandResult;

/// Runs a command without a configuration file.
fn bare(arguments: &[&str]) -> CommandResult {
    CommandResult::of(program().args(arguments))
}

/// Starts three servers with the same settings and variables. They join in the order of their
/// names.
fn three_servers(lines: &str, environment: &[(&'static str, &'static str)]) -> [Machine; 3] {
    let started = |name, lines: &str| {
        let mut machine = Machine::configured(name, lines);
        machine.environment = environment.to_vec();
        machine.started()
    };
    let first = started("pi-1", &format!("cluster-init: true\n{lines}"));
    let token = first.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n{lines}", first.url(), token.trim());
    [first, started("pi-2", &join), started("pi-3", &join)]
}
