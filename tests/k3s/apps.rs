//! The workloads of a home cluster. Every board runs one of each kind, so it does not matter which
//! board fails.
//!
//! | pod | controller | notes |
//! |---|---|---|
//! | `web` | Deployment | behind one LoadBalancer Service, with a disruption budget |
//! | `files` | Deployment | has a local volume |
//! | `db` | StatefulSet | |
//! | `job` | Job | fails if its first pod is lost |
//! | `bare` | none | |

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::api::{Api, is_ready, items, name};
use crate::home::{BOARDS, eventually};

pub const IMAGE: &str = "lab.invalid/app:1";
pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
pub const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
pub const WEB_BUDGET: &str = "keep-web";
pub const NODE_PORT: u16 = 30_080;
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const KINDS: usize = 5;

/// The state of one pod.
#[derive(Clone, Debug)]
pub struct Pod {
    pub name: String,
    /// The pod's kind and the board that it belongs on, such as `web@pi-2`.
    pub label: String,
    pub node: String,
    pub is_ready: bool,
    pub is_deleted: bool,
}

impl Pod {
    fn is_at_home(&self) -> bool {
        self.label.ends_with(&format!("@{}", self.node))
    }
}

/// Returns the workloads' pods by uid.
pub fn pods(api: &Api) -> BTreeMap<String, Pod> {
    let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
    let pod = |one: &Json| {
        let (metadata, labels) = (&one["metadata"], &one["metadata"]["labels"]);
        let pod = Pod {
            name: name(one).to_owned(),
            label: format!("{}@{}", text(&labels["app"]), text(&labels["board"])),
            node: text(&one["spec"]["nodeName"]),
            is_ready: is_ready(one),
            is_deleted: metadata["deletionTimestamp"].is_string(),
        };
        (text(&metadata["uid"]), pod)
    };
    api.list(&format!("{PODS}?labelSelector=board")).iter().map(pod).collect()
}

/// Returns a pod template that prefers this board.
pub fn template(app: &str, board: &str) -> Json {
    let there = json!({ "matchExpressions": [on(board)] });
    let arguments: &[&str] = if app == "web" { &["serve"] } else { &[] };
    json!({
        "metadata": { "labels": { "app": app, "board": board } },
        "spec": {
            "affinity": { "nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 100, "preference": there }],
            } },
            "containers": [{ "name": "app", "image": IMAGE, "args": arguments }],
        },
    })
}

fn on(board: &str) -> Json {
    json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [board] })
}

pub fn object(version: &str, kind: &str, name: &str, spec: &Json) -> Json {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
}

pub fn controller(kind: &str, name: &str, template: &Json) -> Json {
    let selector = json!({ "matchLabels": template["metadata"]["labels"] });
    object("apps/v1", kind, name, &json!({ "selector": selector, "template": template }))
}

/// Sets how many pods of `web` must stay available.
pub fn budget(api: &Api, available: usize) {
    guard(api, WEB_BUDGET, &json!({ "app": "web" }), available);
}

/// Creates or changes a PodDisruptionBudget for the pods with these labels.
pub fn guard(api: &Api, name: &str, labels: &Json, available: usize) {
    let spec = json!({ "minAvailable": available, "selector": { "matchLabels": labels } });
    api.apply(BUDGETS, &object("policy/v1", "PodDisruptionBudget", name, &spec));
}

pub fn is_cordoned(api: &Api, node: &str) -> bool {
    api.get(&format!("/api/v1/nodes/{node}"))["spec"]["unschedulable"] == true
}

/// A Deployment with one replica that exists only during one event.
pub struct ExtraApp {
    api: Api,
    app: &'static str,
    uid: Json,
}

impl ExtraApp {
    /// Starts the app with an optional volume source, and waits until it is ready on `board`.
    pub fn start(
        api: &Api,
        app: &'static str,
        board: &str,
        strategy: &str,
        volume: Option<Json>,
    ) -> Self {
        let mut pod = template(app, board);
        pod["metadata"]["labels"] = json!({ "app": app });
        if let Some(mut volume) = volume {
            volume["name"] = "data".into();
            pod["spec"]["volumes"] = json!([volume]);
            pod["spec"]["containers"][0]["volumeMounts"] =
                json!([{ "name": "data", "mountPath": "/data" }]);
        }
        let mut deployment = controller("Deployment", app, &pod);
        deployment["spec"]["strategy"] = json!({ "type": strategy });
        api.apply(DEPLOYMENTS, &deployment);
        let uid = eventually(app, || {
            let pods = api.list(&format!("{PODS}?labelSelector=app={app}"));
            for pod in &pods {
                match pod["spec"]["nodeName"].as_str() {
                    Some(node) if node != board => api.delete(PODS, name(pod)),
                    Some(_) if is_ready(pod) => return Ok(pod["metadata"]["uid"].clone()),
                    _ => {}
                }
            }
            Err(pods)
        });
        Self { api: api.clone(), app, uid }
    }

