//! Claims are deleted with the real provisioner, and their volumes get a last copy first.

use std::fs;
use std::time::Instant;

use k3s_server::k3s::objects::volume::{POSTPONED, PROVISIONED_BY};
use serde_json::{Value as Json, json};

use super::volumes::{ALL_KINDS, VOLUMES};
use crate::api::{items, name};
use crate::apps;
use crate::home::{BOARDS, until, wait_for_k3s};
use crate::scene::Scene;
use crate::system::layout::root;

const NAMESPACES: &str = "/api/v1/namespaces";
const NAMESPACE: &str = "journal";
const STORAGE: &str = "/var/lib/rancher/k3s/storage";

/// The board of the app.
const BOARD: usize = 1;

/// The directory on that board in which each pod lists the numbers of its acknowledged writes.
const ACKNOWLEDGED: &str = "/var/lib/rancher/acknowledged";

/// Both scripts continue after the highest number that they find, so a lost write is listed twice.
const DATABASE: &str = r#"[ -e /data/db/PG_VERSION ] || initdb --no-locale /data/db
psql() { command psql -qAt -v ON_ERROR_STOP=1 -c "$1"; }
while sleep 0.3; do
    psql 'create table if not exists rows (n int)' 2>/dev/null || continue
    n=$(psql 'insert into rows select coalesce(max(n), 0) + 1 from rows returning n') || continue
    echo "$n" >>/acknowledged/rows
done &
exec postgres -D /data/db -k /tmp -c listen_addresses="#;
const FILES: &str = r#"trap 'exit 0' TERM
while sleep 0.3; do
    n=$(($(busybox ls /data | busybox wc -l) + 1))
    echo "$n" >"/data/$n" && busybox sync "/data/$n" /data && echo "$n" >>/acknowledged/files
done"#;

const WRITERS: [(&str, &str); 2] = [("rows", DATABASE), ("files", FILES)];

const AGENT: &str = "k3s-server-volume-agent";

fn claim(name: &str) -> Json {
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    apps::object("v1", "PersistentVolumeClaim", name, &spec)
}

fn create_namespace(scene: &Scene<'_>) {
    scene.api.apply(NAMESPACES, &apps::object("v1", "Namespace", NAMESPACE, &json!({})));
}

fn claims_path() -> String {
    format!("{NAMESPACES}/{NAMESPACE}/persistentvolumeclaims")
}

fn volumes(scene: &Scene<'_>) -> Vec<Json> {
    let mut all = scene.api.list(VOLUMES);
    all.retain(|volume| volume["spec"]["claimRef"]["namespace"] == NAMESPACE);
    all
}

fn is_postponed(volume: &Json) -> bool {
    volume["metadata"]["annotations"][PROVISIONED_BY].as_str().unwrap().starts_with(POSTPONED)
}

fn is_released(volume: &Json) -> bool {
    volume["status"]["phase"] == "Released"
}

fn wait_for_volumes(scene: &Scene<'_>, what: &str, holds: impl Fn(&Json) -> bool) {
    until(what, || volumes(scene).iter().all(&holds));
}

fn has_directory(scene: &Scene<'_>, at: usize, pattern: &str) -> bool {
    scene.host(at).command(&["sh", "-c", &format!("ls -d {STORAGE}/{pattern}")]).0 == 0
}

/// Returns the numbers of generations of the volumes in the namespace, including deleted ones.
fn generation_counts(scene: &Scene<'_>) -> Vec<u64> {
    let list: Json = serde_json::from_str(&scene.run(&["volume", "list", "-o", "json"])).unwrap();
    let is_own = |volume: &&Json| volume["claim"].as_str().unwrap().starts_with(NAMESPACE);
    let count = |volume: &Json| {
        items(&volume["copies"]).iter().map(|copy| copy["generations"].as_u64().unwrap()).sum()
    };
    items(&list["volumes"]).iter().filter(is_own).map(count).collect()
}

fn wait_for_first_copies(scene: &Scene<'_>, volumes: usize) {
    until("each volume has a copy", || {
        let counts = generation_counts(scene);
        counts.len() == volumes && !counts.contains(&0)
    });
}

