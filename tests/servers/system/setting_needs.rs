//! Settings that need more than a restart: an input file, a reboot, or a clean-up.

use crate::support::events::assert_mentions;
use crate::system::host::{Host, until};
use crate::system::rollouts::{cluster, follow, wait_until_healthy};
use crate::system::scenario::CONFIG;

const KEPT: &str = "/root/kept.yaml";

/// A path that the daemon's sandbox hides.
const RESOLV_CONF: &str = "/root/resolv.conf";

fn apply(server: &Host, lines: &str) -> (i32, String) {
    server.write(KEPT, format!("{}{lines}\n", server.run(&["cat", CONFIG])));
    follow(server, &["config", "apply", "--yes", KEPT])
}

/// Waits until a condition's fix contains the text.
fn wait_for_fix(server: &Host, id: &str, text: &str) {
    until(id, || server.status().condition(id).is_some_and(|it| it.remedy.contains(text)));
}

fn wait_for_end(server: &Host, id: &str) {
    until(&format!("{id} has ended"), || server.status().condition(id).is_none());
}

#[test]
fn change_waits_for_its_files_and_is_reported_until_it_is_complete() {
    let mut lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let before = server.run(&["cat", CONFIG]);
    let lines =
        format!("resolv-conf: {RESOLV_CONF}\nflannel-backend: host-gw\nservicelb-namespace: lb");
    server.write(RESOLV_CONF, "");

    for (lines, mentioned) in [
        (&*lines, [RESOLV_CONF, "on pi-2"]),
        ("supervisor-port: 9345", ["supervisor-port", "pi-2"]),
        ("etcd-s3-secret-key: ${S3_SECRET}", ["etcd-s3-secret-key", "--force"]),
        ("disable: traefik\ndisable: servicelb", ["disable+", "--force"]),
    ] {
        let (code, output) = apply(server, lines);
        assert_eq!(code, 78, "{output}");
        assert_mentions(&output, &mentioned);
    }
    assert_eq!(server.run(&["cat", CONFIG]), before);

    let old_load_balancer = "/registry/daemonsets/kube-system/svclb-web-1";
    server.ctl(&["put", old_load_balancer, "x"]);
    worker.write(RESOLV_CONF, "");
    let (code, output) = apply(server, &lines);
    assert_eq!(code, 0, "{output}");
    assert_mentions(&output, &["`k3s-server reboot`", "svclb-"]);
    wait_for_fix(server, "reboot-needed", "`k3s-server reboot pi-1 pi-2`");
    wait_for_fix(server, "old-servicelb-pods", "-n kube-system");
    server.ctl(&["del", old_load_balancer]);
    wait_for_end(server, "old-servicelb-pods");

    worker.run(&["rm", RESOLV_CONF]);
    wait_for_fix(server, "input-file-missing", "pi-2");
    assert_mentions(&worker.run(&["k3s-server", "check"]), &[RESOLV_CONF]);
    worker.write(RESOLV_CONF, "");
    wait_for_end(server, "input-file-missing");

    server.shell("cd /var/lib/rancher/k3s/server; mkdir -p manifests; touch manifests/ccm.yaml manifests/app.yaml");
    let new_board = server.run(&["k3s-server", "config", "new-board"]);
    assert_mentions(&new_board, &[&format!("file {RESOLV_CONF:?}"), "manifests/app.yaml"]);
    assert!(!new_board.contains("ccm.yaml"), "{new_board}");

    lab.hosts.iter_mut().for_each(Host::power_cut);
    lab.boot_all();
    wait_until_healthy(&lab.hosts[0], 2);
    wait_for_end(&lab.hosts[0], "reboot-needed");
}
