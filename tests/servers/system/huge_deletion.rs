//! A Deployment that names 25,000 Secrets is deleted through a real K3s while a client writes. An
//! ordinary app is then deleted, and brought back. `make test-k3s` runs this too.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use serde_json::{Value as Json, json};

use crate::system::host::{Host, until};

fn deployment(namespace: &str, secrets: &[Json]) -> Json {
    let labels = json!({ "app": "web" });
    let containers = json!([{ "name": "web", "image": "lab.invalid/app:1" }]);
    let pod = json!({ "containers": containers, "imagePullSecrets": secrets });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": "web", "namespace": namespace },
        "spec": {
            "replicas": 0, "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pod },
        },
    })
}

fn create(host: &Host, namespace: &str, secrets: &[Json]) {
    host.write("/root/web.json", deployment(namespace, secrets).to_string());
    host.shell(&format!("k3s kubectl create namespace {namespace}"));
    // Without managed fields, which would name each Secret again, the object fits into a request.
    let collection = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
    host.shell(&format!("k3s kubectl create --raw {collection} -f /root/web.json >/dev/null"));
}

fn processes(servers: &[Host]) -> Vec<String> {
    let list = "pgrep --full '^(/usr/bin/k3s-server server|k3s-server-features)$'";
    servers.iter().map(|host| host.shell(list)).collect()
}

/// Runs the scenario on three servers.
pub fn run(servers: &[Host]) {
    let host = &servers[0];
    let namespace = "n".repeat(63);
    let secrets: Vec<_> = (0..25_000).map(|it| json!({ "name": format!("s{it}") })).collect();
    create(host, &namespace, &secrets);
    create(host, "kiosk", &[json!({ "name": "db" })]);
    host.shell("k3s kubectl -n kiosk create secret generic db --from-literal=password=opensesame");
    let before = processes(servers);

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..1_000).take_while(|_| !is_done.load(Relaxed)) {
                servers[1]
                    .shell(&format!("k3s kubectl annotate --overwrite ns default n={number}"));
            }
        });

        host.shell(&format!("k3s kubectl -n {namespace} delete deployment web"));
        host.shell("k3s kubectl -n kiosk delete deployment/web secret/db");
        until("both deletions have records", || {
            let (_, listing) = host.command(&["k3s-server", "undelete"]);
            listing.contains(&namespace) && listing.contains("kiosk")
        });
        is_done.store(true, Relaxed);
    });

    servers[2].run(&["k3s-server", "undelete", "kiosk", "--yes"]);
    let password = host.shell("k3s kubectl -n kiosk get secret db -o jsonpath={.data.password}");
    assert_eq!(password, "b3BlbnNlc2FtZQ==");
    host.shell("k3s kubectl -n kiosk get deployment web");
    assert_eq!(processes(servers), before);

    host.shell(&format!("k3s kubectl delete --wait=false namespace kiosk {namespace}"));
}
