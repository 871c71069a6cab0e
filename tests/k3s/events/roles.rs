//! The procedures "Change a board's role" and "Remove a worker" of docs/cluster.md.

use super::notes::Notes;
use super::rollouts::board_count;
use super::settings::files;
use super::volumes::ALL_KINDS;
use crate::api::is_ready;
use crate::home::{self, BOARDS, CONFIG, SERVERS, WORKER, eventually, until};
use crate::scene::Scene;
use crate::support::fixes::quoted;

const NAME: &str = BOARDS[WORKER];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Server,
    Worker,
}

/// Turns the worker into a server and back while it has a volume, and then removes it.
pub fn change_and_remove(scene: &mut Scene<'_>) {
    let file = files(scene).swap_remove(WORKER);
    let notes = Notes::start(scene, "minutes", WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);

    notes.write(scene, WORKER, "second");
    turn_into_server(scene);
    notes.runs_with(scene, WORKER, "second");

    notes.write(scene, WORKER, "third");
    turn_into_worker(scene);
    notes.runs_with(scene, WORKER, "third");

    notes.remove(scene);
    remove_worker(scene);
    scene.note_duration();

    scene.new_card(WORKER);
    home::start_with(scene.host(WORKER), &file);
}

fn turn_into_server(scene: &mut Scene<'_>) {
    scene.host(WORKER).shell(&format!("sed -i /^agent:/d {CONFIG} && k3s-server check"));
    reboot_as(scene, Role::Server);

    eventually("the board is a follower", || {
        let list = scene.run(&["member", "list"]);
        let is_follower = list.lines().any(|line| line.contains(NAME) && line.contains("follower"));
        if is_follower { Ok(()) } else { Err(list) }
    });
}

fn turn_into_worker(scene: &mut Scene<'_>) {
    scene.run(&["member", "remove", "--yes", NAME]);

    let board = scene.host(WORKER);
    board.shell(&format!("echo 'agent: true' >>{CONFIG}"));
    let (_, fix) = board.command(&["k3s-server", "check"]);
    board.shell(quoted(&fix, "mv "));
    reboot_as(scene, Role::Worker);
}

fn remove_worker(scene: &mut Scene<'_>) {
    let drain = format!("kubectl drain {NAME} --force --ignore-daemonsets --delete-emptydir-data");
    scene.host(0).shell(&drain);
    scene.cut_power(WORKER);
    until("the worker is unreachable", || scene.has_condition("worker-away"));

    scene.host(0).run(&["kubectl", "delete", "node", NAME]);
    scene.run(&["rollout", "forget", NAME]);

    until("the worker is forgotten", || {
        board_count(scene) == Some(SERVERS.len()) && !scene.has_condition("worker-away")
    });
}

/// Reboots the board, and waits until its Node is ready in this role.
fn reboot_as(scene: &mut Scene<'_>, role: Role) {
    scene.host(WORKER).shell("systemctl --no-block reboot");
    scene.wait_for_shutdown(WORKER);
    scene.power_on(WORKER);

    eventually("the Node has its new role", || {
        let node = scene.api.get(&format!("/api/v1/nodes/{NAME}"));
        let label = &node["metadata"]["labels"]["node-role.kubernetes.io/control-plane"];
        let found = if label.is_null() { Role::Worker } else { Role::Server };
        if is_ready(&node) && found == role { Ok(()) } else { Err(node) }
    });
}
