//! `undelete` with real servers, backups and a bucket. The tests write the objects into the
//! datastore as JSON, and [`api_server`] takes the place of Kubernetes. The tests in this file
//! have only backups, and those in [`records`] delete the objects.

mod api_server;
mod records;

use std::fs;

use serde_json::{Value as Json, json};

use self::api_server::{ApiServer, ApiState};
use super::backups::save;
use super::storage::Storage;
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, until};
use crate::support::process::{CommandResult, behind};

/// Settings with which only the test makes backups, and each stays where it was made.
const ON_DEMAND: &str = "etcd-disable-snapshots: true\nbackup-copies: 0\n";

const PASSWORD: &str = "b3BlbnNlc2FtZQ==";
const SECRET: &str = "/api/v1/namespaces/shop/secrets/db";

fn object(version: &str, kind: &str, name: &str) -> Json {
    let metadata = json!({
        "name": name, "namespace": "shop", "uid": format!("old-{name}"),
        "managedFields": [{ "manager": "helm", "time": "2020-01-01T00:00:00Z" }],
    });
    json!({ "apiVersion": version, "kind": kind, "metadata": metadata })
}

fn store(machine: &Machine, resource: &str, object: &Json) {
    let name = object["metadata"]["name"].as_str().unwrap();
    machine.put(&format!("/registry/{resource}/shop/{name}"), &object.to_string());
}

/// Stores an app whose custom resource owns a Secret and a pod.
fn store_shop(machine: &Machine) {
    let namespace =
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "shop" } });
    machine.put("/registry/namespaces/shop", &namespace.to_string());
    store(machine, "lab.invalid/accounts", &object("lab.invalid/v1", "Account", "owner"));
    store(machine, "deployments", &object("apps/v1", "Deployment", "web"));

    let owners = json!([{ "apiVersion": "lab.invalid/v1", "kind": "Account", "name": "owner", "uid": "old-owner", "controller": true }]);
    let mut secret = object("v1", "Secret", "db");
    secret["metadata"]["ownerReferences"] = owners.clone();
    secret["data"] = json!({ "password": PASSWORD });
    store(machine, "secrets", &secret);
    let mut pod = object("v1", "Pod", "worker");
    pod["metadata"]["ownerReferences"] = owners;
    store(machine, "pods", &pod);
}

/// Returns a server with a backup of the shop, and an API server that has nothing of it.
fn after_deletion() -> (Machine, ApiServer) {
    let machine = Machine::configured("pi-1", ON_DEMAND).started();
    store_shop(&machine);
    save(&machine, &[]);
    let api = ApiServer::start(&machine);
    (machine, api)
}

fn undelete(machine: &Machine, arguments: &[&str]) -> (i32, String) {
    let (status, output) = machine.command(&[&["undelete"], arguments].concat());
    assert!(!output.contains(PASSWORD), "{output}");
    (status, output)
}

#[track_caller]
fn assert_exits(machine: &Machine, arguments: &[&str], expected: i32, data: &[&str]) {
    let (status, output) = undelete(machine, arguments);
    assert_eq!(status, expected, "{output}");
    assert_mentions(&output, data);
}

/// Returns the commands in the fix at the end of an output.
fn printed_commands(output: &str) -> Vec<String> {
    let fix = output.rsplit_once("fix:").unwrap().1;
    let commands = fix.split('`').skip(1).step_by(2);
    commands.map(|command| Vec::from_iter(command.split_whitespace()).join(" ")).collect()
}

/// Runs an `undelete` as it was printed, and confirms it.
fn run_printed(machine: &Machine, command: &str) -> (i32, String) {
    let arguments = command.strip_prefix("k3s-server undelete ").unwrap();
    undelete(machine, &Vec::from_iter(arguments.split(' ').chain(["--yes"])))
}

