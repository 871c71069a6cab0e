//! Tests of `protect-kernel-defaults`. Files stand for the kernel's settings, which a host shares
//! with this machine and must not change.

use super::fake;
use super::host::{Host, until};
use super::k3s::K3S;
use super::rollouts::{WRAPPER, assert_stopped, cluster, follow, succeeds};
use super::scenario::CONFIG;

const SETTINGS: &str = "vm/overcommit_memory kernel/panic kernel/panic_on_oops";

/// What the kubelet does at each start of K3s.
const KUBELET: &str = r#"
[ "$1" != server ] || for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=/proc/sys/${setting%=*}
    grep -rq 'protect-kernel-defaults.*true' /etc/rancher/k3s || echo "${setting#*=}" >"$file"
    [ "$(cat "$file")" = "${setting#*=}" ] || { echo "invalid kernel flag: $file" >&2; exit 1; }
done
"#;

/// Gives the settings the values that a kernel has after a boot, and restarts K3s.
fn restart_as_after_a_boot(host: &Host) {
    host.shell(&format!(
        "for name in {SETTINGS}; do
             file=$(mktemp -p /run); echo 0 >$file; mount --bind $file /proc/sys/$name
         done
         systemctl restart {K3S}"
    ));
}

fn install_kubelet(host: &Host) {
    fake::install(host, WRAPPER.replacen('\n', KUBELET, 1));
    restart_as_after_a_boot(host);
}

#[test]
fn setting_that_has_passed_its_rollout_survives_a_boot() {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    install_kubelet(host);
    let before = host.run(&["cat", CONFIG]);

    for line in ["protect-kernel-defaults: true", "kubelet-arg: [protect-kernel-defaults=true]"] {
        host.write("/root/kept.yaml", format!("{before}{line}\n"));
        succeeds(host, &["config", "apply", "--yes", "/root/kept.yaml"]);

        restart_as_after_a_boot(host);
        assert_eq!(host.run(&["cat", "/proc/sys/kernel/panic"]), "10\n", "{line}");
    }
}

#[test]
fn setting_is_reverted_if_a_file_of_the_operator_would_break_the_next_boot() {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    install_kubelet(host);
    host.write("/etc/sysctl.d/panic.conf", "kernel.panic = 60\n");
    let before = host.run(&["cat", CONFIG]);
    host.write("/root/kept.yaml", format!("{before}protect-kernel-defaults: true\n"));

    let (code, output) = follow(host, &["config", "apply", "--yes", "/root/kept.yaml"]);

    assert_ne!(code, 0, "{output}");
    assert_stopped(host, &["pi-1"]);
    until("the setting is reverted", || host.run(&["cat", CONFIG]) == before);
}
