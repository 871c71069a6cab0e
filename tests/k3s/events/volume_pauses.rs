//! A backup pauses an app that never stops writing, and Kubernetes does not notice.

use serde_json::json;

use super::volumes::provision;
use crate::api::is_ready;
use crate::apps::{self, CLAIMS, PODS};
use crate::home::{BOARDS, until};
use crate::scene::Scene;

const APP: &str = "counter";

const WRITER: &str = "busybox httpd -p 8080 -h /www; \
    while :; do echo $((n = n + 1)) >>/data/log; busybox usleep 5000; done";

/// Waits for a pause, stops the agent, waits until the guard has thawed the app, and kills the agent.
const STALL_THE_AGENT: &str = "unit=k3s-server-volume-agent; record=/run/$unit/frozen
    until [ -s $record ]; do sleep 0.002; done; systemctl kill --signal=STOP $unit
    while [ -s $record ]; do sleep 0.1; done; systemctl kill --signal=KILL $unit";

pub fn pause(scene: &mut Scene<'_>) {
    let at = 1;
    provision(scene, APP, at);
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "volumeName": APP,
        "resources": { "requests": { "storage": "1Gi" } },
    });
    scene.api.apply(CLAIMS, &apps::object("v1", "PersistentVolumeClaim", APP, &spec));
    let probe = json!({ "httpGet": { "port": 8080 } });
    let spec = json!({
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": APP } }],
        "containers": [{
            "name": "app", "image": apps::IMAGE, "command": ["/bin/busybox", "sh", "-c", WRITER],
            "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
            "livenessProbe": probe, "readinessProbe": probe,
        }],
    });
    scene.api.apply(PODS, &apps::object("v1", "Pod", APP, &spec));
    let path = format!("{PODS}/{APP}");
    until("the app is ready", || is_ready(&scene.api.get(&path)));
    let before = scene.api.get(&path)["status"].clone();

    scene.run(&["volume", "enable"]);
    until("a backup pauses the app", || scene.run(&["volume", "backup", APP]).contains("paused"));
    scene.host(at).shell(&format!(
        "systemd-run --unit=stall sh -ec '{}'",
        STALL_THE_AGENT.replace('$', "$$")
    ));
    until("the agent was stalled in a pause", || {
        print!("{}", scene.run(&["volume", "backup", APP]));
        scene.host(at).command(&["systemctl", "is-active", "stall"]).0 != 0
    });
    let after = scene.api.get(&path)["status"].clone();
    assert_eq!(after["conditions"], before["conditions"], "on {}", BOARDS[at]);
    assert_eq!(after["containerStatuses"][0]["restartCount"], 0);

    scene.run(&["volume", "disable"]);
    scene.api.delete(PODS, APP);
    scene.api.delete(CLAIMS, APP);
    scene.api.delete("/api/v1/persistentvolumes", APP);
}
