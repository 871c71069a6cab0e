//! `undelete` with real servers, backups and a bucket. The tests write the objects into the
//! datastore as JSON, and [`api_server`] takes the place of Kubernetes. The tests in this file
//! have only backups. Those in [`records`] delete the objects, and those in [`controllers`] add the
//! objects of Helm and of add-ons.

mod api_server;
mod controllers;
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

/// Returns a server, an API server that has nothing of the shop, and the name of a backup with it.
fn after_deletion() -> (Machine, ApiServer, String) {
    let machine = Machine::configured("pi-1", ON_DEMAND).started();
    store_shop(&machine);
    let backup = save(&machine, &[]);
    let api = ApiServer::start(&machine);
    (machine, api, backup)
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
    let (machine, api, backup) = after_deletion();
    assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 0, &[]);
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
        assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 1, &[]);
        api.state().fails_after = None;
        assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 0, &[]);

        let state = api.state();
        assert_eq!(state.objects, complete.objects, "after {writes} writes");
        assert_eq!(state.writes.len(), complete.writes.len(), "{:?}", state.writes);
    }
}

#[test]
fn command_is_announced_to_rollouts_while_it_creates_objects() {
    let (machine, api, backup) = after_deletion();
    let announced = || machine.ctl(&["get", "--prefix", "/k3s-server/running-commands/"]);
    let gate = std::sync::Arc::clone(&api.state().write_gate);

    std::thread::scope(|scope| {
        let _delayed = gate.blocking_lock();
        scope.spawn(|| assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 0, &[]));
        until("the command is announced", || announced().contains("undelete"));
    });

    until("the announcement has ended", || announced().is_empty());
}

#[test]
fn existing_objects_stay_as_they_are_and_a_different_one_is_named() {
    let (machine, api, backup) = after_deletion();
    let mut secret = object("v1", "Secret", "db");
    secret["data"] = json!({ "password": "bmV3" });
    secret["metadata"]["uid"] = "recreated".into();
    api.state().objects.insert(SECRET.to_owned(), secret.clone());
    for name in ["a", "b", "c"] {
        let path = format!("/api/v1/namespaces/shop/secrets/{name}");
        api.state().objects.insert(path, object("v1", "Secret", name));
    }

    assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 1, &["Secret db", "--replace"]);

    let state = api.state();
    assert_eq!(state.objects[SECRET], secret);
    assert!(state.writes.contains(&"POST web".to_owned()), "{:?}", state.writes);
}

#[test]
fn refusal_is_reported_and_the_owner_of_a_refused_secret_waits_for_it() {
    let (machine, api, backup) = after_deletion();
    api.state().refused.insert("db".to_owned());

    assert_exits(
        &machine,
        &["shop", "--from", &backup, "--yes"],
        1,
        &["Secret db", ApiState::REFUSAL, "Account owner"],
    );
    assert_eq!(api.state().writes, ["POST shop", "PATCH shop", "POST web", "PATCH web"]);

    api.state().refused.clear();
    assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 0, &[]);
    assert_eq!(api.state().objects[SECRET]["metadata"]["ownerReferences"][0]["uid"], "new-owner");
}

#[test]
fn preview_and_bad_input_change_nothing() {
    let (machine, api, backup) = after_deletion();
    let neighbour = Machine::configured("pi-1", ON_DEMAND).started();
    store_shop(&neighbour);
    let foreign = neighbour.db_dir().join("backups").join(save(&neighbour, &[]));
    let foreign = foreign.to_str().unwrap();

    assert_exits(
        &machine,
        &["shop", "--from", &backup, "--dry-run"],
        0,
        &["Secret: db", "Pod: worker"],
    );
    assert_exits(&machine, &["shop", "--from", &backup], 1, &["Secret: db", "--yes"]);
    assert_exits(&machine, &["Shop/x", "--yes"], 64, &["a-z"]);
    assert_exits(&machine, &["shop", "--yes", "-l", "a b"], 64, &["KEY=VALUE"]);
    assert_exits(&machine, &["shop", "--from", &backup, "--yes", "-l", "app=none"], 1, &[&backup]);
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
    assert_exits(&machine, &["shop", "--yes", "--delete-copies"], 64, &["--forget"]);
    assert_exits(&machine, &["--yes", "--forget"], 64, &["NAMESPACE"]);

    let terminating =
        json!({ "metadata": { "name": "shop", "deletionTimestamp": "2027-01-01T00:00:00Z" } });
    api.state().objects.insert("/api/v1/namespaces/shop".to_owned(), terminating);
    assert_exits(
        &machine,
        &["shop", "--from", &backup, "--yes"],
        1,
        &["kubectl wait --for=delete namespace/shop"],
    );

    assert_eq!(api.state().writes, [""; 0]);
}

#[test]
fn object_of_an_undefined_kind_is_named_and_one_of_an_old_version_comes_back_with_the_rest() {
    let (machine, api, _) = after_deletion();
    store(&machine, "gone.invalid/widgets", &object("gone.invalid/v1", "Widget", "one"));
    store(&machine, "lab.invalid/accounts", &object("lab.invalid/v1beta1", "Account", "old"));
    let backup = save(&machine, &["--name", "widget"]);

    assert_exits(
        &machine,
        &["shop", "--from", &backup, "--yes"],
        1,
        &["Widget one", "CustomResourceDefinition"],
    );

    let state = api.state();
    assert!(state.objects.contains_key(SECRET));
    let account = &state.objects["/apis/lab.invalid/v1/namespaces/shop/accounts/old"];
    assert_eq!(account["apiVersion"], "lab.invalid/v1");
}

