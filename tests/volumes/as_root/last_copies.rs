//! The last copy of a deleted claim, and the early copies of a new volume.

use k3s_server::client::block_on;
use k3s_server::k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim, Time};
use k3s_server::k3s::objects::{self, Object as _};
use k3s_server::versions::FORMAT_HOLD_KEY;
use k3s_server::volumes::model::annotations::BACKUP;
use k3s_server::volumes::model::records::{LastCopyResult, RECORD_PREFIX};
use prost::Message as _;

use super::budget::fill;
use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, envelope, fingerprint, shell};
use crate::support::machine::until;

fn stored_volume(lab: &Lab) -> PersistentVolume {
    let stored = block_on(objects::fetch(&lab.datastore(), PersistentVolume::key(VOLUME)));
    PersistentVolume::read(&stored.unwrap().unwrap().unwrap()).unwrap()
}

fn edit_volume(lab: &Lab, edit: impl FnOnce(&mut PersistentVolume)) {
    let mut volume = stored_volume(lab);
    edit(&mut volume);
    lab.put(&format!("{}{VOLUME}", PersistentVolume::PREFIX), &envelope(&volume.encode_to_vec()));
}

fn set_policy(lab: &Lab, policy: &str) {
    edit_volume(lab, |volume| policy.clone_into(&mut volume.spec.reclaim_policy));
}

/// Returns a cluster whose volume has a copy, and is deleted with its claim.
fn with_copy(servers: usize) -> Lab {
    let mut lab = Lab::new(servers, "");
    set_policy(&lab, "Delete");
    lab.enable(&[]);
    lab
}

/// Does what Kubernetes does for `kubectl delete pvc`, with a pod that writes until it ends.
fn delete_claim(lab: &Lab, uid: &str, last_writes: &str) {
    edit_volume(lab, |volume| {
        uid.clone_into(&mut volume.spec.claim.as_mut().unwrap().uid);
        "Bound".clone_into(&mut volume.status.phase);
    });
    let mut claim = PersistentVolumeClaim::default();
    uid.clone_into(&mut claim.metadata.uid);
    claim.metadata.deletion_timestamp = Some(Time::default());
    let key = format!("{}default/{CLAIM}", PersistentVolumeClaim::PREFIX);
    lab.put(&key, &envelope(&claim.encode_to_vec()));
    until("the deletion is postponed", || stored_volume(lab).is_postponed());

    shell(&lab.volume(OWNER), &format!("{last_writes}; sync -f ."));
    lab.cluster.any().ctl(&["del", &key]);
    edit_volume(lab, |volume| "Released".clone_into(&mut volume.status.phase));
}

/// Runs the agents until the provisioner may delete the volume, and returns the last copy's result.
fn wait_for_end(lab: &Lab, uid: &str) -> Option<LastCopyResult> {
    until("the postponement ends", || {
        lab.work_everywhere();
        !stored_volume(lab).is_postponed()
    });
    lab.state().record(VOLUME).last_copy_of(uid)?.result.clone()
}

/// Does what the provisioner and `undelete` do.
fn delete_and_restore(lab: &Lab) {
    shell(&lab.card(OWNER), &format!("rm -r storage/{VOLUME}"));
    lab.delete_volume(VOLUME);
    lab.store_volume(VOLUME, CLAIM);
    lab.succeeds(&["restore"]);
}

#[test]
fn last_writes_come_back_after_a_power_cut_of_both_cards_and_of_the_leader() {
    let mut lab = with_copy(3);
    delete_claim(&lab, "first", "echo last >>data; echo new >other");
    let expected = fingerprint(&lab.volume(OWNER));

    lab.pause_after(Lab::RUNS_TO_BASE);
    let mut agent = lab.paused_agent(OWNER);
    lab.cut_power(OWNER, || agent.kill());
    for receiver in [0, 2] {
        lab.cut_power(receiver, || ());
    }
    let leader = lab.cluster.leader();
    lab.cluster.machines[leader].kill();
    lab.cluster.machines[leader].start();
    lab.cluster.settled(3);

    assert!(matches!(wait_for_end(&lab, "first"), Some(LastCopyResult::Generation(_))));
    delete_and_restore(&lab);
    assert_eq!(fingerprint(&lab.volume(OWNER)), expected);
}

