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

use tempfile::TempDir;

use super::file_system::wait_for_writes;
use super::stage::{Reading, Stage, copy_path};
use super::*;
use crate::model::failure::{Result, VolumeFailureKind};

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
        let scan = TreeScan::take(&self.live, Excludes::new(&[])).unwrap();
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

    fn capture(&self, mut scan: TreeScan) -> Result<Capture> {
        self.listing.iter().try_for_each(|node| scan.compare(node))?;
        Capture::new(scan, &self.dir.path().join("pv.staging"))
    }

    /// Captures the changes of an app that has no pod, and applies them to the base.
    fn finish(&self, scan: TreeScan) -> Result<BTreeMap<PathBuf, String>> {
        let mut captures = [self.capture(scan)?];
        let pods = Pods { uids: [].into(), is_pause_forbidden: false, scratch: self.dir.path() };
        assert!(find_instant(&mut captures, &pods)?.is_empty());
        let [capture] = captures;
        self.restore(capture)
    }

    /// Applies the changes to the base as a restore does.
    fn restore(&self, capture: Capture) -> Result<BTreeMap<PathBuf, String>> {
        let changes = capture.write()?;
        let script = "xargs -0r rm -rf -- <\"$0/removed\" && cp -a \"$0/volume\" .";
        let (mut command, copy) = (Command::new("sh"), self.dir.path().join("copy"));
        command.args(["-ec", script]).arg(&changes.directory).current_dir(&copy);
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
        assert_eq!(pass.finish(scan).unwrap(), contents(&pass.live), "{before}; {after}");
    }
}

#[test]
fn a_pause_that_skips_idle_entries_has_the_exact_tree_or_does_not_count() {
    // What the app does just before and just after the pause, and whether the pause counts.
    let cases = [
        (":", ":", true),
        ("echo 2 >d/db; echo j >d/journal", "echo 3 >d/db; rm d/journal", true),
        ("mkdir -p d/new/deep; mv d/db d/new/deep", "rm -r d/new", true),
        ("echo x >z/y/cold", ":", false),
        ("echo x >z/y/new", "rm z/y/new", false),
        ("rm d/idle", ":", false),
        ("mv d/idle d/other", "mv d/other d/idle", false),
        ("mv d away", "mv away d", false),
        ("mv d away; mkdir d; echo x >d/idle", "rm -r d; mv away d", false),
        ("ln d/idle twin", ":", false),
    ];
    for (before, after, counts) in cases {
        let mut pass = Pass::new(&["d/db", "d/idle", "z/y/cold"]);
        let scan = pass.scan();
        pass.shell("echo 1 >d/db");
        pass.read_base();
        let mut captures = [pass.capture(scan).unwrap()];
        captures[0].read(Reading::Live).unwrap();
        let mut expected = BTreeMap::new();
        let paused = search::pause_without_idle(&mut captures, 0, |captures| {
            assert_eq!(captures[0].entry_count(), 3, "only the top, d and d/db are scanned");
            pass.shell(before);
            expected = contents(&pass.live);
            captures[0].scan(Reading::Live)?;
            captures[0].read(Reading::Live)?;
            assert_eq!(captures[0].confirm(Reading::Live)?, None);
            pass.shell(after);
            captures[0].flush()
        });
        assert_eq!(paused.is_ok(), counts, "{before}");
        let [mut capture] = captures;
        if !counts {
            capture.read_unverified().unwrap();
            expected = contents(&pass.live);
        }
        assert_eq!(pass.restore(capture).unwrap(), expected, "{before}");
    }
}

#[test]
fn a_file_that_the_scan_missed_within_one_clock_tick_is_kept() {
    let mut pass = Pass::new(&["d/a", "d/late"]);
    let mut scan = pass.scan();
    scan.unmatched.remove(Path::new("d/late"));
    pass.read_base();
    assert_eq!(pass.finish(scan).unwrap(), contents(&pass.live));
}

