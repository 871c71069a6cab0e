//! A data directory that is missing, in use, owned by another user, unreadable or damaged. The
//! server must name the file, print a fix, exit with the right status, and change nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::timings::SMALL;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use prost::Message;
use tempfile::TempDir;

use crate::support::client;
use crate::support::events::{EventId, assert_mentions, find};
use crate::support::machine::program;
use crate::support::process::free_ports;
use crate::support::require;
use crate::support::{Endpoint, TlsFiles};

const READY: &str = " event=Ready";
const FAILED: i32 = 1;
const CONFIGURATION: i32 = 78;

/// The timeout for a server to exit or to become ready.
const TIMEOUT: Duration = crate::support::HANG_TIMEOUT;

/// The uid of `nobody`.
const OTHER_USER: u32 = 65_534;

/// The result of one start.
struct Ended {
    /// The exit status, or `None` if the server became ready and the test stopped it.
    status: Option<i32>,
    printed: String,
}

/// A function that uses a ready server before the test stops it.
type WhileServing<'a> = &'a dyn Fn(&Endpoint);

/// A start of the server on a directory.
struct Start<'a> {
    db_dir: &'a Path,
    ports: [u16; 3],
    user: Option<u32>,
    serving: WhileServing<'a>,
}

impl<'a> Start<'a> {
    fn on(db_dir: &'a Path) -> Self {
        Self { db_dir, ports: free_ports(), user: None, serving: &|_| () }
    }

    fn command(&self, log: &Path) -> Command {
        let [client, peer, metrics] = self.ports;
        let mut command = program();
        command
            .env(SMALL, "1")
            .arg("server")
            .arg("--db-dir")
            .arg(self.db_dir)
            .args(["--client-listen", &format!("127.0.0.1:{client}")])
            .args(["--peer-listen", &format!("127.0.0.1:{peer}")])
            .args(["--metrics-listen", &format!("127.0.0.1:{metrics}")])
            .stdin(Stdio::null())
            .stdout(fs::File::create(log).unwrap())
            .stderr(fs::File::options().append(true).open(log).unwrap());
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command
    }

    fn endpoint(&self) -> Endpoint {
        let tls = self.db_dir.join("tls");
        let [client, _, metrics] = self.ports.map(|port| format!("127.0.0.1:{port}"));
        let (ca, certificate) = (tls.join("ca.crt"), tls.join("client.crt"));
        let tls = TlsFiles { ca, certificate, key: tls.join("client.key") };
        Endpoint { address: client, metrics_address: metrics, tls: Some(tls) }
    }

