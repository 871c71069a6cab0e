//! Rollouts that need no reboot.

use std::fs;

use k3s_server::k3s::release::K3sVersion;
use serde_json::{Value as Json, json};

use super::volumes::ALL_KINDS;
use crate::home::{self, BOARDS, SERVERS, WORKER, eventually, unit, until};
use crate::scene::Scene;
use crate::system::host::Host;

/// The path of the K3s under test on the first server, during `upgrade`.
const NEW_K3S: &str = "/root/new";

pub fn trust_first_server(scene: &Scene<'_>) {
    let line = scene.run(&["upgrade", "trust"]);
    let line = line.lines().find(|line| line.contains("k3s-server upgrade trust ")).unwrap();
    let key = line.split_whitespace().last().unwrap();
    scene.lab.hosts[1..]
        .iter()
        .for_each(|host| drop(host.run(&["k3s-server", "upgrade", "trust", key])));
}

pub fn board_count(scene: &Scene<'_>) -> Option<usize> {
    scene.rollout_status()["boards"].as_array().map(Vec::len)
}

/// Upgrades K3s to the release under test. If that has another minor version, a server is off
/// meanwhile.
pub fn upgrade(scene: &mut Scene<'_>) {
    trust_first_server(scene);
    scene.host(0).write(NEW_K3S, fs::read(&scene.setup.k3s).unwrap());
    scene.host(0).run(&["chmod", "+x", NEW_K3S]);
    let old = version_of(scene.host(0), "k3s");
    let new = version_of(scene.host(0), NEW_K3S);
    scene.note(format!("from {old} to {new}"));

    if new.has_minor_of(old) {
        scene.expect_notifications(&[]);
        scene.run(&["upgrade", "--k3s", NEW_K3S]);
    } else {
        upgrade_with_server_off(scene, old, new);
    }

    scene.note_duration();
    for board in BOARDS {
        assert_eq!(kubelet_version(scene, board), new, "{board}");
    }
}

fn version_of(host: &Host, program: &str) -> K3sVersion {
    host.shell(&format!("{program} --version | awk '{{ print $3; exit }}'")).trim().parse().unwrap()
}

fn kubelet_version(scene: &Scene<'_>, board: &str) -> K3sVersion {
    let node = scene.api.get(&format!("/api/v1/nodes/{board}"));
    node["status"]["nodeInfo"]["kubeletVersion"].as_str().unwrap().parse().unwrap()
}

/// Upgrades the other boards, and lets the server return with the previous minor version. It must
/// catch up by itself, and no other board may lose a pod.
fn upgrade_with_server_off(scene: &mut Scene<'_>, old: K3sVersion, new: K3sVersion) {
    const OFF: usize = 2;
    scene.expect_notifications(&["server-away"]);
    scene.may_delete(&ALL_KINDS, OFF);
    scene.host(0).shell("kubectl create secret generic before-upgrade --from-literal=word=hidden");
    scene.host(OFF).shell("sync -f /");
    scene.cut_power(OFF);
    scene.wait_for_notification("server-away");

    print!("{}", scene.run(&["upgrade", "--k3s", NEW_K3S]));

    assert_eq!(scene.rollout_status()["rollout"]["skipped"], json!([BOARDS[OFF]]));
    let versions = BOARDS.map(|board| kubelet_version(scene, board));
    assert_eq!(versions, [new, new, old, new]);
    scene.host(0).shell("kubectl create secret generic after-upgrade --from-literal=word=hidden");

    scene.power_on(OFF);
    scene.wait_for_catch_up();

    for server in SERVERS {
        let read = "kubectl get secret before-upgrade after-upgrade -o 'jsonpath={..data.word}'";
        assert_eq!(scene.host(server).shell(read), "aGlkZGVu aGlkZGVu", "{}", BOARDS[server]);
    }
    scene.host(0).shell("kubectl delete secret before-upgrade after-upgrade");
}

/// Updates and restarts the servers while the worker is off, and again after its Node was deleted.
pub fn absent_worker(scene: &mut Scene<'_>) {
    const NO_SOURCES: &str = "/etc/apt/apt.conf.d/90no-sources";
    let name = BOARDS[WORKER];

    // The lab reaches no repository, so apt runs without one.
    for host in &scene.lab.hosts {
        host.write(
            NO_SOURCES,
            "Dir::Etc::SourceList /dev/null;\nDir::Etc::SourceParts /dev/null;\n",
        );
        host.shell("rm -f /run/reboot-required*");
    }
    let no_reboot = "APT::Update::Pre-Invoke { \"rm -f /run/reboot-required*\"; };";
    scene.host(WORKER).shell(&format!("echo '{no_reboot}' >>{NO_SOURCES}; sync -f /"));
    scene.may_delete(&ALL_KINDS, WORKER);

    scene.cut_power(WORKER);
    assert!(scene.run(&["upgrade"]).contains(name));
    assert_eq!(scene.rollout_status()["rollout"]["skipped"], json!([name]));
    scene.run(&["restart", BOARDS[0]]);
    until("the missed update is reported", || scene.has_condition("upgrade-missed"));

    scene.power_on(WORKER);
    scene.wait_for_catch_up();

    scene.cut_power(WORKER);
    scene.host(0).run(&["kubectl", "delete", "node", name]);
    scene.run(&["restart"]);
    until("the worker is forgotten", || board_count(scene) == Some(BOARDS.len() - 1));
    scene.run(&["upgrade"]);

    scene.power_on(WORKER);
    until("the worker has registered again", || board_count(scene) == Some(BOARDS.len()));
    for host in &scene.lab.hosts {
        host.run(&["rm", NO_SOURCES]);
    }
}

