//! A real K3s on the store, where the environment names one: `K3S=/path/to/k3s`. It runs without
//! kubelets, which need more than these hosts have.

use std::path::Path;

use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot_with, property, ready};
use crate::system::story::{CONFIG, leader_of};

/// What these hosts can run.
pub const WITHOUT_KUBELET: &str =
    "disable-agent: true\nflannel-backend: none\nsnapshotter: native\n";

/// Waits until the API server of this host reads and writes.
pub fn serves(host: &Host) {
    until(&format!("the API server of {}", host.name()), || {
        let line = "k3s kubectl get --raw /readyz && k3s kubectl annotate --overwrite \
                    namespace default served-by=$(hostname)";
        host.command(&["sh", "-ec", line]).0 == 0
    });
}

#[test]
fn three_hosts_run_a_real_k3s_through_a_crash_of_the_leader_and_a_new_token() {
    let Some(program) = std::env::var_os("K3S") else {
        eprintln!("skipped: no real K3s; K3S=/path/to/k3s names one");
        return;
    };
    let Some(lab) = boot_with(3, Path::new(&program)) else { return };
    let join = format!("server: https://{}:6443\n", lab.hosts[0].parts.address);
    for (at, host) in lab.hosts.iter().enumerate() {
        let start = if at == 0 { "cluster-init: true\n" } else { &join };
        host.write(CONFIG, format!("{start}{TOKEN}{WITHOUT_KUBELET}"));
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    for host in &lab.hosts {
        ready(host, K3S);
        serves(host);
    }

    let processes = || lab.hosts.iter().map(|host| property(host, K3S, "MainPID"));
    let before: Vec<_> = processes().collect();
    let leader = &lab.hosts[leader_of(&lab)];
    leader.shell(&format!("kill -9 {}", leader.main_pid()));
    until("back after a crash", || {
        property(leader, UNIT, "NRestarts") == "1" && leader.is_active()
    });
    lab.hosts.iter().for_each(serves);
    assert!(processes().eq(before), "K3s has ended with the store");

    let rotate = ["k3s-server", "token", "rotate"];
    lab.hosts[0].run(&["systemctl", "stop", K3S]);
    let (status, said) = lab.hosts[0].command(&rotate);
    let fix = "run this as root, on a server where k3s-server and K3s are running";
    assert!(status != 0 && said.contains(fix), "{said}");
    lab.hosts[0].run(&["systemctl", "start", K3S]);
    serves(&lab.hosts[0]);
    let told = lab.hosts[0].run(&rotate);
    assert!(told.contains("`k3s-server token --show` prints it in some seconds"), "{told}");
    assert!(told.contains("token rotate: 3 of 3 done"), "{told}");
    let token = lab.hosts[0].shell("cat /var/lib/rancher/k3s/server/token");
    assert!(!token.contains("a-long-random-text"));
    for host in &lab.hosts {
        serves(host);
        assert_eq!(host.shell("cat /var/lib/rancher/k3s/server/token"), token);
        assert_eq!(host.run(&["systemctl", "--failed", "--no-legend", "list-units"]).trim(), "");
    }
}