    /// Starts the server, and waits until it exits. A server that becomes ready is stopped.
    fn run(&self) -> Ended {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut child = self.command(&log).spawn().unwrap();
        let deadline = Instant::now() + TIMEOUT;
        let mut served = false;
        loop {
            let printed = || fs::read_to_string(&log).unwrap();
            if let Some(status) = child.try_wait().unwrap() {
                let printed = printed();
                assert!(!printed.contains("panicked"), "{printed}");
                if served {
                    assert_eq!(status.code(), Some(0), "{printed}");
                    return Ended { status: None, printed };
                }
                return Ended { status: Some(status.code().expect("an exit code")), printed };
            }
            if !served && printed().contains(READY) {
                served = true;
                (self.serving)(&self.endpoint());
                let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
                signal::kill(pid, Signal::SIGTERM).unwrap();
            }
            if deadline < Instant::now() {
                child.kill().unwrap();
                child.wait().unwrap();
                panic!("neither ended nor served: {}", printed());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Sends one gRPC request as a valid client.
fn call(endpoint: &Endpoint, path: &str, message: &impl Message) -> Bytes {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let channel = client::channel(endpoint).await.unwrap();
        client::call(&channel, path, message.encode_to_vec().into()).await.unwrap()
    })
}

fn write(endpoint: &Endpoint) {
    for key in KEYS {
        let key = Bytes::from_static(key.as_bytes());
        let put = pb::PutRequest { value: key.clone(), key, ..Default::default() };
        call(endpoint, "/etcdserverpb.KV/Put", &put);
    }
}

/// Asserts that every key of [`write`] is present.
fn read(endpoint: &Endpoint) {
    for key in KEYS {
        let key = Bytes::from_static(key.as_bytes());
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let found = call(endpoint, "/etcdserverpb.KV/Range", &get);
        let found = pb::RangeResponse::decode(found).unwrap();
        assert!(found.kvs.len() == 1 && found.kvs[0].value == key, "lost {key:?}");
    }
}

fn write_and_read(endpoint: &Endpoint) {
    write(endpoint);
    read(endpoint);
}

const KEYS: [&str; 3] = ["first", "second", "third"];

/// Returns a data directory on which a server has stored three keys and stopped.
fn pristine() -> &'static Path {
    static USED: OnceLock<PathBuf> = OnceLock::new();
    USED.get_or_init(|| {
        // All tests share this directory, so none of them removes it. The next run does.
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("abuse-directory");
        drop(fs::remove_dir_all(&dir));
        let wal = dir.join("wal");
        let first = Start { serving: &write, ..Start::on(&dir) }.run();
        assert_eq!(first.status, None, "{}", first.printed);
        // The second start reads the keys, and runs until it has preallocated a spare log slot.
        let wait_for_spare = |endpoint: &Endpoint| {
            read(endpoint);
            let deadline = Instant::now() + TIMEOUT;
            while spare_header(&wal).is_none() {
                assert!(Instant::now() < deadline, "no slot is filled ahead");
                std::thread::sleep(Duration::from_millis(20));
            }
        };
        let second = Start { serving: &wait_for_spare, ..Start::on(&dir) }.run();
        assert_eq!(second.status, None, "{}", second.printed);
        dir
    })
}

/// Returns the header block of a log slot that is still unused.
fn spare_header(wal: &Path) -> Option<Vec<u8>> {
    const SPARE: &[u8] = &[2, 0, 0, 0];
    let slots = wal.read_dir().ok()?.map(|entry| entry.unwrap().path());
    let mut headers = slots.filter_map(|path| {
        let mut block = vec![0; 4_096];
        fs::File::open(path).ok()?.read_exact(&mut block).ok()?;
        Some(block)
    });
    headers.find(|block| block.starts_with(b"K3SWALS1") && &block[12..16] == SPARE)
}

/// Returns a copy of [`pristine`], in the subdirectory `db`.
fn used() -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_all(pristine(), &copy.path().join("db"));
    copy
}

/// Changes the owner of a path recursively.
fn change_owner(path: &Path, user: u32) {
    let owner = format!("{user}:{user}");
    assert!(Command::new("chown").arg("-R").arg(owner).arg(path).status().unwrap().success());
}

/// Copies a file or directory with its holes, modes and owners.
fn copy_all(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    let cp = cp.args(["-a", "--sparse=always", "-T"]).arg(from).arg(to);
    assert!(cp.status().unwrap().success());
}

/// Returns the path, mode and content of everything under a directory.
fn contents(dir: &Path) -> Vec<(PathBuf, u32, Vec<u8>)> {
    let mut found = Vec::new();
    let Ok(entries) = dir.read_dir() else { return found };
    for entry in entries {
        let path = entry.unwrap().path();
        let mode = fs::symlink_metadata(&path).unwrap().permissions().mode();
        if path.is_dir() {
            found.extend(contents(&path));
            found.push((path, mode, Vec::new()));
        } else {
            let bytes = fs::read(&path).unwrap();
            found.push((path, mode, bytes));
        }
    }
    found.sort();
    found
}

