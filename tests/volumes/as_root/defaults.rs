//! What a cluster does for its volumes without any setting, and how the owner turns that off.

use k3s_server::k3s::objects::schema::AnyObject;
use k3s_server::volumes::policy;
use prost::Message as _;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, envelope, fingerprint, shell};
use crate::support::machine::until;

fn annotate(lab: &Lab, key: &str, value: &str) {
    let mut claim = AnyObject::default();
    claim.metadata.annotations.insert(key.to_owned(), value.to_owned());
    let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
    lab.put(&key, &envelope(&claim.encode_to_vec()));
}

fn wait_until_well(lab: &Lab) {
    until("all is well", || lab.cluster.any().cli(&["status"]).out.contains("All is well"));
}

fn wait_for_copy(lab: &Lab) {
    until("the first copy", || {
        lab.work_everywhere();
        !lab.generations().is_empty()
    });
}

fn condition_ids(lab: &Lab) -> Vec<String> {
    let list = lab.cluster.any().cli(&["volume", "list", "-o", "json"]).json();
    let conditions = list["conditions"].as_array().unwrap();
    conditions.iter().map(|condition| condition["id"].as_str().unwrap().to_owned()).collect()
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
    lab.store_volume(VOLUME, CLAIM);

    let fix = lab.condition("volume-backup-overdue")["remedy"].as_str().unwrap().to_owned();
    assert!(fix.contains("--disk") && fix.contains("--s3"), "{fix}");
    assert!(!lab.cluster.any().cli(&["status"]).out.contains("All is well"));
    assert!(lab.state().policy.is_none());

    assert!(fix.contains(&format!("-n default pvc {CLAIM} k3s-server.io/backup=false")), "{fix}");
    annotate(&lab, "k3s-server.io/backup", "false");
    wait_until_well(&lab);
}

#[test]
fn volume_that_is_too_large_for_a_card_writes_nothing_to_it_and_goes_to_a_disk() {
    let mut lab = Lab::without_volume(2, "");
    shell(&lab.card(RECEIVER), "fallocate -l 120M other");
    shell(&lab.card(OWNER), "mkdir -p storage/pvc-1; head -c 30M /dev/urandom >storage/pvc-1/film");
    lab.add_volume(VOLUME);
    lab.revive_stores();

    let fix = lab.condition("volume-backup-failed")["remedy"].to_string();
    assert!(["--disk", "--s3", "backup=false"].iter().all(|it| fix.contains(it)), "{fix}");
    assert!(lab.fails(&["backup"]).contains("--disk"));
    assert!(!lab.card(RECEIVER).join("store").join(VOLUME).exists());

    shell(lab.cluster.dir(), "mkdir disk; mount -t tmpfs -o size=50M disk disk");
    lab.succeeds(&["enable", &format!("--disk=pi-1:{}/disk", lab.cluster.dir().display())]);
    lab.succeeds(&["backup"]);
    assert_eq!(condition_ids(&lab), [""; 0]);
    assert!(!lab.card(RECEIVER).join("store").join(VOLUME).exists());
}

#[test]
fn size_counts_later_growth_but_neither_holes_nor_excluded_paths() {
    let mut lab = Lab::new(2, "");
    shell(&lab.card(RECEIVER), "fallocate -l 120M other");
    annotate(&lab, "k3s-server.io/backup-exclude", "cache");
    shell(&lab.volume(OWNER), "truncate -s 40M holes; fallocate -l 40M cache");
    lab.enable(&[]);

    let repository = lab.card(RECEIVER).join("store").join(VOLUME);
    let before = fingerprint(&repository);
    shell(&lab.volume(OWNER), "yes | head -c 40M >imported");
    assert!(lab.fails(&["backup"]).contains("40.0 MiB"));
    assert_eq!(fingerprint(&repository), before);

    // This alternative tries all the same, and this file is compressed well.
    lab.apply_fix("volume-backup-failed", 2);
    lab.succeeds(&["backup"]);
}

#[test]
fn card_without_space_for_a_backup_still_frees_what_a_lower_retention_drops() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.succeeds(&["backup"]);
    shell(&lab.card(RECEIVER), "fallocate -l 120M other");
    shell(&lab.volume(OWNER), "fallocate -l 40M imported");

    lab.succeeds(&["enable", "--keep=1"]);
    assert!(lab.fails(&["backup"]).contains("--keep"));
    assert_eq!(lab.generations(), [2]);
}

#[test]
fn data_of_an_interrupted_backup_does_not_make_the_volume_too_large() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    shell(&lab.card(RECEIVER), "fallocate -l 60M other");

    // Like an interrupted backup, this leaves data in the repository that no snapshot needs.
    let upload = "head -c 60M /dev/urandom | restic backup --stdin --host other";
    lab.with_restic(RECEIVER, &format!("{upload}; restic forget --host other latest"));

    shell(&lab.volume(OWNER), "head -c 25M /dev/urandom >film");
    lab.succeeds(&["backup"]);
    assert_eq!(lab.generations(), [1, 2]);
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
    assert_eq!(condition_ids(&lab), ["volume-backup-failed"]);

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
