//! The procedures of K3s' own manual, typed as they are written there.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;

use super::house;
use crate::home::{BOARDS, SERVERS, WORKER, eventually, unit, until, wait_for_k3s};
use crate::scene::Scene;
use crate::support::fixes::quoted;
use crate::system::host::Host;

/// The boards on which K3s' installer runs, each with its role.
const INSTALLED: [(usize, &str); 2] = [(0, "server"), (WORKER, "agent")];

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The files below a server's data directory that k3s-server uses by name, and that every start of
/// K3s leaves there. A release of K3s that moves one of them would disable a feature without an error.
const KNOWN_FILES: &str = "data/current/bin/.sha256sums data/current/bin/.links data/cni/bridge \
    server/token server/node-token server/agent-token server/manifests \
    server/cred/passwd server/cred/encryption-config.json server/cred/encryption-state.json \
    server/cred/admin.kubeconfig server/cred/supervisor.kubeconfig \
    server/cred/controller.kubeconfig server/cred/scheduler.kubeconfig \
    server/cred/api-server.kubeconfig server/cred/cloud-controller.kubeconfig \
    server/tls/server-ca.crt server/tls/server-ca.key server/tls/client-ca.crt \
    server/tls/request-header-ca.crt server/tls/dynamic-cert.json server/tls/temporary-certs \
    server/tls/client-admin.crt server/tls/client-auth-proxy.crt server/tls/client-controller.crt \
    server/tls/client-kube-apiserver.crt server/tls/client-scheduler.crt \
    server/tls/client-supervisor.crt server/tls/serving-kube-apiserver.crt \
    agent/client-k3s-controller.crt agent/client-kube-proxy.crt agent/client-kubelet.crt \
    agent/serving-kubelet.crt agent/client-ca.crt agent/server-ca.crt agent/kubelet.kubeconfig \
    agent/pod-manifests agent/etc/kubelet.conf.d agent/etc/containerd/config.toml \
    agent/etc/flannel/net-conf.json agent/etc/cni/net.d agent/containerd/containerd.log \
    agent/containerd/io.containerd.metadata.v1.bolt";

/// Runs K3s' installer, rotates certificates, keys and the token with K3s' commands, cuts the power
/// of all boards, and restores a backup.
pub fn of_k3s(scene: &mut Scene<'_>) {
    scene.host(0).shell(&format!("cd /var/lib/rancher/k3s; ls -d {KNOWN_FILES}"));
    scene.host(WORKER).shell("ls /var/lib/rancher/k3s/agent/etc/k3s-agent-load-balancer.json");
    create_secret(scene, "before");

    run_installer(scene);
    scene.note(format!("installed after {} s", scene.began.elapsed().as_secs()));
    rotate_certificates(scene);
    rotate_encryption_keys(scene);
    rotate_token(scene);
    scene.note(format!("rotated after {} s", scene.began.elapsed().as_secs()));

    scene.run(&["etcd-snapshot", "save", "--name", "rotated"]);
    let backup = scene.host(0).shell("find /var/lib/k3s-server -name 'rotated-pi-1-*'");
    scene.run(&["etcd-snapshot", "verify", backup.trim()]);
    create_secret(scene, "after");

    cut_power(scene);
    scene.run(&["restore", "--yes", backup.trim()]);

    for at in SERVERS {
        until("the server has the backup's Secrets", || {
            let list = "k3s kubectl get secrets -o jsonpath={..word}";
            scene.host(at).command(&["sh", "-c", list]).1.contains(&encoded("before"))
        });
    }
    assert!(scene.api.get(&format!("{SECRETS}/after")).is_null());
    scene.api.delete(SECRETS, "before");
    undo_installer(scene);
}

fn encoded(text: &str) -> String {
    BASE64.encode(text)
}

fn create_secret(scene: &Scene<'_>, name: &str) {
    let metadata = json!({ "name": name });
    let data = json!({ "word": encoded(name) });
    let secret =
        json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data });
    scene.api.apply(SECRETS, &secret);
}