/// Asserts that the start exits with this status, and that its output has these fragments and a
/// fix.
fn refused(start: &Start<'_>, status: i32, words: &[&str]) {
    let ended = start.run();
    let printed = &ended.printed;
    assert_eq!(ended.status, Some(status), "{printed}");
    for word in words {
        assert!(printed.contains(word), "expected {word:?} in:\n{printed}");
    }
    assert!(printed.contains("fix: "), "no fix in:\n{printed}");
}

/// Damages a used directory, and expects a refusal with these fragments. Then restores only the
/// damaged files, and checks that the server still has all keys.
fn refused_when(damage: impl FnOnce(&Path), words: &[&str]) {
    refused_as(FAILED, damage, words);
}

fn refused_as(status: i32, damage: impl FnOnce(&Path), words: &[&str]) {
    let dir = used();
    let db = dir.path().join("db");
    damage(&db);
    let damaged = difference(pristine(), &db);
    assert!(!damaged.is_empty(), "nothing is damaged");

    refused(&Start::on(&db), status, words);

    for path in damaged {
        let (good, bad) = (pristine().join(&path), db.join(&path));
        drop(fs::remove_file(&bad));
        drop(fs::remove_dir_all(&bad));
        if good.exists() {
            copy_all(&good, &bad);
        }
    }
    let again = Start { serving: &read, ..Start::on(&db) }.run();
    assert_eq!(again.status, None, "after all was put right: {}", again.printed);
}

/// Returns the relative paths that differ between two directories.
fn difference(one: &Path, other: &Path) -> Vec<PathBuf> {
    let listed = |dir: &Path| -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        let all = contents(dir).into_iter();
        all.map(|(path, mode, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), (mode, bytes)))
            .collect()
    };
    let (one, other) = (listed(one), listed(other));
    let names: BTreeSet<_> = one.keys().chain(other.keys()).cloned().collect();
    names.into_iter().filter(|name| one.get(name) != other.get(name)).collect()
}

/// Damages a used directory, and checks that the server still starts and has all keys.
fn served_when(damage: impl FnOnce(&Path)) {
    let dir = used();
    let db = dir.path().join("db");
    damage(&db);
    let ended = Start { serving: &read, ..Start::on(&db) }.run();
    assert_eq!(ended.status, None, "{}", ended.printed);
}

fn garble(path: &Path, from: usize, bytes: usize) {
    let mut content = fs::read(path).unwrap();
    let end = (from + bytes).min(content.len());
    for (at, byte) in content[from..end].iter_mut().enumerate() {
        *byte = (at * 167 % 251) as u8;
    }
    fs::write(path, content).unwrap();
}

fn truncate(path: &Path, bytes: u64) {
    fs::File::options().write(true).open(path).unwrap().set_len(bytes).unwrap();
}

#[test]
fn db_dir_that_is_a_file_is_a_mistake_in_the_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "precious").unwrap();

    refused(&Start::on(&file), CONFIGURATION, &[file.to_str().unwrap()]);
    refused(&Start::on(&file.join("below")), CONFIGURATION, &[file.to_str().unwrap()]);

    assert_eq!(fs::read(&file).unwrap(), b"precious");
}

#[test]
fn db_dir_that_cannot_be_made_or_entered_is_named() {
    let nowhere = Path::new("/proc/k3s-server/db");
    refused(&Start::on(nowhere), FAILED, &["/proc/k3s-server/db"]);
}

