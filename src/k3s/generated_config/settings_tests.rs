//! Tests which settings K3s gets, and from which source.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::UNIX_EPOCH;

use expect_test::{Expect, expect};

use super::*;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{
    ConfigPaths, ConfigSources, HostFacts, Problems, SourceFile, resolve,
};

/// Returns the configuration of `pi-1` with this file and these variables.
pub fn config(text: &str, variables: &[(&str, &str)]) -> Config {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let request = ConfigSources {
        command_line: Vec::new(),
        environment: variables.collect(),
        host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
        paths: ConfigPaths::default(),
    };
    let source = SourceFile { name: "f".to_owned(), bytes: text.as_bytes().to_vec(), mode: 0o600 };
    match resolve(&[source], Problems::default(), &request) {
        Ok(loaded) => loaded.config,
        Err(problems) => panic!("{text}\n{problems}"),
    }
}

fn cluster(text: &str) -> ClusterFlags {
    CriticalFlags::of(&config(text, &[])).found(UNIX_EPOCH, "pi-1").0
}

fn server_file(config: &Config, cluster: &ClusterFlags, elsewhere: &[&str]) -> String {
    let datastore = DatastoreEndpoint {
        endpoint: "https://127.0.0.1:2379",
        tls: Some(Path::new("/s/tls")),
        token_file: Path::new("/k/server/token"),
    };
    let elsewhere = elsewhere.iter().map(|key| ((*key).to_owned(), Vec::new())).collect();
    file(&[], &server(config, Some(cluster), &datastore, &elsewhere))
}

/// Returns the lines that K3s gets in addition to those for a minimal configuration.
fn beyond_the_least(text: &str, cluster_text: &str, elsewhere: &[&str]) -> String {
    let least = server_file(&config("cluster-init: true\n", &[]), &cluster(""), &[]);
    let least: BTreeSet<_> = least.lines().map(str::to_owned).collect();
    let all = server_file(&config(text, &[]), &cluster(cluster_text), elsewhere);
    all.lines().filter(|line| !least.contains(*line)).map(|line| format!("{line}\n")).collect()
}

fn check(found: &str, expected: &Expect) {
    expected.assert_eq(found);
}

/// K3s takes a list from the last file that sets it, which is the handover's file.
#[test]
fn lists_in_k3s_own_files_are_not_lost() {
    let datastore = DatastoreEndpoint { endpoint: "", tls: None, token_file: Path::new("t") };
    let theirs = [("tls-san", "k3s.home"), ("kube-scheduler-arg", "v=1"), ("kubelet-arg", "v=2")];
    let theirs = theirs.map(|(key, value)| (key.to_owned(), vec![value.to_owned()])).into();

    let written = file(&[], &server(&config("", &[]), None, &datastore, &theirs));

    assert!(written.contains("tls-san: [\"k3s.home\", \"pi-1.local\"]\n"), "{written}");
    let arguments = "kube-scheduler-arg: [\"v=1\", \"leader-elect-lease-duration=45s\", ";
    assert!(written.contains(arguments), "{written}");
    assert!(!written.contains("kubelet-arg"), "nothing is added to it: {written}");
}

