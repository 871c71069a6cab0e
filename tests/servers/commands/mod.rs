//! The program's commands against real servers: what they print, what they change, and what they leave alone.

mod backup;
mod check;
mod flags;
mod join;
mod member;
mod remedies;

use crate::support::machine::{Machine, program};
use crate::support::process::Ran;

/// A command that needs no configuration.
fn bare(arguments: &[&str]) -> Ran {
    Ran::of(program().args(arguments))
}

/// Three that run with the same settings and variables. They joined in the order of their names.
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