#[test]
fn one_directory_serves_one_server() {
    let dir = tempfile::tempdir().unwrap();
    let db = dir.path().join("db");
    let log = dir.path().join("first.log");
    let first = Start::on(&db);
    let mut holder = first.command(&log).spawn().unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !fs::read_to_string(&log).unwrap().contains(READY) {
        assert!(Instant::now() < deadline, "the first server does not serve");
        std::thread::sleep(Duration::from_millis(10));
    }

    // The first server is writing to the directory, so the test does not compare its contents.
    let second = Start::on(&db).run();
    let (other, third) = (dir.path().join("other"), dir.path().join("third"));
    let same_ports = Start { ports: first.ports, ..Start::on(&other) }.run();
    let [_, peer, metrics] = free_ports();
    let same_client_port =
        Start { ports: [first.ports[0], peer, metrics], ..Start::on(&third) }.run();

    assert_eq!(second.status, Some(FAILED), "{}", second.printed);
    assert_mentions(&second.printed, &[db.to_str().unwrap(), "fix: "]);
    for taken in [same_ports, same_client_port] {
        assert_eq!(taken.status, Some(FAILED), "{}", taken.printed);
        assert_mentions(&taken.printed, &["`k3s-server`", "fix: ", "ss -ltnp"]);
    }
    assert!(!other.exists() && !third.exists(), "a directory was made for nothing");
    assert!(holder.try_wait().unwrap().is_none(), "the first server is gone");
    holder.kill().unwrap();
    holder.wait().unwrap();
}

#[test]
fn as_root_directory_of_another_user_is_named_and_left_alone() {
    require::root();
    let dir = used();
    let db = dir.path().join("db");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let start = Start { user: Some(OTHER_USER), ..Start::on(&db) };
    refused(&start, FAILED, &[db.to_str().unwrap(), "Permission denied"]);

    // The user owns the directory, but not one file in it.
    for (file, words) in [
        ("node.json", "node.json"),
        ("state.redb", "state.redb"),
        ("wal/slot-00.wal", "slot-00.wal"),
        ("tls/server.key", "tls/server.key"),
    ] {
        let dir = used();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let db = dir.path().join("db");
        change_owner(&db, OTHER_USER);
        change_owner(&db.join(file), 0);
        let start = Start { user: Some(OTHER_USER), ..Start::on(&db) };
        refused(&start, FAILED, &[words, "Permission denied"]);
    }
}

/// The service account could not read files that root had created there.
#[test]
fn as_root_commands_leave_the_directory_of_the_service_account_alone() {
    require::root();
    let dir = used();
    let db = dir.path().join("db");
    change_owner(&db, OTHER_USER);
    refused(&Start::on(&db), CONFIGURATION, &["runuser -u"]);
}

#[test]
fn damaged_identity_is_rebuilt_and_a_foreign_one_is_named() {
    let file = |db: &Path| db.join("node.json");
    served_when(|db| fs::write(file(db), "garbage").unwrap());
    served_when(|db| truncate(&file(db), 1 << 20));
    served_when(|db| fs::remove_file(file(db)).unwrap());
    // A restart cannot help, because the data needs another release.
    refused_as(
        CONFIGURATION,
        |db| {
            let text = fs::read_to_string(file(db)).unwrap();
            fs::write(file(db), text.replace("\"format\": 2", "\"format\": 9")).unwrap();
        },
        &["node.json", "code=data-format-too-new"],
    );
    let other = used_by_another();
    refused_when(
        |db| copy_all(&other.path().join("db/node.json"), &file(db)),
        &[&identity(&other.path().join("db"), "cluster"), &identity(pristine(), "cluster")],
    );
}

/// Returns the `node` or `cluster` id of a data directory, as error messages print it.
fn identity(db: &Path, field: &str) -> String {
    let json: serde_json::Value =
        serde_json::from_slice(&fs::read(db.join("node.json")).unwrap()).unwrap();
    json[field].as_str().unwrap().trim_start_matches('0').to_owned()
}

/// Returns a data directory of another cluster.
fn used_by_another() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let ended = Start::on(&dir.path().join("db")).run();
    assert_eq!(ended.status, None, "{}", ended.printed);
    dir
}

#[test]
fn damaged_state_is_named() {
    let file = |db: &Path| db.join("state.redb");
    refused_when(|db| garble(&file(db), 4_096, 65_536), &["state.redb"]);
    refused_when(|db| garble(&file(db), 0, 8_192), &["state.redb"]);
    refused_when(|db| truncate(&file(db), 5_000), &["state.redb"]);
    refused_when(|db| truncate(&file(db), 300_000), &["state.redb"]);
    let other = used_by_another();
    refused_when(
        |db| copy_all(&other.path().join("db/state.redb"), &file(db)),
        &[&identity(&other.path().join("db"), "cluster")],
    );
}

