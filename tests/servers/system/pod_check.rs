//! The check that what worked before a rollout step still works after it.

use k3s_server::k3s::objects::stored;
use serde_json::{Value as Json, json};

use crate::support::events::assert_mentions;
use crate::system::applying::DROPIN;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::rollouts::{
    TURN, WRAPPER, assert_stopped, cluster, follow, set_step_timeout, status, succeeds,
};
use crate::system::scenario::CONFIG;
use crate::system::upgrading::repository::{Repository, package};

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
    with_kubelet(cluster(1, 0))
}

/// Gives the first host a kubelet.
fn with_kubelet(lab: Lab) -> Lab {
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
    // The card also loses the record of the check.
    host.shell(": >/var/lib/k3s-server-turn/pod-check.json; sync -f /");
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

/// Responses that precede [`KUBELET`]. One query fails after `/query-fails` was created, and CoreDNS
/// crashes while `/run/dns-fails` exists.
const ADD_ON: &str = r#"
case $* in
*jsonpath*) ! rm /query-fails 2>/dev/null || exit 1 ;;
*kubelet.kubeconfig*) ;;
*"pods --all-namespaces"*)
    state='"ready":true'
    [ ! -e /run/dns-fails ] || state='"state":{"waiting":{"reason":"CrashLoopBackOff"}}'
    echo '{"items":[{"metadata":{"namespace":"kube-system","name":"coredns"},
        "spec":{"nodeName":"pi-1","priorityClassName":"system-cluster-critical"},
        "status":{"containerStatuses":[{'"$state"'}]}}]}'; exit ;;
esac
"#;

#[test]
fn summary_names_an_add_on_that_already_fails() {
    let lab = server_with_kubelet();
    let host = &lab.hosts[0];
    fake::install(host, WRAPPER.replacen('\n', &format!("{ADD_ON}{KUBELET}"), 1));
    host.write("/run/dns-fails", "");

    let output = succeeds(host, &["restart"]);

    let part = &status(host)["rollout"]["already_failing"][0];
    assert_mentions(&output, &["kube-system/coredns on pi-1", part.as_str().unwrap()]);
}

/// Stores an object that a real K3s has written, after moving it to this host.
fn store_object(host: &Host, key: &str, object: &[u8]) {
    host.write("/root/object", object);
    host.shell(&format!(
        "cd /var/lib/k3s-server/tls; LC_ALL=C sed s/pi-2/pi-1/g /root/object |
         etcdctl --command-timeout=60s --cacert=ca.crt --cert=client.crt --key=client.key put {key}"
    ));
}

#[test]
fn add_on_and_app_must_return_from_the_reboot_after_an_update() {
    const POD: &str = "/registry/pods/default/web";
    let mut lab = server_with_kubelet();
    let repository = Repository::of(&lab.hosts);
    let host = &mut lab.hosts[0];
    let evicts =
        WRAPPER.replace("ctl put \"/drained", &format!("ctl del {POD} >&2; ctl put \"/drained"));
    fake::install(host, evicts.replacen('\n', &format!("{ADD_ON}{KUBELET}"), 1));
    store_object(host, POD, stored::POD);
    store_object(host, "/registry/deployments/default/web-pi-1", stored::REPLICA_SET);

    host.write("/root/first.deb", package("kernel", 1, &[]));
    host.shell("dpkg --install /root/first.deb && touch /query-fails");
    let harms = "echo 'f! /run/dns-fails' >/etc/tmpfiles.d/dns.conf; touch /run/reboot-required";
    repository.publish("kernel", 2, &[("postinst", harms)]);

    succeeds(host, &["upgrade", "--no-wait"]);
    host.wait_for_shutdown();
    host.switch_on();
    host.booted();

    until("the add-on is checked", || status(host).to_string().contains("add-on"));
    until("the rollout stops", || status(host)["rollout"]["state"] == "stopped");
    assert_stopped(host, &["pi-1", "kube-system/coredns"]);
    let missing = until("the app is missed", || {
        Some(host.status().condition("app-not-returned")?.sentence.clone())
    });
    assert_mentions(&missing, &["default/web-pi-1"]);

    store_object(host, POD, stored::POD);
    until("the app has returned", || host.value("/k3s-server/drained-apps").is_empty());
    host.shell(&format!("rm /run/dns-fails; systemctl restart {TURN}"));
    succeeds(host, &["rollout", "resume"]);
}

