//! Tests of K3s on the datastore, set up with one file, one token and one `systemctl` command. The
//! hosts run the fake K3s.

mod installer;
mod restoring;

use std::fs;

use super::journal::{logged, wait_for};
use crate::support::events::{Code, EventId, assert_mentions};
use crate::support::require;
use crate::system::fake::{self, Start};
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

pub const K3S: &str = "k3s.service";
const HANDED_OVER: &str = "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";
pub const TOKEN: &str = "token: a-long-secret-text\n";

/// Boots hosts that have the fake K3s and no configuration.
pub fn boot(count: usize) -> Lab {
    boot_with(count, fake::script().as_bytes())
}

/// Boots hosts that have this program as their K3s.
pub fn boot_with(count: usize, program: &[u8]) -> Lab {
    let lab = Lab::boot(count);
    lab.hosts.iter().for_each(|host| fake::install(host, program));
    lab
}

/// Returns the real K3s binary that the variable `K3S` names.
pub fn real_binary() -> Vec<u8> {
    fs::read(require::input("K3S")).unwrap()
}

pub fn property(host: &Host, unit: &str, name: &str) -> String {
    host.run(&["systemctl", "show", unit, "--value", "--property", name]).trim().to_owned()
}

pub fn journal(host: &Host, unit: &str) -> String {
    host.shell(&format!("journalctl --sync; journalctl --no-pager -b -o cat -u {unit}"))
}

/// Waits until K3s has reported readiness to systemd.
pub fn ready(host: &Host, unit: &str) {
    until(&format!("{unit} on {}", host.name()), || {
        let state = property(host, unit, "ActiveState");
        let tries: u32 = property(host, unit, "NRestarts").parse().unwrap();
        assert!(tries < 20, "{}\n{}", journal(host, unit), journal(host, "k3s-server-handover"));
        state == "active"
    });
}

/// Starts one server with its K3s.
fn one() -> Lab {
    let lab = boot(1);
    lab.hosts[0].write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    lab.hosts[0].run(&["systemctl", "start", UNIT]);
    ready(&lab.hosts[0], K3S);
    lab
}

#[test]
fn three_hosts_run_k3s_from_one_file_and_one_token() {
    let lab = boot(3);
    let first = format!("server: https://{}:6443\n{TOKEN}", lab.hosts[0].parts.address);
    for (at, host) in lab.hosts.iter().enumerate() {
        let start = if at == 0 { format!("cluster-init: true\n{TOKEN}") } else { first.clone() };
        host.write(CONFIG, format!("{start}storage-medium: sd\nnode-label: [disk=sd]\n"));
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    for host in &lab.hosts {
        ready(host, K3S);
    }
    let shown = |host: &Host| host.run(&["k3s-server", "token", "--show"]);
    let token = shown(&lab.hosts[0]);
    assert!(token.starts_with("K10") && token.ends_with("::server:a-long-secret-text\n"));
    for host in &lab.hosts {
        assert_eq!(shown(host), token);
        assert_eq!(host.shell("cat /var/lib/rancher/k3s/server/token"), token);
        let journal = journal(host, K3S);
        assert!(!journal.contains("unknown"), "{journal}");
        assert_eq!(host.run(&["systemctl", "--failed", "--no-legend", "list-units"]).trim(), "");
    }
    let keys = lab.hosts[0].ctl(&["get", "--prefix", "--keys-only", "/bootstrap/"]);
    assert_eq!(keys.split_whitespace().count(), 1, "{keys}");
}

#[test]
fn second_k3s_starts_only_after_the_first_has_stored_its_credentials() {
    let lab = boot(2);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    fake::set_start(first, Start::Hang);
    first.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    first.run(&["systemctl", "start", UNIT]);
    until("the first K3s hangs", || journal(first, K3S).contains(Start::HANGING));

    second.write(CONFIG, format!("server: https://{}:6443\n{TOKEN}", first.parts.address));
    second.run(&["systemctl", "start", UNIT]);

    until("the second K3s waits", || journal(second, K3S).contains("for K3s on pi-1 to create"));
    assert_eq!(property(second, K3S, "MainPID"), "0");
    // The first server keeps its turn across a restart.
    fake::set_start(first, Start::Normal);
    first.run(&["systemctl", "restart", "--no-block", K3S]);
    lab.hosts.iter().for_each(|host| ready(host, K3S));
}

#[test]
fn masked_k3s_fails_no_unit() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    host.shell("systemctl mask k3s; systemctl start k3s-server k3s-server-handover");

    assert_eq!(property(host, K3S, "MainPID"), "0");
}

