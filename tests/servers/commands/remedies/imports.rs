//! Fixes for the datastore of a K3s that ran on this host before, and for its import.

use std::fs;
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use super::{assert_serves_data, failed_start, move_away, run, shell, template, text, with_data};
use crate::support::events::assert_mentions;
use crate::support::fixes::{expect_fix, quoted};
use crate::support::machine::Machine;

/// Returns a server whose K3s has a SQLite datastore with the key `kept`, and that file.
fn with_k3s(config: &str) -> (Machine, PathBuf) {
    let server = Machine::configured("pi-1", config);
    let data = server.config().with_file_name("k3s");
    server.set(&format!("data-dir: {}\n", data.display()));
    let db = data.join("server/db/state.db");
    fs::create_dir_all(db.parent().unwrap()).unwrap();
    write_sqlite(&db, "kept");
    (server, db)
}

/// Writes a datastore with one key, in kine's schema.
fn write_sqlite(path: &Path, key: &str) {
    let statements = format!(
        "PRAGMA journal_mode = WAL;
         CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER,
             deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER,
             value BLOB, old_value BLOB);
         INSERT INTO kine VALUES (1, 'compact_rev_key', 1, 0, 0, 0, 0, '', '');
         INSERT INTO kine VALUES (2, '{key}', 1, 0, 0, 0, 0, 'yes', '');"
    );
    Connection::open(path).unwrap().execute_batch(&statements).unwrap();
}

/// Runs the unit's `ExecStartPre` step and a start that must fail, and returns the start's output.
fn failed_unit_start(server: &Machine) -> String {
    server.cli(&["import", "--before-start"]).done();
    failed_start(server)
}

/// Runs the unit's `ExecStartPre` step, and checks that the server then has K3s' data.
fn assert_unit_serves_data(server: &mut Machine) {
    server.cli(&["import", "--before-start"]);
    assert_serves_data(server);
}

/// Returns the output of an import that must fail.
#[track_caller]
fn failed_import(server: &Machine, arguments: &[&str]) -> String {
    let ran = server.cli(&[&["import"], arguments].concat());
    assert_ne!(ran.status, 0, "{ran:?}");
    ran.output()
}

#[test]
fn unexpected_datastore_is_imported_by_the_printed_command() {
    let (mut server, _) = with_k3s("");
    expect_fix(&failed_start(&server), &["k3s-server import"]);
    assert_mentions(&server.run(&["import"]), &["systemctl start k3s-server"]);
    server.cli(&["check"]).done();
    assert_unit_serves_data(&mut server);
}

#[test]
fn unexpected_datastore_is_imported_with_cluster_init() {
    let (mut server, db) = with_k3s("");
    let checked = server.cli(&["check"]);
    assert_eq!(checked.status, 78, "{checked:?}");
    expect_fix(&checked.out, &["cluster-init: true"]);
    expect_fix(&failed_unit_start(&server), &["cluster-init: true"]);
    server.set("cluster-init: true\n");
    assert_mentions(&server.cli(&["check"]).done(), &["SQLite", text(db.parent().unwrap())]);
    assert_unit_serves_data(&mut server);
}

#[test]
fn import_works_once_cluster_init_empty_is_removed() {
    let (mut server, _) = with_k3s("");
    expect_fix(&failed_unit_start(&server), &["cluster-init-empty: true"]);
    server.set("cluster-init-empty: true\n");
    expect_fix(&failed_import(&server, &[]), &["cluster-init-empty"]);
    server.unset("cluster-init-empty");
    server.run(&["import"]);
    assert_serves_data(&mut server);
}

#[test]
fn open_datastore_is_imported_once_k3s_has_stopped() {
    let (mut server, db) = with_k3s("cluster-init: true\n");
    let k3s = Connection::open(&db).unwrap();
    k3s.query_row("SELECT COUNT(*) FROM kine", [], |_| Ok(())).unwrap();
    assert_mentions(&server.cli(&["import", "--dry-run"]).output(), &["systemctl stop k3s"]);
    expect_fix(&failed_import(&server, &[]), &["systemctl stop k3s"]);
    drop(k3s);
    assert_unit_serves_data(&mut server);
}

