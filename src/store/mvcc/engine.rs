//! One open state file: a redb database on top of the write-behind backend, and its error handling.
//!
//! # Invariants
//!
//! - A failure that makes the file unusable is reported once to the engine's [`FailureReports`],
//!   whether a reader, the writer or the write-behind worker detects it.

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use redb::{Builder, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable};

use k3s_server_base::env::Env;
use k3s_server_base::env::threads::BlockingDrop;

use super::backend::{self, Backend, Epoch, FailureReports, WriteBehind};
use super::format::{self, FORMAT_KEY, Head};
use super::tables::{self, META};
use super::{StoreError, WriteTxn};
use k3s_server_base::panics;

/// The maximum number of writes that share a commit; `BYTES_MAX` limits the bytes that they add.
/// Larger batches would only use more of redb's memory.
const WRITES_MAX: u32 = 64;
const BYTES_MAX: u64 = 64 << 10;

/// The executor that writes buffered data to the card.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainOn {
    /// A dedicated thread, which the card may block.
    Thread,
    /// A task of the current tokio runtime, for simulated cards.
    Task,
}

/// The options for opening the store.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// The size of redb's page cache in bytes.
    pub cache_bytes: usize,
    /// The executor that writes buffered data to the card.
    pub drain: DrainOn,
}

self_cell::self_cell!(
    /// A write transaction whose tables stay open, because opening and closing them costs as much
    /// as a small write.
    struct Tables {
        owner: redb::WriteTransaction,
        #[not_covariant]
        dependent: WriteTxn,
    }
);

/// Writes that become visible together, when they are committed. Dropping the batch rolls them
/// back.
pub(super) struct Batch {
    tables: Tables,
    writes: u32,
    /// The value of [`Batch::bytes`] at the start of the batch.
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

    /// Adds the writes of `body` to the batch. If `body` fails, the whole batch is rolled back.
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
                // Report the first error. A failed rollback only makes the database unusable, which
                // the next call reports.
                drop(self.tables.into_owner().abort());
                Err(error)
            }
        }
    }

    /// Returns whether the batch should be committed now, because the cost per write is already low
    /// and a larger commit would delay a reader.
    pub(super) fn is_full(&self) -> bool {
        WRITES_MAX <= self.writes || BYTES_MAX <= self.bytes().saturating_sub(self.bytes_before)
    }

    /// Returns [`Head::bytes`], including the writes of this batch.
    pub(super) fn bytes(&self) -> u64 {
        self.tables.with_dependent(|_, writer| writer.head.bytes)
    }

    pub(super) fn commit(mut self) -> Result<(), StoreError> {
        self.tables.with_dependent_mut(|_, writer| writer.finish())?;
        Ok(self.tables.into_owner().commit()?)
    }
}

/// An open state file. Dropping it closes the file, and waits until everything is on the card if
/// the write-behind worker has its own thread.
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
        // Neither handle is needed, because the worker reports through the backend and ends when
        // the database closes.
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
        // redb panics on some invalid data while it opens a file. Every block has a checksum, so
        // only a bug can cause that, but it must not lead to a restart loop.
        let database = panics::catch(AssertUnwindSafe(open))
            .map_err(|_| StoreError::damaged("file", "the B-tree cannot be opened"))??;
        Ok(Self { database: BlockingDrop::new(database), backend })
    }

    /// Closes the file, and waits until everything is on the card.
    ///
    /// Other references to the engine delay the close, but committed data is made durable without
    /// waiting for them.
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

    /// Inspects an operation's result. A failure that makes the file unusable is reported to
    /// [`super::Store::failed`], and a follow-up error is replaced by its original cause.
    pub(super) fn report_failure_of<T>(
        &self,
        result: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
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

    /// Returns whether the file contains the store's tables. Fails if their format is too new for
    /// this release.
    pub(super) fn is_initialized(&self) -> Result<bool, StoreError> {
        let txn = self.begin_read()?;
        let meta = match txn.open_table(META) {
            Ok(meta) => meta,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        let Some(bytes) = meta.get(FORMAT_KEY)? else {
            return Err(StoreError::damaged("meta", "the `format` record is missing"));
        };
        match format::decode_file_version(bytes.value())? {
            ..=format::FILE_VERSION => Ok(true),
            found => Err(StoreError::Format { found, supported: format::FILE_VERSION }),
        }
    }

    pub(super) fn head(&self) -> Result<Head, StoreError> {
        tables::read_head(&self.begin_read()?.open_table(META)?)
    }

    /// Creates the store's tables in a new file.
    pub(super) fn initialize(&self) -> Result<(), StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_quick_repair(true);
        WriteTxn::initialize(&txn)?;
        Ok(txn.commit()?)
    }

    /// Starts a batch of writes, after waiting for any other writer.
    pub(super) fn begin_write(&self) -> Result<Batch, StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::None)?;
        Batch::new(txn)
    }

    /// Starts to make all commits durable, in a form that needs no repair at the next open. Returns
    /// the epoch to wait for.
    pub(super) fn checkpoint(&self) -> Result<Epoch, StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::Immediate)?;
        txn.set_quick_repair(true);
        txn.commit()?;
        Ok(self.backend.epoch())
    }
}
