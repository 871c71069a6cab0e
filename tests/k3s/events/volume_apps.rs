//! The recovery of whole apps with the real provisioner: deleted namespaces, recreated claims, a pod
//! with two claims, an interrupted move, and a cloned card. The owner types what is printed first.

use std::thread;
use std::time::Duration;

use serde_json::{Value as Json, json};

use super::volumes::{ALL_KINDS, VOLUMES, printed_command, run_printed, wait_for_fix};
use crate::api::{is_ready, items};
use crate::apps;
use crate::home::{BOARDS, WORKER, eventually, until};
use crate::scene::Scene;

const NAMESPACES: &str = "/api/v1/namespaces";
const CLAIMS: [&str; 2] = ["data", "log"];

/// Notes the last row of each claim at its start, and then appends a row to both every second.
const LEDGER: &str = r#"trap 'exit 0' TERM
last() { busybox tail -n 1 /$1/rows 2>/dev/null || echo 0; }
row=`last data`; echo "$POD $row `last log`" >/data/start
while :; do let row=row+1; echo $row >>/data/rows; echo $row >>/log/rows; busybox sleep 1; done"#;

/// A StatefulSet with two claims in a namespace of its own.
struct Ledger {
    namespace: &'static str,
    /// The board that it prefers.
    home: usize,
    /// The provisioner's `volumeType`.
    kind: &'static str,
}

impl Ledger {
    fn path(&self, rest: &str) -> String {
        format!("{NAMESPACES}/{}/{rest}", self.namespace)
    }

    fn claim(&self) -> String {
        format!("{}/data", self.namespace)
    }

    fn apply_workload(&self, scene: &Scene<'_>, replicas: u8) {
        let mut pod = apps::template("ledger", BOARDS[self.home]);
        pod["metadata"]["labels"] = json!({ "app": "ledger" });
        let volume = |name| json!({ "name": name, "persistentVolumeClaim": { "claimName": name } });
        pod["spec"]["volumes"] = CLAIMS.map(volume).into();
        let container = &mut pod["spec"]["containers"][0];
        container["volumeMounts"] =
            CLAIMS.map(|name| json!({ "name": name, "mountPath": format!("/{name}") })).into();
        container["command"] = json!(["/bin/busybox", "sh", "-c", LEDGER]);
        container["env"] = json!([{ "name": "POD", "valueFrom": { "fieldRef": { "fieldPath": "metadata.uid" } } }]);
        let mut set = apps::controller("StatefulSet", "ledger", &pod);
        set["spec"]["replicas"] = replicas.into();
        scene.api.apply(&format!("/apis/apps/v1/namespaces/{}/statefulsets", self.namespace), &set);
    }

    /// Applies the manifests, and waits until the app runs without data. Turns backups on.
    fn install(&self, scene: &Scene<'_>) {
        scene.api.apply(NAMESPACES, &apps::object("v1", "Namespace", self.namespace, &json!({})));
        let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
        for name in CLAIMS {
            let mut claim = apps::object("v1", "PersistentVolumeClaim", name, &spec);
            claim["metadata"]["annotations"] = json!({ "volumeType": self.kind });
            scene.api.apply(&self.path("persistentvolumeclaims"), &claim);
        }
        self.apply_workload(scene, 1);
        assert_eq!(self.started(scene), (self.home, 0));
        scene.run(&["volume", "enable"]);
    }

    fn directory(&self, scene: &Scene<'_>) -> String {
        let claim = scene.api.get(&self.path("persistentvolumeclaims/data"));
        let volume =
            scene.api.get(&format!("{VOLUMES}/{}", claim["spec"]["volumeName"].as_str().unwrap()));
        volume["spec"][self.kind]["path"].as_str().unwrap().to_owned()
    }

    /// Waits until the pod runs, and returns its board and the row that both claims had at its start.
    fn started(&self, scene: &Scene<'_>) -> (usize, u64) {
        let (at, rows) = eventually("the ledger runs", || {
            let pod = scene.api.get(&self.path("pods/ledger-0"));
            let at = BOARDS.iter().position(|board| pod["spec"]["nodeName"] == *board);
            let runs = is_ready(&pod) && pod["metadata"]["deletionTimestamp"].is_null();
            let at = at.filter(|_| runs).ok_or_else(|| pod["status"].to_string())?;
            let (_, start) =
                scene.host(at).command(&["cat", &format!("{}/start", self.directory(scene))]);
            let rows = start
                .strip_prefix(pod["metadata"]["uid"].as_str().unwrap())
                .ok_or(start.clone())?;
            Ok::<_, String>((
                at,
                rows.split_whitespace().map(|it| it.parse().unwrap()).collect::<Vec<u64>>(),
            ))
        });
        println!("the ledger has started on {} after the rows {rows:?}", BOARDS[at]);
        assert!(rows[0].abs_diff(rows[1]) <= 1, "the claims are of different instants");
        (at, rows[0])
    }

    fn row(&self, scene: &Scene<'_>, at: usize) -> u64 {
        scene
            .host(at)
            .shell(&format!("tail -n 1 {}/rows", self.directory(scene)))
            .trim()
            .parse()
            .unwrap()
    }

