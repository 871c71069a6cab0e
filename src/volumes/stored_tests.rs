//! Tests the conversion of what earlier releases have stored: restore orders, surveys, and a policy
//! with its password.
//!
//! The policy is from a datastore of 0.3.0. The other values have the fields of their releases.

use serde_json::{Value, json};

use crate::model::failure::VolumeFailureKind;
use crate::model::history;
use crate::model::protocol::VolumeTask;
use crate::model::records::{DirectoryState, Generation, RestoreOrder, VolumeDirectory};
use crate::model::secrets::{ClusterKey, Keyring};
use crate::model::state::VolumeClusterState;
use crate::rules::{schedule, survey};
use crate::tests;
use k3s_server_base::proto::mvccpb::KeyValue;

const POLICY: &str = include_str!("../../tests/released/0.3.0-volume-policy.json");
const PASSWORD: &str = "b20bc58d7e55a6417f75b276236ba7957dc4b5d3ef4220023fda0d98d9f9a873";

/// `volume restore CLAIM --at 1` of 0.3.0.
const NAMED: &str = r#"{"source":"pv","target":{"server":"pi-2"},"generation":1,"node":"pi-1",
    "only_if_missing":false}"#;

/// `volume restore` of 0.3.0.
const IF_MISSING: &str = r#"{"source":"pv","target":{"server":"pi-2"},"generation":null,
    "node":"pi-1","only_if_missing":true}"#;

/// `volume restore` of 0.4.0, for a board without a survey.
const IF_MISSING_WITH_BASIS: &str = r#"{"source":"pv","target":{"server":"pi-2"},"generation":null,
    "node":"pi-1","only_if_missing":true,"basis":{"id":"81a86e7d","directory":null,
    "supersedes":["677abca5","81a86e7d"],"is_explicit":false,"needs_backup":false}}"#;

fn stored(key: &str, value: String) -> KeyValue {
    KeyValue { key: format!("/k3s-server/{key}").into(), value: value.into(), ..Default::default() }
}

/// Returns the order that a board gets for a stored request.
fn handed_out(order: &str) -> RestoreOrder {
    let mut state = tests::cluster();
    let order: Value = serde_json::from_str(order).unwrap();
    let request = json!({
        "id": 7, "action": { "restore": order }, "time": state.now, "starts": 1, "progress": "",
        "outcome": null,
    });
    let record = json!({
        "claim": "home/data", "repositories": [], "request": request, "former_nodes": [],
        "expires_at": null,
    });
    state.add(&stored("volumes/pv", record.to_string())).unwrap();

    let task = schedule::next_job(&state, "pi-1").unwrap().task;
    let VolumeTask::Restore(order) = task else { panic!("found {task:?}, expected a restore") };
    order
}

fn ordered_number(order: &RestoreOrder) -> Option<u64> {
    let generation =
        |number, id: &str| Generation { number, id: id.to_owned(), ..Generation::default() };
    let unverified = Generation { is_unverified: true, ..generation(3, "ef43257a") };
    let all = [generation(1, "677abca5"), generation(2, "81a86e7d"), unverified];
    history::ordered(order, &all).map(|it| it.number)
}

fn with_stored_policy() -> VolumeClusterState {
    VolumeClusterState::new(&[stored("volume-backups", POLICY.to_owned())], &[], 0).unwrap()
}

#[test]
fn order_without_a_basis_restores_its_generation_over_any_directory() {
    let order = handed_out(NAMED);
    assert_eq!(ordered_number(&order), Some(1));
    assert!(order.basis.is_explicit);
    assert_eq!(order.basis.directory, None);
}

#[test]
fn order_for_a_missing_directory_never_replaces_one_with_files() {
    for text in [IF_MISSING, IF_MISSING_WITH_BASIS] {
        let order = handed_out(text);
        assert_eq!(ordered_number(&order), Some(2));
        assert!(!order.basis.is_explicit, "an agent would not check the directory");

        // This directory is unchanged since a generation that the stored basis supersedes.
        let present = VolumeDirectory { past: vec!["81a86e7d".into()], ..Default::default() };
        let refusal = history::check_superseded(&order, &[present]).unwrap_err();
        assert_eq!(refusal.kind, VolumeFailureKind::Outdated);

        let missing = VolumeDirectory { state: DirectoryState::Missing, ..Default::default() };
        assert_eq!(history::check_superseded(&order, &[missing]), Ok(()));
    }
}

#[test]
fn converted_order_keeps_its_meaning_when_it_is_stored_again() {
    for text in [NAMED, IF_MISSING, IF_MISSING_WITH_BASIS] {
        let order = handed_out(text);
        assert_eq!(handed_out(&serde_json::to_string(&order).unwrap()), order);
    }
}

#[test]
fn survey_that_a_board_could_not_make_is_repeated_at_once() {
    let mut state = tests::cluster();
    let skipped = json!({ "time": state.now, "is_unsupported": true, "listed": [] });
    state.add(&stored("volume-surveys/pi-1", skipped.to_string())).unwrap();

    assert_eq!(survey::next(&state, "pi-1").unwrap().targets.len(), 1);
}

#[test]
fn password_in_the_policy_is_the_current_one_and_is_due_to_be_encrypted() {
    let key = ClusterKey::of("ca");
    let mut state = with_stored_policy();
    assert!(state.policy().unwrap().has_plain_secrets());
    assert_eq!(Vec::from_iter(state.keyring(&key).unwrap().all()), [PASSWORD]);

    state.sealed = Some(key.seal(&Keyring::new("adopted".into()), Vec::new()));
    assert_eq!(Vec::from_iter(state.keyring(&key).unwrap().all()), [PASSWORD, "adopted"]);
}

#[test]
fn password_in_the_policy_does_not_hide_the_keyring_of_another_ca() {
    let mut state = with_stored_policy();
    let keyring = Keyring::new("adopted".into());
    state.sealed = Some(ClusterKey::of("lost").seal(&keyring, Vec::new()));

    // After a success, the leader would replace the record without decrypting it with the token.
    assert!(state.keyring(&ClusterKey::of("ca")).is_err());
}
