//! Failures of a single board.

use serde_json::{Value as Json, json};

use crate::apps;
use crate::home::{BOARDS, SERVERS, WORKER, eventually, unit, until};
use crate::scene::Scene;

const SLOW: &str = "/run/systemd/system/k3s.service.d/slow.conf";

/// Returns the server that runs the controller manager.
fn with_controllers(scene: &Scene<'_>) -> usize {
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
    let holder = scene.api.get(path)["spec"]["holderIdentity"].to_string();
    BOARDS.iter().position(|board| holder.contains(board)).unwrap()
}

fn leaves_the_service(scene: &mut Scene<'_>, at: usize) {
    scene.time("out of the Service", |nodes| !nodes.iter().any(|node| node == BOARDS[at]));
}

pub fn slow_k3s(scene: &mut Scene<'_>) {
    let at = with_controllers(scene);
    scene.host(at).write(SLOW, "[Service]\nExecStartPre=/bin/sleep 90\n");
    scene.host(at).shell("systemctl daemon-reload");
    if scene.setup.is_stock {
        scene.host(at).shell("systemctl restart k3s");
    } else {
        scene.run(&["restart", BOARDS[at]]);
    }
    scene.host(at).shell(&format!("rm {SLOW}; systemctl daemon-reload"));
}

pub fn worker_k3s_away(scene: &mut Scene<'_>) {
    scene.host(WORKER).run(&["systemctl", "stop", unit(WORKER)]);
    scene.wait_until(43);
    scene.conditions();
    scene.host(WORKER).run(&["systemctl", "start", unit(WORKER)]);
}

pub fn reboot(scene: &mut Scene<'_>) {
    let at = with_controllers(scene);
    scene.host(at).shell("systemctl --no-block reboot");
    scene.wait_for_shutdown(at);
    scene.wait_until(55);
    scene.conditions();
    scene.power_on(at);
    let mut seen = scene.clients.endpoints.since(scene.began).into_iter();
    let left = seen.find(|(_, nodes)| !nodes.iter().any(|node| node == BOARDS[at]));
    assert!(scene.setup.is_stock || left.is_some(), "its pods have stayed in the Service");
    if left.is_some() {
        leaves_the_service(scene, at);
    }
}

/// Cuts a board's power, and waits until its `web` pod runs elsewhere.
fn dies(scene: &mut Scene<'_>, at: usize) {
    scene.cut_power(at);
    scene.may_delete(&["web"], at);
    leaves_the_service(scene, at);
    let is_elsewhere = |node: &String| node != BOARDS[at];
    scene.time("replaced", |nodes| nodes.len() == BOARDS.len() && nodes.iter().all(is_elsewhere));
    scene.wait_until(75);
    scene.conditions();
}

pub fn dead_server(scene: &mut Scene<'_>) {
    let at = with_controllers(scene);
    dies(scene, at);
    scene.power_on(at);
}

/// A worker keeps a tunnel to each server, and sends all other traffic to one of them.
pub fn dead_server_of_worker(scene: &mut Scene<'_>) {
    let open = scene.host(WORKER).shell("ss -Htn state established dport = :6443");
    let count = |at: &usize| {
        let own = scene.host(*at).shell("ip -o -4 address | awk '{ print $4 }' | cut -d / -f 1");
        own.lines().map(|address| open.matches(&format!("{address}:6443")).count()).sum::<usize>()
    };
    let at = SERVERS.into_iter().max_by_key(count).unwrap();
    // Force the replacement pod onto the worker.
    let cordon = |scene: &Scene<'_>, is_set: Option<bool>| {
        for other in SERVERS.into_iter().filter(|other| *other != at) {
            let path = format!("/api/v1/nodes/{}", BOARDS[other]);
            scene.api.must("PATCH", &path, &json!({ "spec": { "unschedulable": is_set } }));
        }
    };
    cordon(scene, Some(true));
    dies(scene, at);
    cordon(scene, None);
    scene.power_on(at);
}

pub fn dead_worker(scene: &mut Scene<'_>) {
    dies(scene, WORKER);
    scene.power_on(WORKER);
}

/// Runs the commands that `status` prints as the fix, and then the ones that undo it.
pub fn out_of_service(scene: &mut Scene<'_>) {
    let at = 2;
    dies(scene, at);
    let waiting: Json = eventually("the pods that wait are named", || {
        scene
            .conditions()
            .into_iter()
            .find(|one| one["id"] == "pods-waiting")
            .ok_or("no such condition")
    });
    for name in ["db-pi-3-0", "files-pi-3-"] {
        assert!(waiting["sentence"].to_string().contains(name), "{waiting}");
    }
    assert_eq!(Vec::from_iter(scene.deleted()), ["web@pi-3"]);
    let remedy = waiting["remedy"].as_str().unwrap();
    let commands: Vec<_> = remedy.split('`').filter(|part| part.starts_with("kubectl")).collect();

    scene.host(0).shell(commands[0]);
    scene.may_delete(&["db", "files", "job", "bare"], at);
    until("the pod of the StatefulSet runs elsewhere", || {
        let mut pods = apps::pods(&scene.api).into_values();
        pods.any(|pod| pod.label == "db@pi-3" && pod.node != BOARDS[at] && pod.is_ready)
    });
    until("the pending replacement of the pod with a volume is named", || {
        let pods = apps::pods(&scene.api);
        let pending = pods.values().find(|pod| pod.label == "files@pi-3" && pod.node.is_empty());
        pending.is_some_and(|pod| json!(scene.conditions()).to_string().contains(&pod.name))
    });
    scene.power_on(at);
    let removal = eventually("the taint of the ready Node is reported", || {
        let conditions = scene.conditions();
        let fixes = conditions.iter().filter_map(|condition| condition["remedy"].as_str());
        let mut commands = fixes.flat_map(|fix| fix.split('`'));
        commands
            .find(|it| it.ends_with("out-of-service-"))
            .map(str::to_owned)
            .ok_or(conditions.clone())
    });
    scene.host(0).shell(&removal);
}