#[test]
fn patterns_start_at_the_volume_and_stars_stay_within_a_name() {
    let patterns = ["/cache/", "*.log", "./media/**/thumb?", "tmp/**", "[a]"].map(str::to_owned);
    let excludes = Excludes::new(&patterns);
    let matched = "cache a.log .log media/thumb1 media/a/b/thumbs tmp/x [a] .k3s-server-old";
    for path in matched.split(' ') {
        assert!(excludes.matches(Path::new(path)), "{path}");
    }
    for path in "a/cache caches d/a.log a.logs media/thumb tmp a d/.k3s-server".split(' ') {
        assert!(!excludes.matches(Path::new(path)), "{path}");
    }
    let for_restic = ["cache", "*.log", "media/**/thumb?", "tmp/*", r"\[a\]", ".k3s-server*"];
    assert!(excludes.for_restic().eq(for_restic.map(|it| format!("/volume/{it}"))));
}

/// Each step changes the file in some way. A new stage takes over the copy as a later backup does.
#[test]
fn a_staged_copy_follows_its_file_and_takes_only_the_pages_that_differ() {
    let pass = Pass::new(&["file"]);
    let (path, directory) = (pass.live.join("file"), pass.dir.path().join("pv.staging"));
    let put =
        |page: u32| format!("printf x | dd of=file bs=4096 seek={page} conv=notrunc status=none");
    let steps = [
        ("head -c 300000 /dev/urandom >file".to_owned(), 300_000),
        (":".to_owned(), 0),
        (
            "printf twelve-bytes | dd of=file bs=1 seek=70000 conv=notrunc status=none".to_owned(),
            4096,
        ),
        ("truncate -s 100000 file".to_owned(), 0),
        ("truncate -s 9M file".to_owned(), 0),
        (put(1000), 4096),
        ("fallocate -p -o 0 -l 2M file".to_owned(), 0),
        (format!("truncate -s 0 file; {}", put(20)), 1),
    ];
    for is_reopened in [false, true] {
        let mut stage = Stage::open(&directory).unwrap();
        for (script, expected) in &steps {
            pass.shell(script);
            if is_reopened {
                std::mem::forget(std::mem::replace(&mut stage, Stage::open(&directory).unwrap()));
            }
            let (file, before) = (File::open(&path).unwrap(), stage.written);
            let found = file.metadata().unwrap();
            stage.read(&file, &found, Reading::Compared).unwrap();
            stage.flush(Reading::Live).unwrap();
            let copy = copy_path(&directory, (found.dev(), found.ino()));
            assert!(fs::read(&copy).unwrap() == fs::read(&path).unwrap(), "{script}");
            assert_eq!(stage.written - before, *expected, "{script}");
            assert!(fs::metadata(copy).unwrap().blocks() < 1000, "{script}");
        }
    }
    assert!(!directory.exists());
}

#[test]
fn a_stage_without_large_files_or_of_another_mount_or_a_deleted_volume_is_removed() {
    let mut pass = Pass::new(&["small", "large"]);
    let (state, stage) = (pass.dir.path().to_owned(), pass.dir.path().join("pv.staging"));
    let scan = pass.scan();
    pass.read_base();
    pass.shell("echo >>small");
    let mut capture = pass.capture(scan).unwrap();
    capture.read_unverified().unwrap();
    capture.write().unwrap().finish().unwrap();
    assert!(!stage.exists());

    let mount = mount_identity(&state).unwrap();
    let live = pass.live.display();
    let markers = [format!("{mount}{live}"), format!("{mount}{live}-gone"), format!("other{live}")];
    for (index, marker) in markers.iter().map(Some).chain([None]).enumerate() {
        fs::create_dir_all(stage.join("files")).unwrap();
        marker.inspect(|text| fs::write(stage.join("kept"), text).unwrap());
        remove_abandoned_stages(&state).unwrap();
        assert_eq!((stage.exists(), pass.live.exists()), (index == 0, true), "{marker:?}");
    }
}

