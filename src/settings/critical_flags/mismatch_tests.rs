//! Tests every critical flag in every way in which two servers' values can be equal or differ.
//!
//! Each flag has groups of texts that mean the same. Servers within a group match, whichever of
//! them bootstrapped the cluster. Servers from different groups differ in exactly the expected
//! flags, and match after the fix from the message is applied.

use std::time::{Duration, UNIX_EPOCH};

use super::tests::flags;
use super::{CriticalFlags, Flag, matching};

/// Groups of configuration texts that mean the same. The first group of each flag contains the
/// default and the empty text.
type Group = &'static [&'static str];

const SWITCH: &[&[&str]] = &[
    &["", "{}: false", "{}: no", "{}: off", "{}: \"F\"", "{}: 0", "{}: [false]"],
    &[
        "{}: true",
        "{}: yes",
        "{}: on",
        "{}: \"T\"",
        "{}: 1",
        "{}: false\n{}+: true",
        "{}:   TRUE # why",
    ],
];

const CIDRS: &[Group] = &[
    &["", "cluster-cidr: 10.42.0.0/16", "cluster-cidr: [\"10.42.0.0/16\"]"],
    &["cluster-cidr: 10.44.0.0/16", "cluster-cidr: 10.44.0.1/16"],
    &["cluster-cidr: 10.42.0.0/17"],
    &["cluster-cidr: 10.40.0.0/14\nservice-cidr: 10.44.0.0/16\ncluster-dns: 10.44.0.10"],
];

const SERVICES: &[Group] = &[
    &["", "service-cidr: 10.43.0.0/16", "cluster-dns: 10.43.0.10"],
    &["service-cidr: 10.45.0.0/16", "service-cidr: 10.45.0.0/16\ncluster-dns: 10.45.0.10"],
    &["service-cidr: 10.43.0.0/24"],
    &["service-cidr: 10.43.0.0/24\ncluster-dns: 10.43.0.53"],
];

const DUAL: &[Group] = &[
    &["", "node-ip: 10.0.0.1"],
    &[
        "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112",
        "cluster-cidr: [10.42.0.0/16, \"FD00:0042::/56\"]\nservice-cidr: [10.43.0.0/16, \"fd00:43:0::/112\"]",
        "cluster-cidr: 10.42.0.0/16\ncluster-cidr+: \"fd00:42::/56\"\nservice-cidr: 10.43.0.0/16, fd00:43::/112\ncluster-dns: [10.43.0.10, \"fd00:43::A\"]",
    ],
    &["cluster-cidr: fd00:42::/56,10.42.0.0/16\nservice-cidr: fd00:43::/112,10.43.0.0/16"],
    &[
        "cluster-cidr: fd00:42::/56\nservice-cidr: fd00:43::/112",
        "node-ip: fd00::5",
        "node-ip: \"fd00::5,10.0.0.1\"",
    ],
    &["cluster-cidr: 10.42.0.0/16,fd00:44::/56\nservice-cidr: 10.43.0.0/16,fd00:45::/112"],
];