/// Runs the installer as for an upgrade. The hosts cannot download, so K3s keeps its release.
fn run_installer(scene: &Scene<'_>) {
    let script = fs::read(crate::variable("K3S_INSTALLER").unwrap()).unwrap();

    for (at, role) in INSTALLED {
        let host = scene.host(at);
        host.write("/root/install.sh", &script);
        host.shell(&format!("INSTALL_K3S_SKIP_DOWNLOAD=true sh -s - {role} </root/install.sh"));
        host.shell(&format!("test -s /etc/systemd/system/{}.service", unit(at)));
    }
}

/// Returns the boards to the package's units, on which later events rely.
fn undo_installer(scene: &Scene<'_>) {
    for (at, _) in INSTALLED {
        let unit = unit(at);
        scene.host(at).shell(&format!(
            "systemctl disable {unit}; rm /etc/systemd/system/{unit}.service* /usr/local/bin/k3s-*.sh
             systemctl enable {unit}"
        ));
    }
}

/// Returns the serial number of the certificate that a local port presents.
fn serial_number(host: &Host, port: u16) -> String {
    eventually("a certificate", || {
        let line = format!(
            "openssl s_client -connect 127.0.0.1:{port} </dev/null 2>/dev/null | openssl x509 -noout -serial"
        );
        let (status, output) = host.command(&["sh", "-c", &line]);
        if status == 0 { Ok(output) } else { Err(output) }
    })
}

fn rotate_certificates(scene: &Scene<'_>) {
    for (at, port) in [(0, 6443), (WORKER, 10250)] {
        let host = scene.host(at);
        let before = serial_number(host, port);

        let unit = unit(at);
        host.shell(&format!(
            "systemctl stop {unit}; k3s certificate rotate; systemctl start {unit}"
        ));

        until("the port has a new certificate", || serial_number(host, port) != before);
    }
}

fn rotate_encryption_keys(scene: &Scene<'_>) {
    let key_name = || {
        let line = "ETCDCTL_API=3 etcdctl --endpoints https://127.0.0.1:2379 --cacert ca.crt \
                    --cert client.crt --key client.key get --print-value-only \
                    /registry/secrets/default/before | head -c 50 | tr -cd '[:print:]'";
        scene.host(0).shell(&format!("cd /var/lib/k3s-server/tls; {line}"))
    };
    let wait_for_status = |words: &str| {
        eventually(words, || {
            let (_, output) = scene.host(0).command(&["k3s", "secrets-encrypt", "status"]);
            if output.contains(words) { Ok(()) } else { Err(output) }
        });
    };
    wait_for_status("All hashes match");
    let before = key_name();

    scene.host(0).run(&["k3s", "secrets-encrypt", "rotate-keys"]);
    wait_for_status("reencrypt_finished");
    for at in SERVERS {
        scene.host(at).run(&["systemctl", "restart", "k3s"]);
    }

    wait_for_status("All hashes match");
    assert_ne!(key_name(), before);
}

/// Uses a short token, as K3s' own test does. The datastore cannot adopt that one.
fn rotate_token(scene: &mut Scene<'_>) {
    scene.host(0).shell(
        "k3s token rotate --token \"$(cat /var/lib/rancher/k3s/server/token)\" --new-token 1234",
    );

    let fix = eventually("the token is reported", || {
        let all = scene.conditions();
        let found = all.iter().find(|it| it["id"] == "token-outdated" && it["board"] == BOARDS[0]);
        found.and_then(|it| it["remedy"].as_str()).map(str::to_owned).ok_or(all)
    });
    scene.host(0).write("/run/new-token", "the-token-after-the-short-one\n");
    scene.host(0).shell(&quoted(&fix, "systemctl restart k3s").replace("FILE", "/run/new-token"));

    until("the condition ends", || !scene.has_condition("token-outdated"));
}

fn cut_power(scene: &mut Scene<'_>) {
    // Neither K3s' installer nor its commands sync their files.
    for host in &scene.lab.hosts {
        host.shell("sync -f /");
    }

    house::cut_all(scene);
    (0..BOARDS.len()).for_each(|at| scene.power_on(at));

    for at in 0..BOARDS.len() {
        wait_for_k3s(scene.host(at), at);
        scene.host(at).run(&["systemctl", "is-active", "k3s-server"]);
    }
    scene.wait_for_nodes();
}