/// The server recovers files that have a second copy, and rebuilds the state from a complete log.
#[test]
fn recoverable_files_are_rebuilt() {
    let state = |db: &Path| db.join("state.redb");
    served_when(|db| garble(&state(db), 0, 4_096));
    served_when(|db| garble(&state(db), 4_096, 4_096));
    served_when(|db| truncate(&state(db), 0));
    served_when(|db| fs::remove_file(state(db)).unwrap());
    served_when(|db| fs::remove_file(db.join("lock")).unwrap());
    // The operator may keep the CA's key elsewhere, and nothing needs a signature now.
    served_when(|db| fs::remove_file(db.join("tls/ca.key")).unwrap());
    served_when(|db| fs::write(db.join("tls/server.crt.tmp"), "half").unwrap());
}

#[test]
fn damaged_log_is_named() {
    let slot = |db: &Path| db.join("wal/slot-00.wal");
    refused_when(|db| garble(&slot(db), 0, 4_096), &["slot-00.wal", "byte 0"]);
    refused_when(|db| truncate(&slot(db), 10_000), &["slot-00.wal", "8388608"]);
    let inconsistent = ["code=data-directory-inconsistent"];
    refused_when(|db| fs::remove_file(slot(db)).unwrap(), &inconsistent);
    refused_when(|db| fs::remove_dir_all(db.join("wal")).unwrap(), &inconsistent);
    refused_when(
        |db| {
            fs::remove_dir_all(db.join("wal")).unwrap();
            fs::write(db.join("wal"), "").unwrap();
        },
        &["db/wal", "Not a directory"],
    );
    let other = used_by_another();
    refused_when(
        |db| copy_all(&other.path().join("db/wal/slot-00.wal"), &slot(db)),
        &["slot-00.wal", &identity(&other.path().join("db"), "node")],
    );
}

/// The state already contains the damaged frame's entries, and no other node relies on this log.
#[test]
fn log_damage_that_the_state_covers_is_repaired() {
    for frame in [1, 2, 4] {
        let dir = used();
        let db = dir.path().join("db");
        garble(&db.join("wal/slot-00.wal"), frame * 4_096, 4_096);
        let ended = Start { serving: &read, ..Start::on(&db) }.run();
        assert_eq!(ended.status, None, "{}", ended.printed);
        let position = ["slot-00.wal", &(frame * 4_096).to_string()];
        let entries = find(&ended.printed, EventId::LogStartedOver, &position);
        assert_eq!(entries.len(), 1, "{}", ended.printed);
        // The repaired log accepts writes like any other.
        let again = Start { serving: &write_and_read, ..Start::on(&db) }.run();
        assert_eq!(again.status, None, "{}", again.printed);
        assert_eq!(find(&again.printed, EventId::LogStartedOver, &[]), [""; 0]);
        let again = Start { serving: &read, ..Start::on(&db) }.run();
        assert_eq!(again.status, None, "{}", again.printed);
    }
}

/// An SD card may return an old version of a block. An old slot header would hide a whole segment.
#[test]
fn a_log_whose_header_went_back_in_time_is_not_taken_for_empty() {
    refused_when(
        |db| {
            let header = spare_header(&db.join("wal")).unwrap();
            let slot = db.join("wal/slot-00.wal");
            let mut content = fs::read(&slot).unwrap();
            content[..4_096].copy_from_slice(&header);
            fs::write(slot, content).unwrap();
        },
        &["slot-00.wal", "byte 0", "segment 1"],
    );
}

