//! End-to-end tests of the import: datastores built by kine's and etcd's rules, power cuts, and
//! corrupt or foreign files.

use std::collections::BTreeMap;
use std::io::{BufReader, Cursor, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use expect_test::expect;
use prost::Message;
use rusqlite::Connection;

use super::error::ImportError;
use super::protocol::{ReplyHeader, RootSide, serve_files};
use super::unprivileged_side::{ImportOutcome, Importer};
use super::*;
use crate::conversion::description::{DatastoreKind, SourceDescription, SourceFileInfo};
use crate::conversion::source::SourceReadError;
use crate::conversion::{ConversionError, ConversionProgress, stage};
use crate::etcd_file::bolt::WriteError;
use crate::etcd_file::buckets::{EtcdFile, RevisionRow, RevisionSource};
use crate::etcd_file::snapshot::tests::{with_sum, zipped};
use k3s_server_base::env::host::{self, HostDisk};
use k3s_server_base::env::{Disk, Env, Open};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::testkit::disk::{DiskOperation, Fate, Fault, changes, random};
use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random, WatchedDisk};
use k3s_server_base::types::{LeaseId, LogId, LogIndex, Revision, Term};
use k3s_server_cluster::identity::{Identity, MembershipPhase};
use k3s_server_store::mvcc::{DrainOn, KeyRange, LeaseRecord, Store, StoreOptions, StoreView};
use k3s_server_store::wal;

mod losses;

