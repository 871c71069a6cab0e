//! What happens to an app's volume: its card dies, it moves, and its old board returns.

use std::time::Instant;

use serde_json::{Value as Json, json};

use crate::api::{is_ready, name};
use crate::apps::{self, CLAIMS, PODS};
use crate::home::{self, BOARDS, WORKER, eventually, until};
use crate::scene::Scene;

const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const ALL_KINDS: [&str; 5] = ["web", "files", "db", "job", "bare"];

/// A StatefulSet with a `local-path` volume. At each start it copies the file `note` to `seen`.
struct Notes {
    app: &'static str,
    volume: String,
    path: String,
}

impl Notes {
    /// Starts the app on a board, writes a note, and waits for the first scheduled backup.
    fn start(scene: &Scene<'_>, app: &'static str, at: usize) -> Self {
        let size = json!({ "storage": "1Gi" });
        let mut claim = apps::object(
            "v1",
            "PersistentVolumeClaim",
            app,
            &json!({
                "accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
                "resources": { "requests": size },
            }),
        );
        claim["metadata"]["annotations"] =
            json!({ "volume.kubernetes.io/selected-node": BOARDS[at] });
        scene.api.apply(CLAIMS, &claim);
        if scene.api.get("/apis/storage.k8s.io/v1/storageclasses/local-path").is_null() {
            provision(scene, app, at);
        }
        let volume = eventually("the claim is bound", || {
            let claim = scene.api.get(&format!("{CLAIMS}/{app}"));
            claim["spec"]["volumeName"].as_str().map(str::to_owned).ok_or(claim)
        });
        let path = scene.api.get(&format!("{VOLUMES}/{volume}"))["spec"]["local"]["path"].clone();
        let notes = Self { app, volume, path: path.as_str().unwrap().to_owned() };
        notes.write(scene, at, "first");
        let mut pod = apps::template(app, BOARDS[at]);
        pod["metadata"]["labels"] = json!({ "app": app });
        pod["spec"]["volumes"] =
            json!([{ "name": "data", "persistentVolumeClaim": { "claimName": app } }]);
        let container = &mut pod["spec"]["containers"][0];
        container["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
        container["command"] =
            json!(["/bin/busybox", "sh", "-c", "busybox cp /data/note /data/seen; exec /app"]);
        scene.api.apply(SETS, &apps::controller("StatefulSet", app, &pod));
        notes.runs_with(scene, at, "first");
        assert!(scene.run(&["status"]).contains(&format!("default/{app}")), "it has no copy yet");
        scene.run(&["volume", "enable"]);
        until("the first backup", || notes.listed(scene)["has_copy"] == true);
        notes
    }

    fn listed(&self, scene: &Scene<'_>) -> Json {
        let list: Json =
            serde_json::from_str(&scene.run(&["volume", "list", "-o", "json"])).unwrap();
        list["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["name"] == self.volume)
            .unwrap()
            .clone()
    }

    fn write(&self, scene: &Scene<'_>, at: usize, note: &str) {
        scene.host(at).shell(&format!("cd {}; printf {note} >note; sync note", self.path));
    }

    /// Waits until the app is ready on a board, and has read this note there.
    fn runs_with(&self, scene: &Scene<'_>, at: usize, note: &str) {
        eventually("the app runs with its data", || {
            let pod = scene.api.get(&format!("{PODS}/{}-0", self.app));
            let (_, seen) = scene.host(at).command(&["cat", &format!("{}/seen", self.path)]);
            let is_there = pod["spec"]["nodeName"] == BOARDS[at] && is_ready(&pod);
            if is_there && seen == note { Ok(()) } else { Err((seen, pod["status"].clone())) }
        });
    }

    /// Runs `volume restore`, and notes the time until the app runs.
    fn restore(&self, scene: &mut Scene<'_>, arguments: &[&str], at: usize, note: &str) {
        let began = Instant::now();
        print!("{}", scene.run(&[&["volume", "restore"], arguments].concat()));
        self.runs_with(scene, at, note);
        scene.note(format!("runs {} s after `volume restore`", began.elapsed().as_secs()));
    }

    /// Deletes the app and its claim, checks that the copies stay, and turns backups off.
    fn remove(self, scene: &Scene<'_>) {
        let has_provisioner = self.volume.starts_with("pvc-");
        scene.api.delete(SETS, self.app);
        scene.api.delete(CLAIMS, self.app);
        if !has_provisioner {
            scene.api.delete(VOLUMES, &self.volume);
        }
        until("the volume is deleted", || {
            scene.api.list(VOLUMES).iter().all(|it| name(it) != self.volume)
        });
        assert_eq!(self.listed(scene)["has_copy"], true);
        print!("{}", scene.run(&["volume", "list"]));
        scene.run(&["volume", "disable"]);
    }
}

/// Creates the volume as local-path-provisioner does, in a lab that lacks its image.
fn provision(scene: &Scene<'_>, app: &str, at: usize) {
    let path = format!("/var/lib/rancher/k3s/storage/{app}_default_{app}");
    scene.host(at).shell(&format!("mkdir -m 777 -p {path}; chmod 700 {path}/.."));
    let node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [BOARDS[at]] });
    let mut volume = apps::object(
        "v1",
        "PersistentVolume",
        app,
        &json!({
            "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
            "claimRef": { "namespace": "default", "name": app }, "local": { "path": path },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [node] }] } },
        }),
    );
    volume["metadata"]["annotations"] =
        json!({ "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" });
    scene.api.apply(VOLUMES, &volume);
}

