//! Tests of the state file under power cuts, flipped bits, I/O errors and stalls.
//!
//! `STATE_CRASH_ROUNDS` sets the number of power-cut runs, and `STATE_CRASH_SEED` their first seed.
#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a failed unwrap is a failed test, and test sizes are small"
)]

mod bytes_written;
mod card;
mod damage;
mod large_map;
mod stalls;

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use k3s_server_base::env::{Disk, DiskFile, Env, Open};
use k3s_server_base::testkit::disk::{self, DiskOperation, Fate};
use k3s_server_base::testkit::{FaultDisk, Random, WatchedDisk};
use k3s_server_store::mvcc::backend::{
    self, Backend, BackendFailure, BackendOptions, DamagedBlock, Epoch, StateOpenError,
};
use redb::{
    BackendError, Database, Durability, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition,
};

const TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("t");
const PATH: &str = "db/state.redb";

type Contents = BTreeMap<u64, Vec<u8>>;

/// A database whose drain runs only when polled.
struct Node {
    database: Database,
    backend: Backend,
    drain: Running,
}

type Running = Pin<Box<dyn Future<Output = Result<(), BackendFailure>>>>;

impl Node {
    fn open(env: &Env, options: BackendOptions) -> Result<Self, String> {
        let (backend, drain) =
            Backend::open(env, Path::new(PATH), options).map_err(|error| error.to_string())?;
        let database = redb_over(backend.clone()).map_err(|error| error.to_string())?;
        Ok(Self { database, backend, drain: Box::pin(drain.run()) })
    }

    fn poll(&mut self, times: u64) -> Option<Result<(), BackendFailure>> {
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..times {
            if let Poll::Ready(result) = self.drain.as_mut().poll(&mut context) {
                return Some(result);
            }
        }
        None
    }

    fn is_durable(&self, epoch: Epoch) -> bool {
        is_ready_ok(self.backend.wait_durable(epoch))
    }

    /// Closes redb and drains everything.
    fn close(self) -> Result<(), BackendFailure> {
        let Self { database, backend, drain } = self;
        drop(database);
        let result = finish(drain);
        let failure = backend.failure().borrow().clone();
        assert_eq!(is_ready_ok(backend.drained()), result.is_ok() && failure.is_none());
        result.and(failure.map_or(Ok(()), Err))
    }
}

fn finish(mut drain: Running) -> Result<(), BackendFailure> {
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..1_000_000 {
        if let Poll::Ready(result) = drain.as_mut().poll(&mut context) {
            return result;
        }
    }
    panic!("the drain does not finish");
}

fn is_ready_ok(future: impl Future<Output = Result<(), BackendFailure>>) -> bool {
    matches!(pin!(future).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
}

fn redb_over(backend: impl StorageBackend) -> Result<Database, redb::DatabaseError> {
    Database::builder().set_cache_size(96 << 10).create_with_backend(backend)
}

fn read_all(database: &Database) -> Result<Contents, redb::Error> {
    let read = database.begin_read()?;
    let table = match read.open_table(TABLE) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Contents::new()),
        other => other?,
    };
    let mut contents = Contents::new();
    for item in table.iter()? {
        let (key, value) = item?;
        contents.insert(key.value(), value.value().to_vec());
    }
    Ok(contents)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    None,
    OnePhase,
    TwoPhase,
    QuickRepair,
}

fn commit(
    database: &Database,
    how: Commit,
    changes: &[(u64, Option<Vec<u8>>)],
) -> Result<(), redb::Error> {
    let mut write = database.begin_write()?;
    write.set_durability(match how {
        Commit::None => Durability::None,
        Commit::OnePhase | Commit::TwoPhase | Commit::QuickRepair => Durability::Immediate,
    })?;
    write.set_two_phase_commit(how == Commit::TwoPhase);
    write.set_quick_repair(how == Commit::QuickRepair);
    {
        let mut table = write.open_table(TABLE)?;
        for (key, value) in changes {
            match value {
                Some(value) => table.insert(key, value.as_slice())?,
                None => table.remove(key)?,
            };
        }
    }
    write.commit()?;
    Ok(())
}