#[test]
fn command_finishes_the_job_after_an_interruption_at_any_write() {
    let (machine, api) = after_deletion();
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    let complete = std::mem::take(&mut *api.state());
    let created: Vec<_> =
        complete.writes.iter().filter_map(|it| it.strip_prefix("POST ")).collect();
    assert_eq!(created, ["shop", "db", "owner", "web"]);
    let secret = &complete.objects[SECRET];
    assert_eq!(secret["data"]["password"], PASSWORD);
    assert_eq!(secret["metadata"]["ownerReferences"][0]["uid"], "new-owner");
    assert_eq!(secret["metadata"]["managedFields"][0]["manager"], "helm");

    for writes in 1..=complete.writes.len() {
        *api.state() = ApiState { fails_after: Some(writes), ..ApiState::default() };
        assert_exits(&machine, &["shop", "--yes"], 1, &[]);
        api.state().fails_after = None;
        assert_exits(&machine, &["shop", "--yes"], 0, &[]);

        let state = api.state();
        assert_eq!(state.objects, complete.objects, "after {writes} writes");
        assert_eq!(state.writes.len(), complete.writes.len(), "{:?}", state.writes);
    }
}

#[test]
fn command_is_announced_to_rollouts_while_it_creates_objects() {
    let (machine, api) = after_deletion();
    let announced = || machine.ctl(&["get", "--prefix", "/k3s-server/running-commands/"]);
    let gate = std::sync::Arc::clone(&api.state().write_gate);

    std::thread::scope(|scope| {
        let _delayed = gate.blocking_lock();
        scope.spawn(|| assert_exits(&machine, &["shop", "--yes"], 0, &[]));
        until("the command is announced", || announced().contains("undelete"));
    });

    until("the announcement has ended", || announced().is_empty());
}

#[test]
fn existing_objects_stay_as_they_are_and_a_different_one_is_named() {
    let (machine, api) = after_deletion();
    let mut secret = object("v1", "Secret", "db");
    secret["data"] = json!({ "password": "bmV3" });
    secret["metadata"]["uid"] = "recreated".into();
    api.state().objects.insert(SECRET.to_owned(), secret.clone());
    for name in ["a", "b", "c"] {
        let path = format!("/api/v1/namespaces/shop/secrets/{name}");
        api.state().objects.insert(path, object("v1", "Secret", name));
    }

    assert_exits(&machine, &["shop", "--yes"], 1, &["Secret db", "--replace"]);

    let state = api.state();
    assert_eq!(state.objects[SECRET], secret);
    assert!(state.writes.contains(&"POST web".to_owned()), "{:?}", state.writes);
}

#[test]
fn refusal_is_reported_and_the_owner_of_a_refused_secret_waits_for_it() {
    let (machine, api) = after_deletion();
    api.state().refused.insert("db".to_owned());

    assert_exits(
        &machine,
        &["shop", "--yes"],
        1,
        &["Secret db", ApiState::REFUSAL, "Account owner"],
    );
    assert_eq!(api.state().writes, ["POST shop", "PATCH shop", "POST web", "PATCH web"]);

    api.state().refused.clear();
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    assert_eq!(api.state().objects[SECRET]["metadata"]["ownerReferences"][0]["uid"], "new-owner");
}

#[test]
fn preview_and_bad_input_change_nothing() {
    let (machine, api) = after_deletion();
    let neighbour = Machine::configured("pi-1", ON_DEMAND).started();
    store_shop(&neighbour);
    let foreign = neighbour.db_dir().join("backups").join(save(&neighbour, &[]));
    let foreign = foreign.to_str().unwrap();

    assert_exits(&machine, &["shop", "--dry-run"], 0, &["Secret: db", "Pod: worker"]);
    assert_exits(&machine, &["shop"], 1, &["Secret: db", "--yes"]);
    assert_exits(&machine, &["shpo", "--yes"], 1, &["shop?"]);
    assert_exits(&machine, &["Shop/x", "--yes"], 64, &["a-z"]);
    assert_exits(&machine, &["shop", "--yes", "-l", "a b"], 64, &["KEY=VALUE"]);
    assert_exits(&machine, &["shop", "--yes", "-l", "app=none"], 1, &["--dry-run"]);
    assert_exits(&machine, &["shop", "--yes", "--from", "none"], 1, &["etcd-snapshot ls"]);
    assert_exits(&machine, &["shop", "--yes", "--from", foreign], 1, &[foreign, "--token="]);
    let token = format!("--token={}", neighbour.token().trim());
    assert_exits(
        &machine,
        &["shop", "--yes", "--from", foreign, &token],
        1,
        &["k3s-server restore"],
    );

    assert_exits(&machine, &["shop", "--yes", "--deletion", "7"], 1, &["--dry-run"]);
    assert_exits(&machine, &["shop", "--yes", "--forget", "--replace"], 64, &["--forget"]);
    assert_exits(&machine, &["--yes", "--forget"], 64, &["NAMESPACE"]);

    let terminating =
        json!({ "metadata": { "name": "shop", "deletionTimestamp": "2027-01-01T00:00:00Z" } });
    api.state().objects.insert("/api/v1/namespaces/shop".to_owned(), terminating);
    assert_exits(&machine, &["shop", "--yes"], 1, &["kubectl wait --for=delete namespace/shop"]);

    assert_eq!(api.state().writes, [""; 0]);
}