/// Makes K3s issue certificates that are valid for only 60 days, as those from last year would be.
pub fn certificates(scene: &mut Scene<'_>) {
    let is_far = |scene: &Scene<'_>| {
        let file = "/var/lib/rancher/k3s/server/tls/client-admin.crt";
        scene.host(1).command(&["openssl", "x509", "-checkend", "25920000", "-in", file]).0 == 0
    };
    let short = "/run/systemd/system/k3s.service.d/short.conf";
    scene
        .host(1)
        .write(short, "[Service]\nEnvironment=CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS=60\n");
    let k3s = unit(1);
    scene.host(1).shell(&format!(
        "systemctl stop {k3s}; k3s certificate rotate --service admin; systemctl daemon-reload; \
         systemctl start {k3s}; rm {short}; systemctl daemon-reload"
    ));
    assert!(!is_far(scene));
    until("the certificates are renewed", || {
        let (_, output) = scene.command(&["rollout", "status", "-o", "json"]);
        let rollout = &serde_json::from_str::<Json>(&output).unwrap_or_default()["rollout"];
        is_far(scene) && rollout["name"] == "certificates" && rollout["state"] == "done"
    });
}

/// Shortens K3s' CAs to 200 days with K3s' own command, as they are in their last year.
pub fn authorities(scene: &mut Scene<'_>) {
    const DROPIN: &str = "/etc/k3s/config.yaml.d/zz-pinned.yaml";
    scene.host(0).shell(
        "mkdir -p /root/short/tls; cd /var/lib/rancher/k3s/server/tls
         for name in server-ca client-ca request-header-ca; do
             openssl x509 -in $name.crt -signkey $name.key -days 200 -out /root/short/tls/$name.crt
             cp $name.key /root/short/tls/
         done; k3s certificate rotate-ca --force --path /root/short",
    );
    scene.run(&["restart"]);
    let token = scene.host(0).shell("cat /var/lib/rancher/k3s/server/token");
    scene.host(WORKER).write(DROPIN, format!("token: {token}"));
    until("the CAs are reported", || {
        scene.conditions().iter().any(|one| one["id"] == "certificate-ending")
    });

    scene.run(&["k3s", "renew-ca"]);

    scene.note_duration();
    for host in &scene.lab.hosts {
        host.shell(
            "for name in server-ca client-ca; do
                 openssl x509 -checkend 300000000 -in /var/lib/rancher/k3s/agent/$name.crt || exit
             done",
        );
    }
    scene.host(WORKER).run(&["rm", DROPIN]);
}

/// Returns whether the K3s on a server accepts a token for the user `server` and for `node`.
fn k3s_accepts(scene: &Scene<'_>, server: usize, token: &str) -> [bool; 2] {
    let password = token.trim().rsplit(':').next().unwrap();
    ["server", "node"].map(|user| {
        let credentials = format!("{user}:{password}");
        let path = if user == "server" { "encrypt/status" } else { "config" };
        let url = format!("https://127.0.0.1:6443/v1-k3s/{path}");
        let curl =
            ["curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", "-u", &credentials, &url];
        !["401", "403"].contains(&scene.host(server).run(&curl).trim())
    })
}

/// Follows the manual's advice for a leaked token.
pub fn token(scene: &mut Scene<'_>) {
    scene.wait_for_hash_on_worker();
    let leaked = scene.run(&["token", "--show"]);
    let recipients = scene.run(&["token", "rotate", "--dry-run"]);
    assert!(home::BOARDS.iter().all(|board| recipients.contains(board)), "{recipients}");

    scene.rotate_token(&[]);
    scene.note_duration();

    let current = scene.run(&["token", "--show"]);
    for server in 0..WORKER {
        assert_eq!(k3s_accepts(scene, server, &current), [true; 2], "server {server}");
        assert_eq!(k3s_accepts(scene, server, &leaked), [false; 2], "server {server}");
    }
}

pub fn encryption(scene: &mut Scene<'_>) {
    scene.expect_notifications(&[]);
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "one" }, "data": { "word": "aGlkZGVu" } });
    scene.api.apply("/api/v1/namespaces/default/secrets", &secret);

    scene.run(&["flags", "set", "secrets-encryption", "false"]);
    assert!(scene.host(0).value("/registry/secrets/default/one").contains("hidden"));
    scene.run(&["flags", "set", "secrets-encryption", "true"]);

    scene.note_duration();
    assert!(scene.host(0).value("/registry/secrets/default/one").starts_with("k8s:enc:"));
    let read: Json = eventually("the Secret", || {
        scene.api.call("GET", "/api/v1/namespaces/default/secrets/one", &Json::Null)
    });
    assert_eq!(read["data"], secret["data"]);
}
