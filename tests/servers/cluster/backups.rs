//! Tests of backup retention: next to foreign files, in a shared directory, after clock errors and
//! renames, and on servers without free space.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, assert_mentions, contains_all, field, find};
use crate::support::machine::{Machine, until};
use crate::support::require;

/// Settings with which a backup is always due.
pub const OFTEN: &str = "etcd-snapshot-schedule-cron: \"@every 1s\"\netcd-snapshot-retention: 2\n";

/// Settings with which exactly one backup is due, at the start.
pub const ONCE: &str = "etcd-snapshot-schedule-cron: \"@every 24h\"\n";

/// Makes the server check its backups every second.
pub fn check_often(machine: &mut Machine) {
    machine.environment.push(("K3S_SERVER_TEST_BACKUP", "1"));
}

/// Makes a backup and returns its name.
pub fn save(machine: &Machine, flags: &[&str]) -> String {
    let output = machine.run(&[&["etcd-snapshot", "save"], flags].concat());
    output.split_whitespace().nth(1).unwrap().to_owned()
}

pub fn names(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn own(machine: &Machine) -> PathBuf {
    machine.db_dir().join("backups")
}

/// Returns the file names in the log entries of an event, oldest first.
fn logged(machine: &Machine, event: EventId) -> Vec<String> {
    let name = |entry: &String| Some(field(entry, "path")?.rsplit('/').next()?.to_owned());
    machine.logged(event).iter().filter_map(name).collect()
}

fn written(machine: &Machine) -> Vec<String> {
    logged(machine, EventId::BackupWritten)
}

fn deleted(machine: &Machine) -> Vec<String> {
    logged(machine, EventId::BackupDeleted)
}

/// Foreign files must not count as copies, which are deleted when they use too much space.
#[test]
fn retention_keeps_files_that_this_cluster_did_not_create() {
    let disk = tempfile::tempdir().unwrap();
    let (dir, path) = (disk.path(), disk.path().to_str().unwrap());
    let neighbour = Machine::configured("pi-1", "").started();
    let same_name = ["--dir", path, "--name", "etcd-snapshot"];
    let theirs = save(&neighbour, &same_name);
    save(&neighbour, &[&same_name[..], &["--snapshot-compress"]].concat());
    fs::File::create(dir.join("volumes.tar")).unwrap().set_len(600 << 20).unwrap();
    for name in ["token.txt", "etcd-snapshot-pi-1-1700000000", "report-2024.unfinished"] {
        fs::write(dir.join(name), "mine").unwrap();
        fs::File::open(dir.join(name)).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
    symlink("circle", dir.join("circle")).unwrap();
    nix::unistd::mkfifo(&dir.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut machine = Machine::configured("pi-1", &format!("{OFTEN}etcd-snapshot-dir: {path}\n"));
    let before = names(dir);

    check_often(&mut machine);
    machine.up();
    machine.wait_until("two old backups are gone", |machine| 2 <= deleted(machine).len());

    assert!(names(dir).is_superset(&before), "{:?}", names(dir));
    assert_eq!(deleted(&machine)[..2], written(&machine)[..2]);
    let list = machine.run(&["etcd-snapshot", "ls"]);
    assert!(list.contains(&theirs) && !list.contains("token.txt"), "{list}");
    for name in [&theirs, "volumes.tar"] {
        let (status, output) = machine.command(&["etcd-snapshot", "delete", name]);
        assert!(status == 1 && output.contains(name), "{output}");
    }
    machine.run(&["etcd-snapshot", "prune", "--name=etcd-snapshot", "--snapshot-retention=1"]);
    assert!(names(dir).is_superset(&before), "{:?}", names(dir));
}

/// A server must not mistake the backups of the other servers for its own copies.
#[test]
fn servers_sharing_a_directory_keep_each_others_backups() {
    let nas = tempfile::tempdir().unwrap();
    let lines = format!("{OFTEN}backup-copies: 0\netcd-snapshot-dir: {}\n", nas.path().display());
    let cluster = Cluster::with(3, &lines, check_often);
    let follower = &cluster.machines[cluster.followers()[0]];
    let by_hand = save(follower, &["--name", "etcd-snapshot-before-upgrade"]);
    let all =
        |of: fn(&Machine) -> Vec<String>| Vec::from_iter(cluster.machines.iter().flat_map(of));

    let before = all(deleted).len();
    until("three more old backups are gone", || before + 3 <= all(deleted).len());

    assert!(nas.path().join(&by_hand).exists());
    for machine in &cluster.machines {
        let output = machine.printed();
        assert_eq!(machine.logged(Code("backup-copied")), [""; 0], "{output}");
        assert!(find(&output, EventId::BackupDeleted, &["backup-copies"]).is_empty(), "{output}");
    }
}

#[test]
fn excess_copies_are_deleted_unless_the_original_is_lost() {
    let mut cluster = Cluster::with(2, ONCE, check_often);
    until("the scheduled backup is on both", || {
        cluster
            .machines
            .iter()
            .all(|machine| names(&own(machine)).iter().any(|name| !name.contains('.')))
    });
    let [lost, kept] = ["lost", "kept"].map(|name| save(&cluster.machines[0], &["--name", name]));
    let [first, second] = &mut cluster.machines[..] else { unreachable!() };
    for name in [&lost, &kept] {
        second.wait_for_with(Code("backup-copied"), &[name]);
    }
    // Copies are turned off on both servers, or the first one would fetch its lost backup again.
    for machine in [&mut *first, &mut *second] {
        machine.kill();
        machine.set("backup-copies: 0\n");
    }
    fs::remove_file(own(first).join(&lost)).unwrap();

    first.start();
    second.up();
    second.wait_for_with(EventId::BackupDeleted, &[&kept, "backup-copies"]);

    assert!(own(second).join(&lost).exists() && own(first).join(&kept).exists());
}

/// Backups dated in the future must not push out each new backup, which would then be due again at
/// once.
#[test]
fn future_dated_backups_are_deleted_first() {
    let mut machine = Machine::configured("cellar", "").started();
    let model = own(&machine).join(save(&machine, &[]));
    machine.stop();
    let ahead = [5_000_000_000_u64, 5_000_043_200].map(|at| format!("etcd-snapshot-cellar-{at}"));
    for name in &ahead {
        fs::copy(&model, own(&machine).join(name)).unwrap();
    }
    let renamed = fs::read_to_string(machine.config()).unwrap().replace(": cellar", ": attic");
    fs::write(machine.config(), format!("{renamed}{ONCE}etcd-snapshot-retention: 2\n")).unwrap();

    check_often(&mut machine);
    machine.up();
    machine.wait_until("an old backup is gone", |machine| !deleted(machine).is_empty());

    let new = written(&machine);
    assert_eq!((new.len(), deleted(&machine)), (1, vec![ahead[0].clone()]));
    assert!(new[0].starts_with("etcd-snapshot-attic-") && own(&machine).join(&new[0]).exists());
}

/// With `--etcd-snapshot-name`, `prune` must leave the on-demand backups alone.
#[test]
fn save_and_prune_use_etcd_snapshot_name() {
    let machine = Machine::configured("pi-1", "").started();
    let by_hand = [(); 2].map(|()| save(&machine, &[]));
    let nightly = [(); 2].map(|()| save(&machine, &["--etcd-snapshot-name=nightly"]));

    let prune = ["etcd-snapshot", "prune", "--etcd-snapshot-retention=1"];
    let output = machine.run(&[&prune[..], &["--etcd-snapshot-name=nightly"]].concat());

    assert_eq!(output, format!("Snapshot {} deleted.\n", nightly[0]));
    assert_eq!(names(&own(&machine)), by_hand.into_iter().chain([nightly[1].clone()]).collect());
    let (status, output) = machine.command(&["etcd-snapshot", "save", "--s3-bucket=b"]);
    assert!(status == 1 && output.contains("--etcd-s3"), "{output}");
}

/// A file system with less free space than a backup requires.
struct FullDisk(tempfile::TempDir);

impl FullDisk {
    fn mount() -> Self {
        require::root();
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=8m", "disk"]).arg(dir.path());
        let output = mount.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        Self(dir)
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0.path()).status());
    }
}

#[test]
fn as_root_server_with_a_full_disk_delegates_backups() {
    let disk = FullDisk::mount();
    let cluster = Cluster::with(3, ONCE, |machine| {
        check_often(machine);
        fs::create_dir_all(machine.db_dir()).unwrap();
        if machine.name == "pi-1" {
            symlink(disk.0.path(), own(machine)).unwrap();
        }
    });
    let [full, second, third] = &cluster.machines[..] else { unreachable!() };
    let on_both = |begin: &str| {
        let has = |machine| {
            names(&own(machine)).iter().any(|name| name.starts_with(begin) && !name.contains('.'))
        };
        until(&format!("{begin} is on both servers with free space"), || has(second) && has(third));
    };

    on_both("etcd-snapshot-");
    let by_hand = [full, second, third].map(|machine| save(machine, &[]));

    assert!(!by_hand[0].contains("pi-1"), "{by_hand:?}");
    by_hand.iter().for_each(|name| on_both(name));
    assert_eq!(names(disk.0.path()), BTreeSet::new());
    let status = full.cli(&["status", "-o", "json"]).json();
    assert_eq!(status["server"]["backup"].get("trouble"), Some(&serde_json::Value::Null));
}

#[test]
fn as_root_full_disk_keeps_its_backups_and_the_largest_retention_applies_to_the_cards() {
    let disk = FullDisk::mount();
    let resize = |size: &str| {
        let mut mount = Command::new("mount");
        mount.arg(format!("-oremount,size={size}")).arg(disk.0.path());
        assert!(mount.status().unwrap().success());
    };
    resize("200m");
    let mut cluster = Cluster::with(3, OFTEN, check_often);
    let lines = [
        &*format!("etcd-snapshot-dir: {}\n", disk.0.path().display()),
        "etcd-snapshot-retention: 3\n",
    ]
    .map(str::to_owned);
    for (machine, line) in cluster.machines.iter_mut().zip(lines) {
        machine.stop();
        machine.set(&line);
        machine.up();
    }
    let count = |dir: &Path| names(dir).iter().filter(|name| !name.contains('.')).count();
    until("the disk has two backups", || 2 <= count(disk.0.path()));
    resize("8m");
    until("pi-3 knows the larger retention", || {
        cluster.machines[2].db_dir().join("backup-retention").exists()
    });
    cluster.machines[1].stop();

    let card = &cluster.machines[2];
    let before = written(card).len();
    until("a backup that the disk lacks is deleted", || {
        written(card).get(before).is_some_and(|name| deleted(card).contains(name))
    });

    assert!(2 <= count(disk.0.path()));
    assert!(3 <= count(&own(card)));
}

/// An invalid schedule must not keep the datastore from starting.
#[test]
fn invalid_schedule_falls_back_with_a_warning() {
    for schedule in ["'0 \\*/6 \\* \\* \\*'", "\"0 3 * * 7\"", "\"\""] {
        let lines = format!("etcd-snapshot-schedule-cron: {schedule}\n");
        let mut machine = Machine::configured("pi-1", &lines);
        check_often(&mut machine);
        machine.up();
        machine.wait_for(EventId::BackupWritten);
        machine.wait_for_with(EventId::ConfigurationWarning, &["etcd-snapshot-schedule-cron"]);
        assert_mentions(&machine.run(&["check"]), &["warning: ", "etcd-snapshot-schedule-cron"]);
    }
}

#[test]
fn as_root_check_warns_of_an_inaccessible_backup_directory() {
    use std::os::unix::fs::{PermissionsExt as _, chown};
    require::root();
    let closed = tempfile::tempdir().unwrap();
    let mode = |mode| fs::set_permissions(closed.path(), fs::Permissions::from_mode(mode)).unwrap();
    let dir = closed.path().join("snapshots");
    let machine = Machine::configured("pi-1", &format!("etcd-snapshot-dir: {}\n", dir.display()));
    let user = nix::unistd::User::from_name("daemon").unwrap().expect("the user `daemon`");
    for own in [machine.db_dir(), &dir] {
        fs::create_dir_all(own).unwrap();
        chown(own, Some(user.uid.as_raw()), None).unwrap();
    }
    let warns = || contains_all(&machine.command(&["check"]).1, &["etcd-snapshot-dir", "daemon"]);

    mode(0o700);
    assert!(warns());
    mode(0o755);
    assert!(!warns());
}
