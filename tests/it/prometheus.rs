//! Checks that Prometheus accepts the packaged alert rules and dashboard, and that they use only
//! metrics that a server exports.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

const RULES: &str = include_str!("../../packaging/prometheus/rules.yaml");
const DASHBOARD: &str = include_str!("../../packaging/prometheus/dashboard.json");

/// The type and name of each metric of a running server. `tests/servers/metrics.rs` checks that
/// this list is current.
const METRICS: &str = include_str!("../golden/metrics.txt");

fn project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns every `expr`, at any depth.
fn queries(value: &Value) -> Vec<String> {
    let own = value["expr"].as_str().map(str::to_owned);
    let fields = value.as_object().into_iter().flat_map(|object| object.values());
    let below = fields.chain(value.as_array().into_iter().flatten());
    own.into_iter().chain(below.flat_map(queries)).collect()
}

fn dashboard_queries() -> Vec<String> {
    queries(&serde_json::from_str(DASHBOARD).unwrap())
}

#[test]
fn every_metric_that_a_rule_or_a_panel_names_exists() {
    let series = |line: &str| match line.split_once(' ').unwrap() {
        ("counter", name) => format!("{name}_total"),
        ("histogram", name) => format!("{name}_bucket"),
        (_, name) => name.to_owned(),
    };
    let existing: BTreeSet<String> = METRICS.lines().map(series).collect();
    let all = [queries(&serde_yaml::from_str(RULES).unwrap()), dashboard_queries()].concat();
    assert!(all.len() > 20, "{all:?}");
    for query in all {
        let words = query.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        let is_metric =
            |word: &&str| ["k3s_", "etcd_", "process_"].iter().any(|p| word.starts_with(p));
        let named: Vec<&str> = words.filter(is_metric).collect();
        assert!(!named.is_empty() && named.iter().all(|name| existing.contains(*name)), "{query}");
    }
}

#[test]
#[ignore = "needs promtool: make test-system"]
fn promtool_passes_the_tests_of_the_rules_and_reads_the_queries_of_the_dashboard() {
    let promtool = project("target/tools/bin/promtool");
    assert!(promtool.exists(), "this test needs promtool: run .ci/setup");
    let rule = |(at, query): (usize, &String)| json!({ "record": format!("panel_{at}"), "expr": query.replace("$__rate_interval", "5m") });
    let rules: Vec<Value> = dashboard_queries().iter().enumerate().map(rule).collect();
    let panels = tempfile::NamedTempFile::new().unwrap();
    fs::write(&panels, json!({ "groups": [{ "name": "all", "rules": rules }] }).to_string())
        .unwrap();
    for (verb, file) in [("test", &*project("tests/it/rules.test.yaml")), ("check", panels.path())]
    {
        let ran = Command::new(&promtool).args([verb, "rules"]).arg(file).output().unwrap();
        let output = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
        assert!(ran.status.success(), "{output}");
    }
}