#[test]
fn k3s_waits_for_the_disk_of_its_volumes_and_restarts_despite_dietpis_dropin() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write("/etc/systemd/system/k3s.service.d/dietpi.conf", "[Service]\nRestart=on-success\n");
    host.shell("echo 'none /mnt/ssd tmpfs nofail' >>/etc/fstab; systemctl daemon-reload");
    let storage = "default-local-storage-path: /mnt/ssd/storage";
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}{storage}\n"));
    host.run(&["systemctl", "start", UNIT]);

    until("the handover has waited in vain", || {
        journal(host, "k3s-server-handover.service").contains("/mnt/ssd/storage")
    });
    assert_eq!(property(host, K3S, "MainPID"), "0");
    host.shell("mkdir -p /mnt/ssd && mount /mnt/ssd");
    ready(host, K3S);

    host.shell(&format!("kill -9 {}", property(host, K3S, "MainPID")));
    until("K3s is restarted", || property(host, K3S, "NRestarts") == "1");
}

#[test]
fn k3s_stops_with_the_datastore_but_survives_its_restarts() {
    let lab = one();
    let host = &lab.hosts[0];
    let k3s = || property(host, K3S, "MainPID");
    let first = k3s();

    host.run(&["systemctl", "restart", UNIT]);
    host.shell(&format!("kill -9 {}", host.main_pid()));
    until("back after a crash", || property(host, UNIT, "NRestarts") == "1" && host.is_active());
    assert_eq!(k3s(), first);

    host.run(&["systemctl", "stop", UNIT]);
    assert_eq!(property(host, K3S, "ActiveState"), "inactive");
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);

    host.run(&["systemctl", "stop", K3S, UNIT]);
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);

    // A K3s that the operator stopped stays stopped when the datastore restarts.
    host.run(&["systemctl", "stop", K3S]);
    host.run(&["systemctl", "restart", UNIT]);
    handed_over(host);
    assert_eq!(property(host, K3S, "ActiveState"), "inactive");
    host.run(&["systemctl", "start", K3S]);
}

/// Waits until the handover unit has finished.
pub fn handed_over(host: &Host) {
    until("the handover ends", || {
        let state = property(host, "k3s-server-handover.service", "ActiveState");
        matches!(state.as_str(), "inactive" | "failed")
    });
}

/// The handover begins while the datastore is down, and ends when it serves.
#[test]
fn k3s_starts_after_a_failed_start_of_the_datastore() {
    let lab = one();
    let host = &lab.hosts[0];
    handed_over(host);
    host.run(&["systemctl", "stop", UNIT]);
    host.write(CONFIG, "cluster-init: yes please\n");
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));

    host.run(&["systemctl", "start", UNIT]);

    ready(host, K3S);
}

/// The drop-ins make the first handover run while the datastore is stopping but still responds.
#[test]
fn k3s_starts_after_a_restart_of_the_datastore_during_the_handover() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let step = |creates, awaits| {
        format!("+/bin/sh -c 'touch {creates}; until [ -e {awaits} ]; do sleep 0.1; done'")
    };
    let before = step("/run/began", "/run/stopping");
    host.write(
        "/etc/systemd/system/k3s-server-handover.service.d/order.conf",
        format!("[Service]\nExecStartPre={before}\nExecStopPost=+/bin/touch /run/ended\n"),
    );
    host.write(
        &format!("/etc/systemd/system/{UNIT}.d/order.conf"),
        format!("[Service]\nExecStop={}\n", step("/run/stopping", "/run/ended")),
    );
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.shell(&format!("systemctl daemon-reload; systemctl start {UNIT}"));
    until("the handover has begun", || host.command(&["test", "-e", "/run/began"]).0 == 0);

    host.run(&["systemctl", "restart", UNIT]);

    ready(host, K3S);
}