#[test]
fn volume_gets_no_last_copy_if_it_is_emptied_or_retained_or_its_card_is_full() {
    let lab = with_copy(2);

    delete_claim(&lab, "retained", ":");
    set_policy(&lab, "Retain");
    until("the postponement ends", || !stored_volume(&lab).is_postponed());
    assert_eq!(stored_volume(&lab).spec.reclaim_policy, "Retain");
    set_policy(&lab, "Delete");

    // The card fills after the board's last survey, so only the agent can know.
    delete_claim(&lab, "full", "fallocate -l 155M large");
    assert_eq!(wait_for_end(&lab, "full"), None);
    assert_eq!(lab.state().record(VOLUME).repositories[0].failure, None);
    shell(&lab.volume(OWNER), "rm large");
    edit_volume(&lab, |volume| "Bound".clone_into(&mut volume.status.phase));
    lab.succeeds(&["backup"]);

    delete_claim(&lab, "emptied", "rm data");
    assert_eq!(wait_for_end(&lab, "emptied"), Some(LastCopyResult::Empty));
    assert_eq!(lab.generations(), [1, 2]);
}

#[test]
fn half_deleted_directory_does_not_become_the_newest_generation() {
    let lab = with_copy(2);
    let copied = fingerprint(&lab.volume(OWNER));
    delete_claim(&lab, "first", "echo new >other");
    lab.pause_after(Lab::RUNS_TO_BASE);
    let mut agent = lab.paused_agent(OWNER);

    edit_volume(&lab, |it| drop(it.metadata.annotations.insert(BACKUP.into(), "false".into())));
    until("the postponement ends", || !stored_volume(&lab).is_postponed());
    shell(&lab.volume(OWNER), "rm data");
    lab.pause_after(0);
    assert!(agent.ended().success());

    assert_eq!(lab.generations(), [1]);
    delete_and_restore(&lab);
    assert_eq!(fingerprint(&lab.volume(OWNER)), copied);
}

#[test]
fn claim_gets_its_last_copy_after_an_upgrade_that_was_cancelled() {
    let lab = with_copy(2);
    // Such an upgrade leaves this key until a later one succeeds.
    lab.put(FORMAT_HOLD_KEY, b"");

    delete_claim(&lab, "first", "echo last >>data");

    assert!(matches!(wait_for_end(&lab, "first"), Some(LastCopyResult::Generation(_))));
}

#[test]
fn copies_that_are_forgotten_right_after_the_deletion_include_the_last_one() {
    let lab = with_copy(2);
    delete_claim(&lab, "first", "echo last >>data");

    lab.succeeds(&["forget", CLAIM, "--yes"]);

    assert!(!stored_volume(&lab).is_postponed());
    assert_eq!(lab.generations(), [0; 0]);
}

/// Lets the record say that the volume was created and last looked at ten minutes ago, and waits
/// for the next look.
fn pass_ten_minutes(lab: &Lab) {
    let state = lab.state();
    let earlier = state.now - 600;
    let mut record = state.record(VOLUME).clone();
    record.created_at = Some(earlier);
    record.repositories[RECEIVER].attempted_at = earlier;
    lab.put(&format!("{RECORD_PREFIX}{VOLUME}"), &serde_json::to_vec(&record).unwrap());

    until("the board has looked at the volume", || {
        lab.work_everywhere();
        lab.state().record(VOLUME).repositories[RECEIVER].attempted_at > earlier
    });
}

#[test]
fn new_volume_gets_an_early_copy_only_if_it_has_changed_and_there_is_free_space() {
    let lab = with_copy(2);

    pass_ten_minutes(&lab);
    assert_eq!(lab.generations(), [1]);

    shell(&lab.volume(OWNER), "echo row >>data");
    pass_ten_minutes(&lab);
    assert_eq!(lab.generations(), [1, 2]);

    fill(&lab.card(RECEIVER), "other", 13);
    shell(&lab.volume(OWNER), "head -c 5M /dev/urandom >model");
    pass_ten_minutes(&lab);
    until("the board has reported", || !lab.state().record(VOLUME).repositories[0].is_running);
    let repository = lab.state().record(VOLUME).repositories[0].clone();
    assert_eq!((repository.space_request, repository.failure), (None, None));
    assert_eq!(lab.generations(), [1, 2]);
}
