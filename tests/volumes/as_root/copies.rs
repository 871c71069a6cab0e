//! Copies of apps that keep writing: the pause, staging on the card, excluded paths, and unverified
//! generations.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use k3s_server::k3s::objects::schema::{AnyObject, Pod};
use k3s_server::k3s::objects::{Object as _, stored};
use prost::Message as _;

use super::lab::{CLAIM, Lab, OWNER, POD_KEY, RECEIVER, VOLUME, envelope, fingerprint, shell};
use crate::support::machine::until;
use crate::support::process::Process;

/// Writes a counter to a random block of a journal, and then to a table.
const WRITER: &str = r#"
import itertools, os, random, time
journal, table = (os.open(name, os.O_WRONLY) for name in ("journal", "table"))
for count in itertools.count(1):
    os.pwrite(journal, count.to_bytes(8, "big"), random.randrange(40) * 4096)
    os.pwrite(table, count.to_bytes(8, "big"), 0)
    time.sleep(0.005)
"#;

/// Fails unless the two files are of one instant.
const CHECK: &str = r#"python3 -c '
newest = lambda file: max(int.from_bytes(file.read(4096)[:8], "big") for _ in range(40))
journal, table = (newest(open(name, "rb")) for name in ("journal", "table"))
assert 0 < table and 0 <= journal - table <= 1, (journal, table)'"#;

/// The pod of the claims [`CLAIM`] and `tables`, with [`WRITER`] in its cgroup.
struct App {
    process: Process,
    cgroup: PathBuf,
}

/// Stores a pod on `pi-2` with the claims [`CLAIM`] and `tables`.
pub fn add_pod(lab: &Lab) -> Pod {
    let mut pod = Pod::read(stored::FILES_POD).unwrap();
    pod.metadata.uid = format!("{:x}", getrandom::u64().unwrap());
    let mut tables = pod.spec.volumes.iter().find(|it| it.source.claim.is_some()).unwrap().clone();
    tables.source.claim.as_mut().unwrap().name = "tables".to_owned();
    pod.spec.volumes.push(tables);
    lab.put(POD_KEY, &envelope(&pod.encode_to_vec()));
    pod
}

