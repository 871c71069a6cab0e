//! Compares this release's types with the JSON that the types of earlier releases have written. The
//! unit tests of `appliance`, `volumes` and `undelete` share this file by `#[path]`.
//!
//! The file of 0.10.0 has every type. A later file has types that were added or changed since, in
//! a group that is named after its release. A new `ClusterRecord` is in the group `records`.
//!
//! Each type has a sample in which no field has its default, because `#[serde(default)]` would
//! otherwise hide a field that was renamed. Only repetitions of a large type are abridged.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{ClusterRecord, ReportSection};

const SAMPLES: [&str; 3] = [
    include_str!("0.10.0-records.json"),
    include_str!("0.11.0-records.json"),
    include_str!("0.12.0-records.json"),
];

/// The fields that no rule reads any more, each as a part of its path.
const RETIRED: [&str; 9] = [
    "can_verify",
    "exceptions/ignores_size",
    "keeps_backlog",
    "notify/of_apps",
    "pod_check/could_start_before",
    "restore/only_if_missing",
    "settled/without_token",
    "volume-jobs/makes_surveys",
    "volume-surveys/pi-2/is_unsupported",
];

/// The key with which the encrypted records were written.
pub const CA_KEY: &str = "the-ca-key-of-the-sample";

/// Returns the JSON of a sample.
pub fn stored(group: &str, name: &str) -> Value {
    let files = SAMPLES.map(|text| serde_json::from_str::<Value>(text).unwrap());
    let sample = files.iter().find_map(|samples| samples[group].get(name));
    sample.unwrap_or_else(|| panic!("there is no sample {group}/{name}")).clone()
}

/// Decodes a sample.
pub fn read<T: DeserializeOwned>(group: &str, name: &str) -> T {
    let decoded = serde_json::from_str(&stored(group, name).to_string());
    decoded.unwrap_or_else(|error| panic!("cannot read the sample {group}/{name}: {error}"))
}

/// Returns the paths of the values in `stored` that `written` lacks or has changed.
pub fn lost_values(path: &str, stored: &Value, written: &Value) -> Vec<String> {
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

fn is_retired(path: &str) -> bool {
    let path = format!("{path}/");
    RETIRED.iter().any(|field| path.contains(&format!("/{field}/")))
}

/// Asserts that the JSON of `decoded` has every value of a sample, except for the retired ones.
pub fn assert_has_sample(decoded: &impl Serialize, group: &str, name: &str) {
    let written = serde_json::to_value(decoded).unwrap();
    let mut lost = lost_values(&format!("{group}/{name}"), &stored(group, name), &written);
    lost.retain(|path| !is_retired(path));
    assert!(lost.is_empty(), "these values are lost or changed: {lost:#?}");
}

/// Asserts that a sample keeps its values when it is decoded as `T` and encoded again.
pub fn assert_kept<T: Serialize + DeserializeOwned>(group: &str, name: &str) {
    assert_has_sample(&read::<T>(group, name), group, name);
}

/// Asserts that a record has kept its name and its values, which no conversion may change.
pub fn assert_record_kept<R: ClusterRecord>() {
    let record = read::<R>("records", R::NAME).converted();
    assert_has_sample(&record, "records", R::NAME);
}

/// Asserts that a section of the report has kept its name and its values.
pub fn assert_section_kept<S: ReportSection>() {
    assert_kept::<S>("sections", S::NAME);
}
