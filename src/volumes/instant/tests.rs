//! Tests the search for an instant on real directories. A plain copy takes restic's place here, so
//! that a test can change the tree at an exact moment; `tests/volumes` runs restic itself.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rusqlite::Connection;
use tempfile::TempDir;

use super::*;
use crate::failure::{Result, VolumeFailureKind};

struct Pass {
    dir: TempDir,
    live: PathBuf,
    listing: Vec<ListedNode>,
}

fn contents(top: &Path) -> BTreeMap<PathBuf, String> {
    let (mut found, mut queue) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = queue.pop() {
        let content = match fs::symlink_metadata(&path).unwrap() {
            it if it.is_dir() => {
                queue.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
                "directory".to_owned()
            }
            it if it.is_symlink() => format!("-> {:?}", fs::read_link(&path).unwrap()),
            _ => fs::read_to_string(&path).unwrap(),
        };
        found.insert(path.strip_prefix(top).unwrap().to_owned(), content);
    }
    found
}

impl Pass {
    fn new(files: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let live = dir.path().join("live");
        for file in files {
            fs::create_dir_all(live.join(file).parent().unwrap()).unwrap();
            fs::write(live.join(file), file).unwrap();
        }
        Self { dir, live, listing: Vec::new() }
    }

    fn scan(&self) -> TreeScan {
        let scan = TreeScan::take(&self.live).unwrap();
        thread::sleep(Duration::from_millis(30));
        scan
    }

    fn shell(&self, script: &str) {
        let mut command = Command::new("sh");
        assert!(command.args(["-ec", script]).current_dir(&self.live).status().unwrap().success());
    }

    /// Copies and lists the tree as restic does: the stamp first, then the content.
    fn read_base(&mut self) {
        let (base, mut queue) = (self.dir.path().join("copy/volume"), vec![PathBuf::new()]);
        drop(fs::remove_dir_all(self.dir.path().join("copy")));
        self.listing.clear();
        while let Some(path) = queue.pop() {
            let (from, to) = (self.live.join(&path), base.join(&path));
            let Ok(found) = fs::symlink_metadata(&from) else { continue };
            let (kind, size) = if found.is_dir() {
                fs::create_dir_all(&to).unwrap();
                let entries = fs::read_dir(&from).into_iter().flatten().flatten();
                queue.extend(entries.map(|entry| path.join(entry.file_name())));
                ("dir", 0)
            } else if found.is_symlink() {
                symlink(fs::read_link(&from).unwrap(), &to).unwrap();
                ("symlink", 0)
            } else {
                let Ok(size) = fs::copy(&from, &to) else { continue };
                ("file", size)
            };
            let ctime = jiff::Timestamp::new(found.ctime(), found.ctime_nsec().try_into().unwrap());
            let node = serde_json::json!({
                "path": format!("/volume/{}", path.display()),
                "type": kind, "size": size, "ctime": ctime.unwrap().to_string(),
            });
            self.listing.push(serde_json::from_value(node).unwrap());
        }
    }

    /// Captures the changes, and applies them to the base as a restore does.
    fn finish(&self, mut scan: TreeScan, budget: u64) -> Result<BTreeMap<PathBuf, String>> {
        self.listing.iter().try_for_each(|node| scan.compare(node))?;
        let staging = tempfile::tempdir_in(self.dir.path()).unwrap();
        capture(scan, budget)?.write(staging.path()).unwrap();
        let script = "xargs -0r rm -rf -- <\"$0/removed\" && cp -a \"$0/volume\" .";
        let (mut command, copy) = (Command::new("sh"), self.dir.path().join("copy"));
        command.args(["-ec", script]).arg(staging.path()).current_dir(&copy);
        assert!(command.status().unwrap().success());
        Ok(contents(&copy.join("volume")))
    }
}

