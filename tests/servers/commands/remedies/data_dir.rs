//! Fixes for a damaged, misplaced or inaccessible data directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use k3s_server_base::layout::{Kind, MAP};

use super::{assert_serves_data, copy, corrupt, failed_start, move_away};
use super::{run, shell, template, text, with_data};
use crate::commands::bare;
use crate::support::events::{EventId, assert_logged, assert_mentions};
use crate::support::fixes::{expect_fix, quoted, word_with};
use crate::support::machine::{Machine, until};
use crate::support::process::behind;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn owner(path: &Path) -> u32 {
    fs::metadata(path).unwrap().uid()
}

/// Runs the `restore` of the server's own data that a failed start suggests.
fn restore_as_printed(server: &Machine) {
    let fix = expect_fix(&failed_start(server), &["k3s-server restore"]);
    let command = quoted(&fix, "k3s-server restore");
    run(&format!("{command} --yes --config {}", text(&server.config())));
}

#[test]
fn state_without_identity_and_log_is_kept_by_the_printed_restore() {
    let mut server = with_data("");
    fs::remove_file(server.db_dir().join("node.json")).unwrap();
    fs::remove_dir_all(server.db_dir().join("wal")).unwrap();
    restore_as_printed(&server);
    assert_serves_data(&mut server);
}

#[test]
fn backup_is_restored_over_damaged_files() {
    let mut server = with_data("");
    let token = server.token();
    server.set(&format!("token: {token}\n"));
    for entry in MAP.iter().filter(|entry| matches!(entry.kind, Kind::Essential | Kind::Record)) {
        fs::write(server.db_dir().join(entry.name), [0; 100]).unwrap();
    }
    let backup = fs::read_dir(server.db_dir().join("backups")).unwrap().next().unwrap().unwrap();

    server.run(&["restore", "--yes", text(&backup.path())]);

    assert_serves_data(&mut server);
    assert_eq!(server.token(), token);
}

#[test]
fn file_in_place_of_the_directory_is_moved_away() {
    let mut server = Machine::configured("pi-1", "");
    fs::write(server.db_dir(), "precious").unwrap();
    expect_fix(&failed_start(&server), &["db-dir", text(server.db_dir())]);
    move_away(server.db_dir());
    server.up();
}

#[test]
fn unwritable_location_is_replaced_through_db_dir() {
    let mut server = Machine::configured("pi-1", "");
    server.set("db-dir: /proc/k3s-server/db\n");
    expect_fix(&failed_start(&server), &["db-dir", "/proc"]);
    server.configure("");
    server.up();
}

#[test]
fn as_root_start_on_another_users_directory_prints_a_runuser_command() {
    crate::support::require::root();
    let server = with_data("");
    set_mode(&server.dir, 0o755);
    set_mode(&server.config(), 0o755);
    let db_dir = text(server.db_dir());
    run(&format!("chown -R nobody: {db_dir}"));
    let fix = expect_fix(&failed_start(&server), &["runuser -u nobody"]);
    let (prefix, _) = quoted(&fix, "runuser").split_once("k3s-server").unwrap();
    run(&format!("{prefix}k3s-server wal verify {db_dir}"));
    let mut foreign: Vec<_> = server.contents().into_keys().collect();
    foreign.retain(|path| owner(path) != owner(server.db_dir()));
    assert!(foreign.is_empty(), "{foreign:?}");
}

#[test]
fn locked_directory_is_released_or_replaced() {
    let mut first = with_data("").started();
    let mut second = Machine::configured("pi-1", "");
    second.set(&format!("db-dir: {}\n", first.db_dir().display()));
    expect_fix(&failed_start(&second), &["systemctl status k3s-server"]);
    first.stop();
    second.up();
    second.stop();

    first.up();
    expect_fix(&failed_start(&second), &["db-dir"]);
    second.configure("");
    second.up();
}

#[test]
fn directory_that_lost_its_log_is_restored_as_a_whole() {
    let mut server = with_data("");
    fs::remove_dir_all(server.db_dir().join("wal")).unwrap();
    expect_fix(&failed_start(&server), &[]);
    move_away(server.db_dir());
    copy(template(), server.db_dir());
    assert_serves_data(&mut server);
}

