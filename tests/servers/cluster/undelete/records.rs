//! `undelete` from the records of deletions, without a backup unless a test makes one.

use std::collections::BTreeSet;
use std::fs;

use k3s_server::k3s::objects::helm;
use k3s_server::k3s::objects::manifest::Manifest;
use k3s_server::testkit::Random;
use serde_json::{Value as Json, json};

use super::api_server::{ApiServer, ApiState};
use super::{
    ON_DEMAND, PASSWORD, SECRET, assert_exits, object, printed_commands, run_printed, undelete,
};
use crate::cluster::backups::save;
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, until};
use crate::support::seed;

const NEW_PASSWORD: &str = "bmV3";
pub(super) const RELEASE: &str = "sh.helm.release.v1.shop.v1";

/// The value of `data.release` for `{"name":"shop","version":1,"info":{"status":"uninstalling"}}`.
const UNINSTALLING: &str = "SDRzSUFBQUFBQUFDQTZ0V3lrdk1UVld5VWlyT3lDOVEwbEVxU3kwcXpzelBVN0l5\
    MUZIS3pFdkxWN0txVmlvdVNTd3BMUWFxS2MzTHpBTnljbkl5ODlLVmFtc0J3Q25aNHp3QUFBQT0=";

const DEFINITION: &str =
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/accounts.lab.invalid";

/// An object with its key in the datastore.
pub(super) type Stored = (String, Json);

pub(super) fn stored(resource: &str, object: Json) -> Stored {
    let metadata = &object["metadata"];
    let path = match metadata["namespace"].as_str() {
        Some(namespace) => format!("{namespace}/{}", metadata["name"].as_str().unwrap()),
        None => metadata["name"].as_str().unwrap().to_owned(),
    };
    (format!("/registry/{resource}/{path}"), object)
}

pub(super) fn of_release(mut object: Json) -> Json {
    object["metadata"]["annotations"] =
        json!({ helm::RELEASE_NAME: "shop", helm::RELEASE_NAMESPACE: "shop" });
    object
}

pub(super) fn without_namespace(mut object: Json) -> Json {
    object["metadata"].as_object_mut().unwrap().remove("namespace");
    object
}

pub(super) fn secret(name: &str, password: &str) -> Json {
    let mut secret = object("v1", "Secret", name);
    secret["data"] = json!({ "password": password });
    secret
}

fn pod_spec(secret: &str) -> Json {
    json!({ "containers": [{ "envFrom": [{ "secretRef": { "name": secret } }] }] })
}

pub(super) fn deployment(name: &str, secret: &str) -> Json {
    let mut deployment = object("apps/v1", "Deployment", name);
    deployment["spec"] = json!({ "template": { "spec": pod_spec(secret) } });
    deployment
}

pub(super) fn release_secret(status: &str) -> Json {
    let mut secret = object("v1", "Secret", RELEASE);
    secret["metadata"]["labels"] = json!({ "status": status, "version": "1" });
    secret["data"] = json!({ "release": UNINSTALLING });
    secret
}

/// Returns the objects of a release as `helm uninstall` finds them, in the order of their deletion.
pub(super) fn chart(password: &str) -> Vec<Stored> {
    let role = object("rbac.authorization.k8s.io/v1", "ClusterRole", "reader");
    vec![
        stored("deployments", of_release(deployment("web", "db"))),
        stored("clusterroles", of_release(without_namespace(role))),
        stored("secrets", of_release(secret("db", password))),
        stored("secrets", release_secret("uninstalling")),
    ]
}

pub(super) fn create(machine: &Machine, objects: &[Stored]) {
    objects.iter().for_each(|(key, object)| machine.put(key, &object.to_string()));
}

pub(super) fn create_and_delete(machine: &Machine, objects: &[Stored]) {
    create(machine, objects);
    for (key, _) in objects {
        machine.kv().delete(key).unwrap();
    }
}

pub(super) fn started() -> (Machine, ApiServer) {
    let machine = Machine::configured("pi-1", ON_DEMAND).started();
    let api = ApiServer::start(&machine);
    (machine, api)
}

pub(super) fn created(api: &ApiServer) -> Vec<String> {
    let writes = std::mem::take(&mut api.state().writes);
    writes.iter().filter_map(|write| write.strip_prefix("POST ")).map(str::to_owned).collect()
}

pub(super) fn release_in(api: &ApiServer, name: &str) -> Json {
    let secret = &api.state().objects[&format!("/api/v1/namespaces/shop/secrets/{name}")];
    assert_eq!(secret["metadata"]["labels"]["status"], "deployed");
    helm::decode(&Manifest::of_json(secret).unwrap()).unwrap()
}

