//! Compares the bytes and fsyncs of a checkpoint with those of redb on a plain file.

use super::*;

/// Runs the checkpoints of an idle cluster, with a few dozen small overwrites each. Returns the
/// average number of bytes and fsyncs per checkpoint.
fn idle_checkpoints(
    disk: &FaultDisk,
    database: &Database,
    mut drain: impl FnMut(),
    megabytes: u64,
) -> (u64, u64) {
    for chunk in 0..megabytes {
        let changes: Vec<_> =
            (0..256).map(|key| (chunk * 256 + key, Some(vec![chunk as u8; 4_000]))).collect();
        commit(database, Commit::None, &changes).unwrap();
    }
    commit(database, Commit::QuickRepair, &[]).unwrap();
    drain();
    const CHECKPOINTS: u64 = 40;
    let (bytes, barriers) =
        (disk.counters(Path::new(PATH)).bytes_written, disk.counters(Path::new(PATH)).syncs);
    let mut rng = Random::new(11);
    for round in 0..CHECKPOINTS {
        for _ in 0..40 {
            let key = rng.below(megabytes * 256);
            commit(database, Commit::None, &[(key, Some(vec![round as u8; 400]))]).unwrap();
        }
        commit(database, Commit::QuickRepair, &[]).unwrap();
        drain();
    }
    (
        (disk.counters(Path::new(PATH)).bytes_written - bytes) / CHECKPOINTS,
        (disk.counters(Path::new(PATH)).syncs - barriers) / CHECKPOINTS,
    )
}

/// Set `STATE_CRASH_MIB` to measure a database of another size.
#[test]
fn map_adds_little_to_what_a_checkpoint_writes() {
    let megabytes = number_from_environment("STATE_CRASH_MIB", 16);
    let plain_disk = card::new();
    let plain = redb_over(PlainFile::create(&card::env(&plain_disk, 1), Path::new(PATH))).unwrap();
    let (plain_bytes, plain_barriers) = idle_checkpoints(&plain_disk, &plain, || (), megabytes);

    let disk = card::new();
    // Disable the extra fsyncs that give the log access to the card. Another test covers them.
    let options = BackendOptions {
        held_bytes_max: usize::MAX,
        burst_bytes: usize::MAX,
        ..BackendOptions::default()
    };
    let Node { database, backend, mut drain } = Node::open(&card::env(&disk, 1), options).unwrap();
    let poll = || {
        let mut context = Context::from_waker(Waker::noop());
        while backend.stats().held_bytes != 0 {
            assert!(drain.as_mut().poll(&mut context).is_pending());
        }
    };
    let (bytes, barriers) = idle_checkpoints(&disk, &database, poll, megabytes);

    let stats = backend.stats();
    eprintln!(
        "{megabytes} MiB, per checkpoint: plain file {plain_bytes} B and {plain_barriers} \
         fsyncs, backend {bytes} B and {barriers} fsyncs; totals: {stats:?}"
    );
    assert!(bytes <= plain_bytes + 64 * 1024, "{bytes} bytes, but {plain_bytes} with a plain file");
    assert!(
        barriers <= plain_barriers + 3,
        "{barriers} fsyncs, but {plain_barriers} with a plain file"
    );
}
