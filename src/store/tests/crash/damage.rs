//! Tests with flipped bits, corrupted sectors and missing files. The log must never return a wrong
//! record, and must never drop an acknowledged one without reporting an error.

use std::path::{Path, PathBuf};

use k3s_server_base::testkit::FaultDisk;
use k3s_server_base::types::{ClusterId, LogIndex, NodeId, SegmentNo};
use k3s_server_store::wal::format::Defect;
use k3s_server_store::wal::{LogIdentity, LogRecord, Wal, WalOpenError, inspect};

use crate::model::{Model, entry};
use crate::power::script;
use crate::run::{DIR, IDENTITY, Run, block_on, disk, options, read};

/// Runs the first `steps` appends of the script, closes the log cleanly, and returns its disk and
/// its model.
fn closed(steps: usize) -> (FaultDisk, Model) {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        run.follow(&script()[..steps]).await;
        let model = run.model().clone();
        run.close().await;
        (disk.fork(), model)
    })
}

/// Opens a damaged log, and returns whether the damage was detected. If it was not, the log must
/// still match the model.
async fn check(damaged: &FaultDisk, model: &Model, label: &str) -> bool {
    match Run::open(damaged, 2).await {
        Ok(run) => {
            assert_eq!(
                run.model(),
                model,
                "{label}: the damage changed the log but was not detected"
            );
            run.crash().await;
            false
        }
        Err(WalOpenError::Corrupt(_)) => true,
        Err(other) => panic!("{label}: {other}"),
    }
}

fn slots(disk: &FaultDisk) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.starts_with(DIR)).collect()
}

/// Returns the offsets that are worth damaging: every used byte of each block, and a sample of its
/// padding.
fn used(content: &[u8]) -> Vec<u64> {
    let mut offsets = Vec::new();
    for (block, bytes) in content.chunks(4096).enumerate() {
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 2);
        // Sample the padding once per sector.
        let sparse = (used..4096).step_by(512);
        offsets.extend((0..used.min(4096)).chain(sparse).map(|at| (block * 4096 + at) as u64));
    }
    offsets
}

#[test]
fn every_flipped_bit_is_detected_or_harmless() {
    let (disk, model) = closed(16);
    let (mut detected, mut harmless) = (0, 0);
    block_on(async {
        for path in slots(&disk) {
            let content = disk.content(&path).unwrap();
            for offset in used(&content) {
                // Inside a large payload, flipping one bit of each byte is sufficient.
                let bits = if offset % 4096 < 300 { 0..8 } else { 3..4 };
                for bit in bits {
                    let damaged = disk.fork();
                    damaged.flip(&path, offset, bit);
                    let label = format!("bit {bit} of byte {offset} of {}", path.display());
                    if check(&damaged, &model, &label).await {
                        detected += 1;
                    } else {
                        harmless += 1;
                    }
                }
            }
        }
    });
    assert!(10_000 < detected, "{detected} detected, {harmless} harmless");
}

#[test]
fn every_corrupted_sector_is_detected_or_harmless() {
    let (disk, model) = closed(script().len());
    let mut detected = 0;
    block_on(async {
        for path in slots(&disk) {
            let content = disk.content(&path).unwrap();
            let sectors = content.len() / 512;
            for sector in 0..sectors {
                let elsewhere = (sector + 8) % sectors;
                let others: [&[u8]; 3] =
                    [&[0; 512], &[0xff; 512], &content[elsewhere * 512..(elsewhere + 1) * 512]];
                for other in others {
                    let damaged = disk.fork();
                    damaged.overwrite(&path, (sector * 512) as u64, other);
                    let label = format!("sector {sector} of {}", path.display());
                    detected += usize::from(check(&damaged, &model, &label).await);
                }
            }
        }
    });
    assert!(50 < detected, "only {detected} damaged sectors were detected");
}

#[test]
fn damage_names_file_segment_and_offset() {
    let (disk, model) = closed(6);
    let path = Path::new(DIR).join("slot-00.wal");
    // Block 3 holds the third frame.
    disk.flip(&path, 3 * 4096 + 70, 0);
    let error = block_on(Run::open(&disk, 2)).err().unwrap();
    let WalOpenError::Corrupt(damage) = error else { panic!("{error}") };
    assert_eq!((damage.path.clone(), damage.offset), (path, 3 * 4096));
    assert_eq!(damage.segment, Some(SegmentNo::new(1)));
    assert!(damage.last_good < model.state.last);
    assert!(matches!(damage.defect, Defect::PayloadChecksum { .. }));
    let text = damage.to_string();
    assert!(
        text.starts_with("/data/wal/slot-00.wal is damaged at byte 12288: payload checksum "),
        "{text}"
    );
    assert_eq!(inspect::verify(&disk, Path::new(DIR)).unwrap().damage, Some(*damage));
}

