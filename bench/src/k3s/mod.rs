//! `bench-sd k3s`: measures what a Kubernetes user sees, with K3s on its embedded etcd and on
//! k3s-server.
//!
//! One cluster runs at a time, in an isolated network namespace. Every round is saved at once, and
//! a later run with the same programs measures only what is missing. A case keeps its rounds until
//! it is measured with other programs.

mod api;
mod results;
mod scenario;
mod servers;

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use tokio::signal::unix::{SignalKind, signal};

use crate::machine;
use crate::neighbour::Neighbour;
use crate::rig::SharedCard;
use crate::subject::Subject;
use results::Results;
use scenario::{Cards, Lengths, Scenario};
use servers::{Datastore, INTERRUPTED, Programs, Servers};

pub const OPTIONS: &[&str] =
    &["k3s", "ours", "cards", "only", "columns", "rounds", "seconds", "idle", "results"];

/// The variable that is set once this process has its own network namespace.
const INSIDE: &str = "BENCH_K3S_INSIDE";

/// The scenarios, in the order in which they run on one cluster.
const SCENARIOS: [Scenario; 15] = [
    Scenario::Idle,
    Scenario::Series,
    Scenario::Steady,
    Scenario::Long,
    Scenario::Beside(Neighbour::Pull, true),
    Scenario::Beside(Neighbour::Pull, false),
    Scenario::Beside(Neighbour::Database, true),
    Scenario::Beside(Neighbour::Database, false),
    Scenario::Beside(Neighbour::Reader, true),
    Scenario::Beside(Neighbour::Reader, false),
    Scenario::Pause(Cards::Leader, 12),
    Scenario::Pause(Cards::Two, 12),
    Scenario::Pause(Cards::Two, 25),
    Scenario::Pause(Cards::LeaderAndOne, 25),
    Scenario::Pause(Cards::Single, 25),
];

/// Returns the named cases for one card. Unless they are selected explicitly, stalls run only on
/// the first card, because they hide the card's own speed, and `long` does not run.
fn cases(card: &str, is_first: bool, only: &[&str]) -> Vec<(String, Scenario)> {
    let is_wanted = |(name, scenario): &(String, Scenario)| match only {
        [] if *scenario == Scenario::Long => false,
        [] => is_first || !matches!(scenario, Scenario::Pause(..)),
        words => words.iter().any(|word| name.contains(word)),
    };
    let named = SCENARIOS.map(|scenario| (format!("{card}/{}", scenario.name()), scenario));
    named.into_iter().filter(is_wanted).collect()
}

/// Measures the rounds that are missing in `directory`.
pub fn run(options: &BTreeMap<String, String>, directory: &Path) -> Result<(), Box<dyn Error>> {
    let program =
        |path: &String| fs::canonicalize(path).map_err(|error| format!("{path}: {error}"));
    let k3s = options
        .get("k3s")
        .ok_or("the path of K3s is missing; run make bench-k3s K3S=/path/to/k3s")?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let ours = Subject::ours(&root, options.get("ours").map(program).transpose()?)?;
    let programs = Programs { k3s: program(k3s)?, ours };
    let number = |key: &str, usual: u64| match options.get(key).map(|text| (text, text.parse())) {
        None => Ok(usual),
        Some((_, Ok(number @ 1..))) => Ok(number),
        Some((text, _)) => Err(format!("{key}={text}: expected a whole number above 0")),
    };
    let rounds = number("rounds", 3)? as usize;
    let [idle, steady] = [number("idle", 20)?, number("seconds", 10)?].map(Duration::from_secs);
    let words = |key: &str| options.get(key).map(|text| text.split(',').collect::<Vec<_>>());
    let only = words("only").unwrap_or_default();
    let cards = words("cards").unwrap_or(vec!["typical-a1", "worn"]);
    let plan: Vec<_> =
        cards.iter().map(|card| (*card, cases(card, *card == cards[0], &only))).collect();
    if plan.iter().all(|(_, cases)| cases.is_empty()) {
        let names = SCENARIOS.map(Scenario::name).join(", ");
        return Err(format!(
            "no case matches only=; a case is named CARD/ followed by one of {names}"
        )
        .into());
    }
    for card in &cards {
        SharedCard::named(card)?;
    }
    let columns = columns(words("columns"))?;
    enter_own_network()?;

    let lengths = Lengths { idle, steady };
    let stamps = [stamp(&programs.k3s)?, stamp(&programs.ours.program)?];
    let mut results = Results::resume(directory, format!("{stamps:?} {lengths:?}"));
    let heading = heading(&programs, lengths);
    for (card, cases) in &plan {
        for Turn { servers: count, round: number, datastore } in turns(rounds, &columns) {
            let mut running = None;
            let subject = datastore.name();
            for (case, scenario) in cases.iter().filter(|case| case.1.runs_on(count, datastore)) {
                if results.fresh_rounds(case, subject) > number {
                    continue;
                }
                let servers = match &mut running {
                    Some(servers) => servers,
                    None => running.insert(Servers::start(&programs, datastore, card, count)?),
                };
                let round = scenario.run(servers, lengths)?;
                println!("{case}, {subject}: {:.1?}", round.measures);
                results.add(case, subject, round);
                results.write(directory, &heading)?;
            }
        }
    }
    println!("{heading}\n{}\nwritten to {}", results.table(), directory.display());
    Ok(())
}

