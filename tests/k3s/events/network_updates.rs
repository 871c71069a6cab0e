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
use crate::apps;
use crate::home::{BOARDS, until};
use crate::scene::Scene;
use crate::support::events::assert_mentions;

const RULES: &str = "/etc/lab-harm.sh";
const UNIT: &str = "/etc/systemd/system/lab-harm.service";
const SHORT_STEPS: &str = "/etc/systemd/system/k3s-server-turn.service.d/short.conf";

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Begins {
    AtOnce,
    AfterReboot,
}

pub fn harmful_updates(scene: &mut Scene<'_>) {
    prepare(scene);
    good_upgrade(scene, 2);

    // CoreDNS would hide this harm on its own board, unless a drain moves it.
    upgrade(scene, 3, UDP.dropped, Begins::AfterReboot);
    let [harmed] = follow_rollout(scene, "stopped")[..] else { panic!("expected one reboot") };
    assert_stopped(scene, 3, harmed, &UDP);

    for (version, harm) in (4..).zip([LARGE, SERVICES, OVERLAY, FORWARD]) {
        upgrade(scene, version, harm.dropped, Begins::AtOnce);
        follow_rollout(scene, "stopped");
        assert_stopped(scene, version, harmed, &harm);
    }

    follow_the_fix(scene, harmed);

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
    let mut rules =
        "for chain in PREROUTING INPUT FORWARD; do iptables -w -t mangle -F $chain; done"
            .to_owned();
    for packets in dropped {
        rules = format!("{rules}\niptables -w -t mangle -A {packets} -j DROP");
    }

    let effect = match begins {
        Begins::AtOnce => format!("sh -e {RULES}"),
        Begins::AfterReboot => "touch /run/reboot-required".to_owned(),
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

fn follow_the_fix(scene: &mut Scene<'_>, harmed: usize) {
    // The first drain has left the board without apps.
    apps::put_in_order(&scene.api);
    let returned = Instant::now();
    until("the app fails", || scene.clients.app.failures(returned).0 > 0);

    let (_, fix) = printed_stop(scene);
    type_command(scene.host(0), &fix, "kubectl drain");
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

fn good_upgrade(scene: &mut Scene<'_>, version: u32) {
    upgrade(scene, version, &[], Begins::AtOnce);
    follow_rollout(scene, "done");

    assert_eq!(boards_with(scene, version).len(), BOARDS.len());
    assert_eq!(scene.messages.since(scene.began), []);
    for host in &scene.lab.hosts {
        let state = host.run(&["cat", "/var/lib/k3s-server-turn/pod-check.json"]);
        let before = &serde_json::from_str::<serde_json::Value>(&state).unwrap()["before"];
        assert!(before["traffic"] == "worked" && before["dns"] == "worked", "{state}");
    }
    scene.note(format!("the good upgrade has ended after {} s", scene.began.elapsed().as_secs()));
}
