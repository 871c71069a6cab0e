//! Updates that break the network of a board's pods, while every Node stays ready and new pods
//! start. The operator follows the printed fix, although the repository has only the newest version.
//!
//! Each harmful version ends the harm of the one before it. Its upgrade begins with the same board,
//! which is compared with its healthy state again, so no repair is needed in between.

use std::time::{Duration, Instant};

use super::local_package::{
    self, PACKAGE, boards_with, follow_rollout, go_back_and_hold, install_first_version,
    offer_only, printed_stop, publish, rollout_state, type_command,
};
use super::volumes::ALL_KINDS;
use crate::api::is_ready;
use crate::apps;
use crate::home::{BOARDS, CLUSTER_ADDRESS, SERVERS, WORKER, until};
use crate::scene::Scene;
use crate::support::events::assert_mentions;
use crate::system::host::Host;

const RULES: &str = "/etc/lab-harm.sh";
const UNIT: &str = "/etc/systemd/system/lab-harm.service";
const SHORT_STEPS: &str = "/etc/systemd/system/k3s-server-turn.service.d/short.conf";
const END_HARM: &str =
    "for chain in PREROUTING INPUT FORWARD; do iptables -w -t mangle -F $chain; done";

/// A fault of a kernel or a firewall.
struct Harm {
    /// The packets that the board drops, as chains and matches of iptables.
    dropped: &'static [&'static str],
    /// A part of the reason for the stop, which differs from that of the previous harm.
    reason: &'static str,
}

const UDP: Harm = Harm { dropped: &["PREROUTING -i flannel.1 -p udp"], reason: "DNS" };
/// Only packets of full size are lost, so a smaller response of the kubelet would hide this.
const LARGE: Harm = Harm {
    dropped: &["INPUT -p udp --dport 8472 -m length --length 1490:65535"],
    reason: "full-size",
};
const SERVICES: Harm = Harm { dropped: &["PREROUTING -d 10.43.0.0/16"], reason: "DNS" };
const OVERLAY: Harm = Harm { dropped: &["INPUT -p udp --dport 8472"], reason: "no other board" };
const FORWARD: Harm =
    Harm { dropped: &["FORWARD -i flannel.1", "FORWARD -o flannel.1"], reason: "full-size" };

/// The last harm makes the app fail, which the printed fix must end.
const HARMS: [Harm; 5] = [UDP, LARGE, SERVICES, OVERLAY, FORWARD];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Begins {
    AtOnce,
    AfterReboot,
}

pub fn harmful_updates(scene: &mut Scene<'_>) {
    prepare(scene);
    good_upgrade(scene, 2);
    move_dns_to_worker(scene);

    let harmed = try_each_harm(scene, Begins::AtOnce);

    follow_the_fix(scene, harmed);
    clean_up(scene);
}

pub fn harmful_reboots(scene: &mut Scene<'_>) {
    prepare(scene);

    try_each_harm(scene, Begins::AfterReboot);

    harmless_upgrade(scene, 8);
    clean_up(scene);
}

/// Returns the policy of the manual that allows the test pod's traffic.
fn policy_of_the_manual() -> &'static str {
    let manual = include_str!("../../../docs/reference/rollouts.md");
    let mut blocks = manual.split("```").filter_map(|block| block.strip_prefix("yaml"));
    blocks.find(|block| block.contains("kind: NetworkPolicy")).unwrap()
}

