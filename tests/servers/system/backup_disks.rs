//! A backup disk that hangs, is off or is not mounted fails only its own backups.

use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const SAVE: [&str; 3] = ["k3s-server", "etcd-snapshot", "save"];

/// Mounts a FUSE file system whose server never responds. Once its unit stops, every access fails.
const MOUNT_HUNG_NAS: &str =
    "mknod /dev/nas c 10 229 && systemd-run --unit nas sh -c 'exec 3<>/dev/nas
    mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other nas /mnt/nas
    exec sleep infinity'";

fn restart_and_write(host: &Host) {
    host.run(&["systemctl", "stop", UNIT]);
    assert_eq!(host.property("Result"), "success");
    host.run(&["timeout", "120", "systemctl", "start", UNIT]);
    host.put("key", "value");
}

#[test]
fn datastore_runs_whatever_happens_to_its_backup_disk() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, "cluster-init: true\netcd-snapshot-dir: /mnt/nas/k3s\n");
    // The manual of release 0.4.0 asked for this drop-in.
    let dropin = "/etc/systemd/system/k3s-server.service.d/override.conf";
    host.write(dropin, "[Service]\nReadWritePaths=-/mnt/nas/k3s\n");
    host.shell("install -d -o k3s-server /mnt/nas/k3s && systemctl daemon-reload");
    host.shell(MOUNT_HUNG_NAS);
    until("the NAS is mounted", || host.shell("cat /proc/mounts").contains("/mnt/nas"));

    restart_and_write(host);
    restart_and_write(host);
    host.shell("systemctl stop nas");
    restart_and_write(host);
    assert_ne!(host.command(&SAVE).0, 0);

    host.shell("umount --lazy /mnt/nas");
    assert_ne!(host.command(&SAVE).0, 0);
    assert_eq!(host.shell("ls /mnt/nas/k3s"), "", "a backup is on the card");
    until("the failure is reported", || host.status().has("backup-failed"));

    host.shell("mount -t tmpfs nas /mnt/nas && install -d -o k3s-server /mnt/nas/k3s");
    host.run(&SAVE);
    host.shell("ls /mnt/nas/k3s/on-demand-*");
    until("the failure has ended", || !host.status().has("backup-failed"));
}
