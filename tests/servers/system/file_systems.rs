//! The conditions for file systems that are full or cannot be written.

use crate::support::fixes::quoted;
use crate::system::host::{Host, UNIT, until};
use crate::system::nodes::{cluster, store_volume};
use crate::system::scenario::CONFIG;

/// Waits until a condition of the worker contains these words, or until it has ended.
fn wait_for(server: &Host, id: &str, words: Option<&str>) {
    until(&format!("{id} says {words:?}"), || {
        let status = server.status();
        let mut all = status.conditions().iter();
        let found = all.find(|it| it.id == id && it.sentence.contains("/mnt/"));
        assert!(found.is_none_or(|it| !it.sentence.contains("/mnt/backup")), "{found:?}");
        match (found, words) {
            (Some(found), Some(words)) => found.sentence.contains(words),
            (found, words) => found.is_none() && words.is_none(),
        }
    });
}

#[test]
fn disk_of_a_workers_volume_is_reported_while_it_is_full_read_only_or_missing() {
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    worker.shell(
        "mkdir /mnt/ssd /mnt/backup; echo 'ssd /mnt/ssd tmpfs size=1M 0 0' >>/etc/fstab
         mount /mnt/ssd; mount -t tmpfs -o ro backup /mnt/backup; mkdir /mnt/ssd/db",
    );
    store_volume(server, "pi-2", "/mnt/ssd/db");
    worker.write(CONFIG, server.run(&["k3s-server", "config", "new-board", "--worker"]));
    worker.run(&["systemctl", "start", UNIT]);

    worker.shell("fallocate -l 1M /mnt/ssd/filler");
    wait_for(server, "disk-full", Some("apps/db"));

    worker.shell("rm /mnt/ssd/filler; until mount -o remount,ro /mnt/ssd; do :; done");
    wait_for(server, "disk-unwritable", Some("read-only"));
    wait_for(server, "disk-full", None);
    assert!(worker.status().json["missing"].to_string().contains("/mnt/ssd"));
    assert_eq!(worker.shell("find /mnt/ssd -mindepth 1").trim(), "/mnt/ssd/db");

    worker.shell("umount -l /mnt/ssd");
    wait_for(server, "disk-unwritable", Some("not mounted"));
    let status = server.status();
    let fix = &status.condition("disk-unwritable").unwrap().remedy;
    worker.shell(quoted(fix, "sudo mount").trim_start_matches("sudo "));
    wait_for(server, "disk-unwritable", None);
}
