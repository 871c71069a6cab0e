//! Tests with a real K3s, named by `K3S=/path/to/k3s`. K3s runs without kubelets, which these hosts
//! cannot support.

use k3s_server::config::keys;
use k3s_server::k3s::BoardRole;
use k3s_server::k3s::service::known_flags::KnownFlags;

use crate::support::events::{assert_mentions, contains_all};
use crate::support::fixes::expect_fix;
use crate::support::require;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot_with, property, ready, real_binary};
use crate::system::lab::Lab;
use crate::system::rollouts::{TURN, set_step_timeout};
use crate::system::scenario::{CONFIG, leader_of};

/// The settings that let K3s run on these hosts.
pub const WITHOUT_KUBELET: &str =
    "disable-agent: true\nflannel-backend: none\nsnapshotter: native\n";

/// Waits until the host's API server serves reads and writes.
pub fn serves(host: &Host) {
    until(&format!("the API server of {}", host.name()), || {
        let line = "k3s kubectl get --raw /readyz && k3s kubectl annotate --overwrite \
                    namespace default served-by=$(hostname)";
        host.command(&["sh", "-ec", line]).0 == 0
    });
}

/// A script that registers the host's Node as a kubelet and its K3s would at each start.
const REGISTER: &str = r#"#!/bin/sh -e
node=$(hostname) state=/var/lib/rancher/k3s/server/cred/encryption-state.json
until k3s kubectl get --raw /readyz; do sleep 1; done
printf '{"apiVersion":"v1","kind":"Node","metadata":{"name":"%s"}}' "$node" | k3s kubectl apply -f -
k3s kubectl label --overwrite node "$node" node-role.kubernetes.io/control-plane=true
[ ! -e $state ] || k3s kubectl annotate --overwrite node "$node" "k3s.io/encryption-config-hash=$(cat $state)"
ready=$(cat /node-is 2>/dev/null || echo Unknown)
k3s kubectl patch node "$node" --subresource=status --patch='{"status":{
    "nodeInfo":{"kubeletVersion":"v1.36.0"},
    "conditions":[{"type":"Ready","status":"'$ready'","lastHeartbeatTime":"'$(date -u +%FT%TZ)'"}]}}'
"#;

