//! A second target that hangs, and a bucket that outlives its cluster.

use std::process::Command;

use super::lab::{Lab, OWNER, VOLUME, fingerprint, shell};
use crate::s3::Storage;
use crate::support::machine::until;
use crate::support::process::Process;

#[test]
fn a_disk_that_hangs_fails_only_its_own_copies() {
    let mut lab = Lab::new(2, "");
    // No process serves this mount, so every access waits.
    let script = "mkdir disk; exec 3<>/dev/fuse; \
                  mount -ci -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 nas \"$PWD/disk\"; \
                  echo mounted; exec sleep infinity";
    let top = lab.cluster.dir().to_owned();
    let nas = Process::start(
        Command::new("sh").args(["-ec", script]).current_dir(&top),
        &top.join("nas.log"),
    );
    until("the mount", || nas.printed().starts_with("mounted"));
    lab.enable(&[&format!("--disk=pi-1:{}/disk", top.display())]);
    assert!(lab.fails(&["backup"]).contains("/disk"));
    assert_eq!(lab.generations(), [1, 2]);
    lab.condition("volume-backup-failed");
}

#[test]
fn one_file_fills_a_bucket_that_a_new_cluster_keeps_and_one_command_restores() {
    let bucket = Storage::new();
    let lines = format!("{}volume-backups: s3\n", bucket.lines());
    let mut old = Lab::new(2, &lines);
    shell(
        &old.volume(OWNER),
        "echo precious >data; seq 2000 | xargs mkdir; for it in */; do : >$it/file; done",
    );
    old.revive_stores();
    until("both copies", || {
        old.work_everywhere();
        old.generations() == [1, 2]
    });
    assert!(old.fails(&["disable"]).contains("volume-backups"));
    old.cluster.any().run(&["etcd-snapshot", "save", "--name", "last"]);
    let before = bucket.requests();
    old.succeeds(&["backup"]);
    let requests = bucket.requests() - before;
    println!("the unchanged volume took {requests} requests");
    assert!(requests < 100);
    let expected = fingerprint(&old.volume(OWNER));
    drop(old);

    let repositories = fingerprint(&bucket.folder().join("volumes"));
    let mut lab = Lab::new(2, &lines);
    lab.delete_volume(VOLUME);
    lab.revive_stores();
    lab.apply_fix("volume-copies-unreadable", 2);
    let surveys = lab.state().survey_request.serial;
    lab.succeeds(&["forget", VOLUME, "--yes"]);
    assert_eq!(lab.state().survey_request.serial, surveys + 1, "a second one restores the record");
    until("the record is gone", || !lab.state().records.contains_key(VOLUME));
    assert_eq!(fingerprint(&bucket.folder().join("volumes")), repositories);

    let backup = shell(&bucket.folder(), "ls \"$PWD\"/last-*");
    let first = &mut lab.cluster.machines[0];
    first.stop();
    first.run(&["restore", backup.trim(), "--yes"]);
    first.up();
    lab.cluster.settled(2);
    // The boards of this lab have another storage path, in which the app has started empty.
    lab.add_volume(VOLUME);
    until("both servers report", || lab.state().boards.iter().all(|it| it.is_up && it.has_s3));
    lab.revive_stores();
    lab.succeeds(&["restore", "--restart"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}