#[test]
fn minimal_configuration_makes_a_server_on_this_datastore() {
    let least = "cluster-init: true\ntoken: a-long-random-text\n";
    check(
        &server_file(&config(least, &[]), &cluster(""), &[]),
        &expect![[r#"
            cluster-cidr: ["10.42.0.0/16"]
            service-cidr: ["10.43.0.0/16"]
            kube-controller-manager-arg: ["node-monitor-grace-period=50s", "leader-elect-lease-duration=45s", "leader-elect-renew-deadline=35s"]
            kube-scheduler-arg: ["leader-elect-lease-duration=45s", "leader-elect-renew-deadline=35s"]
            kube-cloud-controller-manager-arg: ["leader-elect-lease-duration=45s", "leader-elect-renew-deadline=35s"]
            tls-san: ["pi-1.local"]
            token-file: "/k/server/token"
            datastore-endpoint: "https://127.0.0.1:2379"
            datastore-cafile: "/s/tls/ca.crt"
            datastore-certfile: "/s/tls/client.crt"
            datastore-keyfile: "/s/tls/client.key"
        "#]],
    );
}

#[test]
fn keys_of_k3s_keep_their_meaning_and_those_of_the_store_stay_here() {
    let text = "server: https://pi-1:6443\ntoken: a-long-random-text\ndb-dir: /d\nstorage-medium: sd\n\
                etcd-snapshot-retention: 5\netcd-arg: [quota-backend-bytes=0]\n\
                node-label: [disk=sd, 'a=b,c']\nkubelet-arg: max-pods=50\nwrite-kubeconfig-mode: \"0644\"\n\
                tls-san: cluster.lan,10.0.0.9\ndebug: yes\nnode-taint: [a=b:NoSchedule]\nv: 2\n";
    check(
        &beyond_the_least(text, "", &[]),
        &expect![[r#"
            tls-san: ["cluster.lan", "10.0.0.9", "pi-1.local"]
            write-kubeconfig-mode: "0644"
            node-label: ["disk=sd", "a=b,c"]
            node-taint: ["a=b:NoSchedule"]
            kubelet-arg: ["max-pods=50"]
            debug: "true"
            v: "2"
        "#]],
    );
}

#[test]
fn variables_reach_k3s_like_lines_of_the_file() {
    let config = config("", &[("K3S_NODE_NAME", "pi-7"), ("K3S_KUBECONFIG_MODE", "640")]);
    let text = server_file(&config, &cluster(""), &[]);

    assert!(text.contains("node-name: \"pi-7\"\n"), "{text}");
    assert!(text.contains("write-kubeconfig-mode: \"640\"\n"), "{text}");
    assert!(text.contains("\"pi-7.local\""), "{text}");
}

#[test]
fn critical_flags_are_the_clusters_and_not_those_of_an_old_file() {
    let ours = "disable: servicelb\nsecrets-encryption: true\n";
    let theirs = "disable: [traefik, metrics-server]\nflannel-backend: host-gw\n";
    check(
        &beyond_the_least(ours, theirs, &[]),
        &expect![[r#"
            disable: ["metrics-server", "traefik"]
            flannel-backend: "host-gw"
        "#]],
    );
}

#[test]
fn a_flag_at_its_default_is_written_where_a_file_of_k3s_says_otherwise() {
    check(
        &beyond_the_least("", "", &["disable", "flannel-backend", "node-label"]),
        &expect![[r#"
            disable: []
            flannel-backend: "vxlan"
        "#]],
    );
}

#[test]
fn pods_move_soon_unless_the_operator_sets_timeouts() {
    let text = "kube-apiserver-arg: [default-unreachable-toleration-seconds=300, audit-log-maxage=1]\n\
                kube-controller-manager-arg: --node-monitor-grace-period=50s\n";
    check(
        &beyond_the_least(text, "", &[]),
        &expect![[r#"
            kube-apiserver-arg: ["default-unreachable-toleration-seconds=300", "audit-log-maxage=1"]
            kube-controller-manager-arg: ["--node-monitor-grace-period=50s", "leader-elect-lease-duration=45s", "leader-elect-renew-deadline=35s"]
        "#]],
    );
}

#[test]
fn worker_gets_only_the_keys_that_an_agent_knows() {
    let text = "agent: true\nserver: https://pi-1.local\ntoken: a-long-random-text\nstorage-medium: sd\n\
                disable: traefik\ntls-san: x\nnode-label: a=b\nkubelet-arg: [max-pods=50]\n";
    check(
        &file(&[], &agent(&config(text, &[]), Path::new("/k/agent/join-token"))),
        &expect![[r#"
            node-label: ["a=b"]
            kubelet-arg: ["max-pods=50"]
            server: "https://pi-1.local:6443"
            token-file: "/k/agent/join-token"
        "#]],
    );
}

#[test]
fn workers_call_the_port_of_k3s_and_not_that_of_the_store() {
    for (given, expected) in [
        ("https://pi-1", "https://pi-1:6443"),
        ("https://pi-1/", "https://pi-1:6443"),
        ("https://pi-1:6443", "https://pi-1:6443"),
        ("https://pi-1:2380", "https://pi-1:6443"),
        ("https://pi-1:7443", "https://pi-1:7443"),
        ("https://[fd00::1]", "https://[fd00::1]:6443"),
        ("https://[fd00::1]:2380", "https://[fd00::1]:6443"),
    ] {
        let urls = server_urls(&config(&format!("server: {given}\n"), &[]));
        assert_eq!(urls[0].to_string(), expected);
    }
}

#[test]
fn agent_gets_what_concerns_its_own_node_and_nothing_of_the_servers() {
    let agents: Vec<_> = KEYS.iter().filter(|key| key.agent).collect();
    assert!(agents.iter().all(|key| !key.critical && key.role != KeyRole::Ours), "{agents:?}");
    let of_a_node = |key: &&ConfigKey| key.group.heading().starts_with("Agent: ");
    let kept: Vec<_> =
        KEYS.iter().filter(of_a_node).filter(|key| !key.agent).map(|key| key.name).collect();
    assert_eq!(kept, ["system-default-registry"], "K3s takes that of servers alone");
}

/// K3s' YAML parser must not read a value as a number, a boolean or the end of a string.
#[test]
fn no_value_can_be_read_as_something_else() {
    let text = "node-taint: ['a=\"b\"', 'yes', '0644', \"tab\\tand # more\", 'ü: [x]']\n";
    let config = config(text, &[]);
    let written = file(&[], &agent(&config, Path::new("/t")));
    let (layer, problems) =
        k3s_server_settings::config::parse_text("f", written.as_bytes()).unwrap();
    let labels = layer.assignments.iter().find(|one| one.key.name == "node-taint").unwrap();
    let labels: Vec<_> = labels.items.iter().map(|item| item.text.as_str()).collect();

    assert_eq!(labels, ["a=\"b\"", "yes", "0644", "tab\tand # more", "ü: [x]"], "{problems}");
}
