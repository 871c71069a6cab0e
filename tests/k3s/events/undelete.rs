//! A Helm release with a generated password is deleted in several ways, and `undelete` brings it
//! back. The cluster has `secrets-encryption`.

use std::fs;
use std::time::Instant;

use serde_json::{Value as Json, json};

use super::volumes::{ALL_KINDS, VOLUMES};
use crate::api::{items, name};
use crate::apps;
use crate::home::{eventually, until, wait_for_k3s};
use crate::scene::Scene;
use crate::system::layout::root;

const NAMESPACE: &str = "store";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SECRETS: &str = "/api/v1/namespaces/store/secrets";
const ACCOUNTS: &str = "/apis/lab.invalid/v1/namespaces/store/accounts";

/// The boards that run the app and the command.
const APP_BOARD: usize = 1;
const COMMAND_BOARD: usize = 2;

/// The start of the line with which the command announces each of its steps.
const STEPS: [&str; 6] = [
    "Creating the namespace",
    "Creating Secrets",
    "Restoring data",
    "Creating claims",
    "Creating workloads",
    "Finishing",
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
    let templates = ["templates/database.yaml", "templates/rights.yaml", "templates/web.yaml"];
    for file in ["Chart.yaml", "values.yaml"].into_iter().chain(templates) {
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

/// Backs the volumes up, and then changes the files, which only a last copy has.
fn back_up(scene: &Scene<'_>) {
    write_notes(scene, "copied", "copied");
    scene.run(&["volume", "backup"]);
    write_notes(scene, "last", "retained");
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
    run_and_check(scene, &format!("k3s-server undelete {NAMESPACE}"), after, expected);
}

fn run_and_check(scene: &mut Scene<'_>, command: &str, after: &str, expected: &Json) {
    let began = Instant::now();
    let output = scene.host(COMMAND_BOARD).shell(&format!("{command} --yes"));
    print!("{output}");
    assert!(output.starts_with("Deletion"), "{output}");
    scene.note(format!("{after}: {} s", began.elapsed().as_secs()));

    assert_eq!(identity(scene), *expected);
    assert_has_orders(scene);
    let seen = kubectl(scene, "exec deploy/shop -- /bin/busybox cat /seen-at-start");
    assert_eq!(seen, "last\nretained\n");
    let account = format!("system:serviceaccount:{NAMESPACE}:default");
    kubectl(scene, &format!("auth can-i list ingresses --all-namespaces --as {account}"));

    let owner = &scene.api.get(&format!("{SECRETS}/generated"))["metadata"]["ownerReferences"][0];
    assert_eq!(owner["uid"], scene.api.get(&format!("{ACCOUNTS}/shop"))["metadata"]["uid"]);
    let password = kubectl(scene, "exec shop-db-0 -- sh -c 'echo $PGPASSWORD'");
    let journal = scene.host(COMMAND_BOARD).shell("journalctl --no-pager");
    for text in [password.trim(), expected["password"].as_str().unwrap()] {
        assert!(!output.contains(text) && !journal.contains(text));
    }
}

/// Checks that the database has its rows, and accepts the password that its pod has started with.
fn assert_has_orders(scene: &Scene<'_>) {
    let rows = kubectl(scene, "exec shop-db-0 -- psql -At -c 'select count(*) from orders'");
    assert_eq!(rows.trim(), "42");
}

fn restart_database(scene: &Scene<'_>) {
    kubectl(scene, "rollout restart sts/shop-db");
    kubectl(scene, "rollout status sts/shop-db --timeout=5m");
    assert_has_orders(scene);
}

/// Changes fields that Helm manages, which fails if another manager has taken them.
fn upgrade(scene: &Scene<'_>, greeting: &str, expected: &Json) {
    helm(scene, &format!("upgrade shop /root/chart --set greeting={greeting} --wait"));
    assert_eq!(scene.api.get(&format!("{ACCOUNTS}/shop"))["spec"]["greeting"], greeting);
    assert_eq!(identity(scene), *expected);
}

/// Returns the uid and the version of each object of the second app.
fn neighbour(scene: &Scene<'_>) -> Vec<String> {
    let kinds = "secret,configmap,pvc,deploy,pod,service,ingress,account";
    let all: Json = serde_json::from_str(&kubectl(scene, &format!("get {kinds} -o json"))).unwrap();
    let describe = |object: &Json| {
        // The kubelet writes a pod's status once more, about a minute after its start.
        let version = if object["kind"] == "Pod" { "generation" } else { "resourceVersion" };
        let metadata = &object["metadata"];
        format!("{} {} {}", name(object), metadata["uid"], metadata[version])
    };
    items(&all["items"]).iter().filter(|it| name(it).contains("wiki")).map(describe).collect()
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
    eventually("`status` names the command, and none that deletes the copies", || {
        let (_, status) = scene.command(&["status"]);
        let has_undelete = status.contains(&format!("`k3s-server undelete {NAMESPACE}`"));
        if has_undelete && !status.contains("volume forget") { Ok(()) } else { Err(status) }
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
    assert!(before.len() > 1, "{before:?}");
    assert_eq!(neighbour(scene), before);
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
    // The second app was uninstalled on purpose, so it is only listed.
    assert!(scene.run(&["undelete", NAMESPACE, "--yes"]).contains("deployments/wiki"));
    assert_eq!(neighbour(scene), [""; 0]);
    upgrade(scene, "third", &expected);

    clean_up(scene);
}

fn clean_up(scene: &Scene<'_>) {
    helm(scene, "uninstall shop --wait");
    delete_namespace(scene);
    for volume in scene.api.list(VOLUMES) {
        if volume["spec"]["claimRef"]["namespace"] == NAMESPACE {
            kubectl(scene, &format!("delete pv --ignore-not-found {}", name(&volume)));
        }
    }
    scene.api.delete(DEFINITIONS, "accounts.lab.invalid");
    scene.run(&["undelete", NAMESPACE, "--forget", "--yes"]);
    scene.run(&["volume", "disable"]);
}

/// Changes the password in the database and in its Secret. The running pod keeps the old one.
fn change_password(scene: &Scene<'_>) {
    kubectl(
        scene,
        r#"exec shop-db-0 -- psql -c "alter user current_user password 'changed-later'""#,
    );
    let patch = json!({ "stringData": { "password": "changed-later" } });
    scene.api.must("PATCH", &format!("{SECRETS}/shop-db"), &patch);
    restart_database(scene);
}

/// Starts a unit that installs the chart whenever it is missing, as Flux and Argo CD do.
fn start_controller(scene: &Scene<'_>, greeting: &str) {
    let helm = format!("/root/helm --kubeconfig /etc/rancher/k3s/k3s.yaml --namespace {NAMESPACE}");
    let install =
        format!("{helm} status shop || {helm} install shop /root/chart --set greeting={greeting}");
    let script = format!("while sleep 5; do {install}; done >/dev/null 2>&1");
    scene
        .host(0)
        .shell(&format!("systemd-run --unit reinstall --setenv HOME=/root sh -c '{script}'"));
}

/// Returns the first command in the fix of the notice on the recreated claims.
fn printed_fix(scene: &mut Scene<'_>) -> String {
    let remedy = eventually("`status` has a notice on the recreated claims", || {
        let conditions = scene.conditions();
        let notice = conditions.iter().find(|it| it["id"] == "volume-claim-recreated");
        notice.map(|it| it["remedy"].as_str().unwrap().to_owned()).ok_or(conditions.clone())
    });
    remedy.split('`').nth(1).unwrap().to_owned()
}

/// No backup of the datastore has the app, and its password has changed since its installation.
pub fn undelete_changed_chart(scene: &mut Scene<'_>) {
    prepare(scene);
    scene.run(&["volume", "enable"]);
    install(scene);
    change_password(scene);
    let mut expected = identity(scene);

    back_up(scene);
    helm(scene, "uninstall shop --wait");
    kubectl(scene, "delete pvc data-shop-db-0");
    wait_for_deleted_volumes(scene, &["data-shop-db-0", "shop-uploads"]);
    undelete(scene, "after `helm uninstall`", &expected);
    restart_database(scene);
    upgrade(scene, "second", &expected);

    back_up(scene);
    helm(scene, "uninstall shop --wait");
    kubectl(scene, "delete pvc data-shop-db-0");
    start_controller(scene, "second");
    until("the new installation is ready", || {
        let workloads = ["statefulsets/shop-db", "deployments/shop"];
        let get = |path| scene.api.get(&format!("/apis/apps/v1/namespaces/{NAMESPACE}/{path}"));
        workloads.into_iter().all(|path| get(path)["status"]["readyReplicas"] == 1)
    });
    let new = identity(scene);
    assert_ne!(new["password"], expected["password"]);
    for field in ["address", "port"] {
        expected[field] = new[field].clone();
    }

    let fix = printed_fix(scene);
    assert!(fix.starts_with("k3s-server undelete") && fix.ends_with("--replace"), "{fix}");
    run_and_check(scene, &fix, "after a controller has installed the chart again", &expected);
    let copies =
        kubectl(scene, "get secrets -l k3s-server.io/replaced -o jsonpath={..data.password}");
    assert_eq!(copies, new["password"]);

    let pod = || kubectl(scene, "get pod shop-db-0 -o jsonpath={.metadata.uid}");
    let before = pod();
    scene.host(COMMAND_BOARD).shell(&fix);
    assert_eq!(pod(), before);
    restart_database(scene);
    upgrade(scene, "third", &expected);

    scene.host(0).shell("systemctl stop reinstall");
    clean_up(scene);
}
