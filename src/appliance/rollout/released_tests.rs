//! Reads and writes the records of earlier releases, in which every field has a value other than
//! its default. `#[serde(default)]` would otherwise hide a field that was renamed.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::board::job_runner::UnfinishedJob;
use super::leader::card_records::Content;
use super::{PodCheckState, Rollout};

const RELEASES: [(&str, &str); 2] = [
    ("0.7.0", include_str!("../../../tests/released/0.7.0-rollout-records.json")),
    ("0.8.0", include_str!("../../../tests/released/0.8.0-rollout-records.json")),
];

/// The values that no rule reads any more.
const RETIRED: [&str; 3] = [
    "rollout/backlog/window_drains/has_lost_app",
    "rollout/settled/without_token/0",
    "pod-check.json/could_start_before",
];

fn read_and_write<T: Serialize + DeserializeOwned>(stored: &Value) -> Value {
    serde_json::to_value(T::deserialize(stored).unwrap()).unwrap()
}

/// Returns the paths of the values in `stored` that `written` lacks or has changed.
fn lost_values(path: &str, stored: &Value, written: &Value) -> Vec<String> {
    let mut lost = Vec::new();
    match stored {
        Value::Object(fields) => {
            for (name, value) in fields {
                lost.extend(lost_values(&format!("{path}/{name}"), value, &written[name]));
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                lost.extend(lost_values(&format!("{path}/{index}"), value, &written[index]));
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            if stored != written {
                lost.push(path.to_owned());
            }
        }
    }
    lost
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
