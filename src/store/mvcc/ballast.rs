//! Reserves disk space in a ballast file, and releases it when the card is full.
//!
//! The log is preallocated, so a full card does not affect it. The state file grows when it is
//! written, however, and even the commands that free space (deletes and compaction) must be written
//! first.
//!
//! # Structure
//!
//! - [`Ballast`] is the file. Every block is written, with data that no file system can compress.
//! - [`BallastRule`] (no I/O) decides when to release or allocate the ballast, and whether puts are
//!   allowed.
//! - [`SpaceGuard`] checks the free space every second, and immediately when a write of the store
//!   fails for lack of space. It sets [`Store::is_short_of_space`], which makes this node reject
//!   puts at once. Its owner raises and clears the cluster's NOSPACE alarm according to
//!   [`SpaceState`], which goes through the log.
//!
//! # What happens on a full card
//!
//! 1. Free space falls below [`limits::SPACE_LOW_BYTES`]. This node rejects puts, and the alarm
//!    makes all others do so. The ballast is released, so that deletes, compaction and a checkpoint
//!    have space.
//! 2. If another program suddenly takes the last block, the store is *starved*
//!    ([`Store::starved`]). It keeps running and buffers its writes, the ballast is released, and
//!    the writes are retried. Nothing was lost, so the file is not reopened.
//! 3. If that is not enough, the store fails with [`super::FailureKind::Full`], and the process
//!    exits. Reopening the file would roll the state back behind what openraft considers applied,
//!    so Raft would have to restart anyway. The next start opens a guard first, which releases the
//!    ballast before the log is replayed.
//!
//! # Invariants
//!
//! - The ballast file is extended only by writing, so its whole length is allocated.
//! - The thresholds for releasing and allocating differ by more than the ballast's size, which
//!   prevents flapping.

use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::watch;

use super::{Store, backend};
use k3s_server_base::env::{Env, Open};
use k3s_server_base::limits;
use k3s_server_base::types::LogId;

/// The interval between checks of free space. A check needs no I/O, and whatever clients write in
/// between must fit in the space that remains when puts are stopped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The size of the largest single write.
const CHUNK_BYTES: u64 = 128 << 10;

/// The number of chunks that are written between two checks while the store is idle.
const CHUNKS_IDLE: usize = 32;

/// The pause after each chunk and its fsync, which lets the log use the card.
const PAUSE: Duration = Duration::from_millis(20);

/// The size of the ballast and the free space thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the ballast in bytes.
    pub ballast: u64,
    /// The free space below which puts are rejected.
    pub low: u64,
    /// The free space, not counting the ballast, at which puts are accepted again.
    pub enough: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            ballast: limits::BALLAST_BYTES,
            low: limits::SPACE_LOW_BYTES,
            enough: limits::SPACE_ENOUGH_BYTES,
        }
    }
}

/// The writes that the card's free space allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpaceState {
    /// All writes are allowed.
    #[default]
    Enough,
    /// Only reads, deletes and compaction are allowed, and the NOSPACE alarm should be raised.
    Low,
}

/// The free space and the state of the ballast at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceObservation {
    /// The free bytes on the file system.
    pub free: u64,
    /// The current size of the ballast.
    pub held: u64,
    /// Whether the store's writes are waiting for free space.
    pub starved: bool,
}

/// The next action on the ballast file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BallastStep {
    /// Leave the ballast as it is.
    Rest,
    /// Delete the ballast to free its space.
    Release,
    /// Extend the ballast to its full size.
    Take,
}

/// The state machine that decides when to release or allocate the ballast, and whether puts are
/// allowed.
#[derive(Clone, Copy, Debug)]
pub struct BallastRule {
    sizes: Sizes,
    space: SpaceState,
}

impl BallastRule {
    /// Creates a rule that initially assumes enough free space.
    pub const fn new(sizes: Sizes) -> Self {
        Self { sizes, space: SpaceState::Enough }
    }

    /// Returns the free space state as of the last step.
    pub const fn space(&self) -> SpaceState {
        self.space
    }

    /// Updates the free space state from an observation, and returns the next action on the
    /// ballast.
    pub fn step(&mut self, seen: SpaceObservation) -> BallastStep {
        if seen.starved || seen.free < self.sizes.low {
            self.space = SpaceState::Low;
            return if 0 < seen.held { BallastStep::Release } else { BallastStep::Rest };
        }
        let missing = self.sizes.ballast.saturating_sub(seen.held);
        if seen.free < self.sizes.enough.saturating_add(missing) {
            return BallastStep::Rest;
        }
        if 0 < missing {
            return BallastStep::Take;
        }
        self.space = SpaceState::Enough;
        BallastStep::Rest
    }
}

/// A file that reserves disk space, and is deleted when the card is full.
#[derive(Debug)]
pub struct Ballast {
    env: Env,
    path: PathBuf,
    bytes: u64,
    held: u64,
}

