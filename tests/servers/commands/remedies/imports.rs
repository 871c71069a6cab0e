//! What can be wrong with the datastore of a K3s that this host had before, and with its import.

use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::Uid;
use rusqlite::Connection;

use super::cards::{move_away, pristine, run, serves, used};
use super::{Book, Case};
use crate::support::machine::Machine;
use crate::support::process::Ran;

pub const CASES: &[Case] = &[
    datastore_that_nobody_asked_for,
    datastore_that_is_open,
    unreadable_datastore,
    damaged_log,
    datastore_above_the_quota,
    disk_that_is_not_mounted,
    etcd_that_was_set_aside,
    etcd_that_is_there_again,
    place_that_is_no_directory,
    state_without_its_owner,
    second_import,
    backup_with_another_token,
    worker,
];

/// A board whose K3s has one key, as `serves` looks for it.
fn board(config: &str) -> (Machine, PathBuf) {
    let server = Machine::configured("pi-1", config);
    let data = server.config().with_file_name("k3s");
    server.set(&format!("data-dir: {}\n", data.display()));
    let db = data.join("server/db/state.db");
    fs::create_dir_all(db.parent().unwrap()).unwrap();
    sqlite(&db, "kept");
    (server, db)
}

/// As kine writes it. The connection holds the file as K3s would.
fn sqlite(path: &Path, key: &str) -> Connection {
    let connection = Connection::open(path).unwrap();
    connection
        .execute_batch(&format!(
            "PRAGMA journal_mode = WAL;
             CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER,
                 deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER,
                 value BLOB, old_value BLOB);
             INSERT INTO kine VALUES (1, 'compact_rev_key', 1, 0, 0, 0, 0, '', '');
             INSERT INTO kine VALUES (2, '{key}', 1, 0, 0, 0, 0, 'yes', '');"
        ))
        .unwrap();
    connection
}

/// Before the start, as the unit does it.
fn refused(server: &Machine) -> String {
    server.cli(&["import", "--before-start"]).done();
    server.try_start(&[]).said()
}

fn import(server: &Machine) -> String {
    let Ran { status, out, err } = server.cli(&["import"]);
    assert_eq!(status, 0, "{out}{err}");
    out
}

fn datastore_that_nobody_asked_for(book: &Book) {
    const EMPTY: &str = "for an empty cluster, write `cluster-init-empty: true`";
    let (mut server, _) = board("");
    book.follow(&server.try_start(&[]).said(), "run `k3s-server import` as root", |_| {
        book.follow(&import(&server), "`systemctl start k3s-server` goes on with it", |_| {
            let said = server.cli(&["check"]).done();
            assert!(said.contains("the first start goes on with K3s' data"), "{said}");
            server.cli(&["import", "--before-start"]);
            serves(&mut server);
        });
    });

    let (mut server, _) = board("");
    let checked = server.cli(&["check"]);
    assert_eq!(checked.status, 78, "{checked:?}");
    let refused_for = refused(&server);
    book.says_the_same(&checked.out, "`cluster-init: true` the first start imports it");
    book.follow(&refused_for, "`cluster-init: true` the first start imports it", |_| {
        server.set("cluster-init: true\n");
        let said = server.cli(&["check"]).done();
        assert!(said.contains("the first start imports the SQLite datastore"), "{said}");
        server.cli(&["import", "--before-start"]);
        serves(&mut server);
    });

    let (mut server, _) = board("");
    book.follow(&refused(&server), EMPTY, |_| {
        server.set("cluster-init-empty: true\n");
        let said = server.cli(&["import"]).said();
        book.follow(&said, "remove `cluster-init-empty` to import", |_| {
            server.unset("cluster-init-empty");
            import(&server);
            serves(&mut server);
        });
    });
}

fn datastore_that_is_open(book: &Book) {
    let (mut server, db) = board("cluster-init: true\n");
    let k3s = Connection::open(&db).unwrap();
    k3s.query_row("SELECT COUNT(*) FROM kine", [], |_| Ok(())).unwrap();
    let trial = server.cli(&["import", "--dry-run"]).said().replace("odd: ", "fix: ");
    let said = server.cli(&["import"]).said();
    book.follow(&said, "then start k3s-server, which imports first", |_| {
        drop(k3s);
        server.cli(&["import", "--before-start"]);
        serves(&mut server);
    });
    book.says_the_same(&trial, "stop it before the import");
}

