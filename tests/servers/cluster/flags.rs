//! Tests of every critical flag, with several differing values, at joins, checks and restarts.

use std::time::Instant;

use k3s_server::critical_flags::Flag;

use crate::cluster::joining::assert_untouched;
use crate::support::cluster::{Cluster, members};
use crate::support::events::{EventId, assert_mentions, find};
use crate::support::machine::{CONFIGURATION, Machine};

/// A flag, configuration lines that change it from its default, and the value as it is printed.
struct Mismatch {
    flag: &'static str,
    lines: &'static str,
    shown: &'static str,
}

const fn mismatch(flag: &'static str, lines: &'static str, shown: &'static str) -> Mismatch {
    Mismatch { flag, lines, shown }
}

const DUAL: &str =
    "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112";

const MISMATCHES: &[Mismatch] = &[
    mismatch("cluster-cidr", "cluster-cidr: 10.44.0.0/16", "10.44.0.0/16"),
    mismatch("cluster-cidr", "cluster-cidr: 10.42.0.0/17", "10.42.0.0/17"),
    mismatch("cluster-cidr", DUAL, "10.42.0.0/16, fd00:42::/56"),
    mismatch("service-cidr", "service-cidr: 10.45.0.0/16", "10.45.0.0/16"),
    mismatch("service-cidr", "service-cidr: 10.43.0.0/24", "10.43.0.0/24"),
    mismatch("service-cidr", DUAL, "10.43.0.0/16, fd00:43::/112"),
    mismatch("cluster-dns", "cluster-dns: 10.43.0.11", "10.43.0.11"),
    mismatch("cluster-dns", "cluster-dns: [10.43.10.0]", "10.43.10.0"),
    mismatch("cluster-domain", "cluster-domain: k8s.local", "k8s.local"),
    mismatch("cluster-domain", "cluster-domain: \"1.2\"", "1.2"),
    mismatch("disable", "disable: traefik", "traefik"),
    mismatch("disable", "disable: [traefik, servicelb]", "servicelb, traefik"),
    mismatch("disable", "disable: traefik\ndisable+: servicelb", "servicelb, traefik"),
    mismatch("disable-cloud-controller", "disable-cloud-controller: true", "true"),
    mismatch("disable-helm-controller", "disable-helm-controller: yes", "true"),
    mismatch("disable-kube-proxy", "disable-kube-proxy: on", "true"),
    mismatch("disable-network-policy", "disable-network-policy: 1", "true"),
    mismatch("egress-selector-mode", "egress-selector-mode: cluster", "cluster"),
    mismatch("egress-selector-mode", "egress-selector-mode: pod", "pod"),
    mismatch("egress-selector-mode", "egress-selector-mode: disabled", "disabled"),
    mismatch("embedded-registry", "embedded-registry: \"T\"", "true"),
    mismatch("flannel-backend", "flannel-backend: none", "none"),
    mismatch("flannel-backend", "flannel-backend: host-gw", "host-gw"),
    mismatch("flannel-backend", "flannel-backend: wireguard-native", "wireguard-native"),
    mismatch("flannel-external-ip", "flannel-external-ip: true", "true"),
    mismatch("flannel-ipv6-masq", "flannel-ipv6-masq: true", "true"),
    mismatch("secrets-encryption", "secrets-encryption: true", "true"),
    mismatch("secrets-encryption-provider", "secrets-encryption-provider: secretbox", "secretbox"),
    mismatch("service-node-port-range", "service-node-port-range: 30000-32766", "30000-32766"),
    mismatch("servicelb-namespace", "servicelb-namespace: lb", "lb"),
    mismatch("supervisor-metrics", "supervisor-metrics: true", "true"),
    mismatch(
        "system-default-registry",
        "system-default-registry: registry.example",
        "registry.example",
    ),
    mismatch("critical-extra-config", "critical-extra-config: x", "x"),
];

/// Asserts that a refusal names the flag, both values, the line in the file, and the server that
/// set the cluster's value.
fn assert_explained(machine: &Machine, mismatch: &Mismatch, output: &str) {
    let lines: Vec<_> = output.lines().map(str::trim).collect();
    let at = lines.iter().rposition(|line| *line == mismatch.flag);
    let at =
        at.unwrap_or_else(|| panic!("{}: no line for {}\n{output}", mismatch.lines, mismatch.flag));
    let (here, there) = (lines[at + 1], lines[at + 2]);
    let lines_given: Vec<_> = mismatch.lines.lines().collect();
    let offset = lines_given.iter().rposition(|line| line.starts_with(mismatch.flag)).unwrap();
    let place = format!("{}:{}:", machine.config().display(), Machine::FIRST_LINE + offset);
    assert_mentions(here, &[&format!(" {} ", mismatch.shown), &place]);
    assert!(
        there.contains("pi-1") && !there.contains(&format!("  {} (", mismatch.shown)),
        "{output}"
    );
}

