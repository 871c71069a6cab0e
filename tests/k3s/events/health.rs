//! Faults of a board that Kubernetes does not report, and the fixes that `status` prints for them.

use serde_json::{Value as Json, json};

use crate::api::{is_ready, name};
use crate::apps::{self, PODS};
use crate::home::{self, BOARDS, WORKER, eventually, unit, until};
use crate::scene::Scene;
use crate::support::fixes::quoted;

const CONTAINERD: &str = "/var/lib/rancher/k3s/agent/containerd";
const PASSWORD: &str = "/etc/rancher/node/password";
const SECRET: &str = "/api/v1/namespaces/kube-system/secrets/pi-4.node-password.k3s";
const ALL_KINDS: [&str; 5] = ["web", "files", "db", "job", "bare"];

/// A registry that sends one byte of a manifest every second.
const SLOW_REGISTRY: &str = r#"#!/bin/bash
read -r -n 3 method
printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9999\r\n'
printf 'Content-Type: application/vnd.oci.image.manifest.v1+json\r\n'
printf 'Docker-Content-Digest: sha256:%064d\r\n\r\n' 1
while sleep 1 && [ "$method" = GET ] && printf ' '; do :; done
"#;

/// Waits for a condition of a board whose sentence contains `words`, and returns its fix.
fn fix_of(scene: &mut Scene<'_>, id: &'static str, at: usize, words: &str) -> String {
    scene.may_notify(id);
    let found = eventually(id, || {
        let all = scene.conditions();
        let is_wanted = |it: &&Json| {
            it["id"] == id
                && it["board"] == BOARDS[at]
                && it["sentence"].to_string().contains(words)
        };
        all.iter().find(is_wanted).cloned().ok_or(all)
    });
    println!("  {}", found["sentence"]);
    found["remedy"].as_str().unwrap().to_owned()
}

/// Cuts the power of a board, and boots it with the damage that a shell command makes.
fn boot_with(scene: &mut Scene<'_>, at: usize, damage: &str) {
    scene.may_delete(&ALL_KINDS, at);
    scene.host(at).shell(&format!("systemctl stop {}; {damage}; sync -f /", unit(at)));
    scene.cut_power(at);
    scene.power_on(at);
}

/// Restarts K3s with the damage that a shell command makes. The containers keep running.
fn restart_with(scene: &mut Scene<'_>, at: usize, damage: &str) {
    let unit = unit(at);
    scene
        .host(at)
        .shell(&format!("systemctl stop {unit}; {damage}; systemctl --no-block start {unit}"));
}

