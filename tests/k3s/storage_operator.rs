//! A fake storage operator that treats its PodDisruptionBudget as Longhorn does.
//!
//! Longhorn runs an instance manager on every node and guards it with a budget. It deletes the
//! budget only when the node is cordoned, no volume is attached there any more, and the node does
//! not hold the last replica of a volume. Here the pod `db` of the node has the volume attached.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::api::{Api, is_ready};
use crate::apps::{self, BUDGETS, PODS};
use crate::home::until;

/// The name of the guarded pod, and that of its budget.
pub const MANAGER: &str = "instance-manager";
pub const BUDGET: &str = "keep-storage";

pub const OWNERS: &str = "/api/v1/namespaces/default/configmaps";

/// Creates a ConfigMap in place of an operator's custom resource, and returns the reference that
/// makes it a pod's controller.
pub fn owner(api: &Api, name: &str) -> Json {
    api.apply(
        OWNERS,
        &json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name } }),
    );
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "name": name, "controller": true,
        "uid": api.get(&format!("{OWNERS}/{name}"))["metadata"]["uid"],
    })
}

pub struct StorageOperator {
    api: Api,
    stop: mpsc::Sender<()>,
    controller: JoinHandle<()>,
}

impl StorageOperator {
    /// Starts the instance manager on a node, and returns when its budget is in force.
    pub fn start(api: &Api, node: &'static str, has_last_replica: bool) -> Self {
        let mut pod = apps::object("v1", "Pod", MANAGER, &apps::template(MANAGER, node)["spec"]);
        pod["spec"]["nodeName"] = node.into();
        pod["metadata"]["labels"] = json!({ "app": MANAGER });
        pod["metadata"]["ownerReferences"] = json!([owner(api, MANAGER)]);
        api.apply(PODS, &pod);
        until("the instance manager is ready", || is_ready(&api.get(&format!("{PODS}/{MANAGER}"))));
        apps::guard(api, BUDGET, &json!({ "app": MANAGER }), 1);

        let ((stop, stopped), client) = (mpsc::channel(), api.clone());
        let controller = thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                let is_attached =
                    |pod: &apps::Pod| pod.node == node && pod.label.starts_with("db@");
                if apps::is_cordoned(&client, node)
                    && !apps::pods(&client).values().any(is_attached)
                    && !has_last_replica
                {
                    return client.delete(BUDGETS, BUDGET);
                }
            }
        });
        Self { api: api.clone(), stop, controller }
    }

    /// Removes the operator. Returns whether its pod had been evicted.
    pub fn remove(self) -> bool {
        drop(self.stop);
        self.controller.join().unwrap();
        let pod: Json = self.api.get(&format!("{PODS}/{MANAGER}"));
        for (collection, name) in [(BUDGETS, BUDGET), (PODS, MANAGER), (OWNERS, MANAGER)] {
            self.api.delete(collection, name);
        }
        pod.is_null() || pod["metadata"]["deletionTimestamp"].is_string()
    }
}
