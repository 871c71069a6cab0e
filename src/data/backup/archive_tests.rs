//! Writes backup files in memory, and opens them intact, damaged and with wrong tokens.

use std::path::Path;

use k3s_server_base::env::{Open, host};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::types::{ClusterId, LogIndex, Revision, Term};
use k3s_server_cluster::token::{Password, Token};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::archive::{ArchiveWriter, Packing};
use crate::etcd_file::bolt::WriteError;
use crate::etcd_file::buckets::{EtcdFile, RevisionRow, RevisionSource};
use crate::etcd_file::database::DatabaseReadError;
use crate::etcd_file::label::{self, BackupLabel, BackupStamp};
use crate::etcd_file::snapshot;
use crate::etcd_file::snapshot::tests::{with_sum, zipped};

const TOKEN: &str = "the-token-of-the-backup";
const OTHER_TOKEN: &str = "the-token-of-another-time";

type Keys = Vec<(Vec<u8>, Vec<u8>)>;

/// A history in which each of this many keys is written twice, and the first is then deleted.
struct History(u32);

fn key(number: u32) -> Vec<u8> {
    format!("/registry/secrets/{number:05}").into_bytes()
}

/// Returns 2 KiB that differ for each number and round, and compress to about half.
fn value(number: u32, round: u32) -> Vec<u8> {
    let digests = (0..32).map(|part| Sha256::digest(format!("{number} {round} {part}")));
    digests.flat_map(|digest| [digest.to_vec(), vec![b' '; 32]]).flatten().collect()
}

impl History {
    fn live_keys(&self) -> Keys {
        (1..self.0).map(|number| (key(number), value(number, 1))).collect()
    }

    fn snapshot(&self) -> Vec<u8> {
        let file = EtcdFile {
            revisions: self,
            compacted: Revision::new(0),
            applied: LogIndex::new(7),
            term: Term::new(2),
            leases: &[],
            alarms: &[],
            members: &[],
            version: "3.6.0",
            origin: &[],
        };
        let mut bytes = Vec::new();
        file.write(&file.plan().unwrap(), &mut bytes).unwrap();
        with_sum(bytes)
    }
}

impl RevisionSource for History {
    fn walk(
        &self,
        visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        let mut revision = 1;
        let mut change = |number: u32, value: Option<Vec<u8>>| {
            revision += 1;
            let tombstone = value.is_none();
            let value = value.unwrap_or_default().into();
            let key_value =
                &KeyValue { key: key(number).into(), value, ..KeyValue::default() }.encode_to_vec();
            visit(RevisionRow { main: Revision::new(revision), sub: 0, tombstone, key_value })
        };

        for round in 0..2 {
            for number in 0..self.0 {
                change(number, Some(value(number, round)))?;
            }
        }
        change(0, None)
    }
}

fn password(text: &str) -> Password {
    Token::parse(text).unwrap().password
}

fn stamp() -> BackupStamp {
    BackupStamp { cluster: ClusterId::new(0xc1), serial: 1_800_000_007, server: "pi-1".into() }
}

/// Packs a snapshot as the writer would if it had `announced` bytes.
fn packed_as(snapshot: &[u8], is_compressed: bool, announced: u64) -> Vec<u8> {
    let name = "etcd-snapshot-pi-1-1800000007";
    let packing = Packing { name, stamp: &stamp(), password: &password(TOKEN), is_compressed };
    let mut writer = ArchiveWriter::new(&packing, announced).unwrap();

    let mut file = Vec::new();
    for piece in snapshot.chunks(70_000) {
        file.extend(writer.push(piece).unwrap());
    }
    file.extend(writer.finish().unwrap());
    file
}

fn packed(snapshot: &[u8], is_compressed: bool) -> Vec<u8> {
    packed_as(snapshot, is_compressed, snapshot.len() as u64)
}

fn live_keys(file: &[u8], tokens: &[&str]) -> Result<Keys, DatabaseReadError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    std::fs::write(&path, file).unwrap();
    let file = host::env().disk.open(&path, Open::Read).unwrap();
    let passwords = Vec::from_iter(tokens.iter().copied().map(password));

    let mut database = snapshot::open_in_place(Path::new("backup"), file, &passwords)?;
    let mut keys = Keys::new();
    database.for_each_live(|_| true, |key, value| keys.push((key.to_vec(), value.to_vec())))?;
    Ok(keys)
}

