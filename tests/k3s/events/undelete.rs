//! A Helm release with a generated password is deleted in several ways, and `undelete` brings it
//! back. The cluster has `secrets-encryption`.

use std::fs;
use std::time::Instant;

use serde_json::{Value as Json, json};

use super::volumes::{ALL_KINDS, VOLUMES};
use crate::api::items;
use crate::apps;
use crate::home::{eventually, until, wait_for_k3s};
use crate::scene::Scene;
use crate::system::layout::root;

const NAMESPACE: &str = "store";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SECRETS: &str = "/api/v1/namespaces/store/secrets";
const ACCOUNTS: &str = "/apis/lab.invalid/v1/namespaces/store/accounts";

/// The boards that run the app, make the backups, and run the command.
const APP_BOARD: usize = 1;
const BACKUP_BOARD: usize = 0;
const COMMAND_BOARD: usize = 2;

/// The start of the line with which the command announces each of its steps.
const STEPS: [&str; 6] = [
    "Creating the namespace",
    "Creating Secrets",
    "Restoring data",
    "Creating claims",
    "Creating workloads",
    "Restoring owners",
];

fn kubectl(scene: &Scene<'_>, arguments: &str) -> String {
    scene.host(0).shell(&format!("kubectl --namespace {NAMESPACE} {arguments}"))
}

fn helm(scene: &Scene<'_>, arguments: &str) -> String {
    let options = format!("--kubeconfig /etc/rancher/k3s/k3s.yaml --namespace {NAMESPACE}");
    scene.host(0).shell(&format!("/root/helm {options} {arguments}"))
}

/// Gives the boards Helm, the chart, its custom resource's definition and its image.
fn prepare(scene: &Scene<'_>) {
    let host = scene.host(0);
    host.write("/root/helm", fs::read(crate::variable("HELM").unwrap()).unwrap());
    host.shell("chmod 755 /root/helm");
    for file in ["Chart.yaml", "values.yaml", "templates/database.yaml", "templates/web.yaml"] {
        let content = fs::read(root().join("tests/k3s/chart").join(file)).unwrap();
        host.write(&format!("/root/chart/{file}"), content);
    }

    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let spec = json!({
        "group": "lab.invalid", "scope": "Namespaced", "names": { "kind": "Account", "plural": "accounts" },
        "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
    });
    let kind = "CustomResourceDefinition";
    let definition = apps::object("apiextensions.k8s.io/v1", kind, "accounts.lab.invalid", &spec);
    scene.api.apply(DEFINITIONS, &definition);

    let host = scene.host(APP_BOARD);
    host.write(
        "/var/lib/rancher/new.tar",
        fs::read(root().join("target/trees/postgres.tar")).unwrap(),
    );
    host.shell("mv /var/lib/rancher/new.tar /var/lib/rancher/k3s/agent/images/postgres.tar");
}

/// Installs the app with data in its three volumes, of which `archive` is retained.
fn install(scene: &Scene<'_>) {
    helm(scene, "install shop /root/chart --create-namespace --wait --timeout 10m");
    kubectl(
        scene,
        "exec shop-db-0 -- psql -c 'create table orders as select generate_series(1, 42)'",
    );

    let volume = kubectl(scene, "get pvc shop-archive -o jsonpath={.spec.volumeName}");
    let retain = json!({ "spec": { "persistentVolumeReclaimPolicy": "Retain" } });
    scene.api.must("PATCH", &format!("{VOLUMES}/{volume}"), &retain);

    // An operator would generate this Secret for its custom resource.
    let uid = scene.api.get(&format!("{ACCOUNTS}/shop"))["metadata"]["uid"].take();
    let owner = json!({ "apiVersion": "lab.invalid/v1", "kind": "Account", "name": "shop", "uid": uid, "controller": true });
    let metadata = json!({ "name": "generated", "ownerReferences": [owner] });
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": { "key": "b25jZQ==" } });
    scene.api.apply(SECRETS, &secret);
}

fn write_notes(scene: &Scene<'_>, uploads: &str, archive: &str) {
    let script = format!("echo {uploads} >/uploads/note; echo {archive} >/archive/note");
    kubectl(scene, &format!("exec deploy/shop -- /bin/busybox sh -c '{script}'"));
}

/// Backs the volumes and the datastore up, and then changes the files.
fn back_up(scene: &Scene<'_>) {
    write_notes(scene, "copied", "copied");
    scene.run(&["volume", "backup"]);
    scene.host(BACKUP_BOARD).shell("k3s-server etcd-snapshot save --name undelete");
    write_notes(scene, "uncopied", "retained");
}

/// Returns what has to be the same after the app is back.
fn identity(scene: &Scene<'_>) -> Json {
    let service = scene.api.get("/api/v1/namespaces/store/services/shop");
    json!({
        "password": scene.api.get(&format!("{SECRETS}/shop-db"))["data"]["password"],
        "generated": scene.api.get(&format!("{SECRETS}/generated"))["data"]["key"],
        "address": service["spec"]["clusterIP"],
        "port": service["spec"]["ports"][0]["nodePort"],
        "ingress": scene.api.get("/apis/networking.k8s.io/v1/namespaces/store/ingresses/shop")["spec"],
    })
}

fn wait_for_deleted_volumes(scene: &Scene<'_>, claims: &[&str]) {
    until("the volumes are gone", || {
        let volumes = scene.api.list(VOLUMES);
        volumes
            .iter()
            .all(|volume| claims.iter().all(|it| volume["spec"]["claimRef"]["name"] != *it))
    });
}

fn delete_namespace(scene: &Scene<'_>) {
    kubectl(scene, &format!("delete namespace {NAMESPACE}"));
    wait_for_deleted_volumes(scene, &["data-shop-db-0", "shop-uploads"]);
}

