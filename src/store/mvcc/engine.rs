//! One open file: redb over the write-behind backend, and what its errors mean.
//!
//! # Invariants
//!
//! - Whatever makes the file useless, be it met by a reader, the writer or the drain, is told once
//!   to the [`FailureReports`] the engine was opened with.

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use redb::{Builder, Database, Durability, ReadTransaction, ReadableDatabase};

use k3s_server_base::env::Env;
use k3s_server_base::env::threads::BlockingDrop;

use super::backend::{self, Backend, Epoch, FailureReports, WriteBehind};
use super::format::{self, FORMAT_KEY, Head};
use super::tables::{self, META};
use super::{StoreError, WriteTxn};
use k3s_server_base::panics;

/// Most writes that share a commit, and what they may add. More only makes redb hold more in
/// memory.
const WRITES_MAX: u32 = 64;
const BYTES_MAX: u64 = 64 << 10;

/// The executor that writes buffered data to the card.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainOn {
    /// A thread of its own: the card may block it.
    Thread,
    /// A task of the running tokio runtime: for simulated cards, which take simulated time.
    Task,
}

/// The options for opening the store.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Page cache.
    pub cache_bytes: usize,
    /// The executor that writes buffered data to the card.
    pub drain: DrainOn,
}

self_cell::self_cell!(
    /// A transaction with its tables open: to open and close them costs as much as a small write.
    struct Tables {
        owner: redb::WriteTransaction,
        #[not_covariant]
        dependent: WriteTxn,
    }
);

/// Writes that become visible together, when they are committed. Dropping it undoes them.
pub(super) struct Batch {
    tables: Tables,
    writes: u32,
    /// [`Batch::bytes`] when it began.
    bytes_before: u64,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batch").field("writes", &self.writes).finish_non_exhaustive()
    }
}

impl Batch {
    fn new(txn: redb::WriteTransaction) -> Result<Self, StoreError> {
        let tables = Tables::try_new(txn, |txn| WriteTxn::open(txn))?;
        let bytes_before = tables.with_dependent(|_, writer| writer.head.bytes);
        Ok(Self { tables, writes: 0, bytes_before })
    }

    /// Adds what `body` does. If that fails the whole batch is undone.
    pub(super) fn write<T>(
        mut self,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<(Self, T), StoreError> {
        let done = self.tables.with_dependent_mut(|_, writer| {
            let value = body(writer)?;
            assert!(writer.is_between_commands(), "a command's revision was never ended");
            Ok(value)
        });
        self.writes += 1;
        match done {
            Ok(value) => Ok((self, value)),
            Err(error) => {
                // The first error says what happened; a failing undo only leaves the handle
                // useless, and the next call reports that.
                drop(self.tables.into_owner().abort());
                Err(error)
            }
        }
    }

    /// Whether a commit now costs little for each write, and one later would keep a reader waiting.
    pub(super) fn is_full(&self) -> bool {
        WRITES_MAX <= self.writes || BYTES_MAX <= self.bytes().saturating_sub(self.bytes_before)
    }

    /// [`Head::bytes`] with them.
    pub(super) fn bytes(&self) -> u64 {
        self.tables.with_dependent(|_, writer| writer.head.bytes)
    }

    pub(super) fn commit(mut self) -> Result<(), StoreError> {
        self.tables.with_dependent_mut(|_, writer| writer.finish())?;
        Ok(self.tables.into_owner().commit()?)
    }
}

/// One open file. Dropping it closes the file, and waits until everything is on the card if the
/// drain has a thread of its own.
pub(super) struct Engine {
    pub(super) database: BlockingDrop<Database>,
    pub(super) backend: Backend,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

fn start(drain: WriteBehind, on: DrainOn) -> Result<(), StoreError> {
    match on {
        // Neither handle is needed: the drain reports through the backend, and ends when the
        // database closes.
        DrainOn::Thread => drop(drain.spawn_thread()?),
        DrainOn::Task => drop(tokio::spawn(drain.run())),
    }
    Ok(())
}

impl Engine {
    pub(super) fn open(
        env: &Env,
        path: &Path,
        options: &StoreOptions,
        reports: &FailureReports,
    ) -> Result<Self, StoreError> {
        let defaults = backend::BackendOptions::default();
        let (backend, drain) = Backend::open_reporting(env, path, defaults, reports.clone())?;
        start(drain, options.drain)?;
        let file = backend.clone();
        let open =
            move || Builder::new().set_cache_size(options.cache_bytes).create_with_backend(file);
        // redb asserts some of what it reads while it opens. Every block has its checksum, so only
        // a bug gets there; it must not become a loop of restarts.
        let database = panics::catch(AssertUnwindSafe(open))
            .map_err(|_| StoreError::damaged("file", "the B-tree cannot be opened"))??;
        Ok(Self { database: BlockingDrop::new(database), backend })
    }

    /// Closes the file and completes when everything is on the card.
    ///
    /// Other users of the engine delay that; what was committed is made durable without them.
    pub(super) async fn close(engine: Arc<Self>) -> Result<(), StoreError> {
        let drained = engine.backend.drained();
        if let Err(shared) = Arc::try_unwrap(engine).map(drop) {
            let epoch = shared.checkpoint()?;
            shared.backend.wait_durable(epoch).await?;
        }
        Ok(drained.await?)
    }

    pub(super) fn begin_read(&self) -> Result<ReadTransaction, StoreError> {
        Ok(self.database.begin_read()?)
    }

    /// Passes an operation's result on. What makes the file useless is told to the tasks that await
    /// [`super::Store::failed`], and an operation that only met the consequences is told the cause.
    pub(super) fn noted<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.map_err(|error| {
            if let Some(failure) = error.failure() {
                self.backend.report_failure(&failure);
            }
            let cause = self.backend.failure().borrow().clone();
            match (error, cause) {
                (StoreError::Closed, Some(cause)) => cause.into(),
                (error, _) => error,
            }
        })
    }

    /// Whether the file has our tables; checks that this build can read them.
    pub(super) fn is_founded(&self) -> Result<bool, StoreError> {
        let txn = self.begin_read()?;
        let meta = match txn.open_table(META) {
            Ok(meta) => meta,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        let Some(bytes) = meta.get(FORMAT_KEY)? else {
            return Err(StoreError::damaged("meta", "record format is missing"));
        };
        match format::decode_file_version(bytes.value())? {
            ..=format::FILE_VERSION => Ok(true),
            found => Err(StoreError::Format { found, supported: format::FILE_VERSION }),
        }
    }

    pub(super) fn head(&self) -> Result<Head, StoreError> {
        tables::read_head(&self.begin_read()?.open_table(META)?)
    }

    /// Makes our tables in a new file.
    pub(super) fn found(&self) -> Result<(), StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_quick_repair(true);
        WriteTxn::found(&txn)?;
        Ok(txn.commit()?)
    }

    /// Begins to gather writes. Waits for any other writer.
    pub(super) fn begin_write(&self) -> Result<Batch, StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::None)?;
        Batch::new(txn)
    }

    /// Begins to make everything committed so far durable, and the next open quick.
    pub(super) fn checkpoint(&self) -> Result<Epoch, StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::Immediate)?;
        txn.set_quick_repair(true);
        txn.commit()?;
        Ok(self.backend.epoch())
    }
}