fn unreadable_datastore(book: &Book) {
    let (mut server, db) = board("");
    let copy = db.with_file_name("copy.db");
    sqlite(&copy, "kept");
    let copy = copy.display().to_string();
    fs::write(&db, b"SQLite format 3\0 and then nothing").unwrap();
    let said = server.cli(&["import"]).said();
    book.follow(&said, "otherwise import a snapshot or a copy of it", |_| {
        assert_eq!(server.cli(&["import", &copy]).status, 0);
        serves(&mut server);
    });

    // An etcd that has a log and no database.
    let (mut server, db) = board("");
    fs::create_dir_all(db.with_file_name("etcd/member/wal")).unwrap();
    let said = server.cli(&["import"]).said();
    book.follow(&said, "import a snapshot or a copy of the datastore instead", |_| {
        assert_eq!(server.cli(&["import", &db.display().to_string()]).status, 0);
        serves(&mut server);
    });
}

fn damaged_log(book: &Book) {
    let (mut server, db) = board("");
    fs::write(db.with_file_name("state.db-wal"), [1; 9_000]).unwrap();
    book.follow(
        &server.cli(&["import"]).said(),
        "import a copy of the database file alone",
        |_| {
            let copy = db.with_file_name("copy.db");
            fs::copy(&db, &copy).unwrap();
            assert_eq!(server.cli(&["import", &copy.display().to_string()]).status, 0);
            serves(&mut server);
        },
    );
}

fn datastore_above_the_quota(book: &Book) {
    let (mut server, db) = board("etcd-arg: quota-backend-bytes=16777216\n");
    let k3s = Connection::open(&db).unwrap();
    for number in 0..16 {
        let row = "INSERT INTO kine VALUES (NULL, ?1, 1, 0, 0, 0, 0, randomblob(1000000), '')";
        k3s.execute(row, [format!("large-{number}")]).unwrap();
    }
    drop(k3s);
    book.follow(&server.cli(&["import", "--dry-run"]).said(), "set a larger quota", |told| {
        server.set(&format!("{}\n", told.split('`').nth(1).unwrap()));
        import(&server);
        serves(&mut server);
    });
}

fn disk_that_is_not_mounted(book: &Book) {
    let (mut server, db) = board("cluster-init: true\n");
    let [away, mounted] = ["away.db", "mounted.db"].map(|name| server.dir.join(name));
    fs::rename(&db, &away).unwrap();
    std::os::unix::fs::symlink(&mounted, &db).unwrap();
    book.follow(&refused(&server), "mount the disk that has K3s' data", |_| {
        fs::rename(&away, &mounted).unwrap();
        server.cli(&["import", "--before-start"]);
        serves(&mut server);
    });
}

/// What an import makes of an etcd was lost, and the etcd has its other name.
fn etcd_that_was_set_aside(book: &Book) {
    const BACK: &str = "`k3s-server import --back` gives it back to K3s";
    let (server, db) = board("cluster-init: true\n");
    let [etcd, aside] =
        ["etcd", "etcd.before-k3s-server"].map(|name| db.with_file_name(name).join("member/wal"));
    let lose = || {
        fs::create_dir_all(&aside).unwrap();
        drop(fs::remove_dir_all(etcd.parent().unwrap().parent().unwrap()));
    };
    for said in [&|| server.try_start(&[]).said(), &|| refused(&server), &|| {
        server.cli(&["import", "--dry-run"]).said()
    }] as [&dyn Fn() -> String; 3]
    {
        lose();
        book.follow(&said(), BACK, |told| {
            let (command, _) = told.split_once("` gives").unwrap();
            let config = server.config().display().to_string();
            let (is_done, said) = run(&format!("{command} --config {config}`"));
            assert!(is_done && etcd.exists() && !aside.exists(), "{said}");
        });
    }
}