type Start = fn(&mut Scene<'_>, usize, &str);

/// Creates a pod on a board. `change` edits its spec.
fn create_pod(scene: &Scene<'_>, pod: &str, at: usize, change: impl Fn(&mut Json)) {
    let mut spec = apps::template(pod, BOARDS[at])["spec"].clone();
    spec["nodeName"] = BOARDS[at].into();
    change(&mut spec);
    scene.api.apply(PODS, &apps::object("v1", "Pod", pod, &spec));
}

fn delete_pod(scene: &Scene<'_>, pod: &str) {
    scene.api.delete(PODS, &format!("{pod}?gracePeriodSeconds=0"));
}

pub fn wait_until_pods_start(scene: &Scene<'_>, at: usize) {
    until("a new pod runs", || {
        // The taint of a board that is not ready evicts the pod.
        let pod = scene.api.get(&format!("{PODS}/new"));
        if pod.is_null() {
            create_pod(scene, "new", at, |_| ());
        }
        is_ready(&pod)
    });
    delete_pod(scene, "new");
}

fn repair(scene: &mut Scene<'_>, at: usize, start: Start, damage: &str, words: &str) {
    let volume = "stat -c %z /srv /srv/note; cat /srv/note";
    let before = scene.host(at).shell(&format!("echo kept >/srv/note; {volume}"));
    start(scene, at, damage);
    let fix = fix_of(scene, "k3s-state-damaged", at, words);
    let command = quoted(&fix, "sudo k3s-server");

    print!("{}", scene.host(at).shell(command));

    assert!(scene.host(at).shell(command).contains("nothing was changed"));
    wait_until_pods_start(scene, at);
    apps::put_in_order(&scene.api);
    assert_eq!(scene.host(at).shell(volume), before);
}

pub fn damaged_containerd(scene: &mut Scene<'_>) {
    let metadata = "io.containerd.metadata.v1.bolt/meta.db";
    let snapshots = "io.containerd.snapshotter.v1.overlayfs/metadata.db";
    let zero = "dd if=/dev/zero bs=4k conv=notrunc";
    for (at, start, file, damage) in [
        (2, boot_with as Start, metadata, format!("{zero} seek=2 count=1000 of=")),
        (WORKER, restart_with, snapshots, format!("{zero} count=2 of=")),
        (WORKER, boot_with, snapshots, "truncate -s 0 ".to_owned()),
    ] {
        repair(scene, at, start, &format!("{damage}{CONTAINERD}/{file}"), "containerd");
        scene
            .host(at)
            .shell(&format!("cd {CONTAINERD}; ls quarantine-1/{file} && rm -r quarantine-1"));
    }
}

pub fn damaged_checkpoint(scene: &mut Scene<'_>) {
    for (at, damage) in [
        (2, "truncate -s 0 cpu_manager_state"),
        (WORKER, r#"sed -i 's/"checksum":[0-9]*/"checksum":1/' memory_manager_state"#),
        (WORKER, "truncate -s 9 allocated_pods_state"),
        (WORKER, "truncate -s 0 dra_manager_state"),
    ] {
        repair(scene, at, restart_with, &format!("cd /var/lib/kubelet; {damage}"), "kubelet");
        scene.host(at).shell(&format!("test ! -e {CONTAINERD}/quarantine-1"));
    }
}

pub fn lost_password(scene: &mut Scene<'_>) {
    for damage in ["truncate -s 0", "rm"] {
        let before = scene.api.get(SECRET)["data"].clone();
        boot_with(scene, WORKER, &format!("{damage} {PASSWORD}"));
        wait_until_pods_start(scene, WORKER);
        let after = scene.api.get(SECRET)["data"].clone();
        assert!(after.is_object() && after != before);
    }
}

pub fn same_name(scene: &mut Scene<'_>) {
    let secret = scene.api.get(SECRET)["metadata"]["uid"].clone();
    let file = scene.run(&["config", "new-board", BOARDS[WORKER], "--worker"]);
    let second = scene.add_board("twin");
    home::configure(scene.host(second), WORKER, false, &file);
    fix_of(scene, "worker-name-taken", WORKER, "second board");

    scene.may_delete(&ALL_KINDS, WORKER);
    scene.cut_power(WORKER);
    scene.wait_until(scene.began.elapsed().as_secs() + 45);
    scene.power_on(WORKER);
    wait_until_pods_start(scene, WORKER);
    assert_eq!(scene.api.get(SECRET)["metadata"]["uid"], secret);
    scene.host(second).shell("journalctl -u k3s-agent | grep -c 'Node password rejected'");
    scene.cut_power(second);
    drop(scene.lab.hosts.pop());

    scene.cut_power(WORKER);
    scene.new_card(WORKER);
    home::configure(scene.host(WORKER), WORKER, false, &file);
    wait_until_pods_start(scene, WORKER);
}

/// Creates a pod with a slow pull, and five that fail by their own fault.
fn create_harmless_pods(scene: &Scene<'_>) {
    scene.host(0).write("/run/registry", SLOW_REGISTRY);
    scene.host(0).shell("systemd-run --collect --unit=registry socat TCP-LISTEN:5000,fork,reuseaddr 'EXEC:bash /run/registry'");
    create_pod(scene, "slow-pull", 0, |it| {
        it["containers"][0]["image"] = "127.0.0.1:5000/app:1".into()
    });
    create_pod(scene, "crashes", 1, |it| {
        it["containers"][0]["command"] = json!(["/bin/busybox", "false"])
    });
    create_pod(scene, "exits", 1, |it| {
        it["containers"][0]["command"] = json!(["/bin/busybox", "true"])
    });
    create_pod(scene, "no-command", 1, |it| it["containers"][0]["command"] = json!(["/missing"]));
    create_pod(scene, "no-image", 1, |it| {
        it["containers"][0]["image"] = "127.0.0.1:1/none:1".into()
    });
    create_pod(scene, "no-secret", 1, |spec| {
        spec["volumes"] = json!([{ "name": "a", "secret": { "secretName": "missing" } }]);
        spec["containers"][0]["volumeMounts"] = json!([{ "name": "a", "mountPath": "/a" }]);
    });
}

pub fn stuck_pods(scene: &mut Scene<'_>) {
    create_harmless_pods(scene);
    scene.wait_until(30);
    scene.host(WORKER).shell("mv /run/flannel/subnet.env /run/");
    create_pod(scene, "no-network", WORKER, |_| ());
    scene.host(2).shell("mv /srv /srv.away");
    let claim = |at: usize| json!({ "name": BOARDS[at], "persistentVolumeClaim": { "claimName": format!("files-{}", BOARDS[at]) } });
    create_pod(scene, "no-directory", 2, |spec| {
        spec["volumes"] = json!([claim(2)]);
        spec["containers"][0]["volumeMounts"] = json!([{ "name": BOARDS[2], "mountPath": "/a" }]);
    });
    create_pod(scene, "split", 2, |spec| {
        spec["nodeName"] = "".into();
        spec["volumes"] = json!([claim(2), claim(WORKER)]);
    });

    fix_of(scene, "pods-waiting", 2, "default/split");
    fix_of(scene, "pods-not-starting", 2, "local volumes of its pods: default/no-directory");
    let fix = fix_of(scene, "pods-not-starting", WORKER, "default/no-network");

    assert!(scene.host(0).shell(quoted(&fix, "kubectl describe")).contains("subnet.env"));
    let all = scene.conditions();
    let is_about_apps = |it: &Json| {
        it["id"].to_string().contains("pods")
            && BOARDS[..2].iter().any(|board| it["board"] == *board)
    };
    assert!(!all.iter().any(is_about_apps), "{all:?}");
    let pull = scene.api.get(&format!("{PODS}/slow-pull"))["status"].to_string();
    assert!(pull.contains("ContainerCreating"), "{pull}");
    print!("{}", scene.run(&["status"]));

    scene.may_delete(&ALL_KINDS, WORKER);
    scene.host(WORKER).shell(quoted(&fix, "sudo k3s-server"));
    scene.host(WORKER).shell(&format!("rm -r {CONTAINERD}/quarantine-1"));
    scene.host(2).shell("mv /srv.away /srv");
    delete_pod(scene, "split");
    for pod in ["no-network", "no-directory"] {
        until(pod, || is_ready(&scene.api.get(&format!("{PODS}/{pod}"))));
    }
    until("the apps are counted without an alarm", || {
        let status = scene.run(&["status"]);
        status.contains("All is well") && status.contains(" 5 pods fail")
    });
    scene.host(0).shell("systemctl stop registry");
    for pod in scene.api.list(&format!("{PODS}?labelSelector=!app")) {
        delete_pod(scene, name(&pod));
    }
}

pub fn read_only_disk(scene: &mut Scene<'_>) {
    scene.host(WORKER).shell("mount --bind -o ro /var/log/pods /var/log/pods");
    let fix = fix_of(scene, "disk-unwritable", WORKER, "/var/log/pods");
    scene.may_delete(&["web"], WORKER);
    scene.host(WORKER).shell(quoted(&fix, "sudo journalctl"));
    scene.host(WORKER).command(&["sh", "-c", quoted(&fix, "sudo systemctl")]);
    scene.wait_for_shutdown(WORKER);
    scene.power_on(WORKER);
    wait_until_pods_start(scene, WORKER);
}