    /// Asserts that the first pod was never deleted, waits until it is ready, and removes the app.
    pub fn assert_kept_and_remove(self) {
        eventually(self.app, || {
            let pods = self.api.list(&format!("{PODS}?labelSelector=app={}", self.app));
            let first = pods.iter().find(|pod| pod["metadata"]["uid"] == self.uid);
            let kept = first.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
            let kept = kept.unwrap_or_else(|| panic!("the pod of {} was deleted", self.app));
            if is_ready(kept) { Ok(()) } else { Err(kept["status"].clone()) }
        });
        self.api.delete(DEPLOYMENTS, self.app);
    }
}

/// Creates the Service and the budget of `web`.
pub fn serve(api: &Api) {
    let ports = json!([{ "port": 80, "targetPort": 8080, "nodePort": NODE_PORT }]);
    let spec = json!({ "type": "LoadBalancer", "selector": { "app": "web" }, "ports": ports });
    api.apply("/api/v1/namespaces/default/services", &object("v1", "Service", "web", &spec));
    budget(api, 1);
}

/// Returns the name of the image that ServiceLB's pods use.
pub fn image_of_service_lb(api: &Api) -> String {
    eventually("ServiceLB", || {
        let sets = api.list("/apis/apps/v1/namespaces/kube-system/daemonsets");
        let image =
            sets.first().map(|set| &set["spec"]["template"]["spec"]["containers"][0]["image"]);
        image.and_then(Json::as_str).map(str::to_owned).ok_or("no DaemonSet")
    })
}

fn with_volume(api: &Api, board: &str) -> Json {
    let (name, size) = (format!("files-{board}"), json!({ "storage": "1Gi" }));
    let volume = json!({
        "capacity": size, "accessModes": ["ReadWriteOnce"], "storageClassName": name,
        "local": { "path": "/srv" },
        "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on(board)] }] } },
    });
    api.apply("/api/v1/persistentvolumes", &object("v1", "PersistentVolume", &name, &volume));
    let claim = json!({ "accessModes": ["ReadWriteOnce"], "storageClassName": name, "resources": { "requests": size } });
    let mut claim = object("v1", "PersistentVolumeClaim", &name, &claim);
    claim["metadata"]["annotations"] = json!({ "k3s-server.io/backup": "false" });
    api.apply(CLAIMS, &claim);
    let mut files = template("files", board);
    files["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": name } }]);
    files["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "data", "mountPath": "/data" }]);
    files
}

fn make(api: &Api, board: &str) {
    let named = |app| format!("{app}-{board}");
    api.apply(DEPLOYMENTS, &controller("Deployment", &named("web"), &template("web", board)));
    api.apply(DEPLOYMENTS, &controller("Deployment", &named("files"), &with_volume(api, board)));
    let db = controller("StatefulSet", &named("db"), &template("db", board));
    api.apply("/apis/apps/v1/namespaces/default/statefulsets", &db);
    let mut job = template("job", board);
    job["spec"]["restartPolicy"] = "Never".into();
    let job = json!({ "backoffLimit": 0, "template": job });
    api.apply(JOBS, &object("batch/v1", "Job", &named("job"), &job));
    let mut bare = object("v1", "Pod", &named("bare"), &template("bare", board)["spec"]);
    bare["metadata"]["labels"] = json!({ "app": "bare", "board": board });
    // The default ServiceAccount may not exist yet, and a request that timed out may have succeeded.
    let path = format!("{PODS}/{}", named("bare"));
    eventually(&path, || {
        let found = api.get(&path);
        if found.is_null() { api.call("POST", PODS, &bare) } else { Ok(found) }
    });
}

/// Creates and deletes pods until each one runs on its own board.
pub fn put_in_order(api: &Api) {
    let mut rounds = 0..;
    eventually("every pod on its board", || {
        let pods = pods(api);
        let is_well = |pod: &&Pod| pod.is_ready && pod.is_at_home() && !pod.is_deleted;
        let unwell: Vec<_> = pods.values().filter(|pod| !is_well(pod)).collect();
        if unwell.is_empty() && pods.len() == KINDS * BOARDS.len() {
            return Ok(());
        }
        if rounds.next().is_some_and(|round| round % 10 == 0) {
            for pod in unwell.iter().filter(|pod| !pod.node.is_empty() && !pod.is_at_home()) {
                api.must("DELETE", &format!("{PODS}/{}", pod.name), &Json::Null);
            }
            for job in
                api.list(JOBS).iter().filter(|it| !items(&it["status"]["conditions"]).is_empty())
            {
                api.must(
                    "DELETE",
                    &format!("{JOBS}/{}?propagationPolicy=Background", name(job)),
                    &Json::Null,
                );
            }
            BOARDS.iter().for_each(|board| make(api, board));
        }
        Err(format!("{} pods; {unwell:?}", pods.len()))
    });
}