#[test]
fn damaged_certificates_are_issued_again_or_named() {
    let tls = |db: &Path, name: &str| db.join("tls").join(name);
    served_when(|db| {
        truncate(&tls(db, "server.crt"), 1 << 20);
        garble(&tls(db, "client.crt"), 100, 40);
        fs::remove_file(tls(db, "peer.key")).unwrap();
    });
    refused_when(|db| truncate(&tls(db, "ca.crt"), 1 << 20), &["tls/ca.crt", "1048576"]);
    refused_when(|db| garble(&tls(db, "ca.crt"), 100, 40), &["tls/ca.crt"]);
    refused_when(|db| fs::write(tls(db, "ca.key"), "x").unwrap(), &["tls/ca.key"]);
    for name in ["ca.key", "server.key", "peer.key"] {
        let path = format!("tls/{name}");
        let open = fs::Permissions::from_mode(0o644);
        refused_when(
            |db| fs::set_permissions(tls(db, name), open).unwrap(),
            &[&path, "0644", "0600"],
        );
    }
    refused_when(|db| fs::remove_file(tls(db, "ca.crt")).unwrap(), &["tls/ca.crt"]);
    refused_when(
        |db| copy_all(&tls(db, "peer.key"), &tls(db, "server.key")),
        &["tls/server.crt", "tls/server.key"],
    );
    refused_when(
        |db| {
            for kind in ["crt", "key"] {
                let name = |role: &str| format!("{role}.{kind}");
                fs::copy(tls(db, &name("peer")), tls(db, &name("server"))).unwrap();
            }
        },
        &["tls/server.crt"],
    );
}

/// A write that was acknowledged after the last checkpoint exists only in the log.
#[test]
fn damage_that_hides_a_write_is_repaired_only_with_consent() {
    let dir = used();
    let (db, crashed) = (dir.path().join("db"), dir.path().join("crashed"));
    // The copy is what a power cut would leave: the log has the write, but the last checkpoint does
    // not.
    let write_and_copy = |endpoint: &Endpoint| {
        let put = pb::PutRequest { key: Bytes::from_static(b"last"), ..Default::default() };
        call(endpoint, "/etcdserverpb.KV/Put", &put);
        call(endpoint, "/etcdserverpb.KV/Put", &put);
        copy_all(&db, &crashed);
    };
    let ended = Start { serving: &write_and_copy, ..Start::on(&db) }.run();
    assert_eq!(ended.status, None, "{}", ended.printed);
    let slot = crashed.join("wal/slot-00.wal");
    let content = fs::read(&slot).unwrap();
    let used = content.chunks(4_096).take_while(|block| block.iter().any(|b| *b != 0)).count();
    garble(&slot, (used - 2) * 4_096, 4_096);

    refused(&Start::on(&crashed), FAILED, &["slot-00.wal", "wal repair"]);
    let repair = |flags: &[&str]| {
        let output = program().args(["wal", "repair"]).args(flags).arg(&crashed).output();
        let output = output.unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let before = contents(&crashed.join("wal"));
    let (status, out, err) = repair(&[]);
    assert_eq!(status, Some(1), "{out}{err}");
    assert_mentions(&out, &["slot-00.wal", "\nlost: "]);
    assert!(err.contains("--accept-data-loss"), "{err}");
    assert!(contents(&crashed.join("wal")) == before, "the log was changed without consent");

    let (status, out, err) = repair(&["--accept-data-loss"]);
    assert_eq!(status, Some(0), "{out}{err}");
    let quarantined_slot = crashed.join("wal.damaged-1/slot-00.wal");
    assert!(out.contains("wal.damaged-1") && quarantined_slot.exists(), "{out}");
    let repaired = contents(&crashed.join("wal"));
    let (status, out, err) = repair(&[]);
    assert_eq!(status, Some(0), "{out}{err}");
    assert!(contents(&crashed.join("wal")) == repaired, "a whole log was changed");
    let again = Start { serving: &write_and_read, ..Start::on(&crashed) }.run();
    assert_eq!(again.status, None, "{}", again.printed);
}
