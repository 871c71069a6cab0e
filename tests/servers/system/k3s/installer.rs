//! Tests of a board on which K3s' own installer runs. These imitate its steps; the event
//! `k3s-procedures` of tests/k3s runs the real script.

use std::fs;

use super::{HANDED_OVER, INSTALLED, K3S, TOKEN, boot, handed_over, journal, property, ready};
use crate::system::fake::{self, Start};
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::package;
use crate::system::scenario::CONFIG;

const KILLALL: &str = "/usr/local/bin/k3s-killall.sh";
const SCRIPT_OF_K3S: &str = "#!/bin/sh\nsystemctl stop k3s\n";

/// Changes a host as K3s' installer does, in its order.
fn run_installer(host: &Host) {
    host.write(KILLALL, SCRIPT_OF_K3S);
    host.run(&["systemctl", "disable", K3S]);
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.shell("systemctl enable /etc/systemd/system/k3s.service; systemctl restart k3s");
}

fn install_server(host: &Host) {
    host.shell("INSTALL_K3S_SKIP_DOWNLOAD=true k3s-server install server --cluster-init");
    ready(host, K3S);
}

fn is_off(host: &Host, unit: &str) -> bool {
    property(host, unit, "ActiveState") == "inactive" && property(host, unit, "Job").is_empty()
}

#[test]
fn datastore_starts_and_stops_with_the_installers_unit() {
    let mut lab = boot(1);
    let host = &mut lab.hosts[0];
    install_server(host);
    host.shell("journalctl --sync; journalctl -t k3s | grep 'serving with'");

    run_installer(host);

    host.shell("grep k3s-server /usr/libexec/k3s-server-killall");
    host.reboot();
    ready(host, K3S);
    assert!(host.is_active());

    host.run(&["systemctl", "stop", UNIT]);
    assert!(is_off(host, K3S) && is_off(host, UNIT));
    host.run(&["systemctl", "start", K3S]);
    assert!(host.is_active());

    host.run(&["systemctl", "disable", K3S]);
    host.reboot();
    assert!(is_off(host, K3S) && is_off(host, UNIT));
}

/// Stops the datastore, and asserts that nothing is left that would start it again.
fn assert_stop_holds(host: &Host) {
    host.run(&["systemctl", "stop", UNIT]);

    let is_down = |unit| {
        let state = property(host, unit, "ActiveState");
        (state == "inactive" || state == "failed") && property(host, unit, "Job").is_empty()
    };
    until("both units are down", || {
        [K3S, UNIT, "k3s-server-handover", "k3s-server-memory"].into_iter().all(is_down)
    });
}

#[test]
fn stop_holds_while_the_datastore_starts_awaits_its_restart_or_has_failed() {
    const DROP_IN: &str = "/etc/systemd/system/k3s-server.service.d/state.conf";
    let mut lab = boot(1);
    let host = &mut lab.hosts[0];
    install_server(host);
    run_installer(host);
    let start_again = |host: &Host| {
        host.shell(&format!("rm {DROP_IN}; systemctl daemon-reload; systemctl start {UNIT}"));
        ready(host, K3S);
        handed_over(host);
    };

    // The delay stands for a missing quorum. The start of K3s is queued behind it.
    host.write(DROP_IN, "[Service]\nExecStartPre=/bin/sleep 600\n");
    host.shell("sync -f /");
    host.power_cut();
    host.switch_on();
    host.wait_for_init();
    until("the datastore is starting", || property(host, UNIT, "SubState") == "start-pre");
    assert_stop_holds(host);
    start_again(host);

    for (setting, state) in [("RestartSec=600", "auto-restart"), ("Restart=no", "failed")] {
        host.write(DROP_IN, format!("[Service]\n{setting}\n"));
        host.shell(&format!("systemctl daemon-reload; kill -9 {}", host.main_pid()));
        until(state, || property(host, UNIT, "SubState") == state);
        assert_eq!(property(host, K3S, "ActiveState"), "active");

        assert_stop_holds(host);
        start_again(host);
    }
}

#[test]
fn datastore_starts_with_the_installers_unit_while_the_disk_of_k3s_is_missing() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    install_server(host);
    run_installer(host);
    host.run(&["systemctl", "stop", UNIT]);
    host.shell("echo 'none /var/lib/rancher tmpfs nofail' >>/etc/fstab; systemctl daemon-reload");

    host.run(&["systemctl", "start", "--no-block", K3S]);

    until("the datastore runs", || host.is_active());
    assert_eq!(property(host, K3S, "MainPID"), "0");
}

#[test]
fn installer_starts_the_datastore_of_a_board_that_is_only_configured() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    run_installer(host);

    assert!(host.is_active());
}

/// The first case is a K3s before an import, and after the way back from one.
#[test]
fn k3s_with_other_data_does_not_start_the_datastore() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.run(&["systemctl", "daemon-reload"]);
    fake::set_start(host, Start::Hang);

    for (path, text) in [
        ("/var/lib/rancher/k3s/server/db/state.db", ""),
        ("/etc/rancher/k3s/config.yaml", "datastore-endpoint: postgres://127.0.0.1\n"),
    ] {
        host.write(path, text);
        host.run(&["systemctl", "start", "--no-block", K3S]);
        until("K3s has a process", || property(host, K3S, "MainPID") != "0");

        assert!(is_off(host, UNIT), "{path}");
        assert_eq!(property(host, UNIT, "InactiveExitTimestampMonotonic"), "0", "{path}");
        host.shell(&format!("test ! -e {HANDED_OVER}; systemctl stop k3s; rm {path}"));
    }
}

#[test]
fn package_repairs_a_board_on_which_the_installer_has_run() {
    let lab = Lab::boot_bare(1);
    let host = &lab.hosts[0];
    host.write("/root/package.deb", fs::read(package::build(host, "1")).unwrap());
    host.shell("dpkg -i /root/package.deb");
    fake::install(host, fake::script());
    install_server(host);

    // K3s waits for a datastore that nothing starts.
    run_installer(host);
    handed_over(host);
    fake::set_start(host, Start::Hang);
    host.shell("systemctl stop k3s-server; systemctl mask k3s-server-settings");
    host.run(&["systemctl", "start", "--no-block", K3S]);
    until("K3s waits", || journal(host, K3S).contains(Start::HANGING));
    host.shell("systemctl unmask k3s-server-settings");
    assert!(!host.is_active());

    host.shell("dpkg -i /root/package.deb");

    until("the datastore runs", || host.is_active());
    host.shell("test -x /usr/local/bin/k3s-uninstall.sh; dpkg --remove k3s-server");
    assert_eq!(host.shell("cat /usr/local/bin/*.sh"), SCRIPT_OF_K3S);
}
