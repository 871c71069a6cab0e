//! Settings with which K3s starts once, but which fail at its next start or with the next pod.

use serde_json::Value as Json;

use super::health::wait_until_pods_start;
use super::house::cut_all;
use super::settings::{apply, files};
use crate::api::name;
use crate::home::{self, BOARDS, SERVERS, WORKER, eventually, until};
use crate::scene::Scene;

fn assert_pods_start_after_a_power_cut(scene: &mut Scene<'_>) {
    cut_all(scene);
    for at in 0..BOARDS.len() {
        scene.may_delete(&["job", "bare"], at);
        scene.power_on(at);
    }

    for at in 0..BOARDS.len() {
        home::wait_for_k3s(scene.host(at), at);
        wait_until_pods_start(scene, at);
    }
}

fn assert_no_test_pod_is_left(scene: &Scene<'_>) {
    until("the test pods are gone", || {
        let pods = scene.api.list("/api/v1/namespaces/kube-system/pods");
        !pods.iter().any(|pod| name(pod).starts_with("k3s-server-test"))
    });
    for host in &scene.lab.hosts {
        // After an upgrade, a board starts another test pod every five minutes.
        let manifests = || host.shell("ls -A /var/lib/rancher/k3s/agent/pod-manifests");
        until("the manifest is gone", || manifests().is_empty());
    }
}

/// Files stand for the kernel's settings, and a boot would fill them with the kubelet's values. So
/// the event resets them to the kernel's own, and restarts K3s.
pub fn protect_kernel_defaults(scene: &mut Scene<'_>) {
    let before = files(scene).swap_remove(0);
    assert_eq!(apply(scene, &format!("{before}protect-kernel-defaults: true\n")).0, 0);

    for at in [0, WORKER] {
        let unit = home::unit(at);
        scene.host(at).shell(&format!(
            "for name in vm/overcommit_memory kernel/panic kernel/panic_on_oops; do
                 mountpoint --quiet /proc/sys/$name; echo 0 >/proc/sys/$name
             done
             timeout 300 systemctl restart {unit}"
        ));
        wait_until_pods_start(scene, at);
        assert_eq!(scene.host(at).shell(&format!("systemctl show -P NRestarts {unit}")), "0\n");
    }

    assert_eq!(apply(scene, &before).0, 0);
}

/// Adds an `agent-token` while the worker is cordoned, and then gives the worker a new card.
pub fn agent_token(scene: &mut Scene<'_>) {
    const PASSWORD: &str = "a-password-for-workers";
    // kube-proxy's argument makes the worker restart K3s too, and so run a test pod.
    let file =
        format!("{}agent-token: {PASSWORD}\nkube-proxy-arg+: [profiling=false]\n", files(scene)[0]);
    scene.host(0).run(&["k3s", "kubectl", "cordon", BOARDS[WORKER]]);

    let (status, output) = apply(scene, &file);

    scene.note_duration();
    assert!(status == 0 && !output.contains("not checked"));
    assert_no_test_pod_is_left(scene);
    scene.host(0).run(&["k3s", "kubectl", "uncordon", BOARDS[WORKER]]);

    // Only a worker without a client certificate needs the password.
    let of_worker = files(scene).swap_remove(WORKER);
    scene.may_delete(&["web", "files", "db", "job", "bare"], WORKER);
    scene.cut_power(WORKER);
    scene.new_card(WORKER);
    home::start_with(scene.host(WORKER), &of_worker);
    home::wait_for_k3s(scene.host(WORKER), WORKER);
    scene.host(WORKER).shell("sync -f /");

    assert_pods_start_after_a_power_cut(scene);
    for at in SERVERS {
        scene.host(at).run(&["grep", "-q", PASSWORD, "/var/lib/rancher/k3s/server/cred/passwd"]);
    }
}

/// Names a `resolv-conf` that no board has, and then one that only the kubelet finds unusable.
pub fn resolv_conf(scene: &mut Scene<'_>) {
    const PATH: &str = "/etc/k3s-resolv.conf";
    let before = files(scene);
    let file = format!("{}resolv-conf: {PATH}\n", before[0]);
    scene.may_notify("pods-not-starting");

    let (status, output) = apply(scene, &file);
    assert!(status != 0 && output.contains(PATH));
    assert_eq!(files(scene), before);

    for host in &scene.lab.hosts {
        host.write(PATH, "nameserver\n");
    }
    let (status, output) = apply(scene, &file);

    scene.note_duration();
    assert!(status == 1 && output.contains("no new pod starts"));
    assert!(output.contains("nameserver list is empty"), "the kubelet's reason is missing");
    assert_eq!(files(scene), before);
    assert_eq!(apply(scene, &before[0]).0, 0);

    assert_pods_start_after_a_power_cut(scene);
    assert_no_test_pod_is_left(scene);
}

/// Adds two settings from which K3s generates files, and removes them again.
pub fn generated_files(scene: &mut Scene<'_>) {
    const PATH: &str = "/etc/kubelet.conf";
    const KUBELET: &str =
        "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\npodsPerCore: 20\n";
    let pods_per_core = |scene: &Scene<'_>| {
        eventually("the kubelet's configuration", || {
            let path = format!("/api/v1/nodes/{}/proxy/configz", BOARDS[WORKER]);
            let response = scene.api.call("GET", &path, &Json::Null);
            response.map(|shown| shown["kubeletconfig"]["podsPerCore"].as_u64())
        })
    };
    scene.lab.hosts.iter().for_each(|host| host.write(PATH, KUBELET));
    let before = files(scene).swap_remove(0);
    let edited = before.replace("kubelet-arg: [", &format!("kubelet-arg: [config={PATH}, "));

    assert_eq!(apply(scene, &format!("{edited}apiserver-port: 7444\n")).0, 0);
    assert_eq!(pods_per_core(scene), Some(20));

    assert_eq!(apply(scene, &before).0, 0);
    assert_eq!(pods_per_core(scene), None);
    scene.note_duration();
}
