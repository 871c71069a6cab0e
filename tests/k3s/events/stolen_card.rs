//! A server's card is stolen. The owner types the commands of docs/stolen-card.md, which this event
//! reads from that page.

use std::fs;

use serde_json::{Value as Json, json};

use super::card_credentials::CardCredentials;
use super::notes::Notes;
use super::settings::apply;
use super::volumes::ALL_KINDS;
use crate::api::{Api, is_ready, name};
use crate::apps::{self, CLAIMS, DEPLOYMENTS};
use crate::clients::Clients;
use crate::home::{self, BOARDS, CONFIG, WORKER, eventually, until};
use crate::scene::Scene;
use crate::system::host::Host;
use crate::system::layout::root;

/// The server on which the owner types, the other remaining server, and the stolen one.
const FIRST: usize = 0;
const SECOND: usize = 1;
const STOLEN: usize = 2;

const REMAINING_SERVERS: [usize; 2] = [FIRST, SECOND];
const REMAINING_BOARDS: [usize; 3] = [FIRST, SECOND, WORKER];

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const SECRET: &str = "kept";
const SECRET_VALUE: &str = "aGlkZGVu";

/// A file in the volume of the worker's app `files`.
const WORKER_FILE: &str = "/srv/kept";

pub fn stolen_card(scene: &mut Scene<'_>) {
    let notes = Notes::start(scene, "will", STOLEN);
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": { "name": SECRET },
        "data": { "word": SECRET_VALUE },
    });
    scene.api.apply(SECRETS, &secret);
    scene.host(WORKER).write(WORKER_FILE, "kept");
    let objects_before = object_ids(&scene.api);
    let card = CardCredentials::copy(scene.host(STOLEN), &remaining_servers(scene));
    let access_before = card.access_to(&remaining_servers(scene));
    let list_before = server_list(scene);
    (0..BOARDS.len()).for_each(|at| scene.may_delete(&ALL_KINDS, at));
    scene.cut_power(STOLEN);
    until("the server is missed", || scene.has_condition("server-away"));

    prepare(scene);
    replace_keys_of_k3s(scene);
    replace_keys_of_datastore(scene);
    reconnect_clients(scene);
    finish(scene);
    scene.note_duration();
    scene.wait_for_hash_on_worker();

    let access_after = card.access_to(&remaining_servers(scene));
    let keys_in_use = card.keys_in_use(&remaining_servers(scene));
    println!("  before: {access_before:#?}\n  after: {access_after:#?}\n  keys: {keys_in_use:?}");

    give_new_card(scene, &list_before);
    notes.restore(scene, &["--restart"], STOLEN, "first");
    print!("{}", scene.run(&["volume", "backup", notes.app]));

    assert_eq!(access_before.refused, [""; 0], "these attempts prove nothing");
    assert_eq!(access_after.accepted, [""; 0]);
    assert_eq!(keys_in_use, [""; 0]);
    assert_eq!(object_ids(&scene.api), objects_before);
    assert_eq!(scene.host(WORKER).run(&["cat", WORKER_FILE]), "kept");
    for at in home::SERVERS {
        let read = ["kubectl", "get", "secret", SECRET, "-o=jsonpath={.data.word}"];
        assert_eq!(scene.host(at).run(&read), SECRET_VALUE);
    }

    scene.api.delete(SECRETS, SECRET);
    notes.remove(scene);
    for at in REMAINING_BOARDS {
        scene.host(at).run(&["rm", "-r", "/var/lib/k3s-server.old-keys"]);
    }
    apps::put_in_order(&scene.api);
}

fn remaining_servers<'a>(scene: &'a Scene<'_>) -> [&'a Host; 2] {
    REMAINING_SERVERS.map(|at| scene.host(at))
}

/// Returns the uids of the Deployments, the claims and the Secret, which change if an object is
/// created again.
fn object_ids(api: &Api) -> Vec<Json> {
    let mut objects = [api.list(DEPLOYMENTS), api.list(CLAIMS)].concat();
    objects.push(api.get(&format!("{SECRETS}/{SECRET}")));
    objects.iter().map(|object| object["metadata"]["uid"].clone()).collect()
}

/// Returns the commands of a numbered step of the page, with the answer to their question.
fn commands_of(step: u32) -> String {
    let page = fs::read_to_string(root().join("docs/stolen-card.md")).unwrap();
    let (_, rest) = page.split_once(&format!("\n{step}. ")).unwrap();
    let (text, rest) = rest.split_once("```sh\n").unwrap();
    assert!(!text.contains(&format!("\n{}. ", step + 1)), "step {step} has no commands");
    let (commands, _) = rest.split_once("```").unwrap();

    commands
        .replace("member remove ", "member remove --yes ")
        .replace(" restore ", " restore --yes ")
}

