//! Restores of older generations, moves, returning boards, and snapshots that try to escape.

use std::fs;

use k3s_server::k3s::objects::schema::Taint;
use k3s_server::k3s::objects::{node, stored};

use super::lab::{CLAIM, Lab, OWNER, POD_KEY, RECEIVER, VOLUME, fingerprint, shell};
use crate::support::machine::until;

#[test]
fn an_older_generation_replaces_only_a_directory_that_no_pod_uses_and_keeps_it() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let volume = lab.volume(OWNER);
    shell(&volume, "echo 2 >data");
    lab.succeeds(&["backup"]);
    shell(&volume, "echo 3 >data");
    lab.put(POD_KEY, stored::FILES_POD);
    assert!(lab.fails(&["restore", CLAIM, "--at=1"]).contains("--restart"));
    lab.cluster.any().ctl(&["del", POD_KEY]);
    lab.fails(&["restore", CLAIM, "--at=9"]);
    lab.succeeds(&["restore", CLAIM, "--at=1"]);
    assert_eq!(shell(&volume, "cat data"), "1\n");
    assert_eq!(shell(&lab.replaced(OWNER)[0], "cat data"), "3\n");
    assert_eq!(lab.generations(), [1, 2, 3]);
    lab.succeeds(&[
        "restore",
        CLAIM,
        &format!("--use=pi-2:{}", lab.seen_by_agents(&lab.replaced(OWNER)[0])),
    ]);
    assert_eq!(shell(&volume, "cat data"), "3\n");
}

#[test]
fn an_old_card_that_returns_does_not_replace_newer_copies() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    shell(&lab.volume(OWNER), "echo newer >data");
    lab.succeeds(&["backup"]);
    lab.swap_card(OWNER, "mv old.img card.img");
    assert!(lab.fails(&["backup"]).contains("--force"));
    lab.succeeds(&["restore", CLAIM]);
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "newer\n");
    assert_eq!(shell(&lab.replaced(OWNER)[0], "cat data"), "1\n");
}

#[test]
fn a_volume_moves_off_a_dead_board_whose_data_is_kept_when_it_returns() {
    let mut lab = Lab::new(3, "");
    lab.enable(&[]);
    lab.put(POD_KEY, stored::FILES_POD);
    shell(&lab.volume(OWNER), "echo never-copied >data");
    lab.fails(&["restore", CLAIM, "--to=pi-3"]);
    lab.cluster.machines[OWNER].kill();
    until("pi-2 is away", || !lab.state().boards[OWNER].is_up);
    lab.fails(&["restore", CLAIM, "--to=pi-3"]);
    let taint = Taint { key: "node.kubernetes.io/out-of-service".to_owned(), ..Taint::default() };
    lab.put("/registry/minions/pi-2", &node::tainted(stored::NODE, "-", Some(&taint)).unwrap());
    lab.succeeds(&["restore", CLAIM, "--to=pi-3"]);
    assert_eq!(lab.state().volumes[VOLUME].node, "pi-3");
    assert!(!lab.has_key(POD_KEY));
    assert_eq!(shell(&lab.volume(2), "cat data; echo newer >data"), "1\n");
    lab.succeeds(&["restore", CLAIM, "--to=pi-3"]);

    lab.cluster.machines[OWNER].up();
    until("the old directory is renamed", || {
        lab.work(OWNER);
        !lab.volume(OWNER).exists()
    });
    assert_eq!(shell(&lab.replaced(OWNER)[0], "cat data"), "never-copied\n");
    lab.condition("volume-directory-left-behind");
    lab.succeeds(&["forget", "--all", "--yes"]);
    assert_eq!(shell(&lab.replaced(OWNER)[0], "cat data"), "never-copied\n");
    // The app is stopped, so the way back takes the data that has no copy yet.
    lab.succeeds(&["restore", CLAIM, "--to=pi-2"]);
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "newer\n");
}

/// Each case adds a generation by hand, as a compromised board could. Its symlinks point to a
/// directory of the test.
#[test]
fn a_hostile_snapshot_writes_nothing_outside_of_its_new_directory() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let outside = lab.cluster.dir().join("outside");
    fs::create_dir(&outside).unwrap();
    shell(&outside, "echo precious >file");
    let (before, to) = (fingerprint(&outside), outside.display());
    // The content of the base and of the changes, and whether the restore succeeds.
    let cases = [
        (
            format!("mkdir volume; ln -s {to} volume/d"),
            "mkdir volume/d; echo x >volume/d/file",
            None,
        ),
        (
            format!("mkdir volume; ln -s {to} volume/d"),
            r"printf 'volume/d/file\0../../pvc-1\0' >removed",
            None,
        ),
        (format!("ln -s {to} volume"), "echo x >volume/file", None),
        ("mkdir volume".to_owned(), "mknod volume/null c 1 3", Some(false)),
        ("mkdir volume; mknod 'volume/n*' c 1 3; echo x >volume/name".to_owned(), ":", Some(true)),
    ];
    for (number, (base, changes, expected)) in (2..).zip(cases) {
        let script = format!(
            "mkdir a b; cd a; {base}; cd ../b; mkdir volume; : >removed; {changes}; cd ../a
             id=$(restic backup --tag k3s-server-base volume | sed -n 's/^snapshot \\(.*\\) saved/\\1/p')
             cd ../b; restic backup --tag k3s-server-changes,generation={number},base=$id,time=1,bytes=1 *"
        );
        lab.with_restic(RECEIVER, &script);
        let (is_done, printed) = lab.finish(lab.start(&["restore", CLAIM]));
        assert!(expected.is_none_or(|expected| expected == is_done), "{base}: {printed}");
        assert_eq!(fingerprint(&outside), before, "{base}");
        assert!(fs::symlink_metadata(lab.volume(OWNER)).unwrap().is_dir(), "{base}");
        assert_eq!(shell(&lab.card(OWNER), "find . -type c -o -name '*.restoring'"), "", "{base}");
    }
    assert_eq!(shell(&lab.volume(OWNER), "ls"), "name\n");
    assert_eq!(shell(&lab.replaced(OWNER)[0], "cat data"), "1\n");
}

#[test]
fn directories_that_an_app_names_like_renamed_ones_are_neither_reported_nor_deleted() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let volume = lab.volume(OWNER);
    let assert_ignored = || {
        let before = shell(&volume, "ls -Ab");
        lab.succeeds(&["backup"]);
        lab.succeeds(&["forget", "--all", "--yes"]);
        assert_eq!(lab.state().record(VOLUME).directories.len(), 1);
        assert_eq!(shell(&volume, "ls -Ab"), before);
    };

    let ends = r"$(printf 'caf\351') old 20270101T000000Z";
    shell(&volume, &format!("for end in {ends}; do mkdir .k3s-server.replaced-$end; done"));
    assert_ignored();

    // Only in a mount point does the agent make such names, and each ends in a time.
    shell(&volume, "rmdir .k3s-server.replaced-2027*; mount --bind \"$PWD\" \"$PWD\"");
    assert_ignored();
}
