//! A worker keeps its name against a second board, and after the loss of its node password.

use crate::support::fixes::quoted;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{TOKEN, ready};
use crate::system::nodes::cluster;
use crate::system::scenario::CONFIG;

const SECRET: &str = "/registry/secrets/kube-system/pi-2.node-password.k3s";
const PASSWORD: &str = "/etc/rancher/node/password";
const WORKERS: &str = "/k3s-server/workers";

fn start_as_pi_2(host: &Host) {
    host.write(
        CONFIG,
        format!("agent: true\nserver: https://10.88.0.1:6443\nnode-name: pi-2\n{TOKEN}"),
    );
    host.run(&["systemctl", "start", UNIT]);
    ready(host, "k3s-agent.service");
}

fn wait_for_worker(server: &Host, responds: bool) {
    until("the state of the worker", || {
        server.status().json["cluster"]["workers"][0]["answers"] == responds
    });
}

#[test]
fn second_worker_with_a_name_is_refused_until_the_first_is_forgotten() {
    let lab = cluster(1, 2, "");
    let [server, first, second] = &lab.hosts[..] else { unreachable!("three hosts") };
    start_as_pi_2(first);
    wait_for_worker(server, true);
    server.put(SECRET, "of the first");
    let registered = server.value(WORKERS);

    start_as_pi_2(second);
    let taken = until("the refusal", || server.status().condition("worker-name-taken").cloned());
    assert!(taken.sentence.contains(&second.parts.address), "{taken:?}");

    // After a power cut, the second board starts first.
    first.run(&["systemctl", "stop", UNIT]);
    wait_for_worker(server, false);
    second.shell(
        "systemctl stop k3s-server; rm /run/k3s-server/server-link; systemctl start k3s-server",
    );
    until("its status says why", || {
        second.status().json["missing"].to_string().contains("node-name")
    });
    assert_eq!([server.value(SECRET), server.value(WORKERS)], ["of the first", &registered]);

    server.shell(quoted(&taken.remedy, "k3s-server rollout"));
    wait_for_worker(server, true);
    assert_eq!(server.value(SECRET), "");
}

#[test]
fn secret_is_deleted_once_after_a_worker_has_lost_its_node_password() {
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    start_as_pi_2(worker);
    wait_for_worker(server, true);
    for damage in ["truncate -s 0", "rm"] {
        server.put(SECRET, "of the lost password");
        let before = server.value(WORKERS);
        worker.shell(&format!(
            "systemctl stop k3s-server; {damage} {PASSWORD}; systemctl start k3s-server"
        ));
        until("the new password is recorded", || server.value(WORKERS) != before);
        assert_eq!(server.value(SECRET), "");
        worker.run(&["test", "-s", PASSWORD]);
    }

    server.put(SECRET, "new-hash");
    server.run(&["systemctl", "restart", UNIT]);
    wait_for_worker(server, true);
    assert_eq!(server.value(SECRET), "new-hash");
}

#[test]
fn workers_with_one_name_and_with_node_id_are_two_workers() {
    let lab = cluster(1, 2, "");
    for host in &lab.hosts[1..] {
        host.write("/etc/k3s/config.yaml.d/id.yaml", "with-node-id: true\n");
        start_as_pi_2(host);
        let name = format!("pi-2-{}", host.shell("cat /etc/rancher/node/id").trim());
        until("the worker is registered", || lab.hosts[0].value(WORKERS).contains(&name));
    }
}

#[test]
fn board_runs_only_the_unit_of_its_role_and_changes_the_role_in_both_directions() {
    let lab = cluster(1, 1, "");
    let [server, board] = &lab.hosts[..] else { unreachable!("two hosts") };
    let runs_only = |unit: &str, other: &str| {
        ready(board, unit);
        board.shell(&format!("! systemctl restart {other} && ! systemctl is-active {other}"));
    };
    start_as_pi_2(board);
    wait_for_worker(server, true);
    runs_only("k3s-agent.service", "k3s");

    board.shell(&format!("sed -i /^agent:/d {CONFIG} && systemctl restart k3s-server"));
    runs_only("k3s.service", "k3s-agent");
    until("the worker is forgotten", || !server.value(WORKERS).contains("pi-2"));

    board.shell(&format!("echo 'agent: true' >>{CONFIG}"));
    let (_, fix) = board.command(&["k3s-server", "check"]);
    server.shell(&format!("{} --yes", quoted(&fix, "k3s-server member")));
    until("the removed server has stopped", || {
        !board.is_active() && board.command(&["systemctl", "is-active", "k3s"]).0 != 0
    });
    board.shell(&format!("{} && systemctl restart k3s-server", quoted(&fix, "mv ")));
    wait_for_worker(server, true);
    runs_only("k3s-agent.service", "k3s");
}
