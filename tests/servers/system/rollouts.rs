//! Tests of rollouts with the real units: restarts, reboots, a K3s that never becomes ready, a
//! board that stays off, and certificates that are about to expire.

use k3s_server::timings::SMALL;
use serde_json::Value;

use super::journal::wait_for;
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::system::fake::{self, Start};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{self, K3S, TOKEN, journal, property};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";
pub const TURN: &str = "k3s-server-turn.service";

/// A script that wraps the fake K3s. Its `kubectl` stores a node's cordon in the datastore, and
/// reports whether the Node is ready when it is given the kubelet's kubeconfig. If the test has
/// created the corresponding file, a start renews the certificate or leaves the Node not ready.
pub const WRAPPER: &str = r#"#!/bin/sh
ctl() {
    tls=/var/lib/k3s-server/tls
    etcdctl --command-timeout=30s --cacert=$tls/ca.crt --cert=$tls/client.crt --key=$tls/client.key "$@"
}
case "$3 $5" in
*"/kubelet.kubeconfig node") cat "$3"; exit ;;
*"/kubelet.kubeconfig pods") echo '{}'; exit ;;
esac
case "$1 $4 $5" in
"kubectl get nodes") printf 'node/a\nnode/b\n' && exit ;;
"kubectl get node") node=$(ctl get --print-value-only "/node/$6") || exit; echo "${node:-"{}"}"; exit ;;
"kubectl patch node") ctl put "/node/$6" "${8#--patch=}"; exit ;;
"kubectl get pods") ctl put "/drained/${6##*=}" yes >/dev/null; echo '{}'; exit ;;
"kubectl get poddisruptionbudgets") echo '{}'; exit ;;
server* | agent*)
    [ ! -e /node-fails ] || echo False >/var/lib/rancher/k3s/agent/kubelet.kubeconfig
    [ ! -e /renewed.crt ] || cp /renewed.crt /var/lib/rancher/k3s/agent/client-kubelet.crt ;;
esac
exec /usr/local/lib/fake-k3s "$@"
"#;

/// Starts servers and workers, and waits until all are ready for a rollout.
pub fn cluster(servers: usize, workers: usize) -> Lab {
    let lab = Lab::boot(servers + workers);
    let joins = format!("server: https://{}:6443\n", lab.hosts[0].parts.address);
    for (at, host) in lab.hosts.iter().enumerate() {
        fake::install(host, WRAPPER);
        let start = match at {
            0 => "cluster-init: true\n".to_owned(),
            _ if at < servers => joins.clone(),
            _ => format!("{joins}agent: true\n"),
        };
        host.write(CONFIG, format!("{start}{TOKEN}"));
        set_step_timeout(host, TURN, 600);
        host.run(&["systemctl", "enable", "--now", "--no-block", "--quiet", UNIT]);
    }
    wait_until_healthy(&lab.hosts[0], lab.hosts.len());
    lab
}

/// Sets the timeout of a rollout step, from the unit's next start on.
pub fn set_step_timeout(host: &Host, unit: &str, seconds: u32) {
    let text = format!(
        "[Service]\nEnvironment={SMALL}=1 STEADY_SECONDS=1 K3S_SERVER_TEST_TURN={seconds}\n"
    );
    host.write(&format!("/etc/systemd/system/{unit}.d/timeout.conf"), text);
    host.run(&["systemctl", "daemon-reload"]);
}

pub fn status(host: &Host) -> Value {
    let (_, output) = host.command(&["k3s-server", "rollout", "status", "-o", "json"]);
    serde_json::from_str(&output).unwrap_or_default()
}

/// Returns the last rollout's name, state and finished steps, such as `restart done 3/3`.
pub fn progress(host: &Host) -> String {
    let status = status(host);
    let boards = status["boards"].as_array().cloned().unwrap_or_default();
    let [done, all] = ["turns_done", "turns"]
        .map(|field| boards.iter().filter_map(|board| board[field].as_u64()).sum::<u64>());
    let [name, state] =
        ["name", "state"].map(|field| status["rollout"][field].as_str().unwrap_or(""));
    format!("{name} {state} {done}/{all}")
}