fn label_of(file: &[u8]) -> BackupLabel {
    let index = |offset: u64| usize::try_from(offset).unwrap();
    let length = file.len() as u64;
    label::read(length, &|range| Ok(Box::new(&file[index(range.start)..index(range.end)]))).unwrap()
}

fn contains(file: &[u8], text: &[u8]) -> bool {
    file.windows(text.len()).any(|window| window == text)
}

#[test]
fn every_kind_of_file_has_the_same_keys_when_it_is_read_in_place() {
    // The snapshot has more blocks than stay in memory, and its tree has several branches.
    let history = History(400);
    let snapshot = history.snapshot();
    let zip64_bytes = 5 << 30;

    for (kind, file) in [
        ("encrypted", packed(&snapshot, false)),
        ("compressed and encrypted", packed(&snapshot, true)),
        ("encrypted, with Zip64", packed_as(&snapshot, false, zip64_bytes)),
        ("compressed and encrypted, with Zip64", packed_as(&snapshot, true, zip64_bytes)),
        ("compressed", zipped(&snapshot)),
        ("plain", snapshot.clone()),
    ] {
        assert!(live_keys(&file, &[OTHER_TOKEN, TOKEN]).unwrap() == history.live_keys(), "{kind}");
    }
}

#[test]
fn file_shows_only_its_label_and_is_hardly_larger() {
    let snapshot = History(3).snapshot();
    let file = packed(&snapshot, false);

    assert!(contains(&snapshot, &key(1)) && !contains(&file, &key(1)));
    assert!(file.len() * 100 <= snapshot.len() * 102, "{} of {}", file.len(), snapshot.len());
    assert_eq!(label_of(&file), stamp().into());
    assert_eq!(label_of(&packed_as(&snapshot, true, 5 << 30)), stamp().into());
    assert_eq!(label_of(&file[..file.len() / 2]), BackupLabel::Snapshot, "truncated");

    let header = String::from_utf8_lossy(&file[..300]);
    let stanza = header.lines().find(|line| line.starts_with("-> scrypt ")).unwrap();
    assert!(stanza.ends_with(" 13"), "the work factor is fixed: {stanza}");
}

#[test]
fn other_token_is_not_reported_as_damage() {
    let file = packed(&History(3).snapshot(), false);
    for tokens in [&[][..], &[OTHER_TOKEN]] {
        let error = live_keys(&file, tokens).unwrap_err();
        assert!(matches!(error, DatabaseReadError::WrongToken { .. }), "{error}");
    }
}

/// Returns positions all over a file, and close together in the headers at both of its ends.
fn positions(length: usize) -> impl Iterator<Item = usize> {
    let start = (0..260).step_by(5);
    let end = (length - 220..length).step_by(5);
    start.chain((260..length).step_by(length / 15)).chain(end)
}

/// Asserts that a changed file is reported as damaged, or has the right keys. Some fields of the
/// archive's headers, such as the date, are not used. Returns whether it was reported.
fn is_reported_as_damaged(file: &[u8], history: &History, position: usize) -> bool {
    match live_keys(file, &[TOKEN]) {
        Ok(keys) => {
            assert!(keys == history.live_keys(), "at {position}");
            false
        }
        Err(DatabaseReadError::Foreign { .. } | DatabaseReadError::Bolt { .. }) => true,
        Err(error) => panic!("at {position}: {error}"),
    }
}

#[test]
fn flipped_bit_gives_the_right_keys_or_is_reported_as_damage() {
    let history = History(30);
    for is_compressed in [false, true] {
        let intact = packed(&history.snapshot(), is_compressed);
        for position in positions(intact.len()) {
            let mut file = intact.clone();
            file[position] ^= 1;

            let is_reported = is_reported_as_damaged(&file, &history, position);
            let is_in_header = position < 100 || position >= intact.len() - 220;
            assert!(is_reported || is_in_header, "at {position}");
        }
    }
}

#[test]
fn file_that_lacks_bytes_gives_the_right_keys_or_is_reported_as_damage() {
    let history = History(30);
    let intact = packed(&history.snapshot(), false);

    for position in positions(intact.len()) {
        let truncated = intact[..position].to_vec();
        let with_gap = [&intact[..position], &intact[position + 1..]].concat();
        for file in [truncated, with_gap] {
            let is_reported = is_reported_as_damaged(&file, &history, position);
            assert!(is_reported || position >= intact.len() - 220, "at {position}");
        }
    }
}
