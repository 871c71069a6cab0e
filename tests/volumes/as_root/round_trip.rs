//! Random directory trees come back from a backup as they were, or the backup says what they lack.
//!
//! `CLUSTER_SEED=7` repeats a run.

use std::fs;
use std::path::Path;

use super::lab::{Lab, OWNER, seed, shell};

/// `change SEED COUNT` makes random changes to the current directory, and `describe` prints
/// everything that a restore must preserve.
const TREES: &str = include_str!("trees.py");

fn trees(directory: &Path, arguments: &str) -> String {
    shell(directory, &format!("python3 - {arguments} <<'END'\n{TREES}\nEND"))
}

/// Changes the tree before a backup and again after its base was read, and restores it on a new card.
fn round_trip(lab: &mut Lab, seed: u64) {
    let volume = lab.volume(OWNER);
    trees(&volume, &format!("change {seed}-before 120"));
    lab.pause_after(Lab::RUNS_TO_BASE);
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    trees(&volume, &format!("change {seed}-during 60"));
    lab.pause_after(0);
    assert!(agent.ended().success());
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    restore_and_compare(lab);
}

fn restore_and_compare(lab: &mut Lab) {
    let expected = trees(&lab.volume(OWNER), "describe");
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    let found = trees(&lab.volume(OWNER), "describe");
    let difference = expected.lines().zip(found.lines()).find(|(one, other)| one != other);
    assert_eq!((difference, found.len()), (None, expected.len()));
}

#[test]
fn a_random_tree_that_changes_during_the_backup_is_restored_exactly() {
    let seed = seed();
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    round_trip(&mut lab, seed);
}

/// The new card has 30 MB, which is less than the holes and less than the links counted twice.
#[test]
fn holes_and_hard_links_fit_on_a_small_card_and_the_backup_names_what_a_restore_lacks() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let volume = lab.volume(OWNER);
    shell(
        &volume,
        r#"mkdir d; echo x >d/image; truncate -s 32M d/image; ln d/image twin; chown 5:6 twin
           chmod 4751 twin; yes | head -c 2M >film; for n in $(seq 16); do ln film d/$n; done
           python3 -c 'import os; os.setxattr("data", "security.NTACL", b"4")'
           mknod null c 1 3; ln -s $(printf 'caf\351') latin"#,
    );
    let printed = lab.succeeds(&["backup"]);
    assert!(
        printed.contains("security.NTACL of ./data") && printed.contains("./null"),
        "{printed}"
    );
    let describe = "stat -c '%n %h %u %g %a %y' d d/image d/7 twin; cksum twin film data";
    let (expected, target) =
        (shell(&volume, describe), fs::read_link(volume.join("latin")).unwrap());
    lab.swap_card(OWNER, "rm card.img; mkfs.ext4 -q card.img 30M");
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&volume, describe), expected);
    let is_kept = fs::read_link(volume.join("latin")).unwrap() == target;
    assert_eq!(printed.contains("./latin"), !is_kept, "{printed}");
}

#[test]
fn a_restore_that_would_use_up_the_inodes_is_refused() {
    let mut lab = Lab::new(2, "");
    shell(&lab.volume(OWNER), "seq 600 | xargs touch");
    lab.enable(&[]);
    lab.swap_card(OWNER, "rm card.img; mkfs.ext4 -q -N 500 card.img 200M");
    assert!(lab.fails(&["restore"]).contains("602 inodes"));
}

/// The wrapper does what AppArmor does on Ubuntu 25.04 and later.
#[test]
fn files_of_other_users_are_restored_where_bubblewrap_cannot_pass_on_capabilities() {
    let mut lab = Lab::new(2, "");
    let wrapper = r#"#!/bin/bash
        while [ $# != 0 ]; do if [ "$1" = --cap-add ]; then shift; else kept+=("$1"); fi; shift; done
        exec /usr/bin/bwrap "${kept[@]}""#;
    fs::write(lab.cluster.dir().join("bin/bwrap"), wrapper).unwrap();
    trees(&lab.volume(OWNER), "change 1 60");
    lab.enable(&[]);
    restore_and_compare(&mut lab);
}
