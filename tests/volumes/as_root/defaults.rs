//! What a cluster does for its volumes without any setting, and how the owner turns that off.

use k3s_server::volumes::rules::policy;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use crate::support::machine::until;

fn wait_until_well(lab: &Lab) {
    until("all is well", || lab.cluster.any().cli(&["status"]).out.contains("All is well"));
}

fn wait_for_copy(lab: &Lab) {
    until("the first copy", || {
        lab.work_everywhere();
        !lab.generations().is_empty()
    });
}

#[test]
fn first_volume_starts_the_backups_and_its_files_come_back_on_a_new_card() {
    let mut lab = Lab::without_volume(2, "");
    wait_until_well(&lab);
    assert!(policy::due(&lab.state()).is_none() && lab.state().policy.is_none());

    lab.add_volume(VOLUME);
    lab.revive_stores();
    wait_for_copy(&lab);
    wait_until_well(&lab);

    let expected = fingerprint(&lab.volume(OWNER));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn off_lasts_from_before_the_first_volume_and_after_the_key_is_removed() {
    for lines in ["", "volume-backups: false\n"] {
        let mut lab = Lab::without_volume(2, lines);
        if lines.is_empty() {
            lab.cluster.any().run(&["volume", "disable"]);
        }
        until("the record", || lab.state().policy.is_some());

        for machine in &mut lab.cluster.machines {
            machine.stop();
            machine.unset("volume-backups");
            machine.start();
        }
        lab.cluster.settled(2);
        lab.add_volume(VOLUME);
        until("both servers report", || lab.state().boards.iter().all(|it| it.facts.is_some()));

        wait_until_well(&lab);
        assert!(policy::due(&lab.state()).is_none() && !lab.state().is_enabled(), "{lines}");
    }
}

#[test]
fn single_server_warns_until_its_owner_has_chosen() {
    let lab = Lab::without_volume(1, "");
    lab.store_volume_on("pi-1", VOLUME, CLAIM);

    let fix = lab.condition("volume-backup-overdue")["remedy"].as_str().unwrap().to_owned();
    assert!(fix.contains("--disk") && fix.contains("--s3"), "{fix}");
    assert!(!lab.cluster.any().cli(&["status"]).out.contains("All is well"));
    assert!(lab.state().policy.is_none());

    assert!(fix.contains(&format!("-n default pvc {CLAIM} k3s-server.io/backup=false")), "{fix}");
    lab.annotate("k3s-server.io/backup", "false");
    wait_until_well(&lab);
}

#[test]
fn files_that_a_restore_brings_back_do_not_make_the_volume_too_large() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    shell(&lab.volume(OWNER), "head -c 30M /dev/urandom >film");
    lab.succeeds(&["backup"]);
    shell(&lab.volume(OWNER), "rm film");
    lab.succeeds(&["backup"]);
    shell(&lab.card(RECEIVER), "fallocate -l 90M other");

    lab.succeeds(&["restore", CLAIM, "--at=2"]);

    assert_eq!(lab.generations(), [1, 2, 3, 4]);
}

#[test]
fn board_without_restic_gets_one_warning_with_its_fix() {
    let mut lab = Lab::without_volume(2, "");
    // This mount ends with the test's thread.
    let restic = shell(lab.cluster.dir(), "command -v restic");
    shell(lab.cluster.dir(), &format!("mount --bind /dev/null {restic}"));
    lab.add_volume(VOLUME);
    lab.revive_stores();

    let condition = lab.condition("volume-backup-failed");
    assert_eq!(condition["severity"], "warning");
    assert!(condition["remedy"].to_string().contains("`apt install restic bubblewrap` on pi-2"));
    assert_eq!(lab.condition_ids(), ["volume-backup-failed"]);

    shell(lab.cluster.dir(), &format!("umount {restic}"));
    lab.apply_fix("volume-backup-failed", 0);
}

#[test]
fn store_that_accepts_no_connection_is_named_at_once_with_its_port() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.stop_store(RECEIVER);

    let printed = lab.fails(&["backup"]);
    assert!(printed.contains("trying again") && printed.contains("firewall"), "{printed}");
    assert!(lab.condition("volume-backup-failed")["remedy"].to_string().contains("2382/tcp"));
    assert_eq!(lab.generations(), [1]);
}