impl Ballast {
    /// Reads the size of an existing ballast file. A missing file is not created yet.
    pub fn open(env: &Env, path: &Path, bytes: u64) -> io::Result<Self> {
        let held = match env.disk.exists(path)? {
            true => env.disk.open(path, Open::Read)?.len()?,
            false => 0,
        };
        Ok(Self { env: env.clone(), path: path.to_path_buf(), bytes, held })
    }

    /// Returns the current size of the ballast in bytes.
    pub const fn held(&self) -> u64 {
        self.held
    }

    /// Deletes the ballast to free its space. This works on a full card.
    pub fn release(&mut self) -> io::Result<()> {
        if self.env.disk.exists(&self.path)? {
            self.env.disk.remove(&self.path)?;
        }
        self.held = 0;
        // A file system may reuse freed blocks only after the deletion is durable.
        self.env.disk.sync_dir(dir_of(&self.path))
    }

    /// Extends the ballast by up to `chunks_max` chunks. On an error, such as a full card, the
    /// whole ballast is released.
    ///
    /// On a real disk, this blocks the thread during each fsync.
    pub async fn extend(&mut self, chunks_max: usize) -> io::Result<()> {
        let taken = self.try_extend(chunks_max).await;
        if taken.is_err() {
            // Report the first error, which is the cause.
            drop(self.release());
        }
        taken
    }

    async fn try_extend(&mut self, chunks_max: usize) -> io::Result<()> {
        let disk = &self.env.disk;
        let file = if disk.exists(&self.path)? {
            disk.open(&self.path, Open::Write)?
        } else {
            let file = disk.open(&self.path, Open::Create)?;
            disk.sync_dir(dir_of(&self.path))?;
            file
        };
        self.held = file.len()?;
        // Use random data, because zeros would reserve no space on a file system with compression.
        let mut chunk = vec![0; usize::try_from(CHUNK_BYTES).unwrap_or(usize::MAX)];
        self.env.entropy.fill(&mut chunk);
        for _ in 0..chunks_max {
            let len = CHUNK_BYTES.min(self.bytes.saturating_sub(self.held));
            if len == 0 {
                break;
            }
            let part = chunk.get(..usize::try_from(len).unwrap_or(usize::MAX)).unwrap_or(&chunk);
            file.write_at(part, self.held)?;
            file.sync().await?;
            self.held += len;
            self.env.clock.sleep(PAUSE).await;
        }
        Ok(())
    }
}

fn dir_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The monitor of the card's free space, which manages the ballast and stops puts when space is
/// low.
#[derive(Debug)]
pub struct SpaceGuard {
    env: Env,
    ballast: Ballast,
    rule: BallastRule,
    space: watch::Sender<SpaceState>,
    /// The store's last applied entry when the ballast was last extended, used to detect an idle
    /// store.
    applied: Option<LogId>,
}

impl SpaceGuard {
    /// Checks the free space, and releases the ballast if the card is full. Call this before
    /// opening the store, because replaying the log needs space.
    pub fn open(env: &Env, ballast: &Path, sizes: Sizes) -> io::Result<Self> {
        let mut guard = Self {
            env: env.clone(),
            ballast: Ballast::open(env, ballast, sizes.ballast)?,
            rule: BallastRule::new(sizes),
            space: watch::Sender::new(SpaceState::Enough),
            applied: None,
        };
        let step = guard.rule.step(guard.observe(false)?);
        guard.space.send_replace(guard.rule.space());
        if step == BallastStep::Release {
            guard.ballast.release()?;
        }
        Ok(guard)
    }

    /// Returns a receiver for the free space state.
    pub fn space(&self) -> watch::Receiver<SpaceState> {
        self.space.subscribe()
    }

    /// Monitors the free space until `store` is closed. On a real disk this blocks at times; see
    /// [`SpaceGuard::spawn_thread`].
    pub async fn run(mut self, store: Store) {
        let mut starved = store.starved();
        let mut last_error = None;
        while !store.is_closed() {
            let is_starved = *starved.borrow_and_update();
            match self.act(&store, is_starved).await {
                Ok(()) => last_error = None,
                Err(error) => {
                    // Log a recurring error only once.
                    if last_error.replace(error.kind()) != Some(error.kind()) {
                        let path = self.ballast.path.display();
                        tracing::warn!(%error, "cannot update the disk space reserve {path}");
                    }
                }
            }
            // Add jitter. Servers that started together would otherwise write their chunks at the
            // same time, which delays a quorum and therefore clients.
            let interval = self.env.entropy.about(CHECK_INTERVAL).min(CHECK_INTERVAL);
            tokio::select! {
                // The channel closes with the store, which the next iteration detects.
                _ = starved.changed() => {}
                () = self.env.clock.sleep(interval) => {}
            }
        }
    }