#[test]
fn a_name_that_is_not_utf8_may_change_but_fails_the_pass_if_the_scan_missed_it() {
    let mut pass = Pass::new(&["a"]);
    let file = pass.live.join(OsStr::from_bytes(b"caf\xe9"));
    fs::write(&file, "1").unwrap();
    let scan = pass.scan();
    pass.read_base();
    assert_eq!(pass.finish(scan).unwrap(), contents(&pass.live));
    let scan = pass.scan();
    fs::write(&file, "22").unwrap();
    pass.read_base();
    fs::remove_file(&file).unwrap();
    assert_eq!(pass.finish(scan).unwrap(), contents(&pass.live));
    let scan = pass.scan();
    fs::write(&file, "333").unwrap();
    pass.read_base();
    assert_eq!(pass.finish(scan).unwrap_err().kind, VolumeFailureKind::Inconsistent);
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
    File::create(pass.live.join("cold")).unwrap().set_len(64 << 20).unwrap();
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
        scope.spawn(|| (2..200_000).take_while(|_| !stop.load(Ordering::Relaxed)).for_each(step));
        let copy = |_| {
            let scan = pass.scan();
            pass.read_base();
            pass.finish(scan)
        };
        let copies: Vec<_> = (0..20).map(copy).collect();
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
    let scan = TreeScan::take(&pass.live, Excludes::new(&[])).unwrap();
    scan.settle().unwrap();
    pass.read_base();
    store(2);
    assert_eq!(pass.finish(scan).unwrap()[Path::new("mapped")], "2");
    drop(input);
    app.wait().unwrap();
}

/// A process in a pod's cgroup. It writes a counter to some files in turn, without ever resting.
struct App {
    process: std::process::Child,
    cgroup: PathBuf,
    uid: String,
}

impl App {
    /// Starts one app in each hierarchy that has a freezer, one after the other.
    fn in_each_hierarchy(files: &[PathBuf]) -> impl Iterator<Item = Self> {
        let root = Path::new("/sys/fs/cgroup");
        let all = [root.to_owned(), root.join("freezer"), root.join("unified")];
        let all: Vec<_> = all.into_iter().filter(|it| it.join("cgroup.procs").exists()).collect();
        assert!(!all.is_empty());
        all.into_iter().enumerate().map(move |(index, hierarchy)| {
            let thread = format!("{:?}", thread::current().id());
            let uid = format!("{}-{}", std::process::id(), thread.replace(['(', ')'], ""));
            let name = match index % 2 {
                0 => format!("kubepods-burstable-pod{}.slice", uid.replace('-', "_")),
                _ => format!("pod{uid}"),
            };
            let cgroup = hierarchy.join(format!("kubepods-test-{uid}")).join(name);
            fs::create_dir_all(cgroup.join("container")).unwrap();
            let script = "echo $$ >\"$0\"; n=100000000; \
                          while n=$((n + 1)); do for f; do printf $n 1<>\"$f\"; done; done";
            let mut command = Command::new("setpriv");
            command.args(["--pdeathsig=KILL", "sh", "-ec", script]);
            let process = command.arg(cgroup.join("container/cgroup.procs")).args(files);
            let app = Self { process: process.spawn().unwrap(), cgroup, uid };
            app.wait_until_it_writes(files.last().unwrap());
            app
        })
    }

    fn wait_until_it_writes(&self, file: &Path) {
        let before = fs::read(file).unwrap();
        let has_written = |_| {
            thread::sleep(Duration::from_millis(10));
            fs::read(file).unwrap() != before
        };
        assert!((0..6000).any(has_written), "{}", self.cgroup.display());
    }

    fn pods<'a>(&self, scratch: &'a Path) -> Pods<'a> {
        Pods { uids: [self.uid.clone()].into(), is_pause_forbidden: false, scratch }
    }
}

impl Drop for App {
    fn drop(&mut self) {
        drop(fs::write(self.cgroup.join("freezer.state"), "THAWED"));
        drop(self.process.kill().and_then(|()| self.process.wait()));
        self.cgroup.join("container").ancestors().take(3).for_each(|it| drop(fs::remove_dir(it)));
    }
}