fn install(scene: &Scene<'_>) {
    let host = scene.host(BOARD);
    let image = fs::read(root().join("target/trees/postgres.tar")).unwrap();
    host.write("/var/lib/rancher/new.tar", image);
    host.shell("mv /var/lib/rancher/new.tar /var/lib/rancher/k3s/agent/images/postgres.tar");
    host.shell(&format!("rm -rf {ACKNOWLEDGED}; mkdir -m 777 {ACKNOWLEDGED}; sync"));

    create_namespace(scene);
    for (name, script) in WRITERS {
        let container = json!({
            "name": name, "image": "lab.invalid/postgres:1", "imagePullPolicy": "Never",
            "command": ["sh", "-c", script],
            "volumeMounts": [
                { "name": "data", "mountPath": "/data" },
                { "name": "acknowledged", "mountPath": "/acknowledged" },
            ],
        });
        let spec = json!({
            "nodeSelector": { "kubernetes.io/hostname": BOARDS[BOARD] },
            "terminationGracePeriodSeconds": 5,
            "containers": [container],
            "volumes": [
                { "name": "data", "persistentVolumeClaim": { "claimName": name } },
                { "name": "acknowledged", "hostPath": { "path": ACKNOWLEDGED } },
            ],
        });
        let pod = json!({ "metadata": { "labels": { "app": name } }, "spec": spec });
        scene.api.apply(&claims_path(), &claim(name));
        let sets = format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets");
        scene.api.apply(&sets, &apps::controller("StatefulSet", name, &pod));
    }
}

