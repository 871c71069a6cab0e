//! A stand-in for Kubernetes' API server, with as much of its protocol as `undelete` uses. It
//! validates nothing and has no controllers, so `make test-k3s` covers what Kubernetes accepts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use http::{Method, StatusCode, Uri};
use k3s_server::k3s::objects::manifest::Manifest;
use serde_json::{Value as Json, json};
use tokio::runtime::{Builder, Runtime};

use crate::support::machine::Machine;

/// The kinds that are served: the path of their group, the kind and the resource.
const KINDS: [(&str, &str, &str); 14] = [
    ("/api/v1", "Namespace", "namespaces"),
    ("/api/v1", "Secret", "secrets"),
    ("/api/v1", "ConfigMap", "configmaps"),
    ("/api/v1", "ServiceAccount", "serviceaccounts"),
    ("/api/v1", "PersistentVolume", "persistentvolumes"),
    ("/api/v1", "PersistentVolumeClaim", "persistentvolumeclaims"),
    ("/api/v1", "Pod", "pods"),
    ("/apis/apps/v1", "Deployment", "deployments"),
    ("/apis/lab.invalid/v1", "Account", "accounts"),
    ("/apis/helm.cattle.io/v1", "HelmChart", "helmcharts"),
    ("/apis/helm.cattle.io/v1", "HelmChartConfig", "helmchartconfigs"),
    ("/apis/helm.toolkit.fluxcd.io/v2", "HelmRelease", "helmreleases"),
    ("/apis/rbac.authorization.k8s.io/v1", "ClusterRole", "clusterroles"),
    ("/apis/apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions"),
];

const CLUSTER_SCOPED: [&str; 4] =
    ["Namespace", "PersistentVolume", "ClusterRole", "CustomResourceDefinition"];

/// The number of objects in one page of a list, so that a list of three needs a second one.
const PAGE_OBJECTS: usize = 2;

#[derive(Default)]
pub struct ApiState {
    /// The objects by their path.
    pub objects: BTreeMap<String, Json>,
    /// The method and the object's name of each request that has changed something.
    pub writes: Vec<String>,
    /// The number of times that the pods of a namespace were listed.
    pub pod_lists: usize,
    /// The number of writes after which no response is valid, as after a power cut.
    pub fails_after: Option<usize>,
    /// The names of the objects that admission refuses.
    pub refused: BTreeSet<String>,
    /// The name of the Deployment without which the webhook for Accounts does not respond.
    pub webhook: Option<String>,
    /// A lock that delays all writes while a test holds it.
    pub write_gate: Arc<tokio::sync::Mutex<()>>,
}

impl ApiState {
    pub const REFUSAL: &str = "denied-by-policy";

    fn has_failed(&self) -> bool {
        self.fails_after.is_some_and(|limit| self.writes.len() >= limit)
    }

    fn get(&self, path: &str, offset: usize) -> (StatusCode, Json) {
        let resources: Vec<_> = KINDS
            .iter()
            .filter(|(group, ..)| *group == path)
            .map(|(_, kind, name)| json!({ "kind": kind, "name": name, "namespaced": !CLUSTER_SCOPED.contains(kind) }))
            .collect();
        if !resources.is_empty() {
            return (StatusCode::OK, json!({ "resources": resources }));
        }

        if path == "/apis/lab.invalid" {
            return (StatusCode::OK, json!({ "versions": [{ "groupVersion": "lab.invalid/v1" }] }));
        }

        if KINDS.iter().any(|(.., name)| path.ends_with(&format!("/{name}"))) {
            let is_member = |key: &str| key.rsplit_once('/').is_some_and(|it| it.0 == path);
            let all = self.objects.iter().filter(|(key, _)| is_member(key));
            let items: Vec<_> =
                all.map(|(_, object)| object).skip(offset).take(PAGE_OBJECTS).collect();
            let next =
                if items.is_empty() { String::new() } else { (offset + items.len()).to_string() };
            return (StatusCode::OK, json!({ "metadata": { "continue": next }, "items": items }));
        }
        match self.objects.get(path) {
            Some(object) => (StatusCode::OK, object.clone()),
            None => (StatusCode::NOT_FOUND, json!({})),
        }
    }

