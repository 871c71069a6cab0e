//! The limit that all copies on a card share, and the ways in which a card gives space back.
//!
//! The cards have about 180 MiB, so their limit is about 60 MiB. No generation here is two days
//! old, so each volume keeps its oldest one.

use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, shell};
use crate::support::machine::until;

const SMALL: &str = "pvc-2";

fn free_percent(card: &Path) -> u64 {
    let found = statvfs(card).unwrap();
    found.blocks_available() * 100 / found.blocks()
}

/// Adds a file with this name to a card, after which so many percent of it are free.
pub fn fill(card: &Path, name: &str, free_percent: u64) {
    let found = statvfs(card).unwrap();
    let blocks = found.blocks_available() - found.blocks() * free_percent / 100;
    shell(card, &format!("fallocate -l {} {name}", blocks * found.fragment_size()));
}

fn stored_bytes(lab: &Lab) -> u64 {
    shell(&lab.card(RECEIVER), "du -sB1 store | cut -f 1").trim().parse().unwrap()
}

fn limit(lab: &Lab) -> u64 {
    let found = statvfs(&lab.card(RECEIVER)).unwrap();
    found.blocks() * found.fragment_size() / 3
}

/// Replaces the volume's recording with a new one of 12 MiB, and backs all volumes up.
fn record(lab: &Lab) {
    shell(&lab.volume(OWNER), "head -c 12M /dev/urandom >recording");
    lab.succeeds(&["backup"]);
}

/// Returns a cluster whose volume has three generations of 12 MiB each.
fn with_three_recordings(mut lab: Lab) -> Lab {
    // A file that stays would keep a part of the first recording in its pack.
    shell(&lab.volume(OWNER), "rm data; head -c 12M /dev/urandom >recording");
    lab.enable(&[]);
    record(&lab);
    record(&lab);
    lab
}

fn wait_for_generations(lab: &Lab, expected: &[u64]) {
    until("the card has deleted its oldest generations", || {
        lab.work_everywhere();
        lab.generations() == expected && !lab.state().has_space_job("pi-1")
    });
}

