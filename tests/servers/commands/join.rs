//! A server whose settings differ does not join, and leaves nothing behind on either side.

use crate::support::events::{Code, EventId, assert_mentions, field, find};
use crate::support::machine::Machine;

/// One line for every flag, and the flags that then differ from the first server's.
const WAYS: &[(&str, &[&str])] = &[
    ("cluster-cidr: 10.44.0.0/16", &["cluster-cidr"]),
    (
        "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112",
        &["cluster-cidr", "service-cidr"],
    ),
    ("service-cidr: 10.45.0.0/16", &["service-cidr"]),
    ("cluster-dns: 10.43.0.11", &["cluster-dns"]),
    ("cluster-domain: k8s.local", &["cluster-domain"]),
    ("disable: [traefik, servicelb]", &["disable"]),
    ("disable: []", &["disable"]),
    ("disable-cloud-controller: true", &["disable-cloud-controller"]),
    ("disable-helm-controller: true", &["disable-helm-controller"]),
    ("disable-kube-proxy: true", &["disable-kube-proxy"]),
    ("disable-network-policy: true", &["disable-network-policy"]),
    ("egress-selector-mode: pod", &["egress-selector-mode"]),
    ("embedded-registry: true", &["embedded-registry"]),
    ("flannel-backend: host-gw", &["flannel-backend"]),
    ("flannel-external-ip: true", &["flannel-external-ip"]),
    ("flannel-ipv6-masq: true", &["flannel-ipv6-masq"]),
    ("secrets-encryption: true", &["secrets-encryption"]),
    ("secrets-encryption-provider: secretbox", &["secrets-encryption-provider"]),
    ("service-node-port-range: 30000-32000", &["service-node-port-range"]),
    ("servicelb-namespace: lb", &["servicelb-namespace"]),
    ("supervisor-metrics: true", &["supervisor-metrics"]),
    ("system-default-registry: registry.example", &["system-default-registry"]),
    ("critical-extra-config: x", &["critical-extra-config"]),
];

/// The next start sets the data aside before it asks the other cluster.
#[test]
fn server_leaves_no_cluster_for_one_that_refuses_it() {
    let founder = Machine::configured("pi-1", "cluster-init: true\n").started();
    let token = founder.cli(&["token", "--show"]).done();
    let mut lone = Machine::configured("pi-2", "").started();
    let server = format!("server: {}\n", founder.url());
    for (lines, why) in [
        ("token: not-the-token-of-that-one\n".to_owned(), "token"),
        (format!("token: \"{}\"\nflannel-backend: host-gw\n", token.trim()), "flannel-backend"),
    ] {
        lone.configure(&format!("{server}{lines}"));
        let refused = lone.cli(&["join", "--yes"]);
        let said = format!("{}{}", refused.out, refused.err);
        assert!(refused.status == 78 && said.contains(why), "{refused:?}");
        assert!(said.contains("fix: "), "{said}");
    }
    lone.configure("");
    lone.stop();
    lone.up();
    assert_eq!(lone.cli(&["member", "list"]).done().matches("pi-").count(), 1, "its own cluster");
}

/// Host names come and go, and a server that stays away may cost the quorum.
#[test]
fn member_that_takes_anothers_name_serves_on_under_its_own() {
    let founder = Machine::configured("pi-1", "cluster-init: true\n").started();
    let token = founder.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", founder.url(), token.trim());
    let mut second = Machine::configured("pi-2", &join).started();
    second.stop();
    second.set("node-name: pi-1\n");
    second.up();
    second.wait_for_with(Code("rename-refused"), &["pi-1", "pi-2"]);
    let members = founder.cli(&["member", "list"]).done();
    assert!(members.contains("pi-1 ") && members.contains("pi-2 "), "{members}");
}

#[test]
fn every_flag_that_differs_refuses_the_join_and_leaves_no_trace() {
    let founder = Machine::configured("pi-1", "cluster-init: true\ndisable: [traefik]\n").started();
    let token = founder.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", founder.url(), token.trim());
    let joiner = Machine::configured("pi-2", "");
    for (lines, names) in WAYS {
        let disable = if lines.starts_with("disable:") { "" } else { "disable: traefik\n" };
        joiner.configure(&format!("{join}{disable}{lines}\n"));
        let refused = joiner.try_start(&[]);
        assert_eq!(refused.status, 78, "{lines}: {refused:?}");
        let output = refused.said();
        let mismatches = find(&output, EventId::FlagsMismatch, &["by=pi-1"]);
        let flags: Vec<_> = mismatches.iter().filter_map(|entry| field(entry, "flag")).collect();
        assert_eq!(flags, *names, "{lines}: {output}");
        for name in *names {
            assert_mentions(&output, &[&format!("\n  {name}\n")]);
        }
        let left: Vec<_> =
            joiner.contents().into_keys().filter(|path| !path.ends_with("lock")).collect();
        assert!(left.is_empty(), "{lines}: {left:?}");
    }
    let members = founder.cli(&["member", "list", "-o", "json"]).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 1, "{members}");
}