#[test]
fn table_covers_every_critical_flag() {
    for name in Flag::NAMES {
        assert!(
            MISMATCHES.iter().any(|mismatch| mismatch.flag == name),
            "{name} is not in the table"
        );
    }
}

#[test]
fn joiner_with_a_differing_flag_is_refused() {
    let mut cluster = Cluster::of(1, "");
    let joining = cluster.machines[0].joining(&cluster.machines[0]);
    let url = cluster.machines[0].url();
    let token = cluster.machines[0].token_file().display().to_string();
    let joiner = cluster.add();
    let began = Instant::now();
    for mismatch in MISMATCHES {
        joiner.configure(&format!("{}\n{joining}", mismatch.lines));
        let output = joiner.refused();
        assert_explained(joiner, mismatch, &output);
        assert_untouched(joiner.db_dir());
    }
    println!("{} refused joins in {:?}", MISMATCHES.len(), began.elapsed());
    let began = Instant::now();
    for mismatch in MISMATCHES {
        joiner.configure(&format!("{}\n", mismatch.lines));
        let (status, output) = joiner.command(&["check", "--server", &url, "--token-file", &token]);
        assert_eq!(status, CONFIGURATION, "{output}");
        assert_explained(joiner, mismatch, &output);
        assert_untouched(joiner.db_dir());
    }
    println!("{} refused checks in {:?}", MISMATCHES.len(), began.elapsed());
    assert_eq!(members(&cluster.machines[0]).len(), 1);
    // Several flags differ at once, and each is reported.
    let joiner = &mut cluster.machines[1];
    let all = "disable: traefik\nflannel-backend: none\nsecrets-encryption: true\n";
    joiner.configure(&format!("{all}{joining}"));
    let output = joiner.refused();
    assert_eq!(find(&output, EventId::FlagsMismatch, &[]).len(), 3, "{output}");
    // Defaults that are written out do not count as a difference.
    joiner.configure(&format!("cluster-cidr: 10.42.0.0/16\ndisable: []\n{joining}"));
    joiner.run(&["check"]);
    joiner.up();
}

#[test]
fn member_is_refused_when_its_configuration_has_changed() {
    let mut cluster = Cluster::of(3, "");
    let follower = cluster.followers()[0];
    cluster.any().put("/registry/namespaces/default", "stored by K3s");
    let began = Instant::now();
    let before = cluster.any().json(&["endpoint", "status"]).to_string();
    cluster.machines[follower].stop();
    let machine = &mut cluster.machines[follower];
    let mut tried = 0;
    for name in Flag::NAMES {
        let mismatch = MISMATCHES.iter().find(|mismatch| mismatch.flag == name).unwrap();
        machine.configure(&format!("{}\n", mismatch.lines));
        let output = machine.refused();
        assert_explained(machine, mismatch, &output);
        tried += 1;
    }
    println!("{tried} refused restarts in {:?}; {before}", began.elapsed());
    let (status, output) = machine.command(&["check"]);
    assert_eq!(status, CONFIGURATION, "{output}");
    machine.configure("");
    machine.run(&["check"]);
    println!("with the right flags ready in {:?}", machine.up());
    cluster.serves("again");
}

#[test]
fn single_server_is_refused_before_it_starts_raft() {
    let mut cluster = Cluster::of(1, "disable: traefik\n");
    let machine = &mut cluster.machines[0];
    machine.put("kept", "yes");
    machine.stop();
    let mismatch = mismatch("disable", "disable: servicelb", "servicelb");
    machine.configure("disable: servicelb\n");
    let output = machine.refused();
    assert_explained(machine, &mismatch, &output);
    assert_eq!(machine.logged(EventId::LeaderChanged), [""; 0], "it took part in an election");
    machine.configure("disable: traefik\n");
    machine.up();
    assert_eq!(machine.value("kept"), "yes");
}