/// Delays the handover's start of K3s until the datastore is stopping.
const LATE_SYSTEMCTL: &str = r#"#!/bin/sh
case $* in --no-block*" start k3s.service") ;; *) exec /usr/bin/systemctl "$@" ;; esac
touch /run/began
until [ -e /run/stopping ]; do sleep 0.1; done
/usr/bin/systemctl "$@"
touch /run/requested
"#;

#[test]
fn handover_does_not_cancel_a_stop_of_the_datastore() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write("/usr/local/bin/systemctl", LATE_SYSTEMCTL);
    host.write(
        &format!("/etc/systemd/system/{UNIT}.d/order.conf"),
        "[Service]\nExecStop=\n\
         ExecStop=+/bin/sh -c 'touch /run/stopping; until [ -e /run/requested ]; do sleep 0.1; done'\n\
         ExecStop=+/usr/libexec/k3s-server-stop-k3s\n",
    );
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.shell("chmod +x /usr/local/bin/systemctl; systemctl daemon-reload");
    host.run(&["systemctl", "start", UNIT]);
    until("K3s is about to start", || host.command(&["test", "-e", "/run/began"]).0 == 0);

    host.run(&["systemctl", "stop", UNIT]);

    for unit in [UNIT, K3S] {
        assert_eq!(property(host, unit, "Job"), "", "{unit}");
        assert_eq!(property(host, unit, "ActiveState"), "inactive", "{unit}");
    }
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
}

#[test]
fn token_that_changes_at_the_end_of_a_handover_reaches_the_datastore() {
    const HANDOVER: &str = "k3s-server-handover.service";
    let lab = one();
    let host = &lab.hosts[0];
    host.write(
        &format!("/etc/systemd/system/{HANDOVER}.d/slow.conf"),
        "[Service]\nExecStartPost=/bin/sh -c 'until [ -e /run/rotated ]; do sleep 0.1; done'\n",
    );
    host.run(&["systemctl", "daemon-reload"]);
    until("the path unit has started a handover, which is about to end", || {
        host.run(&["touch", "/var/lib/rancher/k3s/server/token"]);
        property(host, HANDOVER, "SubState") == "start-post"
    });

    host.shell("k3s token rotate another-long-secret-text; touch /run/rotated");

    until("the datastore has the token", || {
        host.run(&["k3s-server", "token", "--show"]).ends_with(":another-long-secret-text\n")
    });
}

/// A K3s that kept starting would start the datastore again.
#[test]
fn starting_k3s_stops_with_the_datastore() {
    let lab = one();
    let host = &lab.hosts[0];
    let slow = "[Service]\nExecStartPre=/bin/sleep 600\n";
    host.write("/etc/systemd/system/k3s.service.d/slow.conf", slow);
    host.run(&["systemctl", "daemon-reload"]);
    host.run(&["systemctl", "stop", UNIT]);
    host.run(&["systemctl", "start", UNIT]);
    let is = |unit, state| property(host, unit, "ActiveState") == state;
    // Wait for this step: systemd ignores the failure of the earlier steps, even if a stop caused
    // it.
    until("K3s is in its slow step", || {
        let step = format!("/proc/{}/comm", property(host, K3S, "ControlPID"));
        host.command(&["cat", &step]).1.trim() == "sleep"
    });

    host.run(&["systemctl", "stop", UNIT]);

    // systemd marks a unit as failed if it is stopped while it starts.
    assert!(is(K3S, "failed") || is(K3S, "inactive"), "{}", property(host, K3S, "ActiveState"));
    assert!(is(UNIT, "inactive"), "{}", property(host, UNIT, "ActiveState"));
}

#[test]
fn k3s_starts_after_a_reboot() {
    let mut lab = one();
    lab.hosts[0].run(&["systemctl", "enable", "--quiet", UNIT]);
    lab.hosts[0].reboot();
    ready(&lab.hosts[0], K3S);
    assert!(!journal(&lab.hosts[0], K3S).contains("connection refused"));
}

