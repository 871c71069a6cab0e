//! Three K3s servers with embedded etcd are migrated as docs/import.md describes.
//!
//! A real etcd runs as `k3s.service`, with its data where K3s keeps it.

use std::fs;

use super::journal::wait_for_voters;
use crate::support::etcd::Release;
use crate::support::events::contains_all;
use crate::support::fixes::quoted;
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

/// The path at which K3s' installer writes its unit.
const K3S: &str = "/etc/systemd/system/k3s.service";
const DB: &str = "/var/lib/rancher/k3s/server/db";
const TOKEN: &str = "token: a-long-secret-text\n";
/// Enough writes that the import needs both the database file and the log.
const WRITES: usize = 40;

/// Stops and removes the unit. A real K3s would restart on the new datastore, but this etcd cannot.
fn stop_k3s(host: &Host) {
    host.shell(&format!("systemctl stop k3s && rm {K3S} && systemctl daemon-reload"));
}

/// Runs `etcdctl` against the etcd that simulates K3s.
fn old(host: &Host, arguments: &[&str]) -> (i32, String) {
    let mut all = vec!["env", "ETCDCTL_API=3", "etcdctl", "--command-timeout=5s"];
    all.extend(arguments);
    host.command(&all)
}

fn start_k3s(lab: &Lab, release: &Release) {
    let program = fs::read(release.program()).unwrap();
    let of = |host: &Host| format!("{}=http://{}:2380", host.name(), host.parts.address);
    let all: Vec<String> = lab.hosts.iter().map(of).collect();
    for host in &lab.hosts {
        host.write("/usr/local/bin/etcd", &program);
        host.shell(&format!("chmod 755 /usr/local/bin/etcd && mkdir -p {DB}"));
        let peer = format!("http://{}:2380", host.parts.address);
        let start = format!(
            "/usr/local/bin/etcd --name={} --data-dir={DB}/etcd --initial-cluster={} \
             --initial-advertise-peer-urls={peer} --listen-peer-urls={peer} --log-level=warn \
             --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379",
            host.name(),
            all.join(",")
        );
        host.write(K3S, format!("[Service]\nType=notify\nExecStart={start}\n"));
        host.shell("systemctl daemon-reload && systemctl start --no-block k3s");
    }
    for host in &lab.hosts {
        until("K3s runs", || old(host, &["endpoint", "health"]).0 == 0);
    }
}

#[test]
fn etcd_at_a_mount_point_is_imported_only_if_it_can_be_renamed() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.shell(&format!("mkdir -p {DB}/etcd && mount -t tmpfs -o mode=700 ssd {DB}/etcd"));
    start_k3s(&lab, &Release::newest());
    stop_k3s(host);
    host.write(CONFIG, "cluster-init: true\n");

    host.shell(&format!("mount --bind {DB}/etcd/member {DB}/etcd/member"));
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    host.shell(&format!("umount {DB}/etcd/member && systemctl start k3s-server"));

    host.shell(&format!(
        "cd {DB}/etcd && test ! -e member && test -e k3s-server-datastore/node.json"
    ));
    host.shell(&format!(
        "systemctl stop k3s-server && k3s-server import --back && test -d {DB}/etcd/member/wal"
    ));
}

#[test]
fn embedded_etcd_cluster_is_migrated_with_all_data() {
    let release = Release::newest();
    let lab = Lab::boot(3);
    start_k3s(&lab, &release);
    let [second, third, first] = &lab.hosts[..] else { unreachable!("three hosts") };
    for at in 0..WRITES {
        let (key, value) = (format!("/registry/things/{}", at % 7), at.to_string());
        assert_eq!(old(first, &["put", &key, &value]).0, 0);
    }
    // The server does not bootstrap while K3s runs, and imports as soon as K3s has stopped.
    first.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    first.run(&["systemctl", "start", "--no-block", UNIT]);
    until("it waits for K3s", || contains_all(&first.journal(), &[DB, "systemctl stop k3s"]));
    stop_k3s(second);
    assert_eq!(old(first, &["put", "last", "word"]).0, 0);
    stop_k3s(third);
    stop_k3s(first);
    first.ready();
    assert_eq!(first.value("last"), "word");

    for host in [second, third] {
        let server = format!("server: https://{}:6443\n", first.parts.address);
        host.write(CONFIG, server + TOKEN);
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    for host in &lab.hosts {
        host.ready();
        wait_for_voters(host, 3);
        assert_eq!(host.value("last"), "word");
        let things = host.ctl(&["get", "--prefix", "/registry/things/", "--print-value-only"]);
        let expected: Vec<String> = (WRITES - 7..WRITES).map(|at| at.to_string()).collect();
        let mut things: Vec<&str> = things.split_whitespace().collect();
        things.sort_by_key(|text| text.parse::<usize>().unwrap());
        assert_eq!(things, expected, "on {}", host.name());
        // With the old directory in place, K3s would keep using its embedded etcd.
        host.shell(&format!("test ! -e {DB}/etcd && test -d {DB}/etcd.before-k3s-server/member"));
    }

    // The import can be undone on a board that joined.
    second.run(&["systemctl", "stop", UNIT]);
    second.write("/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml", "datastore-endpoint: x\n");
    second.shell(quoted(&second.run(&["k3s-server", "import", "--back"]), "rm "));
    second.shell("! grep -r datastore-endpoint /etc/rancher/k3s");
    second.shell(&format!("test -d {DB}/etcd/member/wal && test ! -e {DB}/etcd.before-k3s-server"));
}
