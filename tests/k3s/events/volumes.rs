//! What happens to an app's volume: its card dies, it moves, its old board returns, and the operator
//! restores the datastore or removes a member. The app must never get older data unasked.

use serde_json::{Value as Json, json};

use super::notes::Notes;
use crate::apps;
use crate::home::{self, BOARDS, WORKER, eventually, until};
use crate::scene::Scene;

pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(super) const ALL_KINDS: [&str; 5] = ["web", "files", "db", "job", "bare"];

/// Creates the volume as local-path-provisioner does, in a lab that lacks its image.
pub(super) fn provision(scene: &Scene<'_>, app: &str, at: usize) {
    let path = format!("/var/lib/rancher/k3s/storage/{app}_default_{app}");
    scene.host(at).shell(&format!("mkdir -m 777 -p {path}; chmod 700 {path}/.."));
    let node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [BOARDS[at]] });
    let mut volume = apps::object(
        "v1",
        "PersistentVolume",
        app,
        &json!({
            "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
            "claimRef": { "namespace": "default", "name": app }, "local": { "path": path },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [node] }] } },
        }),
    );
    volume["metadata"]["annotations"] =
        json!({ "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" });
    scene.api.apply(VOLUMES, &volume);
}

/// Gives a server an empty card, and waits until its Node is back.
fn replace_card(scene: &mut Scene<'_>, at: usize) {
    scene.cut_power(at);
    replace_dead_card(scene, at);
}

fn replace_dead_card(scene: &mut Scene<'_>, at: usize) {
    scene.may_delete(&ALL_KINDS, at);
    let file = scene.run(&["config", "new-board", BOARDS[at]]);
    join_with_new_card(scene, at, &file);
}

fn join_with_new_card(scene: &mut Scene<'_>, at: usize, file: &str) {
    scene.new_card(at);
    home::configure(scene.host(at), at, false, file);
    until("K3s is ready", || scene.host(at).command(&["systemctl", "is-active", "k3s"]).0 == 0);
    scene.wait_for_nodes();
}

/// Returns the arguments of the last `k3s-server volume` command in a text, or of the first.
pub(super) fn printed_command(text: &str, is_last: bool) -> Vec<String> {
    let mut all = text.split('`').filter_map(|it| it.strip_prefix("k3s-server volume "));
    let command = if is_last { all.next_back() } else { all.next() };
    command.unwrap_or_else(|| panic!("{text}")).split(' ').map(str::to_owned).collect()
}

/// Waits for a condition whose id begins so, and returns the arguments of its fix's first command.
pub(super) fn wait_for_fix(scene: &mut Scene<'_>, id: &str) -> Vec<String> {
    let condition = eventually(id, || {
        let all = scene.conditions();
        let has_fix = |it: &&Json| {
            it["id"].as_str().unwrap().starts_with(id)
                && it.to_string().contains("`k3s-server volume ")
        };
        all.iter().find(has_fix).cloned().ok_or(all)
    });
    println!("{}: {}", condition["sentence"], condition["remedy"]);
    printed_command(&condition.to_string(), false)
}

pub(super) fn run_printed(scene: &Scene<'_>, command: &[String]) {
    let arguments: Vec<_> =
        ["volume"].into_iter().chain(command.iter().map(String::as_str)).collect();
    print!("{}", scene.run(&arguments));
}

/// A server's card dies in a cluster whose owner has done nothing about backups. The pod waits on
/// the new card until the operator restores its volume.
pub fn dead_card(scene: &mut Scene<'_>) {
    scene.expect_notifications(&["server-away"]);
    assert!(scene.run(&["volume", "list"]).contains("begin by themselves"));
    let at = 1;
    let notes = Notes::start(scene, "diary", at);
    scene.cut_power(at);
    scene.wait_for_headline("attention");
    scene.wait_for_notification("server-away");
    replace_dead_card(scene, at);
    assert_ne!(scene.host(at).command(&["test", "-e", &notes.path]).0, 0);
    wait_for_fix(scene, "volume-directory-missing");
    notes.restore(scene, &[], at, "first");
    print!("{}", scene.run(&["volume", "backup"]));
    notes.remove(scene);
}

