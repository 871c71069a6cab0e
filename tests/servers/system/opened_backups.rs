//! A real K3s on a backup outside its cluster: in a rehearsal, and with K3s' embedded etcd.

use std::fs;

use crate::support::decrypt::decrypt_as_in_the_manual;
use crate::system::host::{Host, UNIT};
use crate::system::k3s::{K3S, TOKEN, boot_with, ready, real_binary};
use crate::system::real_k3s::{WITHOUT_KUBELET, serves};
use crate::system::scenario::CONFIG;

/// Starts a cluster with one Secret, and returns a backup of it.
fn backup_with_a_secret(host: &Host) -> Vec<u8> {
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}{WITHOUT_KUBELET}"));
    host.run(&["systemctl", "start", "--no-block", UNIT]);
    ready(host, K3S);
    serves(host);

    host.shell("k3s kubectl create secret generic kept --from-literal=word=hidden");
    host.shell("k3s-server etcd-snapshot save");
    let digits = host.shell("od -An -v -tx1 /var/lib/k3s-server/backups/on-demand-*");
    digits.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

fn assert_has_the_secret(host: &Host) {
    serves(host);
    assert_eq!(host.shell("k3s kubectl get secret kept -o=jsonpath={.data.word}"), "aGlkZGVu");
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_k3s_of_a_trial_shows_the_data_and_has_no_kubelet() {
    let lab = boot_with(2, &real_binary());
    let [real, spare] = &lab.hosts[..] else { unreachable!("two hosts") };
    spare.write("/root/backup", backup_with_a_secret(real));
    real.run(&["systemctl", "stop", K3S]);
    // The other two lines are for these hosts, which have neither flannel nor overlayfs.
    let file = format!("{TOKEN}node-name: spare\nflannel-backend: none\nsnapshotter: native\n");
    spare.write(CONFIG, file);
    spare.run(&["systemctl", "start", UNIT]);

    spare.shell("k3s-server restore --trial --replace-data /root/backup --yes");

    assert_has_the_secret(spare);
    assert_eq!(spare.shell("k3s kubectl get nodes -o name 2>/dev/null"), "");
    spare.shell("grep -q '^disable-agent: .*true' /etc/rancher/k3s/config.yaml.d/*k3s-server.yaml");
    assert!(!real.run(&["k3s-server", "member", "list"]).contains("spare"));
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_k3s_restores_a_decrypted_backup_into_its_embedded_etcd() {
    let lab = boot_with(1, &real_binary());
    let host = &lab.hosts[0];
    let backup = tempfile::NamedTempFile::new().unwrap();
    fs::write(&backup, backup_with_a_secret(host)).unwrap();
    let token = host.run(&["k3s-server", "token", "--show"]);
    let snapshot = decrypt_as_in_the_manual(backup.path(), token.trim());
    host.write("/root/snapshot.db", fs::read(snapshot).unwrap());

    host.shell("systemctl disable --now k3s-server");
    host.shell("mv /etc/k3s /etc/k3s.old");
    host.shell("rm /etc/rancher/k3s/config.yaml.d/*k3s-server.yaml");
    let file = format!("cluster-init: true\n{TOKEN}{WITHOUT_KUBELET}");
    host.write("/etc/rancher/k3s/config.yaml", file);
    host.shell("k3s server --cluster-reset --cluster-reset-restore-path=/root/snapshot.db");
    host.shell("systemd-run --unit=own-k3s k3s server");

    assert_has_the_secret(host);
    assert!(!host.is_active());
}