    /// Makes a backup, and returns a row that it contains.
    fn back_up(&self, scene: &Scene<'_>, at: usize) -> u64 {
        let row = self.row(scene, at);
        self.command(scene, "backup", &[]);
        row
    }

    fn command(&self, scene: &Scene<'_>, verb: &str, options: &[&str]) {
        print!("{}", scene.run(&[&["volume", verb, &self.claim()], options].concat()));
    }

    fn generations(&self, scene: &Scene<'_>) -> Vec<String> {
        let list = scene.run(&["volume", "list", &self.claim(), "-o", "json"]);
        let list: Json = serde_json::from_str(&list).unwrap();
        items(&list["generations"]).iter().map(|it| it["number"].to_string()).collect()
    }

    fn stop(&self, scene: &Scene<'_>) {
        self.apply_workload(scene, 0);
        until("the ledger has stopped", || scene.api.get(&self.path("pods/ledger-0")).is_null());
    }

    fn delete(&self, scene: &Scene<'_>) {
        scene.api.delete(NAMESPACES, self.namespace);
        until("the namespace and its volumes are gone", || {
            scene.api.get(&format!("{NAMESPACES}/{}", self.namespace)).is_null()
                && scene
                    .api
                    .list(VOLUMES)
                    .iter()
                    .all(|it| it["spec"]["claimRef"]["namespace"] != self.namespace)
        });
    }

    fn remove(self, scene: &Scene<'_>) {
        self.delete(scene);
        scene.run(&["volume", "enable", "--keep=default"]);
        scene.run(&["volume", "disable"]);
    }
}

/// Adds a second app with a claim of its own to the shop, and returns its directory on `pi-3` once
/// it runs.
fn install_replica(scene: &Scene<'_>, shop: &Ledger) -> String {
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let claim = apps::object("v1", "PersistentVolumeClaim", "replica", &spec);
    scene.api.apply(&shop.path("persistentvolumeclaims"), &claim);
    let mut pod = apps::template("replica", BOARDS[2]);
    pod["metadata"]["labels"] = json!({ "app": "replica" });
    pod["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "replica" } }]);
    let script = "trap 'exit 0' TERM; echo >>/data/starts; while :; do busybox sleep 1; done";
    pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "data", "mountPath": "/data" }]);
    pod["spec"]["containers"][0]["command"] = json!(["/bin/busybox", "sh", "-c", script]);
    let set = apps::controller("StatefulSet", "replica", &pod);
    scene.api.apply("/apis/apps/v1/namespaces/shop/statefulsets", &set);
    until("the replica runs", || is_ready(&scene.api.get(&shop.path("pods/replica-0"))));
    scene.host(2).shell("ls -d /var/lib/rancher/k3s/storage/*_shop_replica").trim().to_owned()
}

/// A namespace with two apps is deleted and comes back, while its replicas are reset all the time.
/// Then one app is installed twice before anything is restored, and the old copies are deleted.
pub fn namespace(scene: &mut Scene<'_>) {
    let shop = Ledger { namespace: "shop", home: 1, kind: "local" };
    shop.install(scene);
    scene.host(1).shell(&format!("head -c 100K /dev/urandom >{}/orders", shop.directory(scene)));
    install_replica(scene, &shop);
    scene.run(&["volume", "backup", "shop/replica"]);
    let copied = shop.back_up(scene, 1);
    shop.delete(scene);
    shop.install(scene);
    let replica = install_replica(scene, &shop);
    let fix = wait_for_fix(scene, "volume-claim-recreated").join(" ");
    scene.host(0).shell("systemd-run --unit=flux sh -c 'while sleep 2; do kubectl -n shop scale statefulset ledger --replicas=1; done'");
    print!("{}", scene.host(0).shell(&format!("k3s-server volume {fix}; systemctl stop flux")));
    assert!(copied <= shop.started(scene).1);
    until("the replica runs with its data", || {
        scene.host(2).shell(&format!("wc -l <{replica}/starts")).trim() == "2"
    });
    let times = |name: &str| {
        [(1, &shop.directory(scene)), (2, &replica)].map(|(at, directory)| {
            scene
                .host(at)
                .shell(&format!("stat -c %Z {directory}{name}"))
                .trim()
                .parse::<u64>()
                .unwrap()
        })
    };
    let (restored, started) = (times(".replaced-*"), times("/start*"));
    assert!(restored.iter().max() <= started.iter().min(), "{restored:?} {started:?}");

    let copied = shop.back_up(scene, 1);
    for _ in 0..2 {
        shop.delete(scene);
        shop.install(scene);
        shop.back_up(scene, 1);
    }
    let (status, output) =
        scene.command(&["volume", "restore", "shop/data", "--from", "shop/data"]);
    assert_eq!(status, 1, "{output}");
    print!("{output}");
    run_printed(scene, &printed_command(&output, false));
    assert!(copied <= shop.started(scene).1);
    scene.host(1).shell(&format!("test -s {}/orders", shop.directory(scene)));
    print!("{}", scene.run(&["volume", "list"]));
    print!("{}", scene.run(&["volume", "forget", "--all", "--yes"]));
    for at in [1, 2] {
        scene.host(at).shell("! ls -d /var/lib/rancher/k3s/storage/*_shop_*.replaced-*");
    }
    shop.remove(scene);
}