/// The worker dies, and its app moves to a server. The worker returns with data that has no copy.
pub fn move_and_return(scene: &mut Scene<'_>) {
    let (notes, to) = (Notes::start(scene, "ledger", WORKER), 2);
    let arguments = [notes.app, "--to", BOARDS[to]];
    let (status, output) = scene.command(&[&["volume", "restore"], &arguments[..]].concat());
    assert_eq!(status, 1, "a running app must not move: {output}");
    notes.write(scene, WORKER, "uncopied");
    scene.cut_power(WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);
    until("the worker is confirmed down", || {
        let node = scene.api.get(&format!("/api/v1/nodes/{}", BOARDS[WORKER]));
        let is_away = scene.conditions().iter().any(|condition| condition["id"] == "worker-away");
        is_away && node["spec"]["taints"].to_string().contains("board.k3s-server.io/off")
    });
    notes.restore(scene, &arguments, to, "first");
    notes.write(scene, to, "newer");

    scene.power_on(WORKER);
    let kept = format!("cat {0}.replaced-*/note && test ! -e {0}", notes.path);
    until("the old data is renamed", || {
        scene.host(WORKER).command(&["sh", "-c", &kept]) == (0, "uncopied".to_owned())
    });
    scene.wait_for_nodes();
    assert_eq!(scene.host(to).shell(&format!("cat {}/note", notes.path)), "newer");
    let fix = wait_for_fix(scene, "volume-directory-left-behind");
    run_printed(scene, &fix);
    print!("{}", scene.run(&["volume", "list", notes.app]));
    notes.remove(scene);
}

/// The operator goes back to a good generation, and the card dies before the next scheduled backup.
pub fn go_back(scene: &mut Scene<'_>) {
    let at = 1;
    let notes = Notes::start(scene, "recipes", at);
    notes.scale(scene, 0);
    notes.write(scene, at, "ruined");
    scene.run(&["volume", "backup", notes.app]);
    print!("{}", scene.run(&["volume", "restore", notes.app, "--at", "1"]));
    notes.scale(scene, 1);
    notes.runs_with(scene, at, "first");
    replace_card(scene, at);
    notes.restore(scene, &[], at, "first");
    notes.remove(scene);
}

/// A rollout begins during a restore, and waits until the app has its data.
pub fn rollout_during_restore(scene: &mut Scene<'_>) {
    const AGENT: [&str; 2] = ["k3s-server-volume-agent.path", "k3s-server-volume-agent.service"];
    let at = 1;
    let notes = Notes::start(scene, "letters", at);
    notes.write(scene, at, "ruined");

    // Without its agent, the board keeps the command waiting.
    scene.host(at).run(&[&["systemctl", "stop"], &AGENT[..]].concat());
    let restore = format!("k3s-server volume restore {} --at 1 --restart", notes.app);
    scene.host(0).shell(&format!("systemd-run --quiet {restore}"));
    until("the command is announced", || {
        scene.host(0).ctl(&["get", "--prefix", "/k3s-server/running-commands/"]).contains("restore")
    });
    scene.run(&["restart", "--no-wait", BOARDS[0]]);
    until("the rollout says why it waits", || {
        scene.run(&["rollout", "status"]).contains("waiting, because `k3s-server volume restore`")
    });

    scene.host(at).run(&["systemctl", "start", AGENT[0]]);
    until("the rollout is done", || scene.rollout_status()["rollout"]["state"] == "done");
    assert_eq!(scene.host(at).shell(&format!("cat {}/note", notes.path)), "first");
    notes.runs_with(scene, at, "first");
    notes.remove(scene);
}

/// The worker dies, its app moves, and the datastore is restored to before that. The worker returns.
pub fn datastore_restore(scene: &mut Scene<'_>) {
    let (notes, to) = (Notes::start(scene, "journal", WORKER), 2);
    scene.run(&["etcd-snapshot", "save", "--name", "unmoved"]);
    let backup =
        scene.host(0).shell("ls -t $(find /var/lib/k3s-server -name 'unmoved-pi-1-*') | head -n 1");
    scene.cut_power(WORKER);
    scene.may_delete(&ALL_KINDS, WORKER);
    let arguments = ["volume", "restore", notes.app, "--to", BOARDS[to]];
    until("the worker is confirmed down", || scene.command(&arguments).0 == 0);
    notes.runs_with(scene, to, "first");
    notes.write(scene, to, "moved");
    (0..=WORKER).for_each(|at| scene.may_delete(&ALL_KINDS, at));
    scene.run(&["restore", "--yes", backup.trim()]);
    scene.power_on(WORKER);
    scene.wait_for_nodes();
    notes.runs_with(scene, to, "moved");
    until("the old directory is renamed", || {
        scene.host(WORKER).command(&["test", "-e", &notes.path]).0 != 0
    });
    notes.remove(scene);
}

