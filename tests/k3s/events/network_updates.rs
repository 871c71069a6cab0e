//! Updates that break the pod network after their reboot, while every Node stays ready and new pods
//! start. The operator follows the printed fix.

use serde_json::json;

use super::local_package::{
    self, PACKAGE, boards_with, follow_rollout, go_back_and_hold, install_first_version,
    printed_stop, publish, rollout_state,
};
use super::volumes::ALL_KINDS;
use crate::api::{is_ready, items};
use crate::apps::{self, DEPLOYMENTS, PODS};
use crate::home::{BOARDS, SERVERS, until};
use crate::scene::Scene;

const UNIT: &str = "/etc/systemd/system/lab-harm.service";

/// The packets that a kernel with a faulty VXLAN offload, or without a netfilter module, loses.
const BETWEEN_BOARDS: &str = "-p udp --dport 8472";
const TO_SERVICES: &str = "-d 10.43.0.0/16";

const ADD_ON: &str = "resolver";

pub fn harmful_updates(scene: &mut Scene<'_>) {
    scene.may_notify("pods-not-starting");
    for at in 0..BOARDS.len() {
        scene.may_delete(&ALL_KINDS, at);
        install_first_version(scene.host(at));
    }

    upgrade(scene, 2, &installation_script(None));
    assert_eq!(follow_rollout(scene, "done").len(), BOARDS.len());
    assert_eq!(scene.messages.since(scene.began), []);

    upgrade(scene, 3, &installation_script(Some(BETWEEN_BOARDS)));
    let broken = follow_rollout(scene, "stopped");
    assert_eq!((broken.len(), boards_with(scene, 3)), (1, broken.clone()));
    repair(scene, &broken, broken[0], 4);

    // The first board passes while it is drained. The second drain then moves the add-on to it.
    let [first, second] = first_two_servers(scene);
    start_add_on(scene, second, first);
    upgrade(scene, 5, &installation_script(Some(TO_SERVICES)));
    follow_rollout(scene, "stopped");
    assert_eq!(boards_with(scene, 5), [first, second]);
    repair(scene, &[first, second], first, 6);

    scene.api.delete(DEPLOYMENTS, ADD_ON);
    scene.lab.hosts.iter().for_each(local_package::remove);
    apps::put_in_order(&scene.api);
}

/// Returns a script that requests a reboot, after which the board drops these packets.
fn installation_script(dropped: Option<&str>) -> String {
    let rule = dropped.map(|packets| format!("iptables -w -t raw -A PREROUTING {packets} -j DROP"));
    format!(
        "cat >{UNIT} <<END\n[Install]\nWantedBy=sysinit.target\n[Unit]\nDefaultDependencies=no\n\
         [Service]\nType=oneshot\nExecStart={}\nEND\n\
         systemctl enable {UNIT}; touch /run/reboot-required",
        rule.as_deref().unwrap_or("true")
    )
}

fn upgrade(scene: &Scene<'_>, version: u32, script: &str) {
    scene.lab.hosts.iter().for_each(|host| publish(host, version, script));
    scene.run(&["upgrade", "--no-wait"]);
}

/// Follows the fix, and then installs a corrected version.
fn repair(scene: &mut Scene<'_>, updated: &[usize], failing: usize, corrected: u32) {
    let (sentence, fix) = printed_stop(scene);
    assert!(sentence.contains(BOARDS[failing]), "{sentence}");
    assert_eq!(go_back_and_hold(scene, &fix), updated);

    scene.run(&["rollout", "resume", "--no-wait"]);
    until("the rollout continues", || rollout_state(scene) != "stopped");
    follow_rollout(scene, "done");
    assert!(boards_with(scene, corrected - 1).is_empty());
    scene.wait_until_well();

    scene.lab.hosts.iter().for_each(|host| drop(host.run(&["apt-mark", "unhold", PACKAGE])));
    upgrade(scene, corrected, &format!("sed -i 's/^ExecStart=.*/ExecStart=true/' {UNIT}"));
    follow_rollout(scene, "done");
    assert_eq!(boards_with(scene, corrected).len(), BOARDS.len());
}

/// Returns the servers that an upgrade takes first, which are those that do not lead.
fn first_two_servers(scene: &Scene<'_>) -> [usize; 2] {
    let status = scene.host(0).status().json;
    let boards = items(&status["cluster"]["boards"]);
    let followers = SERVERS.into_iter().filter(|at| boards[*at]["role"] != "leader");
    followers.collect::<Vec<_>>().try_into().unwrap()
}

/// Starts an add-on on the board `at`. Like CoreDNS, it is ready only while it reaches a Service.
fn start_add_on(scene: &Scene<'_>, at: usize, substitute: usize) {
    let mut pod = apps::template(ADD_ON, BOARDS[at]);
    pod["metadata"]["labels"] = json!({ "app": ADD_ON });
    pod["spec"]["priorityClassName"] = "system-cluster-critical".into();

    let values = [BOARDS[at], BOARDS[substitute]];
    let nodes = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": values });
    pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({ "nodeSelectorTerms": [{ "matchExpressions": [nodes] }] });

    let connect = "busybox nc -w 3 $KUBERNETES_SERVICE_HOST 443 -e /bin/busybox true";
    pod["spec"]["containers"][0]["readinessProbe"] = json!({ "exec": { "command": ["/bin/busybox", "sh", "-c", connect] }, "timeoutSeconds": 9 });
    scene.api.apply(DEPLOYMENTS, &apps::controller("Deployment", ADD_ON, &pod));

    until("the add-on is ready", || {
        let pods = scene.api.list(&format!("{PODS}?labelSelector=app={ADD_ON}"));
        pods.iter().any(|pod| is_ready(pod) && pod["spec"]["nodeName"] == BOARDS[at])
    });
}
