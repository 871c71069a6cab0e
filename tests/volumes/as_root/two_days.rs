//! What a card deletes for space, and what it keeps so that a mistake can be undone.
//!
//! The cards have about 180 MiB, so their limit is about 60 MiB. No generation here is two days
//! old, so each volume keeps its oldest one.

use k3s_server::volumes::model::annotations::BACKUP;
use k3s_server::volumes::model::records::RECORD_PREFIX;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, shell};
use crate::support::machine::until;

const OTHER: &str = "pvc-2";

fn numbers(lab: &Lab, volume: &str) -> Vec<u64> {
    lab.state().record(volume).generations().iter().map(|generation| generation.number).collect()
}

#[test]
fn deleted_album_outlasts_a_camera_and_a_refusal_names_the_volume_that_takes_the_most() {
    let mut lab = Lab::new(2, "");
    lab.add_claim(OTHER, "camera");
    let camera = lab.card(OWNER).join("storage").join(OTHER);
    let photos = "head -c 22M /dev/urandom >photos; head -c 10M /dev/urandom >album; cksum album";
    let album = shell(&lab.volume(OWNER), photos);
    lab.enable(&[]);

    shell(&lab.volume(OWNER), "rm album");
    lab.succeeds(&["backup", CLAIM]);
    for _ in 0..3 {
        shell(&camera, "head -c 10M /dev/urandom >recording");
        lab.succeeds(&["backup", "camera"]);
    }

    assert_eq!((lab.generations(), numbers(&lab, OTHER)), (vec![1, 2], vec![1, 3, 4]));
    let into = lab.spare_disk().join("found");
    let ran = lab.read_copy(&["get", CLAIM, "album", "--into", into.to_str().unwrap()]);
    assert_eq!(ran.status, 0, "{}", ran.output());
    assert_eq!(shell(&into, "cksum album"), album);

    shell(&camera, "head -c 20M /dev/urandom >recording");
    let refusal = lab.fails(&["backup", "camera"]);
    assert!(refusal.contains(&format!("default/{CLAIM}")), "{refusal}");
    assert_eq!(lab.generations(), [1, 2]);

    let (_, fix) = refusal.split_once(&format!("pvc {CLAIM} {BACKUP}=false")).unwrap();
    lab.annotate(BACKUP, "false");
    lab.type_printed(fix, 0);
    lab.type_printed(fix, 1);
}

#[test]
fn copies_of_an_app_that_was_only_tried_go_before_the_history_of_another() {
    let mut lab = Lab::new(2, "");
    lab.add_claim(OTHER, "tried");
    shell(&lab.card(OWNER), "head -c 40M /dev/urandom >storage/pvc-2/model");
    lab.enable(&[]);
    until("the app has its copy", || {
        lab.work_everywhere();
        numbers(&lab, OTHER) == [1]
    });

    let state = lab.state();
    let mut record = state.record(OTHER).clone();
    record.created_at = Some(state.now - 60);
    lab.put(&format!("{RECORD_PREFIX}{OTHER}"), &serde_json::to_vec(&record).unwrap());
    lab.delete_volume(OTHER);
    let record_ledger = || {
        shell(&lab.volume(OWNER), "head -c 7M /dev/urandom >ledger");
        lab.succeeds(&["backup"]);
    };

    record_ledger();
    record_ledger();
    until("the store has seen the deletion", || lab.state().record(OTHER).was_deleted_while_new);
    assert_eq!(numbers(&lab, OTHER), [1], "nothing needs its space yet");

    record_ledger();
    assert_eq!(lab.generations(), [1, 2, 3, 4]);
    assert!(!lab.card(RECEIVER).join("store").join(OTHER).exists());
}
