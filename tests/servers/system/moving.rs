//! A server's data is moved, copied or lost. The server never starts empty or on an outdated copy.

use super::journal::{logged, wait_for_voters};
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::quoted;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot, ready};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const STOP_AND_WIPE: &str = "systemctl stop k3s-server; rm -r /var/lib/k3s-server/*";

const STORE: &str = "k3s-server-volume-store";
const COPIES: &str = "/var/lib/k3s-server-volumes";
const COPIES_IN_DATA_DIR: &str = "/var/lib/rancher/k3s/volume-copies";

fn store_log(host: &Host) -> String {
    host.run(&["journalctl", "--output=cat", "--unit", STORE])
}

/// Returns the directory of repositories that the volume store has chosen last.
fn store_directory(host: &Host) -> String {
    const CHOICE: &str = "the copies on this server are in ";
    until("the store has chosen", || store_log(host).contains(CHOICE));
    store_log(host).rsplit(CHOICE).next().unwrap().lines().next().unwrap().to_owned()
}

fn start(host: &Host, lines: &str) {
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}{lines}"));
    host.run(&["systemctl", "start", UNIT]);
}

/// Starts the service, and returns the message and the fix with which it refuses.
fn refusal(host: &Host) -> String {
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    assert_eq!(host.property("ExecMainStatus"), "78");
    logged(host, EventId::ConfigurationError).pop().unwrap().field("MESSAGE").to_owned()
}

fn etcdctl(host: &Host, db_dir: &str, arguments: &str) -> String {
    host.shell(&format!(
        "cd {db_dir}/tls; ETCDCTL_API=3 etcdctl --endpoints https://127.0.0.1:2379 --cacert ca.crt \
         --cert client.crt --key client.key --dial-timeout 1m --command-timeout 1m {arguments}"
    ))
}

#[test]
fn manual_moves_a_server_by_cloning_and_by_moving_its_directories() {
    let blocks = include_str!("../../../docs/move-to-ssd.md").split("```sh\n").skip(1);
    let blocks: Vec<_> = blocks.map(|rest| rest.split_once("```").unwrap().0).collect();
    let [stop, move_directories] = blocks[..] else { panic!("{blocks:?}") };
    let mut lab = boot(1);
    start(&lab.hosts[0], "");
    ready(&lab.hosts[0], K3S);
    lab.hosts[0].put("kept", "yes");

    lab.hosts[0].shell(stop);
    // A clone has the same paths, with other inodes.
    lab.hosts[0].shell(
        "for dir in /var/lib/k3s-server /var/lib/rancher /etc/k3s; do
         cp -a $dir /clone && rm -r $dir && mv /clone $dir; done; systemctl enable k3s-server",
    );
    lab.hosts[0].reboot();
    let host = &lab.hosts[0];
    ready(host, K3S);
    assert_eq!(host.value("kept"), "yes");

    host.run(&["k3s-server", "volume", "enable"]);
    assert_eq!(store_directory(host), COPIES);
    host.shell(&format!("install -d -o k3s-server {COPIES}/pvc-1"));

    host.shell(stop);
    host.shell("mkdir /mnt/ssd && mount -t tmpfs -o mode=755 ssd /mnt/ssd");
    host.shell(move_directories);
    ready(host, K3S);
    host.shell(
        "rm -r /var/lib/rancher.old /var/lib/k3s-server/*; systemctl restart k3s-server k3s",
    );
    assert_eq!(etcdctl(host, "/mnt/ssd/k3s/k3s-server", "get kept"), "kept\nyes\n");
    until("the store uses the SSD", || store_directory(host) == COPIES_IN_DATA_DIR);
    host.shell("test -d /mnt/ssd/k3s/rancher/k3s/volume-copies/pvc-1");
}

#[test]
fn new_copies_follow_a_data_dir_on_another_disk_and_wait_for_that_disk() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.shell("mkdir /mnt/ssd /srv/disk && mount -t tmpfs -o mode=755 ssd /srv/disk");
    host.shell(
        "mount --bind /srv/disk /mnt/ssd && echo '/srv/disk /mnt/ssd none bind' >>/etc/fstab",
    );
    start(host, "data-dir: /mnt/ssd/k3s\ndb-dir: /var/lib/k3s-server\n");
    ready(host, K3S);

    host.run(&["k3s-server", "volume", "enable"]);

    assert_eq!(store_directory(host), "/mnt/ssd/k3s/volume-copies");
    until("both directories have the password", || {
        let compare = format!("cmp {COPIES}/PASSWORD /mnt/ssd/k3s/volume-copies/PASSWORD");
        host.command(&["sh", "-c", &compare]).0 == 0
    });

    host.shell(&format!("umount -l /mnt/ssd; systemctl restart {STORE}"));
    until("the store names the disk", || store_log(host).contains("not mounted"));
    assert!(!store_log(host).contains(&format!("are in {COPIES}")));
}

#[test]
fn server_without_its_data_starts_only_with_that_data_or_on_request() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    start(host, "");
    ready(host, K3S);
    host.put("kept", "yes");

    // A board of release 0.4.0 has no record.
    host.shell(
        "systemctl stop k3s-server; mv /var/lib/k3s-server /srv/away; rm /etc/k3s/.datastore",
    );
    assert_mentions(&refusal(host), &["/var/lib/k3s-server", "db-dir"]);
    assert_ne!(host.command(&["k3s-server", "check"]).0, 0);
    host.shell("mv /srv/away/* /var/lib/k3s-server/");
    host.write(CONFIG, "cluster-init: true\ndb-dir: /srv/elsewhere\n");
    start(host, quoted(&refusal(host), "db-dir: "));
    assert_eq!(host.value("kept"), "yes");

    host.shell(STOP_AND_WIPE);
    start(host, quoted(&refusal(host), "cluster-init-empty"));
    assert_eq!(host.value("kept"), "");

    // The key is still in the file, but that request has been carried out.
    host.shell(STOP_AND_WIPE);
    host.shell(quoted(&refusal(host), "truncate"));
    host.run(&["systemctl", "start", UNIT]);
}

#[test]
fn first_server_without_its_data_still_rejoins_its_cluster() {
    let lab = Lab::boot(3);
    let first = &lab.hosts[0];
    start(first, "");
    for host in &lab.hosts[1..] {
        host.write(CONFIG, format!("server: https://{}:6443\n{TOKEN}", first.parts.address));
        host.run(&["systemctl", "start", UNIT]);
    }
    wait_for_voters(first, 3);
    first.put("kept", "yes");

    first.shell(STOP_AND_WIPE);

    // A start that no member has called in time is refused, and changes nothing.
    until("the server has rejoined", || first.command(&["systemctl", "start", UNIT]).0 == 0);
    assert_eq!(first.value("kept"), "yes");
}

#[test]
fn write_after_the_copy_of_a_running_server_is_not_lost() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    start(host, "db-dir: /srv/ssd/db\n");
    // `cp` fails if the server renames a temporary file meanwhile.
    let copy = "rm -rf /srv/nvme; cp -a /srv/ssd /srv/nvme";
    until("the copy is complete", || host.command(&["sh", "-ec", copy]).0 == 0);
    etcdctl(host, "/srv/ssd/db", "put late yes");

    host.shell("mv /srv/ssd /srv/old");
    until("the idle server has exited", || host.property("ActiveState") == "failed");
    host.shell("ln -s nvme /srv/ssd");

    host.shell(quoted(&refusal(host), "rm -rf"));
    assert_eq!(etcdctl(host, "/srv/nvme/db", "get late"), "late\nyes\n");
}