/// The set of states that the database may have after a crash.
struct AllowedStates {
    /// The states of all durable commits that were finished or attempted. The first is the initial
    /// state.
    candidates: Vec<Contents>,
    /// The index of the newest candidate that is known to be durable. Earlier candidates must not
    /// reappear.
    floor: usize,
    waiting: Vec<(Epoch, usize)>,
    current: Contents,
}

impl AllowedStates {
    fn new(found: Contents) -> Self {
        Self { candidates: vec![found.clone()], floor: 0, waiting: Vec::new(), current: found }
    }

    /// Continues from the state that a start has found. That state may be in the page cache only,
    /// so it can still be lost until `epoch` is durable.
    fn continue_from(&mut self, found: Contents, epoch: Epoch) {
        self.candidates.push(found.clone());
        self.waiting = vec![(epoch, self.candidates.len() - 1)];
        self.current = found;
    }

    fn check_durable(&mut self, node: &Node) {
        let (done, waiting) =
            self.waiting.drain(..).partition(|(epoch, _)| node.is_durable(*epoch));
        self.waiting = waiting;
        for (_, candidate) in Vec::from_iter::<Vec<(Epoch, usize)>>(done) {
            self.floor = self.floor.max(candidate);
        }
    }

    fn assert_allows(&self, found: &Contents, seed: u64) {
        let allowed = &self.candidates[self.floor..];
        assert!(
            allowed.contains(found),
            "seed {seed}: keys and markers {:?} are none of the {} allowed states, newest {:?}; \
             older durable state: {}",
            summary(found),
            allowed.len(),
            summary(allowed.last().unwrap()),
            self.candidates.contains(found),
        );
    }
}

fn summary(contents: &Contents) -> Vec<(u64, usize, u8)> {
    contents.iter().map(|(key, value)| (*key, value.len(), *value.last().unwrap_or(&0))).collect()
}

fn options(rng: &mut Random) -> BackendOptions {
    let epoch_bytes_max = [16 << 10, 64 << 10, 8 << 20][rng.below(3) as usize];
    BackendOptions {
        epoch_bytes_max,
        burst_bytes: 64 << 10,
        chunk_bytes: 16 << 10,
        spare_zones: rng.below(3) as usize,
        ..BackendOptions::default()
    }
}

fn changes(rng: &mut Random, marker: &mut u64) -> Vec<(u64, Option<Vec<u8>>)> {
    *marker += 1;
    let mut changes = vec![(0, Some(marker.to_le_bytes().to_vec()))];
    for _ in 0..rng.below(5) {
        let key = 1 + rng.below(12);
        let len = [20, 600, 3_000, 30_000][rng.below(4) as usize];
        let value = match rng.below(4) {
            0 => None,
            1 => Some(vec![rng.next_u64() as u8; len]),
            _ => Some(rng.noise(len)),
        };
        changes.push((key, value));
    }
    changes
}

/// Runs random transactions until the power fails or `transactions` are done. Returns whether the
/// database was closed before the power failed.
fn run_transactions(
    mut node: Node,
    rng: &mut Random,
    allowed_states: &mut AllowedStates,
    marker: &mut u64,
    transactions: u64,
) -> bool {
    for _ in 0..transactions {
        let how = match rng.below(8) {
            0 => Commit::OnePhase,
            1 => Commit::TwoPhase,
            2 => Commit::QuickRepair,
            _ => Commit::None,
        };
        let changes = changes(rng, marker);
        let mut next = allowed_states.current.clone();
        for (key, value) in &changes {
            match value {
                Some(value) => next.insert(*key, value.clone()),
                None => next.remove(key),
            };
        }
        if how != Commit::None {
            allowed_states.candidates.push(next.clone());
        }
        if commit(&node.database, how, &changes).is_err() {
            return false;
        }
        allowed_states.current = next;
        if how != Commit::None {
            allowed_states
                .waiting
                .push((node.backend.epoch(), allowed_states.candidates.len() - 1));
        }
        let polls = [0, 1, 5, 200][rng.below(4) as usize];
        if node.poll(polls).is_some() {
            return false;
        }
        allowed_states.check_durable(&node);
        if rng.below(6) == 0 {
            let found = read_all(&node.database);
            if found.map(|found| found != allowed_states.current).unwrap_or(false) {
                panic!("the live database lost a write");
            }
        }
    }
    allowed_states.candidates.push(allowed_states.current.clone());
    let closed = node.close().is_ok();
    if closed {
        allowed_states.floor = allowed_states.candidates.len() - 1;
    }
    closed
}

