//! Decides which parts of the state file are valid after a clean stop, a crash or damage.
//!
//! | Finding | Result |
//! |---|---|
//! | no file, or at most an incomplete root | creation never finished, so a new file is started |
//! | a root and an intact copy of the map | the state at the end of the map's newest epoch |
//! | no intact copy of the root, or of the map | an error |
//! | a file that ends before the last block in the map | an error |
//!
//! This module writes nothing; see [`WriteBehind`].

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};

use thiserror::Error;
use tokio::sync::{Notify, watch};

use k3s_server_base::announce;
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::events::EventId;

use super::map::{COPIES, Map, Root};
use super::overlay::{BlockSource, Overlay};
use super::read::{From, read_block};
use super::space::{BLOCK_BYTES, FreeSpace, ZONE_BYTES, sector_offset, sectors_for, sectors_of};
use super::{
    Backend, BackendOptions, BackendStats, FailureReports, Progress, Shared, State, WriteBehind,
    parent,
};

/// The magic number of a redb file. redb writes it last when it creates a file.
const REDB_MAGIC: [u8; 9] = *b"redb\x1A\x0A\xA9\x0D\x0A";

/// An error opening the state file.
#[derive(Debug, Error)]
pub enum StateOpenError {
    /// A system call failed.
    #[error("cannot open the state file: {0}")]
    Io(#[from] io::Error),
    /// The file is shorter than its block map requires.
    #[error("state file damaged: it is {found} bytes long, expected at least {expected}")]
    Length {
        /// The actual length of the file in bytes.
        found: u64,
        /// The minimum length that the file must have.
        expected: u64,
    },
    /// Neither copy of the root is intact.
    #[error("state file damaged: neither copy of its header is valid")]
    Root,
    /// Neither copy of the block map is intact.
    #[error("state file damaged: neither copy of its block map is readable")]
    Map,
}

/// The root and block map that `open` found.
struct Found {
    root: Root,
    /// The copy of the root that was used.
    root_copy: usize,
    map: Map,
    /// The sectors that must not be reused until the worker has rewritten the map.
    reserved_sectors: Vec<Range<u32>>,
}

/// Implements [`Backend::open`].
pub(super) fn open(
    env: &Env,
    path: &Path,
    options: BackendOptions,
    reports: FailureReports,
) -> Result<(Backend, WriteBehind), StateOpenError> {
    let how = if env.disk.exists(path)? { Open::Write } else { Open::Create };
    let file = env.disk.open(path, how)?;
    let Found { root, root_copy, map, reserved_sectors } = match find(&*file)? {
        Some(found) => found,
        None => {
            // This is also needed for an existing file, whose creator may have been killed before
            // it synced the directory.
            env.disk.sync_dir(parent(path))?;
            Found {
                root: Root { id: env.entropy.next_u64(), number: 0, zones: Default::default() },
                // So that the first copy is written first.
                root_copy: 1,
                map: Map::default(),
                reserved_sectors: Vec::new(),
            }
        }
    };
    let roots = 0..sectors_for(COPIES * BLOCK_BYTES);
    let blocks = map.places.iter().map(|place| place.sectors()).filter(|place| !place.is_empty());
    let of_map = root.zones.iter().flatten().copied().map(sectors_of);
    let in_use =
        [roots].into_iter().chain(blocks).chain(of_map).chain(reserved_sectors.iter().cloned());
    let space = FreeSpace::new(in_use, options.spare_zones);

    let found = map.epoch;
    let mut overlay = Overlay::new(map.places, found);
    if is_creation_incomplete(&*file, &overlay) {
        overlay.set_len(0);
    }
    let shared = shared(file, root.id, overlay, options, reports);
    let drain = WriteBehind {
        shared: Arc::clone(&shared),
        env: env.clone(),
        space,
        root,
        root_copy,
        map_end: None,
        found,
        reserved_sectors,
        finished: false,
    };
    Ok((Backend { shared }, drain))
}

/// Returns whether the power failed while redb was creating the database. redb itself does not
/// recover from that.
fn is_creation_incomplete(file: &dyn DiskFile, overlay: &Overlay) -> bool {
    let mut header = vec![0; BLOCK_BYTES];
    match overlay.source(0) {
        // An unreadable header is damage rather than an interrupted creation, and redb's first read
        // reports it.
        BlockSource::File(place) => {
            read_block(file, From::Cache, place, &mut header).is_ok()
                && !header.starts_with(&REDB_MAGIC)
        }
        BlockSource::Zero => !overlay.is_empty(),
        BlockSource::Held(_) => false,
    }
}

fn shared(
    file: Arc<dyn DiskFile>,
    id: u64,
    overlay: Overlay,
    options: BackendOptions,
    reports: FailureReports,
) -> Arc<Shared> {
    Arc::new(Shared {
        options,
        id,
        file,
        state: Mutex::new(State {
            overlay,
            stats: BackendStats::default(),
            closing: false,
            threaded: false,
            waiting: false,
            slow_until: None,
            is_hurried: false,
            is_flushed: false,
            written_bytes: 0,
            retired: false,
            stopped: None,
        }),
        drained: Condvar::new(),
        work: Notify::new(),
        space_available: Notify::new(),
        progress: watch::Sender::new(Progress::default()),
        reports,
    })
}

/// Reads the root and the block map. Returns `None` if the file's creation never finished.
fn find(file: &dyn DiskFile) -> Result<Option<Found>, StateOpenError> {
    let len = file.len()?;
    // Bypass the page cache. After a failed fsync it may show two copies although the card has only
    // one, and the next root would then overwrite that one.
    let read_root = |copy: usize| {
        let place = [(Root::OFFSETS[copy], BLOCK_BYTES)];
        read_twice(file, len, [From::Card, From::Cache], &place, Root::decode)
            .map(|root| (copy, root))
    };
    let mut roots: Vec<(usize, Root)> = (0..COPIES).filter_map(read_root).collect();
    roots.sort_by_key(|(_, root)| root.number);
    let Some((root_copy, root)) = roots.pop() else {
        // The first copy is durable before anything after it is written.
        return if len <= BLOCK_BYTES as u64 { Ok(None) } else { Err(StateOpenError::Root) };
    };
    let map = find_map(file, len, &root)?;
    let end = map.places.iter().map(|place| place.sectors().end).max();
    let expected = sector_offset(end.unwrap_or(0)).max(root.end());
    if len < expected {
        return Err(StateOpenError::Length { found: len, expected });
    }
    // If the newest root is not on the card yet, a power cut leaves the older root, which needs its
    // map.
    let older = roots.into_iter().map(|(_, older)| older).filter(|older| *older != root);
    let reserved_sectors =
        older.flat_map(|older| older.zones.into_iter().flatten()).map(sectors_of);
    let reserved_sectors =
        reserved_sectors.chain(map.before.iter().map(|place| place.sectors())).collect();
    Ok(Some(Found { root, root_copy, map, reserved_sectors }))
}

/// Returns the newest copy of the map. A copy whose write was interrupted by a power cut is one
/// epoch behind.
fn find_map(file: &dyn DiskFile, len: u64, root: &Root) -> Result<Map, StateOpenError> {
    // The first root of a new file names no zones, because it is written before any map.
    let [first, _] = &root.zones;
    if first.is_empty() {
        return Ok(Map::default());
    }
    let mut newest: Option<Map> = None;
    let mut unreadable = 0;
    for zones in &root.zones {
        let begin = |zone: &u32| sector_offset(sectors_of(*zone).start);
        let parts: Vec<_> = zones.iter().map(|zone| (begin(zone), ZONE_BYTES)).collect();
        let decode = |bytes: &[u8]| Map::decode(bytes, root.id).ok();
        match read_twice(file, len, [From::Cache, From::Card], &parts, decode) {
            Some(map) if newest.as_ref().is_none_or(|newest| newest.epoch < map.epoch) => {
                newest = Some(map);
            }
            Some(_) => {}
            None => unreadable += 1,
        }
    }
    let newest = newest.ok_or(StateOpenError::Map)?;
    if unreadable != 0 {
        announce!(
            EventId::ReadHealed,
            "one copy of the state file's block map is damaged; both copies will be rewritten \
             from the intact one"
        );
    }
    Ok(newest)
}

/// Reads and decodes the concatenated `parts` of the file. If that fails, it tries the second
/// source, because only the page cache may be corrupt.
fn read_twice<T>(
    file: &dyn DiskFile,
    len: u64,
    places: [From; 2],
    parts: &[(u64, usize)],
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    places.into_iter().find_map(|from| {
        let mut bytes = Vec::new();
        for (offset, size) in parts {
            let begin = bytes.len();
            bytes.resize(begin + size, 0);
            // Bytes beyond the end of the file read as zeros.
            let there = usize::try_from(len.saturating_sub(*offset)).unwrap_or(*size).min(*size);
            from.read(file, &mut bytes[begin..begin + there], *offset).ok()?;
        }
        decode(&bytes)
    })
}

#[cfg(test)]
mod tests {
    use redb::StorageBackend;

