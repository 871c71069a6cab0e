//! `flags set` and `token rotate` reconfigure every board, and the operator edits no file.

use crate::support::events::contains_all;
use crate::support::fixes::quoted;
use crate::system::applying::wait_for_condition;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, journal, ready};
use crate::system::nodes::{cluster, done};
use crate::system::rollouts::{TURN, progress};
use crate::system::scenario::CONFIG;

const SECRET: &str = "/registry/secrets/default/password";
const KEY_FILE: &str = "/var/lib/rancher/k3s/server/cred/encryption-config.json";
const UNFINISHED: &str = "encryption-unfinished";

fn set(host: &Host, flag: &str, value: &str) -> (i32, String) {
    host.command(&["timeout", "300", "k3s-server", "flags", "set", flag, value])
}

fn rolls(host: &Host, flag: &str, value: &str) {
    let (status, output) = set(host, flag, value);
    assert_eq!(status, 0, "{output}");
}

#[test]
fn flags_set_finishes_a_cancelled_change() {
    let lab = cluster(1, 0, "# mine\ndisable:\n  - servicelb\ndebug: false\n");
    let host = &lab.hosts[0];
    host.shell("mkdir /etc/k3s/config.yaml.new");
    let (status, output) = set(host, "disable", "traefik");
    assert!(status == 1 && contains_all(&output, &["disable", "config.yaml"]), "{output}");
    let (status, output) = set(host, "disable", "coredns");
    assert!(status == 1 && output.contains("k3s-server rollout cancel"), "{output}");
    host.shell("rmdir /etc/k3s/config.yaml.new; k3s-server rollout cancel");

    rolls(host, "disable", "traefik");

    let file = host.run(&["cat", CONFIG]);
    assert!(file.ends_with("# mine\ndisable:\n  - traefik\ndebug: false\n"), "{file}");
    host.shell("grep -q '^disable: ..traefik..$' /run/k3s-started-with");
    // The current value, and a typing mistake.
    for value in ["traefik", "treafik"] {
        let (status, output) = set(host, "disable", value);
        assert!(status == 1 && output.contains(value), "{output}");
    }
    assert_eq!(host.run(&["cat", CONFIG]), file);
}

