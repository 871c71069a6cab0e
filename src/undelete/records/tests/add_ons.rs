//! Tests of the recorder beside Helm, and beside add-ons that delete objects all the time.

use serde_json::{Value as Json, json};

use super::{HOUR, MINUTE, Server, WRITE_LIMIT, registry};
use crate::records::format::{self, Deletion};
use crate::records::groups::ROUTINE_MIN;
use crate::records::steps::Recorder;

/// Stores a custom resource, and returns its key.
fn custom(server: &Server, resource: &str, namespace: &str, name: &str, owners: &Json) -> String {
    let group = resource.split_once('/').unwrap().0;
    let metadata = json!({ "name": name, "namespace": namespace, "ownerReferences": owners });
    let object =
        json!({ "apiVersion": format!("{group}/v1"), "kind": "Any", "metadata": metadata });

    let key = registry::key(resource, namespace, name);
    server.put(&key, object.to_string());
    key
}

fn owned_by(kind: &str) -> Json {
    json!([{ "apiVersion": "v1", "kind": kind, "name": "a" }])
}

#[test]
fn what_common_add_ons_delete_causes_no_write() {
    let mut server = Server::new();
    let keys = [
        custom(&server, "cilium.io/ciliumendpoints", "shop", "a", &owned_by("Pod")),
        custom(&server, "cilium.io/ciliumidentities", "", "4711", &json!([])),
        custom(&server, "reports.kyverno.io/ephemeralreports", "shop", "a", &json!([])),
        custom(&server, "wgpolicyk8s.io/policyreports", "shop", "a", &owned_by("Service")),
        custom(&server, "scan.invalid/reports", "shop", "a", &owned_by("ConfigMap")),
    ];

    keys.iter().for_each(|key| server.delete(key));
    assert_eq!(server.pass(1), 0);
}

#[test]
fn owned_secret_begins_a_deletion_and_another_owned_object_only_joins_one() {
    let mut server = Server::new();
    let owned = json!({ "metadata": { "ownerReferences": owned_by("Cluster") } });
    let alone = server.create("configmaps", "shop/alone", owned.clone());
    let secret = server.create("secrets", "shop/password", owned.clone());
    let settings = server.create("configmaps", "shop/settings", owned);

    server.delete_all(&[alone, secret, settings]);

    assert_eq!(server.names(), ["settings password"]);
}

#[test]
fn custom_resource_that_another_has_adopted_is_recorded_only_beside_it() {
    let mut server = Server::new();
    let owners = json!([{ "apiVersion": "cluster.x-k8s.io/v1", "kind": "Cluster", "name": "a" }]);
    let keys = [
        custom(&server, "longhorn.io/snapshots", "home", "alone", &owners),
        custom(&server, "cluster.x-k8s.io/clusters", "home", "a", &json!([])),
        custom(&server, "cluster.x-k8s.io/machinedeployments", "home", "adopted", &owners),
    ];

    server.delete_all(&keys);

    assert_eq!(server.names(), ["a adopted"]);
}

#[test]
fn namespace_with_an_operators_app_does_not_join_the_app_that_it_has_replaced() {
    let mut server = Server::new();
    server.create("namespaces", "home", json!({}));
    server.delete_all(&server.install("home", "db", "a"));
    server.pass(HOUR);

    let cluster = custom(&server, "db.invalid/clusters", "home", "db", &json!([]));
    let metadata = json!({ "deletionTimestamp": "2027-01-01T00:00:00Z" });
    let namespace = server.create("namespaces", "home", json!({ "metadata": metadata }));
    server.delete_all(&[cluster, namespace]);

    assert_eq!(server.groups().len(), 2);
}

#[test]
fn claims_that_an_add_on_deletes_all_the_time_are_no_apps() {
    let mut server = Server::new();
    let owned = json!({ "metadata": { "ownerReferences": owned_by("PipelineRun") } });
    let delete_claim = |server: &mut Server, name: usize, object: &Json| {
        let claim = server.create(registry::CLAIMS, &format!("ci/{name}"), object.clone());
        server.delete_all(&[claim]);
        server.pass(11 * MINUTE);
    };
    let apps = |server: &Server| server.groups().iter().filter(|group| group.is_app()).count();

    delete_claim(&mut server, 0, &json!({}));
    delete_claim(&mut server, 1, &owned);
    assert_eq!(apps(&server), 2);

    for name in 2..=ROUTINE_MIN {
        delete_claim(&mut server, name, &owned);
    }
    assert_eq!(apps(&server), 1);
}

/// The limit has room for about 120 deletions, and three programs make 180.
#[test]
fn routines_of_unknown_add_ons_displace_only_their_own_deletions() {
    let mut server = Server::new();
    server.recorder = Recorder::new(1 << 20, WRITE_LIMIT, server.state.instant);
    let of_runner = json!({ "metadata": { "ownerReferences": owned_by("Runner") } });
    server.delete_all(&[server.create("secrets", "runners/password", json!({}))]);
    server.pass(2 * MINUTE);
    server.delete_all(&[custom(&server, "db.invalid/clusters", "home", "db", &json!([]))]);

    for run in 0..60 {
        server.pass(10 * MINUTE + 1);
        let name = format!("run-{run}");
        let keys = [
            custom(&server, "scan.invalid/reports", &name, "report", &json!([])),
            custom(&server, "ci.invalid/runs", "home", &name, &json!([])),
            server.create("secrets", &format!("runners/{name}"), of_runner.clone()),
        ];
        server.delete_all(&keys);
    }

    let names = server.names();
    assert!(names.len() < 130, "{}", names.len());
    assert_eq!(names[..2], ["password", "db"]);
}

#[test]
fn last_deployed_revision_of_an_interrupted_upgrade_is_recorded() {
    let mut server = Server::new();
    let mut keys = Vec::new();
    for (number, status) in [(1, "superseded"), (2, "deployed"), (3, "pending-upgrade")] {
        let labels = json!({ "metadata": { "labels": { "status": status } } });
        keys.push(server.create("secrets", &format!("a/sh.helm.release.v1.a.v{number}"), labels));
    }

    server.delete_all(&keys);

    assert_eq!(server.names(), ["sh.helm.release.v1.a.v2 sh.helm.release.v1.a.v3"]);
}

#[test]
fn claim_that_is_deleted_alone_no_longer_names_the_deletion_that_was_undone() {
    let mut server = Server::new();
    let key = format::volume_key("pv-home-shop");
    let is_named =
        |server: &Server| server.store.read().unwrap().get(key.as_bytes(), None).unwrap().is_some();
    let claim = server.claim_with_copy("home", "shop");
    server.delete_all(&[server.install("home", "shop", "a"), vec![claim]].concat());
    assert!(is_named(&server));

    let undone = Deletion { undeleted_at: Some(1), ..server.groups()[0].first().clone() };
    server.put(&undone.index_key(), serde_json::to_vec(&undone).unwrap());
    server.install("home", "shop", "a");
    let claim = server.claim_with_copy("home", "shop");
    server.pass(HOUR);
    server.delete_all(&[claim]);

    assert!(!is_named(&server));
}