    /// Runs the monitor on its own thread.
    pub fn spawn_thread(self, store: Store) -> io::Result<JoinHandle<()>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        std::thread::Builder::new()
            .name("space-guard".to_owned())
            .spawn(move || runtime.block_on(self.run(store)))
    }

    async fn act(&mut self, store: &Store, starved: bool) -> io::Result<()> {
        let step = self.rule.step(self.observe(starved)?);
        // Publish the state first, because releasing the ballast may block for a long time.
        self.publish(store);
        match step {
            BallastStep::Rest => {}
            BallastStep::Release => {
                self.ballast.release()?;
                store.space_freed();
            }
            BallastStep::Take => {
                let applied = store.read().ok().and_then(|view| view.applied());
                let is_idle = std::mem::replace(&mut self.applied, applied) == applied;
                let chunks_max = match self.rule.space() {
                    // Puts stay rejected until the ballast is complete, so write all of it now.
                    SpaceState::Low => usize::MAX,
                    SpaceState::Enough if is_idle => CHUNKS_IDLE,
                    SpaceState::Enough => 1,
                };
                match self.ballast.extend(chunks_max).await {
                    // Another program took the space first. The next check handles that.
                    Err(error) if backend::is_full(&error) => {}
                    taken => {
                        taken?;
                        // Only update the state, so that puts resume as soon as possible.
                        let _: BallastStep = self.rule.step(self.observe(starved)?);
                    }
                }
            }
        }
        self.publish(store);
        Ok(())
    }

    fn publish(&self, store: &Store) {
        let space = self.rule.space();
        store.set_space_low(space == SpaceState::Low);
        self.space.send_if_modified(|now| std::mem::replace(now, space) != space);
    }

    fn observe(&self, starved: bool) -> io::Result<SpaceObservation> {
        let free = self.env.disk.free_bytes(dir_of(&self.ballast.path))?;
        Ok(SpaceObservation { free, held: self.ballast.held(), starved })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::testkit::wait;

    const SIZES: Sizes = Sizes { ballast: 32, low: 32, enough: 96 };

    fn steps(seen: &[(u64, u64, bool)]) -> Vec<(BallastStep, SpaceState)> {
        let mut rule = BallastRule::new(SIZES);
        seen.iter()
            .map(|(free, held, starved)| {
                let seen = SpaceObservation { free: *free, held: *held, starved: *starved };
                (rule.step(seen), rule.space())
            })
            .collect()
    }

    #[test]
    fn ballast_is_allocated_only_with_ample_free_space() {
        use SpaceState::Enough;
        assert_eq!(
            steps(&[(127, 0, false), (128, 0, false)]),
            [(BallastStep::Rest, Enough), (BallastStep::Take, Enough)]
        );
        assert_eq!(
            steps(&[(111, 16, false), (112, 16, false)]),
            [(BallastStep::Rest, Enough), (BallastStep::Take, Enough)]
        );
    }

    #[test]
    fn ballast_is_released_on_a_full_card_and_does_not_flap() {
        use SpaceState::{Enough, Low};
        let life = [
            (96, 32, false),
            (32, 32, false),
            (31, 32, false),
            (63, 0, false),
            (127, 0, false),
            (128, 0, false),
            (95, 32, false),
            (96, 32, false),
        ];
        assert_eq!(
            steps(&life),
            [
                (BallastStep::Rest, Enough),
                (BallastStep::Rest, Enough),
                (BallastStep::Release, Low),
                (BallastStep::Rest, Low),
                (BallastStep::Rest, Low),
                (BallastStep::Take, Low),
                (BallastStep::Rest, Low),
                (BallastStep::Rest, Enough),
            ]
        );
    }

    #[test]
    fn starved_store_releases_the_ballast_regardless_of_reported_free_space() {
        assert_eq!(
            steps(&[(1_000, 32, true), (1_000, 0, true)]),
            [(BallastStep::Release, SpaceState::Low), (BallastStep::Rest, SpaceState::Low)]
        );
    }

    #[test]
    fn ballast_is_really_allocated_kept_across_starts_and_completed_after_a_crash() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ballast");
        let bytes = CHUNK_BYTES * 2 + 5_000;
        let open = || Ballast::open(&host::env(), &path, bytes).unwrap();

        let mut ballast = open();
        assert_eq!(ballast.held(), 0);
        wait(ballast.extend(usize::MAX)).unwrap();
        let metadata = std::fs::metadata(&path).unwrap();
        assert_eq!((metadata.len(), open().held()), (bytes, bytes));
        assert!(bytes <= metadata.blocks() * 512, "sparse: {} blocks", metadata.blocks());

        std::fs::File::options().write(true).open(&path).unwrap().set_len(CHUNK_BYTES).unwrap();
        let mut ballast = open();
        assert_eq!(ballast.held(), CHUNK_BYTES);
        wait(ballast.extend(usize::MAX)).unwrap();
        assert_eq!(open().held(), bytes);

        ballast.release().unwrap();
        ballast.release().unwrap();
        assert!(!path.exists());
        assert_eq!(open().held(), 0);
    }
}