/// Opens one database four times. Each run ends with a power cut, a kill or a clean shutdown.
fn power_cut_run(seed: u64) -> Coverage {
    let mut rng = Random::new(seed);
    let disk = card::new();
    let mut allowed_states = AllowedStates::new(Contents::new());
    let mut marker = 0;
    let mut seen = Coverage::default();
    for _ in 0..4 {
        // An early cut interrupts the recovery from the previous run.
        let cut = match rng.below(4) {
            0 => 1 + rng.below(30),
            1 => 1 + rng.below(150),
            _ => 1 + rng.below(600),
        };
        card::fail_after(&disk, cut, disk::FailureMode::PowerLoss, true);
        if let Ok(node) = Node::open(&card::env(&disk, rng.next_u64()), options(&mut rng)) {
            if let Ok(found) = read_all(&node.database) {
                allowed_states.assert_allows(&found, seed);
                allowed_states.continue_from(found, node.backend.epoch());
            }
            let transactions = rng.below(60);
            let backend = node.backend.clone();
            seen.closed += u32::from(run_transactions(
                node,
                &mut rng,
                &mut allowed_states,
                &mut marker,
                transactions,
            ));
            seen.moved += backend.stats().blocks_moved;
        }
        if rng.below(3) == 0 {
            // Kill only the process. The unsynced data can still be lost in a later power cut.
            disk.restart();
        } else {
            card::power_cut(&disk, rng.next_u64());
        }
    }
    disk.restart();
    check_at_rest(&card::env(&disk, seed), &allowed_states, seed);
    seen
}

fn check_at_rest(env: &Env, allowed_states: &AllowedStates, seed: u64) {
    let mut node = Node::open(env, BackendOptions::default())
        .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let found = read_all(&node.database).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    allowed_states.assert_allows(&found, seed);
    assert!(node.database.check_integrity().unwrap(), "seed {seed}: the integrity check failed");
    assert!(node.poll(10_000).is_none());
    let damaged = node.backend.scrub(0, u32::MAX).unwrap().damaged;
    assert!(damaged.is_empty(), "seed {seed}: {damaged:?}");
    node.close().unwrap();
}

/// Counters which show that the runs reach the interesting cases.
#[derive(Default)]
struct Coverage {
    /// The number of blocks that were moved to free space.
    moved: u64,
    closed: u32,
}

fn number_from_environment(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().map_or(otherwise, |text| text.parse().unwrap())
}

#[test]
fn power_cut_leaves_a_committed_state_and_loses_nothing_durable() {
    let rounds = number_from_environment("STATE_CRASH_ROUNDS", 1_000);
    let first = number_from_environment("STATE_CRASH_SEED", 1);
    let mut seen = Coverage::default();
    for seed in first..first + rounds {
        let one = power_cut_run(seed);
        seen.moved += one.moved;
        seen.closed += one.closed;
    }
    eprintln!(
        "{rounds} runs from seed {first}: {} blocks moved, {} clean closes",
        seen.moved, seen.closed
    );
    assert!(rounds < 500 || (seen.moved > 0 && seen.closed > 0));
}