/// Asserts that the rollout has stopped, for a reason that contains all of `data`.
#[track_caller]
pub fn assert_stopped(host: &Host, data: &[&str]) {
    let rollout = &status(host)["rollout"];
    assert_eq!(rollout["state"], "stopped", "{rollout}");
    assert_mentions(rollout["reason"].as_str().unwrap(), data);
}

pub fn wait_until_healthy(host: &Host, count: usize) {
    until("all boards are well", || {
        let boards = status(host)["boards"].as_array().cloned().unwrap_or_default();
        boards.len() == count && boards.iter().all(|board| board["trouble"].is_null())
    });
}

/// Runs a command that follows a rollout to its end.
pub fn follow(host: &Host, arguments: &[&str]) -> (i32, String) {
    host.command(&[&["timeout", "240", "k3s-server"], arguments].concat())
}

pub fn succeeds(host: &Host, arguments: &[&str]) -> String {
    let (code, output) = follow(host, arguments);
    assert_eq!(code, 0, "{arguments:?}: {output}\n{}", status(host));
    output
}

fn is_cordoned(queried_host: &Host, node: &str) -> bool {
    queried_host.value(&format!("/node/{node}")).contains("\"unschedulable\":true")
}

/// Returns when a unit last began to stop, and when it last became ready. The hosts share one
/// clock.
fn restart_of(host: &Host, unit: &str) -> [u64; 2] {
    let time = |name| property(host, unit, name).parse().unwrap();
    ["ActiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic"].map(time)
}

#[test]
fn restart_rollout_stops_at_a_k3s_that_never_gets_ready() {
    let lab = cluster(2, 1);
    let [first, second, worker] = &lab.hosts[..] else { unreachable!("three hosts") };

    succeeds(second, &["restart"]);
    assert_eq!(progress(second), "restart done 3/3");
    let mut servers = [restart_of(first, K3S), restart_of(second, K3S)];
    servers.sort_unstable();
    let times = [servers[0], servers[1], restart_of(worker, AGENT)].concat();
    assert!(0 < times[0] && times.is_sorted(), "{times:?}");
    assert_eq!(first.ctl(&["get", "--prefix", "/drained/"]), "");

    fake::set_start(second, Start::Hang);
    set_step_timeout(second, TURN, 3);
    let (code, output) = follow(first, &["restart", "pi-2", "pi-3"]);
    assert_eq!(code, 1, "{output}");
    assert_stopped(first, &["pi-2", K3S]);
    expect_fix(&output, &["journalctl -u k3s-server-turn", "k3s-server rollout resume"]);
    let errors = format!("journalctl --sync; journalctl -b -o cat -p err -u {TURN}");
    assert_mentions(&second.shell(&errors), &[K3S]);
    assert_eq!(restart_of(worker, AGENT), times[4..]);

    // The failure blocks no other rollout, and can be resumed after it.
    succeeds(second, &["restart", "pi-3"]);
    assert_eq!(status(second)["rollout"]["deferred"][0], "restart");
    let [_, worker_ready] = restart_of(worker, AGENT);

    fake::set_start(second, Start::Normal);
    set_step_timeout(second, TURN, 600);
    succeeds(first, &["rollout", "resume", "--no-wait"]);
    succeeds(second, &["rollout", "status", "--watch"]);
    assert!(worker_ready < restart_of(worker, AGENT)[0]);

    // The rollout stops only for a Node that was ready before its step.
    worker.write("/var/lib/rancher/k3s/agent/kubelet.kubeconfig", "True");
    succeeds(first, &["restart", "pi-3"]);
    worker.write("/node-fails", "");
    set_step_timeout(worker, TURN, 20);
    let (code, output) = follow(first, &["restart", "pi-3"]);
    assert_eq!(code, 1, "{output}");
    assert_stopped(first, &["pi-3", "Node"]);
    set_step_timeout(worker, TURN, 600);
    succeeds(first, &["rollout", "resume"]);
}

