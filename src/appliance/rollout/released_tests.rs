//! Reads and writes the records of earlier releases, in which every field has a value other than
//! its default. `#[serde(default)]` would otherwise hide a field that was renamed.
//!
//! The records of release 0.6.0 have other forms, which are converted when they are read.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::board::job_runner::UnfinishedJob;
use super::leader::card_records::Content;
use super::leader::sequencing::OperatorRequest;
use super::record::settings::{SealedChange, SettingsChange};
use super::test_cluster::{TestCluster, UPDATES};
use super::{AUTO_UPGRADE, PodCheckState, Rollout, RolloutError, StepResult, WindowState};
use crate::boards::record::{self, ClusterRecord};
use crate::released_tests::samples::lost_values;

const RELEASES: [(&str, &str); 2] = [
    ("0.7.0", include_str!("../../../tests/released/0.7.0-rollout-records.json")),
    ("0.8.0", include_str!("../../../tests/released/0.8.0-rollout-records.json")),
];

const RECORDS_OF_0_6_0: &str = include_str!("../../../tests/released/0.6.0-rollout-records.json");

/// The text that stands for `ca.key` in the encrypted settings of [`RECORDS_OF_0_6_0`].
const KEY_OF_0_6_0: &[u8] = b"example key";

/// The values that no rule reads any more.
const RETIRED: [&str; 3] = [
    "rollout/backlog/window_drains/has_lost_app",
    "rollout/settled/without_token/0",
    "pod-check.json/could_start_before",
];

fn read_and_write<T: Serialize + DeserializeOwned>(stored: &Value) -> Value {
    serde_json::to_value(T::deserialize(stored).unwrap()).unwrap()
}

#[test]
fn no_value_of_an_earlier_release_is_lost() {
    for (release, samples) in RELEASES {
        let samples: Value = serde_json::from_str(samples).unwrap();
        for (name, rewrite) in [
            ("rollout", read_and_write::<Rollout> as fn(&Value) -> Value),
            ("pod-check.json", read_and_write::<PodCheckState>),
            ("unfinished.json", read_and_write::<UnfinishedJob>),
            ("suspect-upgrades.json", read_and_write::<Content>),
        ] {
            let mut lost = lost_values(name, &samples[name], &rewrite(&samples[name]));
            lost.retain(|path| !RETIRED.contains(&path.as_str()));
            assert!(lost.is_empty(), "release {release}: {lost:?}");
        }
    }
}

fn record_of_0_6_0<R: ClusterRecord>(name: &str) -> R {
    let samples: Value = serde_json::from_str(RECORDS_OF_0_6_0).unwrap();
    record::decode(samples[name].to_string().as_bytes()).unwrap()
}

/// Returns a change from `v: 1` to `v: 2`, in a cluster with `etcd-s3-bucket: b` and no `debug`.
pub(crate) fn settings_of_0_6_0() -> SettingsChange {
    record_of_0_6_0::<SealedChange>("settings").open(KEY_OF_0_6_0).unwrap()
}

#[test]
fn failed_upgrade_of_0_6_0_keeps_its_bar_and_finishes_when_it_is_resumed() {
    let mut cluster = TestCluster::of("ab");
    cluster.store(record_of_0_6_0("failed-rollout"));

    cluster.set_window(WindowState::Open);
    assert!(matches!(cluster.begin(AUTO_UPGRADE, UPDATES), Err(RolloutError::Blocked(_))));

    cluster.set_window(WindowState::Closed);
    cluster.request(OperatorRequest::Resume);
    assert_eq!(cluster.run_minutes(5), "ab");
}

#[test]
fn upgrade_of_0_6_0_that_a_budget_has_stopped_continues_in_the_next_window() {
    let mut cluster = TestCluster::of("ab");
    cluster.store(record_of_0_6_0("refused-rollout"));

    cluster.set_window(WindowState::Closed);
    assert_eq!(cluster.run_minutes(60), "");

    cluster.set_window(WindowState::Open);
    assert_eq!(cluster.run_minutes(5), "ba");
}

#[test]
fn steps_of_a_running_rollout_of_0_6_0_are_watched_once() {
    let rollout: Rollout = record_of_0_6_0("running-rollout");

    let watched = rollout.backlog.watched.iter().map(|it| (it.step.board.as_str(), it.result));
    assert_eq!(Vec::from_iter(watched), [("a", StepResult::Succeeded), ("b", StepResult::Started)]);

    let written = serde_json::to_vec(&rollout).unwrap();
    assert_eq!(record::decode::<Rollout>(&written).unwrap(), rollout);
}

#[test]
fn settings_of_0_6_0_have_a_file_but_their_steps_still_write_exact_values() {
    let change = settings_of_0_6_0();
    let file = change.file.as_ref().unwrap();
    assert_eq!(file.get("v"), ["2"]);
    assert_eq!(file.get("etcd-s3-bucket"), ["b"]);

    let job = change.for_step(false, true);
    assert!(job.file.is_none());
    assert_eq!(job.values["v"], ["2"]);
    assert!(job.values["debug"].is_empty());
}
