//! `bench-sd shared`: what each of the board's settings does for an fsync beside a neighbour.
//!
//! One card and no server, so it needs little processor time. `bench-sd k3s` has the same
//! neighbours beside a cluster.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::measures::median;
use crate::neighbour::{Neighbour, make_home};
use crate::rig::{self, Medium, run, text};
use crate::{machine, sys};

/// The options.
pub const OPTIONS: &[&str] = &["ours", "cards", "only", "rounds", "seconds"];

/// Writes a second.
const RATE: u32 = 30;

const BLOCK: [u8; 4096] = [5; 4096];
const LOG_BLOCKS: u64 = 2048;

/// The settings in force.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Row {
    Stock,
    All,
    /// What a program without the realtime class feels.
    WithoutClass,
    WithoutLazytime,
    /// This setting of the queue has its stock value.
    Without(&'static str, &'static str),
}

const ROWS: [(&str, Row); 7] = [
    ("stock", Row::Stock),
    ("all", Row::All),
    ("without-realtime", Row::WithoutClass),
    ("without-max_sectors_kb", Row::Without("max_sectors_kb", "512")),
    ("without-nr_requests", Row::Without("nr_requests", "128")),
    ("without-prio_aging_expire", Row::Without("iosched/prio_aging_expire", "10000")),
    ("without-lazytime", Row::WithoutLazytime),
];

/// Prints the table.
pub fn measure(options: &BTreeMap<String, String>) -> Result<(), Box<dyn Error>> {
    let option = |key: &str, usual| options.get(key).map_or(usual, String::as_str);
    let ours = fs::canonicalize(option("ours", "target/debug/k3s-server"))?;
    let rounds: u64 = option("rounds", "3").parse()?;
    let length = Duration::from_secs(option("seconds", "10").parse()?);
    println!("{}. Medians of {rounds} rounds.\n", machine::description());
    println!("| case | p50, ms | p90, ms | p99, ms | longest write(), ms | the neighbour |");
    println!("|---|---:|---:|---:|---:|---:|");
    for profile in option("cards", "typical-a1").split(',') {
        for (neighbour, (name, row)) in Neighbour::ALL.iter().flat_map(|n| ROWS.map(|r| (*n, r))) {
            let case = format!("{profile}/{}/{name}", neighbour.name());
            if !option("only", "").split(',').any(|word| case.contains(word)) {
                continue;
            }
            let one = |seed| round(&card(profile, seed, row, &ours)?, row, neighbour, length);
            let found = (1..=rounds).map(one).collect::<Result<Vec<_>, Box<dyn Error>>>()?;
            let [p50, p90, p99, write, speed] =
                [0, 1, 2, 3, 4].map(|at| median(found.iter().map(|one| one[at]).collect()));
            let unit = neighbour.unit();
            println!(
                "| {case} | {p50:.0} | {p90:.0} | {p99:.0} | {write:.0} | {speed:.1} {unit} |"
            );
        }
    }
    Ok(())
}

fn card(profile: &str, seed: u64, row: Row, ours: &Path) -> Result<Medium, Box<dyn Error>> {
    let mut card = Medium::emulated("shared", profile, 2 << 30, seed)?;
    card.flush_only_a_cache(profile)?;
    if row != Row::Stock {
        card.board_settings("apply", ours)?;
    }
    match row {
        Row::Without(name, stock) => card.change_queue(|queue| queue.set(name, stock))?,
        Row::WithoutLazytime => {
            run("mount", &["-o", "remount,nolazytime", text(&card.path())]).map(drop)?;
        }
        Row::Stock | Row::All | Row::WithoutClass => {}
    }
    Ok(card)
}

/// Writes as the log does: into a filled file, with one fsync for all writes that are due. Each
/// counts from when it was due.
fn round(
    card: &Medium,
    row: Row,
    neighbour: Neighbour,
    length: Duration,
) -> Result<[f64; 5], Box<dyn Error>> {
    let log = File::create(card.path().join("log"))?;
    (0..LOG_BLOCKS).try_for_each(|at| log.write_all_at(&BLOCK, at * BLOCK.len() as u64))?;
    let (home, mut waits, mut longest) = (make_home(card)?, Vec::new(), Duration::ZERO);
    let speed = thread::scope(|scope| {
        // First, because a thread inherits the class.
        let other = scope.spawn(|| neighbour.run(&home, length));
        rig::set_realtime(std::process::id(), !matches!(row, Row::Stock | Row::WithoutClass))?;
        let began = Instant::now();
        let due = |number: usize| began + Duration::from_secs(1) * number as u32 / RATE;
        for at in (0..LOG_BLOCKS).cycle().take_while(|_| !other.is_finished()) {
            sys::sleep_until(due(waits.len()));
            let start = Instant::now();
            log.write_all_at(&BLOCK, at * BLOCK.len() as u64)?;
            longest = longest.max(start.elapsed());
            log.sync_data()?;
            while due(waits.len()) <= start {
                waits.push(due(waits.len()).elapsed());
            }
        }
        rig::set_realtime(std::process::id(), false)?;
        Ok::<_, Box<dyn Error>>(other.join().map_err(|_| "the neighbour failed")??)
    })?;
    waits.sort_unstable();
    let ms = |time: &Duration| time.as_secs_f64() * 1e3;
    let at = |percent: usize| waits.get(waits.len() * percent / 100).map_or(f64::NAN, ms);
    Ok([at(50), at(90), at(99), ms(&longest), speed])
}