#[test]
fn encryption_is_switched_on_and_off_in_the_order_of_k3s() {
    let lab = cluster(2, 0, "");
    let first = &lab.hosts[0];
    first.put(SECRET, "plain");

    rolls(first, "secrets-encryption", "true");
    assert_eq!(first.value(SECRET), "k8s:enc:aescbc:v1:");
    let (status, output) = set(first, "secrets-encryption-provider", "secretbox");
    assert!(status == 1 && contains_all(&output, &["secrets-encryption", "false"]), "{output}");
    let (status, output) = set(first, "secrets-encryption", "true");
    assert!(status == 1 && contains_all(&output, &["secrets-encryption", "true"]), "{output}");

    // A cancellation after `rotate-keys` leaves the other servers with this key file.
    until("the encryption is complete", || first.status().condition(UNFINISHED).is_none());
    lab.hosts[1].write(KEY_FILE, r#"{"resources":[{"providers":[{"identity":{}}]}]}"#);
    lab.hosts[1].run(&["systemctl", "start", TURN]);
    let (sentence, fix) = wait_for_condition(first, UNFINISHED);
    assert!(sentence.contains("pi-2"), "{sentence}");
    first.shell(quoted(&fix, "k3s-server flags"));
    until("the key is loaded", || first.status().condition(UNFINISHED).is_none());

    rolls(first, "secrets-encryption", "false");
    assert_eq!(first.value(SECRET), "plain");
    let steps = ["enable", "rotate-keys", "disable"].map(|step| format!("secrets-encrypt {step}"));
    assert_eq!(done(first), steps);
    for host in &lab.hosts {
        let output = journal(host, K3S);
        assert!(!output.contains("key of its own") && !output.contains("cannot read"), "{output}");
        assert!(host.run(&["cat", CONFIG]).ends_with("secrets-encryption: false\n"));
    }
}

#[test]
fn encryption_that_was_half_switched_off_is_switched_on_again() {
    let lab = cluster(1, 0, "");
    let host = &lab.hosts[0];
    host.run(&["k3s-server", "flags", "set", "secrets-encryption", "true", "--no-wait"]);
    host.run(&["timeout", "300", "k3s-server", "rollout", "status", "--watch"]);
    host.command(&["k3s", "secrets-encrypt", "disable"]);
    host.put(SECRET, "plain");

    rolls(host, "secrets-encryption", "true");

    assert_eq!(host.value(SECRET), "k8s:enc:aescbc:v1:");
}

#[test]
fn rotated_token_reaches_a_worker_that_was_off() {
    const AGENT: &str = "k3s-agent.service";
    const NEW: &str = "another-long-secret-text";
    const PASSWORD: &str = "/registry/secrets/kube-system/pi-2.node-password.k3s";
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let sealed = "/etc/credstore.encrypted/k3s-server.token-sealed";
    worker.shell(&format!(
        "mkdir -p /etc/credstore.encrypted; echo a-long-secret-text | systemd-creds encrypt --name=token-sealed - {sealed}"
    ));
    worker.write(CONFIG, "agent: true\nserver: https://10.88.0.1:6443\n");
    server.put(PASSWORD, "of the first card");
    worker.run(&["systemctl", "start", UNIT]);
    until("the server knows the worker", || server.value("/k3s-server/workers").contains("pi-2"));
    ready(worker, AGENT);
    worker.run(&["systemctl", "stop", UNIT]);
    until("the worker is missed", || {
        super::rollouts::status(server)["boards"][1]["trouble"] == "pi-2 is not responding"
    });

    // K3s already has the new token, as after a command that was interrupted before its rollout.
    server.run(&["k3s", "token", "rotate", NEW]);
    server.write("/run/new", NEW);
    server.shell(
        "systemd-run --quiet --unit=rotate k3s-server token rotate --new-token-file /run/new",
    );
    until("the rollout ends without the worker", || {
        progress(server).starts_with("token rotate done")
    });
    until("K3s has the token", || server.status().condition("token-outdated").is_none());
    worker.run(&["systemctl", "start", UNIT]);

    until("the worker has caught up", || progress(server) == "catch-up done 1/1");
    assert!(server.run(&["cat", CONFIG]).contains(&format!("token: {NEW}\n")));
    assert!(journal(worker, AGENT).contains(&format!("::server:{NEW}")));
    worker.shell(&format!("! grep -r {NEW} /etc/k3s /etc/credstore*"));

    assert_eq!(server.value(PASSWORD), "of the first card");
    worker.shell(&format!("systemctl stop k3s-server; rm -r /var/lib/k3s-server/* {sealed}"));
    worker.write(CONFIG, server.run(&["k3s-server", "config", "new-board", "pi-2", "--worker"]));
    worker.run(&["systemctl", "start", UNIT]);
    until("the former card's password is deleted", || server.value(PASSWORD).is_empty());
}

#[test]
fn worker_gets_no_token_after_it_was_left_out_or_has_changed_to_an_agent_token() {
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let is_registered =
        || server.run(&["k3s-server", "token", "rotate", "--dry-run"]).contains("pi-2");
    let status_has = |text: &str| worker.command(&["k3s-server", "status"]).1.contains(text);
    let restart_with = |file: &str| {
        worker.write(CONFIG, file);
        worker.run(&["systemctl", "restart", UNIT]);
    };

    let file = server.run(&["k3s-server", "config", "new-board", "--worker"]);
    restart_with(&file);
    until("the registration", is_registered);
    until("the cost of the servers' token", || status_has("full access"));

    // The fake K3s does not take the command's request, so the leader finishes the rotation.
    let new = "another-long-secret-text";
    server.write("/run/new", new);
    server.command(&[
        "k3s-server",
        "token",
        "rotate",
        "--without=pi-2",
        "--new-token-file=/run/new",
    ]);
    until("the refusal of a token that is still current", || status_has("new-board --worker"));
    server.run(&["k3s", "token", "rotate", new]);
    until("the rollout ends", || progress(server) == "token rotate done 1/1");
    assert!(!status_has("firewall") && !is_registered());
    assert_eq!(worker.run(&["cat", CONFIG]), file);

    restart_with(&server.run(&["k3s-server", "config", "new-board", "--worker"]));
    until("the fix has worked", is_registered);

    restart_with(
        "agent: true\nserver: https://10.88.0.1:6443\ntoken: K10::node:only-for-workers\n",
    );
    until("the worker has returned its key", || !is_registered());
    until("the cost of the agent token", || status_has("has an agent token"));
    assert!(!status_has("firewall"));
}
