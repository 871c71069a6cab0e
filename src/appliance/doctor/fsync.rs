//! Measures the time for writing and syncing one block, and compares it with the cards that the
//! benchmarks emulate.
//!
//! The log writes sequential blocks, which even a bad SD card handles quickly. The file system and
//! containerd add scattered blocks, which distinguish good cards from bad ones. The test files are
//! unnamed, so nothing is left behind, even after a power cut.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use k3s_server_base::env::Env;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fallocate, fcntl};

use super::finding::{DoctorFinding, TestResult};
use super::sharing::{beside_writer, sync};

/// The name of the finding that says whether writes bypass the page cache.
pub(super) const WRITE_MODE: &str = "log writes";

const BLOCK_BYTES: usize = 4096;

/// A buffer with the alignment that a direct write requires.
#[repr(align(4096))]
struct AlignedBlock([u8; BLOCK_BYTES]);

impl AlignedBlock {
    const ZEROS: Self = Self([0; BLOCK_BYTES]);
}

/// The size of a card's erase unit. The test cycles through more units than any card keeps open.
const UNIT_BYTES: u64 = 4 << 20;
const UNITS: u64 = 32;

/// The most writes of each kind. Including the initial zeros, the test writes 12 MiB.
const WRITES_MAX: u64 = UNIT_BYTES / BLOCK_BYTES as u64;

/// The free space that the test requires, so that it cannot fill the card of a running server.
const FREE_BYTES_MIN: u64 = 4 * UNITS * UNIT_BYTES;

/// The longest acceptable stall. Only the worst cards exceed it in such a short test.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A card from `bench/profiles`: its name, and its median sequential and scattered latency in
/// microseconds.
type Profile = (&'static str, u64, u64);

const PROFILES: [Profile; 4] = [
    ("good-a2", 1_208, 1_438),
    ("typical-a1", 946, 1_696),
    ("bad-old", 1_755, 17_255),
    ("worn", 5_685, 45_685),
];

/// The latency statistics of one kind of write.
#[derive(Clone, Copy, Debug)]
struct LatencyStats {
    count: usize,
    median: Duration,
    p99: Duration,
    slowest: Duration,
}

impl LatencyStats {
    fn of(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let at =
            |percent: usize| times.get((times.len() * percent).div_ceil(100).saturating_sub(1));
        let at = |percent| at(percent).copied().unwrap_or_default();
        Self { count: times.len(), median: at(50), p99: at(99), slowest: at(100) }
    }
}

/// Tests the file system that holds `directory`, or will hold it, for about `length` at most.
pub(super) fn test(env: &Env, directory: &Path, length: Duration) -> Vec<DoctorFinding> {
    let untested = |why: &str| vec![DoctorFinding::new("fsync", TestResult::Untested, why)];
    let directory = directory.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
    if env.disk.free_bytes(directory).is_ok_and(|free| free < FREE_BYTES_MIN) {
        return untested(&format!("needs {} MiB of free space", FREE_BYTES_MIN >> 20));
    }
    match measure(env, directory, length) {
        Ok(findings) => findings,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => untested("needs root"),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            untested("the file system cannot create or preallocate an unnamed file")
        }
        Err(error) => {
            vec![DoctorFinding::new(
                "fsync",
                TestResult::Failed,
                format!("a write failed: {error}"),
            ).fix("look for disk errors with `journalctl -k -b -p warning`, and replace the card")]
        }
    }
}

/// Measures sequential writes, scattered writes, and sequential writes beside a bulk writer.
fn measure(env: &Env, directory: &Path, length: Duration) -> io::Result<Vec<DoctorFinding>> {
    let file = unnamed_file(directory)?;
    preallocate(&file)?;
    let write_mode = bypass_page_cache(&file)?;

    let sequential = timed_series(env, &file, length / 4, sequential_offset)?;
    let scattered = timed_series(env, &file, length / 4, scattered_offset)?;

    let bulk_file = unnamed_file(directory)?;
    let contended = beside_writer(env, &bulk_file, length, |number| {
        timed_write(env, &file, sequential_offset(number))
    })?;

    Ok(vec![evaluate(sequential, scattered), shared(LatencyStats::of(contended)), write_mode])
}

/// Turns on direct writes if the file system supports them, as the log does, and reports the mode.
fn bypass_page_cache(file: &File) -> io::Result<DoctorFinding> {
    let is_direct = fcntl(file, FcntlArg::F_SETFL(OFlag::O_DIRECT)).is_ok()
        && file.write_all_at(&AlignedBlock::ZEROS.0, 0).is_ok();
    if is_direct {
        return Ok(DoctorFinding::new(WRITE_MODE, TestResult::Ok, "direct"));
    }

    fcntl(file, FcntlArg::F_SETFL(OFlag::empty()))?;
    let found = "through the page cache, so an image pull can delay them";
    Ok(DoctorFinding::new(WRITE_MODE, TestResult::Info, found))
}

fn unnamed_file(directory: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).mode(0o600).custom_flags(OFlag::O_TMPFILE.bits()).open(directory)
}

/// Writes each block of the test once, as the log does: a first write also commits ext4's journal.
fn preallocate(file: &File) -> io::Result<()> {
    let bytes = (UNITS * UNIT_BYTES).try_into().map_err(io::Error::other)?;
    fallocate(file, FallocateFlags::empty(), 0, bytes)?;

    let first_unit = (0..UNIT_BYTES).step_by(BLOCK_BYTES);
    for offset in first_unit.chain((1..UNITS).map(scattered_offset)) {
        file.write_all_at(&[0; BLOCK_BYTES], offset)?;
    }
    sync(file)
}

