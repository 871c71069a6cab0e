//! A seeded simulation of a year in many homes, with volumes that grow, rotate, shrink, are
//! rewritten and are deleted, on cards of 8 to 500 GB whose own data grows too. Every second home
//! has a CI system, which makes a claim for each run.
//!
//! The schedule, the retention, the budget, the last copies and the report are the real ones. The
//! model replaces files, restic and the kubelet. `checks` has the rules that must hold after every
//! step, and `mistakes` the deleted albums, the overwritten files and the apps that are only tried.
//!
//! `YEAR_SEED=7` repeats one home, and `YEAR_SEEDS=200` simulates more of them. With
//! `YEAR_WITHOUT_LIMIT=1`, the stores apply no limit.

mod agents;
mod checks;
mod data;
mod deletions;
mod home;
mod mistakes;

use self::home::{Home, Stores};

/// The homes of an ordinary run. Together they have every shape of data, a disk, a move, and a
/// card that its own data fills.
const SEEDS: [u64; 4] = [2, 3, 7, 8];

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap())
}

/// Returns the first violation in a home.
fn violation(seed: u64, stores: Stores) -> Option<String> {
    let mut home = Home::new(seed, stores);
    home.live_for_a_year();
    println!("YEAR_SEED={seed}: {}, {:?}", home.summary(), home.violation);
    Some(format!("YEAR_SEED={seed}: {}", home.violation?))
}

#[test]
fn no_home_violates_a_rule_in_a_year() {
    let seeds = match (number("YEAR_SEED"), number("YEAR_SEEDS")) {
        (Some(seed), _) => vec![seed],
        (None, Some(count)) => (0..count).collect(),
        (None, None) => SEEDS.to_vec(),
    };
    let stores = number("YEAR_WITHOUT_LIMIT").map_or(Stores::WithLimit, |_| Stores::WithoutLimit);

    let violations: Vec<_> = seeds.iter().filter_map(|seed| violation(*seed, stores)).collect();

    let share = format!("{} of {} homes fail", violations.len(), seeds.len());
    assert!(violations.is_empty(), "{share}:\n{}", violations.join("\n"));
}

#[test]
fn homes_without_the_limit_violate_the_rules() {
    assert!(SEEDS.iter().any(|seed| violation(*seed, Stores::WithoutLimit).is_some()));
}