#[test]
fn missing_slot_is_detected() {
    let (disk, _) = closed(script().len());
    let report = inspect::verify(&disk, Path::new(DIR)).unwrap();
    assert!(1 < report.segments.len(), "{report:?}");
    let (newest, needed) = report.segments.split_last().unwrap();
    for segment in needed {
        let damaged = disk.fork();
        k3s_server_base::env::Disk::remove(&damaged, &segment.path).unwrap();
        let error = block_on(Run::open(&damaged, 2)).err().unwrap().to_string();
        assert!(error.contains(&format!("segment {} is missing", segment.number)), "{error}");
    }
    // A copy of a slot under another name must not count as a second segment.
    let copy = disk.content(&newest.path).unwrap();
    let env: &dyn k3s_server_base::env::Disk = &disk;
    let file =
        env.open(&Path::new(DIR).join("slot-77.wal"), k3s_server_base::env::Open::Create).unwrap();
    file.write_at(&copy, 0).unwrap();
    let error = block_on(Run::open(&disk, 2)).err().unwrap().to_string();
    assert!(error.contains("is in two slots"), "{error}");
}

#[test]
fn truncated_file_is_detected() {
    let (disk, _) = closed(6);
    let path = Path::new(DIR).join("slot-00.wal");
    let env: &dyn k3s_server_base::env::Disk = &disk;
    env.open(&path, k3s_server_base::env::Open::Write).unwrap().set_len(5 * 4096).unwrap();
    let error = block_on(Run::open(&disk, 2)).err().unwrap().to_string();
    assert!(error.contains("file is 20480 bytes, expected 65536"), "{error}");
}

#[test]
fn log_of_another_node_or_cluster_is_refused() {
    let (disk, _) = closed(3);
    let env =
        k3s_server_base::testkit::env(&disk, &k3s_server_base::testkit::ManualClock::new(), 2);
    for other in [
        LogIdentity { node: NodeId::new(1), ..IDENTITY },
        LogIdentity { cluster: ClusterId::new(1), ..IDENTITY },
    ] {
        let error = block_on(Wal::open(&env, Path::new(DIR), other, options())).err().unwrap();
        assert!(matches!(error, WalOpenError::Identity { found: IDENTITY, .. }), "{error}");
    }
}

/// The data on the card is intact; only its copy in the page cache is corrupted.
#[test]
fn bad_page_in_the_cache_is_read_again_from_the_card() {
    let (disk, model) = closed(script().len());
    let mut flips = 0;
    block_on(async {
        for path in slots(&disk) {
            let content = disk.content(&path).unwrap();
            for offset in used(&content).into_iter().filter(|offset| offset % 4096 < 200) {
                let damaged = disk.fork();
                damaged.flip_cached(&path, offset, 5);
                let label = format!("byte {offset} of {}", path.display());
                assert!(!check(&damaged, &model, &label).await, "{label} was not read again");
                flips += 1;
            }
        }
    });
    assert!(1_000 < flips, "only {flips} bits were flipped");
}

#[test]
fn bad_page_under_a_running_log_is_read_again_from_the_card() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        for index in 1..30 {
            run.append(vec![entry(1, index, vec![b'x'; 500])]);
            assert!(run.flush().await);
        }
        for block in 2..8 {
            disk.flip_cached(&Path::new(DIR).join("slot-00.wal"), block * 4096 + 200, 4);
        }
        assert_eq!(read(&run.wal), *run.model());
        run.crash().await;
    });
}

/// Makes each block unreadable in turn, alone and together with the following block.
#[test]
fn unreadable_block_is_detected_or_harmless() {
    let (disk, model) = closed(script().len());
    let mut detected = 0;
    block_on(async {
        for path in slots(&disk) {
            let blocks = disk.content(&path).unwrap().len() as u64 / 4096;
            for block in 0..blocks {
                for end in [block + 1, block + 2] {
                    let damaged = disk.fork();
                    damaged.break_blocks(&path, block..end);
                    let label = format!("blocks {block}..{end} of {}", path.display());
                    detected += usize::from(check(&damaged, &model, &label).await);
                }
            }
        }
    });
    assert!(20 < detected, "only {detected} unreadable blocks were detected");
    // A slot that is completely unreadable is always an error, because it could contain anything.
    for path in slots(&disk) {
        let damaged = disk.fork();
        damaged.break_blocks(&path, 0..u64::MAX);
        let error = block_on(Run::open(&damaged, 2)).err().unwrap().to_string();
        let named = ["cannot be read: Input/output error", "is missing"];
        assert!(named.iter().any(|words| error.contains(words)), "{error}");
    }
}

#[test]
fn bit_flip_in_a_running_log_is_a_read_error() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        for index in 1..30 {
            run.append(vec![entry(1, index, vec![b'x'; 500])]);
            assert!(run.flush().await);
        }
        let before = read(&run.wal);
        assert_eq!(before, *run.model());
        // The first entry is no longer in the log's small cache.
        disk.flip(&Path::new(DIR).join("slot-00.wal"), 2 * 4096 + 200, 4);
        let all = LogIndex::new(0)..LogIndex::new(100);
        let error = run.wal.entries(all, u64::MAX).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
        assert!(error.to_string().contains("slot-00.wal is damaged at byte 8192"), "{error}");
        run.crash().await;
    });
}

