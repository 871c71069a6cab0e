//! Tests of D-Bus on a whole host: the server's object under its real policy, polkit, and the
//! health check after an update.

use crate::system::host::{Host, UNIT, until};
use crate::system::scenario::{CONFIG, cluster, leader, leader_of};

const OBJECT: &[&str] = &["io.k3s.Server1", "/io/k3s/Server1", "io.k3s.Server1"];
const HEALTH: &str = "k3s-server-health.service";

/// Runs `busctl` on the server's object as this user.
fn busctl(host: &Host, user: &str, verb: &str, arguments: &[&str]) -> (i32, String) {
    let mut all = vec!["setpriv", "--reuid", user, "--clear-groups", "busctl", verb];
    all.extend(OBJECT);
    all.extend(arguments);
    host.command(&all)
}

fn property(host: &Host, name: &str) -> String {
    let (status, output) = busctl(host, "nobody", "get-property", &[name]);
    assert_eq!(status, 0, "{name}: {output}");
    output.trim().to_owned()
}

#[test]
fn only_root_may_transfer_leadership() {
    let lab = cluster();
    let old = leader_of(&lab);
    let host = &lab.hosts[old];
    until("the property has changed", || property(host, "Role") == "s \"leader\"");
    assert_eq!(property(host, "State"), "s \"ready\"");
    assert_eq!(property(host, "LeaderName"), format!("s \"{}\"", host.name()));
    assert!(property(host, "Members").contains("pi-3"));

    let (status, output) = busctl(host, "nobody", "call", &["TransferLeadership", "s", ""]);
    assert_ne!(status, 0, "{output}");
    let (status, output) = busctl(host, "root", "call", &["TransferLeadership", "s", ""]);
    assert_eq!(status, 0, "{output}");
    let others: Vec<_> = (0..3).filter(|at| *at != old).map(|at| &lab.hosts[at]).collect();
    leader(&others);
    until("the property has changed", || property(host, "Role") == "s \"follower\"");
}

#[test]
fn dbus_examples_of_the_man_page_work() {
    let lab = cluster();
    let page = include_str!("../../../man/io.k3s.Server1.5").replace("\\-", "-");
    let examples: Vec<_> =
        page.lines().map(str::trim).filter(|line| line.starts_with("busctl ")).collect();
    assert!(examples.len() > 4, "{examples:#?}");
    for example in examples {
        let host = &lab.hosts[leader_of(&lab)];
        // `busctl monitor` runs until it is stopped.
        let endless = example.starts_with("busctl monitor");
        let line = if endless { format!("timeout 2 {example}") } else { example.to_owned() };
        let (status, output) = host.command(&["sh", "-c", &line]);
        assert_eq!(status, if endless { 124 } else { 0 }, "{example}: {output}");
    }
}

/// The daemon does not run as root, and asks polkit about other users.
#[test]
fn polkit_rule_grants_only_its_own_action() {
    let lab = cluster();
    let host = &lab.hosts[0];
    let (status, output) = busctl(host, "nobody", "call", &["Checkpoint"]);
    assert_ne!(status, 0, "{output}");

    host.write(
        "/etc/polkit-1/rules.d/50-checkpoint.rules",
        "polkit.addRule(function (action, subject) {\n    \
             if (action.id == \"io.k3s.Server1.checkpoint\" && subject.user == \"nobody\") return polkit.Result.YES;\n\
         });\n",
    );

    until("polkit has read its new rule", || {
        busctl(host, "nobody", "call", &["Checkpoint"]).0 == 0
    });
    let (status, output) = busctl(host, "nobody", "call", &["TransferLeadership", "s", ""]);
    assert_ne!(status, 0, "{output}");
}

#[test]
fn health_check_ignores_missing_peers() {
    let lab = cluster();
    let [host, others @ ..] = &lab.hosts[..] else { unreachable!("three hosts") };
    for other in others {
        other.run(&["systemctl", "stop", UNIT]);
    }
    host.run(&["systemctl", "restart", "--no-block", UNIT]);
    // The check would otherwise pass on the report of the old process, which was ready.
    until("the new process starts", || host.property("ActiveState") == "activating");
    // Without a quorum the unit does not become ready, which is not the release's fault.
    host.run(&["systemctl", "start", HEALTH]);
    assert!(!host.is_active());

    host.run(&["systemctl", "stop", UNIT, HEALTH]);
    host.write(CONFIG, "cluster-cidr: 10.42.0.0/33\n");
    let (status, _) = host.command(&["systemctl", "start", HEALTH]);
    assert_ne!(status, 0, "a release that refuses the configuration passed");
    let output = super::k3s::journal(host, HEALTH);
    assert!(output.contains("config.yaml:1:"), "{output}");
}