#[test]
fn uninstalled_chart_comes_back_as_it_was_at_its_deletion_and_not_at_the_backup() {
    let (machine, api) = started();
    create(&machine, &chart(NEW_PASSWORD));
    save(&machine, &[]);
    let mut helm_chart = object("helm.cattle.io/v1", "HelmChart", "shop");
    helm_chart["metadata"]["namespace"] = "kube-system".into();
    helm_chart["spec"] = json!({ "targetNamespace": "shop" });
    let mut other_role =
        without_namespace(object("rbac.authorization.k8s.io/v1", "ClusterRole", "other"));
    other_role["metadata"]["annotations"] = json!({ helm::RELEASE_NAMESPACE: "wiki" });
    let outside =
        [stored("helm.cattle.io/helmcharts", helm_chart), stored("clusterroles", other_role)];
    create_and_delete(&machine, &[chart(PASSWORD), outside.to_vec()].concat());

    assert_exits(&machine, &[], 0, &["k3s-server undelete shop --deletion", "deployments/web"]);
    assert_exits(&machine, &["shop", "--yes"], 0, &["HelmChart: kube-system/shop"]);

    assert_eq!(created(&api), ["reader", "db", RELEASE, "web", "shop"]);
    assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);
    assert_eq!(release_in(&api, RELEASE)["info"]["status"], "deployed");

    assert_exits(&machine, &["shop"], 0, &[]);
    assert_eq!(api.state().writes, [""; 0]);
}

#[test]
fn unmarked_cluster_role_comes_back_with_a_plain_manifest_but_not_with_a_chart() {
    let (machine, api) = started();
    let role = object("rbac.authorization.k8s.io/v1", "ClusterRole", "plain");
    let mut wiki = deployment("wiki", "db");
    wiki["metadata"]["namespace"] = "wiki".into();
    let manifest =
        vec![stored("clusterroles", without_namespace(role)), stored("deployments", wiki)];
    create_and_delete(&machine, &[manifest, chart(PASSWORD)].concat());

    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(created(&api), ["reader", "db", RELEASE, "web"]);
    assert_exits(&machine, &["wiki", "--yes"], 0, &[]);
    assert_eq!(created(&api), ["plain", "wiki"]);
}

#[test]
fn history_that_helm_has_kept_gets_a_deployed_revision() {
    let (machine, api) = started();
    create_and_delete(&machine, &chart(PASSWORD)[..3]);
    let path = format!("/api/v1/namespaces/shop/secrets/{RELEASE}");
    api.state().objects.insert(path.clone(), release_secret("uninstalled"));

    assert_exits(&machine, &["shop", "--yes"], 0, &[]);

    assert_eq!(api.state().objects[&path], release_secret("uninstalled"));
    let release = release_in(&api, "sh.helm.release.v1.shop.v2");
    assert_eq!((&release["version"], &release["info"]["status"]), (&json!(2), &json!("deployed")));
}

/// Returns the state of the API server after a controller has installed the chart again.
fn reinstalled() -> ApiState {
    let mut pod = object("v1", "Pod", "web-1");
    pod["metadata"]["ownerReferences"] = json!([{ "kind": "ReplicaSet", "controller": true }]);
    pod["spec"] = pod_spec("db");
    let mut new_secret = secret("db", NEW_PASSWORD);
    new_secret["data"]["added"] = NEW_PASSWORD.into();

    let mut state = ApiState::default();
    for (path, mut object) in [
        (SECRET.to_owned(), new_secret),
        (format!("/api/v1/namespaces/shop/secrets/{RELEASE}"), release_secret("deployed")),
        ("/apis/apps/v1/namespaces/shop/deployments/web".to_owned(), deployment("web", "db")),
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterroles/reader".to_owned(),
            chart("").remove(1).1,
        ),
        ("/api/v1/namespaces/shop/pods/web-1".to_owned(), pod),
    ] {
        object["metadata"]["uid"] = "reinstalled".into();
        object["metadata"]["resourceVersion"] = "7".into();
        state.objects.insert(path, object);
    }
    state
}