    use super::super::overlay::index;
    use super::*;
    use k3s_server_base::testkit::disk::{DiskOperation, FailureMode, Fate, Fault, Rest};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, wait};

    const FILE: &str = "/db/state";

    /// Opens the file, writes, and closes it, as far as the card allows.
    fn live(disk: &FaultDisk) {
        let env = testkit::env(disk, &ManualClock::new(), 1);
        let Ok((backend, drain)) = Backend::open(&env, Path::new(FILE), BackendOptions::default())
        else {
            return;
        };
        let write = || {
            backend.set_len(BLOCK_BYTES as u64)?;
            backend.write(0, &[7; BLOCK_BYTES])?;
            backend.sync_data()?;
            backend.close()
        };
        if write().is_ok() {
            // Any error here was injected by the test.
            drop(wait(drain.run()));
        }
    }

    /// Returns the number of the newest root that would survive a power cut now.
    fn newest(disk: &FaultDisk) -> Option<u64> {
        let content = disk.durable(Path::new(FILE)).unwrap_or_default();
        let root = |offset: u64| Root::decode(content.get(index(offset)..)?.get(..BLOCK_BYTES)?);
        Root::OFFSETS.into_iter().filter_map(root).map(|root| root.number).max()
    }

    #[test]
    fn newest_durable_root_is_never_overwritten_first() {
        let mut cuts = 0;
        for (lives, barrier) in
            (1..=3).flat_map(|lives| (1..=8).map(move |barrier| (lives, barrier)))
        {
            let disk = FaultDisk::with_dir(Path::new("/db"));
            (0..lives).for_each(|_| live(&disk));
            disk.fail(Fault {
                only: |op| op == DiskOperation::Sync,
                ..Fault::once(barrier, FailureMode::Eio)
            });
            live(&disk);
            disk.restart();
            let before = newest(&disk);
            for operation in 1.. {
                let torn = disk.fork();
                torn.fail(Fault::power_loss(operation));
                live(&torn);
                let struck = torn.has_failed();
                torn.power_cut(|_| Fate { kept: 20, rest: Rest::Zeros });
                let what = format!("{lives} lives, barrier {barrier} failed, cut at {operation}");
                assert!(before <= newest(&torn), "{what}: {before:?}, then {:?}", newest(&torn));
                cuts += 1;
                if !struck {
                    break;
                }
            }
        }
        assert!(100 < cuts, "only {cuts} cuts");
    }
}