#[test]
fn k3s_gets_a_changed_flag_despite_an_outdated_file() {
    let lab = one();
    let host = &lab.hosts[0];
    assert!(journal(host, K3S).contains("serving with disable:\n"));

    // Without a K3s binary, the command only prints the remaining steps.
    host.shell(
        "mv /usr/local/bin/k3s /run/k3s-away; systemctl stop k3s; systemctl restart k3s-server",
    );
    let steps = host.run(&["k3s-server", "flags", "set", "disable", "traefik"]);
    // `k3s` alone, not `k3s-server`.
    let mut restarts = steps.split("systemctl restart k3s").skip(1);
    assert!(restarts.any(|rest| !rest.starts_with('-')), "{steps}");
    host.shell("mv /run/k3s-away /usr/local/bin/k3s");
    wait_for(host, EventId::FlagsOutdated, &["traefik"]);
    host.run(&["systemctl", "restart", K3S]);

    until("K3s disables it", || journal(host, K3S).contains("serving with disable: [traefik]"));
}

/// A hand-written K3s configuration that points at this datastore.
pub const OWN: &str = "token: another-long-secret-text\ndatastore-endpoint: https://127.0.0.1:2379\n\
                   datastore-cafile: /var/lib/k3s-server/tls/ca.crt\n\
                   datastore-certfile: /var/lib/k3s-server/tls/client.crt\n\
                   datastore-keyfile: /var/lib/k3s-server/tls/client.key\nkubelet-arg: max-pods=50\n";

/// The unit file that K3s' installer writes.
pub const INSTALLED: &str = "[Unit]\nAfter=network-online.target\n[Install]\nWantedBy=multi-user.target\n\
                         [Service]\nType=notify\nKillMode=process\nRestart=always\nRestartSec=5s\n\
                         TimeoutStartSec=0\nExecStart=/usr/local/bin/k3s \\\n    server \\\n";

#[test]
fn k3s_configuration_is_adopted_and_released_on_command() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.write("/etc/rancher/k3s/config.yaml", OWN);
    host.write(CONFIG, "cluster-init: true\n");
    host.run(&["systemctl", "daemon-reload"]);
    host.run(&["systemctl", "start", UNIT, K3S]);
    ready(host, K3S);
    let token = || host.shell("cat /var/lib/rancher/k3s/server/token");
    let before = token();
    assert!(before.ends_with("another-long-secret-text\n"), "{before}");
    host.run(&["systemctl", "stop", UNIT]);
    assert_eq!(
        property(host, K3S, "ActiveState"),
        "active",
        "a K3s that the operator configured keeps running"
    );
    host.run(&["systemctl", "start", UNIT]);
    host.shell(&format!("test ! -e {HANDED_OVER}"));

    host.run(&["k3s-server", "k3s", "adopt"]);
    host.run(&["systemctl", "restart", K3S]);
    ready(host, K3S);
    assert_eq!(token(), before);
    host.shell(&format!("grep -q max-pods=50 {HANDED_OVER}"));

    host.run(&["k3s-server", "k3s", "release"]);
    host.run(&["systemctl", "restart", K3S]);
    ready(host, K3S);
    assert_eq!(host.shell("cat /etc/rancher/k3s/config.yaml"), OWN);
    host.shell(&format!("test ! -e {HANDED_OVER}"));
    assert_eq!(token(), before);
}

/// Nothing starts the datastore at first, so K3s runs before it and waits for its token.
#[test]
fn k3s_from_its_installer_uses_this_datastore() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.run(&["systemctl", "mask", "k3s-server-settings"]);
    host.run(&["systemctl", "start", "--no-block", K3S]);
    until("K3s has a process", || property(host, K3S, "MainPID") != "0");
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
    let journal = journal(host, K3S);
    assert!(!journal.contains("datastore of its own"), "{journal}");
    let keys = host.ctl(&["get", "--prefix", "--keys-only", "/bootstrap/"]);
    assert_eq!(keys.split_whitespace().count(), 1, "{keys}");
}

/// The operator stops K3s for the import. The datastore must start it again although it has been
/// active during this boot.
#[test]
fn k3s_that_was_stopped_to_be_imported_starts_with_the_store() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let before = INSTALLED.replace("/usr/local/bin/k3s \\\n    server \\", "/bin/sleep infinity");
    host.write("/etc/systemd/system/k3s.service", before.replace("Type=notify", "Type=exec"));
    host.run(&["systemctl", "enable", "--now", "--quiet", K3S]);
    host.run(&["systemctl", "stop", K3S]);
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.run(&["systemctl", "daemon-reload"]);
    assert_ne!(property(host, K3S, "ActiveEnterTimestampMonotonic"), "0");

    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);

    ready(host, K3S);
}