type Files = Vec<(&'static str, Vec<u8>)>;

fn offer(kind: DatastoreKind, files: &Files) -> SourceDescription {
    let offered = |(name, bytes): &(&str, Vec<u8>)| SourceFileInfo {
        name: (*name).to_owned(),
        bytes: bytes.len() as u64,
        stamp: crc32c::crc32c(bytes).to_string(),
    };
    SourceDescription {
        kind,
        origin: "/k3s".into(),
        chosen: false,
        name: "pi-1".to_owned(),
        files: files.iter().map(offered).collect(),
    }
}

/// Runs both sides of an import, connected by pipes like the two processes.
fn import(
    env: &Env,
    dir: &Path,
    kind: DatastoreKind,
    files: &Files,
) -> Result<ImportOutcome, ImportError> {
    import_within(None, env, dir, kind, files, &mut |_| {})
}

fn import_within(
    quota: Option<u64>,
    env: &Env,
    dir: &Path,
    kind: DatastoreKind,
    files: &Files,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ImportOutcome, ImportError> {
    let word = ReplyHeader::Import(offer(kind, files));
    let mut contents: Vec<_> = files.iter().map(|(_, bytes)| Cursor::new(bytes.clone())).collect();
    let (words, mut to) = std::io::pipe().unwrap();
    let (request_reader, mut request_pipe) = std::io::pipe().unwrap();
    // Ignore the root side's error: a child that exits early returns its own.
    let root_side = std::thread::spawn(move || {
        drop(serve_files(
            &word,
            &mut contents,
            &mut to,
            &mut BufReader::new(request_reader),
            &mut |_| {},
        ));
    });
    let mut words = BufReader::new(words);
    let taken = testkit::wait(async {
        let mut importer =
            Importer { env, dir, drain: DrainOn::Thread, quota, passwords: &[], progress };
        importer.take(&mut RootSide { words: &mut words, request_pipe: &mut request_pipe }).await
    });
    drop((words, request_pipe));
    root_side.join().unwrap();
    taken
}

fn install(env: &Env, dir: &Path) -> Result<Option<stage::ConvertedState>, ConversionError> {
    testkit::wait(stage::install(env, dir))
}

/// Everything that a client sees.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seen {
    revision: i64,
    compacted: Option<i64>,
    /// Create and modification revision, version, lease, value.
    keys: BTreeMap<String, (i64, i64, i64, i64, Bytes)>,
    leases: BTreeMap<i64, i64>,
}

fn see(env: &Env, path: &Path) -> Seen {
    testkit::wait(async {
        let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(env, path, &options).unwrap();
        store.verify().unwrap();
        let view = store.read().unwrap();
        let all = view.scan(&KeyRange::From(Bytes::new()), view.revision(), None).unwrap();
        let seen = Seen {
            revision: view.revision().get(),
            compacted: (0 < view.compacted_raw()).then_some(view.compacted_raw()),
            keys: all
                .kvs
                .into_iter()
                .map(|kv| {
                    let key = String::from_utf8(kv.key.to_vec()).unwrap();
                    let numbers = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
                    (key, (numbers.0, numbers.1, numbers.2, numbers.3, kv.value))
                })
                .collect(),
            leases: view.leases().unwrap().iter().map(|one| (one.id.get(), one.ttl_secs)).collect(),
        };
        drop(view);
        store.close().await.unwrap();
        seen
    })
}

// ---- SQLite ----

const SCHEMA: &str = "CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER, \
    deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB, old_value BLOB); \
    CREATE UNIQUE INDEX kine_name_prev_revision_uindex ON kine (name, prev_revision);";

/// A model of a kine datastore, together with what its clients should see.
struct KineModel {
    dir: tempfile::TempDir,
    connection: Connection,
    seen: Seen,
}

impl KineModel {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let connection = Connection::open(dir.path().join("state.db")).unwrap();
        connection.pragma_update(None, "journal_mode", "WAL").unwrap();
        connection.execute_batch(SCHEMA).unwrap();
        let mut model = Self { dir, connection, seen: Seen::default() };
        model.row("compact_rev_key", [1, 0, 0, 0, 0], Some(b""));
        model
    }

    /// Inserts a row. `numbers` holds created, deleted, create revision, previous revision and
    /// lease.
    fn row(&mut self, name: &str, numbers: [i64; 5], value: Option<&[u8]>) -> i64 {
        let [created, deleted, create, previous, lease] = numbers;
        self.connection
            .execute(
                "INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value) \
                 VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)",
                (name, created, deleted, create, previous, lease, value),
            )
            .unwrap();
        self.seen.revision = self.connection.last_insert_rowid();
        self.seen.revision
    }

    fn put(&mut self, key: &str, value: &[u8], lease: i64) {
        let old = self.seen.keys.get(key).map(|old| (old.0, old.1));
        let id = match old {
            Some((create, previous)) => self.row(key, [0, 0, create, previous, lease], Some(value)),
            None => {
                let sql = "SELECT MAX(id) FROM kine WHERE name = ?1";
                let last: Option<i64> =
                    self.connection.query_row(sql, [key], |row| row.get(0)).unwrap();
                self.row(key, [1, 0, 0, last.unwrap_or(0), lease], Some(value))
            }
        };
        let create = old.map_or(id, |(create, _)| create);
        let value = Bytes::copy_from_slice(value);
        self.seen.keys.insert(key.to_owned(), (create, id, 1, lease, value));
    }

    fn delete(&mut self, key: &str) {
        if let Some((create, previous, _, _, value)) = self.seen.keys.remove(key) {
            // Older releases keep the value and the create revision in a deletion's row.
            let (create, value) = if previous % 2 == 0 { (create, Some(value)) } else { (0, None) };
            self.row(key, [0, 1, create, previous, 0], value.as_deref());
        }
    }

    /// Inserts the filler row for a revision whose transaction was never committed.
    fn gap(&mut self) {
        let next = self.seen.revision + 1;
        self.row(&format!("gap-{next}"), [0, 1, 0, 0, 0], None);
    }

    fn compact(&mut self, to: i64) {
        let delete = "DELETE FROM kine WHERE id IN (SELECT prev_revision FROM kine WHERE name != 'compact_rev_key' \
            AND prev_revision != 0 AND id <= ?1 UNION SELECT id FROM kine WHERE deleted != 0 AND id <= ?1)";
        self.connection.execute(delete, [to]).unwrap();
        let note = "UPDATE kine SET prev_revision = ?1 WHERE name = 'compact_rev_key'";
        self.connection.execute(note, [to]).unwrap();
        self.seen.compacted = Some(to);
    }

    /// Returns the files as they would be after K3s was killed.
    fn files(&self) -> Files {
        let read = |name: &str| std::fs::read(self.dir.path().join(name)).unwrap();
        vec![("sqlite.db", read("state.db")), ("sqlite.db-wal", read("state.db-wal"))]
    }

    /// Returns what clients must see after the import.
    fn expected(self) -> Seen {
        let mut seen = self.seen;
        let leases = seen.keys.values().map(|key| key.3).filter(|lease| *lease != 0);
        seen.leases = leases.map(|lease| (lease, lease)).collect();
        seen
    }
}