    fn create(&mut self, collection: &str, query: &Query<'_>, body: &[u8]) -> (StatusCode, Json) {
        let manifest = Manifest::read(body).unwrap();
        let name = &manifest.metadata.name;
        let path = format!("{collection}/{name}");
        if self.refused.contains(name) {
            return (StatusCode::FORBIDDEN, json!({ "message": Self::REFUSAL }));
        }
        let is_down = |webhook: &String| !self.writes.contains(&format!("POST {webhook}"));
        if collection.ends_with("/accounts") && self.webhook.as_ref().is_some_and(is_down) {
            return (
                StatusCode::INTERNAL_SERVER_ERROR,
                json!({ "message": "failed calling webhook" }),
            );
        }
        if self.objects.contains_key(&path) {
            return (StatusCode::CONFLICT, json!({}));
        }

        // The only object that the tests store as protobuf is a Secret.
        let mut object = manifest.json();
        if object.is_null() {
            object = json!({ "metadata": { "name": name }, "data": manifest.secret_data() });
        }
        if collection.ends_with("/accounts") {
            object.as_object_mut().unwrap().remove("status");
        }
        object["metadata"]["uid"] = format!("new-{name}").into();
        object["metadata"]["managedFields"] = json!([{ "manager": query["fieldManager"] }]);
        if !query.contains_key("dryRun") {
            self.writes.push(format!("POST {name}"));
            self.objects.insert(path, object.clone());
        }
        (StatusCode::CREATED, object)
    }

    fn patch(&mut self, path: &str, query: &Query<'_>, patch: &Json) -> (StatusCode, Json) {
        let Some(object) = self.objects.get_mut(path) else {
            return (StatusCode::NOT_FOUND, json!({}));
        };
        let uid = &patch["metadata"]["uid"];
        if uid.is_string() && *uid != object["metadata"]["uid"] {
            return (StatusCode::CONFLICT, json!({}));
        }

        self.writes.push(format!("PATCH {}", object["metadata"]["name"].as_str().unwrap()));
        merge(object, patch);
        if let Some(manager) = query.get("fieldManager") {
            object["metadata"]["managedFields"] = json!([{ "manager": manager }]);
        }
        (StatusCode::OK, json!({}))
    }

    fn delete(&mut self, path: &str) -> (StatusCode, Json) {
        self.objects.remove(path).unwrap();
        self.writes.push(format!("DELETE {}", path.rsplit('/').next().unwrap()));
        (StatusCode::OK, json!({}))
    }
}

type Query<'a> = BTreeMap<&'a str, &'a str>;

/// Applies a JSON merge patch.
fn merge(target: &mut Json, patch: &Json) {
    let Some(fields) = patch.as_object() else { return target.clone_from(patch) };
    for (name, value) in fields {
        if !value.is_null() {
            merge(&mut target[name], value);
        } else if let Some(target) = target.as_object_mut() {
            target.remove(name);
        }
    }
}

async fn respond(
    State(state): State<Arc<Mutex<ApiState>>>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> (StatusCode, String) {
    if method != Method::GET {
        let gate = Arc::clone(&state.lock().unwrap().write_gate);
        drop(gate.lock().await);
    }

    let mut state = state.lock().unwrap();
    let pairs = uri.query().unwrap_or_default().split('&');
    let query: BTreeMap<_, _> = pairs.filter_map(|pair| pair.split_once('=')).collect();
    if uri.path().ends_with("/pods") && query.get("continue").is_none_or(|it| it.is_empty()) {
        state.pod_lists += 1;
    }
    let (status, response) = match method {
        _ if state.has_failed() => Default::default(),
        Method::POST => state.create(uri.path(), &query, &body),
        Method::PATCH => state.patch(uri.path(), &query, &serde_json::from_slice(&body).unwrap()),
        Method::DELETE => state.delete(uri.path()),
        _ => {
            state.get(uri.path(), query.get("continue").and_then(|it| it.parse().ok()).unwrap_or(0))
        }
    };
    if state.has_failed() {
        (StatusCode::OK, String::new())
    } else {
        (status, response.to_string())
    }
}

/// A server on loopback that runs until it is dropped.
pub struct ApiServer {
    state: Arc<Mutex<ApiState>>,
    _runtime: Runtime,
}

impl ApiServer {
    /// Starts the server, and gives a machine the kubeconfig that K3s would write for it.
    pub fn start(machine: &Machine) -> Self {
        let listener = TcpListener::bind((machine.address, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();

        let tls = machine.tls_dir();
        let kubeconfig = json!({
            "clusters": [{ "cluster": { "server": format!("http://{address}"), "certificate-authority": tls.join("ca.crt") } }],
            "users": [{ "user": { "client-certificate": tls.join("client.crt"), "client-key": tls.join("client.key") } }],
        });
        let data_dir = machine.dir.join("k3s");
        fs::create_dir_all(data_dir.join("server/cred")).unwrap();
        fs::write(data_dir.join("server/cred/admin.kubeconfig"), kubeconfig.to_string()).unwrap();
        machine.set(&format!("data-dir: {}\n", data_dir.display()));

        let state = Arc::<Mutex<ApiState>>::default();
        let router = Router::new().fallback(respond).layer(DefaultBodyLimit::disable());
        let router = router.with_state(Arc::clone(&state));
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(async move {
            axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), router).await
        });
        Self { state, _runtime: runtime }
    }

    pub fn state(&self) -> MutexGuard<'_, ApiState> {
        self.state.lock().unwrap()
    }
}
