//! What can be wrong with a data directory: the server names the way out, and it leads out.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use nix::unistd::Uid;

use super::{Book, Case};
use crate::commands::bare;
use crate::support::machine::{Machine, program};
use crate::support::process::behind;

pub const CASES: &[Case] = &[
    identity,
    file_in_the_way,
    place_where_nothing_can_be_made,
    directory_of_another_user,
    directory_in_use,
    parts_of_different_times,
    lost_writes,
    lost_state,
    damaged_state,
    commands_on_the_log,
    certificates,
    certificates_of_another,
    another_account,
    quota,
    authority,
];

/// A directory on which a server has served and kept a backup.
pub fn pristine() -> &'static Path {
    static USED: OnceLock<PathBuf> = OnceLock::new();
    USED.get_or_init(|| {
        // For all cases, so none of them removes it; the next run does.
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("remedies");
        drop(fs::remove_dir_all(&dir));
        let mut server = Machine::configured("pi-1", "").started();
        put(&server, "kept");
        server.cli(&["etcd-snapshot", "save", "--name", "kept"]).done();
        server.stop();
        copy(server.db_dir(), &dir);
        dir
    })
}

/// As it is, with modes and owners.
pub fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    let cp = cp.args(["-a", "--sparse=always", "-T"]).arg(from).arg(to);
    assert!(cp.status().unwrap().success());
}

/// A stopped server with data.
pub fn used(config: &str) -> Machine {
    let server = Machine::configured("pi-1", config);
    copy(pristine(), server.db_dir());
    server
}

fn put(server: &Machine, key: &str) {
    server.put(key, "yes");
}

/// It starts, has its data, and stops.
pub fn serves(server: &mut Machine) {
    server.up();
    assert_eq!(server.value("kept"), "yes", "nothing was kept");
    server.stop();
}

/// The command that a remedy has in backticks, run by a shell as it stands there.
pub fn run(told: &str) -> (bool, String) {
    let line = told.split('`').nth(1).unwrap_or(told);
    let program = program();
    let bin = Path::new(program.get_program()).parent().unwrap().display();
    let mut shell = Command::new("sh");
    shell.env_clear().env("PATH", format!("{bin}:/usr/sbin:/usr/bin:/sbin:/bin"));
    let output = shell.args(["-ec", line]).output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&said).into_owned())
}

pub fn move_away(path: &Path) {
    fs::rename(path, path.with_extension("away")).unwrap();
}

fn identity(book: &Book) {
    const FIX: &str =
        "restore node.json from a backup of this node; without one, move the directory";
    let mut server = used("");
    let file = server.db_dir().join("node.json");
    fs::write(&file, "garbage").unwrap();
    book.follow(&server.try_start(&[]).said(), FIX, |_| {
        fs::copy(pristine().join("node.json"), &file).unwrap();
        serves(&mut server);
    });
    fs::remove_file(&file).unwrap();
    book.follow(&server.try_start(&[]).said(), FIX, |_| {
        move_away(server.db_dir());
        server.up();
    });
}

fn file_in_the_way(book: &Book) {
    let mut server = Machine::configured("pi-1", "");
    fs::write(server.db_dir(), "precious").unwrap();
    book.follow(&server.try_start(&[]).said(), "or move the file", |_| {
        move_away(server.db_dir());
        server.up();
    });
}

fn place_where_nothing_can_be_made(book: &Book) {
    let mut server = Machine::configured("pi-1", "");
    let right = fs::read_to_string(server.config()).unwrap();
    server.set("db-dir: /proc/k3s-server/db\n");
    book.follow(&server.try_start(&[]).said(), "or set `db-dir` to a directory that is", |_| {
        fs::write(server.config(), right).unwrap();
        server.up();
    });
}

