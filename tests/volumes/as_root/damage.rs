//! Repositories that lose a file or a part of one, and buckets that refuse requests.
//!
//! `CLUSTER_SEED=7` repeats a run.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use k3s_server::testkit::Random;
use k3s_server::volumes::model::records::BackupTarget;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, fingerprint, seed, shell};
use crate::s3::{Fault, Storage};
use crate::support::machine::until;

/// The number of generations that each repository keeps.
const KEEP: usize = 2;

/// The kinds of files in a repository, apart from the locks, which no store keeps.
const KINDS: [&str; 5] = ["data", "index", "snapshots", "keys", "config"];

/// Prints the number of each generation whose two snapshots restic can read to their end.
const LIST_RESTORABLE: &str = r#"
restic="restic --no-lock --no-cache"
# The closed pipe ends restic's retries.
first_error() { $restic dump "$1" / 2>&1 >/dev/null | head -n 1; }
$restic snapshots --json --tag k3s-server-changes |
    jq -r '.[] | [.id, (.tags | sort[] | select(test("^(base|generation)=")) | split("=")[1])] | @tsv' |
    while read -r changes base number; do
        [ -n "$(first_error "$changes")$(first_error "$base")" ] || echo "$number"
    done"#;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Lost,
    CutOff,
}

fn restorable(lab: &Lab, repository: &Path) -> BTreeSet<u64> {
    let script = format!("export RESTIC_REPOSITORY={}\n{LIST_RESTORABLE}", repository.display());
    lab.with_restic(RECEIVER, &script).1.lines().map(|line| line.parse().unwrap()).collect()
}

/// Adds a file to the volume, and returns whether `volume backup` succeeds, with its output.
fn write_and_back_up(lab: &Lab) -> (bool, String) {
    shell(&lab.volume(OWNER), "head -c 50K /dev/urandom >file-$(ls | wc -l)");
    lab.finish(lab.start(&["backup"]))
}

fn add_generations(lab: &Lab, count: usize) {
    for _ in 0..count {
        let (is_done, printed) = write_and_back_up(lab);
        assert!(is_done, "{printed}");
    }
}

/// Returns the files of a kind, oldest first.
fn files_of(repository: &Path, kind: &str) -> Vec<PathBuf> {
    let listed = shell(repository, &format!("find {kind} -type f | xargs ls -rt"));
    listed.lines().map(|name| repository.join(name)).collect()
}

/// Returns the newest pack with a file's content. Older generations do not need it.
fn newest_content(repository: &Path) -> PathBuf {
    let mut packs = files_of(repository, "data").into_iter();
    packs.rfind(|pack| fs::metadata(pack).unwrap().len() > 50_000).unwrap()
}

fn inflict(damage: Damage, file: &Path, random: &mut Random) {
    match damage {
        Damage::Lost => fs::remove_file(file).unwrap(),
        Damage::CutOff => {
            let length = random.below(fs::metadata(file).unwrap().len());
            File::options().write(true).open(file).unwrap().set_len(length).unwrap();
        }
    }
}

/// Returns the directory of the volume's present repository on a target.
fn present_repository(top: &Path) -> PathBuf {
    top.join(shell(top, &format!("ls -dv {VOLUME}* | tail -n 1")).trim())
}

/// Backs up to a repository that has just been damaged, more often than it keeps generations, and
/// then applies the fix if one is printed.
fn back_up_after_damage(lab: &Lab, top: &Path, case: &str) {
    let repository = present_repository(top);
    let before = restorable(lab, &repository);
    let files = fingerprint(&repository);
    let outcomes: Vec<_> = (0..=KEEP).map(|_| write_and_back_up(lab)).collect();

    let after = restorable(lab, &repository);
    for number in &before {
        assert!(after.last() >= Some(number), "{case}: {before:?} has become {after:?}");
    }
    if outcomes.iter().all(|(is_done, _)| *is_done) {
        assert!(after.last() > before.last(), "{case}: the new generations are not whole");
        return;
    }

    for (_, printed) in &outcomes {
        assert!(printed.contains("is damaged") && printed.contains("fix:"), "{case}: {printed}");
    }
    lab.apply_fix("volume-backup-failed", 0);
    assert_eq!(fingerprint(&repository), files, "{case}: the damaged repository has changed");
    assert_eq!(restorable(lab, &present_repository(top)).len(), 1, "{case}");
}