#[test]
fn custom_resource_waits_for_the_webhook_of_its_own_app() {
    let (machine, api, backup) = after_deletion();
    api.state().webhook = Some("web".to_owned());

    assert_exits(&machine, &["shop", "--from", &backup, "--yes"], 0, &[]);

    assert_eq!(api.state().objects[SECRET]["metadata"]["ownerReferences"][0]["uid"], "new-owner");
}

#[test]
fn workload_that_cannot_create_its_pods_fails_with_the_reason() {
    let (machine, _api, _) = after_deletion();
    let mut web = object("apps/v1", "Deployment", "web");
    web["spec"] = json!({ "replicas": 1 });
    web["status"] =
        json!({ "conditions": [{ "type": "ReplicaFailure", "message": "no-such-class" }] });
    store(&machine, "deployments", &web);
    let backup = save(&machine, &["--name", "failing"]);

    assert_exits(
        &machine,
        &["shop", "--from", &backup, "--yes"],
        1,
        &["Deployment web", "no-such-class"],
    );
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

    let (status, output) = undelete(&machine, &["shop", "--from", &backup, "--yes"]);

    assert_eq!(status, 1, "{output}");
    let [delete, again] = &printed_commands(&output)[..] else { panic!("{output}") };
    assert_eq!(delete, "kubectl delete configmaps settings --namespace shop");
    assert!(again.contains(&backup), "{again}");
    api.state().objects.remove(path);
    assert_eq!(run_printed(&machine, again).0, 0);
    assert_eq!(api.state().objects[path]["data"]["mode"], "right");
}

#[test]
fn backups_of_another_server_and_of_the_bucket_are_offered_and_read_only_when_named() {
    let storage = Storage::new();
    let cluster = Cluster::of(2, &format!("{ON_DEMAND}{}", storage.lines()));
    let [here, there] = &cluster.machines[..] else { unreachable!() };
    store_shop(here);
    store(here, "configmaps", &object("v1", "ConfigMap", "early"));
    let in_bucket = save(here, &["--name", "first", "--snapshot-compress"]);
    fs::remove_file(here.db_dir().join("backups").join(&in_bucket)).unwrap();
    here.ctl(&["del", "/registry/configmaps/shop/early"]);
    let on_other_server = save(there, &["--name", "second", "--s3=false"]);
    assert_exits(here, &["shop", "--forget", "--yes"], 0, &[]);
    let api = ApiServer::start(here);

    let (status, output) = undelete(here, &["shop", "--yes"]);

    assert_eq!((status, api.state().writes.len()), (1, 0), "{output}");
    let commands = printed_commands(&output);
    for backup in [&on_other_server, &in_bucket] {
        let command = format!("k3s-server undelete shop --from {backup} --dry-run");
        assert!(commands.contains(&command), "{output}");
        let (status, preview) = run_printed(here, &command);
        assert!(status == 0 && preview.contains("Secret: db"), "{preview}");
    }

    assert_exits(here, &["shop", "--yes", "--from", &on_other_server], 0, &[]);
    assert!(api.state().objects.contains_key(SECRET));
    api.state().writes.clear();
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

    assert_exits(here, &["shop", "--yes"], 1, &[&cluster.machines[off].name, &empty]);
    assert_exits(here, &["shop", "--yes", "--from", &empty], 1, &[&empty, "--from"]);
}

#[test]
fn damaged_backup_is_named_and_never_taken_for_one_without_the_app() {
    let (machine, api, backup) = after_deletion();
    let path = machine.db_dir().join("backups").join(&backup);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();

    assert_exits(&machine, &["shop", "--yes", "--from", &backup], 1, &[&backup, "another backup"]);
    assert_eq!(api.state().writes, [""; 0]);
}

#[test]
fn mistyped_namespace_gets_the_names_that_have_records_and_no_backup() {
    let (machine, _api, backup) = after_deletion();
    machine.ctl(&["del", "/registry/secrets/shop/db"]);

    let (status, output) = undelete(&machine, &["shpo", "--yes"]);

    assert!(status == 1 && output.contains("shop?") && !output.contains(&backup), "{output}");
    assert_exits(&machine, &["wiki", "--yes"], 1, &["shop", &backup]);
}

/// The namespace has more than the command keeps in memory, and the command may write no file. It
/// also has more than its records keep, so the backup supplies the rest after its deletion.
#[test]
fn large_namespace_is_read_again_without_scratch_space() {
    const COUNT: usize = 10;
    let (machine, api, _) = after_deletion();
    let content = |number: usize| number.to_string().repeat(500_000) + &"x".repeat(400_000);
    for number in 0..COUNT {
        let mut large = object("v1", "ConfigMap", &format!("large-{number}"));
        store(&machine, "configmaps", &large);
        large["data"] = json!({ "content": content(number) });
        store(&machine, "configmaps", &large);
    }
    let backup = save(&machine, &["--name", "large"]);

    for (source, options) in [("Backup", &["--from", &backup][..]), ("Deletion", &[])] {
        let command = machine.program(&[&["undelete", "shop", "--yes"], options].concat());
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
