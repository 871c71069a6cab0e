//! The owner changes settings: with `config apply`, by hand, and with a file that has become old.

use serde_json::Value as Json;

use crate::clients::PHONE;
use crate::home::{BOARDS, CONFIG, SERVERS, unit, until};
use crate::scene::Scene;

const KEPT: &str = "/root/kept.yaml";

pub fn files(scene: &Scene<'_>) -> Vec<String> {
    scene.lab.hosts.iter().map(|host| host.run(&["cat", CONFIG])).collect()
}

pub fn apply(scene: &Scene<'_>, text: &str) -> (i32, String) {
    scene.host(0).write(KEPT, text);
    let result = scene.command(&["config", "apply", "--yes", KEPT]);
    print!("{}", result.1);
    result
}

/// Returns the boards whose K3s has registered with this text in its arguments.
fn started_with(scene: &Scene<'_>, text: &str) -> usize {
    let has_it = |node: &&Json| {
        node["metadata"]["annotations"]["k3s.io/node-args"]
            .as_str()
            .is_some_and(|it| it.contains(text))
    };
    scene.api.list("/api/v1/nodes").iter().filter(has_it).count()
}

fn wait_for_rollout(scene: &Scene<'_>, name: &str) {
    until("the rollout is done", || {
        let (_, output) = scene.command(&["rollout", "status", "-o", "json"]);
        let rollout = &serde_json::from_str::<Json>(&output).unwrap_or_default()["rollout"];
        assert_ne!(rollout["state"], "stopped", "{rollout}");
        rollout["name"] == name && rollout["state"] == "done"
    });
}

fn was_notified(scene: &Scene<'_>, id: &str) -> bool {
    scene.messages.since(scene.began).iter().any(|(_, sent)| sent == id)
}

/// Changes `notify-url`, which K3s does not use.
pub fn notify_url(scene: &mut Scene<'_>) {
    let stops = |scene: &Scene<'_>| {
        let log = |at| {
            scene.host(at).shell(&format!("journalctl -o cat _PID=1 UNIT={}.service", unit(at)))
        };
        (0..BOARDS.len()).map(|at| log(at).matches("Stopping ").count()).sum::<usize>()
    };
    let (before, url) = (stops(scene), format!("{PHONE}/other-topic"));

    let (status, output) = apply(scene, &files(scene)[0].replace(&format!("{PHONE}/"), &url));

    scene.note_duration();
    assert!(status == 0 && !output.contains(&url));
    assert!(SERVERS.iter().all(|at| files(scene)[*at].contains(&url)));
    assert_eq!(stops(scene), before, "K3s was restarted");
    scene.expect_notifications(&[]);
}

/// Applies an argument with which the kubelet exits, together with a critical flag.
pub fn rejected(scene: &mut Scene<'_>) {
    let (before, flags) = (files(scene), scene.run(&["flags", "show", "-o", "yaml"]));

    let (status, output) = apply(
        scene,
        &format!("{}kubelet-arg+: [no-such-flag=1]\nsupervisor-metrics: true\n", before[0]),
    );

    scene.note_duration();
    assert!(status == 1 && output.contains("previous settings"));
    assert_eq!(files(scene), before);
    assert_eq!(scene.run(&["flags", "show", "-o", "yaml"]), flags);
    assert_eq!(apply(scene, &before[0]).0, 0);
}

/// Disables a packaged component in every file, and switches all boards off and on. The lab has no
/// image of Traefik, so the component is `runtimes`.
pub fn by_hand(scene: &mut Scene<'_>) {
    let classes = |scene: &Scene<'_>| scene.api.list("/apis/node.k8s.io/v1/runtimeclasses").len();
    assert_ne!(classes(scene), 0);
    for at in 0..BOARDS.len() {
        scene.host(at).shell(&format!("echo 'disable+: runtimes' >>{CONFIG}; sync {CONFIG}"));
        scene.may_delete(&["job", "bare"], at);
        scene.cut_power(at);
    }
    (0..BOARDS.len()).for_each(|at| scene.power_on(at));

    until("the cluster has the edit", || {
        scene.command(&["flags", "show", "-o", "yaml"]).1.contains("runtimes")
    });
    wait_for_rollout(scene, "config apply");

    scene.note_duration();
    assert_eq!(started_with(scene, "runtimes"), SERVERS.len());
    until("the component is removed", || classes(scene) == 0);
    assert!(!was_notified(scene, "settings-differ"));
    // Without `--yes`, this succeeds only if no board needs a restart.
    scene.run(&["config", "apply"]);
}

/// Ends `token rotate` while K3s does not answer it. K3s takes the token afterwards.
pub fn interrupted_rotation(scene: &mut Scene<'_>) {
    const NEW: &str = "the-token-after-an-interruption";
    let host = scene.host(0);
    let signal = |name| host.run(&["systemctl", "kill", "--kill-whom=main", "-s", name, "k3s"]);
    host.write("/run/new", NEW);
    signal("STOP");
    host.shell(
        "systemd-run --quiet --unit=rotate k3s-server token rotate --new-token-file /run/new",
    );
    until("the token is announced", || {
        host.ctl(&["get", "--keys-only", "/k3s-server/token.next"]).contains("next")
    });
    host.shell("systemctl stop rotate");
    signal("CONT");
    let rotate = format!(
        "k3s token rotate --token $(cat /var/lib/rancher/k3s/server/token) --new-token {NEW}"
    );
    until("K3s takes the token", || host.command(&["sh", "-c", &rotate]).0 == 0);

    until("every file has the token", || files(scene).iter().all(|file| file.contains(NEW)));
    wait_for_rollout(scene, "token rotate");

    scene.note_duration();
    assert!(scene.conditions().iter().any(|it| it["id"] == "token-changed"));
    assert!(was_notified(scene, "token-changed"));
}

/// Restores a backup while every server has a file from before a change of a critical flag.
pub fn restore_with_old_file(scene: &mut Scene<'_>) {
    const RANGE: &str = "30000-32999";
    let old = files(scene);
    scene.run(&["flags", "set", "service-node-port-range", RANGE]);
    let current = files(scene).swap_remove(0);
    scene.run(&["etcd-snapshot", "save", "--name", "after"]);
    for at in SERVERS {
        scene.host(at).write(CONFIG, &old[at]);
    }

    let output =
        scene.host(0).shell("k3s-server restore --yes /var/lib/k3s-server/backups/after-* 2>&1");

    assert!(output.contains(&format!("{RANGE} in the backup")), "{output}");
    until("all old files are reported", || {
        scene.conditions().iter().filter(|it| it["id"] == "edit-not-applied").count()
            == SERVERS.len()
    });
    assert!(scene.run(&["flags", "show", "-o", "yaml"]).contains(RANGE));
    let (status, output) = apply(scene, &current);
    assert!(status == 0 && output.contains("K3s does not restart"));
    assert_eq!(started_with(scene, RANGE), SERVERS.len());
}
