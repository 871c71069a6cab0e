//! What goes through the boards one at a time.

use std::fs;
use std::time::Instant;

use serde_json::{Value as Json, json};

use crate::apps;
use crate::home::{BOARDS, WORKER, eventually, unit, until};
use crate::scene::Scene;

const KINDS_WITH_A_CONTROLLER: [&str; 4] = ["web", "files", "db", "job"];

fn progress(scene: &Scene<'_>) -> String {
    scene.command(&["rollout", "status"]).1
}

fn note_length(scene: &mut Scene<'_>) {
    let seconds = scene.began.elapsed().as_secs();
    scene.note(format!("{seconds} s in all"));
}

pub fn upgrade(scene: &mut Scene<'_>) {
    let line = scene.run(&["upgrade", "trust"]);
    let line = line.lines().find(|line| line.contains("k3s-server upgrade trust ")).unwrap();
    let key = line.split_whitespace().last().unwrap();
    scene.lab.hosts[1..]
        .iter()
        .for_each(|host| drop(host.run(&["k3s-server", "upgrade", "trust", key])));
    scene.host(0).write("/root/new", fs::read(&scene.setup.k3s).unwrap());
    let version =
        scene.host(0).shell("chmod +x /root/new; /root/new --version | awk '{ print $3; exit }'");

    scene.run(&["upgrade", "--k3s", "/root/new"]);

    note_length(scene);
    for node in scene.api.list("/api/v1/nodes") {
        assert_eq!(node["status"]["nodeInfo"]["kubeletVersion"], version.trim());
    }
}

pub fn budget(scene: &mut Scene<'_>) {
    let is_cordoned =
        |scene: &Scene<'_>| scene.api.get("/api/v1/nodes/pi-2")["spec"]["unschedulable"] == true;
    let is_named = |said: &str| said.contains("default/web-pi-2-") && said.contains("budget web");
    apps::budget(&scene.api, BOARDS.len());
    scene.run(&["reboot", "pi-2", "--no-wait"]);
    until("the progress names pod and budget", || is_named(&progress(scene)));
    let cancelled = Instant::now();
    scene.run(&["rollout", "cancel"]);
    until("the cordon goes", || !is_cordoned(scene));
    scene.note(format!("`cancel` ends it in {} s", cancelled.elapsed().as_secs()));

    let (status, said) = scene.command(&["reboot", "pi-2"]);
    assert!(
        status == 1 && is_named(&said) && said.contains("rollout resume --ignore-budgets"),
        "{said}"
    );
    until("the cordon goes", || !is_cordoned(scene));
    scene.look();
    assert_eq!(Vec::from_iter(scene.deleted()), [""; 0], "no app went down");
    scene.note("stops after 5 minutes with no pod deleted, and goes on with the flag".to_owned());

    scene.may_delete(&KINDS_WITH_A_CONTROLLER, 1);
    scene.run(&["rollout", "resume", "--ignore-budgets", "--no-wait"]);
    scene.goes_down(1);
    scene.power_on(1);
    scene.run(&["rollout", "status", "--watch"]);
    apps::budget(&scene.api, 1);
}

pub fn drain(scene: &mut Scene<'_>) {
    scene.run(&["reboot", "pi-3", "pi-4", "--no-wait"]);
    for at in [2, WORKER] {
        scene.may_delete(&KINDS_WITH_A_CONTROLLER, at);
        scene.goes_down(at);
        scene.power_on(at);
    }
    scene.run(&["rollout", "status", "--watch"]);
    note_length(scene);
}

/// K3s makes certificates of 60 days, once: as those of a year ago are now.
pub fn certificates(scene: &mut Scene<'_>) {
    let is_far = |scene: &Scene<'_>| {
        let file = "/var/lib/rancher/k3s/server/tls/client-admin.crt";
        scene.host(1).command(&["openssl", "x509", "-checkend", "25920000", "-in", file]).0 == 0
    };
    let short = "/run/systemd/system/k3s.service.d/short.conf";
    scene
        .host(1)
        .write(short, "[Service]\nEnvironment=CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS=60\n");
    let k3s = unit(1);
    scene.host(1).shell(&format!(
        "systemctl stop {k3s}; k3s certificate rotate --service admin; systemctl daemon-reload; \
         systemctl start {k3s}; rm {short}; systemctl daemon-reload"
    ));
    assert!(!is_far(scene));
    until("the renewal", || is_far(scene) && progress(scene).contains("certificates: 1 of 1 done"));
}

pub fn token(scene: &mut Scene<'_>) {
    let before = scene.run(&["token", "--show"]);
    scene.run(&["token", "rotate"]);
    note_length(scene);
    assert_ne!(scene.run(&["token", "--show"]), before);
}

pub fn encryption(scene: &mut Scene<'_>) {
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "one" }, "data": { "word": "aGlkZGVu" } });
    scene.api.apply("/api/v1/namespaces/default/secrets", &secret);

    scene.run(&["flags", "set", "secrets-encryption", "true"]);

    note_length(scene);
    assert!(scene.host(0).value("/registry/secrets/default/one").starts_with("k8s:enc:"));
    let read: Json = eventually("the Secret", || {
        scene.api.call("GET", "/api/v1/namespaces/default/secrets/one", &Json::Null)
    });
    assert_eq!(read["data"], secret["data"]);
}