/// The lab's K3s enforces no policy, so CoreDNS needs no exception.
pub fn default_deny(scene: &mut Scene<'_>) {
    const DENY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
        metadata: {name: deny, namespace: kube-system}, \
        spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}";
    let apply = |scene: &Scene<'_>, policy: &str| {
        scene.host(0).write("/root/policy.yaml", format!("---\n{policy}"));
        scene.host(0).shell("kubectl apply --filename=/root/policy.yaml");
    };
    prepare(scene);
    apply(scene, DENY);

    harmless_upgrade(scene, 2);
    let status = scene.run(&["rollout", "status"]);
    assert_mentions(&status, &[&BOARDS.join(", "), "NetworkPolicy"]);
    scene.wait_for_notification("upgrade-unchecked");

    apply(scene, policy_of_the_manual());
    upgrade(scene, 3, FORWARD.dropped, Begins::AtOnce);
    follow_rollout(scene, "stopped");
    assert_stopped(scene, 3, boards_with(scene, 3)[0], &FORWARD);

    harmless_upgrade(scene, 4);
    let omitted = scene.rollout_status()["rollout"]["omitted_tests"].to_string();
    assert!(!omitted.contains("NetworkPolicy"), "{omitted}");
    scene.host(0).shell("kubectl --namespace=kube-system delete networkpolicies --all");
    clean_up(scene);
}

/// Upgrades to the versions 3 to 7, and returns the only board that they have reached.
fn try_each_harm(scene: &mut Scene<'_>, begins: Begins) -> usize {
    let mut first_harmed = None;
    for (version, harm) in (3..).zip(HARMS) {
        upgrade(scene, version, harm.dropped, begins);
        let rebooted = follow_rollout(scene, "stopped");

        let harmed = *first_harmed.get_or_insert_with(|| boards_with(scene, version)[0]);
        assert_stopped(scene, version, harmed, &harm);
        match begins {
            Begins::AtOnce => assert!(rebooted.is_empty(), "{rebooted:?}"),
            Begins::AfterReboot => assert_eq!(rebooted, [harmed]),
        }
    }
    first_harmed.unwrap()
}

/// Without a drain, CoreDNS would hide [`UDP`] if it ran on the first board.
fn move_dns_to_worker(scene: &Scene<'_>) {
    let servers = SERVERS.map(|at| BOARDS[at]).join(" ");
    scene.host(0).shell(&format!(
        "kubectl cordon {servers}
         kubectl --namespace=kube-system delete pods --selector=k8s-app=kube-dns"
    ));

    until("CoreDNS is ready on the worker", || {
        let pods = scene.api.list("/api/v1/pods?labelSelector=k8s-app=kube-dns");
        matches!(&pods[..], [pod] if is_ready(pod) && pod["spec"]["nodeName"] == BOARDS[WORKER])
    });
    scene.host(0).shell(&format!("kubectl uncordon {servers}"));
}

fn clean_up(scene: &Scene<'_>) {
    for host in &scene.lab.hosts {
        host.run(&["apt-mark", "unhold", PACKAGE]);
        local_package::remove(host);
        host.shell(&format!(
            "systemctl disable {UNIT}; rm {UNIT} {RULES} {SHORT_STEPS}; systemctl daemon-reload"
        ));
    }
    apps::put_in_order(&scene.api);
}

/// Installs the first version. The minute for which K3s must stay ready is not the subject here.
fn prepare(scene: &mut Scene<'_>) {
    (0..BOARDS.len()).for_each(|at| scene.may_delete(&ALL_KINDS, at));

    let unit = format!(
        "[Install]\nWantedBy=sysinit.target\n[Unit]\nDefaultDependencies=no\n\
         [Service]\nType=oneshot\nExecStart=/bin/sh -e {RULES}\n"
    );
    for host in &scene.lab.hosts {
        host.write(UNIT, &unit);
        host.write(SHORT_STEPS, "[Service]\nEnvironment=STEADY_SECONDS=5\n");

        install_first_version(host);
        // The first installation of k3s-server-board has requested a reboot.
        host.shell(&format!("systemctl enable {UNIT} && rm -f /run/reboot-required"));
    }
}

fn installation_script(dropped: &[&str], begins: Begins) -> String {
    let mut rules = END_HARM.to_owned();
    for packets in dropped {
        rules = format!("{rules}\niptables -w -t mangle -A {packets} -j DROP");
    }

    let effect = match begins {
        Begins::AtOnce => format!("sh -e {RULES}"),
        Begins::AfterReboot => format!("{END_HARM}\ntouch /run/reboot-required"),
    };
    format!("echo '{rules}' >{RULES}\n{effect}")
}