#[test]
fn unreadable_datastore_is_replaced_by_a_copy() {
    let (mut server, db) = with_k3s("");
    let copy = db.with_file_name("copy.db");
    write_sqlite(&copy, "kept");
    fs::write(&db, b"SQLite format 3\0 and then nothing").unwrap();
    expect_fix(&failed_import(&server, &[]), &["snapshot"]);
    server.run(&["import", text(&copy)]);
    assert_serves_data(&mut server);
}

#[test]
fn etcd_without_a_database_is_replaced_by_another_datastore() {
    let (mut server, db) = with_k3s("");
    fs::create_dir_all(db.with_file_name("etcd/member/wal")).unwrap();
    expect_fix(&failed_import(&server, &[]), &["snapshot"]);
    server.run(&["import", text(&db)]);
    assert_serves_data(&mut server);
}

#[test]
fn database_with_a_damaged_log_is_imported_without_the_log() {
    let (mut server, db) = with_k3s("");
    fs::write(db.with_file_name("state.db-wal"), [1; 9_000]).unwrap();
    expect_fix(&failed_import(&server, &[]), &["k3s-server import"]);
    let copy = db.with_file_name("copy.db");
    fs::copy(&db, &copy).unwrap();
    server.run(&["import", text(&copy)]);
    assert_serves_data(&mut server);
}

#[test]
fn datastore_above_the_quota_is_imported_with_the_printed_quota() {
    let (mut server, db) = with_k3s("etcd-arg: quota-backend-bytes=16777216\n");
    let k3s = Connection::open(&db).unwrap();
    for number in 0..16 {
        let row = "INSERT INTO kine VALUES (NULL, ?1, 1, 0, 0, 0, 0, randomblob(1000000), '')";
        k3s.execute(row, [format!("large-{number}")]).unwrap();
    }
    drop(k3s);
    let fix = expect_fix(&failed_import(&server, &["--dry-run"]), &["quota-backend-bytes"]);
    server.set(&format!("{}\n", quoted(&fix, "etcd-arg:")));
    server.run(&["import"]);
    assert_serves_data(&mut server);
}

#[test]
fn datastore_behind_a_dangling_link_is_imported_once_mounted() {
    let (mut server, db) = with_k3s("cluster-init: true\n");
    let [away, mounted] = ["away.db", "mounted.db"].map(|name| server.dir.join(name));
    fs::rename(&db, &away).unwrap();
    std::os::unix::fs::symlink(&mounted, &db).unwrap();
    let output = failed_unit_start(&server);
    assert_mentions(&output, &[text(&mounted)]);
    expect_fix(&output, &[]);
    fs::rename(&away, &mounted).unwrap();
    assert_unit_serves_data(&mut server);
}

/// An earlier import renamed K3s' etcd directory, and the imported data was lost afterwards.
#[test]
fn renamed_etcd_is_given_back_by_the_printed_command() {
    let (server, db) = with_k3s("cluster-init: true\n");
    let [etcd, renamed] = ["etcd", "etcd.before-k3s-server"].map(|name| db.with_file_name(name));
    let dry_run = |server: &Machine| failed_import(server, &["--dry-run"]);
    let attempts: [fn(&Machine) -> String; 3] = [failed_start, failed_unit_start, dry_run];
    for attempt in attempts {
        fs::create_dir_all(renamed.join("member/wal")).unwrap();
        drop(fs::remove_dir_all(&etcd));
        let fix = expect_fix(&attempt(&server), &["--back"]);
        run(&format!("{} --config {}", quoted(&fix, "k3s-server import"), text(&server.config())));
        assert!(etcd.join("member/wal").exists() && !renamed.exists());
    }
}

