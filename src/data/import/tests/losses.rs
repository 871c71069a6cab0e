//! Tests that an import never loses data silently, whether to a damaged log or to the quota.

use std::assert_matches;

use super::*;
use crate::conversion::convert::ConversionSummary;
use crate::conversion::description::SQLITE_INDEX;

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The import was verified, at this revision.
    Verified(i64),
    Doubted(i64),
    Refused,
}

fn outcome(kind: DatastoreKind, files: &Files) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    match import(&host::env(), dir.path(), kind, files) {
        Ok(ImportOutcome::Ready(ConversionSummary { revision, loss_warning: None, .. })) => {
            Outcome::Verified(revision)
        }
        Ok(ImportOutcome::Ready(ConversionSummary { revision, .. })) => Outcome::Doubted(revision),
        Err(ImportError::Conversion(ConversionError::Read(SourceReadError::Log { .. }))) => {
            Outcome::Refused
        }
        other => panic!("{other:?}"),
    }
}

/// Returns the offset at which the records of an etcd log end.
fn used(log: &[u8]) -> usize {
    (log.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(8)
}

/// Returns whether the log is accepted without a warning, for a database file that has applied
/// entry 9.
fn is_trusted(log: &[u8]) -> bool {
    let dir = Path::new("db");
    let (disk, path) = (FaultDisk::with_dir(dir), dir.join(LOG));
    let file = disk.open(&path, Open::Create).unwrap();
    file.write_at(log, 0).unwrap();
    let tail = etcd_log::EtcdLogTail::open(vec![etcd_log::LogFile { path, file }], 9);
    tail.is_ok_and(|tail| tail.loss_warning().is_none())
}

#[test]
fn etcd_log_that_is_truncated_anywhere_or_has_a_wrong_length_is_never_trusted() {
    let whole = log();
    assert!(is_trusted(&whole));
    for end in 0..=used(&whole) {
        assert!(!is_trusted(&whole[..end]), "cut at {end}");
    }
    let mut start = 0;
    while start < used(&whole) {
        let next = start + 8 + usize::from(whole[start]).next_multiple_of(8);
        for (at, byte) in [(0, 0), (1, 0x20), (2, 0x55)] {
            let mut wrong = whole.clone();
            wrong[start + at] = byte;
            assert!(!is_trusted(&wrong), "byte {at} of the record at {start}");
        }
        start = next;
    }
}

#[test]
fn etcd_log_that_has_lost_writes_is_refused_and_a_torn_end_is_not_verified() {
    let with =
        |applied, log| outcome(DatastoreKind::Etcd, &vec![("db", database(applied)), (LOG, log)]);
    assert_eq!(with(9, log()), Outcome::Verified(9));
    assert_eq!(with(12, log()), Outcome::Refused, "it ends before what is applied");
    assert_eq!(outcome(DatastoreKind::Etcd, &vec![("db", database(9))]), Outcome::Refused);

    // A long record of which only the first sector has reached the card.
    let (mut torn, end) = (log(), used(&log()));
    let (long, _) = record(2, &[7; 2_000], 0);
    torn[end..512].copy_from_slice(&long[..512 - end]);
    assert_eq!(with(9, torn.clone()), Outcome::Doubted(9));
    torn[5_000] = 1;
    assert_eq!(with(9, torn), Outcome::Refused, "etcd has written more after it");
}

#[test]
fn etcd_log_may_begin_at_a_snapshot_but_not_end_before_its_own_commit() {
    let after = |kind, data: &[u8]| {
        let records = [record(4, b"", 0).0, record(kind, data, 0).0, vec![0; 4_096]];
        outcome(DatastoreKind::Etcd, &vec![("db", database(9)), (LOG, records.concat())])
    };
    assert_eq!(after(5, &[8, 9]), Outcome::Verified(7));
    assert_eq!(after(5, &[8, 8]), Outcome::Refused);
    let (first, sum) = record(5, &[8, 9], 0);
    let log = [record(4, b"", 0).0, first, record(3, &[24, 10], sum).0, vec![0; 4_096]].concat();
    assert!(!is_trusted(&log));
}

/// The size of one 4 KiB frame with its header.
const FRAME: usize = 4_096 + 24;

#[test]
fn sqlite_log_that_has_lost_commits_is_never_verified() {
    use Outcome::{Doubted, Refused, Verified};
    let mut model = KineModel::new();
    model.connection.pragma_update(None, "wal_checkpoint", "TRUNCATE").unwrap();
    for at in 0..10 {
        model.put(&format!("/registry/things/{at}"), b"value", 0);
    }
    let [main, (name, whole)] = <[_; 2]>::try_from(model.files()).unwrap();
    let index = std::fs::read(model.dir.path().join("state.db-shm")).unwrap();
    let flipped = |at: usize| {
        let mut log = whole.clone();
        log[at] ^= 1;
        log
    };
    let end = whole.len();
    for (what, log, alone) in [
        ("a byte of the header", flipped(18), Refused),
        ("a byte of an early page", flipped(2 * FRAME), Refused),
        ("a byte of the last page", flipped(end - 9), Doubted(10)),
        ("a salt of the last frame", flipped(end - FRAME + 9), Doubted(10)),
        ("cut within a frame", whole[..end - 100].to_vec(), Doubted(10)),
        ("cut within a transaction", whole[..end - FRAME].to_vec(), Doubted(10)),
        // Without the index, this looks like a log that was checkpointed.
        ("empty", Vec::new(), Verified(1)),
    ] {
        let mut files = vec![main.clone(), (name, log)];
        assert_eq!(outcome(DatastoreKind::Sqlite, &files), alone, "{what}");
        files.push((SQLITE_INDEX, index.clone()));
        assert_eq!(outcome(DatastoreKind::Sqlite, &files), Refused, "{what}, with the index");
    }
    let index = (SQLITE_INDEX, index);
    assert_eq!(outcome(DatastoreKind::Sqlite, &vec![main.clone(), index.clone()]), Refused);
    assert_eq!(outcome(DatastoreKind::Sqlite, &vec![main, (name, whole), index]), Verified(11));
}

#[test]
fn leftover_frames_from_before_a_log_restart_are_not_damage() {
    let mut model = KineModel::new();
    for at in 0..10 {
        model.put(&format!("/registry/things/{at}"), b"value", 0);
    }
    model.connection.pragma_update(None, "wal_checkpoint", "RESTART").unwrap();
    model.put("/registry/last", b"value", 0);
    assert_eq!(outcome(DatastoreKind::Sqlite, &model.files()), Outcome::Verified(12));
}

#[test]
fn history_above_the_quota_is_compacted_and_keys_above_it_are_refused() {
    const QUOTA: u64 = 8 << 20;
    let filled = |keys: u64| {
        let (mut model, mut random) = (KineModel::new(), Random::new(1));
        for at in 0..100 {
            model.put(&format!("/registry/things/{}", at % keys), &random.noise(100_000), 0);
        }
        let dir = tempfile::tempdir().unwrap();
        let mut last_report = None;
        let taken = import_within(
            Some(QUOTA),
            &host::env(),
            dir.path(),
            DatastoreKind::Sqlite,
            &model.files(),
            &mut |progress| last_report = Some(progress),
        );
        assert_eq!(last_report, Some(ConversionProgress::Shrinking));
        (taken, dir, model.expected())
    };

    let (taken, dir, expected) = filled(3);
    let Ok(ImportOutcome::Ready(summary)) = taken else { panic!("{taken:?}") };
    assert!(summary.shrunk_for == Some(QUOTA) && summary.bytes < QUOTA / 2, "{summary:?}");
    install(&host::env(), dir.path()).unwrap();
    let compacted = Some(expected.revision);
    assert_eq!(see(&host::env(), &dir.path().join("state.redb")), Seen { compacted, ..expected });

    let (taken, dir, _) = filled(100);
    assert_matches!(
        taken,
        Err(ImportError::Conversion(ConversionError::Quota { quota: QUOTA, .. }))
    );
    assert!(install(&host::env(), dir.path()).unwrap().is_none());
}

#[test]
fn operators_file_with_a_similar_name_is_not_deleted() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("import-old.db"), "a backup").unwrap();
    import(&host::env(), dir.path(), DatastoreKind::Sqlite, &KineModel::new().files()).unwrap();
    install(&host::env(), dir.path()).unwrap();
    let mut left = host::env().disk.list(dir.path()).unwrap();
    left.retain(|path| path.file_name().unwrap().as_encoded_bytes().starts_with(b"import"));
    assert_eq!(left, [dir.path().join("import-old.db")]);
}
