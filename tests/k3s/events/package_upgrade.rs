//! The upgrade of our own packages, in a cluster with the state that the earlier release has left.

use serde_json::Value as Json;

use super::local_package::{self, boards_with};
use super::notes::Notes;
use super::rollouts::trust_first_server;
use super::volumes::ALL_KINDS;
use crate::api::items;
use crate::home::{self, BOARDS, CONFIG, WORKER, until};
use crate::scene::Scene;

const UPGRADE: &str = "k3s-server upgrade $(printf -- '--deb %s ' /root/*.deb)";

/// The board package requests a reboot after its installation, and on a host with cgroup v1.
const NO_REBOOT_FILE: &str = "/etc/apt/apt.conf.d/90no-reboot";
const NO_REBOOT: &str = "DPkg::Post-Invoke { \"rm -f /run/reboot-required*\"; };\n";

const EDITED_SERVER: usize = 1;
const EDIT: &str = "etcd-snapshot-retention: 9";

/// Upgrades with a volume backup, a barred update, an edit by hand, and a worker that is off.
pub fn upgrade_packages(scene: &mut Scene<'_>) {
    let notes = Notes::start(scene, "archive", WORKER);
    trust_first_server(scene);
    scene.lab.hosts.iter().for_each(|host| host.write(NO_REBOOT_FILE, NO_REBOOT));
    let failed = bar_an_update(scene);
    let edit = format!("echo '{EDIT}' >>{CONFIG}; systemctl restart k3s-server");
    scene.host(EDITED_SERVER).shell(&edit);

    upgrade_without_worker(scene);

    scene.note_duration();
    assert_eq!(boards_with_failed_step(scene), [BOARDS[failed]]);
    assert_eq!(boards_with(scene, 2), [failed]);
    for (at, host) in scene.lab.hosts.iter().enumerate() {
        assert!(host.run(&["k3s-server", "--version"]).contains(env!("CARGO_PKG_VERSION")));
        assert_eq!(host.run(&["cat", CONFIG]).contains(EDIT), at == EDITED_SERVER);
    }

    notes.write(scene, WORKER, "second");
    scene.run(&["volume", "backup", notes.app]);
    notes.restore(scene, &[notes.app, "--at", "1", "--restart"], WORKER, "first");
    assert_eq!(scene.host(WORKER).shell(&format!("cat {}/note", notes.path)), "first");
    notes.remove(scene);

    install_corrected_update(scene);
    for (at, host) in scene.lab.hosts.iter().enumerate() {
        host.run(&["rm", NO_REBOOT_FILE]);
        home::configure(host, at, false, &home::first_lines(at, &scene.setup));
        host.run(&["systemctl", "restart", "k3s-server"]);
    }
}

/// Lets an update from apt fail, and returns its board.
fn bar_an_update(scene: &Scene<'_>) -> usize {
    for host in &scene.lab.hosts {
        local_package::install_first_version(host);
        local_package::publish(host, 2, "exit 1");
    }
    let (status, output) = scene.command(&["upgrade"]);
    assert_eq!(status, 1, "{output}");
    scene.run(&["rollout", "cancel"]);

    let [failed] = boards_with(scene, 2)[..] else { panic!("expected one board: {output}") };
    local_package::repair(scene.host(failed));
    assert_eq!(boards_with_failed_step(scene), [BOARDS[failed]]);
    failed
}

fn upgrade_without_worker(scene: &mut Scene<'_>) {
    scene.setup.earlier_packages = None;
    home::copy_packages(scene.host(0), None);
    scene.may_delete(&ALL_KINDS, WORKER);
    scene.host(WORKER).shell("sync -f /");
    scene.cut_power(WORKER);
    until("the worker is missed", || scene.has_condition("worker-away"));

    print!("{}", scene.host(0).shell(UPGRADE));

    scene.power_on(WORKER);
    scene.wait_for_catch_up();
    scene.wait_for_nodes();
}

fn install_corrected_update(scene: &Scene<'_>) {
    scene.lab.hosts.iter().for_each(|host| local_package::publish(host, 3, ""));
    scene.run(&["upgrade"]);

    assert_eq!(boards_with(scene, 3).len(), BOARDS.len());
    assert!(boards_with_failed_step(scene).is_empty());
    scene.lab.hosts.iter().for_each(local_package::remove);
}

fn boards_with_failed_step(scene: &Scene<'_>) -> Vec<Json> {
    let record: Json = serde_json::from_str(&scene.host(0).value("/k3s-server/rollout")).unwrap();
    let failed = items(&record["backlog"]["watched"]).iter().filter(|it| it["result"] == "failed");
    failed.map(|watched| watched["step"]["board"].clone()).collect()
}
