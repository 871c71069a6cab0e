//! Two windows of `auto-upgrade` with the shipped timings: a good update, and one that breaks the
//! container runtime.

use std::time::{Duration, Instant};

use super::local_package::{
    self, PACKAGE, ROLLOUT_TIMEOUT, boards_with, follow_rollout, go_back_and_hold,
    install_first_version, printed_stop, publish, rollout_state,
};
use super::one_file::remove_upgrade_window;
use super::volumes::ALL_KINDS;
use crate::apps;
use crate::home::{BOARDS, CONFIG, SERVERS, until};
use crate::scene::Scene;
use crate::support::wait::until_within;

const NEEDS_REBOOT: &str = "touch /run/reboot-required";

/// With this drop-in, containerd starts and the Node is ready, but no container can be created.
const DROP_IN: &str = "/var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.d/broken.toml";
const BROKEN_RUNTIME: &str = "version = 3\n\
    [plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc.options]\n\
    BinaryName = '/bin/false'\n";

pub fn good_and_bad_update(scene: &mut Scene<'_>) {
    scene.may_notify("pods-not-starting");
    scene.expect_notifications(&["rollout-stopped", "pods-not-starting", "app-not-returned"]);
    for at in 0..BOARDS.len() {
        scene.may_delete(&ALL_KINDS, at);
        install_first_version(scene.host(at));
    }

    good_window(scene);
    let broken = bad_window(scene);

    follow_the_fix(scene, broken);

    for host in &scene.lab.hosts {
        remove_upgrade_window(host);
        host.run(&["apt-mark", "unhold", PACKAGE]);
        publish(host, 4, "");
    }
    scene.run(&["upgrade"]);
    assert_eq!(boards_with(scene, 4).len(), BOARDS.len());

    scene.lab.hosts.iter().for_each(local_package::remove);
}

fn good_window(scene: &mut Scene<'_>) {
    open_window(scene, 2, &format!("rm -f {DROP_IN}; {NEEDS_REBOOT}"));

    assert_eq!(follow_rollout(scene, "done"), [0, 1, 2, 3]);
    assert_eq!(boards_with(scene, 2).len(), BOARDS.len());
    assert_eq!(scene.rollout_status()["rollout"]["unchecked_pods"], serde_json::json!({}));
    scene.wait_until_well();
    assert_eq!(scene.notifications(), []);
    scene.note(format!("the good window took {} s", scene.began.elapsed().as_secs()));
}

/// Returns the board that has got the update.
fn bad_window(scene: &mut Scene<'_>) -> usize {
    apps::put_in_order(&scene.api);
    open_window(scene, 3, &format!("cat >{DROP_IN} <<END\n{BROKEN_RUNTIME}END\n{NEEDS_REBOOT}"));

    let rebooted = follow_rollout(scene, "stopped");
    let [broken] = rebooted[..] else { panic!("expected one reboot, found {rebooted:?}") };
    scene.wait_for_notification("rollout-stopped");

    // A retry would come within this time.
    let stopped = Instant::now();
    std::thread::sleep(Duration::from_mins(12));
    assert_eq!(boards_with(scene, 3), [broken]);
    // A busy machine lets a few calls time out. One dead endpoint would fail a quarter of them.
    let calls = scene.clients.app.since(stopped).len();
    let failed = scene.clients.app.failures(stopped).0;
    scene.note(format!("{failed} of {calls} calls failed after the stop"));
    assert!(failed * 100 <= calls);
    let dns = scene.api.get("/apis/apps/v1/namespaces/kube-system/deployments/coredns");
    assert_eq!(dns["status"]["readyReplicas"], 1);
    broken
}

/// Does what the notification says. The harmful version must reach no other board.
fn follow_the_fix(scene: &mut Scene<'_>, broken: usize) {
    let (sentence, fix) = printed_stop(scene);
    assert!(sentence.contains(BOARDS[broken]), "{sentence}");
    assert_eq!(go_back_and_hold(scene, &fix), [broken]);

    scene.run(&["rollout", "resume", "--no-wait"]);
    until("the rollout continues", || rollout_state(scene) != "stopped");
    follow_rollout(scene, "done");
    assert!(boards_with(scene, 3).is_empty());
}

/// Publishes a version, and moves the window to the present.
fn open_window(scene: &Scene<'_>, version: u32, postinst: &str) {
    scene.lab.hosts.iter().for_each(|host| publish(host, version, postinst));
    let claim = "/k3s-server/auto-upgrade";
    let had_window = !scene.host(0).value(claim).is_empty();

    let line = format!("auto-upgrade: \"{} UTC\"", jiff::Timestamp::now().strftime("%a %H:%M"));
    for at in SERVERS {
        scene.host(at).shell(&format!(
            "sed -i /^auto-upgrade:/d {CONFIG}; echo '{line}' >>{CONFIG}; systemctl restart k3s-server"
        ));
    }

    // Two windows within four hours would count as one.
    if had_window {
        scene.host(0).ctl(&["del", claim]);
    }
    until_within(ROLLOUT_TIMEOUT, "the window opens", || rollout_state(scene) == "running");
}