#[test]
fn import_back_works_once_the_newer_etcd_is_moved_away() {
    let (server, db) = with_k3s("");
    let [etcd, renamed] = ["etcd", "etcd.before-k3s-server"].map(|name| db.with_file_name(name));
    for path in [&etcd, &renamed] {
        fs::create_dir_all(path.join("member/wal")).unwrap();
    }
    let output = failed_import(&server, &["--back"]);
    assert_mentions(&output, &[text(&etcd)]);
    expect_fix(&output, &[]);
    move_away(&etcd);
    server.cli(&["import", "--back"]).done();
    assert!(etcd.exists() && !renamed.exists());
}

#[test]
fn import_back_works_once_the_server_has_stopped() {
    let mut server = with_data("").started();
    expect_fix(&failed_import(&server, &["--back"]), &["systemctl disable --now k3s-server"]);
    server.stop();
    server.cli(&["import", "--back"]).done();
}

#[test]
fn unreadable_k3s_directory_is_ignored_with_cluster_init_empty() {
    let mut server = Machine::configured("pi-1", "");
    let data = server.config().with_file_name("k3s");
    fs::write(&data, "").unwrap();
    server.set(&format!("data-dir: {}\n", data.display()));
    expect_fix(&failed_start(&server), &["cluster-init-empty: true"]);
    server.set("cluster-init-empty: true\n");
    server.up();
}

#[test]
fn import_works_once_a_state_file_without_identity_is_moved_away() {
    let (mut server, _) = with_k3s("");
    fs::create_dir_all(server.db_dir()).unwrap();
    fs::copy(template().join("state.redb"), server.db_dir().join("state.redb")).unwrap();
    expect_fix(&failed_import(&server, &[]), &["node.json"]);
    move_away(server.db_dir());
    server.run(&["import"]);
    assert_serves_data(&mut server);
}

#[test]
fn second_import_replaces_one_that_was_never_started() {
    let (mut server, db) = with_k3s("");
    let other = db.with_file_name("other.db");
    write_sqlite(&other, "other");
    server.run(&["import", text(&other)]);
    expect_fix(&failed_import(&server, &["--dry-run", text(&db)]), &[]);
    server.run(&["import", text(&db)]);
    assert_serves_data(&mut server);
}

#[test]
fn as_root_import_that_another_user_was_refused_works() {
    crate::support::require::root();
    let (server, db) = with_k3s("");
    let import =
        format!("k3s-server import --config= --db-dir {} {}", text(server.db_dir()), text(&db));
    let refused = shell(&format!("setpriv --reuid=4000 --regid=4000 --clear-groups {import}"));
    expect_fix(&refused.output(), &["root"]);
    run(&import);
}

#[test]
fn backup_with_another_token_is_restored_with_that_token() {
    let mut first = Machine::configured("pi-1", "token: another-long-secret-text\n").started();
    first.cli(&["etcd-snapshot", "save", "--name", "kept"]).done();
    first.stop();
    let mut backups = fs::read_dir(first.db_dir().join("backups")).unwrap();
    let backup = backups.next().unwrap().unwrap().path();
    let restore = ["--cluster-reset", "--cluster-reset-restore-path", text(&backup)];
    let mut server = with_data("");
    expect_fix(&server.try_start(&restore).output(), &["--token"]);
    let ran = server.try_start(&[&restore[..], &["--token=another-long-secret-text"]].concat());
    assert_eq!(ran.status, 0, "{ran:?}");
    server.up();
}

#[test]
fn worker_is_accepted_once_it_has_server_and_token() {
    let worker = Machine::configured("pi-1", "agent: true\n");
    expect_fix(&failed_start(&worker), &["server: https://", "token"]);
    worker.set("server: https://127.0.0.9:6443\ntoken: a-long-secret-text\n");
    worker.cli(&["check"]).done();
}

#[test]
fn server_configured_as_a_worker_starts_once_agent_is_removed() {
    let token = fs::read_to_string(template().join("token")).unwrap();
    let mut server =
        with_data(&format!("agent: true\nserver: https://127.0.0.9:6443\ntoken: {token}\n"));
    expect_fix(&failed_start(&server), &["`agent", "k3s-server member remove"]);
    server.unset("agent");
    assert_serves_data(&mut server);
}