/// Root looks after the card, and another account runs the server.
fn directory_of_another_user(book: &Book) {
    if !Uid::effective().is_root() {
        return println!("skipped: another user's files need root");
    }
    let server = used("");
    let place = server.dir.clone();
    let open = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    open(&place);
    open(&server.config());
    let db_dir = server.db_dir().display().to_string();
    assert!(run(&format!("chown -R nobody: {db_dir}")).0);
    let config = server.config().display().to_string();
    book.follow(&server.try_start(&[]).said(), "run it as that user: runuser -u nobody", |told| {
        let (_, line) = told.split_once(": ").unwrap();
        let line = line.replace("...", &format!("wal verify {db_dir}"));
        let (is_done, said) = run(&line);
        assert!(is_done, "{said}");
        let owner = fs::metadata(server.db_dir()).unwrap().uid();
        let foreign = server.contents().into_keys();
        let foreign: Vec<_> =
            foreign.filter(|path| fs::metadata(path).unwrap().uid() != owner).collect();
        assert!(foreign.is_empty(), "{config}: {foreign:?}");
    });
}

fn directory_in_use(book: &Book) {
    let mut first = used("").started();
    let mut second = Machine::configured("pi-1", "");
    second.set(&format!("db-dir: {}\n", first.db_dir().display()));
    book.follow(&second.try_start(&[]).said(), "stop the other process", |_| {
        first.stop();
        second.up();
    });
    second.stop();
    let mut first = first.started();
    book.follow(&second.try_start(&[]).said(), "or set another `db-dir`", |_| {
        second.set(&format!("db-dir: {}\n", second.db_dir().display()));
        second.up();
    });
    first.stop();
}

fn parts_of_different_times(book: &Book) {
    let mut server = used("");
    fs::remove_dir_all(server.db_dir().join("wal")).unwrap();
    book.follow(&server.try_start(&[]).said(), "put the whole directory back", |_| {
        move_away(server.db_dir());
        copy(pristine(), server.db_dir());
        serves(&mut server);
    });
}

pub fn garble(path: &Path, from: usize, bytes: usize) {
    let mut content = fs::read(path).unwrap();
    for (at, byte) in content[from..from + bytes].iter_mut().enumerate() {
        *byte = u8::try_from(at * 167 % 251).unwrap();
    }
    fs::write(path, content).unwrap();
}

/// A card that lost its power, and then a block of its log with a write that is nowhere else.
fn without_a_write() -> Machine {
    let mut first = used("").started();
    put(&first, "late");
    put(&first, "later");
    let server = Machine::configured("pi-1", "");
    copy(first.db_dir(), server.db_dir());
    first.stop();
    let slot = server.db_dir().join("wal/slot-00.wal");
    let content = fs::read(&slot).unwrap();
    let used = content.chunks(4_096).take_while(|block| block.iter().any(|b| *b != 0)).count();
    garble(&slot, (used - 2) * 4_096, 4_096);
    server
}

fn lost_writes(book: &Book) {
    let mut server = without_a_write();
    let said = server.try_start(&[]).said();
    book.follow(&said, "or go on without these entries", |told| {
        let (is_done, said) = run(told);
        assert!(is_done, "{told}: {said}");
        serves(&mut server);
    });
    let mut server = without_a_write();
    let said = server.try_start(&[]).said();
    book.follow(&said, "do not delete anything; if other servers run", |_| ());
    book.follow(&said, "restore the last backup, or go on without", |_| restore(&mut server));
}

fn restore(server: &mut Machine) {
    let backups = fs::read_dir(server.db_dir().join("backups")).unwrap();
    let backup = backups.map(|entry| entry.unwrap().file_name()).next().unwrap();
    let backup = backup.to_str().unwrap();
    let ran = server.try_start(&["--cluster-reset", "--cluster-reset-restore-path", backup]);
    assert_eq!(ran.status, 0, "{ran:?}");
    serves(server);
}

/// Nothing says what the log should have had.
fn lost_state(book: &Book) {
    let mut server = used("");
    fs::remove_file(server.db_dir().join("state.redb")).unwrap();
    garble(&server.db_dir().join("wal/slot-00.wal"), 4_096, 4_096);
    let db_dir = server.db_dir().display().to_string();
    let repair = bare(&["wal", "repair", &db_dir]).said();
    let said = server.try_start(&[]).said();
    book.follow(&said, "nothing was changed; restore the last backup", |_| restore(&mut server));
    book.follow(&repair, "restore the last backup", |_| serves(&mut server));
}

