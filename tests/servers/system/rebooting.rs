//! Tests of hosts that stop, restart, reboot or lose power.

use super::journal::{logged, logged_in};
use crate::support::events::EventId;
use crate::support::machine::until;
use crate::system::host::{Host, UNIT};
use crate::system::lab::Lab;
use crate::system::scenario::{CONFIG, bootstrap, cluster, leader_of, while_writing};

/// Asserts that another server became the leader before this one stopped.
///
/// Returns the time at which the other server took over.
fn assert_handed_over(old: &Host, boot: &str, others: &[&Host]) -> u64 {
    let ended = logged_in(old, boot, EventId::Stopped).pop().expect("a clean stop").time();
    let led = others.iter().flat_map(|host| {
        let changes = logged(host, EventId::LeaderChanged).into_iter();
        changes.filter(|entry| entry.field("K3S_LEADER") == host.name()).map(|entry| entry.time())
    });
    let first = led.min().unwrap_or_else(|| panic!("no server has led after {}", old.name()));
    assert!(first < ended, "without a leader for {} us", first - ended);
    println!("another one led {} ms before {} had ended", (ended - first) / 1000, old.name());
    first
}

#[test]
fn stopped_leader_hands_over_and_rejoins() {
    let lab = cluster();
    let old = leader_of(&lab);
    let other = &lab.hosts[(old + 1) % 3];
    let (written, ()) = while_writing(other, || {
        lab.hosts[old].run(&["systemctl", "stop", UNIT]);
    });
    written.assert_orderly_transfer();
    assert_eq!(lab.hosts[old].property("Result"), "success");
    let others = [other, &lab.hosts[(old + 2) % 3]];
    assert_handed_over(&lab.hosts[old], "0", &others);

    lab.hosts[old].run(&["systemctl", "start", UNIT]);
    assert_eq!(lab.hosts[old].value("written"), written.acknowledged.to_string());
}

/// Connects repeatedly until the test creates `/run/done`, and prints how often it was refused.
const REFUSED: &str = "connect() { (exec 3<>/dev/tcp/127.0.0.1/2379) 2>/dev/null || echo refused; }
{ until [ -e /run/done ]; do connect; touch /run/connecting; sleep 0.005; done; connect; } | wc -l
rm /run/done /run/connecting";

#[test]
fn restart_refuses_no_connection() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    bootstrap(host);
    let refused = |happens: &[&str]| {
        std::thread::scope(|scope| {
            let connecting = scope.spawn(|| host.run(&["bash", "-c", REFUSED]));
            until("the client connects", || {
                host.command(&["test", "-e", "/run/connecting"]).0 == 0
            });
            let before = host.main_pid();
            let (status, output) = host.command(happens);
            until("the process has stopped, or its successor has the socket", || {
                status != 0
                    || host.property("ActiveState") == "inactive"
                    || ![before.as_str(), "0"].contains(&host.main_pid().as_str())
                        && host.property("NFileDescriptorStore") == "0"
            });
            host.write("/run/done", "");
            assert_eq!(status, 0, "{output}");
            connecting.join().unwrap().trim().parse::<u32>().unwrap()
        })
    };
    assert_eq!(refused(&["systemctl", "restart", UNIT]), 0);
    // If systemd kept the sockets, it would accept connections for a process that has crashed.
    assert_eq!(host.property("NFileDescriptorStore"), "0");
    // The previous process' socket must not block another address with the same port.
    for address in ["client-listen: 0.0.0.0:2379\n", ""] {
        host.write(CONFIG, format!("cluster-init: true\n{address}"));
        host.run(&["systemctl", "restart", UNIT]);
        host.put("after", "restart");
    }
    assert_ne!(refused(&["systemctl", "stop", UNIT]), 0);

    // A server that is still waiting for others also keeps its socket during a restart.
    let absent = "server: https://127.0.0.9:6443\ntoken: of-no-cluster-here\n";
    host.write(CONFIG, format!("{absent}db-dir: /var/lib/k3s-server/joining\n"));
    host.run(&["systemctl", "start", "--no-block", UNIT]);
    host.run(&[
        "bash",
        "-c",
        "until (exec 3<>/dev/tcp/127.0.0.1/2379) 2>/dev/null; do sleep 0.05; done",
    ]);
    assert_eq!(refused(&["systemctl", "restart", "--no-block", UNIT]), 0);
}

#[test]
fn rebooted_leader_hands_over_first() {
    let mut lab = cluster();
    let old = leader_of(&lab);
    let mut host = lab.hosts.remove(old);
    let locks = host.run(&["systemd-inhibit", "--list", "--no-legend", "--no-pager"]);
    assert!(
        locks.lines().any(|line| line.contains("k3s-server") && line.contains("delay")),
        "{locks}"
    );
    let (written, ()) = while_writing(&lab.hosts[0], || host.reboot());
    written.assert_orderly_transfer();
    host.ready();
    let handed_over = assert_handed_over(&host, "-1", &[&lab.hosts[0], &lab.hosts[1]]);
    // The handover happened while logind was waiting, before systemd stopped anything.
    let [prepared, stopping] = [EventId::ShutdownPrepared, EventId::Stopping]
        .map(|event| logged_in(&host, "-1", event).pop().expect("the event").time());
    assert!(prepared < stopping && handed_over < stopping);
    assert_eq!(host.value("written"), written.acknowledged.to_string());
}

#[test]
fn power_cut_loses_no_acknowledged_write() {
    let mut lab = cluster();
    for (at, host) in lab.hosts.iter().enumerate() {
        host.put(&format!("kept/{at}"), "yes");
    }
    lab.hosts.iter_mut().for_each(Host::power_cut);
    lab.boot_all();
    for host in &lab.hosts {
        host.ready();
        assert_eq!(
            host.ctl(&["get", "--prefix", "kept/", "--print-value-only"]).matches("yes").count(),
            3
        );
    }
}
