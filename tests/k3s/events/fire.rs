//! All cards are lost. New ones get the same file, and docs/lost-cluster.md brings the cluster back.

use std::time::Instant;

use super::notes::Notes;
use crate::home::{self, BOARDS, CONFIG, SERVERS, WORKER, eventually, until};
use crate::scene::Scene;
use crate::storage::Storage;
use crate::support::fixes::quoted;

/// The prefix of a pod subnet that no Node has.
const OTHER_SUBNET: &str = "10.42.99.";

/// Gives the boards these files, one after the other.
fn reconfigure(scene: &Scene<'_>, files: &[String]) {
    for (host, file) in scene.lab.hosts.iter().zip(files) {
        host.write(CONFIG, file);
        host.run(&["systemctl", "restart", "k3s-server"]);
    }
}

/// Waits until each board's kubelet has reported its present boot. A restored Node still has the
/// status that it had in the backup.
fn wait_for_kubelets(scene: &Scene<'_>) {
    for (at, board) in BOARDS.iter().enumerate() {
        let boot = scene.host(at).shell("cat /proc/sys/kernel/random/boot_id");
        let get = ["kubectl", "get", "node", board, "-o=jsonpath={.status.nodeInfo.bootID}"];
        until(&format!("{board} has registered"), || scene.host(0).command(&get).1 == boot.trim());
    }
}

pub fn fire(scene: &mut Scene<'_>) {
    scene.expect_notifications(&["restored", "volume-directory-missing"]);
    let bucket = Storage::at("10.88.0.254:0");
    let before: Vec<_> = scene.lab.hosts.iter().map(|host| host.run(&["cat", CONFIG])).collect();
    let window = home::upgrade_window();
    let with_bucket = |file| format!("{file}{window}{}volume-backups: s3\n", bucket.lines());
    let files: Vec<_> = before.iter().map(with_bucket).collect();
    scene.host(0).shell("kubectl create secret generic safe --from-literal=word=hidden");
    assert!(scene.host(0).value("/registry/secrets/default/safe").starts_with("k8s:enc:"));
    let notes = Notes::start(scene, "deeds", WORKER);
    reconfigure(scene, &files);
    notes.write(scene, WORKER, "second");
    eventually("the bucket has a copy", || {
        let (status, output) = scene.command(&["volume", "backup"]);
        if status == 0 && output.to_lowercase().contains("s3") { Ok(()) } else { Err(output) }
    });
    scene.run(&["etcd-snapshot", "save"]);

    for at in 0..BOARDS.len() {
        scene.may_delete(&["web", "files", "db", "job", "bare"], at);
        scene.cut_power(at);
    }
    let lost_backups = bucket.names();
    (0..BOARDS.len()).for_each(|at| scene.new_card(at));
    for (at, file) in files.iter().enumerate() {
        home::start_with(scene.host(at), file);
    }
    scene.wait_for_headline("starting");
    wait_for_kubelets(scene);
    scene.run(&["etcd-snapshot", "save"]);
    let offer = eventually("status offers the backup", || {
        let conditions = scene.conditions();
        conditions
            .iter()
            .find(|one| one["id"] == "backups-of-other-cluster")
            .cloned()
            .ok_or(conditions)
    });

    // The empty cluster hands out subnets in any order. Here each differs from the restored one.
    let change_subnet = format!("/^FLANNEL_SUBNET=/s|=.*|={OTHER_SUBNET}1/24|");
    for host in &scene.lab.hosts {
        let edit = ["sed", "-i", &change_subnet, "/run/flannel/subnet.env"];
        until("flannel has a subnet", || host.command(&edit).0 == 0);
    }

    let began = Instant::now();
    print!("{}", scene.run(&["etcd-snapshot", "ls"]));
    let restore = quoted(offer["remedy"].as_str().unwrap(), "k3s-server restore");
    print!("{}", scene.host(0).shell(&format!("{restore} --yes")));
    wait_for_kubelets(scene);
    // This client has the lost cluster's certificates.
    scene.wait_for_nodes();
    scene.note(format!("all Nodes are back {} s after `restore`", began.elapsed().as_secs()));
    scene.wait_for_hash_on_worker();

    // The empty cluster had another key for its Secrets.
    for at in SERVERS {
        let get = ["kubectl", "get", "secret", "safe", "-o=jsonpath={.data.word}"];
        until("the Secret is decrypted", || scene.host(at).command(&get).1 == "aGlkZGVu");
    }
    scene.host(0).shell("kubectl delete secret safe");

    notes.restore(scene, &["--restart"], WORKER, "second");
    let pods = scene.host(0).shell("kubectl get pods --all-namespaces -o wide");
    assert!(!pods.contains(OTHER_SUBNET), "{pods}");
    assert!(lost_backups.iter().all(|name| bucket.names().contains(name)));
    reconfigure(scene, &before);
    until("the key is gone", || scene.command(&["volume", "enable", "--no-second-target"]).0 == 0);
    scene.run(&["volume", "backup"]);
    notes.remove(scene);
}
