//! The test pod with which a rollout step proves that its board can still start pods.

use crate::support::events::assert_mentions;
use crate::system::applying::DROPIN;
use crate::system::fake;
use crate::system::host::{Host, until};
use crate::system::lab::Lab;
use crate::system::rollouts::{
    TURN, WRAPPER, assert_stopped, cluster, set_step_timeout, status, succeeds,
};
use crate::system::scenario::CONFIG;

const AGENT: &str = "/var/lib/rancher/k3s/agent";
const KEPT: &str = "/root/kept.yaml";

/// The responses to the kubelet's `kubectl`. A static pod runs unless K3s was started with the
/// argument `breaks-pods`, or `/pods-fail` exists.
const KUBELET: &str = r#"
case $* in
*kubelet.kubeconfig*jsonpath*) echo True; exit ;;
*kubelet.kubeconfig*" node "*) echo '{"status":{"conditions":[{"type":"Ready","status":"True"}]}}'; exit ;;
*kubelet.kubeconfig*)
    grep -qs pause:1 "${3%/*}"/pod-manifests/* || { echo '{}'; exit; }
    state='"running":{}'
    if [ -e /pods-fail ] || grep -qs breaks-pods /run/started-with; then
        state='"waiting":{"message":"no sandbox"}'
        touch /run/pod-waits
    fi
    echo '{"items":[{"status":{"containerStatuses":[{"state":{'"$state"'}}]}}]}'; exit ;;
esac
"#;

fn server_with_kubelet() -> Lab {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    let records_start = format!("[ \"$1\" != server ] || cp {DROPIN} /run/started-with\n");
    fake::install(host, WRAPPER.replacen('\n', &format!("{KUBELET}{records_start}"), 1));

    host.write(&format!("{AGENT}/kubelet.kubeconfig"), "");
    host.write(&format!("{AGENT}/etc/containerd/config.toml"), "sandbox = \"pause:1\"\n");
    host.shell(&format!("mkdir {AGENT}/pod-manifests"));
    set_step_timeout(host, TURN, 80);
    lab
}

fn keep_file_with(host: &Host, line: &str) {
    host.shell(&format!("cp {CONFIG} {KEPT}; echo '{line}' >>{KEPT}"));
}

#[test]
fn setting_with_which_no_pod_starts_is_reverted_even_after_a_power_cut() {
    let mut lab = server_with_kubelet();
    let host = &lab.hosts[0];
    let before = host.run(&["cat", CONFIG]);
    keep_file_with(host, "kubelet-arg: [breaks-pods=true]");

    succeeds(host, &["config", "apply", "--yes", "--no-wait", KEPT]);
    until("the second pod waits", || host.command(&["test", "-e", "/run/pod-waits"]).0 == 0);
    host.shell("sync -f /");
    lab.hosts[0].power_cut();
    lab.boot_all();

    let host = &lab.hosts[0];
    until("the setting is reverted", || host.run(&["cat", CONFIG]) == before);
    until("the rollout stops", || status(host)["rollout"]["state"] == "stopped");
    assert_stopped(host, &["pi-1", "no sandbox"]);
    assert_eq!(host.shell(&format!("ls -A {AGENT}/pod-manifests")), "");
    until("pods start again", || !host.status().has("pods-not-starting"));
}

#[test]
fn board_that_started_no_pod_before_gets_the_setting_and_is_reported_until_one_starts() {
    let lab = server_with_kubelet();
    let host = &lab.hosts[0];
    host.write("/pods-fail", "");
    keep_file_with(host, "disable: traefik");

    let output = succeeds(host, &["config", "apply", "--yes", KEPT]);

    let reason = &status(host)["rollout"]["unchecked_pods"]["pi-1"];
    assert_mentions(&output, &["not checked", reason.as_str().unwrap()]);
    until("the failure is reported", || host.status().has("pods-not-starting"));

    host.shell("rm /pods-fail");
    until("the test is repeated", || {
        host.run(&["systemctl", "start", TURN]);
        !host.status().has("pods-not-starting")
    });
}

#[test]
fn restart_that_turns_flannel_off_is_not_checked() {
    let lab = server_with_kubelet();
    let host = &lab.hosts[0];
    let containerd = format!("{AGENT}/etc/containerd/config.toml");
    host.shell(&format!("echo '# {AGENT}/etc/cni/net.d' >>{containerd}"));
    host.write(&format!("{AGENT}/etc/flannel/net-conf.json"), "{}");
    let without_flannel = format!(
        "[Service]\nExecStartPre=/bin/sed -i /net.d/d {containerd}\n\
         ExecStartPre=/bin/touch /pods-fail\n"
    );
    host.write("/etc/systemd/system/k3s.service.d/none.conf", without_flannel);
    host.run(&["systemctl", "daemon-reload"]);

    assert_mentions(&succeeds(host, &["restart"]), &["not checked"]);
}
