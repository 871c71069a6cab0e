//! Simulates days of rollouts around the product's decisions, and checks three properties: no job
//! does harm ([`harms`]), every board gets what was asked for ([`outcome`]), and the operator's
//! last action stands ([`manual`]).
//!
//! `ROLLOUT_SEED=7` repeats one run, and `ROLLOUT_SEEDS=10000` makes more of them.
//! docs/internals/rollout-simulation.md says what is real, and what is a model.

mod board;
mod checks;
mod daemons;
mod events;
mod harms;
mod jobs;
mod manual;
mod operator;
mod outcome;
mod reports;
mod script;
mod world;

use std::collections::BTreeSet;

use self::script::{Script, Topic};
use self::world::{Violation, World, WrongRule};

const SEEDS: u64 = 2_000;

/// These runs vary less, and are slower, because a harmed board repeats its check for days.
const REPEATED_UPGRADE_SEEDS: u64 = 40;

/// The number of failing runs after which the test ends.
const FAILURES_MAX: usize = 10;

fn play(script: &Script, mut world: World) -> World {
    world.refresh_record();
    for (time, event) in &script.events {
        world.run_until(*time);
        if world.violation.is_some() {
            return world;
        }
        world.handle(*event);
    }

    world.end_faults();
    if world.violation.is_none() {
        world.check_outcome();
    }
    world
}

fn violation_of(script: &Script, wrong_rule: Option<WrongRule>) -> Option<Violation> {
    play(script, World::new(script, wrong_rule)).violation
}

/// Leaves out the events that a violation does not need, and returns the log of the remaining run.
fn explain(mut script: Script, violation: Violation) -> String {
    for position in (0..script.events.len()).rev() {
        let mut shorter = script.clone();
        shorter.events.remove(position);
        if violation_of(&shorter, None) == Some(violation) {
            script = shorter;
        }
    }

    let mut world = World::new(&script, None);
    world.log = Some(Vec::new());
    let log = play(&script, world).log.unwrap_or_default();
    format!("{violation:?} in {script:?}\n  {}", log.join("\n  "))
}

fn number_in(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

#[test]
fn rollouts_do_no_harm_and_leave_no_board_behind() {
    let first = number_in("ROLLOUT_SEED");
    let count = number_in("ROLLOUT_SEEDS").unwrap_or(if first.is_some() { 1 } else { SEEDS });
    let first = first.unwrap_or(0);

    let mut failures = Vec::new();
    let mut completed = BTreeSet::new();
    for seed in first..first + count {
        let script = Script::with_unrelated_faults(seed);
        let world = play(&script, World::new(&script, None));
        completed.extend(world.notes.completed);

        if let Some(violation) = world.violation {
            failures.push(format!("ROLLOUT_SEED={seed}: {}", explain(script, violation)));
        }
        if failures.len() == FAILURES_MAX {
            break;
        }
    }

    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(count < SEEDS || completed == Topic::ALL.into(), "only {completed:?} were rolled out");
}

#[test]
fn repeated_upgrade_harms_at_most_one_more_board() {
    let scripts: Vec<_> = (0..REPEATED_UPGRADE_SEEDS).map(Script::of_repeated_upgrade).collect();
    for script in &scripts {
        if let Some(violation) = violation_of(script, None) {
            panic!("{}", explain(script.clone(), violation));
        }
    }

    for rule in [WrongRule::GivesUpFailingAddOns, WrongRule::TestsNoPodTraffic] {
        let mut violations = scripts.iter().map(|script| violation_of(script, Some(rule)));
        assert!(violations.any(|it| it == Some(Violation::TooManyBoardsHarmed)), "{rule:?}");
    }
}

/// The seeds keep their meaning only as long as [`Script::of_single_events`] does not change.
#[test]
fn runs_that_have_found_a_bug_pass() {
    for (seed, bug) in [
        (50, "a job starts before the leader has noticed the new card of a killed board"),
        (2_463, "a resumed reboot skips its drain"),
        (4_508, "a restore forgets the failure of a board that has run another job since"),
        (2_619, "a drain starts again after a power cut, before another node is up"),
        (2_683, "the fix for a deferred rollout that a lost board bars has no command"),
        (6_244, "a job that is barred after its assignment waits forever"),
        (6_813, "an upgrade that skips every board is forgotten"),
    ] {
        assert_eq!(violation_of(&Script::of_single_events(seed), None), None, "seed {seed}: {bug}");
    }
}

/// The seeds keep their meaning only as long as [`Script::draw`] does not change.
#[test]
fn runs_that_have_spread_late_harm_pass() {
    for (seed, bug) in [
        (1_664, "the open check of a reverted K3s keeps apt's updates from being watched"),
        (2_634, "the retry of an earlier command overtakes the watch"),
        (3_524, "a release of K3s replaces the check of apt's updates"),
        (6_029, "an automatic retry lifts a bar as if the operator had asked for it"),
        (6_178, "a check is not repeated if its first query has failed"),
        (8_889, "a later patch ends the watch of an earlier one, which then goes on"),
        (9_787, "harm between two checks counts as the state before the next upgrade"),
    ] {
        assert_eq!(violation_of(&Script::draw(seed), None), None, "seed {seed}: {bug}");
    }
}

#[test]
fn each_wrong_rule_violates_a_property() {
    for (rule, expected) in [
        (WrongRule::WaitsForEveryBoard, Violation::OperatorNeeded),
        (WrongRule::StopBlocksEverything, Violation::OperatorNeeded),
        (WrongRule::ForgetsMissedChanges, Violation::DifferenceUnreported),
        (WrongRule::ForgetsHarmedBoards, Violation::BadChangeSpread),
        (WrongRule::OverlooksAbsentServers, Violation::QuorumLost),
        (WrongRule::LeavesAptUnchecked, Violation::BadChangeSpread),
        (WrongRule::TakesSilenceForFailure, Violation::BadChangeSpread),
        (WrongRule::BlamesEveryAddOn, Violation::OperatorNeeded),
        (WrongRule::WatchesNoBoard, Violation::BadChangeSpread),
        (WrongRule::ForgetsDowngrades, Violation::OperatorReverted),
        (WrongRule::OutlastsWindow, Violation::OperatorReverted),
        (WrongRule::ForgetsEdits, Violation::OperatorReverted),
        (WrongRule::TrustsAppliedFile, Violation::OperatorReverted),
        (WrongRule::RepeatsDrains, Violation::EvictedAgain),
    ] {
        let is_detected = (0..SEEDS).map(Script::with_unrelated_faults).any(|script| {
            violation_of(&script, Some(rule)) == Some(expected)
                && violation_of(&script, None).is_none()
        });
        assert!(is_detected, "{rule:?} has not caused {expected:?}");
    }
}