/// Creates and cleanly closes a database with a few pages in each tree, and returns its contents.
fn small_database(disk: &FaultDisk) -> Contents {
    let mut node = Node::open(&card::env(disk, 1), BackendOptions::default()).unwrap();
    let mut contents = Contents::new();
    let mut rng = Random::new(1);
    for round in 0..6_u64 {
        // Some pages can be compressed, and some cannot.
        let mut value = |key: u64| match 40 + key as usize * 90 {
            _ if key == 5 => rng.noise(6_000),
            len if key.is_multiple_of(3) => vec![(key * 7 + round) as u8; len],
            len => rng.noise(len),
        };
        let changes: Vec<_> = (round..round + 12).map(|key| (key, Some(value(key)))).collect();
        for (key, value) in &changes {
            contents.insert(*key, value.clone().unwrap());
        }
        commit(
            &node.database,
            if round == 3 { Commit::QuickRepair } else { Commit::None },
            &changes,
        )
        .unwrap();
        node.poll(50);
    }
    node.close().unwrap();
    contents
}

/// Opens the database, reads all of it and closes it. Returns the error text if damage is detected.
fn open_and_read(disk: &FaultDisk) -> Result<Contents, String> {
    let node = Node::open(&card::env(disk, 2), BackendOptions::default())?;
    let found = read_all(&node.database).map_err(|error| error.to_string())?;
    node.close().map_err(|error| error.to_string())?;
    Ok(found)
}

/// Runs the workload of the failure tests until the first error. `allowed_states` then describes
/// what the database may contain.
fn work_until_error(disk: &FaultDisk, allowed_states: &mut AllowedStates) -> Result<(), String> {
    let mut node = Node::open(&card::env(disk, 3), BackendOptions::default())?;
    let mut rng = Random::new(5);
    let mut marker = 0;
    for round in 0..12 {
        let how = if round % 4 == 3 { Commit::QuickRepair } else { Commit::None };
        let changes = changes(&mut rng, &mut marker);
        let mut next = allowed_states.current.clone();
        for (key, value) in &changes {
            match value {
                Some(value) => next.insert(*key, value.clone()),
                None => next.remove(key),
            };
        }
        if how != Commit::None {
            allowed_states.candidates.push(next.clone());
        }
        commit(&node.database, how, &changes).map_err(|error| error.to_string())?;
        allowed_states.current = next;
        if how != Commit::None {
            allowed_states
                .waiting
                .push((node.backend.epoch(), allowed_states.candidates.len() - 1));
        }
        let result = node.poll(9);
        allowed_states.check_durable(&node);
        if let Some(Err(failure)) = result {
            let reported = node.backend.failure().borrow().clone().unwrap();
            assert_eq!(reported.to_string(), failure.to_string());
            let refused = commit(&node.database, Commit::None, &changes)
                .and_then(|()| commit(&node.database, Commit::OnePhase, &changes));
            assert!(refused.is_err(), "the backend accepted a commit after the failure: {failure}");
            return Err(failure.to_string());
        }
    }
    allowed_states.candidates.push(allowed_states.current.clone());
    node.close().map_err(|error| error.to_string())?;
    allowed_states.floor = allowed_states.candidates.len() - 1;
    Ok(())
}

#[test]
fn any_failing_operation_stops_the_backend_and_loses_nothing_durable() {
    for kind in [disk::FailureMode::Eio, disk::FailureMode::Enospc] {
        for permanent in [false, true] {
            for power_cut in [false, true] {
                let mut k = 0;
                loop {
                    let disk = card::new();
                    let mut allowed_states = AllowedStates::new(Contents::new());
                    card::fail_after(&disk, k, kind, permanent);
                    let result = work_until_error(&disk, &mut allowed_states);
                    let failed_operation = disk.failed();
                    let failed = failed_operation.is_some();
                    disk.heal();
                    // The backend retries a write that failed for lack of space, and a read that
                    // failed for any reason.
                    let again = kind == disk::FailureMode::Enospc
                        || matches!(
                            failed_operation,
                            Some(DiskOperation::Read | DiskOperation::ReadUncached)
                        );
                    let is_retried = again && !permanent;
                    assert!(result.is_err() == failed || is_retried, "operation {k}: {result:?}");
                    if !failed {
                        break;
                    }
                    if power_cut {
                        card::power_cut(&disk, k + 1);
                    }
                    check_at_rest(&card::env(&disk, 4), &allowed_states, k);
                    k += 1;
                }
                assert!(k > 40, "only {k} operations");
            }
        }
    }
}

