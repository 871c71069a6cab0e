//! A board misses a change: it is off, has a new card, or its rollout is cancelled.

use serde_json::json;

use super::settings::{apply, files};
use crate::clients::PHONE;
use crate::home::{self, BOARDS, SERVERS, WORKER, eventually, until};
use crate::scene::Scene;

const ALL_PODS: &[&str] = &["web", "files", "db", "job", "bare"];

fn password(scene: &Scene<'_>) -> String {
    scene.run(&["token", "--show"]).trim().rsplit(':').next().unwrap().to_owned()
}

/// Returns the HTTP status with which a server's K3s responds to a joining server.
fn join_status(scene: &Scene<'_>, server: usize, password: &str) -> String {
    let curl = "curl --silent --output /dev/null --write-out '%{http_code}' --cacert /var/lib/rancher/k3s/server/tls/server-ca.crt";
    scene.host(server).shell(&format!(
        "{curl} --user server:{password} https://127.0.0.1:6443/v1-k3s/encrypt/status"
    ))
}

/// Rotates the token while the worker is off. The worker returns afterwards.
pub fn token_with_worker_off(scene: &mut Scene<'_>) {
    let old = password(scene);
    scene.may_delete(ALL_PODS, WORKER);
    scene.cut_power(WORKER);
    until("the worker is missed", || scene.has_condition("worker-away"));

    let output = scene.rotate_token(&[]);

    let new = password(scene);
    assert!(output.contains(BOARDS[WORKER]), "{output}");
    for server in SERVERS {
        assert_eq!(join_status(scene, server, &old), "401");
        assert_eq!(join_status(scene, server, &new), "200");
    }

    scene.power_on(WORKER);
    scene.wait_for_catch_up();

    scene.note_duration();
    assert!(files(scene)[WORKER].contains(&new));
    until("the difference ends", || !scene.has_condition("token-outdated"));
}

/// Cancels the encryption when only one server uses the key, while the worker is off.
pub fn interrupted_encryption(scene: &mut Scene<'_>) {
    const READ: &str = "k3s kubectl get secret interrupted -o jsonpath={.data.word}";
    scene.run(&["flags", "set", "secrets-encryption", "false"]);
    let metadata = json!({ "name": "interrupted" });
    let data = json!({ "word": "aGlkZGVu" });
    let secret =
        json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data });
    scene.api.apply("/api/v1/namespaces/default/secrets", &secret);
    scene.may_delete(ALL_PODS, WORKER);
    scene.may_notify("pods-not-starting");

    scene.run(&["flags", "set", "secrets-encryption", "true", "--no-wait"]);
    scene.cut_power(WORKER);
    // The key that is left from the earlier encryption is used from the first step on.
    until("a server has a key in use", || {
        let first_provider = "grep -q 'providers.:..\"aescbc' /var/lib/rancher/k3s/server/cred/encryption-config.json";
        SERVERS.iter().any(|at| scene.host(*at).command(&["sh", "-c", first_provider]).0 == 0)
    });
    scene.run(&["rollout", "cancel"]);

    let command = eventually("a condition with a command", || {
        let conditions = scene.conditions();
        let found = conditions.iter().find(|condition| condition["id"] == "encryption-unfinished");
        let fix = found.and_then(|condition| condition["remedy"].as_str()).unwrap_or_default();
        let command = fix.split('`').find(|part| part.starts_with("k3s-server flags"));
        command.map(str::to_owned).ok_or_else(|| fix.to_owned())
    });
    scene.run(&command.split(' ').skip(1).collect::<Vec<_>>());

    scene.note_duration();
    assert!(scene.host(0).value("/registry/secrets/default/interrupted").starts_with("k8s:enc:"));
    for server in SERVERS {
        assert_eq!(scene.host(server).shell(READ), data["word"]);
    }
    until("the difference ends", || !scene.has_condition("encryption-unfinished"));

    scene.power_on(WORKER);
}

/// The first server and the worker get new cards with the file from before a `config apply`.
pub fn new_cards_with_old_file(scene: &mut Scene<'_>) {
    let old = files(scene);
    let url = format!("{PHONE}/second-");
    let edited = old[0].replace(&format!("{PHONE}/"), &url);
    assert_eq!(apply(scene, &format!("{edited}kubelet-arg+: [max-pods=200]\n")).0, 0);

    for at in [0, WORKER] {
        scene.may_delete(ALL_PODS, at);
        scene.cut_power(at);
        scene.wait_for_headline("attention");
        scene.new_card(at);
        home::start_with(scene.host(at), &old[at]);

        until("the card has the settings", || files(scene)[at].contains("max-pods=200"));
        scene.wait_for_catch_up();
        scene.wait_until_well();
    }

    scene.note_duration();
    for at in 0..BOARDS.len() {
        scene.may_delete(&["job", "bare"], at);
        scene.cut_power(at);
    }
    (0..BOARDS.len()).for_each(|at| scene.power_on(at));
    super::health::wait_until_pods_start(scene, WORKER);

    assert!(files(scene)[0].contains(&url));
    for node in scene.api.list("/api/v1/nodes") {
        assert_eq!(node["status"]["capacity"]["pods"], "200");
    }
}