/// Runs the command to its end, and checks the app.
fn undelete(scene: &mut Scene<'_>, after: &str, expected: &Json) {
    let began = Instant::now();
    let output = scene.host(COMMAND_BOARD).shell(&format!("k3s-server undelete {NAMESPACE} --yes"));
    print!("{output}");
    scene.note(format!("{after}: {} s", began.elapsed().as_secs()));
    kubectl(
        scene,
        "wait --for=jsonpath={.status.readyReplicas}=1 --timeout=5m deploy/shop sts/shop-db",
    );

    assert_eq!(identity(scene), *expected);
    let rows = kubectl(scene, "exec shop-db-0 -- psql -At -c 'select count(*) from orders'");
    assert_eq!(rows.trim(), "42");
    let seen = kubectl(scene, "exec deploy/shop -- /bin/busybox cat /seen-at-start");
    assert_eq!(seen, "copied\nretained\n");

    let owner = &scene.api.get(&format!("{SECRETS}/generated"))["metadata"]["ownerReferences"][0];
    assert_eq!(owner["uid"], scene.api.get(&format!("{ACCOUNTS}/shop"))["metadata"]["uid"]);
    let password = kubectl(scene, "exec shop-db-0 -- sh -c 'echo $PGPASSWORD'");
    let journal = scene.host(COMMAND_BOARD).shell("journalctl --no-pager");
    for text in [password.trim(), expected["password"].as_str().unwrap()] {
        assert!(!output.contains(text) && !journal.contains(text));
    }
}

/// Changes fields that Helm manages, which fails if another manager has taken them.
fn upgrade(scene: &Scene<'_>, greeting: &str, expected: &Json) {
    helm(scene, &format!("upgrade shop /root/chart --set greeting={greeting} --wait"));
    assert_eq!(scene.api.get(&format!("{ACCOUNTS}/shop"))["spec"]["greeting"], greeting);
    assert_eq!(identity(scene), *expected);
}

/// Returns the uid and the resource version of each object of the second app.
fn neighbour(scene: &Scene<'_>) -> Vec<String> {
    let kinds = "secret,configmap,pvc,deploy,pod,service,ingress,account";
    let all: Json = serde_json::from_str(&kubectl(scene, &format!("get {kinds} -o json"))).unwrap();
    let metadata = items(&all["items"]).iter().map(|object| &object["metadata"]);
    metadata
        .filter(|it| it["name"].as_str().unwrap().contains("wiki"))
        .map(|it| format!("{} {} {}", it["name"], it["uid"], it["resourceVersion"]))
        .collect()
}

/// Kills the command when it announces one of these steps. The previous one may have got further
/// than its announcement.
fn interrupt(scene: &Scene<'_>, steps: &[&str]) {
    let output = scene.host(COMMAND_BOARD).shell(&format!(
        "rm -f /run/undelete; mkfifo /run/undelete
         k3s-server undelete {NAMESPACE} --yes >/run/undelete 2>&1 &
         sed -E '/^({})/q' /run/undelete
         kill -KILL $!",
        steps.join("|")
    ));
    let last = output.lines().last().unwrap_or_default();
    assert!(steps.iter().any(|step| last.starts_with(step)), "{output}");
    println!("interrupted at: {last}");
}

pub fn undelete_app(scene: &mut Scene<'_>) {
    prepare(scene);
    scene.run(&["volume", "enable"]);
    install(scene);
    let expected = identity(scene);

    back_up(scene);
    delete_namespace(scene);
    eventually("`status` names the command first", || {
        let (_, status) = scene.command(&["status"]);
        let undelete = status.find(&format!("`k3s-server undelete {NAMESPACE}`"));
        if undelete.is_some() && undelete < status.find("volume forget") {
            Ok(())
        } else {
            Err(status)
        }
    });
    undelete(scene, "after the namespace was deleted", &expected);
    upgrade(scene, "second", &expected);

    helm(scene, "install wiki /root/chart --set database=false --wait --timeout 10m");
    back_up(scene);
    helm(scene, "uninstall shop --wait");
    wait_for_deleted_volumes(scene, &["shop-uploads"]);
    until("the generated Secret is gone", || {
        scene.api.get(&format!("{SECRETS}/generated")).is_null()
    });
    let before = neighbour(scene);
    undelete(scene, "after `helm uninstall`", &expected);
    assert!(before.len() > 1 && neighbour(scene) == before, "{before:?}");
    helm(scene, "uninstall wiki --wait");

    back_up(scene);
    delete_namespace(scene);
    for (index, step) in STEPS.into_iter().enumerate() {
        interrupt(scene, &STEPS[index..]);
        if step == "Restoring data" {
            scene.may_delete(&ALL_KINDS, COMMAND_BOARD);
            scene.cut_power(COMMAND_BOARD);
            scene.power_on(COMMAND_BOARD);
            wait_for_k3s(scene.host(COMMAND_BOARD), COMMAND_BOARD);
            scene.wait_for_nodes();
        }
    }
    undelete(scene, "after an interruption at each step", &expected);
    // Only an older backup has the second app, which was uninstalled on purpose.
    assert!(scene.run(&["undelete", NAMESPACE, "--yes"]).contains("Deployment: wiki"));
    assert_eq!(neighbour(scene), [""; 0]);
    upgrade(scene, "third", &expected);

    let archive = kubectl(scene, "get pvc shop-archive -o jsonpath={.spec.volumeName}");
    delete_namespace(scene);
    scene.api.delete(VOLUMES, &archive);
    scene.api.delete(DEFINITIONS, "accounts.lab.invalid");
    scene.run(&["volume", "disable"]);
}
