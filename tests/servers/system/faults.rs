//! Removes random parts of a host. Each part must be restored, or be reported by a condition.
//! `cluster::faults` injects faults inside the daemon.
//!
//! `FAULT_SEED` selects other faults, and `FAULTS=all` tries every one.

use std::time::Duration;

use k3s_server::testkit::Random;
use k3s_server::timings::SMALL;

use crate::support::seed;
use crate::support::status::{Condition, Status};
use crate::system::client::ADDRESS;
use crate::system::fake::{self, Start};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, property};
use crate::system::lab::Lab;
use crate::system::rollouts::cluster;
use crate::system::scenario::CONFIG;

/// The path and socket units, which must be active to trigger the services.
const WAITING: &str = "k3s-server-handover.path k3s-server-role.path k3s-server-turn.path \
                       k3s-server-cluster-address.socket";

/// The ends of the paths whose loss needs no report. `motd` exists only with a warning. The others
/// matter only at a start or in a handover, and root writes them again for that.
const TRANSIENT_FILES: [&str; 5] = ["/motd", ".next", "/handed-over", "/inputs", "/watched-files"];

#[derive(Clone, Debug)]
enum Fault {
    FileGone(String),
    UnitGone(String),
    BusGone,
    K3sDies,
}

/// Chooses faults from the files and units that the host has, so that a new one needs no entry
/// here.
fn faults(host: &Host, random: &mut Random) -> Vec<Fault> {
    let lines = |line: &str| host.shell(line).lines().map(str::to_owned).collect::<Vec<_>>();
    let mut files = lines("find /run/k3s-server*/ -maxdepth 1 ! -type d | sort");
    files.retain(|path| !TRANSIENT_FILES.iter().any(|end| path.ends_with(end)));
    // `k3s-server-health` runs only where the operator has enabled it.
    let units =
        lines("ls /usr/lib/systemd/system | grep ^k3s-server- | grep -v -e health -e '[.]d$'");
    assert!(7 < files.len() && 8 < units.len(), "{files:?} {units:?}");
    let kinds: [Vec<_>; 3] = [
        files.into_iter().map(Fault::FileGone).collect(),
        units.into_iter().map(Fault::UnitGone).collect(),
        vec![Fault::BusGone, Fault::K3sDies],
    ];
    if std::env::var("FAULTS").is_ok_and(|how_many| how_many == "all") {
        return kinds.concat();
    }
    [random.pick(&kinds[0]).clone(), random.pick(&kinds[1]).clone()]
        .into_iter()
        .chain(kinds[2].clone())
        .collect()
}

/// Returns the conditions that need an operator, except those about the machine that runs the test.
fn alarms(status: &Status) -> Vec<&Condition> {
    let is_ours = |id: &str| !id.starts_with("card-") && id != "clock-wrong";
    status.conditions().iter().filter(|it| it.severity != "notice" && is_ours(&it.id)).collect()
}

/// Returns whether `files-missing` is active and names this unit or file.
fn is_reported_missing(status: &Status, name: &str) -> bool {
    alarms(status).iter().any(|it| it.id == "files-missing" && it.sentence.contains(name))
}

/// Waits until K3s is ready, the address has a holder, the certificates are known, and no condition
/// needs an operator.
fn wait_for_healthy_host(host: &Host) {
    until("all is well", || {
        let status = host.status();
        let cluster = &status.json["cluster"];
        let board = &cluster["boards"][0];
        board["k3s"] == "ready"
            && !board["certificates_end"].is_null()
            && !cluster["address"]["holder"].is_null()
            && alarms(&status).is_empty()
    });
}

/// Boots one server with a cluster address and K3s certificates. The server reports a missing part
/// after `timeout` seconds.
fn server(timeout: u32) -> Lab {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    let short = format!("[Service]\nEnvironment={SMALL}=1 K3S_SERVER_TEST_DUTY={timeout}\n");
    host.write(&format!("/etc/systemd/system/{UNIT}.d/short.conf"), short);
    host.shell(&format!(
        "echo 'cluster-address: {ADDRESS}' >>{CONFIG}; mkdir -p /var/lib/rancher/k3s/agent
         openssl req -x509 -newkey ec -nodes -subj /CN=kubelet -days 365 -keyout /dev/null \
         -pkeyopt ec_paramgen_curve:P-256 -out /var/lib/rancher/k3s/agent/client-kubelet.crt 2>/dev/null"
    ));
    restart_units(host);
    lab
}

/// Restarts the units as a reboot would, but in less time.
fn restart_units(host: &Host) {
    host.shell(&format!(
        "systemctl daemon-reload; systemctl stop {K3S} {UNIT} {WAITING}
         systemctl reset-failed; systemctl start --no-block {UNIT} {K3S} {WAITING}"
    ));
    wait_for_healthy_host(host);
}

fn mask(units: &str) -> String {
    format!("systemctl mask --runtime --quiet {units}")
}

/// The daemon misses only files that it has seen. One check covers files and units, so a masked
/// unit that is reported proves that the daemon has seen the files.
fn wait_for_inventory(host: &Host) {
    const PROBE: &str = "k3s-server-role.path";
    host.shell(&mask(PROBE));
    until("the daemon has checked its files", || is_reported_missing(&host.status(), PROBE));
    host.shell(&format!("systemctl unmask --runtime --quiet {PROBE}"));
}

