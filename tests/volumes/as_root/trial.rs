//! The rehearsal of a lost cluster's recovery on a spare board, with the real disk or bucket.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::lab::{CLAIM, Lab, OWNER, VOLUME, fingerprint, shell};
use crate::s3::Storage;
use crate::support::machine::until;

const SPARE: usize = 0;

/// Lets a cluster copy its volume to a second target, and restores that cluster's datastore as a
/// trial on a single server. Checks that the volume comes back there, and that `target` is as the
/// real cluster has left it.
fn rehearse(mut real: Lab, option: &str, spare_lines: &str, target: &Path) {
    let backups = tempfile::tempdir().unwrap();
    real.enable(&[option, "--keep=1"]);
    real.cluster.any().run(&["etcd-snapshot", "save", "--name", "last"]);
    shell(
        real.cluster.dir(),
        &format!("cp \"$(find . -name 'last-*' | head -n 1)\" {}/last", backups.path().display()),
    );
    // A trial gets the newest copy, also if that is newer than its backup.
    shell(&real.volume(OWNER), "echo precious >data");
    real.succeeds(&["backup"]);
    let expected = fingerprint(&real.volume(OWNER));
    let real_top = real.cluster.dir().to_owned();
    drop(real);
    let untouched = fingerprint(target);

    let mut spare = Lab::without_volume(1, spare_lines);
    // The volume's path is below the directory of the real cluster.
    symlink(spare.cluster.dir(), &real_top).unwrap();
    let server = &mut spare.cluster.machines[SPARE];
    server.stop();
    let backup = backups.path().join("last").display().to_string();
    server.run(&["restore", "--trial", "--replace-data", &backup, "--yes"]);
    server.up();
    spare.revive_stores();
    until("the spare has the volume and lists its copy", || {
        spare.work_everywhere();
        spare.state().volumes[VOLUME].node == "pi-1" && !spare.generations().is_empty()
    });

    spare.succeeds(&["restore"]);
    assert_eq!(fingerprint(&spare.volume(SPARE)), expected);

    shell(&spare.volume(SPARE), "echo rehearsal >data");
    for command in
        [&["backup"][..], &["enable"], &["forget", CLAIM, "--yes"], &["password", "--change"]]
    {
        assert!(spare.fails(command).contains("trial"), "{command:?}");
    }
    for command in [&["save"][..], &["prune", "--name=last", "--snapshot-retention=1"]] {
        let (_, printed) = spare.cluster.any().command(&[&["etcd-snapshot"], command].concat());
        assert_eq!(printed.contains("trial"), option == "--s3", "{printed}");
    }
    spare.delete_volume(VOLUME);
    spare.succeeds(&["restore", "--dry-run"]);
    assert_eq!(fingerprint(target), untouched);
    fs::remove_file(real_top).unwrap();
}

#[test]
fn trial_restores_a_volume_from_the_real_bucket_and_writes_nothing_there() {
    let bucket = Storage::new();
    let spare_lines = format!("{}etcd-disable-snapshots: true\n", bucket.lines());
    rehearse(Lab::new(2, &bucket.lines()), "--s3", &spare_lines, &bucket.folder());
}

#[test]
fn trial_restores_a_volume_from_the_disk_of_another_server_and_writes_nothing_there() {
    let real = Lab::new(2, "");
    let disk = tempfile::tempdir().unwrap();
    shell(disk.path(), "mount -t tmpfs -o size=50M usb \"$PWD\"");

    rehearse(real, &format!("--disk=pi-2:{}", disk.path().display()), "", disk.path());

    shell(Path::new("/"), &format!("umount -l {}", disk.path().display()));
}