fn etcd_that_is_there_again(book: &Book) {
    let (server, db) = board("");
    let [etcd, aside] = ["etcd", "etcd.before-k3s-server"].map(|name| db.with_file_name(name));
    for path in [&etcd, &aside] {
        fs::create_dir_all(path.join("member/wal")).unwrap();
    }
    let back = || server.cli(&["import", "--back"]);
    book.follow(&back().said(), "move it away first, if the older one is wanted", |_| {
        fs::rename(&etcd, db.with_file_name("newer")).unwrap();
        back().done();
        assert!(etcd.exists() && !aside.exists());
    });

    let mut server = used("").started();
    let back = |server: &Machine| server.cli(&["import", "--back"]);
    book.follow(&back(&server).said(), "`systemctl disable --now k3s-server`", |_| {
        server.stop();
        back(&server).done();
    });
}

fn place_that_is_no_directory(book: &Book) {
    let mut server = Machine::configured("pi-1", "");
    let data = server.config().with_file_name("k3s");
    fs::write(&data, "").unwrap();
    server.set(&format!("data-dir: {}\n", data.display()));
    book.follow(
        &server.try_start(&[]).said(),
        "make it readable, or write `cluster-init-empty",
        |_| {
            server.set("cluster-init-empty: true\n");
            server.up();
        },
    );
}

fn state_without_its_owner(book: &Book) {
    let (mut server, _) = board("");
    fs::create_dir_all(server.db_dir()).unwrap();
    fs::copy(pristine().join("state.redb"), server.db_dir().join("state.redb")).unwrap();
    let said = server.cli(&["import"]).said();
    book.follow(&said, "without one, move the directory away", |_| {
        move_away(server.db_dir());
        import(&server);
        serves(&mut server);
    });
}

fn second_import(book: &Book) {
    let (mut server, db) = board("");
    let other = db.with_file_name("other.db");
    sqlite(&other, "other");
    let other = other.display().to_string();
    assert_eq!(server.cli(&["import", &other]).status, 0);
    let said = server.cli(&["import", "--dry-run", &db.display().to_string()]).said();
    book.follow(&said, "or import another datastore in its place", |_| {
        assert_eq!(server.cli(&["import", &db.display().to_string()]).status, 0);
        serves(&mut server);
    });
    if Uid::effective().is_root() {
        let person = "setpriv --reuid=4000 --regid=4000 --clear-groups";
        let (server, db) = board("");
        let command = format!("k3s-server import --config= --db-dir {}", server.db_dir().display());
        let (_, said) = run(&format!("{person} {command} {}", db.display()));
        book.follow(&said, "run this as root", |_| {
            assert!(run(&format!("{command} {}", db.display())).0);
        });
    }
}

fn backup_with_another_token(book: &Book) {
    const OLD: &str = "token: another-long-random-text\n";
    let mut first = Machine::configured("pi-1", OLD).started();
    first.cli(&["etcd-snapshot", "save", "--name", "kept"]).done();
    first.stop();
    let backups = fs::read_dir(first.db_dir().join("backups")).unwrap();
    let backup = backups.map(|entry| entry.unwrap().path()).next().unwrap().display().to_string();
    let restore = ["--cluster-reset", "--cluster-reset-restore-path", &backup];
    let mut server = used("");
    let said = server.try_start(&restore).said();
    book.follow(&said, "run the same command with `--token=` and the token", |_| {
        let token = "--token=another-long-random-text";
        let ran = server.try_start(&[&restore[..], &[token]].concat());
        assert_eq!(ran.status, 0, "{ran:?}");
        server.up();
    });
}

/// A board that runs pods only.
fn worker(book: &Book) {
    let server = Machine::configured("pi-1", "agent: true\n");
    book.follow(
        &server.try_start(&[]).said(),
        "add `server: https://HOST:6443` and `token:`",
        |_| {
            server.set("server: https://127.0.0.9:6443\ntoken: a-long-random-text\n");
            server.cli(&["check"]).done();
        },
    );
    let token = fs::read_to_string(pristine().join("token")).unwrap();
    let joining = format!("server: https://127.0.0.9:6443\ntoken: {token}\n");
    let mut server = used(&format!("agent: true\n{joining}"));
    book.follow(&server.try_start(&[]).said(), "remove `agent`; or remove the server", |_| {
        server.unset("agent");
        serves(&mut server);
    });
}