fn plant(host: &Host, fault: &Fault) {
    host.shell(&match fault {
        Fault::FileGone(path) => {
            wait_for_inventory(host);
            format!("rm {path}")
        }
        Fault::UnitGone(unit) => mask(unit),
        // Without a bus the daemon must still see what happens to K3s.
        Fault::BusGone => {
            format!("{}; systemctl stop dbus.socket dbus {K3S}", mask("dbus.socket dbus.service"))
        }
        Fault::K3sDies => format!("systemctl kill --signal=KILL {K3S}"),
    });
}

/// Returns whether the fault was repaired, or is reported by a condition.
fn is_noticed(host: &Host, fault: &Fault) -> bool {
    let status = host.status();
    let is_k3s_reported = || alarms(&status).iter().any(|it| it.id.starts_with("k3s-"));
    match fault {
        Fault::FileGone(path) => {
            let name = if path.ends_with("turn/state") { "k3s-server-turn.service" } else { path };
            alarms(&status).iter().any(|it| it.sentence.contains(name))
                || host.command(&["ls", "-d", path]).0 == 0
        }
        Fault::UnitGone(unit) => alarms(&status).iter().any(|it| it.sentence.contains(unit)),
        Fault::BusGone => is_k3s_reported(),
        Fault::K3sDies => {
            let is = |name, value| property(host, K3S, name) == value;
            is_k3s_reported() || (!is("NRestarts", "0") && is("ActiveState", "active"))
        }
    }
}

#[test]
fn every_lost_part_is_restored_or_reported() {
    let lab = server(10);
    let host = &lab.hosts[0];
    for fault in faults(host, &mut Random::new(seed::from_env_or("FAULT_SEED", 1))) {
        plant(host, &fault);
        until(&format!("{fault:?} is noticed"), || is_noticed(host, &fault));
        host.shell(
            "find /run/systemd/system -maxdepth 1 -lname /dev/null -delete
             systemctl daemon-reload; systemctl start dbus",
        );
        restart_units(host);
    }
}

#[test]
fn masked_unit_is_reported_until_its_fix_is_applied() {
    let mut lab = server(10);
    let host = &lab.hosts[0];
    host.shell("systemctl mask --now --quiet k3s-server-turn.path");
    let condition = until("the condition", || host.status().condition("files-missing").cloned());
    assert!(condition.remedy.contains("systemctl unmask"), "{condition:?}");

    host.shell("systemctl unmask k3s-server-turn.path; sync");
    lab.hosts[0].power_cut();
    lab.boot_all();

    wait_for_healthy_host(&lab.hosts[0]);
    lab.hosts[0].run(&["systemctl", "is-active", "k3s-server-turn.path"]);
}

#[test]
fn inotify_limit_is_only_raised_and_a_failed_path_unit_is_reported_until_it_recovers() {
    const PATH_UNIT: &str = "k3s-server-turn.path";
    const CAUSE: &str = "/run/systemd/system/k3s-server-turn.path.d/fails.conf";
    let lab = server(10);
    let host = &lab.hosts[0];

    // The real limit belongs to the machine that runs the test, so a file is mounted over it.
    host.shell("touch /run/limit; mount --bind /run/limit /proc/sys/fs/inotify/max_user_instances");
    for (before, after) in [("128", "8192"), ("65536", "65536")] {
        host.shell(&format!("echo {before} >/run/limit; systemctl restart {UNIT}"));
        assert_eq!(host.shell("cat /run/limit").trim(), after);
    }

    // A path that always exists exceeds the trigger limit after every start.
    host.write(CAUSE, "[Path]\nPathExists=/\nTriggerLimitBurst=1\nTriggerLimitIntervalSec=1h\n");
    host.shell(&format!("systemctl daemon-reload; systemctl restart --no-block {PATH_UNIT}"));
    until("the unit is reported", || {
        host.status().condition("unit-failed").is_some_and(|it| it.sentence.contains(PATH_UNIT))
    });

    host.shell(&format!("rm {CAUSE}; systemctl daemon-reload"));
    until("the unit recovers", || property(host, PATH_UNIT, "ActiveState") == "active");
    until("the condition ends", || !host.status().has("unit-failed"));
}

/// Shows that [`is_noticed`] can be false: this server reports a missing unit only after a day.
#[test]
fn fault_that_the_server_does_not_report_counts_as_unnoticed() {
    let lab = server(86_400);
    let (host, fault) = (&lab.hosts[0], Fault::UnitGone("k3s-server-role.path".to_owned()));
    plant(host, &fault);
    // Longer than the other tests' servers need to report it.
    std::thread::sleep(Duration::from_secs(20));
    assert!(!is_noticed(host, &fault));
}

#[test]
fn k3s_that_exits_at_its_start_is_reported_and_recovers_through_a_slow_start() {
    let lab = server(10);
    let host = &lab.hosts[0];
    fake::set_start(host, Start::Exit { status: 3 });
    host.command(&["systemctl", "restart", K3S]);
    until("K3s has exited", || property(host, K3S, "ExecMainStatus") == "3");
    until("K3s is reported", || alarms(&host.status()).iter().any(|it| it.id.starts_with("k3s-")));

    fake::set_start(host, Start::Slow { seconds: 5 });

    until("K3s is ready", || host.status().json["cluster"]["boards"][0]["k3s"] == "ready");
    until("the condition ends", || !host.status().has("k3s-not-ready"));
}