fn upgrade(scene: &Scene<'_>, version: u32, dropped: &[&str], begins: Begins) {
    for host in &scene.lab.hosts {
        publish(host, version, &installation_script(dropped, begins));
        offer_only(host, version);
    }
    scene.run(&["upgrade", "--no-wait"]);
    until("the board has the update", || !boards_with(scene, version).is_empty());
}

#[track_caller]
fn assert_stopped(scene: &mut Scene<'_>, version: u32, harmed: usize, harm: &Harm) {
    let reason = scene.rollout_status()["rollout"]["reason"].to_string();
    scene.note(format!("{reason} after {} s", scene.began.elapsed().as_secs()));
    assert_mentions(&reason, &[BOARDS[harmed], harm.reason]);
    assert_eq!(boards_with(scene, version), [harmed]);
}

fn holds_address(host: &Host) -> bool {
    host.run(&["ip", "address"]).contains(&format!(" {CLUSTER_ADDRESS}/"))
}

/// Creates the worst case, in which every request to the app enters the harmed server.
fn move_address_to(scene: &Scene<'_>, harmed: usize) {
    let others: Vec<_> = SERVERS.into_iter().filter(|at| *at != harmed).collect();
    for at in &others {
        scene.host(*at).run(&["systemctl", "stop", "k3s"]);
    }

    until("the harmed server holds the address", || holds_address(scene.host(harmed)));

    for at in &others {
        scene.host(*at).run(&["systemctl", "start", "k3s"]);
    }
    scene.wait_for_nodes();
}

fn follow_the_fix(scene: &mut Scene<'_>, harmed: usize) {
    move_address_to(scene, harmed);
    let stopped = Instant::now();
    until("the app fails", || scene.clients.app.failures(stopped).0 > 0);

    let (_, fix) = printed_stop(scene);
    type_command(scene.host(0), &fix, "kubectl drain");
    assert!(holds_address(scene.host(harmed)));
    type_command(scene.host(harmed), &fix, "systemctl restart k3s");
    until("the app works again", || {
        let calls = scene.clients.app.since(Instant::now() - Duration::from_secs(10));
        calls.len() > 8 && calls.iter().all(|(_, has_succeeded)| *has_succeeded)
    });

    assert_eq!(go_back_and_hold(scene, &fix), [harmed]);
    type_command(scene.host(0), &fix, "kubectl uncordon");

    scene.run(&["rollout", "resume", "--no-wait"]);
    until("the rollout continues", || rollout_state(scene) != "stopped");
    follow_rollout(scene, "done");
    assert_eq!(boards_with(scene, 2).len(), BOARDS.len());
    scene.wait_until_well();
    scene.note(format!("the fix has ended after {} s", scene.began.elapsed().as_secs()));
}

/// Installs a version without a harm on all boards.
fn harmless_upgrade(scene: &mut Scene<'_>, version: u32) {
    upgrade(scene, version, &[], Begins::AtOnce);
    follow_rollout(scene, "done");
    assert_eq!(boards_with(scene, version).len(), BOARDS.len());
}

fn good_upgrade(scene: &mut Scene<'_>, version: u32) {
    harmless_upgrade(scene, version);

    assert_eq!(scene.notifications(), []);
    assert!(!scene.run(&["rollout", "status"]).contains("Not checked on"));
    for host in &scene.lab.hosts {
        let state = host.run(&["cat", "/var/lib/k3s-server-turn/pod-check.json"]);
        let before = &serde_json::from_str::<serde_json::Value>(&state).unwrap()["before"];
        assert!(before["traffic"] == "worked" && before["dns"] == "worked", "{state}");
    }
    scene.note(format!("the good upgrade has ended after {} s", scene.began.elapsed().as_secs()));
}
