//! Apps with two claims, claims that are created again, and cards that are cloned.

use super::copies::add_pod;
use super::lab::{CLAIM, Lab, OWNER, POD_KEY, RECEIVER, VOLUME, shell};
use crate::support::machine::until;

#[test]
fn the_claims_of_a_running_pod_get_one_generation_each_and_go_back_together() {
    let mut lab = Lab::new(2, "");
    lab.add_claim("pvc-2", "tables");
    add_pod(&lab);
    lab.enable(&[]);
    let storage = lab.card(OWNER).join("storage");
    shell(&storage, "echo 2 | tee pvc-?/data");
    lab.succeeds(&["backup"]);
    assert_eq!(lab.generations(), [1, 2]);
    let arguments = ["restore", CLAIM, "--at=1", "--restart", "--dry-run", "--alone"];
    assert!(lab.succeeds(&arguments).contains("default/tables"), "it names what it separates");
    assert_eq!(shell(&storage, "cat pvc-?/data"), "2\n2\n");

    let command = lab.start(&arguments[..4]);
    let held = || lab.state().volumes.values().filter(|volume| volume.is_held).count();
    until("both volumes are held", || {
        lab.work_everywhere();
        held() == 2
    });
    lab.cluster.any().ctl(&["del", POD_KEY]);
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    assert_eq!((shell(&storage, "cat pvc-?/data"), held()), ("1\n1\n".to_owned(), 0));
}

#[test]
fn an_interrupted_move_copies_again_what_the_app_has_written_meanwhile() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let command = lab.start(&["restore", CLAIM, "--to=pi-1"]);
    until("the last copy", || {
        lab.work(RECEIVER);
        lab.work(OWNER);
        lab.generations() == [1, 2]
    });
    lab.pause_after(1);
    let mut agent = lab.paused_agent(RECEIVER);
    lab.cut_power(RECEIVER, || agent.kill());
    shell(&lab.volume(OWNER), "echo later >data");
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    assert_eq!(shell(&lab.volume(RECEIVER), "cat data"), "later\n");
}

#[test]
fn a_recreated_claim_gets_its_earlier_data_only_by_the_printed_command() {
    let mut lab = Lab::new(2, "");
    let storage = lab.card(OWNER).join("storage");
    shell(&storage, "echo precious >pvc-1/data");
    lab.enable(&[]);
    lab.delete_volume(VOLUME);
    shell(&storage, "rm -r pvc-1");
    lab.add_volume("pvc-2");
    lab.succeeds(&["restore", "--restart"]);
    lab.fails(&["restore", CLAIM]);
    assert_eq!(shell(&storage, "cat pvc-2/data"), "1\n");
    lab.apply_fix("volume-claim-recreated", 0);
    assert_eq!(shell(&storage, "cat pvc-2/data; echo newest >pvc-2/data"), "precious\n");

    // A restore of the datastore brings back the first volume, and knows nothing of the second.
    lab.delete_volume("pvc-2");
    lab.cluster.any().ctl(&["del", "/k3s-server/volumes/pvc-2"]);
    lab.add_volume(VOLUME);
    shell(&storage, "rm -r pvc-1");
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&storage, "cat pvc-1/data"), "newest\n");
}

/// Runs `undelete default --forget` with these options, and returns its output.
fn forget_app(lab: &Lab, options: &[&str]) -> String {
    let command = lab.start_any(&[&["undelete", "default", "--forget"], options].concat());
    let (is_done, printed) = lab.finish(command);
    assert!(is_done, "{printed}");
    printed
}

/// Returns a cluster whose claim has had the volume `pvc-1`, which has a copy, and now has `pvc-2`.
fn with_recreated_claim() -> Lab {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    lab.delete_volume(VOLUME);
    shell(&lab.card(OWNER), "rm -r storage/pvc-1");
    lab.add_volume("pvc-2");
    lab
}

#[test]
fn an_app_that_is_gone_loses_its_copies_and_notices_only_with_the_option() {
    let lab = with_recreated_claim();
    lab.succeeds(&["backup"]);
    lab.condition("volume-claim-recreated");
    let secret = br#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"db"}}"#;
    let delete_secret = || {
        lab.put("/registry/secrets/default/db", secret);
        lab.cluster.any().ctl(&["del", "/registry/secrets/default/db"]);
    };

    delete_secret();
    forget_app(&lab, &["--yes"]);
    let preview = forget_app(&lab, &["--delete-copies", "--dry-run"]);
    assert!(preview.contains(VOLUME) && !preview.contains("pvc-2"), "{preview}");
    assert!(preview.contains("NOT"), "{preview}");
    assert_eq!(lab.generations(), [1]);

    delete_secret();
    forget_app(&lab, &["--delete-copies", "--yes"]);

    assert_eq!(lab.generations(), [0; 0]);
    assert!(!lab.card(RECEIVER).join("store").join(VOLUME).exists());
    assert!(lab.state().record("pvc-2").last_generation().is_some());
    assert!(!lab.condition_ids().contains(&"volume-claim-recreated".to_owned()));
    assert_eq!(lab.cluster.any().ctl(&["get", "--prefix", "/k3s-server-deleted/"]), "");
}

#[test]
fn an_app_that_is_gone_leaves_the_copies_that_an_existing_claim_needs() {
    let lab = with_recreated_claim();
    lab.apply_fix("volume-claim-recreated", 0);
    shell(&lab.card(OWNER), "echo newest >storage/pvc-2/data");
    lab.succeeds(&["backup"]);

    // A restore of the datastore brings back the first volume, whose newest data is in the second.
    lab.delete_volume("pvc-2");
    shell(&lab.card(OWNER), "rm -r storage/pvc-2");
    lab.store_volume(VOLUME, CLAIM);
    forget_app(&lab, &["--delete-copies", "--yes"]);

    lab.succeeds(&["restore"]);
    assert_eq!(shell(&lab.volume(OWNER), "cat data"), "newest\n");
}

#[test]
fn a_storage_path_that_is_copied_keeps_its_history_or_is_not_rolled_back() {
    let mut lab = Lab::new(2, "");
    shell(&lab.volume(OWNER), "echo longer >data");
    lab.enable(&[]);
    let card = lab.card(OWNER);
    shell(&card, "mv storage old; cp -a old storage; echo 2 >>storage/pvc-1/data");
    lab.succeeds(&["backup"]);
    // The pattern leaves out `.k3s-server`.
    shell(
        &card,
        "mv storage older; mkdir storage; cp -a older/* storage; echo 3 >storage/pvc-1/data",
    );
    assert!(lab.fails(&["restore", "--restart"]).contains("--force"));
}
