//! Power cuts on either side, after each run of restic and in the middle of an upload.

use std::fs;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use crate::support::machine::until;

/// Checks the repository with plain restic, which also fails on a stale lock.
fn check_repository(lab: &Lab) {
    assert_eq!(lab.with_restic(RECEIVER, "find $RESTIC_REPOSITORY -path '*/locks/*'").1, "");
    lab.with_restic(RECEIVER, "restic check --read-data");
}

#[test]
fn a_backup_resumes_after_both_boards_lose_power_at_any_step() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    // The runs are: snapshots, a check, the pass, its listing, the changes, a check, and forget.
    for (count, step) in (2..).zip([3, 4, 5, 6, 7]) {
        shell(&lab.volume(OWNER), &format!("echo {count} >data; sync -f ."));
        lab.pause_after(step);
        let command = lab.start(&["backup"]);
        let mut agent = lab.paused_agent(OWNER);
        if step >= 5 {
            until("the command prints its progress", || command.printed().contains(CLAIM));
        }
        lab.cut_power(OWNER, || agent.kill());
        lab.cut_power(RECEIVER, || ());
        check_repository(&lab);
        let (is_done, printed) = lab.finish(command);
        assert!(is_done, "step {step}: {printed}");
    }

    shell(&lab.volume(OWNER), "head -c 30M /dev/urandom >large; sync -f .");
    // This poll starts no process, so it is frequent enough to see the upload in progress.
    let packs = |lab: &Lab| -> usize {
        let directories = fs::read_dir(lab.card(RECEIVER).join("store/pvc-1/data")).unwrap();
        let files = directories.flatten().flat_map(|it| fs::read_dir(it.path()).unwrap());
        files.flatten().filter(|it| !it.file_name().to_string_lossy().starts_with('.')).count()
    };
    let (before, command) = (packs(&lab), lab.start(&["backup"]));
    let mut agent = lab.start_agent(OWNER);
    until("a pack arrives", || {
        if agent.has_ended() {
            agent = lab.start_agent(OWNER);
        }
        packs(&lab) != before
    });
    lab.cut_power(RECEIVER, || agent.kill());
    check_repository(&lab);
    assert!(lab.finish(command).0);
    let expected = fingerprint(&lab.volume(OWNER));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn a_repository_whose_creation_was_cut_is_created_again() {
    let mut lab = Lab::new(2, "").with_real_keys();
    lab.enable(&[]);
    shell(&lab.card(RECEIVER), "cd store/pvc-1; rm -r config data index snapshots");
    lab.succeeds(&["backup"]);
    check_repository(&lab);
}

#[test]
fn a_restore_resumes_after_a_power_cut_and_never_shows_a_partial_directory() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let (volume, copied) = (lab.volume(OWNER), fingerprint(&lab.volume(OWNER)));
    // The runs are: snapshots twice, a listing, the base, the list of removals, rm, and the changes.
    for (count, step) in (1..).zip([4, 6, 7]) {
        shell(&volume, &format!("echo {step} >data; sync -f ."));
        let current = fingerprint(&volume);
        lab.pause_after(step);
        let command = lab.start(&["restore", CLAIM]);
        let mut agent = lab.paused_agent(OWNER);
        lab.cut_power(OWNER, || agent.kill());
        assert_eq!(fingerprint(&volume), current);
        assert!(lab.finish(command).0, "step {step}");
        lab.cut_power(OWNER, || ());
        assert_eq!(fingerprint(&volume), copied);
        let replaced = lab.replaced(OWNER);
        assert_eq!((replaced.len(), fingerprint(&replaced[count - 1])), (count, current));
    }
}

#[test]
fn a_restore_and_its_command_go_on_after_the_source_has_restarted() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    shell(&lab.volume(OWNER), "echo spoiled >data");
    lab.pause_after(3);
    let command = lab.start(&["restore", CLAIM, "--at=1"]);
    let mut agent = lab.paused_agent(OWNER);

    // The command is connected to the source's daemon.
    let printed = command.printed();
    lab.cluster.machines[RECEIVER].kill();
    until("the command has lost its server", || command.printed() != printed);
    lab.cluster.machines[RECEIVER].up();
    lab.revive_stores();
    lab.pause_after(0);
    agent.ended();

    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "1\n");
}

#[test]
fn a_restore_whose_result_was_lost_is_not_repeated_over_the_apps_new_data() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.succeeds(&["restore", CLAIM]);
    shell(&lab.volume(OWNER), "echo newer >data");
    let mut record = lab.state().record(VOLUME).clone();
    record.request.as_mut().unwrap().outcome = None;
    lab.put("/k3s-server/volumes/pvc-1", &serde_json::to_vec(&record).unwrap());
    until("the request ends again", || {
        lab.work(OWNER);
        lab.state().record(VOLUME).request.clone().unwrap().outcome.is_some_and(|it| it.is_ok())
    });
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "newer\n");
    assert_eq!(lab.replaced(OWNER).len(), 1);
}

/// With `lazytime`, `fdatasync` stores the new content of a file without its new ctime.
#[test]
fn a_file_whose_ctime_was_lost_in_a_power_cut_is_read_again() {
    let mut lab = Lab::new(2, "");
    shell(&lab.card(OWNER), "mount -o remount,lazytime .");
    lab.enable(&[]);
    let (volume, ctime) = (lab.volume(OWNER), "stat -c %z data");
    let before = shell(&volume, ctime);
    shell(&volume, "printf 2 | dd of=data conv=notrunc,fdatasync");
    lab.cut_power(OWNER, || ());
    assert_eq!((shell(&volume, ctime), shell(&volume, "cat data")), (before, "2\n".to_owned()));
    lab.succeeds(&["backup"]);
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&volume, "cat data"), "2\n");
}
