//! What a checkpoint writes, beside redb alone.

use super::*;

/// Checkpoints of an idle cluster: a few hundred small overwrites each. (bytes, fsyncs) per
/// checkpoint.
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
    let mut chance = Random::new(11);
    for round in 0..CHECKPOINTS {
        for _ in 0..40 {
            let key = chance.below(megabytes * 256);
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

/// `STATE_CRASH_MIB=100` measures a database of that size.
#[test]
fn map_adds_little_to_what_a_checkpoint_writes() {
    let megabytes = number_from_environment("STATE_CRASH_MIB", 16);
    let plain_disk = card::new();
    let plain = redb_over(Plain::create(&card::env(&plain_disk, 1), Path::new(PATH))).unwrap();
    let (plain_bytes, plain_barriers) = idle_checkpoints(&plain_disk, &plain, || (), megabytes);

    let disk = card::new();
    // Without the fsyncs that let the log have its turn; these have their own test.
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
        "{megabytes} MiB: plain file {plain_bytes} B and {plain_barriers} barriers a checkpoint, \
         backend {bytes} B and {barriers} barriers; in all {stats:?}"
    );
    assert!(bytes <= plain_bytes + 64 * 1024, "{bytes} against {plain_bytes}");
    assert!(barriers <= plain_barriers + 3, "{barriers} against {plain_barriers}");
}
