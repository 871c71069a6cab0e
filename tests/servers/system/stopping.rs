//! Tests of the units that stop the pods at a shutdown, and of `poweroff`. The hosts have a
//! fake containerd at most; tests/k3s covers stop signals and grace periods.

use crate::support::events::assert_mentions;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, property};
use crate::system::rollouts::{cluster, wait_until_healthy};
use crate::system::upgrading::repository::package;

const POWEROFF: &str = "k3s-server-poweroff.service";

/// A fake container, which records the state of K3s and of the unit that stops the pods at SIGTERM,
/// and that of the network two seconds later. Its commands ignore SIGTERM, because systemd also
/// signals the processes that appear while it is stopping the scope.
const CONTAINER: &str = "state() { systemctl is-active $@ >>/stopped; }
trap 'trap \"\" TERM; state k3s k3s-server-pods; sleep 2; state network.target; exit' TERM
touch /run/started
while :; do sleep 1 & wait; done";

/// Returns the time at which a host's previous boot logged a line with this text.
fn logged_before_boot(host: &Host, text: &str) -> f64 {
    let line = host.shell(&format!("journalctl -b -1 -o short-unix | grep -m 1 '{text}'"));
    line.split(' ').next().unwrap().parse().unwrap()
}

/// Waits until a host's daemon has listed all three hosts with their boot ids.
fn wait_for_boot_ids(host: &Host) {
    until("the daemon knows all boot ids", || {
        host.command(&["cat", "/run/k3s-server/boards"]).1.matches(r#""boot":""#).count() == 3
    });
}

fn start_container(host: &Host, script: &str) {
    host.write("/run/container", script);
    host.write(
        "/run/shim",
        "exec -a containerd-shim bash -c 'systemd-run --scope --slice=kubepods-pod1 \
         -u container -p DefaultDependencies=no sh /run/container; :' -address /run/k3s/containerd/",
    );
    // A real shim outlives K3s' unit, and starts its container in a scope in the pod's slice.
    host.shell(
        "systemd-run --quiet -p Wants=network.target -p Before=network.target sleep infinity
         systemd-run --quiet -p DefaultDependencies=no bash /run/shim",
    );
    until("the container runs", || host.command(&["test", "-e", "/run/started"]).0 == 0);
}

/// Installs the fake containerd, which takes this many seconds to start.
fn install_containerd(host: &Host, seconds: u32) {
    let script = format!("#!/bin/sh\nsleep {seconds}\nexec {} containerd\n", fake::BINARY);
    host.write("/usr/local/bin/containerd", script);
    host.write("/var/lib/rancher/k3s/agent/etc/containerd/config.toml", "version = 3\n");
    host.shell(
        "chmod +x /usr/local/bin/containerd
         mkdir -p /run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io/container",
    );
}

/// Starts dpkg on a package whose script waits until the file `/may-finish` exists.
fn start_installation(host: &Host) {
    let script = "touch /run/installing; until [ -e /may-finish ]; do sleep 0.1; done";
    host.write("/slow.deb", package("slow", 1, &[("postinst", script)]));
    host.shell("systemd-run --quiet dpkg --install /slow.deb");
    until("the script runs", || host.command(&["test", "-e", "/run/installing"]).0 == 0);
}

fn package_state(host: &Host) -> String {
    host.shell("dpkg-query --show --showformat='${db:Status-Status}' slow")
}

#[test]
fn poweroff_waits_for_dpkg_and_says_so() {
    let mut lab = cluster(1, 0);
    let host = &mut lab.hosts[0];
    start_installation(host);

    host.shell(
        r#"k3s-server poweroff | while read -r line; do
               case $line in *dpkg*) touch /may-finish ;; esac
           done"#,
    );

    host.wait_for_poweroff();
    lab.boot_all();
    assert_eq!(package_state(&lab.hosts[0]), "installed");
}

#[test]
fn poweroff_keeps_its_deadline_if_dpkg_does_not_finish_and_prints_the_repair() {
    let mut lab = cluster(1, 0);
    let host = &mut lab.hosts[0];
    start_installation(host);

    let output = host.run(&["k3s-server", "poweroff", "--timeout=30s"]);

    host.wait_for_poweroff();
    lab.boot_all();
    let host = &lab.hosts[0];
    assert_eq!(package_state(host), "half-configured");
    let repair = output.split('`').find_map(|text| text.strip_prefix("sudo ")).expect(&output);
    host.shell(&format!("touch /may-finish; {repair}"));
    assert_eq!(package_state(host), "installed");
}