#[test]
fn printed_fix_gives_a_new_installation_its_earlier_secret_after_an_interruption_at_any_write() {
    let (machine, api) = started();
    create_and_delete(&machine, &chart(PASSWORD));
    *api.state() = reinstalled();

    let (status, output) = undelete(&machine, &["shop", "--yes"]);
    assert_eq!((status, api.state().writes.len()), (1, 0), "{output}");
    let [fix] = &printed_commands(&output)[..] else { panic!("{output}") };
    assert_eq!(run_printed(&machine, fix).0, 0);

    let complete = std::mem::take(&mut *api.state());
    assert_eq!(complete.writes, ["POST db-replaced-7", "PATCH db", "DELETE web-1", "PATCH db"]);
    assert_eq!(complete.objects[SECRET]["data"], json!({ "password": PASSWORD }));
    assert_eq!(complete.objects[&format!("{SECRET}-replaced-7")]["data"]["password"], NEW_PASSWORD);

    for writes in 1..complete.writes.len() {
        *api.state() = ApiState { fails_after: Some(writes), ..reinstalled() };
        assert_eq!(run_printed(&machine, fix).0, 1);
        api.state().fails_after = None;
        assert_exits(&machine, &["shop", "--yes"], 1, &["--replace"]);
        assert_eq!(run_printed(&machine, fix).0, 0);
        assert_eq!(api.state().objects, complete.objects, "after {writes} writes");
    }
}

#[test]
fn latest_app_is_chosen_over_a_replaced_config_map_and_each_other_deletion_has_its_option() {
    let (machine, api) = started();
    create_and_delete(&machine, &chart(PASSWORD));
    create_and_delete(&machine, &chart(NEW_PASSWORD));
    let mut generated = object("v1", "ConfigMap", "music-5f7d");
    generated["metadata"]["annotations"] = json!({ helm::RELEASE_NAME: "music" });
    create_and_delete(&machine, &[stored("configmaps", generated)]);

    let (status, output) = undelete(&machine, &["shop", "--yes"]);
    assert_eq!(status, 0, "{output}");
    assert_eq!(created(&api), ["reader", "db", RELEASE, "web"]);
    assert_eq!(api.state().objects[SECRET]["data"]["password"], NEW_PASSWORD);
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(created(&api), [""; 0]);

    let options = output.split("--deletion ").skip(1).map(|rest| rest.split_once(':').unwrap().0);
    let [first_installation, config_map] = Vec::from_iter(options)[..] else { panic!("{output}") };
    assert_exits(&machine, &["shop", "--yes", "--deletion", config_map], 0, &[]);
    assert_eq!(created(&api), ["music-5f7d"]);
    assert_exits(
        &machine,
        &["shop", "--yes", "--replace", "--deletion", first_installation],
        0,
        &[],
    );
    assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);
}

#[test]
fn mistaken_installation_on_a_claim_that_stayed_does_not_displace_the_original_secret() {
    let (machine, api) = started();
    create(
        &machine,
        &[stored("persistentvolumeclaims", object("v1", "PersistentVolumeClaim", "data"))],
    );
    for password in [PASSWORD, NEW_PASSWORD] {
        let mut objects = chart(password);
        let volumes = json!([{ "persistentVolumeClaim": { "claimName": "data" } }]);
        objects[0].1["spec"]["template"]["spec"]["volumes"] = volumes;
        create_and_delete(&machine, &objects);
    }

    for _ in 0..2 {
        assert_exits(&machine, &["shop", "--yes"], 0, &["--deletion"]);
        assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);
    }
}

#[test]
fn secret_that_a_controller_has_generated_again_is_named_and_replaced() {
    let (machine, api) = started();
    create_and_delete(&machine, &[stored("secrets", secret("db", PASSWORD))]);
    *api.state() = reinstalled();

    assert_exits(&machine, &["shop", "--yes"], 1, &["Secret db", "--replace"]);
    assert_exits(&machine, &["shop", "--yes", "--replace"], 0, &[]);
    assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);
}

#[test]
fn secret_that_a_running_app_needs_is_chosen_over_an_app_that_was_deleted_before() {
    let (machine, api) = started();
    create_and_delete(&machine, &chart(NEW_PASSWORD));
    create(&machine, &[stored("deployments", deployment("wiki", "wiki"))]);
    let mut needed = secret("wiki", PASSWORD);
    needed["metadata"]["annotations"] = json!({ helm::RELEASE_NAME: "wiki" });
    let needed = [stored("secrets", needed)];
    create_and_delete(&machine, &needed);

    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(created(&api), ["wiki"]);

    create(&machine, &needed);
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(created(&api), [""; 0]);
}