#[test]
fn random_kine_histories_look_the_same_to_clients_after_the_import() {
    for seed in 0..24 {
        let mut random = Random::new(seed);
        let mut model = KineModel::new();
        for _ in 0..200 + random.below(400) {
            let key = format!("/registry/things/{}", random.below(30));
            match random.below(20) {
                0..=12 => {
                    let most = if random.percent(3) { 70_000 } else { 300 };
                    let length = random.index(most);
                    let lease = if random.percent(20) { 15 + 45 * random.below(2) } else { 0 };
                    model.put(&key, &random.noise(length), i64::try_from(lease).unwrap());
                }
                13..=17 => model.delete(&key),
                18 => model.gap(),
                _ => {
                    let to = model.seen.revision - i64::try_from(random.below(50)).unwrap();
                    if model.seen.compacted.unwrap_or(1) < to {
                        model.compact(to);
                    }
                }
            }
        }
        // Some keys are outside `/registry/`.
        model.put("/bootstrap/0917b13a9091", b"", 0);
        let dir = tempfile::tempdir().unwrap();
        let taken =
            import(&host::env(), dir.path(), DatastoreKind::Sqlite, &model.files()).unwrap();
        assert!(matches!(taken, ImportOutcome::Ready(_)), "seed {seed}: {taken:?}");
        install(&host::env(), dir.path()).unwrap().unwrap();
        let expected = model.expected();
        assert_eq!(see(&host::env(), &dir.path().join("state.redb")), expected, "seed {seed}");
    }
}

/// kine renames the API server's `compact_rev_key` to avoid a clash with its own, and stores it in
/// one of two formats.
#[test]
fn api_servers_compaction_key_is_imported_under_its_client_name() {
    for (stored, version, value) in [("7|2500", 7, "2500"), ("7", 7, "0")] {
        let mut model = KineModel::new();
        model.put("compact_rev_key_apiserver", stored.as_bytes(), 0);
        let dir = tempfile::tempdir().unwrap();
        import(&host::env(), dir.path(), DatastoreKind::Sqlite, &model.files()).unwrap();
        install(&host::env(), dir.path()).unwrap();
        let seen = see(&host::env(), &dir.path().join("state.redb"));
        let expected = (2, 2, version, 0, Bytes::copy_from_slice(value.as_bytes()));
        assert_eq!(seen.keys, BTreeMap::from([("compact_rev_key".to_owned(), expected)]));
    }
}

#[test]
fn watch_from_before_the_import_can_resume_after_it() {
    let mut model = KineModel::new();
    for value in ["one", "two", "three"] {
        model.put("/registry/pods/a", value.as_bytes(), 0);
    }
    model.delete("/registry/pods/a");
    let dir = tempfile::tempdir().unwrap();
    import(&host::env(), dir.path(), DatastoreKind::Sqlite, &model.files()).unwrap();
    install(&host::env(), dir.path()).unwrap();
    testkit::wait(async {
        let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state.redb"), &options).unwrap();
        let view = store.read().unwrap();
        let (events, _) = view.events(Revision::new(3), None, 1 << 20).unwrap();
        let revisions: Vec<i64> = events.iter().map(|event| event.revision.get()).collect();
        assert_eq!(revisions, [3, 4, 5]);
        // An API server ends a watch whose updates lack the previous value.
        let before = view.previous(b"/registry/pods/a", Revision::new(4)).unwrap().unwrap();
        assert_eq!(before.value, "two");
        drop(view);
        store.close().await.unwrap();
    });
}

// ---- etcd ----

/// A history with a key at its third version, a key with a lease, and a deleted key.
struct History;

fn rows() -> Vec<(i64, bool, KeyValue)> {
    let put = |main, key: &'static str, create_revision, version, lease| {
        let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::from(vec![b'v'; 2_000]));
        (main, false, KeyValue { key, create_revision, mod_revision: main, version, value, lease })
    };
    let gone = KeyValue { key: Bytes::from_static(b"gone"), ..KeyValue::default() };
    vec![
        put(4, "k3s/apiaddresses", 2, 3, 0),
        put(5, "gone", 5, 1, 0),
        put(6, "/registry/events/e", 6, 1, 99),
        (7, true, gone),
    ]
}

impl RevisionSource for History {
    fn walk(
        &self,
        visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        for (main, tombstone, kv) in rows() {
            let key_value = kv.encode_to_vec();
            visit(RevisionRow {
                main: Revision::new(main),
                sub: 0,
                tombstone,
                key_value: &key_value,
            })?;
        }
        Ok(())
    }
}

pub(crate) fn database(applied: u64) -> Vec<u8> {
    let file = EtcdFile {
        revisions: &History,
        compacted: Revision::new(4),
        applied: LogIndex::new(applied),
        term: Term::new(3),
        leases: &[LeaseRecord { id: LeaseId::new(99), ttl_secs: 3_660, remaining_secs: 0 }],
        alarms: &[],
        members: &[],
        version: "3.6.0",
        origin: &[],
    };
    let mut bytes = Vec::new();
    file.write(&file.plan().unwrap(), &mut bytes).unwrap();
    bytes
}