fn damaged_state(book: &Book) {
    let mut server = used("");
    garble(&server.db_dir().join("state.redb"), 4_096, 65_536);
    let said = server.try_start(&[]).said();
    book.follow(&said, "alone, restore a backup", |_| restore(&mut server));
}

fn commands_on_the_log(book: &Book) {
    let mut server = used("").started();
    let db_dir = server.db_dir().display().to_string();
    let repair = |more: &[&str]| bare(&[&["wal", "repair", &db_dir], more].concat());
    book.follow(&repair(&[]).said(), "stop it first: `systemctl stop", |_| {
        server.stop();
        repair(&[]).done();
    });
    let elsewhere = server.config().parent().unwrap().display().to_string();
    let said = bare(&["wal", "repair", &elsewhere]).said();
    book.follow(&said, "give the directory that `db-dir` names", |_| {
        repair(&[]).done();
    });
    let server = without_a_write();
    let db_dir = server.db_dir().display().to_string();
    let said = bare(&["wal", "repair", &db_dir]).said();
    book.follow(&said, "give them up for good with `--accept-data-loss`", |_| {
        bare(&["wal", "repair", "--accept-data-loss", &db_dir]).done();
    });
}

fn certificates(book: &Book) {
    let mut server = used("");
    let file = |name: &str| server.db_dir().join("tls").join(name);
    let (key, certificate) = (file("server.key"), file("server.crt"));
    let (peer, client) = (file("peer.crt"), file("client.crt"));
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    book.follow(&server.try_start(&[]).said(), "run `chmod 600 ", |told| {
        assert!(run(told).0, "{told}");
        serves(&mut server);
    });
    for damaged in [&certificate, &key, &peer, &client] {
        fs::write(damaged, "x").unwrap();
        book.follow(&server.try_start(&[]).said(), "or move the whole pair away", |told| {
            assert!(told.contains(damaged.to_str().unwrap()), "{told}");
            fs::remove_file(damaged.with_extension("crt")).unwrap();
            fs::remove_file(damaged.with_extension("key")).unwrap();
            serves(&mut server);
        });
    }
    fs::copy(peer.with_extension("key"), &key).unwrap();
    book.follow(
        &server.try_start(&[]).said(),
        "files of two clusters or nodes were mixed",
        |told| {
            let (_, rest) = told.split_once(" or move ").unwrap();
            fs::remove_file(rest.split_once(" away").unwrap().0).unwrap();
            serves(&mut server);
        },
    );
}

/// Certificates of another node.
fn certificates_of_another(book: &Book) {
    let mut server = used("");
    for kind in ["crt", "key"] {
        let file = |role: &str| server.db_dir().join("tls").join(role).with_extension(kind);
        fs::copy(file("peer"), file("server")).unwrap();
    }
    book.follow(&server.try_start(&[]).said(), "give this node its own data directory", |_| {
        move_away(server.db_dir());
        server.up();
    });
}

/// What all others are signed by cannot be made again.
fn authority(book: &Book) {
    let mut server = used("");
    for name in ["ca.crt", "ca.key"] {
        let file = server.db_dir().join("tls").join(name);
        for is_missing in [false, true] {
            if is_missing && name == "ca.key" {
                continue;
            }
            fs::write(&file, "x").unwrap();
            if is_missing {
                fs::remove_file(&file).unwrap();
            }
            book.follow(
                &server.try_start(&[]).said(),
                &format!("restore {}", file.display()),
                |told| {
                    assert!(!told.contains("move the whole pair away"), "{told}");
                    fs::copy(pristine().join("tls").join(name), &file).unwrap();
                    serves(&mut server);
                },
            );
        }
    }
}

