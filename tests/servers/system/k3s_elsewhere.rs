//! Tests of a K3s that was installed differently: under another unit name, in another directory, on
//! a host without D-Bus, or with its embedded etcd on the datastore's ports.

use super::applying::DROPIN;
use super::journal::wait_for;
use crate::support::events::{EventId, contains_all};
use crate::support::fixes::quoted;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{INSTALLED, K3S, TOKEN, boot, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const HANDOVER: &str = "k3s-server-handover.service";

fn install_as(host: &Host, unit: &str, program: &str) {
    host.write(program, fake::script());
    let text = INSTALLED.replace("/usr/local/bin/k3s", program);
    host.write(&format!("/etc/systemd/system/{unit}"), text);
    host.shell(&format!("chmod 755 {program}; systemctl daemon-reload"));
}

#[test]
fn k3s_whose_data_cannot_be_located_gets_no_empty_cluster_at_the_second_start_either() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    install_as(host, K3S, "/usr/local/bin/wrapper");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    for start in ["first", "second"] {
        host.command(&["systemctl", "start", UNIT]);
        assert_eq!(host.property("ExecMainStatus"), "78", "{start} start: {}", host.journal());
        until("the handover writes its file", || host.command(&["test", "-e", DROPIN]).0 == 0);
    }

    host.write(CONFIG, format!("cluster-init: true\ncluster-init-empty: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
}

#[test]
fn k3s_unit_with_another_name_is_managed_without_dbus() {
    let lab = Lab::boot(1);
    let (host, garden) = (&lab.hosts[0], "k3s-garden.service");
    host.shell("systemctl mask --now --quiet dbus.socket dbus.service");
    install_as(host, garden, "/opt/bin/k3s");
    install_as(host, "k3s-old.service", "/opt/bin/k3s");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    until("a refusal", || {
        contains_all(&journal(host, HANDOVER), &[garden, "systemctl disable --now"])
    });
    // `k3s locate` logs the same text before the handover refuses.
    until("the handover fails", || property(host, HANDOVER, "ActiveState") == "failed");
    assert_eq!(property(host, K3S, "MainPID"), "0");

    host.shell("systemctl disable --now k3s-old; mv /etc/systemd/system/k3s-old.service /root");
    host.shell(&format!("systemctl daemon-reload; systemctl restart {UNIT}"));
    ready(host, garden);
    let first = property(host, garden, "MainPID");
    assert_eq!(property(host, K3S, "MainPID"), first, "there is one K3s");

    host.run(&["k3s-server", "restart"]);
    assert_ne!(property(host, garden, "MainPID"), first);
    host.run(&["systemctl", "stop", garden]);
    until("status reports that K3s is down", || {
        host.status().json["cluster"]["boards"][0]["k3s"] == "down"
    });
}

#[test]
fn k3s_unit_named_k3s_server_is_renamed_by_the_printed_command() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    install_as(host, UNIT, "/usr/local/bin/k3s");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    let output = host.run(&["k3s-server", "k3s", "locate"]);
    host.shell(quoted(&output, "systemctl disable --now k3s-server"));

    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
}

#[test]
fn embedded_etcd_on_the_same_port_is_a_configuration_error() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let etcd = "#!/bin/sh\nexec systemd-socket-activate --listen=127.0.0.1:2379 --accept true\n";
    host.write("/usr/local/bin/k3s", etcd);
    host.write("/etc/systemd/system/k3s.service", INSTALLED.replace("=notify", "=exec"));
    host.shell("systemctl daemon-reload; systemctl start k3s");
    until("the etcd listens", || host.run(&["ss", "-Hltn"]).contains("127.0.0.1:2379"));
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    host.command(&["systemctl", "start", UNIT]);

    assert_eq!(host.property("ExecMainStatus"), "78", "{}", host.journal());
    wait_for(host, EventId::UpstreamConflict, &["k3s.service"]);
}
