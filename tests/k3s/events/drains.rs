//! Reboots that drain a node, with the disruption budgets and volumes that a drain must respect.

use std::time::Instant;

use serde_json::json;

use crate::api::is_ready;
use crate::apps::{self, BUDGETS, CLAIMS, DEPLOYMENTS, ExtraApp, PODS};
use crate::home::{BOARDS, SERVERS, WORKER, until};
use crate::scene::Scene;
use crate::storage_operator::{self, StorageOperator};

/// The apps that a drain evicts. `files` has a local volume and `bare` has no controller.
const EVICTED: [&str; 3] = ["web", "db", "job"];

/// Shortens the drain's timeout to 90 s in a debug build. A release ignores it and takes 5 minutes.
const SHORT_TIMEOUT: &str = "/run/systemd/system/k3s-server-turn.service.d/short.conf";

/// Starts a reboot, and waits until its progress shows all of these names.
fn reboot_until_blocked(scene: &Scene<'_>, at: usize, names: [&str; 2]) {
    scene.run(&["reboot", BOARDS[at], "--no-wait"]);
    until("the progress names the pod and the budget", || {
        let (_, progress) = scene.command(&["rollout", "status"]);
        names.iter().all(|name| progress.contains(name))
    });
}

/// Runs a reboot that a budget must stop at the timeout.
fn reboot_is_refused(scene: &mut Scene<'_>, at: usize, names: [&str; 2]) {
    let on_servers = |scene: &Scene<'_>, line: &str| {
        for server in SERVERS {
            scene.host(server).shell(&format!("{line}; systemctl daemon-reload"));
        }
    };
    let text = "[Service]\\nEnvironment=K3S_SERVER_TEST_TURN=180\\n";
    on_servers(scene, &format!("printf '{text}' | install -D -m 644 /dev/stdin {SHORT_TIMEOUT}"));
    let (status, output) = scene.command(&["reboot", BOARDS[at]]);
    on_servers(scene, &format!("rm {SHORT_TIMEOUT}"));
    assert_eq!(status, 1, "{output}");
    for name in names.into_iter().chain(["rollout resume --ignore-budgets"]) {
        assert!(output.contains(name), "{name}: {output}");
    }
    until("the node is uncordoned", || !apps::is_cordoned(&scene.api, BOARDS[at]));
    scene.conditions();
}

fn cancel(scene: &Scene<'_>, at: usize) {
    scene.run(&["rollout", "cancel"]);
    until("the node is uncordoned", || !apps::is_cordoned(&scene.api, BOARDS[at]));
}

/// Follows a rollout that reboots these boards to its end.
fn complete_reboots(scene: &mut Scene<'_>, boards: &[usize]) {
    for at in boards.iter().copied() {
        scene.may_delete(&EVICTED, at);
        scene.wait_for_shutdown(at);
        scene.power_on(at);
    }
    scene.run(&["rollout", "status", "--watch"]);
    scene.note_duration();
}

pub fn budget(scene: &mut Scene<'_>) {
    let names = ["default/web-pi-2-", apps::WEB_BUDGET];
    apps::budget(&scene.api, BOARDS.len());
    reboot_until_blocked(scene, 1, names);
    let cancelled = Instant::now();
    cancel(scene, 1);
    scene.note(format!("`cancel` ends it in {} s", cancelled.elapsed().as_secs()));

    reboot_is_refused(scene, 1, names);
    assert_eq!(Vec::from_iter(scene.deleted()), [""; 0]);

    scene.run(&["rollout", "resume", "--ignore-budgets", "--no-wait"]);
    complete_reboots(scene, &[1]);
    apps::budget(&scene.api, 1);
}

pub fn bare_pod_budget(scene: &mut Scene<'_>) {
    apps::guard(&scene.api, "keep-bare", &json!({ "app": "bare", "board": BOARDS[WORKER] }), 1);
    reboot_until_blocked(scene, WORKER, ["default/bare-pi-4", "keep-bare"]);
    cancel(scene, WORKER);
    scene.api.delete(BUDGETS, "keep-bare");
}

/// The operator has cordoned the server, and the worker has a budget that its cordon lifts.
pub fn drain(scene: &mut Scene<'_>) {
    let operator = StorageOperator::start(&scene.api, BOARDS[WORKER], false);
    scene.host(0).run(&["kubectl", "cordon", "pi-3"]);

    scene.run(&["reboot", "pi-3", "pi-4", "--no-wait"]);
    complete_reboots(scene, &[2, WORKER]);

    assert!(operator.remove(), "the instance manager was not evicted");
    assert!(apps::is_cordoned(&scene.api, "pi-3"), "the rollout removed the operator's cordon");
    scene.host(0).run(&["kubectl", "uncordon", "pi-3"]);
}

