//! Files of K3s that a card or a wrong clock has made unusable.

use std::time::Duration;

use rcgen::{CertificateParams, KeyPair};

use super::health::wait_until_pods_start;
use crate::home::{SERVERS, WORKER, unit, until, wait_for_k3s};
use crate::scene::Scene;

const TLS: &str = "/var/lib/rancher/k3s/server/tls";

/// Makes a unit's query of the clock succeed with an empty result, which means "synchronized".
const TIME_SERVER: &str = "[Service]\nSystemCallFilter=~adjtimex:0 clock_adjtime:0\n";

pub fn damaged_files(scene: &mut Scene<'_>) {
    empty_files_beside_intact_certificates(scene);
    damaged_programs(scene);
}

fn empty_files_beside_intact_certificates(scene: &Scene<'_>) {
    const FILES: &str = "../cred/*.kubeconfig temporary-certs/*.key client-auth-proxy.key";
    let host = scene.host(2);
    let files = host.shell(&format!("cd {TLS}; echo {FILES}"));
    host.shell(&format!("cd {TLS}; systemctl stop k3s; truncate -s 0 {FILES}"));

    host.run(&["systemctl", "--no-block", "start", "k3s"]);

    wait_for_k3s(host, 2);
    host.shell(&format!("cd {TLS}; for file in {}; do test -s $file; done", files.trim()));
}

/// Damages programs that K3s' launcher has unpacked. The repair keeps the containers running.
fn damaged_programs(scene: &Scene<'_>) {
    let host = scene.host(WORKER);
    let containers = || host.shell("pgrep -f '^[^ ]*containerd-shim'");

    for program in ["cni", "k3s"] {
        let before = containers();
        host.shell(&format!(
            "cd /var/lib/rancher/k3s/data/current/bin; systemctl stop {unit}
             cp {program} damaged; dd if=/dev/zero of=damaged bs=4k count=1 conv=notrunc
             mv damaged {program}; systemctl --no-block start {unit}",
            unit = unit(WORKER)
        ));

        print!("{}", host.run(&["k3s-server", "k3s", "repair"]));

        wait_for_k3s(host, WORKER);
        host.shell("cd /var/lib/rancher/k3s/data/current/bin; sha256sum --check .sha256sums");
        let after = containers();
        assert!(after.lines().any(|shim| before.lines().any(|it| it == shim)), "{before}{after}");
    }
    wait_until_pods_start(scene, WORKER);
}

/// Gives a server the certificates that a clock two years ahead leaves behind. The hosts share the
/// machine's clock, so the event writes them itself.
pub fn future_certificates(scene: &mut Scene<'_>) {
    const DROPIN: &str = "/run/systemd/system/k3s.service.d/time-server.conf";
    let host = scene.host(1);
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.not_before = time::OffsetDateTime::now_utc() + Duration::from_hours(2 * 365 * 24);
    host.write("/root/future.crt", params.self_signed(&key).unwrap().pem());
    host.write("/root/future.key", key.serialize_pem());
    host.write(DROPIN, TIME_SERVER);

    // The Secret gives the certificate of port 6443 to all servers.
    host.shell(&format!(
        r#"cd {TLS}; future=$(base64 -w 0 /root/future.crt); key=$(base64 -w 0 /root/future.key)
        k3s kubectl -n kube-system patch secret k3s-serving --kubeconfig ../cred/admin.kubeconfig \
            --patch "{{\"data\": {{\"tls.crt\": \"$future\", \"tls.key\": \"$key\"}}}}""#
    ));
    let encoded = host.shell("base64 -w 0 /root/future.crt");
    let listener = format!("{TLS}/dynamic-cert.json");
    for at in SERVERS {
        until("the server has the certificate", || {
            scene.host(at).command(&["grep", "-qF", &encoded, &listener]).0 == 0
        });
    }
    host.shell(&format!(
        "cd {TLS}; systemctl stop k3s; systemctl daemon-reload
         find . -name '*.crt' ! -name '*-ca.*' -exec cp /root/future.crt {{}} ';'"
    ));

    host.run(&["systemctl", "--no-block", "start", "k3s"]);

    wait_for_k3s(host, 1);
    for at in SERVERS {
        until("port 6443 has a valid certificate", || {
            scene.host(at).command(&["k3s", "kubectl", "get", "--raw", "/readyz"]).0 == 0
        });
    }
    host.shell(&format!(
        "cd {TLS}; for old in $(find . -name '*.not-yet-valid'); do test -s ${{old%.*}}; rm $old; done
         rm {DROPIN}; systemctl daemon-reload"
    ));
}