fn acknowledged(scene: &Scene<'_>, writer: &str) -> Vec<u64> {
    let text = scene.host(BOARD).shell(&format!("cat {ACKNOWLEDGED}/{writer} 2>/dev/null || :"));
    // A power cut can leave zeros at the end of the list.
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Waits until both pods have acknowledged further writes, and checks that none was lost.
fn assert_writes_continue(scene: &Scene<'_>) {
    for (writer, _) in WRITERS {
        let before = acknowledged(scene, writer).len();
        until(&format!("further {writer}"), || acknowledged(scene, writer).len() > before + 5);

        let numbers = acknowledged(scene, writer);
        assert!(numbers.is_sorted_by(|one, next| one < next), "{writer} were lost: {numbers:?}");
        println!("{} acknowledged {writer} are there", numbers.len());
    }
}

fn delete_namespace(scene: &Scene<'_>) {
    scene.api.delete(NAMESPACES, NAMESPACE);
    until("the namespace is gone", || {
        scene.api.get(&format!("{NAMESPACES}/{NAMESPACE}")).is_null()
    });
}

fn wait_until_directories_are_gone(scene: &Scene<'_>) {
    until("the volumes are gone", || volumes(scene).is_empty());
    assert!(!has_directory(scene, BOARD, &format!("*_{NAMESPACE}_*")));
}

/// Runs `undelete`, which has to promise the data of the deletion for both claims, and to keep that.
fn undelete(scene: &Scene<'_>) {
    let output = scene.run(&["undelete", NAMESPACE, "--yes"]);
    print!("{output}");
    let words = Vec::from_iter(output.split_whitespace()).join(" ");
    assert_eq!(words.matches("from the deletion").count(), WRITERS.len());
    assert_writes_continue(scene);
}

fn cycle_power(scene: &mut Scene<'_>, at: usize) {
    scene.may_delete(&ALL_KINDS, at);
    scene.cut_power(at);
    scene.power_on(at);
    wait_for_k3s(scene.host(at), at);
}

fn delete_with_power_cuts(scene: &mut Scene<'_>) {
    // The pods keep the claims, so the first cut comes before the volumes are released.
    for (name, _) in WRITERS {
        scene.api.delete(&claims_path(), name);
    }
    wait_for_volumes(scene, "the deletions are postponed", is_postponed);
    cycle_power(scene, BOARD);
    scene.wait_for_nodes();

    scene.api.delete(NAMESPACES, NAMESPACE);
    scene.host(BOARD).shell("until grep -sqx restic /proc/[0-9]*/comm; do sleep 0.05; done");
    cycle_power(scene, BOARD);

    until("a postponement ends", || {
        volumes(scene).iter().filter(|it| is_postponed(it)).count() < 2
    });
    cycle_power(scene, BOARD);
    scene.wait_for_nodes();
    delete_namespace(scene);
}

/// Deletes the app while its board can make no copy. The owner retains one volume, and `undelete`
/// gives both back to their claims.
fn undelete_before_last_copies(scene: &Scene<'_>) {
    scene.host(BOARD).shell(&format!("systemctl stop {AGENT}.path {AGENT}"));
    delete_namespace(scene);
    wait_for_volumes(scene, "the volumes wait", |it| is_released(it) && is_postponed(it));
    let retained = format!("{VOLUMES}/{}", name(&volumes(scene)[0]));
    let policy = |policy: &str| json!({ "spec": { "persistentVolumeReclaimPolicy": policy } });
    scene.api.must("PATCH", &retained, &policy("Retain"));
    until("the retained volume is as before", || !is_postponed(&scene.api.get(&retained)));

    undelete(scene);

    wait_for_volumes(scene, "no volume is postponed", |it| !is_postponed(it));
    let policies =
        volumes(scene).into_iter().map(|it| it["spec"]["persistentVolumeReclaimPolicy"].clone());
    assert_eq!(Vec::from_iter(policies), ["Retain", "Delete"]);
    scene.api.must("PATCH", &retained, &policy("Delete"));
    scene.host(BOARD).shell(&format!("systemctl start {AGENT}.path"));
}

fn clean_up(scene: &Scene<'_>) {
    scene.run(&["volume", "disable"]);
    delete_namespace(scene);
    wait_until_directories_are_gone(scene);
    scene.run(&["volume", "forget", "--all", "--yes"]);
    scene.run(&["undelete", NAMESPACE, "--forget", "--yes"]);
}

/// One pod writes rows to PostgreSQL, and another writes files. Their namespace is deleted thrice.
pub fn deleted_while_writing(scene: &mut Scene<'_>) {
    scene.run(&["volume", "enable"]);
    install(scene);
    wait_for_first_copies(scene, WRITERS.len());
    assert_writes_continue(scene);

    let began = Instant::now();
    delete_namespace(scene);
    wait_until_directories_are_gone(scene);
    scene.note(format!("the space was free after {} s", began.elapsed().as_secs()));
    undelete(scene);

    undelete_before_last_copies(scene);

    delete_with_power_cuts(scene);
    wait_until_directories_are_gone(scene);
    undelete(scene);

    clean_up(scene);
}

/// The number of claims that are deleted without a pod.
const UNUSED_CLAIMS: usize = 50;

/// Without a pod, Kubernetes releases a volume two writes after the deletion of its claim.
pub fn deleted_without_pods(scene: &mut Scene<'_>) {
    scene.run(&["volume", "enable"]);
    create_namespace(scene);
    let board_of = |number: usize| number % BOARDS.len();
    for number in 0..UNUSED_CLAIMS {
        let mut claim = claim(&format!("c{number}"));
        let node = BOARDS[board_of(number)];
        claim["metadata"]["annotations"] = json!({ "volume.kubernetes.io/selected-node": node });
        scene.api.apply(&claims_path(), &claim);
    }
    wait_for_first_copies(scene, UNUSED_CLAIMS);

    let mut seconds = Vec::new();
    for number in 0..UNUSED_CLAIMS {
        let (at, directory) = (board_of(number), format!("*_{NAMESPACE}_c{number}"));
        scene.host(at).shell(&format!("cd {STORAGE}/{directory}; head -c 1M /dev/urandom >last"));

        let began = Instant::now();
        scene.api.delete(&claims_path(), &format!("c{number}"));
        until("the directory is gone", || !has_directory(scene, at, &directory));
        seconds.push(began.elapsed().as_secs());
    }

    wait_until_directories_are_gone(scene);
    let listing = |number| {
        let list = scene.run(&["volume", "list", &format!("{NAMESPACE}/c{number}"), "-o", "json"]);
        serde_json::from_str::<Json>(&list).unwrap()
    };
    let has_last_file =
        |list: &Json| items(&list["generations"]).iter().any(|it| it["bytes"] == 1 << 20);
    let copied = (0..UNUSED_CLAIMS).map(listing).filter(has_last_file).count();
    seconds.sort_unstable();
    scene.note(format!(
        "{copied} of {UNUSED_CLAIMS} got a last copy; the space was free after {} s in the median, and {} s at most",
        seconds[UNUSED_CLAIMS / 2],
        seconds[UNUSED_CLAIMS - 1]
    ));
    // The write races with Kubernetes, and may lose now and then.
    assert!(copied > UNUSED_CLAIMS / 2);

    clean_up(scene);
}