/// One round of all cases on a new cluster.
struct Turn {
    servers: usize,
    round: usize,
    datastore: Datastore,
}

/// Returns the turns on one card. The datastores alternate, so that a change of the machine's speed
/// affects all of them.
fn turns(rounds: usize, columns: &[Datastore]) -> Vec<Turn> {
    let mut turns = Vec::new();
    for servers in [3, 1] {
        for round in 0..rounds {
            turns.extend(columns.iter().map(|&datastore| Turn { servers, round, datastore }));
        }
    }
    turns
}

/// Returns the datastores with these names, or all of them.
fn columns(names: Option<Vec<&str>>) -> Result<Vec<Datastore>, String> {
    let known = Datastore::ALL.map(Datastore::name);
    let named = |name: &str| {
        let found = Datastore::ALL.into_iter().find(|one| one.name() == name);
        found.ok_or_else(|| format!("columns={name}: expected some of {}", known.join(",")))
    };
    names.unwrap_or(known.into()).into_iter().map(named).collect()
}

/// Re-executes this program in new network and mount namespaces; a container that starts meanwhile
/// would otherwise keep a card mounted. There it creates the switch, and handles Ctrl-C with a
/// graceful shutdown.
fn enter_own_network() -> Result<(), Box<dyn Error>> {
    if std::env::var_os(INSIDE).is_none() {
        let mut again = Command::new("unshare");
        again
            .args(["--net", "--mount"])
            .arg(std::env::current_exe()?)
            .args(std::env::args_os().skip(1));
        return Err(format!("unshare: {}", again.env(INSIDE, "1").exec()).into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut ended = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = ended.recv() => {}
                _ = tokio::signal::ctrl_c() => {}
            }
        });
        INTERRUPTED.store(true, Ordering::Relaxed);
    });
    servers::make_switch()
}

/// Identifies a build by the size and the modification time of its file.
fn stamp(program: &Path) -> Result<(u64, u64), Box<dyn Error>> {
    let found = fs::metadata(program)?;
    Ok((found.len(), found.modified()?.duration_since(UNIX_EPOCH)?.as_secs()))
}

fn heading(programs: &Programs, lengths: Lengths) -> String {
    let k3s = programs.ours.another(programs.k3s.clone()).version();
    let build = programs.ours.program.parent().and_then(Path::file_name).unwrap_or_default();
    format!(
        "# Measured by `make bench-k3s`\n\n\
         Last run {}; {}. {k3s}; {}, build `{}`.\n\
         A round of `idle` lasts {:?}, one of `steady` {:?}. A figure is the median of its rounds, with their range.\n\
         A case that the last run has left out is from an earlier one.\n",
        machine::now("%Y-%m-%d %H:%M UTC"),
        machine::description(),
        programs.ours.version(),
        build.display(),
        lengths.idle,
        lengths.steady,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datastores_alternate_from_round_to_round() {
        let columns = [Datastore::ALL[0], Datastore::ALL[1]];
        let of_three = turns(2, &columns).into_iter().filter(|turn| turn.servers == 3);
        let names: Vec<_> = of_three.map(|turn| turn.datastore.name()).collect();
        assert_eq!(names, columns.map(Datastore::name).repeat(2));
    }

    #[test]
    fn later_cards_run_stall_cases_only_when_selected() {
        let names = |is_first, only: &[&str]| -> Vec<String> {
            cases("worn", is_first, only).into_iter().map(|case| case.0).collect()
        };
        assert_eq!(names(true, &[]).len(), SCENARIOS.len() - 1);
        assert_eq!(names(true, &["long"]), ["worn/long"]);
        let later = names(false, &[]);
        assert_eq!(later[..3], ["worn/idle", "worn/series", "worn/steady"]);
        assert_eq!(later[3..], names(true, &["beside"]));
        assert_eq!(names(false, &["two"]), ["worn/pause-two-12s", "worn/pause-two-25s"]);
    }
}
