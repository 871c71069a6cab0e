//! Boards whose configuration, or whose other files of root, have lost their content.

use crate::support::fixes::quoted;
use crate::system::file_map;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, ready};
use crate::system::nodes::cluster;
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
const CONDITION: &str = "config-lost";

/// Fills root's records with zeros.
fn damage_records(host: &Host) {
    host.shell(
        "for file in /etc/k3s/.mounts $(find /etc/k3s/.datastore /var/lib/k3s-server-* -type f)
         do head -c 64 /dev/zero >$file; done",
    );
}

/// Restarts the daemon and K3s, with the hooks that a boot runs.
fn start_again(host: &Host, k3s_unit: &str) {
    host.run(&["systemctl", "stop", UNIT, k3s_unit]);
    host.run(&["systemctl", "start", UNIT, k3s_unit]);
}

fn wait_for_warnings(server: &Host, count: usize) {
    until(&format!("{count} boards report {CONDITION}"), || {
        server.status().conditions().iter().filter(|it| it.id == CONDITION).count() == count
    });
}

#[test]
fn boards_keep_their_settings_and_roles_when_their_files_lose_their_content() {
    let lab = cluster(1, 1, "etcd-snapshot-retention: 30\ndisable: [traefik]\n");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let of_worker = server.run(&["k3s-server", "config", "new-board", "--worker"]);
    worker.write(CONFIG, &of_worker);
    worker.run(&["systemctl", "start", UNIT]);
    ready(worker, AGENT);
    until("the worker has registered", || {
        worker.command(&["test", "-e", "/var/lib/k3s-server/worker.json"]).0 == 0
    });
    server.put("/kept", "yes");

    for (host, unit) in [(server, K3S), (worker, AGENT)] {
        host.write(CONFIG, "");
        damage_records(host);
        start_again(host, unit);
    }
    wait_for_warnings(server, 2);
    assert_eq!(server.value("/kept"), "yes");
    let retention = server.run(&["k3s-server", "config", "get", "etcd-snapshot-retention"]);
    assert!(retention.starts_with("30\n"), "{retention}");
    server.shell("grep -rq traefik /etc/rancher/k3s; grep -q directory /etc/k3s/.datastore");

    let status = server.status();
    let fix = &status.condition(CONDITION).unwrap().remedy;
    server.shell(quoted(fix, "sudo cp").trim_start_matches("sudo "));
    wait_for_warnings(server, 1);

    // Release 0.7.0 has left no copy.
    worker.shell("rm -r /etc/k3s/.last-settings");
    assert_ne!(worker.command(&["systemctl", "restart", UNIT]).0, 0);
    for command in ["check", "status"] {
        let (code, output) = worker.command(&["k3s-server", command]);
        assert!(code != 0 && output.contains("new-board --worker"), "{command}: {output}");
    }
    worker.shell("test ! -e /var/lib/k3s-server/node.json");

    worker.write(CONFIG, &of_worker);
    assert_eq!(worker.command(&["k3s-server", "status"]).0, 1, "the daemon has failed");
    start_again(worker, AGENT);
    wait_for_warnings(server, 0);

    worker.write(REGISTRIES, [0; 64]);
    until("the damaged registries are reported", || server.status().has("registries-invalid"));
    assert!(worker.run(&["k3s-server", "check"]).contains(REGISTRIES));

    lab.hosts.iter().for_each(file_map::assert_all_listed);
}
