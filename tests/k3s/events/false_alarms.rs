//! Faults that make a running board look powered off. An event fails if it loses a pod.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::api::items;
use crate::apps::ExtraApp;
use crate::home::{BOARDS, SERVERS, WORKER, eventually, unit, until};
use crate::scene::Scene;
use crate::system::host::Host;

/// The lab has no NFS server. This helper lets the kubelet mount an `nfs` volume all the same.
const MOUNT_NFS: &str = "#!/bin/sh\nmkdir -p /srv/nas && exec mount --bind /srv/nas \"$2\"\n";

/// Waits, and asserts throughout that a Node is not tainted as powered off.
fn assert_not_tainted_for(scene: &Scene<'_>, at: usize, seconds: u64) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(seconds) {
        let node = scene.api.get(&format!("/api/v1/nodes/{}", BOARDS[at]));
        let taints = items(&node["spec"]["taints"]);
        assert!(taints.iter().all(|it| it["key"] != "board.k3s-server.io/off"), "{taints:?}");
        thread::sleep(Duration::from_secs(1));
    }
}

/// The cable stays out until `web` has been deleted, which shows that early deletion took place.
pub fn single_writers(scene: &mut Scene<'_>) {
    let line = "printf %s \"$0\" | install /dev/stdin /usr/sbin/mount.nfs";
    scene.host(WORKER).run(&["sh", "-c", line, MOUNT_NFS]);
    let (api, node) = (scene.api.clone(), BOARDS[WORKER]);
    let nfs = json!({ "nfs": { "server": "nas.invalid", "path": "/data" } });
    let apps = [
        ExtraApp::start(&api, "recreate", node, "Recreate", None),
        ExtraApp::start(&api, "only-writer", node, "RollingUpdate", Some(nfs)),
    ];
    scene.began = Instant::now();
    scene.may_delete(&["web"], WORKER);
    scene.lab.unplug(WORKER);
    until("the stateless pod is deleted", || scene.deleted().contains("web@pi-4"));
    scene.wait_until(21);
    scene.lab.plug(WORKER);
    scene.note_duration();
    scene.wait_for_nodes();
    apps.into_iter().for_each(ExtraApp::assert_kept_and_remove);
}

pub fn firewalled_peer_port(scene: &mut Scene<'_>) {
    let firewall = |scene: &Scene<'_>, verb: &str| {
        scene.host(2).shell(&format!(
            "for chain in INPUT OUTPUT; do for end in dport sport; do
                 iptables -w {verb} $chain -p tcp --$end 2380 -j DROP
             done; done"
        ));
    };
    firewall(scene, "-I");
    assert_not_tainted_for(scene, 2, 30);
    let conditions = scene.conditions();
    assert!(conditions.iter().any(|it| it["id"] == "server-away"), "{conditions:?}");
    firewall(scene, "-D");
}

/// At first the worker's daemon is stopped, as on a worker that has only K3s.
pub fn worker_changes_address(scene: &mut Scene<'_>) {
    let worker = scene.host(WORKER);
    let set_address = |address: &str| {
        worker.shell(&format!(
            "ip -4 address flush dev eth0; ip address add {address}/24 dev eth0
             ip route replace default via 10.88.0.254"
        ));
    };
    worker.shell("systemctl kill --signal=STOP --kill-whom=main k3s-server");
    set_address("10.88.0.104");
    thread::sleep(Duration::from_secs(30));
    worker.shell("systemctl kill --signal=CONT --kill-whom=main k3s-server");
    thread::sleep(Duration::from_secs(15));
    assert_eq!(Vec::from_iter(scene.deleted()), [""; 0]);
    set_address(&worker.parts.address);
    worker.run(&["systemctl", "restart", "--no-block", unit(WORKER)]);
}

pub fn flapping_cable(scene: &mut Scene<'_>) {
    for at in [WORKER, 2] {
        for _ in 0..4 {
            scene.lab.unplug(at);
            thread::sleep(Duration::from_secs(5));
            scene.lab.plug(at);
            thread::sleep(Duration::from_secs(4));
        }
    }
}

/// Returns the file that freezes all processes of a host, with its values for frozen and thawed.
fn freezer(host: &Host) -> (PathBuf, [&'static str; 2]) {
    let (root, name) = (Path::new("/sys/fs/cgroup"), &host.parts.cgroup);
    let v1 = root.join("freezer").join(name).join("freezer.state");
    if v1.exists() {
        return (v1, ["FROZEN", "THAWED"]);
    }
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", host.outer_pid())).unwrap();
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap();
    let top = Path::new(path).ancestors().filter(|it| it.to_string_lossy().contains(name)).last();
    (root.join(top.unwrap()).join("cgroup.freeze"), ["1", "0"])
}

/// No process runs but the kernel responds, as on a board that is out of memory.
pub fn frozen_board(scene: &mut Scene<'_>) {
    for at in [WORKER, 2] {
        let (file, [frozen, thawed]) = freezer(scene.host(at));
        fs::write(&file, frozen).unwrap();
        thread::sleep(Duration::from_secs(20));
        fs::write(&file, thawed).unwrap();
        assert_not_tainted_for(scene, at, 5);
    }
}

/// The API servers store JSON for a while, so that failover cannot read the Nodes.
pub fn unreadable_nodes(scene: &mut Scene<'_>) {
    const FILE: &str = "/etc/k3s/config.yaml.d/json.yaml";
    let switch = |scene: &mut Scene<'_>, line: &str, is_reported: bool| {
        for at in SERVERS {
            scene.host(at).shell(&format!("{line}; systemctl restart k3s"));
        }
        let mut counts = 0..;
        eventually("the condition changes", || {
            // An object changes its encoding when it is next written.
            let value = format!("rewritten={is_reported}-{}", counts.next().unwrap());
            let annotate = ["kubectl", "annotate", "nodes,pods", "-A", "--all", "--overwrite"];
            scene.host(0).command(&[&annotate[..], &[&value]].concat());
            let found = scene.conditions();
            let has_it = found.iter().any(|it| it["id"] == "unknown" && it["board"].is_null());
            if has_it == is_reported { Ok(()) } else { Err(found) }
        });
    };
    let setting = "kube-apiserver-arg: [storage-media-type=application/json]";
    switch(scene, &format!("echo '{setting}' | install -D -m 644 /dev/stdin {FILE}"), true);
    switch(scene, &format!("rm {FILE}"), false);
}