#[test]
fn inspection_shows_what_the_log_holds_and_changes_nothing() {
    block_on(async {
        let disk = disk();
        let mut run = Run::open(&disk, 1).await.unwrap();
        for records in script() {
            run.append(records);
            assert!(run.flush().await);
            let report = inspect::verify(&disk, Path::new(DIR)).unwrap();
            assert_eq!((report.damage, report.cut), (None, None));
            assert_eq!(report.state, run.model().state);
            let dump = inspect::entries(&disk, Path::new(DIR)).unwrap();
            let entries: Vec<_> = dump.map(Result::unwrap).collect();
            assert!(entries.iter().eq(run.model().entries.values()));
        }
        let writes = disk.operations(k3s_server_base::testkit::disk::changes);
        inspect::verify(&disk, Path::new(DIR)).unwrap();
        assert_eq!(disk.operations(k3s_server_base::testkit::disk::changes), writes);
        run.close().await;
        assert!(inspect::verify(&disk, Path::new(DIR)).unwrap().clean);
    });
}

/// Runs a complete scrub, and returns the number of bytes read and the errors.
fn scrub(wal: &Wal) -> (u64, Vec<String>) {
    let (mut bytes, mut found) = (0, Vec::new());
    let mut scrub = wal.scrub();
    loop {
        match scrub.step(10_000) {
            Ok(Some(read)) => bytes += read,
            Ok(None) => return (bytes, found),
            Err(error) => found.push(error.to_string()),
        }
    }
}

async fn filled(disk: &FaultDisk, seed: u64, to: u64) -> Run {
    let mut run = Run::open(disk, seed).await.unwrap();
    for index in run.model().next_index()..=to {
        run.append(vec![entry(1, index, vec![b'x'; 500])]);
        assert!(run.flush().await);
    }
    run
}

/// The damaged entries have not been read since they were written, so only the scrub can find them.
#[test]
fn scrub_reports_damage_in_a_closed_segment_of_a_running_log() {
    block_on(async {
        let disk = disk();
        filled(&disk, 1, 20).await.crash().await;
        // Crash and restart halfway, so that the log contains repeated frames and a torn one.
        disk.restart();
        let run = filled(&disk, 2, 50).await;
        let (bytes, found) = scrub(&run.wal);
        assert!(2 * 60_000 < bytes && found.is_empty(), "{bytes} bytes, {found:?}");

        disk.flip_cached(&Path::new(DIR).join("slot-00.wal"), 5 * 4096 + 200, 1);
        assert_eq!(
            scrub(&run.wal).1,
            Vec::<String>::new(),
            "the scrub must read the card, not the page cache"
        );
        for (slot, block, defect) in [(0, 5, "payload checksum"), (1, 14, "payload checksum")] {
            let path = Path::new(DIR).join(format!("slot-{slot:02}.wal"));
            disk.flip(&path, block * 4096 + 200, 1);
            let (_, found) = scrub(&run.wal);
            assert_eq!(found.len(), 1, "{found:?}");
            let place = format!("slot-{slot:02}.wal is damaged at byte {}: {defect}", block * 4096);
            assert!(found[0].contains(&place), "{found:?}");
            disk.flip(&path, block * 4096 + 200, 1);
        }
        // Damage the header of a closed segment, and then make a block unreadable.
        disk.flip(&Path::new(DIR).join("slot-00.wal"), 30, 1);
        assert_eq!(scrub(&run.wal).1.len(), 1);
        disk.flip(&Path::new(DIR).join("slot-00.wal"), 30, 1);
        disk.break_blocks(&Path::new(DIR).join("slot-01.wal"), 14..15);
        let (_, found) = scrub(&run.wal);
        assert!(found.len() == 1 && found[0].contains("Input/output error"), "{found:?}");
        run.crash().await;
    });
}

#[test]
fn segment_recycled_during_a_scrub_is_not_reported_as_damaged() {
    block_on(async {
        let disk = disk();
        let mut run = filled(&disk, 1, 50).await;
        let mut scrub = run.wal.scrub();
        assert_eq!(scrub.step(10_000).unwrap(), Some(12_288));
        run.append(vec![LogRecord::Purge(crate::model::id(1, 45))]);
        assert!(run.flush().await);
        for index in 51..=110 {
            run.append(vec![
                entry(1, index, vec![b'x'; 500]),
                LogRecord::Purge(crate::model::id(1, index - 1)),
            ]);
            assert!(run.flush().await);
        }
        while scrub.step(10_000).unwrap().is_some() {}
        run.crash().await;
    });
}
