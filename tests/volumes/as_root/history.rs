//! Sequences that must not put an app on older data: restores of the datastore, removed and renamed
//! boards, unmounted disks, and a new cluster with only a disk.

use std::fs;

use k3s_server::volumes::rules::survey;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use crate::support::machine::until;

/// Restores the backup with this name on the first of two servers.
fn restore_datastore(lab: &mut Lab, name: &str) {
    let first = &mut lab.cluster.machines[0];
    let find = format!("find \"$PWD\" -name '{name}-pi-1-*' | sort | head -n 1");
    let backup = shell(first.db_dir(), &find);
    first.stop();
    first.run(&["restore", backup.trim(), "--yes"]);
    first.up();
    lab.cluster.settled(2);
}

#[test]
fn a_restore_of_the_datastore_keeps_a_move_and_the_backups() {
    let mut lab = Lab::new(2, "");
    lab.cluster.any().run(&["etcd-snapshot", "save", "--name", "early"]);
    lab.enable(&[]);
    lab.succeeds(&["restore", CLAIM, "--to=pi-1"]);
    shell(&lab.volume(RECEIVER), "echo moved >data");
    let first = &lab.cluster.machines[0];
    until("the server remembers the move", || {
        let file = fs::read_to_string(first.db_dir().join("volumes.json"));
        file.is_ok_and(|text| text.contains(r#""node":"pi-1""#))
    });
    restore_datastore(&mut lab, "early");
    until("the move and the policy are back", || {
        let state = lab.state();
        state.volumes[VOLUME].node == "pi-1" && state.policy.is_some_and(|it| it.is_enabled)
    });
    lab.revive_stores();
    lab.succeeds(&["restore"]);
    assert!(lab.generations().starts_with(&[1, 2, 3]), "the records are rebuilt");
    assert_eq!(shell(&lab.volume(RECEIVER), "cat data"), "moved\n");
}

#[test]
fn a_restore_of_the_datastore_ends_the_volume_restore_that_its_backup_contains() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.pause_after(1);
    let command = lab.start(&["restore", CLAIM, "--at=1"]);
    let mut agent = lab.paused_agent(OWNER);
    lab.cluster.any().run(&["etcd-snapshot", "save", "--name", "during"]);
    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(command).0);
    // A directory remembers only the last request that it has served.
    lab.succeeds(&["restore", CLAIM, "--at=1"]);
    shell(&lab.volume(OWNER), "echo newer >data");

    restore_datastore(&mut lab, "during");

    lab.revive_stores();
    until("the boards have no work", || {
        lab.work_everywhere();
        let state = lab.state();
        let is_surveyed = state.boards.iter().all(|board| survey::is_current(&state, &board.node));
        is_surveyed && state.record(VOLUME).pending_restore(state.now).is_none()
    });
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "newer\n");
}

#[test]
fn the_generation_that_the_operator_went_back_to_survives_the_card() {
    let mut lab = Lab::new(3, "");
    lab.enable(&["--keep=2"]);
    shell(&lab.volume(OWNER), "echo ruined >data");
    lab.succeeds(&["backup"]);
    lab.succeeds(&["restore", CLAIM, "--at=1"]);
    assert_eq!(lab.generations(), [1, 2, 3]);
    lab.cluster.machines[OWNER].kill();
    lab.new_card(OWNER);
    until("pi-2 is away", || !lab.state().boards[OWNER].is_up);
    assert!(lab.fails(&["restore"]).contains("--from-node pi-2"));
    lab.cluster.machines[OWNER].up();
    lab.apply_fix("volume-directory-missing", 0);
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "1\n");
}

#[test]
fn a_directory_that_arrives_with_its_disk_is_kept_and_changes_on_both_need_a_choice() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    shell(&lab.volume(OWNER), "echo evening >data; sync -f .");
    // The boards exchange their cards.
    let other = lab.dir(RECEIVER).display().to_string();
    lab.swap_card(RECEIVER, "mv card.img first.img; cp first.img card.img");
    lab.swap_card(OWNER, &format!("cp card.img {other}/second.img; cp {other}/first.img card.img"));
    lab.swap_card(RECEIVER, "cp second.img card.img");
    lab.succeeds(&["restore", CLAIM, "--to=pi-1"]);
    assert_eq!(lab.state().volumes[VOLUME].node, "pi-1");
    assert_eq!(shell(&lab.volume(RECEIVER), "cat data"), "evening\n");
    assert_eq!(lab.replaced(RECEIVER).len(), 0);

    // An image from before that returns, and the app writes to it.
    lab.swap_card(RECEIVER, "cp second.img card.img");
    shell(&lab.volume(RECEIVER), "sleep 1; echo night >>data");
    let printed = lab.fails(&["restore", CLAIM, "--to=pi-1"]);
    assert!(printed.contains("--at 2") && printed.contains("--force"), "{printed}");
    lab.apply_fix("volume-directory-stale", 0);
    assert_eq!(shell(&lab.volume(RECEIVER), "cat data"), "evening\nnight\n");
}