/// Damages one file of each kind in each way, in the repositories below `top`.
fn damage_each_kind(lab: &Lab, top: &Path, damage: Damage) {
    let mut random = Random::new(seed());

    // The next backup is not one of those that verify data.
    add_generations(lab, KEEP + 1);
    inflict(damage, &newest_content(&present_repository(top)), &mut random);
    back_up_after_damage(lab, top, &format!("{damage:?} newest content"));

    for kind in KINDS {
        add_generations(lab, KEEP);
        let file = random.pick(&files_of(&present_repository(top), kind)).clone();
        inflict(damage, &file, &mut random);
        back_up_after_damage(lab, top, &format!("{damage:?} {}", file.display()));
    }
}

fn on_a_card(damage: Damage) {
    let mut lab = Lab::new(2, "");
    lab.enable(&[&format!("--keep={KEEP}")]);
    damage_each_kind(&lab, &lab.card(RECEIVER).join("store"), damage);
}

fn with_bucket(bucket: &Storage) -> Lab {
    let mut lab = Lab::new(2, &bucket.lines());
    lab.enable(&["--s3", &format!("--keep={KEEP}")]);
    until("both copies", || {
        lab.work(OWNER);
        lab.generations().len() == 2
    });
    lab
}

fn generations_on(lab: &Lab, target: &BackupTarget) -> Vec<u64> {
    let state = lab.state();
    let repository = state.record(VOLUME).repository(target).into_iter();
    repository.flat_map(|it| &it.generations).map(|generation| generation.number).collect()
}

fn in_a_bucket(damage: Damage) {
    let bucket = Storage::new();
    let lab = with_bucket(&bucket);
    damage_each_kind(&lab, &bucket.folder().join("volumes"), damage);

    let state = lab.state();
    let on_card = state.record(VOLUME).repository(&BackupTarget::Server("pi-1".into())).unwrap();
    let commands = (KINDS.len() + 1) * (2 * KEEP + 1);
    assert!(on_card.successes as usize > commands, "the other target has got every backup");
}

#[test]
fn file_that_a_card_has_lost_costs_no_whole_generation() {
    on_a_card(Damage::Lost);
}

#[test]
fn file_that_is_cut_off_on_a_card_costs_no_whole_generation() {
    on_a_card(Damage::CutOff);
}

#[test]
fn file_that_a_bucket_has_lost_costs_no_whole_generation() {
    in_a_bucket(Damage::Lost);
}

#[test]
fn file_that_is_cut_off_in_a_bucket_costs_no_whole_generation() {
    in_a_bucket(Damage::CutOff);
}

#[test]
fn file_that_is_lost_during_a_backup_costs_no_generation() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    let repository = lab.card(RECEIVER).join("store").join(VOLUME);
    shell(&lab.volume(OWNER), "head -c 50K /dev/urandom >new");

    lab.pause_after(Lab::RUNS_TO_BASE);
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    fs::remove_file(newest_content(&repository)).unwrap();
    lab.pause_after(0);
    assert!(agent.ended().success());

    let (is_done, printed) = lab.finish(command);
    assert!(!is_done && printed.contains("is damaged"), "{printed}");
    assert_eq!(restorable(&lab, &repository), [1].into());
    assert!(lab.fails(&["restore", CLAIM]).contains("--at"));
    lab.succeeds(&["restore", CLAIM, "--at=1", "--dry-run"]);
}