/// A volume's directory arrives on another board with changes that have no copy.
pub fn disk_in_another_board(scene: &mut Scene<'_>) {
    let (from, to) = (1, 2);
    let notes = Notes::start(scene, "photos", from);
    notes.scale(scene, 0);
    notes.write(scene, from, "uncopied");
    // The containers cannot share a disk, so the files are copied and their history is tied to the
    // new inode, as it stays on a disk that is moved.
    let (path, storage) = (&notes.path, "/var/lib/rancher/k3s/storage");
    let file = format!("{storage}/.k3s-server/{}.json", notes.volume);
    let mut history: Json =
        serde_json::from_str(&scene.host(from).shell(&format!("cat {file}; rm -r {file} {path}")))
            .unwrap();
    let inode = scene
        .host(to)
        .shell(&format!("mkdir -pm 777 {path} {storage}/.k3s-server; stat -c '%i.%.9W' {path}"));
    let inode: Vec<u64> = inode.trim().split('.').map(|it| it.parse().unwrap()).collect();
    history["directory"] =
        json!([inode[0], { "secs_since_epoch": inode[1], "nanos_since_epoch": inode[2] }]);
    scene.host(to).shell(&format!("cat >{file} <<'END'\n{history}\nEND"));
    notes.write(scene, to, "uncopied");
    print!("{}", scene.run(&["volume", "restore", notes.app, "--to", BOARDS[to]]));
    notes.scale(scene, 1);
    notes.runs_with(scene, to, "uncopied");
    notes.remove(scene);
}

/// The disk that `/etc/fstab` names for a volume is not mounted, and then it is.
pub fn unmounted_disk(scene: &mut Scene<'_>) {
    let at = 1;
    let notes = Notes::start(scene, "music", at);
    notes.scale(scene, 0);
    notes.write(scene, at, "uncopied");
    let storage = "/var/lib/rancher/k3s/storage";
    scene.host(at).shell(&format!(
        "mv {storage} {storage}.disk; mkdir {storage}; \
         echo '{storage}.disk {storage} none bind,nofail 0 0' >>/etc/fstab"
    ));
    let (status, output) = scene.command(&["volume", "restore"]);
    assert!(status == 1 && output.contains(&format!("`mount {storage}`")), "{output}");
    assert_eq!(scene.host(at).shell(&format!("ls -A {storage}; mount {storage}")), "");
    scene.run(&["volume", "restore"]);
    scene.host(at).shell(&format!(
        "sed -i '$d' /etc/fstab; umount {storage}; mv -T {storage}.disk {storage}"
    ));
    notes.scale(scene, 1);
    notes.runs_with(scene, at, "uncopied");
    notes.remove(scene);
}

/// A disk has a repository that this cluster knows nothing of, with another password.
pub fn adopt(scene: &mut Scene<'_>) {
    let (at, disk) = (1, "/mnt/usb/volumes");
    let notes = Notes::start(scene, "letters", at);
    scene.host(0).shell(&format!(
        "mkdir -p /mnt/usb; mount -t tmpfs usb /mnt/usb; install -d -o k3s-server -m 700 {disk}; \
         systemctl try-restart k3s-server-volume-store"
    ));
    let target = format!("--disk={}:{disk}", BOARDS[0]);
    scene.run(&["volume", "enable", &target]);
    until("the disk has a copy", || scene.command(&["volume", "backup", notes.app]).0 == 0);
    scene.host(0).shell(&format!(
        "cp -a {disk}/{} {disk}/pvc-lost; echo of-the-lost-cluster >/root/password; \
         RESTIC_PASSWORD=$(k3s-server volume password) restic --no-cache -r {disk}/pvc-lost \
         key passwd --new-password-file /root/password; chown -R k3s-server {disk}",
        notes.volume
    ));
    notes.scale(scene, 0);
    notes.write(scene, at, "empty");
    scene.run(&["volume", "enable", &target, "--password-file=/root/password"]);
    let listed = scene.run(&["volume", "list", notes.app]);
    assert!(listed.contains("pvc-lost"), "{listed}");
    print!("{}", scene.run(&["volume", "restore", notes.app, "--from", "pvc-lost"]));
    notes.scale(scene, 1);
    notes.runs_with(scene, at, "first");
    scene.run(&["volume", "enable", "--no-second-target"]);
    notes.remove(scene);
    scene.host(0).shell("umount -l /mnt/usb");
}

/// A healthy server is removed, its volume is moved as the command says, and the server joins again.
pub fn member_remove(scene: &mut Scene<'_>) {
    let at = 2;
    let notes = Notes::start(scene, "minutes", at);
    notes.write(scene, at, "latest");
    scene.may_delete(&ALL_KINDS, at);
    let file = scene.run(&["config", "new-board", BOARDS[at]]);
    let command = printed_command(&scene.run(&["member", "remove", BOARDS[at], "--yes"]), true);
    run_printed(scene, &command);
    let to = BOARDS.iter().position(|board| notes.listed(scene)["node"] == *board);
    notes.runs_with(scene, to.unwrap(), "latest");
    notes.remove(scene);
    scene.cut_power(at);
    join_with_new_card(scene, at, &file);
}