fn assert_restores(lab: &mut Lab) {
    let expected = fingerprint(&lab.volume(OWNER));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn volume_that_replaces_its_files_gives_up_its_oldest_generations_and_a_small_one_none() {
    let lab = Lab::new(2, "");
    lab.add_claim(SMALL, "notes");
    let mut lab = with_three_recordings(lab);

    for _ in 0..3 {
        record(&lab);
        assert!(stored_bytes(&lab) <= limit(&lab));
    }

    assert_eq!(lab.generations(), [1, 4, 5, 6]);
    assert_eq!(lab.state().record(SMALL).generations()[0].number, 1);
    let listed = lab.cluster.any().run(&["volume", "list"]);
    assert!(listed.contains("OLDEST COPY") && listed.contains("MiB on pi-1."), "{listed}");
    until("status shows the limit and the reach", || {
        let status = lab.cluster.any().run(&["status", "--details"]);
        ["All is well", "copies take", "reach back", CLAIM].iter().all(|it| status.contains(it))
    });
    assert_restores(&mut lab);
    assert_eq!(shell(&lab.card(OWNER), "cat storage/pvc-2/data"), "1\n");
}

#[test]
fn card_without_a_free_block_gives_space_back_by_itself_despite_a_power_cut() {
    let mut lab = with_three_recordings(Lab::new(2, ""));
    let card = lab.card(RECEIVER);
    until("the space for an index is reserved", || card.join("store/INDEX-SPACE").exists());
    // As root, this also takes the blocks that the file system reserves.
    fill(&card, "other", 0);
    shell(&card, "cat /dev/zero >rest || sync -f .");

    // The runs are: two to measure, three to remove unused data, and three to delete.
    lab.pause_after(8);
    let mut agent = lab.paused_agent(RECEIVER);
    lab.cut_power(RECEIVER, || agent.kill());

    wait_for_generations(&lab, &[1, 3]);
    assert!(stored_bytes(&lab) < 26 << 20);
    lab.with_restic(RECEIVER, "restic --no-lock check --read-data");
    assert_restores(&mut lab);
}

#[test]
fn lower_retention_frees_space_on_a_nearly_full_card_at_once() {
    let lab = with_three_recordings(Lab::new(2, ""));
    let card = lab.card(RECEIVER);
    fill(&card, "other", 11);

    lab.succeeds(&["enable", "--keep=1"]);
    lab.succeeds(&["backup"]);

    assert_eq!(lab.generations(), [4]);
    assert!(free_percent(&card) >= 20);
}

#[test]
fn card_above_the_limit_keeps_the_newest_generation_and_the_last_of_a_deleted_claim() {
    let mut lab = Lab::new(2, "");
    lab.add_claim(SMALL, "deleted");
    shell(&lab.card(OWNER), "head -c 12M /dev/urandom >storage/pvc-2/film");
    lab.enable(&[]);
    record(&lab);
    record(&lab);
    let last_of_deleted = lab.state().record(SMALL).last_generation().cloned().unwrap();
    lab.delete_volume(SMALL);

    // The limit of the smaller card is about 21 MiB.
    let smaller = "mv card.img old.img; mkdir old; mount -o loop old.img old; \
                   mkfs.ext4 -q -m 0 -d old card.img 72M; umount old";
    lab.swap_card(RECEIVER, smaller);

    wait_for_generations(&lab, &[1, 3]);
    assert!(stored_bytes(&lab) > limit(&lab));
    let kept = lab.state().record(SMALL).last_generation().cloned().unwrap();
    assert_eq!(kept.id, last_of_deleted.id);

    let refusal = lab.fails(&["backup"]);
    lab.type_printed(&refusal, 0);
    until("the refused backup follows by itself", || {
        lab.work_everywhere();
        lab.generations() == [1, 3, 4] && lab.condition_ids().is_empty()
    });
    assert_restores(&mut lab);
}

#[test]
fn copy_that_its_volume_has_outgrown_is_refused_without_a_write_and_becomes_an_old_copy() {
    let mut lab = Lab::new(2, "");
    shell(&lab.volume(OWNER), "head -c 12M /dev/urandom >photos");
    lab.enable(&[]);
    record(&lab);
    let repository = lab.card(RECEIVER).join("store").join(VOLUME);
    let before = fingerprint(&repository);

    shell(&lab.volume(OWNER), "head -c 40M /dev/urandom >import");
    let refusal = lab.fails(&["backup"]);
    assert!(["--disk", "--s3", "backup=false"].iter().all(|it| refusal.contains(it)), "{refusal}");
    assert_eq!(fingerprint(&repository), before, "no generation goes for a backup that cannot fit");
    assert_eq!(lab.condition("volume-backup-failed")["severity"], "warning");

    shell(lab.cluster.dir(), "mkdir disk; mount -t tmpfs -o size=90M disk disk");
    lab.succeeds(&["enable", &format!("--disk=pi-1:{}/disk", lab.cluster.dir().display())]);
    lab.succeeds(&["backup"]);
    assert_eq!(lab.condition_ids(), [""; 0]);

    lab.succeeds(&["forget", "--all", "--yes"]);
    assert!(stored_bytes(&lab) < 1 << 20);
    assert_restores(&mut lab);
}

#[test]
fn only_new_data_counts_and_not_holes_excluded_paths_or_what_an_interrupted_backup_has_left() {
    let mut lab = Lab::new(2, "");
    lab.annotate("k3s-server.io/backup-exclude", "cache");
    let files = "truncate -s 40M holes; head -c 40M /dev/urandom >cache; yes | head -c 40M >text";
    shell(&lab.volume(OWNER), files);
    lab.enable(&[]);

    // Like an interrupted backup, this leaves data in the repository that no snapshot needs.
    let upload = "head -c 45M /dev/urandom | restic backup --stdin --host other";
    lab.with_restic(RECEIVER, &format!("{upload}; restic forget --host other latest"));
    shell(&lab.volume(OWNER), "head -c 25M /dev/urandom >film");
    lab.succeeds(&["backup"]);

    assert_eq!(lab.generations(), [1, 2]);
}
