//! A K3s that came another way: under another unit's name, in another directory, on a host without
//! D-Bus, or with its own etcd on our ports.

use super::journal::{status_json, wait_for};
use crate::support::events::{EventId, contains_all};
use crate::support::fixes::quoted;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{INSTALLED, K3S, TOKEN, boot, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::story::CONFIG;

const HANDOVER: &str = "k3s-server-handover.service";

fn install_as(host: &Host, unit: &str, program: &str) {
    host.write(program, fake::script());
    let text = INSTALLED.replace("/usr/local/bin/k3s", program);
    host.write(&format!("/etc/systemd/system/{unit}"), text);
    host.shell(&format!("chmod 755 {program}; systemctl daemon-reload"));
}

#[test]
fn unit_of_another_name_is_the_one_that_is_started_watched_and_restarted_without_dbus() {
    let lab = Lab::boot(1);
    let (host, garden) = (&lab.hosts[0], "k3s-garden.service");
    host.shell("systemctl mask --now --quiet dbus.socket dbus.service");
    install_as(host, garden, "/opt/bin/k3s");
    install_as(host, "k3s-old.service", "/opt/bin/k3s");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    until("a refusal", || {
        contains_all(&journal(host, HANDOVER), &["k3s-old.service", "systemctl disable --now"])
    });
    assert_eq!(property(host, K3S, "MainPID"), "0");

    host.shell("systemctl disable --now k3s-old; mv /etc/systemd/system/k3s-old.service /root");
    host.shell(&format!("systemctl daemon-reload; systemctl restart {UNIT}"));
    ready(host, garden);
    let first = property(host, garden, "MainPID");
    assert_eq!(property(host, K3S, "MainPID"), first, "there is one K3s");

    host.run(&["k3s-server", "restart"]);
    assert_ne!(property(host, garden, "MainPID"), first);
    host.run(&["systemctl", "stop", garden]);
    until("it is missed", || status_json(host)["cluster"]["boards"][0]["k3s"] == "down");
}

#[test]
fn unit_of_k3s_with_our_name_gets_another_one_by_the_printed_line() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    install_as(host, UNIT, "/usr/local/bin/k3s");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    let said = host.run(&["k3s-server", "k3s", "locate"]);
    host.shell(quoted(&said, "systemctl disable --now k3s-server"));

    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
}

#[test]
fn k3s_with_its_own_etcd_on_our_ports_is_named_and_the_start_is_not_tried_again() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let etcd = "#!/bin/sh\nexec systemd-socket-activate --listen=127.0.0.1:2379 --accept true\n";
    host.write("/usr/local/bin/k3s", etcd);
    host.write("/etc/systemd/system/k3s.service", INSTALLED.replace("=notify", "=exec"));
    host.shell("systemctl daemon-reload; systemctl start k3s");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    host.command(&["systemctl", "start", UNIT]);

    assert_eq!(host.property("ExecMainStatus"), "78", "{}", host.journal());
    wait_for(host, EventId::UpstreamConflict, &["k3s.service"]);
}