/// Encodes one record of etcd's log, and returns it with the chained CRC.
fn record(kind: u8, data: &[u8], sum: u32) -> (Vec<u8>, u32) {
    let sum = if kind == 4 { sum } else { crc32c::crc32c_append(sum, data) };
    let mut message = vec![8, kind, 16];
    prost::encoding::encode_varint(u64::from(sum), &mut message);
    message.push(26);
    prost::encoding::encode_varint(data.len() as u64, &mut message);
    message.extend_from_slice(data);
    let padding = (8 - message.len() % 8) % 8;
    let mut head = message.len() as u64;
    if padding != 0 {
        head |= (0x80 | padding as u64) << 56;
    }
    message.resize(message.len() + padding, 0);
    ([head.to_le_bytes().to_vec(), message].concat(), sum)
}

/// Builds a log whose entries each write one key. The last entry is overwritten in a later term.
fn log() -> Vec<u8> {
    let put = |index: u64, term: u64, value: &str| {
        let put = k3s_server_base::proto::etcdserverpb::PutRequest {
            key: Bytes::from_static(b"late"),
            value: Bytes::copy_from_slice(value.as_bytes()),
            ..Default::default()
        }
        .encode_to_vec();
        let mut request = vec![34];
        prost::encoding::encode_varint(put.len() as u64, &mut request);
        request.extend(put);
        etcd_log::EtcdLogEntry { kind: 0, term, index, data: Some(request.into()) }.encode_to_vec()
    };
    let (mut bytes, mut sum) = record(4, b"", 0);
    for entry in [put(9, 3, "old"), put(10, 3, "ten"), put(11, 3, "never"), put(11, 4, "eleven")] {
        let (record, next) = record(2, &entry, sum);
        bytes.extend(record);
        sum = next;
    }
    bytes.resize(40_000, 0);
    bytes
}

const LOG: &str = "0000000000000000-0000000000000000.wal";

fn expected_of_etcd() -> Seen {
    let value = Bytes::from(vec![b'v'; 2_000]);
    Seen {
        revision: 9,
        compacted: Some(4),
        keys: BTreeMap::from([
            ("/registry/events/e".to_owned(), (6, 6, 1, 99, value.clone())),
            ("k3s/apiaddresses".to_owned(), (2, 4, 3, 0, value)),
            ("late".to_owned(), (8, 9, 2, 0, Bytes::from_static(b"eleven"))),
        ]),
        leases: BTreeMap::from([(99, 3_660)]),
    }
}

#[test]
fn writes_that_exist_only_in_etcds_log_are_imported() {
    let dir = tempfile::tempdir().unwrap();
    let files = vec![("db", database(9)), (LOG, log())];
    import(&host::env(), dir.path(), DatastoreKind::Etcd, &files).unwrap();
    install(&host::env(), dir.path()).unwrap();
    assert_eq!(see(&host::env(), &dir.path().join("state.redb")), expected_of_etcd());
}

/// Asserts that a power cut and one more start resulted in a complete node.
fn check_node(disk: &FaultDisk, env: &Env, dir: &Path, what: &str) {
    let identity = Identity::load(env, dir).unwrap().expect(what);
    assert_eq!(identity.phase, MembershipPhase::Bootstrapping, "{what}");
    assert_eq!(see(env, &dir.join("state.redb")), expected_of_etcd(), "{what}");
    let log = wal::inspect::verify(&*env.disk, &dir.join("wal")).unwrap();
    let last = LogId { term: Term::new(4), leader: identity.node, index: LogIndex::new(11) };
    assert_eq!((log.damage.is_none(), log.state.last), (true, Some(last)), "{what}");
    let left: Vec<_> =
        disk.files().into_iter().filter(|path| path.to_string_lossy().contains("import")).collect();
    assert!(left.is_empty(), "{what}: {left:?}");
}

#[test]
fn import_interrupted_by_a_power_cut_at_any_step_is_completed_by_the_next_start() {
    let (dir, files) = (Path::new("db"), vec![("db", database(9)), (LOG, log())]);
    let start = |env: &Env| -> Result<(), ImportError> {
        import(env, dir, DatastoreKind::Etcd, &files)?;
        install(env, dir)?;
        Ok(())
    };
    let mut cuts = 0;
    for nth in 1.. {
        let mut cut = false;
        for crash_seed in 0..3 {
            let disk = FaultDisk::with_dir(dir);
            let env = testkit::env(&disk, &ManualClock::new(), nth);
            disk.fail(Fault::power_loss(nth));
            let first = start(&env);
            if first.is_ok() && !disk.has_failed() {
                break;
            }
            cut = true;
            match crash_seed {
                0 => disk.power_cut(|_| Fate::KEPT),
                1 => disk.power_cut(|_| Fate::LOST),
                _ => disk.power_cut(random(Random::new(nth))),
            }
            let what = format!("power lost at step {nth}, seed {crash_seed}");
            start(&env).unwrap_or_else(|error| panic!("{what}: {error}"));
            check_node(&disk, &env, dir, &what);
        }
        if !cut {
            break;
        }
        cuts += 1;
    }
    assert!(40 < cuts, "only {cuts} steps were cut");
}