/// Starts servers with a real K3s. `prepare` runs on each host before its first start.
fn cluster(count: usize, prepare: impl Fn(&Host)) -> Lab {
    let lab = boot_with(count, &real_binary());
    let join = format!("server: https://{}:6443\n", lab.hosts[0].parts.address);
    for (at, host) in lab.hosts.iter().enumerate() {
        prepare(host);
        let start = if at == 0 { "cluster-init: true\n" } else { &join };
        host.write(CONFIG, format!("{start}{TOKEN}{WITHOUT_KUBELET}"));
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    for host in &lab.hosts {
        ready(host, K3S);
        serves(host);
    }
    lab
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn every_flag_of_a_real_k3s_has_a_key() {
    let program = require::input("K3S");
    let known = KnownFlags::of(&program, BoardRole::Server).expect("K3s prints its help");

    let mut flags = known.listed().to_vec();
    assert!(flags.len() > 100, "the format of the help has changed: {flags:?}");
    flags.retain(|flag| flag != "help" && keys::find(flag).is_none());

    assert!(flags.is_empty(), "src/settings/config/keys.rs lacks {flags:?}");
}

/// `k3s agent` has `disable-apiserver-lb` as a hidden flag.
#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn every_flag_of_a_real_k3s_is_confirmed_and_no_other() {
    let program = require::input("K3S");
    let known = KnownFlags::of(&program, BoardRole::Worker).expect("K3s prints its help");

    let answers = ["node-label", "disable-apiserver-lb", "cluster-cidr", "node-lable"]
        .map(|name| known.has(name).unwrap());

    assert_eq!(answers, [true, true, false, false]);
}

/// The handover asks K3s from within its sandbox. `k3s agent` would exit on a flag that it lacks.
#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_worker_gets_a_newer_key_only_if_it_has_the_flag() {
    const KEY: &str = "apiserver-lb-policy";
    let lab = boot_with(1, &real_binary());
    let host = &lab.hosts[0];
    let has_flag = host.run(&["k3s", "help", "agent"]).contains(KEY);
    let server = "server: https://10.88.0.9:6443";

    host.write(CONFIG, format!("agent: true\n{server}\n{TOKEN}{KEY}: first\nnode-label: a=b\n"));
    host.run(&["systemctl", "start", "--no-block", UNIT]);

    let dropin = || host.command(&["cat", "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml"]).1;
    until("the handover", || dropin().contains("node-label"));
    assert_eq!(dropin().contains(KEY), has_flag, "{}", dropin());
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_k3s_changes_its_secrets_encryption() {
    let with_node = |host: &Host| {
        host.write("/usr/local/bin/register", REGISTER);
        host.shell("chmod 755 /usr/local/bin/register");
        let lines = "[Service]\nEnvironment=NODE_NAME=%H\nExecStartPost=/usr/local/bin/register\n";
        host.write("/etc/systemd/system/k3s.service.d/node.conf", lines);
        set_step_timeout(host, TURN, 600);
    };
    let lab = cluster(2, with_node);
    let first = &lab.hosts[0];
    first.shell("k3s kubectl create secret generic one --from-literal=word=hidden");

    for (flag, value, stored) in [
        ("secrets-encryption", "true", "k8s:enc:aescbc:"),
        ("secrets-encryption", "false", "hidden"),
        ("secrets-encryption-provider", "secretbox", "hidden"),
        ("secrets-encryption", "true", "k8s:enc:secretbox:"),
    ] {
        first.run(&["timeout", "900", "k3s-server", "flags", "set", flag, value]);
        assert!(first.value("/registry/secrets/default/one").contains(stored), "{flag} {value}");
        for host in &lab.hosts {
            let word = "k3s kubectl get secret one -o jsonpath={.data.word} | base64 -d";
            assert_eq!(host.shell(word), "hidden");
        }
    }

    first.shell("echo True >/node-is; register; echo False >/node-is");
    set_step_timeout(first, TURN, 120);
    let (status, output) = first.command(&["timeout", "900", "k3s-server", "restart", "pi-1"]);
    assert!(status == 1 && contains_all(&output, &["pi-1", "Node", "120"]), "{output}");
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn three_hosts_run_a_real_k3s_through_a_crash_of_the_leader_and_a_new_token() {
    let lab = cluster(3, |_| ());

    let processes = || lab.hosts.iter().map(|host| property(host, K3S, "MainPID"));
    let before: Vec<_> = processes().collect();
    let leader = &lab.hosts[leader_of(&lab)];
    leader.shell(&format!("kill -9 {}", leader.main_pid()));
    until("back after a crash", || {
        property(leader, UNIT, "NRestarts") == "1" && leader.is_active()
    });
    lab.hosts.iter().for_each(serves);
    assert!(processes().eq(before), "K3s has ended with the store");

    lab.hosts[0].write("/run/new", "the-token-after-the-rotation\n");
    let rotate = ["k3s-server", "token", "rotate", "--new-token-file=/run/new"];
    lab.hosts[0].run(&["systemctl", "stop", K3S]);
    let (status, output) = lab.hosts[0].command(&rotate);
    assert_ne!(status, 0, "{output}");
    expect_fix(&output, &["root"]);
    lab.hosts[0].run(&["systemctl", "start", K3S]);
    serves(&lab.hosts[0]);
    let rotated = lab.hosts[0].run(&rotate);
    assert_mentions(&rotated, &["k3s-server token --show"]);
    assert_eq!(super::rollouts::progress(&lab.hosts[0]), "token rotate done 3/3");
    let token = lab.hosts[0].shell("cat /var/lib/rancher/k3s/server/token");
    assert!(!token.contains("a-long-secret-text"));
    for host in &lab.hosts {
        serves(host);
        assert_eq!(host.shell("cat /var/lib/rancher/k3s/server/token"), token);
        assert_eq!(host.run(&["systemctl", "--failed", "--no-legend", "list-units"]).trim(), "");
    }
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_k3s_deletes_a_huge_deployment_while_a_client_writes_and_an_app_comes_back() {
    let lab = cluster(3, |_| ());
    super::huge_deletion::run(&lab.hosts);
}