/// The response to the query for the pod network's objects, which precedes [`KUBELET`].
const OBJECTS: &str = r#"
case $* in
*networkpolicies*) cat /objects.json; exit ;;
esac
"#;

fn serve_objects(host: &Host, objects: &[Json]) {
    fake::install(host, WRAPPER.replacen('\n', &format!("{OBJECTS}{KUBELET}"), 1));
    host.write(&format!("{AGENT}/k3scontroller.kubeconfig"), "");
    host.write("/objects.json", json!({ "items": objects }).to_string());
}

/// Installs a package on the host, and offers an update with this installation script.
fn offer_update(host: &Host, repository: &Repository, postinst: &str) {
    host.write("/root/first.deb", package("firewall", 1, &[]));
    host.shell("dpkg --install /root/first.deb");
    repository.publish("firewall", 2, &[("postinst", postinst)]);
}

#[test]
fn tests_that_a_network_policy_prevents_are_named_in_the_summary_the_status_and_a_notification() {
    let lab = server_with_kubelet();
    let repository = Repository::of(&lab.hosts);
    let host = &lab.hosts[0];
    host.write("/srv/cgi-bin/note", "#!/bin/sh\nhead -c $CONTENT_LENGTH >>/run/notes; echo\n");
    host.shell(&format!(
        "touch /run/notes; chmod +x /srv/cgi-bin/note
         systemd-run --quiet busybox httpd -f -p 8080 -h /srv
         echo 'notify-url: http://127.0.0.1:8080/cgi-bin/note' >>{CONFIG}; systemctl restart {UNIT}"
    ));
    let spec = json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] });
    serve_objects(host, &[json!({ "kind": "NetworkPolicy", "spec": spec })]);
    offer_update(host, &repository, "true");

    let summary = succeeds(host, &["upgrade"]);

    let omitted = &status(host)["rollout"]["omitted_tests"]["pi-1"][0]["phrase"];
    let omitted = omitted.as_str().unwrap();
    assert_mentions(omitted, &["NetworkPolicy", "k3s-server.io/test-pod"]);
    assert_mentions(&summary, &[omitted]);
    assert_mentions(&host.run(&["k3s-server", "rollout", "status"]), &[omitted]);
    let notes = || host.run(&["cat", "/run/notes"]);
    until("the operator is notified", || notes().contains("upgrade-unchecked"));
    assert_mentions(&notes(), &[omitted]);
}

fn node(number: u8) -> Json {
    json!({
        "kind": "Node",
        "metadata": {
            "name": format!("pi-{number}"),
            "annotations": { "flannel.alpha.coreos.com/backend-type": "vxlan" },
        },
        "spec": { "podCIDR": format!("10.42.{number}.0/24") },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": format!("10.88.0.{number}") }],
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    })
}

/// A route stands for the tunnel. The update also makes the worker's Node unready at once.
#[test]
fn update_that_cuts_the_only_server_off_from_its_worker_stops_with_the_way_back() {
    let lab = with_kubelet(cluster(1, 1));
    let repository = Repository::of(&lab.hosts);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    worker.shell(
        "ip address add 10.42.2.0/32 dev eth0; systemd-run --quiet busybox httpd -f -p 10250",
    );
    server.shell(&format!(
        "ip route add 10.42.2.0/24 via 10.88.0.2
         echo '# {AGENT}/etc/cni/net.d' >>{AGENT}/etc/containerd/config.toml"
    ));
    server.write(&format!("{AGENT}/etc/flannel/net-conf.json"), "{}");
    serve_objects(server, &[node(1), node(2)]);
    let harm =
        "iptables -A INPUT -s 10.42.0.0/16 -j DROP; iptables -A INPUT -i eth0 -p tcp --syn -j DROP
                sed -i s/True/Unknown/2 /objects.json";
    offer_update(server, &repository, harm);

    let (code, output) = follow(server, &["upgrade"]);

    assert_ne!(code, 0, "{output}");
    assert_stopped(server, &["pi-1", "10.88.0.2"]);
    assert_mentions(&output, &["apt-get install PACKAGE=VERSION", "k3s-server reboot pi-1"]);
}
