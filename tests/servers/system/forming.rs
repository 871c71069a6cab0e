//! Tests of forming a cluster with nothing but a configuration file and `systemctl start`.

use super::journal::{logged, wait_for, wait_for_voters};
use crate::support::events::EventId;
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::{CONFIG, bootstrap, cluster, leader_of};

#[test]
fn three_hosts_form_a_cluster() {
    let lab = cluster();
    let leader = leader_of(&lab);
    for (at, host) in lab.hosts.iter().enumerate() {
        wait_for_voters(host, 3);
        let role = if at == leader { "leader" } else { "follower" };
        until("the unit's status has the role", || host.property("StatusText").starts_with(role));
        host.put(&format!("from/{}", host.name()), "hello");
        assert_eq!(host.run(&["systemctl", "is-enabled", UNIT]).trim(), "enabled");
        assert_eq!(host.run(&["systemctl", "--failed", "--no-legend", "list-units"]).trim(), "");
    }
    for (at, host) in lab.hosts.iter().enumerate() {
        assert_eq!(
            host.ctl(&["get", "--prefix", "from/", "--print-value-only"]).matches("hello").count(),
            3
        );
        let members = host.ctl(&["member", "list"]);
        assert_eq!(members.matches(", started, ").count(), 3, "{members}");
        assert_start_is_logged_in_order(host);
        assert_eq!(logged(host, EventId::Admitted).is_empty(), at == 0, "{}", host.journal());
    }
}

#[test]
fn servers_that_start_before_the_first_one_wait_for_it() {
    let lab = Lab::boot(3);
    let [first, others @ ..] = &lab.hosts[..] else { unreachable!("three hosts") };
    let token = "token: a-long-secret-text\n";
    let hosts = format!("{} pi-1.local\n", first.parts.address);
    for host in others {
        host.write("/etc/hosts", &hosts);
        host.write(CONFIG, format!("server: https://pi-1.local:6443\n{token}"));
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    for host in others {
        wait_for(host, EventId::Joining, &["https://pi-1.local:6443"]);
        assert!(!host.is_active());
    }
    first.write(CONFIG, format!("cluster-init: true\n{token}"));
    first.run(&["systemctl", "start", UNIT]);
    for host in others {
        host.ready();
        wait_for_voters(host, 3);
    }
}

fn assert_start_is_logged_in_order(host: &Host) {
    use EventId::{DatastoreCreated, FlagsMatch, LeaderChanged, Ready, Starting};
    let mut previous = 0;
    for event in [Starting, DatastoreCreated, LeaderChanged, FlagsMatch, Ready] {
        let next = logged(host, event).iter().map(|it| it.time()).find(|time| previous <= *time);
        previous = next.unwrap_or_else(|| panic!("{event:?} is missing:\n{}", host.journal()));
    }
}

#[test]
fn server_runs_unprivileged_with_private_files() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    bootstrap(host);
    let pid = host.main_pid();
    assert_eq!(host.shell(&format!("ps -o user= -p {pid}")).trim(), "k3s-server");
    assert_eq!(host.shell("stat -c '%U %a' /var/lib/k3s-server").trim(), "k3s-server 700");
    let open = host.shell("find /var/lib/k3s-server/ -perm /077 -type f");
    assert_eq!(open.trim(), "", "files that others can read");
    let held = host.shell(&format!("grep -E '^Cap(Eff|Prm|Bnd|Amb)' /proc/{pid}/status"));
    assert!(held.lines().all(|line| line.ends_with("0000000000000000")), "{held}");
}

#[test]
fn host_without_a_configuration_does_not_bootstrap() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.run(&["systemctl", "start", UNIT]);
    assert_eq!(host.property("ActiveState"), "inactive");
    assert_eq!(host.property("ConditionResult"), "no");
    host.shell("test ! -e /var/lib/k3s-server/node.json");
    // An empty file counts as a configuration.
    host.write(CONFIG, "");
    host.run(&["systemctl", "start", UNIT]);
    assert!(host.is_active());
}
