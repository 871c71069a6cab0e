//! The memory reserve beside a real kubelet. `make test-board` has a kernel that runs out of memory.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value as Json, json};

use crate::api::{items, name};
use crate::apps::{self, PODS};
use crate::home::{BOARDS, WORKER, eventually, until};
use crate::scene::Scene;
use crate::support::events::contains_all;
use crate::system::host::Host;

const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/default/daemonsets";

/// Takes 4 MiB ten times a second. It ends at 4 GiB, in case that nothing stops it.
const LEAK: &str = r#"for i in $(busybox seq 1024); do echo; busybox sleep 0.1; done |
    busybox awk 'BEGIN { block = "x"; for (i = 0; i < 22; i++) block = block block } { held[NR] = block NR }'"#;

/// Returns the file that limits the memory of a whole host, and its value for no limit.
fn board_limit(host: &Host) -> (PathBuf, &'static str) {
    let v1 = Path::new("/sys/fs/cgroup/memory").join(&host.parts.cgroup);
    if v1.exists() {
        return (v1.join("memory.limit_in_bytes"), "-1");
    }
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", host.outer_pid())).unwrap();
    let outer = cgroups.lines().find_map(|line| line.strip_prefix("0::")).unwrap();
    let top = outer.strip_suffix(&host.property("ControlGroup")).unwrap();
    (format!("/sys/fs/cgroup{top}/memory.max").into(), "max")
}

/// Returns the limit of all pods in KiB, as the kernel has it.
fn pods_limit(host: &Host) -> u64 {
    let files = "kubepods*/memory.max memory/kubepods*/memory.limit_in_bytes";
    let bytes = host.shell(&format!("cd /sys/fs/cgroup; cat {files} 2>/dev/null || :"));
    bytes.trim().parse::<u64>().unwrap() >> 10
}

/// Returns the `capacity` or the `allocatable` memory of a Node in KiB.
fn node_memory(scene: &Scene<'_>, at: usize, kind: &str) -> u64 {
    let node = scene.api.get(&format!("/api/v1/nodes/{}", BOARDS[at]));
    node["status"][kind]["memory"].as_str().unwrap().trim_end_matches("Ki").parse().unwrap()
}

/// Returns the values that change if an app restarts, a Node was not ready, or a leader is elected.
fn disturbances(scene: &Scene<'_>) -> Json {
    let pods = scene.api.list(&format!("{PODS}?labelSelector=board"));
    let restarts = pods.iter().map(|pod| &pod["status"]["containerStatuses"][0]["restartCount"]);
    let nodes = scene.api.list("/api/v1/nodes");
    let conditions = nodes.iter().flat_map(|node| items(&node["status"]["conditions"]));
    json!({
        "restarts": restarts.collect::<Vec<_>>(),
        "nodes": conditions.map(|it| &it["lastTransitionTime"]).collect::<Vec<_>>(),
        "term": scene.host(0).kv().status().unwrap().raft_term,
    })
}

/// Replaces a host's `/dev/kmsg` by the memory device with this minor number.
fn set_kernel_log(host: &Host, minor: u8) {
    host.shell(&format!(
        "rm /dev/kmsg; mknod /dev/kmsg c 1 {minor}; systemctl restart k3s-server-memory"
    ));
}

/// The servers get 2 GB and the worker 1 GB, and then a pod without a limit leaks on each.
pub fn leak(scene: &mut Scene<'_>) {
    for (at, board) in BOARDS.into_iter().enumerate() {
        let host = scene.host(at);
        let kib: u64 = if at == WORKER { 900 << 10 } else { 1850 << 10 };
        fs::write(board_limit(host).0, format!("{kib}K")).unwrap();
        set_kernel_log(host, 11);
        until("the limit follows the board", || pods_limit(host) < kib);
        assert_eq!(node_memory(scene, at, "allocatable"), node_memory(scene, at, "capacity"));
        scene.note(format!("{} MiB for pods on {board}", pods_limit(host) >> 10));
    }
    let before = disturbances(scene);
    let command = ["/bin/busybox", "sh", "-c", LEAK];
    let template = json!({
        "metadata": { "labels": { "app": "leak" } },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "app", "image": apps::IMAGE, "command": command }],
        },
    });

    scene.api.apply(DAEMON_SETS, &apps::controller("DaemonSet", "leak", &template));

    for board in BOARDS {
        let path = format!("{PODS}?labelSelector=app=leak&fieldSelector=spec.nodeName={board}");
        let pod = eventually("the pod is killed", || {
            let pod = scene.api.list(&path).pop().unwrap_or_default();
            let last = &pod["status"]["containerStatuses"][0]["lastState"]["terminated"];
            if last["exitCode"] == 137 { Ok(name(&pod).to_owned()) } else { Err(last.clone()) }
        });
        until("`status` names the board, the limit and the leaking pod", || {
            let names_pod = |it: &Json| {
                contains_all(&it["sentence"].to_string(), &[&pod, "memory-reserve", "leak:"])
            };
            scene.conditions().iter().any(|it| it["board"] == board && names_pod(it))
        });
    }
    scene.api.delete(DAEMON_SETS, "leak");
    until("a notification for each board", || {
        let sent = scene.messages.since(scene.began);
        BOARDS.len() <= sent.iter().filter(|(_, id)| id.contains("out-of-memory")).count()
    });
    assert_eq!(disturbances(scene), before);
    assert_eq!(scene.clients.writes.failures(scene.began).0, 0);
    until("the pods are gone", || {
        scene.api.list(&format!("{PODS}?labelSelector=app=leak")).is_empty()
    });
    for host in &scene.lab.hosts {
        let (file, unlimited) = board_limit(host);
        fs::write(file, unlimited).unwrap();
        set_kernel_log(host, 3);
    }
}

/// The operator's reservation and eviction threshold each replace the reserve.
pub fn own_settings(scene: &mut Scene<'_>) {
    let host = scene.host(WORKER);
    let capacity = node_memory(scene, WORKER, "capacity");
    for (setting, state, reserved_mib) in [
        ("kubelet-arg+: [system-reserved=memory=50Mi]", "left-to-kubelet", Some(50)),
        ("memory-reserve: 0", "turned-off", Some(0)),
        ("kubelet-arg+: [eviction-hard=memory.available<50Mi]", "left-to-kubelet", Some(0)),
        ("", "kept", None),
    ] {
        host.shell(&format!(
            "echo '{setting}' | install -D -m 644 /dev/stdin /etc/k3s/config.yaml.d/memory.yaml
             systemctl restart k3s-agent"
        ));
        eventually(setting, || {
            let published = host.shell("cat /run/k3s-server-memory/state");
            let reserved = (capacity - pods_limit(host)) >> 10;
            let is_expected = reserved_mib.map_or(50 < reserved, |mib| mib == reserved);
            if is_expected && published.contains(state) {
                Ok(())
            } else {
                Err((reserved, published))
            }
        });
    }
    let kubelet = scene.api.get(&format!("/api/v1/nodes/{}/proxy/configz", BOARDS[WORKER]));
    let of_k3s = json!({ "imagefs.available": "5%", "nodefs.available": "5%" });
    assert_eq!(kubelet["kubeletconfig"]["evictionHard"], of_k3s);
}
