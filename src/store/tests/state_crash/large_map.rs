//! Tests of rewriting the block map. In a large database the map takes megabytes, and it is
//! rewritten occasionally while clients are waiting for the log.

use std::path::Path;
use std::task::{Context, Waker};

use k3s_server_store::mvcc::backend::{Backend, BackendOptions};
use redb::StorageBackend;

use crate::PATH;
use k3s_server_base::testkit::{FaultDisk, Random};

use crate::card;

/// The number of blocks in a database of 400 MB, whose map takes 800 KB.
const BLOCKS: u64 = 100_000;
const BLOCK: u64 = 4096;

fn block_of(epoch: u64) -> Vec<u8> {
    epoch.to_le_bytes().repeat(BLOCK as usize / 8)
}

/// Writes the number of each epoch to the last block. Each time that the drain has written data and
/// waits for the card, `on_write` is called with the epoch and the number of bytes.
fn write_epochs(disk: &FaultDisk, count: u64, mut on_write: impl FnMut(u64, u64)) -> Backend {
    let (backend, drain) =
        Backend::open(&card::env(disk, 1), Path::new(PATH), BackendOptions::default()).unwrap();
    let mut drain = Box::pin(drain.run());
    backend.set_len(BLOCKS * BLOCK).unwrap();
    // A file without redb's header counts as empty.
    backend.write(0, b"redb\x1A\x0A\xA9\x0D\x0A").unwrap();
    for epoch in 0..count {
        backend.write((BLOCKS - 1) * BLOCK, &block_of(epoch)).unwrap();
        backend.sync_data().unwrap();
        while 0 < backend.stats().held_bytes {
            let before = disk.counters(Path::new(PATH)).bytes_written;
            assert!(drain.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            if before < disk.counters(Path::new(PATH)).bytes_written {
                on_write(epoch, disk.counters(Path::new(PATH)).bytes_written - before);
            }
        }
    }
    backend
}

#[test]
fn rewriting_the_map_writes_at_most_as_much_as_its_records() {
    const EPOCHS: u64 = 1_000;
    let written = write_epochs(&card::new(), EPOCHS, |_, _| ()).stats().map_bytes;
    let records = EPOCHS * 2 * BLOCK;
    assert!(
        (records + BLOCKS * 16..=2 * records).contains(&written),
        "{written} bytes of map were written for {records} bytes of records"
    );
}

#[test]
fn map_is_written_in_bursts_and_survives_a_power_cut_in_any_of_them() {
    let (disk, mut rng) = (card::new(), Random::new(1));
    let burst = BackendOptions::default().burst_bytes as u64;
    let mut bursts = 0;
    write_epochs(&disk, 100, |epoch, written| {
        assert!(written <= burst, "the log would wait for {written} bytes");
        if written <= 4 * BLOCK {
            return;
        }
        bursts += 1;
        let cut = disk.fork();
        card::power_cut(&cut, rng.next_u64());
        let (found, _drain) =
            Backend::open(&card::env(&cut, 2), Path::new(PATH), BackendOptions::default()).unwrap();
        let mut block = block_of(0);
        found.read((BLOCKS - 1) * BLOCK, &mut block).unwrap();
        assert!(block == block_of(epoch - 1), "wrong data after a power cut in burst {bursts}");
    });
    assert!(BLOCKS * 16 / burst <= bursts, "the map was written in only {bursts} bursts");
}
