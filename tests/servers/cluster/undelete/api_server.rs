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
use serde_json::{Value as Json, json};
use tokio::runtime::{Builder, Runtime};

use crate::support::machine::Machine;

/// The kinds that are served: the path of their group, the kind and the resource.
const KINDS: [(&str, &str, &str); 6] = [
    ("/api/v1", "Namespace", "namespaces"),
    ("/api/v1", "Secret", "secrets"),
    ("/api/v1", "ConfigMap", "configmaps"),
    ("/api/v1", "Pod", "pods"),
    ("/apis/apps/v1", "Deployment", "deployments"),
    ("/apis/lab.invalid/v1", "Account", "accounts"),
];

/// The number of objects in one page of a list, so that a list of three needs a second one.
const PAGE_OBJECTS: usize = 2;

#[derive(Default)]
pub struct ApiState {
    /// The objects by their path.
    pub objects: BTreeMap<String, Json>,
    /// The method and the object's name of each request that has changed something.
    pub writes: Vec<String>,
    /// The number of writes after which no response is valid, as after a power cut.
    pub fails_after: Option<usize>,
    /// The names of the objects that admission refuses.
    pub refused: BTreeSet<String>,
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
            .map(|(_, kind, name)| json!({ "kind": kind, "name": name, "namespaced": *kind != "Namespace" }))
            .collect();
        if !resources.is_empty() {
            return (StatusCode::OK, json!({ "resources": resources }));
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

    fn create(&mut self, collection: &str, manager: &str, mut object: Json) -> (StatusCode, Json) {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let path = format!("{collection}/{name}");
        if self.refused.contains(&name) {
            return (StatusCode::FORBIDDEN, json!({ "message": Self::REFUSAL }));
        }
        if self.objects.contains_key(&path) {
            return (StatusCode::CONFLICT, json!({}));
        }

        self.writes.push(format!("POST {name}"));
        object["metadata"]["uid"] = format!("new-{name}").into();
        object["metadata"]["managedFields"] = json!([{ "manager": manager }]);
        self.objects.insert(path, object.clone());
        (StatusCode::CREATED, object)
    }

    fn patch(&mut self, path: &str, patch: &Json) -> (StatusCode, Json) {
        let metadata = &mut self.objects.get_mut(path).unwrap()["metadata"];
        if metadata["uid"] != patch["metadata"]["uid"] {
            return (StatusCode::CONFLICT, json!({}));
        }
        self.writes.push(format!("PATCH {}", metadata["name"].as_str().unwrap()));
        for (field, value) in patch["metadata"].as_object().unwrap() {
            metadata[field] = value.clone();
        }
        (StatusCode::OK, json!({}))
    }
}

async fn respond(
    State(state): State<Arc<Mutex<ApiState>>>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> (StatusCode, String) {
    let mut state = state.lock().unwrap();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let pairs = uri.query().unwrap_or_default().split('&');
    let query: BTreeMap<_, _> = pairs.filter_map(|pair| pair.split_once('=')).collect();
    let (status, response) = match method {
        _ if state.has_failed() => Default::default(),
        Method::POST => state.create(uri.path(), query["fieldManager"], body),
        Method::PATCH => state.patch(uri.path(), &body),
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
