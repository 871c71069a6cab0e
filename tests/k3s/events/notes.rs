//! The app with one volume that several events back up and restore.

use std::time::Instant;

use serde_json::{Value as Json, json};

use super::volumes::{VOLUMES, provision};
use crate::api::{is_ready, name};
use crate::apps::{self, CLAIMS, PODS};
use crate::home::{BOARDS, eventually, until};
use crate::scene::Scene;

const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";

/// A StatefulSet with a `local-path` volume. At each start it copies the file `note` to `seen`.
pub struct Notes {
    pub app: &'static str,
    pub volume: String,
    pub path: String,
}

impl Notes {
    /// Starts the app on a board, writes a note, and waits for the first scheduled backup.
    pub fn start(scene: &Scene<'_>, app: &'static str, at: usize) -> Self {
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
        // An earlier event may have turned the default off.
        if scene.run(&["volume", "list"]).contains("Volume backups are off") {
            scene.run(&["volume", "enable"]);
        }
        until("the first backup with the note", || {
            let listed = notes.listed(scene);
            listed["has_copy"] == true && listed["copies"][0]["bytes"] != 0
        });
        notes
    }

    pub fn listed(&self, scene: &Scene<'_>) -> Json {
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

    pub fn write(&self, scene: &Scene<'_>, at: usize, note: &str) {
        scene.host(at).shell(&format!("cd {}; printf {note} >note; sync note", self.path));
    }

    /// Waits until the app is ready on a board, and has read this note there.
    pub fn runs_with(&self, scene: &Scene<'_>, at: usize, note: &str) {
        eventually("the app runs with its data", || {
            let pod = scene.api.get(&format!("{PODS}/{}-0", self.app));
            let (_, seen) = scene.host(at).command(&["cat", &format!("{}/seen", self.path)]);
            let is_there = pod["spec"]["nodeName"] == BOARDS[at] && is_ready(&pod);
            if is_there && seen == note { Ok(()) } else { Err((seen, pod["status"].clone())) }
        });
    }

    /// Runs `volume restore`, and notes the time until the app runs.
    pub fn restore(&self, scene: &mut Scene<'_>, arguments: &[&str], at: usize, note: &str) {
        let began = Instant::now();
        print!("{}", scene.run(&[&["volume", "restore"], arguments].concat()));
        self.runs_with(scene, at, note);
        scene.note(format!("runs {} s after `volume restore`", began.elapsed().as_secs()));
    }

    /// Stops or starts the app, and waits until a stopped one is gone.
    pub fn scale(&self, scene: &Scene<'_>, replicas: u8) {
        scene
            .host(0)
            .shell(&format!("kubectl scale statefulset {} --replicas={replicas}", self.app));
        until("the app has stopped", || {
            0 < replicas || scene.api.get(&format!("{PODS}/{}-0", self.app)).is_null()
        });
    }

    /// Deletes the app and its claim, checks that the copies stay, and turns backups off.
    pub fn remove(self, scene: &Scene<'_>) {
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
