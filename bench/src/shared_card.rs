//! `bench-sd shared`: measures the effect of each board setting on an fsync beside a neighbour.
//!
//! It uses one card and no server, so it needs little CPU time. `bench-sd k3s` runs the same
//! neighbours beside a cluster.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::machine;
use crate::measures::median;
use crate::neighbour::{Neighbour, make_home};
use crate::pod::{percentile_ms, timed};
use crate::rig::{self, Medium, run, text};

pub const OPTIONS: &[&str] = &["ours", "cards", "only", "rounds", "seconds"];

/// The value of `wbt_lat_usec` that Debian's kernel gives an SD card.
const THROTTLED: &str = "2000";

/// One block of the log, which is aligned for direct writes.
#[repr(align(4096))]
struct Block([u8; 4096]);

static BLOCK: &[u8] = &Block([5; 4096]).0;
const LOG_BLOCKS: u64 = 2048;

/// The settings of one row of the table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Row {
    Stock,
    All,
    /// All settings, for a program without the realtime class.
    WithoutClass,
    WithoutLazytime,
    /// All settings, on a card that never stalls for garbage collection.
    WithoutCardPauses,
    /// All settings, for a log that writes through the page cache.
    WithoutDirectWrites,
    /// All settings, except that this queue setting has the given value.
    Without(&'static str, &'static str),
}

const ROWS: [(&str, Row); 11] = [
    ("stock", Row::Stock),
    ("all", Row::All),
    ("without-realtime", Row::WithoutClass),
    ("without-max_sectors_kb", Row::Without("max_sectors_kb", "512")),
    ("without-nr_requests", Row::Without("nr_requests", "128")),
    ("without-prio_aging_expire", Row::Without("iosched/prio_aging_expire", "10000")),
    ("without-wbt_lat_usec", Row::Without("wbt_lat_usec", THROTTLED)),
    ("without-lazytime", Row::WithoutLazytime),
    ("without-card-pauses", Row::WithoutCardPauses),
    ("with-nr_requests-512", Row::Without("nr_requests", "512")),
    ("without-direct-writes", Row::WithoutDirectWrites),
];

/// Runs the selected cases and prints their table.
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
    let mut card = Medium::shared("shared", profile, seed)?;
    if row != Row::Stock {
        // Only the package's script may turn throttling off. Some kernels do not have it.
        card.change_queue(|queue| queue.set("wbt_lat_usec", THROTTLED).or(Ok(())))?;
        card.board_settings("apply", ours)?;
    }
    match row {
        Row::Without(name, stock) => card.change_queue(|queue| queue.set(name, stock))?,
        Row::WithoutLazytime => {
            run("mount", &["-o", "remount,nolazytime", text(&card.path())]).map(drop)?;
        }
        Row::WithoutCardPauses => card.set_garbage_collection(false)?,
        Row::Stock | Row::All | Row::WithoutClass | Row::WithoutDirectWrites => {}
    }
    Ok(card)
}

/// Writes as the log does: into a preallocated file, with one fsync for all writes that are due.
fn round(
    card: &Medium,
    row: Row,
    neighbour: Neighbour,
    length: Duration,
) -> Result<[f64; 5], Box<dyn Error>> {
    let flags = if row == Row::WithoutDirectWrites { 0 } else { libc::O_DIRECT };
    let mut options = File::options();
    let log =
        options.write(true).create_new(true).custom_flags(flags).open(card.path().join("log"))?;
    (0..LOG_BLOCKS).try_for_each(|at| log.write_all_at(BLOCK, at * BLOCK.len() as u64))?;
    let (home, mut longest) = (make_home(card)?, Duration::ZERO);
    let (waits, speed) = thread::scope(|scope| {
        // The neighbour starts first, because a thread inherits the I/O class.
        let other = scope.spawn(|| neighbour.run(&home, length));
        rig::set_realtime(std::process::id(), !matches!(row, Row::Stock | Row::WithoutClass))?;
        let write = |number: u64| {
            let start = Instant::now();
            log.write_all_at(BLOCK, number % LOG_BLOCKS * BLOCK.len() as u64)?;
            longest = longest.max(start.elapsed());
            log.sync_data()
        };
        let waits = timed(|| other.is_finished(), write)?;
        rig::set_realtime(std::process::id(), false)?;
        Ok::<_, Box<dyn Error>>((
            waits,
            other.join().map_err(|_| "the thread of the neighbour panicked")??,
        ))
    })?;
    let [p50, p90, p99] = [50, 90, 99].map(|percent| percentile_ms(&waits, percent));
    Ok([p50, p90, p99, longest.as_secs_f64() * 1e3, speed])
}