/// A claim is created again and gets its data, and then the datastore goes back to before that. The
/// kubelet creates the old volumes' directories, so the app starts empty.
pub fn recreated(scene: &mut Scene<'_>) {
    let till = Ledger { namespace: "till", home: 1, kind: "hostPath" };
    till.install(scene);
    till.back_up(scene, 1);
    scene.run(&["etcd-snapshot", "save", "--name", "first-claim"]);
    let backup = scene
        .host(0)
        .shell("ls -t $(find /var/lib/k3s-server -name 'first-claim-pi-1-*') | head -n 1");
    till.delete(scene);
    till.install(scene);
    till.command(scene, "restore", &["--from", "till/data", "--restart"]);
    till.started(scene);
    let copied = till.row(scene, 1);
    until("the app has rows without a copy", || copied < till.row(scene, 1));
    (0..=WORKER).for_each(|at| scene.may_delete(&ALL_KINDS, at));
    scene.run(&["restore", "--yes", backup.trim()]);
    scene.wait_for_nodes();
    assert_eq!(till.started(scene).1, 0);
    let fix = wait_for_fix(scene, "volume-directory-");
    run_printed(scene, &fix);
    assert!(copied < till.started(scene).1);
    till.remove(scene);
}

/// One claim of a pod goes back to an older generation, and then the pod's board dies.
pub fn two_claims(scene: &mut Scene<'_>) {
    let books = Ledger { namespace: "books", home: WORKER, kind: "local" };
    books.install(scene);
    let first = books.back_up(scene, WORKER);
    let generation = books.generations(scene).pop().unwrap();
    let second = books.back_up(scene, WORKER);
    books.command(scene, "restore", &["--at", &generation, "--restart"]);
    assert!((first..=second).contains(&books.started(scene).1));

    let copied = books.back_up(scene, WORKER);
    scene.cut_power(WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);
    let fix = wait_for_fix(scene, "pods-waiting");
    run_printed(scene, &fix);
    assert!(copied <= books.started(scene).1);
    scene.power_on(WORKER);
    books.remove(scene);
}

/// The destination of a move loses its power, and the app runs on its old board meanwhile.
pub fn interrupted_move(scene: &mut Scene<'_>) {
    let stock = Ledger { namespace: "stock", home: 1, kind: "local" };
    stock.install(scene);
    let log = "/root/move.log";
    scene.host(0).shell(&format!(
        "systemd-run sh -c 'k3s-server volume restore stock/data --to {} --restart >{log} 2>&1; echo status=$? >>{log}'",
        BOARDS[WORKER]
    ));
    let printed = |scene: &Scene<'_>| scene.host(0).command(&["cat", log]).1;
    let staging = "ls -d /var/lib/rancher/k3s/storage/.k3s-server/*.restoring";
    until("the restore has begun", || scene.host(WORKER).command(&["sh", "-c", staging]).0 == 0);
    scene.cut_power(WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);
    wait_for_fix(scene, "volume-restore-waiting");
    let (at, moved) = stock.started(scene);
    until("the app writes again", || moved < stock.row(scene, at));
    stock.stop(scene);
    let last = stock.row(scene, 1);
    scene.power_on(WORKER);
    until("the command ends", || printed(scene).contains("status="));
    print!("{}", printed(scene));
    assert!(printed(scene).contains("status=0"));
    stock.apply_workload(scene, 1);
    assert_eq!(stock.started(scene), (WORKER, last));
    stock.remove(scene);
}

/// A volume shrinks and moves to its receiver, whose card is then copied file by file.
pub fn receiver_and_clone(scene: &mut Scene<'_>) {
    let films = Ledger { namespace: "films", home: 1, kind: "local" };
    films.install(scene);
    scene.run(&["volume", "enable", "--keep=2"]);
    let large = format!("{}/large", films.directory(scene));
    scene.host(1).shell(&format!("head -c 1M /dev/urandom >{large}"));
    films.back_up(scene, 1);
    let promised = films.generations(scene).pop().unwrap();
    scene.host(1).shell(&format!("rm {large}"));
    let list: Json =
        serde_json::from_str(&scene.run(&["volume", "list", "films/data", "-o", "json"])).unwrap();
    let receiver = items(&list["generations"]).last().unwrap()["target"].as_str().unwrap();
    films.command(scene, "restore", &["--to", receiver, "--restart"]);
    let (at, _) = films.started(scene);

    films.stop(scene);
    scene.host(at).shell("cd /var/lib/rancher/k3s; mv storage card; cp -a card storage");
    films.apply_workload(scene, 1);
    films.started(scene);
    films.back_up(scene, at);
    films.back_up(scene, at);
    // A store looks for superseded repositories once a minute.
    thread::sleep(Duration::from_secs(70));
    films.command(scene, "restore", &["--at", &promised, "--restart"]);
    films.started(scene);
    scene.host(at).shell(&format!("test -s {large}"));
    films.remove(scene);
}