#[test]
fn object_of_an_undefined_kind_is_named_and_one_of_an_old_version_comes_back_with_the_rest() {
    let (machine, api) = after_deletion();
    store(&machine, "gone.invalid/widgets", &object("gone.invalid/v1", "Widget", "one"));
    store(&machine, "lab.invalid/accounts", &object("lab.invalid/v1beta1", "Account", "old"));
    save(&machine, &["--name", "widget"]);

    assert_exits(&machine, &["shop", "--yes"], 1, &["Widget one", "CustomResourceDefinition"]);

    let state = api.state();
    assert!(state.objects.contains_key(SECRET));
    let account = &state.objects["/apis/lab.invalid/v1/namespaces/shop/accounts/old"];
    assert_eq!(account["apiVersion"], "lab.invalid/v1");
}

#[test]
fn custom_resource_waits_for_the_webhook_of_its_own_app() {
    let (machine, api) = after_deletion();
    api.state().webhook = Some("web".to_owned());

    assert_exits(&machine, &["shop", "--yes"], 0, &[]);

    assert_eq!(api.state().objects[SECRET]["metadata"]["ownerReferences"][0]["uid"], "new-owner");
}

#[test]
fn workload_that_cannot_create_its_pods_fails_with_the_reason() {
    let (machine, _api) = after_deletion();
    let mut web = object("apps/v1", "Deployment", "web");
    web["spec"] = json!({ "replicas": 1 });
    web["status"] =
        json!({ "conditions": [{ "type": "ReplicaFailure", "message": "no-such-class" }] });
    store(&machine, "deployments", &web);
    save(&machine, &["--name", "failing"]);

    assert_exits(&machine, &["shop", "--yes"], 1, &["Deployment web", "no-such-class"]);
}

#[test]
fn edited_object_is_named_and_the_printed_commands_bring_its_earlier_content_back() {
    let machine = Machine::configured("pi-1", ON_DEMAND).started();
    let mut settings = object("v1", "ConfigMap", "settings");
    settings["data"] = json!({ "mode": "right" });
    store(&machine, "configmaps", &settings);
    let backup = save(&machine, &[]);
    let api = ApiServer::start(&machine);
    let path = "/api/v1/namespaces/shop/configmaps/settings";
    settings["data"]["mode"] = "wrong".into();
    api.state().objects.insert(path.to_owned(), settings);

    let (status, output) = undelete(&machine, &["shop", "--yes"]);

    assert_eq!(status, 1, "{output}");
    let [delete, again] = &printed_commands(&output)[..] else { panic!("{output}") };
    assert_eq!(delete, "kubectl delete configmaps settings --namespace shop");
    assert!(again.contains(&backup), "{again}");
    api.state().objects.remove(path);
    assert_eq!(run_printed(&machine, again).0, 0);
    assert_eq!(api.state().objects[path]["data"]["mode"], "right");
}

