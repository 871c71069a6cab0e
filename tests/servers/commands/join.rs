//! A server whose critical flags differ cannot join, and the attempt leaves no state behind.

use crate::support::events::{Code, EventId, assert_mentions, field, find};
use crate::support::machine::Machine;

/// Configuration lines for every critical flag, and the flags that then differ from the cluster's.
const MISMATCHES: &[(&str, &[&str])] = &[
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

/// `join` must check first, because the next start quarantines the data before it contacts the
/// other cluster.
#[test]
fn join_command_keeps_the_data_if_the_target_would_refuse() {
    let first = Machine::configured("pi-1", "cluster-init: true\n").started();
    let token = first.cli(&["token", "--show"]).done();
    let mut lone = Machine::configured("pi-2", "").started();
    let server = format!("server: {}\n", first.url());
    for (lines, why) in [
        ("token: not-the-token-of-that-one\n".to_owned(), "token"),
        (format!("token: \"{}\"\nflannel-backend: host-gw\n", token.trim()), "flannel-backend"),
    ] {
        lone.configure(&format!("{server}{lines}"));
        let refused = lone.cli(&["join", "--yes"]);
        let output = format!("{}{}", refused.out, refused.err);
        assert!(refused.status == 78 && output.contains(why), "{refused:?}");
        assert!(output.contains("fix: "), "{output}");
    }
    lone.configure("");
    lone.stop();
    lone.up();
    assert_eq!(
        lone.cli(&["member", "list"]).done().matches("pi-").count(),
        1,
        "the server is still its own cluster"
    );
}

/// Host names can change by accident, and a server that refuses to start may cost the quorum.
#[test]
fn member_configured_with_a_taken_name_keeps_its_old_name() {
    let first = Machine::configured("pi-1", "cluster-init: true\n").started();
    let token = first.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", first.url(), token.trim());
    let mut second = Machine::configured("pi-2", &join).started();
    second.stop();
    second.set("node-name: pi-1\n");
    second.up();
    second.wait_for_with(Code("rename-refused"), &["pi-1", "pi-2"]);
    let members = first.cli(&["member", "list"]).done();
    assert!(members.contains("pi-1 ") && members.contains("pi-2 "), "{members}");
}

#[test]
fn join_is_refused_for_every_differing_flag() {
    let first = Machine::configured("pi-1", "cluster-init: true\ndisable: [traefik]\n").started();
    let token = first.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", first.url(), token.trim());
    let joiner = Machine::configured("pi-2", "");
    for (lines, names) in MISMATCHES {
        let disable = if lines.starts_with("disable:") { "" } else { "disable: traefik\n" };
        joiner.configure(&format!("{join}{disable}{lines}\n"));
        let refused = joiner.try_start(&[]);
        assert_eq!(refused.status, 78, "{lines}: {refused:?}");
        let output = refused.output();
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
    let members = first.cli(&["member", "list", "-o", "json"]).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 1, "{members}");
}
