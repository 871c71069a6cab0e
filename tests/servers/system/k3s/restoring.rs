//! `k3s-server restore` on one host: the other servers resync and their K3s restarts. A host that
//! was off needs `resolve-split`.

use crate::support::events::{EventId, Marker as _};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot, boot_with, journal, property, ready, real_binary};
use crate::system::lab::Lab;
use crate::system::real_k3s::{WITHOUT_KUBELET, serves};
use crate::system::scenario::CONFIG;

/// A path that the service's account cannot read.
const BACKUP: &str = "/root/backup";

fn form(lab: &Lab, lines: &str) {
    let join = format!("server: https://{}:6443\n", lab.hosts[0].parts.address);
    for (at, host) in lab.hosts.iter().enumerate() {
        let start = if at == 0 { "cluster-init: true\n" } else { &join };
        host.write(CONFIG, format!("{start}{TOKEN}{lines}"));
        host.run(&["systemctl", "enable", "--now", "--no-block", UNIT]);
    }
    lab.hosts.iter().for_each(|host| ready(host, K3S));
}

fn save(host: &Host) {
    host.run(&["k3s-server", "etcd-snapshot", "save"]);
    host.shell(&format!("install -m 600 /var/lib/k3s-server/backups/on-demand-* {BACKUP}"));
}

fn has_the_first_token(host: &Host) -> bool {
    let shown = host.command(&["k3s-server", "token", "--show"]).1;
    let of_k3s = host.shell("cat /var/lib/rancher/k3s/server/token");
    [shown, of_k3s].iter().all(|token| token.trim().ends_with("a-long-secret-text"))
}

/// Restores on the second host while the third is off. A token rotation has left K3s with files
/// that are newer than the backup. Returns when every K3s has restarted.
fn restore_on_the_second(lab: &mut Lab) {
    until("the new token on all", || {
        let shown = |host: &Host| host.run(&["k3s-server", "token", "--show"]);
        lab.hosts.iter().all(|host| !shown(host).contains("a-long-secret-text"))
    });
    for host in &lab.hosts {
        host.run(&["systemctl", "restart", K3S]);
        host.shell("sync");
    }
    lab.hosts[2].power_cut();
    let before: Vec<_> = lab.hosts[..2].iter().map(|host| property(host, K3S, "MainPID")).collect();

    lab.hosts[1].run(&["k3s-server", "restore", BACKUP, "--yes"]);

    for (host, before) in lab.hosts.iter().zip(before) {
        until(&format!("another K3s on {}", host.name()), || {
            property(host, K3S, "MainPID") != before
                && property(host, K3S, "ActiveState") == "active"
        });
    }
    let split = EventId::SplitCluster.journal_field();
    for host in &lab.hosts[..2] {
        assert_eq!(host.run(&["journalctl", "--quiet", &split]).trim(), "");
    }
    lab.hosts[2].switch_on();
    until("the third host accepts the order", || {
        lab.hosts[1].command(&["k3s-server", "resolve-split", "--keep-local", "--yes"]).0 == 0
    });
    lab.hosts[2].booted();
    for host in &lab.hosts {
        ready(host, K3S);
        until(&format!("the first token on {}", host.name()), || has_the_first_token(host));
    }
}

#[test]
fn one_command_restores_three_hosts_and_their_k3s() {
    let mut lab = boot(3);
    form(&lab, "");
    let second = &lab.hosts[1];
    second.put("kept", "then");
    save(second);
    second.put("kept", "since");

    let store = second.main_pid();
    for refused in [&["/root/mistyped", "--yes"][..], &[BACKUP]] {
        let (status, output) = second.command(&[&["k3s-server", "restore"], refused].concat());
        assert!(status != 0 && output.contains("fix: "), "{output}");
    }
    assert_eq!(second.main_pid(), store, "a refusal stops nothing");
    lab.hosts[0].run(&["k3s", "token", "rotate", "another-long-secret-text"]);
    restore_on_the_second(&mut lab);

    for host in &lab.hosts {
        assert_eq!(host.value("kept"), "then");
        assert!(!journal(host, K3S).contains("newer than datastore"), "{}", journal(host, K3S));
        assert_eq!(host.run(&["systemctl", "--failed", "--no-legend", "list-units"]).trim(), "");
    }
}

#[test]
fn k3s_stops_before_its_server_serves_restored_data() {
    const SLOW_HANDOVER: &str = "/run/systemd/system/k3s-server-handover.service.d/slow.conf";
    let lab = boot(2);
    form(&lab, "");
    let [restoring, other] = &lab.hosts[..] else { unreachable!("two hosts") };
    restoring.put("kept", "then");
    save(restoring);
    restoring.put("kept", "since");
    // A handover that is still running would wait for the datastore, and delay the next one.
    until("the first handovers have ended", || {
        property(other, "k3s-server-handover", "ActiveState") == "inactive"
    });
    other.write(SLOW_HANDOVER, "[Service]\nExecStartPre=/bin/sleep 12\n");
    other.run(&["systemctl", "daemon-reload"]);
    let old_k3s = property(other, K3S, "MainPID");

    restoring.run(&["k3s-server", "restore", BACKUP, "--yes"]);

    until("the restored data", || {
        other.etcdctl(&["get", "--print-value-only", "kept"]).1.trim() == "then"
    });
    assert_ne!(property(other, K3S, "MainPID"), old_k3s);
    other.shell(&format!("rm {SLOW_HANDOVER} && systemctl daemon-reload"));
    ready(other, K3S);
}

#[test]
fn one_command_brings_a_backup_onto_a_new_card() {
    let lab = boot(1);
    form(&lab, "");
    let host = &lab.hosts[0];
    host.put("kept", "then");
    save(host);
    let token = host.run(&["k3s-server", "token", "--show"]);
    host.run(&["systemctl", "stop", UNIT]);
    host.shell("rm -r /var/lib/k3s-server /var/lib/rancher /etc/rancher");
    host.write(CONFIG, format!("cluster-init: true\ntoken: {token}"));

    host.run(&["k3s-server", "restore", BACKUP, "--yes"]);

    assert_eq!(host.value("kept"), "then");
    ready(host, K3S);
    assert_eq!(host.shell("cat /var/lib/rancher/k3s/server/token"), token);
}

#[test]
#[ignore = "needs a real K3s: K3S=/path/to/k3s"]
fn real_k3s_starts_on_a_backup_from_before_a_rotation() {
    let mut lab = boot_with(3, &real_binary());
    form(&lab, WITHOUT_KUBELET);
    lab.hosts.iter().for_each(serves);
    lab.hosts[1].shell("k3s kubectl create configmap then");
    save(&lab.hosts[1]);
    lab.hosts[1].shell("k3s kubectl create configmap since");
    lab.hosts[0]
        .shell("echo the-token-after-the-rotation | k3s-server token rotate --new-token-file -");

    restore_on_the_second(&mut lab);

    for host in &lab.hosts {
        serves(host);
        let maps = host.shell("k3s kubectl get configmaps -o name");
        assert!(maps.contains("/then") && !maps.contains("/since"), "{maps}");
        assert!(!journal(host, K3S).contains("newer than datastore"), "{}", journal(host, K3S));
    }
}
