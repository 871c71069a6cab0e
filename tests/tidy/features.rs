//! Keeps the tasks of the feature process from the daemon's store and from Raft.

use std::fs;
use std::path::{Path, PathBuf};

use super::root;
use super::text::{blank_comments_and_strings, blank_test_modules, files, is_test};

/// The files and directories below `src` whose code runs in the feature process.
const FEATURES: [&str; 8] = [
    "features",
    "undelete",
    "volumes",
    "appliance/feature_client",
    "appliance/conditions/checks/apps.rs",
    "appliance/conditions/checks/pods",
    "appliance/conditions/workloads.rs",
    "appliance/rollout/drained_apps/mod.rs",
];

/// The packages and the handles that reach the datastore without its API.
const OF_THE_DAEMON: [&str; 4] =
    ["k3s_server_raft", "k3s_server_store", "k3s_server_api", "ReportRegistry"];

/// The names with which the daemon could start these tasks itself.
const TASKS: [&str; 4] = ["recorder::run", "monitor::run", "postponement::", "check_workloads"];

/// Returns each use of one of the names in the product's code below a path.
fn uses(path: &Path, names: &[&str]) -> Vec<String> {
    let all: Vec<PathBuf> = if path.is_dir() { files(path) } else { vec![path.to_owned()] };
    let mut found = Vec::new();
    for file in all.iter().filter(|file| !is_test(file.strip_prefix(root()).unwrap())) {
        let text = fs::read_to_string(file).unwrap();
        let code = blank_test_modules(&blank_comments_and_strings(&text));
        for name in names.iter().filter(|name| code.contains(**name)) {
            found.push(format!("{} names {name}", file.display()));
        }
    }
    found
}

#[test]
fn features_reach_the_datastore_only_through_its_api() {
    let source = root().join("src");
    let of_features = FEATURES.iter().flat_map(|path| uses(&source.join(path), &OF_THE_DAEMON));
    let errors: Vec<_> = of_features.chain(uses(&source.join("server"), &TASKS)).collect();

    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
    assert_eq!(uses(&source.join("features"), &TASKS).len(), TASKS.len(), "a task was renamed");
}