/// Types a step on these boards, and returns the output.
fn run_step(scene: &Scene<'_>, step: u32, boards: &[usize]) -> String {
    let commands = commands_of(step);
    let mut output = String::new();
    for &at in boards {
        println!("  step {step} on {} after {} s", BOARDS[at], scene.began.elapsed().as_secs());
        output += &scene.host(at).run(&["timeout", "1800", "sh", "-ec", &commands]);
    }
    print!("{output}");
    output
}

/// Returns the line `cluster-servers` of the first server's file.
fn server_list(scene: &Scene<'_>) -> String {
    scene.host(FIRST).run(&["grep", "^cluster-servers:", CONFIG]).trim().to_owned()
}

fn prepare(scene: &Scene<'_>) {
    run_step(scene, 2, &[FIRST]);

    let file = scene.host(FIRST).run(&["cat", CONFIG]);
    let file = file.replace(&server_list(scene), "cluster-servers: [pi-1.lan, pi-2.lan]");
    assert_eq!(apply(scene, &file).0, 0);
    scene.host(FIRST).shell("openssl rand -hex 16 >/run/new-token");
    run_step(scene, 3, &[FIRST]);
}

fn replace_keys_of_k3s(scene: &Scene<'_>) {
    run_step(scene, 4, &[SECOND]);
    run_step(scene, 5, &[FIRST]);
    eventually("the Secrets have the new key", || {
        let (_, status) = scene.host(FIRST).command(&["k3s", "secrets-encrypt", "status"]);
        if status.contains("Stage: reencrypt_finished") { Ok(()) } else { Err(status) }
    });
    run_step(scene, 6, &[FIRST]);
    run_step(scene, 7, &[FIRST]);
}

fn replace_keys_of_datastore(scene: &Scene<'_>) {
    run_step(scene, 8, &[WORKER, SECOND, FIRST]);
    run_step(scene, 9, &REMAINING_SERVERS);
    wait_for_members(scene);

    let output = run_step(scene, 10, &[FIRST]);
    assert!(output.contains("The datastore keeps its CA"), "{output}");

    wait_for_members(scene);
    run_step(scene, 11, &REMAINING_SERVERS);
    run_step(scene, 12, &[WORKER]);
}

fn wait_for_members(scene: &Scene<'_>) {
    eventually("both servers are members", || {
        let (status, list) = scene.command(&["member", "list"]);
        let has_both = status == 0 && list.contains("leader") && list.contains("follower");
        if has_both { Ok(()) } else { Err(list) }
    });
}

/// Gives the event's clients the new CA and certificate, as a new kubeconfig would.
fn reconnect_clients(scene: &mut Scene<'_>) {
    let addresses = scene.api.addresses.clone();
    scene.api = Api::of(scene.host(FIRST), addresses.clone());
    scene.clients = Clients::start(&scene.api, addresses);
}

fn finish(scene: &Scene<'_>) {
    for at in REMAINING_BOARDS {
        home::wait_for_k3s(scene.host(at), at);
        let path = format!("/api/v1/nodes/{}", BOARDS[at]);
        until("the Node is ready", || is_ready(&scene.api.get(&path)));
    }
    run_step(scene, 13, &[FIRST]);

    // The new pods of these add-ons run only if their service accounts work with the new keys.
    for addon in scene.setup.images.iter().flat_map(|_| ["coredns", "local-path-provisioner"]) {
        until(addon, || {
            let pods = scene.api.list("/api/v1/namespaces/kube-system/pods");
            pods.iter().any(|pod| name(pod).starts_with(addon) && is_ready(pod))
        });
    }
    run_step(scene, 14, &[FIRST]);

    // Step 15 applies to the secret that the event `apply-agent-token` leaves in the file.
    let file = scene.host(FIRST).run(&["cat", CONFIG]);
    if let Some(line) = file.lines().find(|line| line.starts_with("agent-token:")) {
        let edited = file.replace(line, "agent-token: the-agent-token-after-the-theft");
        assert_eq!(apply(scene, &edited).0, 0);
    }
}

/// Follows step 16, up to the restore of the volume.
fn give_new_card(scene: &mut Scene<'_>, list_before: &str) {
    let file = scene.host(FIRST).run(&["cat", CONFIG]);
    scene.new_card(STOLEN);
    home::start_with(scene.host(STOLEN), &file);
    home::wait_for_k3s(scene.host(STOLEN), STOLEN);
    scene.wait_for_nodes();

    assert_eq!(apply(scene, &file.replace(&server_list(scene), list_before)).0, 0);
}