#[test]
fn every_kind_of_change_around_the_pass_ends_in_the_final_tree() {
    // What happens between the scan and the pass, and between the pass and the capture.
    let cases = [
        (":", ":"),
        ("echo x >a", ":"),
        (":", "echo x >d/e/c"),
        ("echo hot >d/journal", "rm d/journal"),
        ("mkdir t; echo x >t/f", "rm -r t"),
        ("mv d away", "mv away d"),
        (":", "mv d x; mkdir d; echo new >d/b"),
        (":", "rm -r d; echo file >d"),
        (":", "rm a; mkdir -p a/b; echo deep >a/b/c"),
        ("rm -r d; ln -s a d", "rm d; mkdir d; echo x >d/b"),
        (":", "mv d x; ln -s x d"),
        (":", "printf b >t; touch -r a t; mv t a"),
    ];
    for (before, after) in cases {
        let mut pass = Pass::new(&["a", "d/b", "d/e/c", "z/cold"]);
        let scan = pass.scan();
        pass.shell(before);
        pass.read_base();
        pass.shell(after);
        assert_eq!(pass.finish(scan, 1 << 20).unwrap(), contents(&pass.live), "{before}; {after}");
    }
}

#[test]
fn a_file_that_the_scan_missed_within_one_clock_tick_is_kept() {
    let mut pass = Pass::new(&["d/a", "d/late"]);
    let mut scan = pass.scan();
    scan.unmatched.remove(Path::new("d/late"));
    pass.read_base();
    assert_eq!(pass.finish(scan, 1 << 20).unwrap(), contents(&pass.live));
}

#[test]
fn changes_beyond_the_budget_are_no_instant() {
    let mut pass = Pass::new(&["large"]);
    let scan = pass.scan();
    pass.read_base();
    fs::write(pass.live.join("large"), "x".repeat(100_000)).unwrap();
    let failure = pass.finish(scan, 50_000).unwrap_err();
    assert_eq!(failure.kind, VolumeFailureKind::Inconsistent);
    assert!(failure.message.contains("./large"), "{failure}");
}

#[test]
fn a_name_that_is_not_utf8_is_matched_while_unchanged_and_fails_the_pass_otherwise() {
    let mut pass = Pass::new(&["a"]);
    let file = pass.live.join(OsStr::from_bytes(b"caf\xe9"));
    fs::write(&file, "1").unwrap();
    let scan = pass.scan();
    pass.read_base();
    assert_eq!(pass.finish(scan, 1 << 20).unwrap(), contents(&pass.live));
    let scan = pass.scan();
    fs::write(&file, "22").unwrap();
    pass.read_base();
    assert_eq!(pass.finish(scan, 1 << 20).unwrap_err().kind, VolumeFailureKind::Inconsistent);
}

#[test]
fn a_file_that_changed_while_it_was_read_is_not_reused_from_that_base() {
    let mut pass = Pass::new(&["cold", "torn[1]"]);
    let mut scan = pass.scan();
    pass.shell("echo changed >'torn[1]'");
    pass.read_base();
    pass.listing.iter().for_each(|node| scan.compare(node).unwrap());
    let patterns = vec![r"/volume/torn\[1\]".to_owned()];
    assert_eq!(pass.scan().reuse(scan.unverified), BaseReuse::Except(patterns));
    pass.shell("echo again >'torn[1]'");
    assert_eq!(pass.scan().reuse(scan.unverified), BaseReuse::Except(Vec::new()));
    File::create(pass.live.join("cold")).unwrap().set_len(MEMORY_BUDGET).unwrap();
    assert_eq!(pass.scan().reuse(Some((0, i64::MAX))), BaseReuse::Nothing);
}