#[test]
fn custom_resource_comes_back_after_its_definition_and_never_exists_without_its_status() {
    let (machine, api) = started();
    let mut definition = without_namespace(object(
        "apiextensions.k8s.io/v1beta1",
        "CustomResourceDefinition",
        "accounts.lab.invalid",
    ));
    definition["spec"] = json!({
        "group": "lab.invalid", "subresources": { "status": {} }, "versions": [{ "name": "v1", "storage": true }],
    });
    let mut restore = object("lab.invalid/v1", "Account", "once");
    restore["metadata"]["generation"] = 3.into();
    restore["status"] = json!({ "phase": "Finished", "observedGeneration": 1 });
    let objects = [
        stored("lab.invalid/accounts", restore),
        stored("apiextensions.k8s.io/customresourcedefinitions", definition),
    ];
    create_and_delete(&machine, &objects);

    // The stand-in does not serve what is in the datastore, so the command misses the object.
    assert_exits(&machine, &["shop", "--yes"], 1, &["Account once"]);

    assert_eq!(created(&api), ["accounts.lab.invalid"]);
    assert_eq!(api.state().objects[DEFINITION]["apiVersion"], "apiextensions.k8s.io/v1");
    let in_datastore: Json = serde_json::from_str(&machine.value(&objects[0].0)).unwrap();
    assert_eq!(in_datastore["status"], json!({ "phase": "Finished" }));
    assert_eq!(in_datastore["metadata"]["uid"], "new-once");
    assert_eq!(in_datastore["metadata"]["generation"], 3);
}

#[test]
fn custom_resource_that_another_namespace_has_lost_with_the_definition_is_named_with_its_fix() {
    let (machine, api) = started();
    let mut definition =
        object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "accounts.lab.invalid");
    definition = of_release(without_namespace(definition));
    let mut account = object("lab.invalid/v1", "Account", "of-wiki");
    account["metadata"]["namespace"] = "wiki".into();
    let others = vec![
        stored("lab.invalid/accounts", account),
        stored("apiextensions.k8s.io/customresourcedefinitions", definition),
    ];
    create_and_delete(&machine, &[chart(PASSWORD), others].concat());

    let (status, output) = undelete(&machine, &["shop", "--yes"]);

    assert_eq!(status, 1, "{output}");
    for command in printed_commands(&output) {
        assert_eq!(run_printed(&machine, &command).0, 0, "{command}");
    }
    assert!(
        api.state().objects.contains_key("/apis/lab.invalid/v1/namespaces/wiki/accounts/of-wiki")
    );
}

