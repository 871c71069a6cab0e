//! A server without a quorum names the missing servers in its log, health checks and commands.

use std::time::Instant;

use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, assert_mentions, contains_all};
use crate::support::machine::{Machine, until};

fn metric(machine: &Machine, name: &str) -> Option<String> {
    let page = machine.get("/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.map(str::to_owned)
}

#[test]
fn leader_without_a_majority_names_the_missing_servers() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let others = cluster.followers();
    let names: Vec<String> = others.iter().map(|at| cluster.machines[*at].name.clone()).collect();
    for at in &others {
        cluster.machines[*at].kill();
    }
    let machine = &mut cluster.machines[leader];
    let missing = [names[0].as_str(), &names[1]];
    machine.wait_for_with(EventId::LeaderLost, &missing);
    assert_eq!(metric(machine, "etcd_server_has_leader").as_deref(), Some("0"));
    assert_eq!(metric(machine, "etcd_server_is_leader").as_deref(), Some("0"));
    let ready = machine.get("/readyz");
    assert!(ready.starts_with("HTTP/1.1 503") && contains_all(&ready, &missing), "{ready}");
    assert!(machine.get("/livez").starts_with("HTTP/1.1 200"));
    let (_, output) = machine.etcdctl(&["endpoint", "status", "-w", "json"]);
    let status: serde_json::Value = serde_json::from_str(&output).expect(&output);
    assert_mentions(&status[0]["Status"]["errors"].to_string(), &missing);
    for (command, expected) in [
        (&["status"][..], 1),
        (&["flags", "show"], 0),
        (&["member", "list"], 0),
        (&["flags", "set", "disable", "traefik"], 1),
        (&["member", "remove", &names[0], "--yes"], 1),
    ] {
        let began = Instant::now();
        let (status, output) = machine.command(command);
        assert_eq!(status, expected, "{command:?}: {output}");
        println!("{command:?} took {:?}", began.elapsed());
        if expected != 0 {
            assert_mentions(&output, &missing);
        }
    }

    cluster.machines[others[0]].up();
    let machine = &mut cluster.machines[leader];
    machine.wait_for(Code("quorum-restored"));
    until("a leader", || metric(machine, "etcd_server_has_leader").as_deref() == Some("1"));
    assert_eq!(machine.command(&["status"]).0, 0);
}

#[test]
fn server_that_restarts_alone_names_the_missing_servers() {
    let mut cluster = Cluster::of(3, "");
    cluster.machines.iter_mut().for_each(Machine::kill);
    let machine = &mut cluster.machines[2];
    machine.start();
    until("livez", || machine.get("/livez").starts_with("HTTP/1.1 200"));
    let ready = machine.get("/readyz");
    assert!(ready.starts_with("HTTP/1.1 503"), "{ready}");
    assert_eq!(metric(machine, "etcd_server_has_leader").as_deref(), Some("0"));
    machine.wait_for_with(EventId::LeaderLost, &["pi-1", "pi-2"]);
    let ready = machine.get("/readyz");
    assert_mentions(&ready, &["meeting", "pi-1", "pi-2"]);
    cluster.machines[0].up();
    cluster.machines[2].ready();
    cluster.serves("two of three");
}
