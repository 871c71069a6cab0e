//! Other administrative tasks, and an idle cluster.

use std::collections::BTreeMap;
use std::process::Command;
use std::thread;

use k3s_server::limits::WAL_SLOTS_MIN;
use serde_json::json;

use super::periodic_writes;
use crate::home::{self, SERVERS, WORKER, until};
use crate::scene::Scene;
use crate::system::host::Host;
use crate::system::layout::root;
use crate::table;

const IDLE_SECONDS: u64 = 300;

/// The writer of a file, by a part of its path. The first match counts.
const WRITERS: [(&str, &str); 9] = [
    // A backup during the measurement is extrapolated like everything else, so it is listed
    // separately.
    ("/k3s-server/backups/", "backups"),
    ("/var/lib/k3s-server/", "datastore"),
    ("/server/db/", "datastore"),
    ("/containerd/", "containerd"),
    ("/var/log/pods/", "pods' logs"),
    ("/var/log/journal/", "journal"),
    ("/rancher/", "K3s"),
    ("/kubelet/", "K3s"),
    ("/", "other files"),
];

/// Returns the bytes written to a host's card while the cluster is idle, by writer.
fn written(host: &Host) -> BTreeMap<&'static str, u64> {
    let device = host.shell("findmnt -n -o MAJ:MIN /var/lib/rancher");
    let mut trace = Command::new(root().join("tests/k3s/written"));
    let output = trace.args([device.trim(), &IDLE_SECONDS.to_string()]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let (files, mut all) = (String::from_utf8(output.stdout).unwrap(), BTreeMap::new());
    std::fs::write(table::directory().join(format!("{}.written", host.name())), &files).unwrap();
    for (bytes, path) in files.lines().filter_map(|line| line.split_once(' ')) {
        let writer = WRITERS.iter().find(|(part, _)| path.contains(part));
        *all.entry(writer.map_or("ext4", |it| it.1)).or_default() += bytes.parse::<u64>().unwrap();
    }
    all
}

/// Returns the memory of all processes on a host in MB, with each shared page counted once.
fn memory(host: &Host) -> u64 {
    let line =
        "cat /proc/[0-9]*/smaps_rollup 2>/dev/null | awk '/^Pss:/ { kB += $2 } END { print kB }'";
    host.shell(line).trim().parse::<u64>().unwrap() * 1024 / 1_000_000
}

/// Returns the number of slots in a server's log that are in use or ready for use.
fn prepared_log_slots(server: &Host) -> usize {
    let page = server.run(&["curl", "-fsS", "http://127.0.0.1:2381/metrics"]);
    let gauge = |name: &str| -> usize {
        let value = page.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim().parse().unwrap()
    };
    gauge("k3s_server_wal_segments_live") + gauge("k3s_server_wal_segments_spare")
}

/// Measures an idle cluster. This is the only event that pauses the writing client.
pub fn idle(scene: &mut Scene<'_>) {
    // A new server preallocates its log once, which must not be extrapolated to a day.
    if !scene.setup.is_stock {
        for at in SERVERS {
            until("the log has its full size", || {
                prepared_log_slots(scene.host(at)) >= WAL_SLOTS_MIN
            });
        }
    }

    scene.clients.writes.pause(true);
    let mut key_writes = None;
    let cards = thread::scope(|scope| {
        let hosts = SERVERS.map(|at| scene.host(at));
        let traces = hosts.map(|host| scope.spawn(move || written(host)));
        if !scene.setup.is_stock {
            let length = std::time::Duration::from_secs(IDLE_SECONDS);
            key_writes = Some(periodic_writes::observe(hosts[0], length));
        }
        traces.map(|trace| trace.join().unwrap())
    });
    scene.clients.writes.pause(false);

    if let Some(writes) = key_writes {
        let counts: Vec<_> =
            writes.iter().map(|(kind, it)| format!("{kind} {}", it.count)).collect();
        scene.note(format!("writes in {IDLE_SECONDS} s: {}", counts.join(", ")));
        periodic_writes::assert_all_known(&writes);
    }

    let mut all = BTreeMap::<_, u64>::new();
    cards.iter().flatten().for_each(|(writer, bytes)| *all.entry(*writer).or_default() += bytes);
    let daily = |bytes: u64| bytes / 3 * 86_400 / IDLE_SECONDS / 1_000_000;
    let each: Vec<_> = all.iter().map(|(who, bytes)| format!("{who} {}", daily(*bytes))).collect();
    let total = daily(all.values().sum());
    scene.note(format!("a server's card takes {total} MB a day ({})", each.join(", ")));
    let server = SERVERS.map(|at| memory(scene.host(at))).into_iter().max().unwrap();
    let worker = memory(scene.host(WORKER));
    scene.note(format!("memory: {server} MB on a server, {worker} MB on the worker"));
}

pub fn restore(scene: &mut Scene<'_>) {
    let namespace =
        |name| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
    let has =
        |scene: &Scene<'_>, name| !scene.api.get(&format!("/api/v1/namespaces/{name}")).is_null();
    scene.api.apply("/api/v1/namespaces", &namespace("before"));
    scene.run(&["etcd-snapshot", "save", "--name", "year"]);
    let backup =
        scene.host(0).shell("ls -t $(find /var/lib/k3s-server -name 'year-pi-1-*') | head -n 1");
    scene.api.apply("/api/v1/namespaces", &namespace("after"));
    scene.host(2).shell("systemctl --no-block reboot");
    scene.wait_for_shutdown(2);

    scene.run(&["restore", "--yes", backup.trim()]);

    until("the backup's data", || has(scene, "before") && !has(scene, "after"));
    scene.conditions();
    scene.power_on(2);
    until("the late server accepts the order", || {
        scene.host(0).command(&["k3s-server", "resolve-split", "--keep-local", "--yes"]).0 == 0
    });
    until("the late server has resynced", || {
        let (status, output) = scene.host(2).command(&["kubectl", "get", "namespaces"]);
        status == 0 && !output.contains("after")
    });
}

/// The power fails just after K3s has written its binaries and keys, which it does without an
/// fsync.
pub fn new_card(scene: &mut Scene<'_>) {
    const KEYS: &str = "agent/*.key $(find server/tls server/cred -type f)";
    let at = 1;
    scene.cut_power(at);
    // The board may be off for longer than Kubernetes' timeout.
    scene.may_delete(&["web", "files", "db", "job", "bare"], at);
    let file = scene.run(&["config", "new-board", "pi-2"]);
    scene.new_card(at);
    home::configure(scene.host(at), at, false, &file);
    until("K3s runs", || scene.host(at).command(&["pgrep", "-x", "containerd"]).0 == 0);
    scene.conditions();
    // What a power cut does to these files depends on the kernel's timing, so force the worst case.
    scene.host(at).shell(&format!("cd /var/lib/rancher/k3s; truncate -cs 0 {KEYS}; sync {KEYS}"));

    scene.cut_power(at);
    scene.power_on(at);

    until("K3s is ready", || scene.host(at).command(&["systemctl", "is-active", "k3s"]).0 == 0);
}