#[test]
fn agent_setting_makes_a_worker() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let worker =
        "agent: true\nserver: https://pi-9:6443\nstorage-medium: sd\nkubelet-arg: max-pods=5\n";
    host.write(CONFIG, format!("{worker}{TOKEN}"));

    host.run(&["systemctl", "start", UNIT]);
    ready(host, "k3s-agent.service");

    let output = journal(host, "k3s-agent");
    assert!(output.contains("joining https://pi-9:6443 with a-long-secret-text"), "{output}");
    until("the unit's status names the server", || host.property("StatusText").contains("pi-9"));
    wait_for(host, EventId::ConfigurationWarning, &["storage-medium"]);
    assert_mentions(&host.run(&["k3s-server", "status"]), &["https://pi-9:6443"]);
    assert_eq!(host.status().json["worker_of"], "https://pi-9:6443");
    host.shell("test ! -e /var/lib/k3s-server/node.json");
    host.run(&["systemctl", "stop", UNIT]);
    assert_eq!(property(host, "k3s-agent.service", "ActiveState"), "inactive");
}

#[test]
fn host_that_joins_another_cluster_takes_its_k3s_along() {
    let lab = boot(2);
    let [old, other] = &lab.hosts[..] else { unreachable!("two hosts") };
    for host in &lab.hosts {
        host.write(CONFIG, format!("cluster-init: true\ntoken: the-cluster-of-{}\n", host.name()));
        host.run(&["systemctl", "start", UNIT]);
        ready(host, K3S);
    }
    old.run(&["systemctl", "stop", UNIT]);
    old.shell("rm -rf /var/lib/k3s-server/*");
    let server = format!("server: https://{}:6443\n", other.parts.address);
    old.write(CONFIG, format!("{server}token: the-cluster-of-{}\n", other.name()));

    old.run(&["systemctl", "start", UNIT]);
    ready(old, K3S);

    let token = |host: &Host| host.shell("cat /var/lib/rancher/k3s/server/token");
    assert_eq!(token(old), token(other));
}

/// K3s keeps running during the restart in which its datastore joins another cluster.
#[test]
fn k3s_follows_the_join_command_to_another_cluster() {
    let lab = boot(2);
    let [lone, right] = &lab.hosts[..] else { unreachable!("two hosts") };
    for host in &lab.hosts {
        host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
        host.run(&["systemctl", "start", UNIT]);
        ready(host, K3S);
    }
    lone.write(CONFIG, format!("server: https://{}:6443\n{TOKEN}", right.parts.address));

    lone.run(&["k3s-server", "join", "--yes"]);
    lone.run(&["systemctl", "restart", UNIT]);

    let line = "cat /var/lib/rancher/k3s/server/tls/server-ca.crt || true";
    let authority = |host: &Host| host.shell(line);
    until("K3s follows", || authority(lone) == authority(right));
    ready(lone, K3S);
    handed_over(lone);
    assert_eq!(property(lone, K3S, "ActiveState"), "active", "{}", journal(lone, K3S));
}

/// `k3s token rotate` changes only K3s' token, so the datastore has to adopt it.
#[test]
fn token_rotated_by_k3s_reaches_every_server() {
    let lab = boot(2);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    first.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    first.run(&["systemctl", "start", UNIT]);
    second.write(CONFIG, format!("server: https://{}:6443\n{TOKEN}", first.parts.address));
    second.run(&["systemctl", "start", UNIT]);
    for host in &lab.hosts {
        ready(host, K3S);
    }

    first.run(&["k3s", "token", "rotate", "another-long-secret-text"]);

    for host in &lab.hosts {
        until("the store has it", || {
            host.run(&["k3s-server", "token", "--show"]).ends_with(":another-long-secret-text\n")
        });
        host.run(&["systemctl", "restart", K3S]);
        ready(host, K3S);
        // The configuration file still has the old token.
        host.run(&["k3s-server", "check"]);
        host.run(&["systemctl", "restart", UNIT]);
    }
    assert_eq!(logged(first, Code("token-outdated")).len(), 1);
}