#[test]
fn newest_backup_with_the_app_is_found_on_another_server_and_older_ones_in_the_bucket() {
    let storage = Storage::new();
    let cluster = Cluster::of(2, &format!("{ON_DEMAND}{}", storage.lines()));
    let [here, there] = &cluster.machines[..] else { unreachable!() };
    store_shop(here);
    store(here, "configmaps", &object("v1", "ConfigMap", "early"));
    let in_bucket = save(here, &["--name", "first", "--snapshot-compress"]);
    fs::remove_file(here.db_dir().join("backups").join(&in_bucket)).unwrap();
    here.ctl(&["del", "/registry/configmaps/shop/early"]);
    let on_other_server = save(there, &["--name", "second", "--s3=false"]);
    store(here, "configmaps", &object("v1", "ConfigMap", "generated"));
    for resource in ["deployments", "secrets", "pods", "lab.invalid/accounts"] {
        here.ctl(&["del", "--prefix", &format!("/registry/{resource}/")]);
    }
    assert_exits(here, &["shop", "--forget", "--yes"], 0, &[]);
    let without_app = save(here, &["--name", "third"]);
    let api = ApiServer::start(here);

    let (status, output) = undelete(here, &["shop", "--yes"]);

    assert_eq!(status, 0, "{output}");
    assert!(output.lines().next().unwrap().contains(&on_other_server), "{output}");
    assert!(!output.contains(&without_app), "{output}");
    assert!(api.state().objects.contains_key(SECRET));

    // The same command again must not go on to what was deleted before that backup.
    api.state().writes.clear();
    assert_exits(here, &["shop", "--yes"], 0, &[&on_other_server]);
    assert_eq!(api.state().writes, [""; 0]);

    assert_exits(here, &["shop", "--yes", "--from", &in_bucket], 0, &[]);
    assert_eq!(api.state().writes, ["POST early", "PATCH early"]);
}

#[test]
fn server_that_is_off_is_not_taken_for_one_without_backups() {
    let mut cluster = Cluster::of(3, ON_DEMAND);
    let off = cluster.followers()[0];
    let leader = cluster.leader();
    let empty = save(&cluster.machines[leader], &[]);
    store_shop(&cluster.machines[off]);
    save(&cluster.machines[off], &[]);
    cluster.machines[off].kill();
    let here = &cluster.machines[leader];
    let _api = ApiServer::start(here);

    let (status, output) = undelete(here, &["shop", "--yes"]);

    assert!(status == 1 && !output.contains("--restart"), "{output}");
    assert_mentions(&output, &[&cluster.machines[off].name, "`k3s-server status`"]);
    assert_exits(here, &["shop", "--yes", "--from", &empty], 1, &[&empty, "--from"]);
}

#[test]
fn damaged_backup_is_named_and_never_taken_for_one_without_the_app() {
    let (machine, api) = after_deletion();
    let newest = save(&machine, &["--name", "newest"]);
    let path = machine.db_dir().join("backups").join(&newest);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();

    assert_exits(&machine, &["shop", "--yes", "--from", &newest], 1, &[&newest]);
    assert_eq!(api.state().writes, [""; 0]);
    assert_exits(&machine, &["wiki", "--yes"], 1, &[&newest]);
    assert_exits(&machine, &["shop", "--yes"], 0, &[&newest]);
}

/// The namespace has more than the command keeps in memory, and the command may write no file. It
/// also has more than its records keep, so the backup supplies the rest after its deletion.
#[test]
fn large_namespace_is_read_again_without_scratch_space() {
    const COUNT: usize = 10;
    let (machine, api) = after_deletion();
    let content = |number: usize| number.to_string().repeat(500_000) + &"x".repeat(400_000);
    for number in 0..COUNT {
        let mut large = object("v1", "ConfigMap", &format!("large-{number}"));
        store(&machine, "configmaps", &large);
        large["data"] = json!({ "content": content(number) });
        store(&machine, "configmaps", &large);
    }
    save(&machine, &["--name", "large"]);

    for source in ["Backup", "Deletion"] {
        let command = machine.program(&["undelete", "shop", "--yes"]);
        let output = CommandResult::of(&mut behind(&["prlimit", "--fsize=0"], &command)).done();

        assert!(output.starts_with(source), "{output}");
        let state = std::mem::take(&mut *api.state());
        for number in 0..COUNT {
            let large =
                &state.objects[&format!("/api/v1/namespaces/shop/configmaps/large-{number}")];
            assert!(large["data"]["content"] == content(number), "large-{number}");
        }
        machine.ctl(&["del", "--prefix", "/registry/"]);
    }
}
