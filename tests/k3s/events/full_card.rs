//! A card that images and the copies of volumes have nearly filled, and a pod that fills the rest.

use serde_json::{Value as Json, json};

use super::notes::Notes;
use crate::api::items;
use crate::apps::{self, PODS};
use crate::home::{BOARDS, SERVERS, until, wait_for_k3s};
use crate::scene::Scene;
use crate::system::host::Host;

/// A file that the kubelet cannot delete, as it cannot delete copies or images that are in use.
pub(super) const FILLER: &str = "/var/lib/rancher/filler";

const GUILTY: &str = "greedy";

pub fn eviction(scene: &mut Scene<'_>) {
    for at in SERVERS {
        fill(scene.host(at), 170);
    }
    let notes = Notes::start(scene, "album", 0);
    notes.write(scene, 0, "second");
    print!("{}", scene.run(&["volume", "backup"]));
    notes.remove(scene);

    let at = 1;
    // The Node refuses new pods for five minutes after the eviction.
    scene.may_notify("pods-not-starting");
    move_kubelet_off_the_overlay(scene.host(at));
    wait_for_k3s(scene.host(at), at);
    fill(scene.host(at), 124);
    start_guilty_pod(scene, at, bytes_above(scene.host(at), 60));
    // The kubelet measures volumes once a minute, and ranks the pods by that measurement.
    until("the kubelet has measured the pod", || is_measured(scene, at));
    let pod = scene.api.get(&format!("{PODS}/{GUILTY}"));
    let uid = pod["metadata"]["uid"].as_str().unwrap();
    let more = format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/data/more");
    scene.host(at).run(&["fallocate", "-l", &bytes_above(scene.host(at), 40).to_string(), &more]);
    until("the Node has disk pressure", || has_disk_pressure(scene, at));
    until("the pressure has ended", || !has_disk_pressure(scene, at));

    let pods = scene.api.list("/api/v1/pods");
    let evicted = pods.iter().filter(|pod| is_evicted(pod));
    assert_eq!(evicted.map(crate::api::name).collect::<Vec<_>>(), [GUILTY]);

    scene.api.delete(PODS, GUILTY);
    for at in SERVERS {
        scene.host(at).run(&["rm", FILLER]);
    }
}

/// Puts the kubelet's files on ext4, as on a board. On the container's overlay, each file has
/// another device number than its directory, so the kubelet does not count it.
fn move_kubelet_off_the_overlay(host: &Host) {
    host.shell(
        "systemctl stop k3s
         cp -ax /var/lib/kubelet /var/lib/rancher/kubelet
         mount --bind /var/lib/rancher/kubelet /var/lib/kubelet
         systemctl start k3s",
    );
}

/// Returns the free bytes of a card beyond this many thousandths of its size.
pub(super) fn bytes_above(host: &Host, free_per_mille: u64) -> u64 {
    let output = host.run(&["stat", "--file-system", "--format=%a %b %S", "/var/lib/rancher"]);
    let numbers: Vec<u64> = output.split_whitespace().map(|it| it.parse().unwrap()).collect();
    let [free, total, block_bytes] = numbers[..] else { panic!("{output}") };
    free.saturating_sub(total * free_per_mille / 1000) * block_bytes
}

pub(super) fn fill(host: &Host, free_per_mille: u64) {
    host.run(&["rm", "-f", FILLER]);
    host.run(&["fallocate", "-l", &bytes_above(host, free_per_mille).to_string(), FILLER]);
}

fn start_guilty_pod(scene: &Scene<'_>, at: usize, bytes: u64) {
    let script = format!("busybox fallocate -l {bytes} /data/large; exec /app");
    let spec = json!({
        "nodeName": BOARDS[at],
        "volumes": [{ "name": "data", "emptyDir": {} }],
        "containers": [{
            "name": "app",
            "image": apps::IMAGE,
            "command": ["/bin/busybox", "sh", "-c", script],
            "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
        }],
    });
    scene.api.apply(PODS, &apps::object("v1", "Pod", GUILTY, &spec));
}

pub(super) fn has_disk_pressure(scene: &Scene<'_>, at: usize) -> bool {
    let node = scene.api.get(&format!("/api/v1/nodes/{}", BOARDS[at]));
    let mut conditions = items(&node["status"]["conditions"]).iter();
    conditions.any(|it| it["type"] == "DiskPressure" && it["status"] == "True")
}

/// Returns whether the kubelet has measured the guilty pod's large file.
fn is_measured(scene: &Scene<'_>, at: usize) -> bool {
    let summary = scene.api.get(&format!("/api/v1/nodes/{}/proxy/stats/summary", BOARDS[at]));
    let guilty = items(&summary["pods"]).iter().find(|pod| pod["podRef"]["name"] == GUILTY);
    guilty.is_some_and(|pod| pod["ephemeral-storage"]["usedBytes"].as_u64() > Some(100 << 20))
}

/// Returns whether the kubelet has ended or refused a pod. One that exits with 0 gets no reason.
pub(super) fn is_evicted(pod: &Json) -> bool {
    let mut conditions = items(&pod["status"]["conditions"]).iter();
    pod["status"]["reason"] == "Evicted"
        || conditions.any(|it| it["reason"] == "TerminationByKubelet")
}