/// Each flag, with the other flags that change along with it, and its groups.
const WAYS: &[(&str, &[&str], &[Group])] = &[
    ("cluster-cidr", &["service-cidr", "cluster-dns"], CIDRS),
    ("service-cidr", &["cluster-dns"], SERVICES),
    ("cluster-cidr", &["service-cidr", "cluster-dns"], DUAL),
    (
        "cluster-dns",
        &[],
        &[
            &["", "cluster-dns: 10.43.0.10", "cluster-dns: [10.43.0.10]"],
            &["cluster-dns: 10.43.0.11"],
            &["cluster-dns: 10.43.10.0"],
        ],
    ),
    (
        "cluster-domain",
        &[],
        &[
            &["", "cluster-domain: cluster.local", "cluster-domain: 'cluster.local'"],
            &["cluster-domain: k8s.local"],
            &["cluster-domain: \"1.2\""],
            &["cluster-domain: local"],
        ],
    ),
    (
        "disable",
        &[],
        &[
            &["", "disable: []", "disable: \"\"", "disable:"],
            &[
                "disable: [traefik, servicelb]",
                "disable: servicelb,traefik",
                "disable: [servicelb, traefik, servicelb]",
                "disable: [\" traefik \", 'servicelb,']",
                "disable: traefik\ndisable+: servicelb",
                "disable:\n  - servicelb\n  - traefik",
                "disable: traefik servicelb",
            ],
            &["disable: traefik"],
            &["disable: servicelb"],
            &["disable: my-own-add-on"],
            &[
                "disable: [coredns, servicelb, traefik, local-storage, metrics-server, runtimes, ccm]",
            ],
        ],
    ),
    ("disable-cloud-controller", &[], SWITCH),
    ("disable-helm-controller", &[], SWITCH),
    ("disable-kube-proxy", &[], SWITCH),
    ("disable-network-policy", &[], SWITCH),
    (
        "egress-selector-mode",
        &[],
        &[
            &["", "egress-selector-mode: agent"],
            &["egress-selector-mode: cluster"],
            &["egress-selector-mode: pod"],
            &["egress-selector-mode: disabled"],
        ],
    ),
    ("embedded-registry", &[], SWITCH),
    (
        "flannel-backend",
        &[],
        &[
            &["", "flannel-backend: vxlan", "flannel-backend: none\nflannel-backend: vxlan"],
            &["flannel-backend: none"],
            &["flannel-backend: host-gw"],
            &["flannel-backend: wireguard-native"],
        ],
    ),
    ("flannel-external-ip", &[], SWITCH),
    ("flannel-ipv6-masq", &[], SWITCH),
    ("secrets-encryption", &[], SWITCH),
    (
        "secrets-encryption-provider",
        &[],
        &[
            &["", "secrets-encryption-provider: aescbc"],
            &["secrets-encryption-provider: secretbox"],
        ],
    ),
    (
        "service-node-port-range",
        &[],
        &[
            &["", "service-node-port-range: 30000-32767", "service-node-port-range: 30000+2767"],
            &["service-node-port-range: 30000-32766"],
            &["service-node-port-range: 1-65535"],
            &["service-node-port-range: 0-40000"],
        ],
    ),
    (
        "servicelb-namespace",
        &[],
        &[
            &["", "servicelb-namespace: kube-system"],
            &["servicelb-namespace: lb"],
            &["servicelb-namespace: \"10\""],
            &["servicelb-namespace: \"yes\""],
        ],
    ),
    ("supervisor-metrics", &[], SWITCH),
    (
        "system-default-registry",
        &[],
        &[
            &["", "system-default-registry: \"\"", "system-default-registry:"],
            &["system-default-registry: registry.example"],
            &[
                "system-default-registry: \"registry.example:5000\"",
                "system-default-registry: registry.example:5000",
            ],
        ],
    ),
    (
        "critical-extra-config",
        &[],
        &[
            &["", "critical-extra-config: \"\""],
            &["critical-extra-config: x"],
            &["critical-extra-config: \"a \\\"b\\\" 'c' # d: {e} \\\\ \\t\""],
            &["critical-extra-config: \"0x1F\""],
            &["critical-extra-config: \"1e3\""],
            &["critical-extra-config: \"null\""],
            &["critical-extra-config: \"-\""],
            &["critical-extra-config: \"*x\""],
        ],
    ),
];

fn text(name: &str, form: &str) -> String {
    format!("{}\n", form.replace("{}", name))
}