#[test]
fn reboot_stops_containers_after_k3s_and_before_the_network() {
    let mut lab = cluster(1, 0);
    let host = &mut lab.hosts[0];
    start_container(host, CONTAINER);
    install_containerd(host, 1);
    host.shell("systemctl restart k3s-server-pods; test ! -e /stopped");

    host.reboot();

    assert_eq!(host.shell("cat /stopped"), "hook\ninactive\ndeactivating\nactive\n");
}

#[test]
fn poweroff_with_a_hanging_containerd_signals_the_containers_and_keeps_its_deadline() {
    let mut lab = cluster(1, 0);
    let host = &mut lab.hosts[0];
    // This container ignores SIGTERM, and then writes one line a second until it is killed.
    let script = "trap 'while echo >>/stopped; do sleep 1; done' TERM
        touch /run/started; while :; do sleep 1 & wait; done";
    start_container(host, script);
    install_containerd(host, 3600);

    host.command(&["k3s-server", "poweroff", "--timeout=30s"]);

    host.wait_for_poweroff();
    lab.boot_all();

    // A slow machine only lowers the count. Without the deadline, it would be 30.
    let seconds = lab.hosts[0].shell("cat /stopped").lines().count();
    assert!((1..20).contains(&seconds), "the container had {seconds} s");
}

#[test]
fn poweroff_stops_workers_first_and_cannot_affect_the_next_boot() {
    let mut lab = cluster(2, 1);
    let origin = &lab.hosts[0];
    let (code, refusal) =
        origin.command(&["runuser", "-u", "k3s-server", "k3s-server", "poweroff"]);
    assert_eq!(code, 1, "{refusal}");
    assert_mentions(&refusal, &["root"]);
    wait_for_boot_ids(origin);

    let last = origin.shell(
        "k3s-server poweroff; cd /run/k3s-server-turn; cp poweroff-command /stale; cat poweroff",
    );

    assert_eq!(last.matches(r#""stage":"powering-off""#).count(), 3, "{last}");
    lab.hosts.iter_mut().for_each(Host::wait_for_poweroff);
    lab.boot_all();
    wait_until_healthy(&lab.hosts[0], 3);
    let [origin, server, worker] = &lab.hosts[..] else { unreachable!("three hosts") };
    let last_k3s =
        lab.hosts.iter().map(|host| logged_before_boot(host, "Stopped k3s\\(-agent\\)\\?.service"));
    let off =
        [worker, server, origin].map(|host| logged_before_boot(host, "powering this board off"));
    let order = [last_k3s.fold(0.0, f64::max), off[0], off[1], off[2]];
    assert!(order.is_sorted(), "{order:?}");

    // Even root's own request is discarded after a boot, although its deadline has not passed.
    origin.shell("sed 's/\"deadline\":/&9/' /stale >/run/k3s-server-turn/poweroff-command");
    origin.run(&["systemctl", "start", POWEROFF]);
    until("the request is discarded", || property(origin, POWEROFF, "ActiveState") == "inactive");
    origin.shell("test ! -e /run/k3s-server-turn/poweroff-command");
    origin.run(&["systemctl", "is-active", "--quiet", K3S]);
}

#[test]
fn poweroff_on_a_worker_needs_no_quorum_and_names_the_missing_server() {
    let mut lab = cluster(2, 1);
    wait_for_boot_ids(&lab.hosts[2]);
    lab.hosts[1].power_cut();

    let (code, output) = lab.hosts[2].command(&["k3s-server", "poweroff", "--timeout=40s"]);

    assert_eq!(code, 1, "{output}");
    assert_mentions(&output, &["pi-1", "pi-2\n"]);
    let (before_end, _) = output.rsplit_once("pi-2\n").unwrap();
    assert_mentions(before_end, &["pi-2"]);
    lab.hosts[2].wait_for_poweroff();
    lab.hosts[0].wait_for_poweroff();
    lab.boot_all();
    wait_until_healthy(&lab.hosts[0], 3);
    lab.hosts[1].run(&["systemctl", "is-active", "--quiet", UNIT]);
}