#[test]
fn full_card_is_distinguished_from_other_failures() {
    let disk = card::new();
    let mut node = Node::open(&card::env(&disk, 1), BackendOptions::default()).unwrap();
    commit(&node.database, Commit::QuickRepair, &[(1, Some(vec![1]))]).unwrap();
    node.poll(10_000);
    commit(&node.database, Commit::QuickRepair, &[(1, Some(vec![2]))]).unwrap();
    let last = node.backend.epoch();
    card::fail_after(&disk, 0, disk::FailureMode::Enospc, true);

    assert!(node.poll(1_000).is_none(), "a full card must not fail the backend");
    assert!(!node.is_durable(last));
    assert!(node.backend.failure().borrow().is_none());
    disk.heal();
    node.poll(10_000);
    assert!(node.is_durable(last));

    commit(&node.database, Commit::QuickRepair, &[(1, Some(vec![3]))]).unwrap();
    card::fail_after(&disk, 0, disk::FailureMode::Enospc, true);
    assert!(node.poll(1_000).is_none());
    let failure = node.close().unwrap_err();
    assert!(failure.is_full(), "{failure}");
    assert!(!BackendFailure::Abandoned.is_full());
}

#[test]
fn truncated_file_is_refused_unless_its_end_was_unused() {
    let master = card::new();
    let contents = small_database(&master);
    let len = master.content(Path::new(PATH)).unwrap().len();
    let mut refused = 0;
    for cut in (4096..len).step_by(1_777) {
        let disk = master.fork();
        disk.edit(Path::new(PATH), |bytes| bytes.truncate(cut));
        match open_and_read(&disk) {
            Ok(found) => assert_eq!(found, contents, "cut at {cut}"),
            Err(error) => {
                assert!(error.contains("damaged"), "cut at {cut}: {error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 10, "{refused}");
}

#[test]
fn installed_database_replaces_another_one_at_any_power_cut() {
    let master = card::new();
    let old = small_database(&master);
    let (from, to) = (Path::new("db/new.redb"), Path::new(PATH));
    let new = Contents::from([(1, vec![1; 1])]);
    {
        let env = card::env(&master, 9);
        let (backend, drain) = Backend::open(&env, from, BackendOptions::default()).unwrap();
        let database = redb_over(backend).unwrap();
        commit(&database, Commit::QuickRepair, &[(1, Some(vec![1; 1]))]).unwrap();
        drop(database);
        finish(Box::pin(drain.run())).unwrap();
    }
    master.power_cut(|_| Fate::KEPT);
    let mut seen = [0, 0];
    for cut in 0..8 {
        for seed in 0..4 {
            let disk = master.fork();
            card::fail_after(&disk, cut, disk::FailureMode::PowerLoss, true);
            let done = backend::install(&card::env(&disk, 1), from, to).is_ok();
            card::power_cut(&disk, seed);
            let found = open_and_read(&disk).unwrap();
            assert!(found == new || (found == old && !done), "cut {cut}: {found:?}");
            seen[usize::from(found == new)] += 1;
        }
    }
    assert!(seen[0] > 0 && seen[1] > 0, "{seen:?}");
}

#[test]
fn removed_database_leaves_nothing() {
    let disk = card::new();
    small_database(&disk);
    backend::remove(&card::env(&disk, 1), Path::new(PATH)).unwrap();
    assert!(disk.list(Path::new("db")).unwrap().is_empty());
}

/// A redb backend on a plain file, as the baseline without write-behind.
#[derive(Debug)]
struct PlainFile(Arc<dyn DiskFile>);

impl PlainFile {
    fn create(env: &Env, path: &Path) -> Self {
        Self(env.disk.open(path, Open::Create).unwrap())
    }
}

impl StorageBackend for PlainFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut sync = self.0.sync();
        loop {
            if let Poll::Ready(result) = sync.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return Ok(result?);
            }
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_at(data, offset)?)
    }
}