const fn sequential_offset(write_number: u64) -> u64 {
    write_number % WRITES_MAX * BLOCK_BYTES as u64
}

const fn scattered_offset(write_number: u64) -> u64 {
    write_number % UNITS * UNIT_BYTES
}

/// Measures writes for `length`. It makes at least one, and at most [`WRITES_MAX`].
fn timed_series(
    env: &Env,
    file: &File,
    length: Duration,
    offset_of: fn(u64) -> u64,
) -> io::Result<LatencyStats> {
    let end = env.clock.now() + length;
    let mut latencies = Vec::new();

    for number in 0..WRITES_MAX {
        latencies.push(timed_write(env, file, offset_of(number))?);
        if env.clock.now() >= end {
            break;
        }
    }

    Ok(LatencyStats::of(latencies))
}

/// Returns the time that it takes to write and sync one random block.
fn timed_write(env: &Env, file: &File, offset: u64) -> io::Result<Duration> {
    let mut block = AlignedBlock::ZEROS;
    env.entropy.fill(&mut block.0);

    let began = env.clock.now();
    file.write_all_at(&block.0, offset)?;
    sync(file)?;
    Ok(env.clock.now() - began)
}

fn ms(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64() * 1e3)
}

/// Reports the latency beside a writer as information only. The card settings are checked directly.
fn shared(LatencyStats { count, median, slowest, .. }: LatencyStats) -> DoctorFinding {
    let median = ms(median);
    let slowest = ms(slowest);
    let found = format!("{count} fsyncs beside a writer: median {median} ms, slowest {slowest} ms");
    DoctorFinding::new("shared card", TestResult::Info, found)
}

fn evaluate(in_order: LatencyStats, scattered: LatencyStats) -> DoctorFinding {
    let table = comparison_table(in_order, scattered);

    // Half the latency of the bad card is still five times that of the typical one.
    let [.., (_, _, bad_scattered), (_, worn_in_order, _)] = PROFILES;
    let is_slow = scattered.median > Duration::from_micros(bad_scattered / 2)
        || in_order.median > Duration::from_micros(worn_in_order);
    let slowest = in_order.slowest.max(scattered.slowest);

    let problem = if is_slow {
        "as slow as an old or worn card".to_owned()
    } else if slowest > PAUSE_MAX {
        format!("the card paused for {} ms", ms(slowest))
    } else {
        let found = format!("quick enough in {} writes{table}", in_order.count + scattered.count);
        return DoctorFinding::new("fsync", TestResult::Ok, found);
    };
    DoctorFinding::new("fsync", TestResult::Warning, problem + &table).fix(
        "repeat the test while the board is idle; if the result is the same, use an A1 or \
             A2 card",
    )
}

/// Formats the measured latencies above those of known kinds of card.
fn comparison_table(in_order: LatencyStats, scattered: LatencyStats) -> String {
    let mut table = row("ms for 4 KiB", "in order", "scattered");
    table += &row("here, median", &ms(in_order.median), &ms(scattered.median));
    table += &row("here, 99 %", &ms(in_order.p99), &ms(scattered.p99));
    table += &row("here, slowest", &ms(in_order.slowest), &ms(scattered.slowest));

    for (name, left, right) in PROFILES {
        table += &row(name, &ms(Duration::from_micros(left)), &ms(Duration::from_micros(right)));
    }
    table
}

fn row(name: &str, left: &str, right: &str) -> String {
    format!("\n  {name:<18}{left:>9}{right:>11}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steady(micros: u64) -> LatencyStats {
        LatencyStats::of(vec![Duration::from_micros(micros); 10])
    }

    /// The expected values follow the model in `bench/src/card/latency.rs`.
    #[test]
    fn profiles_are_those_of_the_benchmarks() {
        for (name, in_order, scattered) in PROFILES {
            let path = format!("{}/../../bench/profiles/{name}.json", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap();
            let json: serde_json::Value = serde_json::from_str(&text).unwrap();
            let of = |key: &str| json[key].as_u64().unwrap();
            let block = of("cmd_us") + 4096 / of("bw_write_mb");
            assert_eq!(in_order, block + of("flush_us") + of("flush_page_us"), "{name}");
            assert_eq!(scattered, in_order + of("switch_us") + of("rmw_us"), "{name}");
            assert!(of("open_units") < UNITS && of("unit_kib") << 10 == UNIT_BYTES, "{name}");
        }
    }

    #[test]
    fn old_and_worn_cards_and_long_pauses_get_a_warning() {
        let results = PROFILES.map(|(_, left, right)| evaluate(steady(left), steady(right)).result);
        assert_eq!(
            results,
            [TestResult::Ok, TestResult::Ok, TestResult::Warning, TestResult::Warning]
        );

        let mut times: Vec<_> = (1..200).rev().map(|at| Duration::from_micros(at * 10)).collect();
        times.insert(7, Duration::from_secs(3));
        let found = evaluate(LatencyStats::of(times), steady(1_700));
        expect_test::expect![[r#"
            the card paused for 3000.0 ms
              ms for 4 KiB       in order  scattered
              here, median            1.0        1.7
              here, 99 %              2.0        1.7
              here, slowest        3000.0        1.7
              good-a2                 1.2        1.4
              typical-a1              0.9        1.7
              bad-old                 1.8       17.3
              worn                    5.7       45.7"#]]
        .assert_eq(&found.found);
    }
}