/// The writer sets its counters in order, so at any instant they fall by at most one from the first
/// to the last. It also replaces a file by renaming, and keeps one numbered file at a time.
#[test]
fn copies_beside_a_running_writer_are_of_one_instant() {
    let names = ["m/0", "a/1", "z/2", "3"];
    let mut pass = Pass::new(&names);
    let (live, stop) = (pass.live.clone(), AtomicBool::new(false));
    let files = names.map(|name| File::options().write(true).open(live.join(name)).unwrap());
    let step = |round: u64| {
        for file in &files {
            file.write_all_at(format!("{round:09}").as_bytes(), 0).unwrap();
            thread::sleep(Duration::from_millis(round % 3));
        }
        fs::write(live.join("a/next"), "").unwrap();
        fs::rename(live.join("a/next"), live.join(format!("a/round-{round}"))).unwrap();
        drop(fs::remove_file(live.join(format!("a/round-{}", round - 1))));
    };
    step(1);
    let copies = thread::scope(|scope| {
        scope.spawn(|| (2..20_000).take_while(|_| !stop.load(Ordering::Relaxed)).for_each(step));
        let copy = |_| {
            let scan = pass.scan();
            pass.read_base();
            pass.finish(scan, 1 << 20)
        };
        let copies: Vec<_> = (0..40).map(copy).collect();
        stop.store(true, Ordering::Relaxed);
        copies
    });
    for copy in copies.into_iter().map(Result::unwrap) {
        let counters = names.map(|name| copy[Path::new(name)].parse::<u64>().unwrap());
        let is_ordered = counters.is_sorted_by(|earlier, later| later <= earlier);
        assert!(is_ordered && counters[0] - counters[3] <= 1, "{copy:?}");
        let has_round = |round| copy.contains_key(Path::new(&format!("a/round-{round}")));
        assert!(has_round(counters[3]) || has_round(counters[3] - 1), "{copy:?}");
    }
}

/// A second store into a dirty page changes no ctime.
#[test]
#[ignore = "needs python3: make test-system"]
fn a_store_through_a_mapping_after_the_pass_is_captured() {
    let script = "import mmap, sys\nfile = open('mapped', 'r+b')\npage = mmap.mmap(file.fileno(), 0)\n\
                  for line in sys.stdin: page[0:1] = line[0].encode(); print(flush=True)";
    let parent = std::env::current_exe().unwrap();
    let dir = tempfile::tempdir_in(parent.parent().unwrap()).unwrap();
    let mut pass = Pass { live: dir.path().join("live"), dir, listing: Vec::new() };
    fs::create_dir(&pass.live).unwrap();
    fs::write(pass.live.join("mapped"), "0").unwrap();
    let mut app = Command::new("python3");
    app.args(["-c", script]).current_dir(&pass.live).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut app = app.spawn().unwrap();
    let (mut input, mut output) =
        (app.stdin.take().unwrap(), BufReader::new(app.stdout.take().unwrap()));
    let mut store = |digit: u8| {
        writeln!(input, "{digit}").unwrap();
        output.read_line(&mut String::new()).unwrap();
    };
    store(1);
    let scan = TreeScan::take(&pass.live).unwrap();
    scan.settle().unwrap();
    pass.read_base();
    store(2);
    assert_eq!(pass.finish(scan, 1 << 20).unwrap()[Path::new("mapped")], "2");
    drop(input);
    app.wait().unwrap();
}

/// The app is a connection of this process. Its locks conflict with those of an open file
/// description as another process' would, as long as no descriptor of its files is closed here.
#[test]
fn the_reader_lock_defers_checkpoints_and_yields_to_a_blocking_one() {
    let pass = Pass::new(&["other"]);
    let path = pass.live.join("app.db");
    let app = Connection::open(&path).unwrap();
    app.busy_timeout(Duration::from_secs(600)).unwrap();
    app.execute_batch(
        "pragma journal_mode=wal; pragma synchronous=off; create table t(a);
         insert into t values (zeroblob(9000000)); pragma wal_checkpoint(truncate);",
    )
    .unwrap();
    let locks = ReaderLocks::take(&pass.scan());
    assert!(locks.is_some());
    let size = || fs::metadata(&path).unwrap().len();
    let before = size();
    app.execute_batch("insert into t values (zeroblob(6000000)); pragma wal_checkpoint;").unwrap();
    assert_eq!(size(), before);
    let is_busy = app.query_row("pragma wal_checkpoint(truncate)", [], |row| row.get::<_, bool>(0));
    assert!(!is_busy.unwrap());
    assert!(before < size());
}