#[test]
fn encrypted_secret_opens_with_the_owners_file_or_a_backups_key_and_is_otherwise_named() {
    let token = "a-long-secret-text";
    let machine = Machine::configured("pi-1", &format!("{ON_DEMAND}token: {token}\n")).started();
    let api = ApiServer::start(&machine);
    let stored_file = |name: &str| {
        fs::read(format!("{}/src/undelete/stored/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    };
    let delete_secret = |file: &str| {
        *api.state() = ApiState::default();
        machine.kv().put_bytes("/registry/secrets/shop/db", &stored_file(file)).unwrap();
        machine.kv().delete("/registry/secrets/shop/db").unwrap();
    };

    delete_secret("secret.aescbc");
    assert_exits(&machine, &["shop", "--yes"], 1, &["secrets/db", "encrypted"]);
    machine.kv().put_bytes("/bootstrap/old", &stored_file("bootstrap")).unwrap();
    save(&machine, &[]);
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);

    delete_secret("secret.secretbox");
    let keys: Json = serde_json::from_slice(&stored_file("encryption-config.json")).unwrap();
    let own_file = machine.dir.join("keys.yaml");
    fs::write(&own_file, serde_yaml::to_string(&keys).unwrap()).unwrap();
    machine
        .set(&format!("kube-apiserver-arg: [encryption-provider-config={}]\n", own_file.display()));
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(api.state().objects[SECRET]["data"]["password"], PASSWORD);
}

#[test]
fn forget_asks_and_then_erases_the_records_of_one_namespace() {
    let (machine, _api) = started();
    let mut of_wiki = secret("db", NEW_PASSWORD);
    of_wiki["metadata"]["namespace"] = "wiki".into();
    create_and_delete(&machine, &[chart(PASSWORD), vec![stored("secrets", of_wiki)]].concat());
    let records = || machine.ctl(&["get", "--prefix", "/k3s-server-deleted/objects/"]);

    assert_exits(&machine, &["shop", "--forget"], 1, &["deployments/web", "--yes"]);
    assert_exits(&machine, &["shop", "--forget", "--dry-run"], 0, &[]);
    assert_mentions(&records(), &[PASSWORD, "reader"]);

    assert_exits(&machine, &["shop", "--forget", "--yes"], 0, &[]);
    let left = records();
    assert!(
        !left.contains(PASSWORD) && !left.contains("reader") && left.contains(NEW_PASSWORD),
        "{left}"
    );
    assert_exits(&machine, &["shop", "--yes"], 1, &["no record"]);
    assert_exits(&machine, &["shop", "--forget", "--yes"], 1, &["no record"]);
}

#[test]
fn deletion_succeeds_while_writes_are_stopped_and_is_recorded_when_they_resume() {
    let machine = Machine::configured(
        "pi-1",
        &format!("{ON_DEMAND}etcd-arg: [quota-backend-bytes=16777216]\n"),
    )
    .started();
    let _api = ApiServer::start(&machine);
    let objects = chart(PASSWORD);
    create(&machine, &objects);
    let mut random = Random::new(1);
    let mut filler = 0;
    while machine.kv().put_bytes(&format!("/filler/{filler}"), &random.noise(1 << 19)).is_ok() {
        filler += 1;
    }
    assert_mentions(&machine.ctl(&["alarm", "list"]), &["NOSPACE"]);

    // The history keeps the app's deletion, and loses the filler, which was deleted before it.
    machine.ctl(&["del", "--prefix", "/filler/"]);
    let revision = machine.kv().delete("/filler").unwrap();
    for (key, _) in &objects {
        machine.kv().delete(key).unwrap();
    }
    machine.ctl(&["compact", "--physical", &revision.to_string()]);
    until("writes resume", || machine.kv().put("/resumed", ""));

    assert_exits(&machine, &["shop", "--dry-run"], 0, &["4 objects"]);
}

/// Like Kubernetes, the test compacts the history only up to an earlier revision: the end of the
/// last app that is recorded, while the next app is half deleted.
#[test]
fn no_app_lacks_an_object_although_leaders_change_and_the_history_is_compacted() {
    const APPS: usize = 5;
    const OBJECTS: usize = 8;
    let mut random = Random::new(seed::from_env("CLUSTER_SEED"));
    let mut cluster = Cluster::of(3, ON_DEMAND);
    let mut expected = BTreeSet::new();
    let mut recorded_until = None;

    for app in 0..APPS {
        let mut objects =
            Vec::from_iter((1..OBJECTS).map(|it| ("secrets", secret(&it.to_string(), PASSWORD))));
        objects.insert(random.index(OBJECTS), ("deployments", deployment("web", "1")));
        let mut keys = Vec::new();
        for (resource, mut object) in objects {
            object["metadata"]["namespace"] = format!("app-{app}").into();
            let (key, object) = stored(resource, object);
            until("the object is stored", || cluster.any().kv().put(&key, &object.to_string()));
            keys.push(key);
        }

        let leader = cluster.leader();
        let survivor = cluster.followers_without(leader)[0];
        let kill_at = random.index(OBJECTS);
        let compact_at = random.index(OBJECTS);
        let mut revision = 0;
        for (index, key) in keys.iter().enumerate() {
            let client = &cluster.machines[survivor];
            revision = until("the object is deleted", || client.kv().delete(key));
            if index == compact_at
                && let Some(earlier) = recorded_until
            {
                client.ctl(&["compact", &format!("{earlier}")]);
            }
            if index == kill_at {
                cluster.machines[leader].kill();
            }
        }
        cluster.machines[leader].up();

        expected.extend(keys);
        let client = &cluster.machines[survivor];
        until("the cursor has passed the app", || {
            let cursor = client.kv().value("/k3s-server/deletion-cursor").unwrap_or_default();
            serde_json::from_str::<Json>(&cursor)
                .is_ok_and(|it| it["revision"].as_i64() > Some(revision))
        });
        recorded_until = Some(revision);
    }

    let listed =
        cluster.any().ctl(&["get", "--prefix", "--keys-only", "/k3s-server-deleted/objects/"]);
    let recorded =
        listed.lines().filter_map(|line| Some(line[line.find("/registry/")?..].to_owned()));
    assert_eq!(Vec::from_iter(recorded).len(), expected.len(), "{listed}");
    let _api = ApiServer::start(cluster.any());
    for app in 0..APPS {
        let namespace = format!("app-{app}");
        assert_exits(
            cluster.any(),
            &[&namespace, "--dry-run"],
            0,
            &[&format!("{namespace}: {OBJECTS} objects")],
        );
    }
}