#[test]
fn flags_set_causes_a_warning_until_the_file_is_updated() {
    let mut cluster = Cluster::of(3, "");
    cluster.any().put("/registry/namespaces/default", "stored by K3s");
    let at = cluster.followers()[0];
    let output = cluster.machines[at].run(&["flags", "set", "disable", "traefik,servicelb"]);
    assert_mentions(&output, &["disable", "servicelb, traefik"]);
    for machine in &mut cluster.machines {
        machine.wait_for_with(EventId::FlagsOutdated, &["value_cluster=servicelb, traefik"]);
    }
    for (flag, value) in [
        ("cluster-cidr", "10.50.0.0/16"),
        ("service-cidr", "10.51.0.0/16"),
        ("cluster-dns", "10.43.0.11"),
        ("cluster-domain", "k8s.local"),
    ] {
        let (status, output) = cluster.machines[at].command(&["flags", "set", flag, value]);
        let shown = cluster.machines[at].cli(&["flags", "show", "-o", "json"]).json();
        let row =
            shown["flags"].as_array().unwrap().iter().find(|row| row["flag"] == flag).unwrap();
        assert!(status != 0 && row["changeable"] == false && row["cluster"] != value, "{output}");
        assert_mentions(&output, &[row["reason"].as_str().unwrap()]);
    }
    let (status, output) = cluster.machines[at].command(&["flags", "set", "disable", "treafik"]);
    assert!(status != 0 && output.contains("treafik"), "{output}");
    cluster.machines[at].stop();
    cluster.machines[at].up();
    cluster.machines[at].wait_for(EventId::FlagsOutdated);
    cluster.machines[at].stop();
    // A value that the cluster never had is still refused.
    cluster.machines[at].configure("disable: servicelb\n");
    let output = cluster.machines[at].refused();
    assert!(output.contains("servicelb, traefik"), "{output}");
    cluster.machines[at].configure("disable: [servicelb, traefik]\n");
    cluster.machines[at].up();
    let shown = cluster.machines[at].run(&["flags", "show"]);
    let row = shown.split("| disable ").nth(1).and_then(|rest| rest.split("| disable-").next());
    assert!(
        row.is_some_and(|row| row.contains("servicelb,") && row.contains("traefik")),
        "{shown}"
    );
    cluster.serves("with the new flag");
}

#[test]
fn member_that_was_down_accepts_the_changed_flag() {
    let mut cluster = Cluster::of(3, "");
    cluster.any().put("/registry/namespaces/default", "stored by K3s");
    let away = cluster.followers()[0];
    cluster.machines[away].stop();
    cluster.any().run(&["flags", "set", "flannel-backend", "host-gw"]);
    // The server's stored record still has vxlan. The newer record of the other servers wins.
    cluster.machines[away].configure("flannel-backend: host-gw\n");
    println!("ready in {:?}", cluster.machines[away].up());
    cluster.machines[away].stop();
    cluster.machines[away].configure("flannel-backend: none\n");
    let output = cluster.machines[away].refused();
    assert!(output.contains("host-gw"), "{output}");
}

/// Returns the cluster's value of a flag.
fn recorded(machine: &Machine, flag: &str) -> serde_json::Value {
    let shown = machine.cli(&["flags", "show", "-o", "json"]).json();
    shown["flags"].as_array().unwrap().iter().find(|row| row["flag"] == flag).unwrap()["cluster"]
        .clone()
}

#[test]
fn bootstrap_with_half_a_dual_stack_is_refused_before_it_writes() {
    let mut server = Machine::configured("pi-1", "cluster-cidr: 10.42.0.0/16,fd00:42::/56\n");
    assert_eq!(server.cli(&["check"]).status, CONFIGURATION);
    assert_mentions(&server.refused(), &["service-cidr", "fix: "]);
    assert_untouched(server.db_dir());

    server.configure(&format!("{DUAL}\n"));
    server.up();
}

#[test]
fn every_flag_is_corrected_by_editing_the_file_while_nothing_is_stored() {
    let mut server = Machine::configured("pi-1", "").started();
    let first = |name| MISMATCHES.iter().find(|it| it.flag == name).unwrap().lines;
    let edited = Flag::NAMES.map(first).join("\n").replace("10.43.0.11", "10.45.0.11") + "\n";
    // The second edit returns to the first values.
    for lines in [&edited, ""] {
        server.configure(lines);
        assert_eq!(server.cli(&["check", "-o", "json"]).json()["flags"]["corrects"], true);
        server.stop();
        assert_eq!(server.cli(&["check", "-o", "json"]).json()["flags"]["corrects"], true);
        server.up();
        assert_eq!(server.cli(&["check", "-o", "json"]).json()["flags"]["equal"], true);
        assert_eq!(server.logged(EventId::FlagsOutdated), [""; 0]);
    }
}

#[test]
fn one_member_corrects_a_network_for_all_until_k3s_stores_an_object() {
    let mut cluster = Cluster::of(3, "");
    cluster.any().put("/bootstrap/0917b13a9091", "the CAs of K3s");
    let [editor, other, _] = &mut cluster.machines[..] else { unreachable!() };
    editor.stop();
    editor.configure("service-cidr: 10.99.0.0/16\n");
    editor.up();

    other.wait_for_with(EventId::FlagsOutdated, &["value_cluster=10.99.0.0/16"]);
    other.stop();
    other.up();
    assert_eq!(recorded(other, "service-cidr"), "10.99.0.0/16");
    assert_eq!(recorded(other, "cluster-dns"), "10.99.0.10");

    other.put("/registry/namespaces/default", "stored by K3s");
    editor.stop();
    editor.configure("service-cidr: 10.98.0.0/16\n");
    assert_mentions(&editor.refused(), &["service-cidr: 10.99.0.0/16"]);
}
