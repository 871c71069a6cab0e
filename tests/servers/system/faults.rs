//! Takes things away from a host at random: within a bounded time they are back, or `status` says
//! that not all is well. `cluster::faults` does the same inside the daemon.
//!
//! `FAULT_SEED` draws other faults, and `FAULTS=all` takes every one.

use std::time::{Duration, Instant};

use k3s_server::testkit::Random;
use k3s_server::timings::SMALL;
use serde_json::Value;

use crate::system::client::ADDRESS;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::K3S;
use crate::system::lab::Lab;
use crate::system::rollouts::cluster;
use crate::system::story::CONFIG;

/// The units that start by themselves, or that the daemon starts.
const WAITING: &str = "k3s-server-handover.path k3s-server-role.path k3s-server-turn.path \
                       k3s-server-cluster-address.socket";

const LIMIT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
enum Fault {
    FileGone(String),
    UnitGone(String),
    BusGone,
    K3sDies,
}

/// From the host, so that a new file or unit needs no entry here.
fn faults(host: &Host, random: &mut Random) -> Vec<Fault> {
    let lines = |line: &str| host.shell(line).lines().map(str::to_owned).collect::<Vec<_>>();
    let files = lines("find /run/k3s-server*/ -maxdepth 1 ! -type d | sort");
    // `k3s-server-health` runs only where the owner has enabled it.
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
    let mut draw =
        |kind: &[Fault]| kind[usize::try_from(random.below(kind.len() as u64)).unwrap()].clone();
    [draw(&kinds[0]), draw(&kinds[1])].into_iter().chain(kinds[2].clone()).collect()
}

/// The conditions that need the owner, but for those of the machine that runs the test.
fn alarms(host: &Host) -> Vec<String> {
    std::thread::sleep(Duration::from_millis(500));
    let (_, said) = host.command(&["k3s-server", "status", "-o", "json"]);
    let status: Value = serde_json::from_str(&said).unwrap_or_default();
    let Some(all) = status["cluster"]["conditions"].as_array() else { return vec![said] };
    let is_ours = |id: &str| !id.starts_with("card-") && id != "clock-wrong";
    let is_alarm =
        |one: &&Value| one["severity"] != "notice" && is_ours(one["id"].as_str().unwrap());
    all.iter().filter(is_alarm).map(|one| one["sentence"].as_str().unwrap().to_owned()).collect()
}

/// One server with the cluster's address and K3s' certificates, which misses a thing after so many
/// seconds.
fn server(patience: u32) -> Lab {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    let short = format!("[Service]\nEnvironment={SMALL}=1 K3S_SERVER_TEST_DUTY={patience}\n");
    host.write(&format!("/etc/systemd/system/{UNIT}.d/short.conf"), short);
    host.shell(&format!(
        "echo 'cluster-address: {ADDRESS}' >>{CONFIG}; mkdir -p /var/lib/rancher/k3s/agent
         openssl req -x509 -newkey ec -nodes -subj /CN=kubelet -days 365 -keyout /dev/null \
         -pkeyopt ec_paramgen_curve:P-256 -out /var/lib/rancher/k3s/agent/client-kubelet.crt 2>/dev/null"
    ));
    start_anew(host);
    lab
}

/// What a reboot does for these units, in less time.
fn start_anew(host: &Host) {
    host.shell(&format!(
        "systemctl daemon-reload; systemctl stop {K3S} {UNIT} {WAITING}
         systemctl reset-failed; systemctl start --no-block {UNIT} {K3S} {WAITING}"
    ));
    until("K3s is ready and the address held", || {
        let (_, said) = host.command(&["k3s-server", "status"]);
        said.contains("| ready") && said.contains("held by") && said.contains("certificates: ")
    });
    until("all is well", || alarms(host).is_empty());
    // A file is missed only by a daemon that has seen it, and it looks every 4 s.
    std::thread::sleep(Duration::from_secs(6));
}

/// Plants the fault, looks for `limit`, and mends it. Returns whether it was healed or noticed.
fn is_noticed(host: &Host, fault: &Fault, limit: Duration) -> bool {
    let mask = |units: &str| format!("systemctl mask --runtime --quiet {units}");
    // How to plant it, what a sentence must name, and what succeeds once it is healed.
    let (plant, named, healed) = match fault {
        Fault::FileGone(path) if path.ends_with("turn/state") => {
            (format!("rm {path}"), "k3s-server-turn.service", format!("test -e {path}"))
        }
        Fault::FileGone(path) => (format!("rm {path}"), &**path, format!("ls -d {path}")),
        Fault::UnitGone(unit) => (mask(unit), &**unit, "false".to_owned()),
        // Without a bus the daemon must still see what happens to K3s.
        Fault::BusGone => (
            format!("{}; systemctl stop dbus.socket dbus {K3S}", mask("dbus.socket dbus.service")),
            "K3s on pi-1",
            "false".to_owned(),
        ),
        Fault::K3sDies => (
            format!("systemctl kill --signal=KILL {K3S}"),
            "K3s on pi-1",
            format!(
                "[ $(systemctl show --value -p NRestarts {K3S}) != 0 ] && systemctl is-active {K3S}"
            ),
        ),
    };
    host.shell(&plant);
    let (began, mut is_seen) = (Instant::now(), false);
    while !is_seen && began.elapsed() < limit {
        is_seen = alarms(host).iter().any(|one| one.contains(named))
            || host.command(&["sh", "-c", &healed]).0 == 0;
    }
    host.shell(
        "find /run/systemd/system -maxdepth 1 -lname /dev/null -delete
         systemctl daemon-reload; systemctl start dbus",
    );
    is_seen
}

#[test]
fn every_part_that_a_host_loses_is_back_or_is_not_well() {
    let lab = server(10);
    let (host, seed) =
        (&lab.hosts[0], std::env::var("FAULT_SEED").map_or(1, |it| it.parse().unwrap()));
    for fault in faults(host, &mut Random::new(seed)) {
        println!("{fault:?}");
        assert!(
            is_noticed(host, &fault, LIMIT),
            "FAULT_SEED={seed}: {fault:?}: {:?}",
            alarms(host)
        );
        start_anew(host);
    }
}

#[test]
fn masked_unit_is_told_until_its_remedy_is_followed() {
    let mut lab = server(10);
    let host = &lab.hosts[0];
    host.shell("systemctl mask --now --quiet k3s-server-turn.path");
    until("the remedy is shown", || {
        let (_, said) = host.command(&["k3s-server", "status"]);
        said.contains("bring a unit back with `systemctl unmask`")
    });

    host.shell("systemctl unmask k3s-server-turn.path; sync");
    lab.hosts[0].power_cut();
    lab.boot_all();

    let host = &lab.hosts[0];
    until("K3s is ready", || host.command(&["k3s-server", "status"]).1.contains("| ready"));
    until("all is well", || alarms(host).is_empty());
    host.run(&["systemctl", "is-active", "k3s-server-turn.path"]);
}

/// The planted fault: a server that waits a day before it misses a unit.
#[test]
fn unit_that_is_missed_too_late_is_found_out() {
    let lab = server(86_400);
    let fault = Fault::UnitGone("k3s-server-role.path".to_owned());
    assert!(!is_noticed(&lab.hosts[0], &fault, Duration::from_secs(20)));
}