impl App {
    fn start(lab: &Lab) -> Self {
        let pod = add_pod(lab);
        let hierarchies = ["", "/unified", "/freezer"].map(|it| format!("/sys/fs/cgroup{it}"));
        let top = hierarchies.iter().find(|it| Path::new(it).join("cgroup.procs").exists());
        let cgroup =
            PathBuf::from(format!("{}/kubepods-pod{}.slice", top.unwrap(), pod.metadata.uid));
        fs::create_dir(&cgroup).unwrap();
        let volume = lab.volume(OWNER);
        shell(&volume, "yes | head -c 17M >journal; fallocate -p -l 160K journal; : >table");
        let mut command = Command::new("sh");
        command.args(["-ec", r#"echo 0 >"$0/cgroup.procs"; cd "$2"; exec python3 -c "$1""#]);
        command.arg(&cgroup).arg(WRITER).arg(&volume);
        let process = Process::start(&mut command, &lab.cluster.dir().join("app.log"));
        until("the app writes", || 0 < fs::metadata(volume.join("table")).unwrap().len());
        Self { process, cgroup }
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.process.kill();
        let _ = fs::remove_dir(&self.cgroup);
    }
}

fn stage(lab: &Lab) -> PathBuf {
    lab.card(OWNER).join(format!("storage/.k3s-server/{VOLUME}.staging"))
}

/// Returns the line of the agent's log with the bytes that its last backup has staged.
fn staged(lab: &Lab) -> String {
    shell(lab.dir(OWNER), "grep -o 'staging wrote .*' agent.log | tail -n 1")
}

/// Makes backups until one has paused the app, which a busy machine may leave idle for a round.
fn back_up_with_pause(lab: &Lab) {
    assert!((0..10).any(|_| lab.succeeds(&["backup"]).contains("paused for")));
}

#[test]
fn a_busy_app_is_paused_and_later_backups_stage_only_its_changed_pages() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let app = App::start(&lab);
    back_up_with_pause(&lab);
    back_up_with_pause(&lab);
    assert!(!staged(&lab).contains("MiB"), "{}", staged(&lab));
    assert_eq!(shell(&stage(&lab), "ls; ls files | wc -l"), "files\nkept\n1\n");
    drop(app);

    // Nothing of it outlasts a power cut, and a volume that holds still is not paused.
    shell(&lab.card(OWNER), "sync -f .");
    lab.cut_power(OWNER, || ());
    let paused = lab.generations().pop().unwrap();
    assert!(!lab.succeeds(&["backup"]).contains("paused"));
    assert!(!stage(&lab).exists());
    lab.cluster.any().ctl(&["del", POD_KEY]);
    lab.succeeds(&["restore", CLAIM, &format!("--at={paused}")]);
    shell(&lab.volume(OWNER), CHECK);
}

#[test]
fn the_claims_of_one_pod_are_copied_at_one_instant() {
    let mut lab = Lab::new(2, "");
    lab.add_claim("pvc-2", "tables");
    lab.enable(&[]);
    shell(&lab.volume(OWNER), "ln -s ../pvc-2/table table");
    let app = App::start(&lab);
    assert!((0..10).any(|_| lab.succeeds(&["backup", CLAIM]).contains("paused for")));
    drop(app);
    lab.cluster.any().ctl(&["del", POD_KEY]);
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    shell(&lab.volume(OWNER), CHECK);
}

#[test]
fn a_file_system_with_reflinks_stages_a_large_file_without_writing_it() {
    let mut lab = Lab::new(2, "");
    lab.swap_card(
        OWNER,
        "truncate -s 0 card.img; truncate -s 300M card.img; mkfs.btrfs -q card.img",
    );
    lab.add_volume(VOLUME);
    lab.enable(&[]);
    let app = App::start(&lab);
    back_up_with_pause(&lab);
    assert!(!staged(&lab).contains("MiB") && !stage(&lab).exists(), "{}", staged(&lab));
    drop(app);
    lab.cluster.any().ctl(&["del", POD_KEY]);
    lab.succeeds(&["restore", CLAIM]);
    shell(&lab.volume(OWNER), CHECK);
}

/// The file changes after each run of restic, and the card has no space for a copy of it.
#[test]
fn without_space_for_staging_the_copy_is_unverified_and_keeps_the_last_good_one() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    let volume = lab.volume(OWNER);
    shell(&volume, "echo new >data; yes | head -c 12M >large");
    shell(
        &lab.card(OWNER),
        "fallocate -l $(($(df --output=avail -B1 . | tail -n 1) - 30000000)) other",
    );
    let sandbox = lab.cluster.dir().join("bin/bwrap");
    let large = lab.cluster.dir().join("mounted/storage").join(VOLUME).join("large");
    let script = format!("#!/bin/sh\necho >>{}\nexec /usr/bin/bwrap \"$@\"", large.display());
    fs::write(sandbox, script).unwrap();
    let (_, printed) = lab.finish(lab.start(&["backup"]));
    assert!(printed.contains("unverified") && printed.contains("can spare"), "{printed}");
    assert!(!stage(&lab).exists());
    let all = lab.state().record(VOLUME).generations();
    assert!(all.iter().map(|it| (it.number, it.is_unverified)).eq([(1, false), (2, true)]));
    let (dir, _) =
        lab.with_restic(RECEIVER, "restic restore --target . --tag k3s-server-base latest");
    assert_eq!(shell(&dir, "cat volume/data"), "new\n");
}

#[test]
fn excluded_paths_are_neither_uploaded_nor_restored() {
    let mut lab = Lab::new(2, "");
    let mut claim = AnyObject::default();
    let (key, patterns) =
        ("k3s-server.io/backup-exclude".to_owned(), "cache/*, **/*.log".to_owned());
    claim.metadata.annotations.insert(key, patterns);
    let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
    lab.put(&key, &envelope(&claim.encode_to_vec()));
    let volume = lab.volume(OWNER);
    shell(&volume, "mkdir -p cache/d keep/cache; touch cache/d/a a.log keep/b.log keep/cache/c");
    lab.enable(&[]);
    let (_, listed) = lab.with_restic(RECEIVER, "restic ls --tag k3s-server-base latest");
    assert!(!listed.contains(".log") && !listed.contains("cache/d"), "{listed}");
    let kept = fingerprint(&volume.join("keep/cache"));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&volume, "echo * cache/* keep/*"), "cache data keep cache/* keep/cache\n");
    assert_eq!(fingerprint(&volume.join("keep/cache")), kept);
}