/// Returns a server that lost power, and then a log block with a write that is in no checkpoint.
fn with_a_lost_write() -> Machine {
    let mut first = with_data("").started();
    first.put("late", "yes");
    first.put("later", "yes");
    let server = Machine::configured("pi-1", "");
    copy(first.db_dir(), server.db_dir());
    first.stop();
    let slot = server.db_dir().join("wal/slot-00.wal");
    let content = fs::read(&slot).unwrap();
    let used = content.chunks(4_096).take_while(|block| block.iter().any(|b| *b != 0)).count();
    corrupt(&slot, (used - 2) * 4_096, 4_096);
    server
}

fn restore_backup(server: &mut Machine) {
    let mut backups = fs::read_dir(server.db_dir().join("backups")).unwrap();
    let backup = backups.next().unwrap().unwrap().file_name().into_string().unwrap();
    let ran = server.try_start(&["--cluster-reset", "--cluster-reset-restore-path", &backup]);
    assert_eq!(ran.status, 0, "{ran:?}");
    assert_serves_data(server);
}

#[test]
fn lost_writes_are_given_up_by_the_printed_command() {
    let mut server = with_a_lost_write();
    let fix = expect_fix(&failed_start(&server), &["--accept-data-loss"]);
    run(quoted(&fix, "k3s-server wal repair"));
    assert_serves_data(&mut server);
}

#[test]
fn log_with_lost_writes_is_replaced_by_a_backup() {
    let mut server = with_a_lost_write();
    let output = failed_start(&server);
    assert_logged(&output, EventId::LogCorrupt);
    expect_fix(&output, &["backup"]);
    restore_backup(&mut server);
}

/// Without the state file, `wal repair` cannot know which entries the log should have had.
#[test]
fn damaged_log_without_a_state_file_is_replaced_by_a_backup() {
    let mut server = with_data("");
    fs::remove_file(server.db_dir().join("state.redb")).unwrap();
    corrupt(&server.db_dir().join("wal/slot-00.wal"), 4_096, 4_096);
    expect_fix(&bare(&["wal", "repair", text(server.db_dir())]).output(), &["backup"]);
    expect_fix(&failed_start(&server), &["backup"]);
    restore_backup(&mut server);
}

#[test]
fn damaged_state_file_is_replaced_by_a_backup() {
    let mut server = with_data("");
    corrupt(&server.db_dir().join("state.redb"), 4_096, 65_536);
    expect_fix(&failed_start(&server), &["backup"]);
    restore_backup(&mut server);
}

#[test]
fn wal_repair_needs_the_data_directory_of_a_stopped_server() {
    let mut server = with_data("").started();
    let repair = |dir: &Path| bare(&["wal", "repair", text(dir)]);
    expect_fix(&repair(server.db_dir()).output(), &["systemctl stop k3s-server"]);
    server.stop();
    expect_fix(&repair(&server.dir).output(), &["db-dir"]);
    repair(server.db_dir()).done();
}

#[test]
fn wal_repair_discards_writes_only_with_the_printed_flag() {
    let server = with_a_lost_write();
    let db_dir = text(server.db_dir());
    expect_fix(&bare(&["wal", "repair", db_dir]).output(), &["--accept-data-loss"]);
    bare(&["wal", "repair", "--accept-data-loss", db_dir]).done();
}

#[test]
fn readable_key_is_protected_by_the_printed_command() {
    let mut server = with_data("");
    set_mode(&server.tls_dir().join("server.key"), 0o644);
    run(quoted(&expect_fix(&failed_start(&server), &["chmod"]), "chmod"));
    assert_serves_data(&mut server);
}

#[test]
fn mismatched_key_is_fixed_by_removing_the_named_file() {
    let mut server = with_data("");
    let tls = server.tls_dir();
    fs::copy(tls.join("peer.key"), tls.join("server.key")).unwrap();
    let fix = expect_fix(&failed_start(&server), &[text(&tls)]);
    fs::remove_file(word_with(&fix, "/tls/server.")).unwrap();
    assert_serves_data(&mut server);
}

#[test]
fn directory_with_foreign_certificates_is_moved_away() {
    let mut server = with_data("");
    for kind in ["crt", "key"] {
        let file = |role: &str| server.tls_dir().join(role).with_extension(kind);
        fs::copy(file("peer"), file("server")).unwrap();
    }
    let output = failed_start(&server);
    assert_mentions(&output, &["server.crt", "/peer/"]);
    expect_fix(&output, &[]);
    move_away(server.db_dir());
    server.up();
}