/// A server's card dies. The pod waits on the new card until the operator restores its volume.
pub fn dead_card(scene: &mut Scene<'_>) {
    let at = 1;
    let notes = Notes::start(scene, "diary", at);
    notes.write(scene, at, "second");
    print!("{}", scene.run(&["volume", "backup"]));
    scene.cut_power(at);
    scene.may_delete(&ALL_KINDS, at);
    let file = scene.run(&["config", "new-board", BOARDS[at]]);
    scene.new_card(at);
    home::configure(scene.host(at), at, false, &file);
    until("K3s is ready", || scene.host(at).command(&["systemctl", "is-active", "k3s"]).0 == 0);
    scene.wait_for_nodes();
    assert_ne!(scene.host(at).command(&["test", "-e", &notes.path]).0, 0);
    notes.restore(scene, &[], at, "second");
    print!("{}", scene.run(&["volume", "backup"]));
    notes.remove(scene);
}

/// The worker dies, and its app moves to a server. The worker returns with data that has no copy.
pub fn move_and_return(scene: &mut Scene<'_>) {
    let (notes, to) = (Notes::start(scene, "ledger", WORKER), 2);
    let arguments = [notes.app, "--to", BOARDS[to]];
    let (status, output) = scene.command(&[&["volume", "restore"], &arguments[..]].concat());
    assert_eq!(status, 1, "a running app must not move: {output}");
    notes.write(scene, WORKER, "uncopied");
    scene.cut_power(WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);
    until("the worker is confirmed down", || {
        let node = scene.api.get(&format!("/api/v1/nodes/{}", BOARDS[WORKER]));
        let is_away = scene.conditions().iter().any(|condition| condition["id"] == "worker-away");
        is_away && node["spec"]["taints"].to_string().contains("board.k3s-server.io/off")
    });
    notes.restore(scene, &arguments, to, "first");
    notes.write(scene, to, "newer");

    scene.power_on(WORKER);
    let kept = format!("cat {0}.replaced-*/note && test ! -e {0}", notes.path);
    until("the old data is renamed", || {
        scene.host(WORKER).command(&["sh", "-c", &kept]) == (0, "uncopied".to_owned())
    });
    scene.wait_for_nodes();
    assert_eq!(scene.host(to).shell(&format!("cat {}/note", notes.path)), "newer");
    print!("{}", scene.run(&["volume", "backup"]));
    print!("{}", scene.run(&["volume", "list", notes.app]));
    notes.remove(scene);
}
