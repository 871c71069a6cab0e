//! Orderly shutdowns, at which a real PostgreSQL must stop cleanly.

use std::fs;
use std::time::Instant;

use serde_json::json;

use crate::api::is_ready;
use crate::apps::{self, PODS};
use crate::home::{BOARDS, WORKER, eventually, until};
use crate::scene::Scene;
use crate::system::layout::root;

/// The image that tests/k3s/postgres-image builds.
const IMAGE: &str = "lab.invalid/postgres:1";

/// A PostgreSQL in a pod without a controller, with its data and its log in a directory of its
/// board. It exits with 0 on its stop signal, after which `OnFailure` would not restart it.
struct Postgres {
    name: String,
    at: usize,
}

impl Postgres {
    fn start(scene: &Scene<'_>, event: &str, at: usize) -> Self {
        let (host, name) = (scene.host(at), format!("postgres-{event}-{}", BOARDS[at]));
        let image = fs::read(root().join("target/trees/postgres.tar"));
        host.write(
            "/var/lib/rancher/new.tar",
            image.expect("the image of tests/k3s/postgres-image"),
        );
        host.shell(&format!(
            "mv /var/lib/rancher/new.tar /var/lib/rancher/k3s/agent/images/postgres.tar
             install -d -o 999 /var/lib/rancher/{name}"
        ));
        let mounts = json!([{ "name": "data", "mountPath": "/data" }]);
        // The hook takes a while, and succeeds only if the stop signal has not been sent yet.
        let hook = "sleep 3 && psql -c checkpoint && echo hook has run >>/data/log";
        let web = "trap exit INT; httpd -f -vv -p 8080 2>>/data/log & wait";
        let spec = json!({
            "nodeName": BOARDS[at],
            "restartPolicy": "OnFailure",
            "volumes": [{ "name": "data", "hostPath": { "path": format!("/var/lib/rancher/{name}") } }],
            "containers": [{
                "name": "postgres", "image": IMAGE, "imagePullPolicy": "Never", "volumeMounts": mounts,
                "readinessProbe": { "exec": { "command": ["psql", "-c", ""] }, "timeoutSeconds": 9 },
                "lifecycle": { "preStop": { "exec": { "command": ["sh", "-c", hook] } } },
            }, {
                "name": "web", "image": IMAGE, "imagePullPolicy": "Never", "volumeMounts": mounts,
                "command": ["sh", "-c", web],
                "ports": [{ "name": "admin", "containerPort": 8080 }],
                "lifecycle": { "preStop": { "httpGet": { "port": "admin", "path": "/http-hook" } } },
            }],
        });
        scene.api.apply(PODS, &apps::object("v1", "Pod", &name, &spec));
        until("PostgreSQL is ready", || is_ready(&scene.api.get(&format!("{PODS}/{name}"))));
        Self { name, at }
    }

    /// Waits until the same pod runs again, asserts that it had stopped cleanly, and removes it.
    fn assert_stopped_cleanly(self, scene: &Scene<'_>) {
        let Self { name, at } = self;
        let log = eventually("PostgreSQL has started again", || {
            let log = scene.host(at).shell(&format!("cat /var/lib/rancher/{name}/log"));
            if log.matches("ready to accept connections").count() == 2 { Ok(log) } else { Err(log) }
        });
        let mut rest = log.as_str();
        for line in [
            "hook has run",
            "received fast shutdown request",
            "database system is shut down",
            "database system was shut down at",
        ] {
            rest =
                rest.split_once(line).unwrap_or_else(|| panic!("no {line:?} in order:\n{log}")).1;
        }
        assert!(log.contains("/http-hook") && !log.contains("automatic recovery"), "{log}");
        until("PostgreSQL is ready", || is_ready(&scene.api.get(&format!("{PODS}/{name}"))));
        scene.api.delete(PODS, &name);
    }
}

pub fn plain_reboot(scene: &mut Scene<'_>) {
    let postgres = Postgres::start(scene, "reboot", WORKER);
    scene.began = Instant::now();
    scene.host(WORKER).command(&["systemctl", "--no-block", "reboot"]);
    scene.wait_for_shutdown(WORKER);
    scene.note(format!("off after {} s", scene.began.elapsed().as_secs()));
    scene.power_on(WORKER);
    postgres.assert_stopped_cleanly(scene);
}

pub fn poweroff(scene: &mut Scene<'_>) {
    let databases = [0, WORKER].map(|at| Postgres::start(scene, "poweroff", at));
    scene.began = Instant::now();
    let output = scene.run(&["poweroff"]);
    assert_eq!(output.matches("is powering off").count(), BOARDS.len(), "{output}");
    (0..BOARDS.len()).for_each(|at| scene.lab.hosts[at].wait_for_poweroff());
    scene.note(format!("all off after {} s", scene.began.elapsed().as_secs()));
    assert_eq!(scene.notifications(), [], "notifications were sent");
    (0..BOARDS.len()).rev().for_each(|at| scene.power_on(at));
    databases.into_iter().for_each(|postgres| postgres.assert_stopped_cleanly(scene));
}

pub fn poweroff_with_dead_server(scene: &mut Scene<'_>) {
    const DEAD: usize = 2;
    let postgres = Postgres::start(scene, "dead", 0);
    scene.may_delete(&["web"], DEAD);
    scene.cut_power(DEAD);
    until("the board counts as down", || {
        scene.host(0).shell("cat /run/k3s-server/boards").contains(r#""is_down":true"#)
    });
    scene.began = Instant::now();
    let stamped =
        "k3s-server poweroff 2>&1 | while read -r line; do echo $line after $SECONDS s; done";
    let (_, output) = scene.host(0).command(&["bash", "-c", stamped]);
    assert!(output.contains(BOARDS[DEAD]), "{output}");
    for line in output.lines().filter(|line| line.starts_with(BOARDS[0])).skip(1) {
        scene.note(line.to_owned());
    }
    [0, 1, WORKER].into_iter().for_each(|at| scene.lab.hosts[at].wait_for_poweroff());
    (0..BOARDS.len()).for_each(|at| scene.power_on(at));
    postgres.assert_stopped_cleanly(scene);
}