/// Returns the configuration with all lines for these flags replaced by `lines`.
fn corrected(text: &str, names: &[&str], lines: &[String]) -> String {
    let key = |line: &str| line.split([':', '+']).next().unwrap_or_default().to_owned();
    let mut kept = String::new();
    let mut dropping = false;
    for line in text.lines() {
        if !line.starts_with(' ') {
            dropping = names.contains(&key(line).as_str());
        }
        if !dropping {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    kept + &lines.join("\n") + "\n"
}

fn check(name: &str, moving: &[&str], here: &str, there: &str, same: bool) {
    let (here_text, there_text) = (text(name, here), text(name, there));
    let own: CriticalFlags = flags(&here_text);
    let (record, _) = flags(&there_text).found(UNIX_EPOCH + Duration::from_secs(1), "pi-1");
    let joiner = own.encode("pi-2");
    let admitted = matching::admission(&record.encode().into(), &joiner);
    let pair = format!("{here_text:?} and {there_text:?}");
    let result = matching::against(&own, &record.encode());
    assert_eq!(result.is_ok(), same, "{pair}");
    assert_eq!(admitted.is_ok(), same, "the leader sees what the joiner sees: {pair}");
    let Err(matching::FlagsError::Differ(mismatches)) = result else { return };

    let names: Vec<&str> = mismatches.iter().map(|mismatch| mismatch.flag.name()).collect();
    assert!(
        names.iter().all(|found| *found == name || moving.contains(found)),
        "{names:?}: {pair}"
    );
    // Long lists wrap onto the next line.
    let shown = mismatches.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    for mismatch in mismatches.iter() {
        assert!(shown.contains(&mismatch.here.to_string()), "{shown}");
        assert!(shown.contains(&mismatch.cluster.value().to_string()), "{shown}");
        assert!(mismatch.sentence().contains("set by pi-1"), "{shown}");
    }
    // A fix to the networks cannot change the family of the host's own address.
    let names: Vec<&str> = names.into_iter().chain(["node-ip"]).collect();
    let lines: Vec<String> = mismatches.iter().map(super::FlagMismatch::line).collect();
    let corrected = corrected(&here_text, &names, &lines);
    assert!(matching::against(&flags(&corrected), &record.encode()).is_ok(), "{pair}\n{corrected}");
}

#[test]
fn every_flag_matches_in_every_form_of_one_value_and_in_no_form_of_another() {
    for (name, moving, groups) in WAYS {
        for (i, group) in groups.iter().enumerate() {
            for (j, other) in groups.iter().enumerate() {
                for here in *group {
                    for there in *other {
                        check(name, moving, here, there, i == j);
                    }
                }
            }
        }
    }
}

#[test]
fn every_flag_is_in_the_table() {
    for flag in Flag::ALL {
        assert!(WAYS.iter().any(|(name, ..)| *name == flag.name()), "{flag} is not in the table");
    }
}

/// Lines that K3s also rejects, each with the position that the error must point at.
#[test]
fn values_that_are_wrong_themselves_are_refused_with_line_and_column() {
    for (text, expected) in [
        ("cluster-cidr: 10.42.0.0", "config.yaml:1:15: cluster-cidr is not a network"),
        ("cluster-cidr: 10.42.0.0/33", "config.yaml:1:15: cluster-cidr is not a network"),
        (
            "cluster-cidr: [10.42.0.0/16, 10.44.0.0/16]",
            "config.yaml:1:30: cluster-cidr has two IPv4 networks",
        ),
        ("cluster-dns: dns", "config.yaml:1:14: cluster-dns is not an IP address"),
        (
            "disable-helm-controller: maybe",
            "config.yaml:1:26: disable-helm-controller is not a boolean",
        ),
        ("flannel-backend: ipip", "config.yaml:1:18: flannel-backend has an unknown value"),
        ("egress-selector-mode: on", "config.yaml:1:23: egress-selector-mode"),
        (
            "secrets-encryption-provider: des",
            "config.yaml:1:30: secrets-encryption-provider has an unknown value",
        ),
        (
            "service-node-port-range: 32767-30000",
            "config.yaml:1:26: service-node-port-range is not a range",
        ),
        (
            "service-node-port-range: 0-70000",
            "config.yaml:1:26: service-node-port-range is not a range",
        ),
    ] {
        let problems = super::tests::loaded(text).err().unwrap_or_default().to_string();
        assert!(problems.starts_with(expected), "{text}\n{problems}");
        assert!(problems.contains("expected ") && problems.contains("fix: "), "{problems}");
    }
}

/// K3s starts with these values and has trouble later, so they are only warnings here.
#[test]
fn values_that_k3s_has_trouble_with_are_warnings_with_line_and_column() {
    for (text, expected) in [
        ("service-cidr: 10.42.7.0/24", "1:15: warning: service-cidr and cluster-cidr overlap"),
        ("cluster-cidr: 10.43.0.0/16", "1:15: warning: service-cidr and cluster-cidr overlap"),
        (
            "service-cidr: fd00:43::/112",
            "1:15: warning: service-cidr and cluster-cidr are of different IP families",
        ),
        (
            "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: fd00:43::/112,10.43.0.0/16",
            "2:15: warning: service-cidr and cluster-cidr name the IP families in different order",
        ),
        (
            "node-ip: 10.0.0.1\ncluster-cidr: fd00:42::/56\nservice-cidr: fd00:43::/112",
            "2:15: warning: cluster-cidr begins with a different IP family than node-ip",
        ),
        ("cluster-dns: 10.44.0.10", "1:14: warning: CoreDNS cannot use the address in cluster-dns"),
        ("cluster-dns: 10.43.0.1", "1:14: warning: CoreDNS cannot use the address in cluster-dns"),
        (
            "cluster-dns: [10.43.0.10, 10.43.0.11]",
            "1:27: warning: cluster-dns has two IPv4 addresses",
        ),
        ("cluster-domain: Cluster.Local", "1:17: warning: cluster-domain is not a domain"),
        ("cluster-domain: a..b", "1:17: warning: cluster-domain is not a domain"),
        ("disable: treafik", "1:10: warning: disable names an unknown component"),
        ("disable: [traefik, network-policy]", "1:20: warning: disable names an unknown component"),
        ("disable: traefik servicelb", "1:10: warning: disable treats this as a single name"),
        (
            "servicelb-namespace: Kube_System",
            "1:22: warning: servicelb-namespace is not a valid name",
        ),
        ("system-default-registry: https://r.example/", "1:26: warning: system-default-registry"),
    ] {
        let loaded = super::tests::loaded(text).unwrap_or_else(|problems| panic!("{problems}"));
        let problems = loaded.problems.to_string();
        assert!(problems.starts_with(&format!("config.yaml:{expected}")), "{text}\n{problems}");
        assert!(problems.contains("expected ") && problems.contains("fix: "), "{problems}");
    }
}