/// The volume comes from K3s' own provisioner. The pod must restart in place, before the uncordon.
pub fn local_path(scene: &mut Scene<'_>) {
    let size = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": size });
    let mut claim = apps::object("v1", "PersistentVolumeClaim", "notes", &spec);
    claim["metadata"]["annotations"] =
        json!({ "volume.kubernetes.io/selected-node": BOARDS[WORKER] });
    scene.api.apply(CLAIMS, &claim);
    let volume = json!({ "persistentVolumeClaim": { "claimName": "notes" } });
    let app = ExtraApp::start(&scene.api, "notes", BOARDS[WORKER], "Recreate", Some(volume));

    scene.run(&["reboot", BOARDS[WORKER], "--no-wait"]);
    complete_reboots(scene, &[WORKER]);

    app.assert_kept_and_remove();
    scene.api.delete(CLAIMS, "notes");
}

pub fn last_replica(scene: &mut Scene<'_>) {
    let operator = StorageOperator::start(&scene.api, BOARDS[WORKER], true);
    scene.may_delete(&EVICTED, WORKER);
    reboot_is_refused(scene, WORKER, [storage_operator::MANAGER, storage_operator::BUDGET]);
    assert!(scene.deleted().contains("db@pi-4"), "the apps are evicted before the wait");
    assert!(!operator.remove(), "the instance manager was evicted");
    cancel(scene, WORKER);
}

/// CloudNativePG takes the label of the primary away as soon as its node is cordoned.
pub fn switchover(scene: &mut Scene<'_>) {
    let path = format!("{PODS}/pg-1");
    let mut pod = apps::object("v1", "Pod", "pg-1", &apps::template("pg", BOARDS[WORKER])["spec"]);
    let primary = json!({ "cluster": "pg", "role": "primary" });
    pod["metadata"]["labels"] = primary.clone();
    pod["metadata"]["ownerReferences"] = json!([storage_operator::owner(&scene.api, "pg")]);
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": BOARDS[WORKER] });
    pod["spec"]["containers"][0]["lifecycle"] =
        json!({ "preStop": { "sleep": { "seconds": 10 } } });
    scene.api.apply(PODS, &pod);
    until("the primary is ready", || is_ready(&scene.api.get(&path)));
    apps::guard(&scene.api, "pg-primary", &primary, 1);

    reboot_until_blocked(scene, WORKER, ["default/pg-1", "pg-primary"]);
    scene.api.must("PATCH", &path, &json!({ "metadata": { "labels": { "role": "unhealthy" } } }));
    scene.wait_for_shutdown(WORKER);

    assert!(scene.api.get(&path).is_null(), "the board rebooted under the old primary");
    scene.power_on(WORKER);
    scene.may_delete(&EVICTED, WORKER);
    complete_reboots(scene, &[]);
    scene.api.delete(BUDGETS, "pg-primary");
    scene.api.delete(storage_operator::OWNERS, "pg");
}

/// Rook allows one OSD to be down, and lifts that budget for a node once one of its OSDs is.
pub fn two_osds(scene: &mut Scene<'_>) {
    let mut pod = apps::template("osd", BOARDS[WORKER]);
    pod["metadata"]["labels"] = json!({ "app": "osd" });
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": BOARDS[WORKER] });
    let mut deployment = apps::controller("Deployment", "osd", &pod);
    deployment["spec"]["replicas"] = 2.into();
    scene.api.apply(DEPLOYMENTS, &deployment);
    apps::guard(&scene.api, "osd", &json!({ "app": "osd" }), 1);
    let healthy = |scene: &Scene<'_>| {
        scene.api.get(&format!("{BUDGETS}/osd"))["status"]["currentHealthy"].clone()
    };
    until("both OSDs are ready", || healthy(scene) == 2);

    reboot_until_blocked(scene, WORKER, ["default/osd-", "budget osd"]);
    until("one OSD is down", || healthy(scene) == 1);
    scene.api.delete(BUDGETS, "osd");

    complete_reboots(scene, &[WORKER]);
    scene.api.delete(DEPLOYMENTS, "osd");
}
