//! Tests with flipped bits and lost blocks. A read must return the correct data or an error, and
//! never wrong data.

use std::ops::Range;

use super::*;

/// Opens the backend and reads all bytes that redb could read. Returns the error text if damage is
/// detected.
fn raw_read(disk: &FaultDisk) -> Result<Vec<u8>, String> {
    let (backend, _drain) =
        Backend::open(&card::env(disk, 2), Path::new(PATH), BackendOptions::default())
            .map_err(|error| error.to_string())?;
    let mut bytes = vec![0; backend.len().unwrap() as usize];
    backend.read(0, &mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

const SECTOR: usize = 512;

/// A stored block: its byte range in the file, and its block number as redb sees it.
struct Stored {
    bytes: Range<usize>,
    block: u32,
}

fn len(disk: &FaultDisk) -> usize {
    disk.content(Path::new(PATH)).unwrap().len()
}

/// Locates all stored blocks, by damaging each sector in turn and scrubbing.
fn blocks(disk: &FaultDisk) -> Vec<Stored> {
    let (backend, _drain) =
        Backend::open(&card::env(disk, 2), Path::new(PATH), BackendOptions::default()).unwrap();
    let count = (backend.len().unwrap() / 4096) as u32;
    let mut found: Vec<Stored> = Vec::new();
    for sector in (0..len(disk)).step_by(SECTOR) {
        let bit = sector * 8 + 99;
        card::flip(disk, bit);
        let scrubbed = backend.scrub(0, u32::MAX).unwrap();
        assert_eq!((scrubbed.checked, scrubbed.next), (count, None));
        match &scrubbed.damaged[..] {
            [] => {}
            [BackendFailure::Damaged(damage)] => {
                let begin = damage.offset as usize;
                let bytes = begin..sector + SECTOR;
                match found.last_mut().filter(|last| last.bytes.start == begin) {
                    Some(last) => last.bytes = bytes,
                    None => {
                        assert_eq!(begin, sector);
                        let mut read = vec![0; 4096];
                        let is_it = |block: &u32| {
                            backend.read(u64::from(*block) * 4096, &mut read).is_err()
                        };
                        let block = (0..count).find(is_it).unwrap();
                        found.push(Stored { bytes, block });
                    }
                }
            }
            more => panic!("{more:?}"),
        }
        card::flip(disk, bit);
    }
    found
}

/// Returns the offsets of the 4 KiB pages of the file that contain no part of a data block.
fn others(disk: &FaultDisk) -> Vec<usize> {
    let blocks = blocks(disk);
    let is_free =
        |at: &usize| !blocks.iter().any(|b| b.bytes.start < at + 4096 && *at < b.bytes.end);
    (0..len(disk)).step_by(4096).filter(is_free).collect()
}

#[test]
fn every_flipped_bit_of_a_data_block_is_found_when_the_block_is_read() {
    let disk = card::new();
    small_database(&disk);
    let blocks = blocks(&disk);
    let whole = blocks.iter().filter(|stored| stored.bytes.len() == 4096).count();
    assert!(0 < whole && whole + 5 < blocks.len(), "{whole} of {}", blocks.len());
    let (backend, _drain) =
        Backend::open(&card::env(&disk, 2), Path::new(PATH), BackendOptions::default()).unwrap();
    let mut bytes = vec![0; 4096];

    for Stored { bytes: stored, block } in blocks {
        for bit in stored.start * 8..stored.end * 8 {
            card::flip(&disk, bit);
            let error = std::io::Error::from(
                backend.read(u64::from(block) * 4096, &mut bytes).unwrap_err(),
            );
            assert_eq!(DamagedBlock::inside(&error).unwrap().offset as usize, stored.start);
            card::flip(&disk, bit);
        }
    }
    assert!(matches!(*backend.failure().borrow(), Some(BackendFailure::Damaged(_))));
}

/// Flips bits in the root, in the map and in unused space.
#[test]
fn flipped_bit_outside_the_data_blocks_is_harmless() {
    let disk = card::new();
    small_database(&disk);
    let right = raw_read(&disk).unwrap();
    let bytes = disk.content(Path::new(PATH)).unwrap();
    let mut flips = 0;
    for at in others(&disk) {
        for (byte, value) in (at..).zip(&bytes[at..at + 4096]) {
            let is_zero = *value == 0;
            // Most of these bytes are padding or free space, so a sample is sufficient. The unit
            // tests of the map flip every bit of the decoded parts.
            if !byte.is_multiple_of(if is_zero { 3_989 } else { 7 }) {
                continue;
            }
            let bit = byte * 8 + byte / 3 % 8;
            card::flip(&disk, bit);
            assert!(raw_read(&disk).as_ref() == Ok(&right), "bit {bit}");
            card::flip(&disk, bit);
            flips += 1;
        }
    }
    assert!(flips > 300, "{flips}");
}

#[test]
fn copy_that_was_lost_is_written_again_at_the_next_checkpoint() {
    let master = card::new();
    let contents = small_database(&master);
    let bytes = master.content(Path::new(PATH)).unwrap();
    let holds_something = |at: &usize| bytes[*at..at + 4096] != [0; 4096];
    let parts: Vec<usize> = others(&master).into_iter().filter(holds_something).collect();
    let lose = |disk: &FaultDisk, at: usize| {
        disk.edit(Path::new(PATH), |bytes| bytes[at..at + 4096].fill(0x5a));
    };
    // Damage one block at a time, which is one copy of the root or a part of one copy of the map.
    for part in &parts {
        let disk = master.fork();
        lose(&disk, *part);
        let node = Node::open(&card::env(&disk, 3), BackendOptions::default()).unwrap();
        commit(&node.database, Commit::QuickRepair, &[(99, Some(vec![1]))]).unwrap();
        node.close().unwrap();
        for other in others(&disk).into_iter().step_by(7) {
            let disk = disk.fork();
            lose(&disk, other);
            let found = open_and_read(&disk).unwrap();
            assert_eq!((found.len(), &found[&99]), (contents.len() + 1, &vec![1]));
        }
    }
    // Losing both copies of the root or of the map must result in an error that reports the damage.
    let mut errors = std::collections::BTreeSet::new();
    for first in &parts {
        for second in &parts {
            let disk = master.fork();
            lose(&disk, *first);
            lose(&disk, *second);
            match open_and_read(&disk) {
                Ok(found) => assert_eq!(found, contents),
                Err(error) => drop(errors.insert(error)),
            }
        }
    }
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors.iter().all(|error| error.starts_with("state file damaged: ")), "{errors:?}");
}

#[test]
fn flipped_bit_never_makes_redb_return_wrong_data() {
    let master = card::new();
    let contents = small_database(&master);
    let mut refused = 0;
    for stored in blocks(&master) {
        for byte in stored.bytes.step_by(41) {
            let disk = master.fork();
            card::flip(&disk, byte * 8 + byte % 8);
            match open_and_read(&disk) {
                Ok(found) => assert_eq!(found, contents, "byte {byte}"),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 500, "{refused}");
}

#[test]
fn redb_error_identifies_the_damaged_block() {
    let master = card::new();
    small_database(&master);
    let mut seen = 0;
    for stored in blocks(&master) {
        let disk = master.fork();
        card::flip(&disk, stored.bytes.start * 8 + 99);
        let (backend, _drain) =
            Backend::open(&card::env(&disk, 2), Path::new(PATH), BackendOptions::default())
                .unwrap();
        let error = match redb_over(backend.clone()) {
            Err(redb::DatabaseError::Storage(error)) => error,
            Err(other) => panic!("{other}"),
            Ok(database) => match read_all(&database) {
                Err(redb::Error::Io(error)) => redb::StorageError::Io(error),
                Err(other) => panic!("{other}"),
                Ok(_) => continue,
            },
        };
        let damage = DamagedBlock::cause_of(&error).unwrap();
        assert_eq!(damage.offset as usize, stored.bytes.start);
        let reported = backend.failure().borrow().clone();
        assert!(matches!(reported, Some(BackendFailure::Damaged(reported)) if reported == damage));
        seen += 1;
    }
    assert!(seen > 3, "{seen}");
}

#[test]
fn file_of_another_kind_is_refused_and_left_as_it_is() {
    let disk = card::new();
    let env = card::env(&disk, 1);
    let plain = PlainFile::create(&env, Path::new(PATH));
    let database = redb_over(plain).unwrap();
    commit(&database, Commit::OnePhase, &[(8, Some(vec![8; 8]))]).unwrap();
    drop(database);
    let before = disk.content(Path::new(PATH)).unwrap();

    let error = Backend::open(&env, Path::new(PATH), BackendOptions::default()).unwrap_err();

    assert!(matches!(error, StateOpenError::Root), "{error}");
    assert!(disk.content(Path::new(PATH)).unwrap() == before);
}