#[test]
fn another_server_takes_over_from_a_damaged_repository_whose_generations_outlast_the_fix() {
    let mut lab = Lab::new(3, "");
    lab.enable(&["--keep=1"]);
    let first = fingerprint(&lab.volume(OWNER));
    let damaged = lab.state().record(VOLUME).repositories[0].target.clone();
    let board = if damaged.server() == Some("pi-1") { 0 } else { 2 };
    let repository = lab.card(board).join("store").join(VOLUME);
    shell(&repository, &format!("echo cut >snapshots/{}", "0".repeat(64)));

    add_generations(&lab, 2);
    assert_eq!((lab.generations(), generations_on(&lab, &damaged)), (vec![1, 3], vec![1]));

    lab.apply_fix("volume-backup-failed", 0);
    assert!(lab.succeeds(&["backup", "--new-repository"]).contains("No repository"));
    lab.succeeds(&["restore", CLAIM, "--at=1"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), first);

    let newest = fingerprint(&lab.volume(OWNER));
    lab.succeeds(&["forget", "--all", "--yes"]);
    assert!(!repository.exists());
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(fingerprint(&lab.volume(OWNER)), newest);
}

#[test]
fn repository_whose_lost_file_is_back_gets_no_successor() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let store = lab.card(RECEIVER).join("store");
    shell(&store, "mv pvc-1/config ..");
    lab.fails(&["backup"]);

    shell(&store, "mv ../config pvc-1");
    lab.apply_fix("volume-backup-failed", 0);
    assert_eq!(restorable(&lab, &present_repository(&store)), [1, 2].into());
}

#[test]
fn repository_without_config_is_not_called_another_clusters_and_can_be_deleted() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let repository = lab.card(RECEIVER).join("store").join(VOLUME);
    shell(&repository, "rm config");
    lab.fails(&["backup"]);
    lab.apply_fix("volume-backup-failed", 0);
    assert_eq!(lab.state().unreadable_copies().count(), 0);

    lab.succeeds(&["forget", "--all", "--yes"]);
    assert!(!repository.exists());
    assert_eq!(restorable(&lab, &present_repository(repository.parent().unwrap())), [2].into());
}

#[test]
fn reason_of_a_bucket_reaches_the_command_and_the_condition_and_is_no_damage() {
    let bucket = Storage::new();
    let lab = with_bucket(&bucket);
    add_generations(&lab, 1);

    for (method, status, code) in [("PUT", 403, "StorageCapExceeded"), ("DELETE", 409, "Locked")] {
        bucket.inject(Fault::Refusal { method, folder: "volumes/", status, code });
        let (is_done, printed) = write_and_back_up(&lab);
        assert!(!is_done && printed.contains(code) && !printed.contains("damaged"), "{printed}");
        assert!(!printed.contains("X-Amz"), "{printed}");

        until("the reason in the condition", || {
            let condition = lab.condition("volume-backup-failed");
            condition["severity"] == "warning" && condition["sentence"].to_string().contains(code)
        });
    }
    assert_eq!(generations_on(&lab, &BackupTarget::S3).len(), KEEP + 1, "none could be deleted");

    bucket.inject(Fault::Busy(3));
    lab.apply_fix("volume-backup-failed", 0);
    assert_eq!(generations_on(&lab, &BackupTarget::S3).len(), KEEP);
}

#[test]
fn checks_download_no_data_and_a_restore_names_archived_objects() {
    let bucket = Storage::new();
    let lab = with_bucket(&bucket);
    let code = "InvalidObjectState";
    bucket.inject(Fault::Refusal { method: "GET", folder: "/data/", status: 403, code });
    // Only every fourth backup verifies data, and a prune that repacks reads it.
    add_generations(&lab, KEEP - 1);

    let printed = lab.fails(&["restore", CLAIM]);
    assert!(printed.contains(code) && printed.contains("archive"), "{printed}");
    assert!(!printed.contains("damaged"), "{printed}");
}