/// What root may do, and what a person or the account of a service is told.
fn another_account(book: &Book) {
    if !Uid::effective().is_root() {
        return println!("skipped: only root can become another user");
    }
    let mut server = used("");
    let place = server.dir.clone();
    fs::set_permissions(&place, fs::Permissions::from_mode(0o755)).unwrap();
    let config = server.config().display().to_string();
    let db_dir = server.db_dir().display().to_string();
    let by = |who: &str, command: &str| run(&format!("setpriv {who} --clear-groups {command}"));
    const PERSON: &str = "--reuid=4000 --regid=4000";
    let check = format!("k3s-server check --config {config}");
    book.follow(&by(PERSON, &check).1, "run this with `sudo`", |_| assert!(run(&check).0));

    let service = "--reuid=daemon --regid=daemon";
    let new = format!("{check} --db-dir {}", place.join("new").display());
    book.follow(&by(service, &new).1, "run `chgrp daemon ", |told| {
        assert!(run(told).0);
        let (is_right, said) = by(service, &new);
        assert!(is_right, "{said}");
    });

    let token = format!("k3s-server token --show --db-dir {db_dir} --config=");
    book.follow(&by(PERSON, &token).1, "run this as root or as the user that", |_| {
        assert!(run(&token).0);
    });
    let join = "k3s-server join --yes --server https://127.0.0.9:6443 --config=";
    let join = format!("K3S_TOKEN=a-long-random-text-1 {join} --db-dir {db_dir}");
    book.follow(&by(PERSON, &format!("env {join}")).1, "run this as root; if it", |_| {
        assert!(run(&format!("chown -R nobody: {db_dir}")).0);
        let (is_done, said) = run(&join);
        assert!(is_done, "{said}");
        let request = server.db_dir().join("leaving");
        let owner = |path: &Path| fs::metadata(path).unwrap().uid();
        assert_eq!(owner(&request), owner(server.db_dir()), "the server cannot read it");
        fs::remove_file(request).unwrap();
    });
    let service = "--reuid=nobody --regid=nogroup";
    assert!(run(&format!("chmod 644 {config}")).0);
    let start = format!("{service} --clear-groups k3s-server server --config {config}");
    let key = server.db_dir().join("tls/server.key");
    assert!(run(&format!("chown root: {}", key.display())).0);
    let (_, said) = run(&format!("timeout 60 setpriv {start}"));
    book.follow(&said, "check that the service's user owns ", |told| {
        assert!(told.contains(key.to_str().unwrap()), "{told}");
        assert!(run(&format!("chown nobody: {}", key.display())).0);
        let as_service = ["setpriv", "--pdeathsig=keep", "--clear-groups"];
        let as_service: Vec<_> = as_service.into_iter().chain(service.split(' ')).collect();
        server.spawn(&mut behind(&as_service, &server.program(&["server"])));
        server.ready();
    });
}

fn quota(book: &Book) {
    const LARGE: &str = "head -c 1400000 /dev/urandom | base64 -w 0 | head -c 1400000";
    let mut server = used("etcd-arg: [quota-backend-bytes=16777216]\n").started();
    let endpoint = server.client_url();
    let tls = server.db_dir().join("tls").display().to_string();
    let etcdctl = format!(
        "ETCDCTL_API=3 etcdctl --command-timeout=60s --endpoints={endpoint} --cacert={tls}/ca.crt --cert={tls}/client.crt --key={tls}/client.key"
    );
    let put = || run(&format!("{LARGE} | {etcdctl} put large")).0;
    assert!((0..40).any(|_| !put()), "the quota is never full");
    server.says("NOSPACE: compact and defragment");
    let has_condition = || server.get("/metrics").contains(r#"id="datastore-alarm""#);
    crate::support::machine::until("the condition", has_condition);
    book.follow(&server.log(), "NOSPACE: compact and defragment", |_| {
        let status = run(&format!("{etcdctl} endpoint status -w json")).1;
        let (_, revision) = status.split_once("\"revision\":").unwrap();
        let revision = revision.split(',').next().unwrap();
        for command in [&format!("compact {revision}"), "defrag", "alarm disarm"] {
            let (is_done, said) = run(&format!("{etcdctl} {command}"));
            assert!(is_done, "{command}: {said}");
        }
        assert!(put(), "still full");
    });
    server.stop();
}