#[test]
fn board_that_stays_off_stops_the_rollout_and_is_uncordoned() {
    let mut lab = cluster(3, 0);
    let mut off = lab.hosts.remove(1);
    let [queried_host, other] = &lab.hosts[..] else { unreachable!("two hosts") };

    succeeds(queried_host, &["reboot", "pi-2", "--no-wait"]);
    off.wait_for_shutdown();
    // The rollout survives a restart of the leader.
    for host in &lab.hosts {
        set_step_timeout(host, UNIT, 5);
        host.run(&["systemctl", "restart", UNIT]);
    }
    until("the rollout stops", || status(other)["rollout"]["state"] == "stopped");

    assert_eq!(queried_host.value("/drained/pi-2"), "yes");
    until("the node is uncordoned", || {
        queried_host.etcdctl(&["get", "/node/pi-2"]).1.contains("\"unschedulable\":null")
    });
    assert_eq!(progress(other), "reboot stopped 0/1");
    assert_stopped(other, &["pi-2"]);
    wait_for(other, EventId::RolloutStopped, &["pi-2"]);

    // The next reboot waits for the quorum, and does not repeat the cancelled reboot.
    succeeds(queried_host, &["rollout", "cancel"]);
    succeeds(queried_host, &["reboot", "pi-3", "--no-wait"]);
    let before = restart_of(other, K3S);
    assert_eq!(progress(queried_host), "reboot running 0/1");
    assert_mentions(&succeeds(queried_host, &["rollout", "status"]), &["pi-2"]);
    assert!(status(queried_host)["rollout"]["turn"].is_null());
    succeeds(queried_host, &["rollout", "pause"]);
    off.switch_on();
    off.booted();
    wait_until_healthy(queried_host, 3);
    assert_eq!(restart_of(other, K3S), before);
}

/// Writes a kubelet certificate that expires in `days` days, and returns that date.
fn certificate(host: &Host, path: &str, days: u32) -> String {
    host.shell(&format!(
        "mkdir -p \"$(dirname {path})\"; openssl req -x509 -newkey ec -nodes -subj /CN=kubelet \
         -pkeyopt ec_paramgen_curve:P-256 -keyout /dev/null -out {path} -days {days} 2>/dev/null; \
         openssl x509 -in {path} -noout -enddate -dateopt iso_8601 | cut -c 10-19"
    ))
    .trim()
    .to_owned()
}

#[test]
fn rollouts_on_a_single_server_survive_power_cuts_and_reboots() {
    let mut lab = cluster(1, 0);
    let host = &mut lab.hosts[0];
    certificate(host, "/var/lib/rancher/k3s/agent/client-kubelet.crt", 89);
    let renewed = certificate(host, "/renewed.crt", 365);

    // The daemon has the expiry dates read when it starts, and then daily.
    host.run(&["systemctl", "restart", UNIT]);

    until("the renewal has ended", || status(host)["rollout"]["state"] == "done");
    until("the new date is shown", || status(host)["boards"][0]["certificates_end"] == renewed);
    assert_eq!(status(host)["rollout"]["name"], "certificates");

    fake::set_start(host, Start::Hang);
    succeeds(host, &["restart", "--no-wait"]);
    until("K3s hangs", || journal(host, K3S).contains(Start::HANGING));
    fake::set_start(host, Start::Normal);
    host.power_cut();
    host.switch_on();
    host.booted();
    k3s::ready(host, K3S);
    succeeds(host, &["rollout", "status", "--watch"]);
    assert_eq!(progress(host), "restart done 1/1");

    // A job does not begin if it cannot be recorded on disk.
    host.shell("mount --bind -o ro /var/lib/k3s-server-turn /var/lib/k3s-server-turn");
    let (code, output) = follow(host, &["restart"]);
    assert_eq!(code, 1, "{output}");
    assert_stopped(host, &["/var/lib/k3s-server-turn", "Read-only"]);
    host.shell("umount /var/lib/k3s-server-turn");
    succeeds(host, &["rollout", "cancel"]);

    // A cordon that the operator set is kept.
    host.put("/node/pi-1", r#"{"spec":{"unschedulable":true}}"#);
    succeeds(host, &["reboot", "--no-wait"]);
    host.wait_for_shutdown();
    host.switch_on();
    host.booted();
    k3s::ready(host, K3S);
    succeeds(host, &["rollout", "status", "--watch"]);
    assert_eq!(progress(host), "reboot done 1/1");
    assert!(is_cordoned(host, "pi-1"));
}