#[test]
#[ignore = "needs root: make test-system"]
fn two_volumes_of_an_app_that_never_rests_are_paused_and_copied_at_one_instant() {
    let mut passes = [Pass::new(&["counter", "cold"]), Pass::new(&["counter"])];
    let files = passes.each_ref().map(|pass| pass.live.join("counter"));
    for app in App::in_each_hierarchy(&files) {
        // On a busy machine the app may get no processor for a whole round, and needs no pause.
        let was_paused = |_| {
            let mut captures = passes.each_mut().map(|pass| {
                let scan = pass.scan();
                pass.read_base();
                pass.capture(scan).unwrap()
            });
            let pauses = find_instant(&mut captures, &app.pods(passes[0].dir.path())).unwrap();
            let copies = passes.iter().zip(captures).map(|(pass, it)| pass.restore(it).unwrap());
            let counters: Vec<u64> =
                copies.map(|copy| copy[Path::new("counter")].parse().unwrap()).collect();
            assert!([0, 1].map(|it| counters[1] + it).contains(&counters[0]), "{counters:?}");
            !pauses.is_empty()
        };
        assert!((0..20).any(was_paused));
        app.wait_until_it_writes(&files[0]);
        let forbidden = Pods { is_pause_forbidden: true, ..app.pods(passes[0].dir.path()) };
        assert!(forbidden.freeze().is_err());
    }
}

/// Returns the process that runs the guard script of this directory.
fn guard(scratch: &Path) -> nix::unistd::Pid {
    let script = scratch.join("guard.sh");
    let is_guard = |process: &fs::DirEntry| {
        let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
        command.split(|byte| *byte == 0).nth(1) == Some(script.as_os_str().as_bytes())
    };
    let found = fs::read_dir("/proc").unwrap().flatten().find(is_guard).unwrap();
    nix::unistd::Pid::from_raw(found.file_name().to_str().unwrap().parse().unwrap())
}

#[test]
#[ignore = "needs root: make test-system"]
fn an_app_is_thawed_if_the_agent_stalls_or_the_guard_is_killed_or_both() {
    let pass = Pass::new(&["counter"]);
    let (files, scratch) = ([pass.live.join("counter")], pass.dir.path());
    let kill_guard = || nix::sys::signal::kill(guard(scratch), nix::sys::signal::SIGKILL).unwrap();
    for app in App::in_each_hierarchy(&files) {
        let freeze = || app.pods(scratch).freeze().unwrap();
        let frozen = freeze();
        app.wait_until_it_writes(&files[0]);
        assert!(!frozen.holds());
        drop(frozen);

        let frozen = freeze();
        kill_guard();
        drop(frozen);
        app.wait_until_it_writes(&files[0]);

        let frozen = freeze();
        kill_guard();
        let unit = include_str!("../../../../systemd/k3s-server-volume-agent.service");
        let line = unit.lines().find_map(|line| line.strip_prefix("ExecStopPost=")).unwrap();
        pass.shell(&line.replace("/run/k3s-server-volume-agent", &scratch.display().to_string()));
        app.wait_until_it_writes(&files[0]);
        drop(frozen);
    }
}

/// A write to a loop device stays in flight while the file system of its backing file is frozen.
#[test]
#[ignore = "needs root: make test-system"]
fn a_write_in_flight_is_awaited() {
    let script = r#"truncate -s 8M outer.img; mkfs.ext4 -q outer.img; mkdir outer; mount -o loop outer.img outer
        truncate -s 1M outer/inner.img; device=$(losetup --find --show outer/inner.img)
        trap 'fsfreeze -u outer; wait; losetup -d $device' EXIT; fsfreeze -f outer
        dd if=/dev/zero of=$device bs=4096 count=1 oflag=direct status=none &
        while grep -q ' 0$' /sys/block/${device#/dev/}/inflight; do sleep 0.01; done
        echo $device; cat"#;
    let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new("unshare"));
    command.args(["--mount", "sh", "-ec", script]).current_dir(&dir);
    let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let path = BufReader::new(shell.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let (device, input) = (fs::metadata(path).unwrap().rdev(), shell.stdin.take());
    let waiting = thread::spawn(move || wait_for_writes(device, Duration::from_mins(10)));
    thread::sleep(Duration::from_millis(200));
    let has_waited = !waiting.is_finished();
    drop(input);
    waiting.join().unwrap();
    assert!(shell.wait().unwrap().success() && has_waited);
}