#[test]
fn removing_a_running_member_makes_a_last_copy_or_refuses() {
    let mut lab = Lab::new(3, "");
    lab.enable(&[]);
    let storage = lab.card(OWNER).join("storage");
    let remove = ["member", "remove", "pi-2", "--yes"];
    shell(&storage, "echo last >pvc-1/data; mv pvc-1 away");
    let (is_done, printed) = lab.finish(lab.start_any(&remove));
    assert!(!is_done && printed.contains("--without-last-copy"), "{printed}");
    shell(&storage, "mv away pvc-1");
    let (is_done, printed) = lab.finish(lab.start_any(&remove));
    assert!(is_done, "{printed}");
    lab.cluster.machines[OWNER].kill();
    let command = printed.split('`').rfind(|it| it.starts_with("k3s-server volume restore"));
    let command: Vec<_> = command.unwrap().split(' ').skip(2).collect();
    assert!(lab.succeeds(&command).contains(" old"), "it says how old the data is");
    let board = if lab.state().volumes[VOLUME].node == "pi-1" { 0 } else { 2 };
    assert_eq!(shell(&lab.volume(board), "cat data"), "last\n");
}

#[test]
fn nothing_is_restored_below_a_mount_point_without_its_disk() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.new_card(OWNER);
    let line = "/dev/disk $PWD/mounted/storage ext4 nofail 0 2";
    shell(lab.cluster.dir(), &format!("echo {line} >fstab; mount --bind fstab /etc/fstab"));
    for command in [&["restore"][..], &["restore", CLAIM, "--at=1"], &["backup"]] {
        assert!(lab.fails(command).contains("run `mount /"), "{command:?}");
    }
    assert!(!lab.card(OWNER).join("storage").exists());
    assert!(lab.condition("volume-directory-missing").to_string().contains("run `mount /"));
}

#[test]
fn a_volume_that_is_a_mount_point_is_restored_into_it_and_a_partial_restore_gets_no_copy() {
    let mut lab = Lab::new(2, "");
    let volume = lab.volume(OWNER);
    shell(&volume, "mount --bind \"$PWD\" \"$PWD\"");
    shell(&volume, "mkdir sub; echo x >sub/file; chown 12:34 .; chmod 750 .");
    lab.enable(&[]);
    let list = "stat -c '%a %u:%g' .; ls; cat data";
    let expected = shell(&volume, list);
    shell(&volume, "echo spoiled >data; touch extra; chmod 700 .");
    lab.succeeds(&["restore", CLAIM, "--at=1"]);
    assert_eq!(shell(&volume, list), expected);
    assert_eq!(shell(&volume, "cat .k3s-server.replaced-*/data"), "spoiled\n");

    // An entry that cannot be renamed stops the exchange halfway, as a power cut would.
    shell(&volume, "chattr +i sub");
    lab.fails(&["restore", CLAIM, "--at=1"]);
    lab.fails(&["backup"]);
    shell(&volume, "chattr -i sub");
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&volume, list), expected);
    lab.succeeds(&["backup"]);
}

#[test]
fn a_new_cluster_adopts_a_disk_with_only_its_password_and_never_changes_those_copies() {
    let mut old = Lab::new(2, "");
    shell(&old.volume(OWNER), "echo precious >data");
    old.enable(&[]);
    let expected = fingerprint(&old.volume(OWNER));
    let saved = tempfile::tempdir().unwrap();
    let password = old.cluster.any().cli(&["volume", "password"]).out;
    fs::write(saved.path().join("password"), password).unwrap();
    fs::write(saved.path().join("wrong"), "wrong").unwrap();
    shell(saved.path(), &format!("cp -a {}/store/{VOLUME} .", old.card(RECEIVER).display()));
    drop(old);

    let mut lab = Lab::new(2, "");
    lab.delete_volume(VOLUME);
    shell(&lab.card(OWNER), "rm -r storage/pvc-1");
    lab.add_volume("pvc-2");
    let (saved, top) = (saved.path().display(), lab.cluster.dir().display().to_string());
    let mount = format!("mkdir disk; mount -t tmpfs disk disk; cp -a {saved}/{VOLUME} disk");
    shell(lab.cluster.dir(), &mount);
    lab.start_stores_with(&[]);
    let disk = format!("--disk=pi-1:{top}/disk");
    lab.fails(&["enable", &disk, &format!("--password-file={saved}/wrong")]);
    let printed = lab.succeeds(&["enable", &disk, &format!("--password-file={saved}/password")]);
    let rows = printed.lines().filter(|line| line.starts_with(&format!("default/{CLAIM} ")));
    assert!(rows.count() == 1 && !printed.contains("deleted"), "{printed}");
    let adopted = fingerprint(&lab.cluster.dir().join("disk").join(VOLUME));
    lab.succeeds(&["restore", CLAIM, "--from", CLAIM]);
    assert_eq!(fingerprint(&lab.card(OWNER).join("storage/pvc-2")), expected);

    lab.succeeds(&["password", "--change"]);
    lab.succeeds(&["forget", "--all", "--yes"]);
    assert_eq!(fingerprint(&lab.cluster.dir().join("disk").join(VOLUME)), adopted);
}
