//! Other workloads on a board's card: an image pull, a database and a reader.

use std::error::Error;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use crate::rig::Medium;
use crate::subject::Kind;
use crate::sys;

const MIB: usize = 1 << 20;

/// The size of the file that the database changes and the reader reads, in pages of PostgreSQL's
/// size.
const TABLE_BYTES: u64 = 64 << 20;
const PAGE_BYTES: usize = 8192;

const READERS: u64 = 4;

/// A program that shares the card with the datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbour {
    Pull,
    Database,
    Reader,
}

/// Recreates a neighbour's directory on a card, with the card's latency turned off.
pub fn make_home(card: &Medium) -> Result<PathBuf, Box<dyn Error>> {
    let home = card.path().join("neighbour");
    card.slow(false)?;
    if home.exists() {
        fs::remove_dir_all(&home)?;
    }
    fs::create_dir(&home)?;
    let table = File::create(home.join("table"))?;
    // Write page by page, because the kernel writes back whole folios of the size in which they
    // were created.
    for offset in (0..TABLE_BYTES).step_by(PAGE_BYTES) {
        table.write_all_at(&[1; PAGE_BYTES], offset)?;
    }
    sys::sync_file_system(&home)?;
    card.slow(true)?;
    Ok(home)
}

impl Neighbour {
    pub const ALL: [Self; 3] = [Self::Pull, Self::Database, Self::Reader];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Database => "database",
            Self::Reader => "reader",
        }
    }

    /// Returns the unit of the result of [`Self::run`].
    pub const fn unit(self) -> &'static str {
        match self {
            Self::Pull | Self::Reader => "MB/s",
            Self::Database => "commits/s",
        }
    }

    /// Runs in `home` for `length`, and returns its speed. A pull instead transfers 34 MB for each
    /// second of `length`.
    pub fn run(self, home: &Path, length: Duration) -> io::Result<f64> {
        let began = Instant::now();
        let done = match self {
            Self::Pull => pull(home, length.as_secs() as usize)? as f64 / 1e6,
            Self::Database => commit(home, began + length, Duration::ZERO)? as f64,
            Self::Reader => read(home, began + length)? as f64 / 1e6,
        };
        Ok(done / began.elapsed().as_secs_f64())
    }
}

/// An app's database that commits once a second, for the wear of its card.
pub struct BusyDatabase {
    home: PathBuf,
    /// Whether the card also takes the writes of volume backups, which stock K3s does not make.
    has_copies: bool,
}

impl BusyDatabase {
    /// What the copies of such a database write in a day, on its own card and on the receiving one
    /// together. `make bench-volumes APP=postgres` measures that.
    const COPIED_MIB_PER_DAY: u64 = 1_200;

    pub fn create(card: &Medium, datastore: Kind) -> Result<Self, Box<dyn Error>> {
        Ok(Self { home: make_home(card)?, has_copies: datastore != Kind::Etcd })
    }

    pub fn run(&self, length: Duration) -> io::Result<()> {
        let end = Instant::now() + length;
        if self.has_copies {
            let mebibytes = Self::COPIED_MIB_PER_DAY * length.as_secs() / 86_400;
            let mut copy = File::create(self.home.join("copy"))?;
            (0..mebibytes).try_for_each(|_| copy.write_all(&vec![5; MIB]))?;
            copy.sync_all()?;
        }
        commit(&self.home, end, Duration::from_secs(1)).map(drop)
    }
}

/// Imitates containerd with the board's drop-in: downloads and syncs a layer, unpacks many small
/// files and a few large ones, and syncs the file system.
fn pull(home: &Path, scale: usize) -> io::Result<usize> {
    let bytes = vec![2; 16 * MIB];
    let mut layer = File::create(home.join("layer"))?;
    (0..10 * scale).try_for_each(|_| layer.write_all(&bytes[..MIB]))?;
    layer.sync_all()?;
    let mut total = 10 * scale * MIB;
    for package in 0..10 * scale {
        let directory = home.join(package.to_string());
        fs::create_dir(&directory)?;
        let program = (package % 10 == 0).then_some(bytes.len());
        for (name, length) in (1..=40).map(|kib| kib * 900).chain(program).enumerate() {
            fs::write(directory.join(name.to_string()), &bytes[..length])?;
            total += length;
        }
    }
    sys::sync_file_system(home)?;
    Ok(total)
}

/// Imitates a database. Each commit syncs a growing log and changes four pages, which are synced
/// every 200 commits. It waits for `pause` after each one.
fn commit(home: &Path, end: Instant, pause: Duration) -> io::Result<u64> {
    let table = File::options().write(true).open(home.join("table"))?;
    let (mut log, random) = (File::create(home.join("log"))?, RandomState::new());
    let mut commits = 0;
    while Instant::now() < end {
        log.write_all(&[3; PAGE_BYTES])?;
        log.sync_data()?;
        for change in 0..4 {
            let page = random.hash_one((commits, change)) % (TABLE_BYTES / PAGE_BYTES as u64);
            table.write_all_at(&[4; PAGE_BYTES], page * PAGE_BYTES as u64)?;
        }
        commits += 1;
        if commits % 200 == 0 {
            table.sync_data()?;
        }
        thread::sleep(pause);
    }
    table.sync_data()?;
    Ok(commits)
}

/// Reads the table repeatedly from several threads, as if it were too large for memory.
fn read(home: &Path, end: Instant) -> io::Result<u64> {
    const PART: u64 = TABLE_BYTES / READERS;
    let reader = |start: u64| {
        let (table, mut buffer, mut done) = (File::open(home.join("table"))?, vec![0; MIB], 0);
        while Instant::now() < end {
            if done % PART == 0 {
                sys::forget_pages(&table, start, PART);
            }
            table.read_exact_at(&mut buffer, start + done % PART)?;
            done += MIB as u64;
        }
        Ok(done)
    };
    thread::scope(|scope| {
        let all: Vec<_> = (0..READERS).map(|at| scope.spawn(move || reader(at * PART))).collect();
        all.into_iter()
            .map(|one| {
                one.join().map_err(|_| io::Error::other("the thread of a reader panicked"))?
            })
            .sum()
    })
}
