//! Batches of runs: the quick suite, a range of seeds, or every planted fault until a run detects
//! it.

use std::io::Write as _;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::arguments::Arguments;
use crate::jobs::{self, DURATION, RunResult, RunSpec, RunTarget};
use crate::{mutants, scenarios};

/// The seeds of the quick suite. Each runs for [`QUICK`] of simulated time.
const QUICK_SEEDS: Range<u64> = 0..24;
const QUICK: Duration = Duration::from_secs(20);

/// The seeds that run twice, to check that the simulation is deterministic.
const REPEATED_SEEDS: Range<u64> = 1000..1003;

/// The seeds that are tried before a planted fault counts as undetected.
const MUTANT_SEEDS: Range<u64> = 0..50;
const MUTANT_SEEDS_FIRST: u64 = 8;
const MUTANT: Duration = Duration::from_secs(60);

const SAME_SEED: &str = "the_same_seed_is_the_same_run";
const SEEDS: &str = "seeds_find_nothing";

/// Returns the names of all tests in the quick suite.
pub(crate) fn names() -> Vec<&'static str> {
    [SAME_SEED, SEEDS].into_iter().chain(scenarios::NAMES.iter().copied()).collect()
}

/// Runs the tests of the quick suite whose names contain one of `filters`, or all of them if there
/// is no filter.
pub(crate) fn tests(request: &Arguments, filters: &[String]) -> ExitCode {
    let wanted =
        |name: &&str| filters.is_empty() || filters.iter().any(|f| name.contains(f.as_str()));
    let names: Vec<&str> = names().into_iter().filter(wanted).collect();
    println!("\nrunning {} simulations", names.len());
    let specs = names.iter().filter(|name| scenarios::NAMES.contains(name));
    let specs =
        specs.map(|name| RunSpec::new(RunTarget::Scenario((*name).to_owned()), None)).collect();
    let mut failed = run_all(request, specs, true);
    if names.contains(&SEEDS) {
        failed +=
            run_all(request, specs_for_seeds(QUICK_SEEDS, request.duration.or(Some(QUICK))), false);
    }
    if names.contains(&SAME_SEED) {
        failed += run_twice(request);
    }
    println!("\nsimulations: {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn specs_for_seeds(seeds: Range<u64>, duration: Option<Duration>) -> Vec<RunSpec> {
    seeds.map(|seed| RunSpec::new(RunTarget::Seed(seed), duration)).collect()
}

/// Runs a range of seeds.
pub(crate) fn seeds(request: &Arguments, seeds: Range<u64>) -> ExitCode {
    let specs = specs_for_seeds(seeds, Some(request.duration.unwrap_or(DURATION)));
    if run_all(request, specs, false) == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Executes `specs`, prints every failure, and returns the number of failures. With `by_name`, each
/// passed run is printed too; otherwise progress and a summary are printed.
fn run_all(request: &Arguments, specs: Vec<RunSpec>, by_name: bool) -> usize {
    if specs.is_empty() {
        return 0;
    }
    let (done, total, begin) = (AtomicU64::new(0), specs.len() as u64, Instant::now());
    let ended = jobs::run_parallel(specs, request.jobs, |one| {
        if !one.passed {
            print_failure(request, one);
        } else if by_name {
            println!("{} ... ok", one.spec.target);
        }
        let done = 1 + done.fetch_add(1, Relaxed);
        if !by_name && (done.is_multiple_of(20) || done == total) {
            println!("{done} of {total} seeds, {:.0} s", begin.elapsed().as_secs_f64());
            std::io::stdout().flush().ok();
        }
        true
    });
    if !by_name {
        print_summary(&ended, begin.elapsed(), request.jobs);
    }
    ended.iter().filter(|one| !one.passed).count()
}

fn print_failure(request: &Arguments, ended: &RunResult) {
    println!("{} ... FAILED: {}", ended.spec.target, ended.violation());
    println!("  again: {}", ended.spec.command());
    let Some(dir) = &request.case_dir else { return };
    let trace = dir.join(format!("{}.trace", ended.spec.target));
    if let Err(error) = std::fs::create_dir_all(dir) {
        println!("  {}: {error}", dir.display());
        return;
    }
    // Repeat the failed run to record its trace.
    let again = jobs::run_in_child(&ended.spec, Some(&trace));
    println!("  trace: {} ({})", trace.display(), again.output.lines().next().unwrap_or_default());
}

fn print_summary(ended: &[RunResult], took: Duration, jobs: usize) {
    let sum = |name: &str| ended.iter().filter_map(|one| one.number(name)).sum::<u64>();
    let seconds = Duration::from_millis(sum("simulated")).as_secs_f64();
    println!(
        "{} runs, {:.2} simulated hours in {:.0} s ({:.0} times real time, {jobs} at a time)",
        ended.len(),
        seconds / 3600.0,
        took.as_secs_f64(),
        seconds / took.as_secs_f64()
    );
    let counted = [
        "messages", "writes:", "reads:", "unknown:", "replies:", "votes:", "commits:", "leaders:",
        "entries:", "batches:", "hashes:",
    ];
    let counted = counted.map(|name| format!("{} {}", name.trim_end_matches(':'), sum(name)));
    println!("  {}", counted.join(", "));
    let fault_kinds = crate::nemesis::FaultKind::ALL.iter();
    let fault_kinds: Vec<String> =
        fault_kinds.map(|kind| format!("{kind:?} {}", sum(&format!("{kind:?}:")))).collect();
    println!("  {}", fault_kinds.join(", "));
}

fn run_twice(request: &Arguments) -> usize {
    let specs = REPEATED_SEEDS
        .chain(REPEATED_SEEDS)
        .map(|seed| RunSpec::new(RunTarget::Seed(seed), Some(QUICK)))
        .collect();
    let ended = jobs::run_parallel(specs, request.jobs, |_| true);
    let mut failed = 0;
    for seed in REPEATED_SEEDS {
        let of_seed = ended.iter().filter(|one| one.spec.target == RunTarget::Seed(seed));
        let fingerprints: Vec<_> = of_seed.map(RunResult::fingerprint).collect();
        if fingerprints.len() != 2
            || fingerprints[0].is_none()
            || fingerprints[0] != fingerprints[1]
        {
            println!(
                "{SAME_SEED} ... FAILED: the fingerprints of seed {seed} are {fingerprints:?}"
            );
            failed = 1;
        }
    }
    if failed == 0 {
        println!("{SAME_SEED} ... ok");
    }
    failed
}

/// Plants each fault in turn, and runs seeds and scenarios until one of them detects it.
pub(crate) fn mutants(request: &Arguments) -> ExitCode {
    let names = mutants::names();
    if names.is_empty() {
        println!("{}", mutants::MISSING);
        return ExitCode::FAILURE;
    }
    let seeds = request.seeds.clone().unwrap_or(MUTANT_SEEDS);
    let mut missed = Vec::new();
    for name in names {
        let duration = Some(request.duration.unwrap_or(MUTANT));
        // Any seed detects most faults. The other faults need the scenario that was written for
        // them.
        let few = seeds.end.min(seeds.start.saturating_add(MUTANT_SEEDS_FIRST));
        let known = scenarios::NAMES
            .iter()
            .map(|name| RunSpec::new(RunTarget::Scenario((*name).to_owned()), None));
        let mut specs = specs_for_seeds(seeds.start..few, duration);
        specs.extend(known);
        specs.extend(specs_for_seeds(few..seeds.end, duration));
        specs.iter_mut().for_each(|spec| spec.mutant = Some(name.to_owned()));
        let begin = Instant::now();
        let ended = jobs::run_parallel(specs, request.jobs, |one| one.passed);
        match ended.iter().find(|one| !one.passed) {
            Some(one) => println!(
                "{name}: detected by {} ({} runs, {:.0} s): {}",
                one.spec.target,
                ended.len(),
                begin.elapsed().as_secs_f64(),
                short(one.violation())
            ),
            None => {
                println!("{name}: NOT DETECTED in {} runs", ended.len());
                missed.push(name);
            }
        }
        std::io::stdout().flush().ok();
    }
    if missed.is_empty() {
        println!("every planted fault was detected");
        return ExitCode::SUCCESS;
    }
    println!("not detected: {}", missed.join(", "));
    ExitCode::FAILURE
}

fn short(text: &str) -> String {
    text.chars().take(160).collect()
}