#[test]
fn damaged_ca_comes_from_a_backup() {
    let mut server = with_data("");
    let key = server.tls_dir().join("ca.key");
    fs::write(&key, "x").unwrap();
    fs::remove_file(server.tls_dir().join("ca.crt")).unwrap();
    assert_mentions(&server.run(&["check"]), &[text(&key), "backups/kept"]);

    assert_serves_data(&mut server);

    assert_eq!(fs::read(key).unwrap(), fs::read(template().join("tls/ca.key")).unwrap());
}

#[test]
fn credentials_without_a_source_are_replaced_by_the_printed_restore() {
    for name in ["tls/ca.key", "token"] {
        let mut server = with_data("");
        fs::remove_dir_all(server.db_dir().join("backups")).unwrap();
        fs::write(server.db_dir().join(name), "").unwrap();
        assert_ne!(server.cli(&["check"]).status, 0);
        restore_as_printed(&server);
        assert_serves_data(&mut server);
    }
}

#[test]
fn as_root_other_accounts_get_access_by_the_printed_fixes() {
    const UNPRIVILEGED_USER: &str = "--reuid=4000 --regid=4000";
    crate::support::require::root();
    let mut server = with_data("");
    set_mode(&server.dir, 0o755);
    let config = server.config().display().to_string();
    let db_dir = server.db_dir().display().to_string();
    let by = |who: &str, command: &str| shell(&format!("setpriv {who} --clear-groups {command}"));

    let check = format!("k3s-server check --config {config}");
    expect_fix(&by(UNPRIVILEGED_USER, &check).output(), &["sudo"]);
    run(&check);

    let daemon = "--reuid=daemon --regid=daemon";
    let check = format!("{check} --db-dir {}", server.dir.join("new").display());
    run(quoted(&expect_fix(&by(daemon, &check).output(), &["chgrp daemon"]), "chgrp"));
    let checked = by(daemon, &check);
    assert_eq!(checked.status, 0, "{checked:?}");

    let token = format!("k3s-server token --show --db-dir {db_dir} --config=");
    expect_fix(&by(UNPRIVILEGED_USER, &token).output(), &["root"]);
    run(&token);

    let join = "k3s-server join --yes --server https://127.0.0.9:6443 --config=";
    let join = format!("env K3S_TOKEN=a-long-random-text-1 {join} --db-dir {db_dir}");
    expect_fix(&by(UNPRIVILEGED_USER, &join).output(), &["root"]);
    run(&format!("chown -R nobody: {db_dir}"));
    run(&join);
    let request = server.db_dir().join("leaving");
    assert_eq!(owner(&request), owner(server.db_dir()), "the server cannot read the request");
    fs::remove_file(request).unwrap();

    let service = "--reuid=nobody --regid=nogroup";
    let key = server.tls_dir().join("server.key");
    run(&format!("chmod 644 {config}; chown root: {}", key.display()));
    let start = by(service, &format!("timeout 60 k3s-server server --config {config}"));
    expect_fix(&start.output(), &[text(&key)]);
    run(&format!("chown nobody: {}", key.display()));
    let setpriv = ["setpriv", "--pdeathsig=keep", "--clear-groups"];
    let setpriv: Vec<_> = setpriv.into_iter().chain(service.split(' ')).collect();
    server.spawn(&mut behind(&setpriv, &server.program(&["server"])));
    server.ready();
}

#[test]
fn exceeded_quota_is_cleared_by_raising_it() {
    const LARGE: &str = "head -c 1400000 /dev/urandom | base64 -w 0 | head -c 1400000";
    let mut server = with_data("etcd-arg: [quota-backend-bytes=16777216]\n").started();
    let flags = server.endpoint().etcdctl_flags().join(" ");
    let etcdctl = format!("ETCDCTL_API=3 etcdctl --command-timeout=60s {flags}");
    let put = || shell(&format!("{LARGE} | {etcdctl} put large")).status == 0;
    assert!((0..40).any(|_| !put()), "the quota was never exceeded");
    let alarm = server.wait_for_with(EventId::AlarmRaised, &["alarm=NOSPACE"]);
    until("the condition", || server.get("/metrics").contains(r#"id="datastore-alarm""#));

    expect_fix(&alarm, &["delete", "quota-backend-bytes"]);
    server.stop();
    server.set("etcd-arg: [quota-backend-bytes=33554432]\n");
    server.up();
    until("writes resume", put);
    server.stop();
}