/// Returns the host's disk, failing after `steps` operations. Everything written before then
/// persists.
pub(crate) fn ending_after(steps: u64) -> WatchedDisk {
    WatchedDisk::ending_after(HostDisk, steps, |step| step == DiskOperation::Open || changes(step))
}

/// This test uses the real disk, because SQLite reads the copy from it.
#[test]
fn sqlite_import_that_ends_at_any_step_is_finished_by_the_next_start() {
    let mut model = KineModel::new();
    for at in 0..20 {
        model.put(&format!("/registry/things/{}", at % 7), &[b'v'; 900], 3_660 * (at % 2));
    }
    model.delete("/registry/things/3");
    let (files, expected) = (model.files(), model.expected());
    let start = |env: &Env, dir: &Path| -> Result<(), ImportError> {
        import(env, dir, DatastoreKind::Sqlite, &files)?;
        install(env, dir)?;
        Ok(())
    };
    let mut steps = 0;
    loop {
        let dir = tempfile::tempdir().unwrap();
        let disk = ending_after(steps);
        let whole = start(&Env { disk: Arc::new(disk), ..host::env() }, dir.path()).is_ok();
        start(&host::env(), dir.path()).unwrap_or_else(|error| panic!("step {steps}: {error}"));
        let seen = see(&host::env(), &dir.path().join("state.redb"));
        assert_eq!(seen, expected, "ended at step {steps}");
        if whole {
            break;
        }
        steps += 1;
    }
    assert!(40 < steps, "only {steps} steps");
}

// ---- Damaged and foreign files ----

fn refused(kind: DatastoreKind, files: &Files) -> String {
    let dir = tempfile::tempdir().unwrap();
    let error = import(&host::env(), dir.path(), kind, files).unwrap_err();
    assert!(!dir.path().join("node.json").exists() && !dir.path().join("state.redb").exists());
    let text = error.to_string();
    text.replace(&dir.path().display().to_string(), "DIR")
}

#[test]
fn damaged_and_foreign_files_are_named_with_what_was_found() {
    let mut flipped = log();
    flipped[120] ^= 1;
    let message = refused(DatastoreKind::Etcd, &vec![("db", database(9)), (LOG, flipped)]);
    expect!["/k3s/member/wal/0000000000000000-0000000000000000.wal: found a wrong checksum, at byte 96, expected a write-ahead log without damage"].assert_eq(&message);
    let message = refused(DatastoreKind::Etcd, &vec![("db", database(5)), (LOG, log())]);
    expect!["/k3s/member/wal/0000000000000000-0000000000000000.wal: found entry 9 where 6 should follow, at byte 16, expected a write-ahead log without damage"].assert_eq(&message);
    let message = refused(DatastoreKind::Etcd, &vec![("db", b"x".repeat(9_000)), (LOG, log())]);
    expect!["/k3s/member/snap/db: not a bbolt file: found no valid meta page in 9000 bytes"]
        .assert_eq(&message);
    let message = refused(DatastoreKind::Sqlite, &vec![("sqlite.db", b"x".repeat(9_000))]);
    expect!["/k3s: file is not a database"].assert_eq(&message);
    let mut other = Vec::new();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("other.db");
    Connection::open(&path).unwrap().execute_batch("CREATE TABLE recipes (name TEXT)").unwrap();
    std::fs::File::open(path).unwrap().read_to_end(&mut other).unwrap();
    let message = refused(DatastoreKind::Sqlite, &vec![("sqlite.db", other)]);
    expect!["/k3s: found an SQLite file without a table `kine`, expected the datastore of K3s"]
        .assert_eq(&message);
}

#[test]
fn plain_and_compressed_snapshots_are_imported() {
    let snapshot = with_sum(database(9));
    for bytes in [zipped(&snapshot), snapshot] {
        let dir = tempfile::tempdir().unwrap();
        import(&host::env(), dir.path(), DatastoreKind::Snapshot, &vec![("snapshot", bytes)])
            .unwrap();
        install(&host::env(), dir.path()).unwrap();
        let seen = see(&host::env(), &dir.path().join("state.redb"));
        assert_eq!((seen.revision, seen.keys.len()), (7, 2));
    }
}
