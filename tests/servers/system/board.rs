//! Tests of the features that concern the board itself: `doctor`, sensors and mDNS names.

use serde_json::Value as Json;

use super::fake::{self, Start};
use super::host::{Host, UNIT, until};
use super::journal::wait_for;
use super::k3s::{self, TOKEN, handed_over, journal, property, ready};
use super::lab::Lab;
use super::nodes;
use super::scenario::CONFIG;
use crate::support::events::{Code, assert_mentions};

const AGENT: &str = "k3s-agent.service";
const ALARM: &str = "/sys/class/hwmon/hwmon2/in0_lcrit_alarm";
const TEMPERATURE: &str = "/sys/class/thermal/thermal_zone0/temp";

/// Gives the host the sensors of a Raspberry Pi.
fn add_sensors(host: &Host) {
    host.shell(&format!(
        "mount -t tmpfs sensors /sys/class && cd /sys/class && \
         mkdir -p hwmon/hwmon2 thermal/thermal_zone0 && echo rpi_volt >hwmon/hwmon2/name && \
         echo 0 >{ALARM} && echo 61300 >thermal/thermal_zone0/temp"
    ));
}

fn under_voltage(host: &Host) -> Json {
    let (_, text) = host.command(&["cat", "/run/k3s-server/supply.json"]);
    serde_json::from_str(&text).unwrap_or_default()
}

#[test]
fn servers_and_workers_count_under_voltage_across_a_restart() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    add_sensors(host);
    let worker = format!("agent: true\nserver: https://10.88.0.9:6443\n{TOKEN}");
    for (count, config) in [(1, worker.as_str()), (2, "cluster-init: true\n")] {
        host.write(CONFIG, config);
        host.run(&["systemctl", "restart", UNIT]);
        host.shell(&format!("echo 1 >{ALARM}"));
        until("the under-voltage event is counted", || under_voltage(host)["count"] == count);
        wait_for(host, Code("under-voltage"), &[&format!("\"K3S_COUNT\":\"{count}\"")]);
        host.shell(&format!("echo 0 >{ALARM}"));
        until("the event has ended", || under_voltage(host)["lasting"] == false);
    }
    let page = host.run(&["k3s-server", "status", "--details"]);
    assert_mentions(&page, &["61 °C", "UNDER-VOLTAGE"]);
    let json = host.status().json;
    assert_eq!(json["supply"]["under_voltage_count"], 2);
    assert_eq!(json["temperature_celsius"], 61.3);
    let doctor = "k3s-server doctor --seconds 1 -o json 2>/dev/null";
    let (code, report) = host.command(&["sh", "-c", doctor]);
    let findings: Json = serde_json::from_str(&report).expect(&report);
    let mut findings = findings["findings"].as_array().unwrap().iter();
    let supply = findings.find(|finding| finding["test"] == "supply").expect(&report);
    assert!(code == 1 && supply["verdict"] == "failed" && report.contains("61 °C"), "{report}");
}

/// Waits until a server lists a condition of the worker `pi-2`, or no longer lists it.
fn wait_for_worker(server: &Host, id: &str, is_listed: bool) {
    until(&format!("{id} of the worker is listed: {is_listed}"), || {
        let status = server.status();
        let mut of_worker =
            status.conditions().iter().filter(|it| it.board.as_deref() == Some("pi-2"));
        of_worker.any(|it| it.id == id) == is_listed
    });
}

fn start_worker(server: &Host, worker: &Host, lines: &str) {
    let settings = server.run(&["k3s-server", "config", "new-board", "--worker"]);
    worker.write(CONFIG, settings + lines);
    worker.run(&["systemctl", "start", UNIT]);
    ready(worker, AGENT);
}

#[test]
fn supply_and_heat_of_a_worker_are_notified_and_one_weak_supply_only_once() {
    let lab = nodes::cluster(1, 1, "notify-url: http://127.0.0.1:8080/cgi-bin/note\n");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    server.write(
        "/srv/cgi-bin/note",
        "#!/bin/sh\n{ head -c $CONTENT_LENGTH; echo; } >>/run/notes; echo\n",
    );
    server.shell("touch /run/notes; chmod +x /srv/cgi-bin/note");
    server.shell("systemd-run --quiet busybox httpd -f -p 8080 -h /srv");
    let notifications = |id: &str| -> Vec<String> {
        let all = server.run(&["cat", "/run/notes"]);
        all.lines().filter(|line| line.contains(id)).map(str::to_owned).collect()
    };
    lab.hosts.iter().for_each(add_sensors);
    server.run(&["systemctl", "restart", UNIT]);
    start_worker(server, worker, "");

    worker.shell(&format!("echo 1 >{ALARM}"));
    until("the supply is notified", || !notifications("under-voltage").is_empty());
    server.shell(&format!("echo 1 >{ALARM}"));
    until("both boards have the condition", || {
        server.status().conditions().iter().filter(|it| it.id == "under-voltage").count() == 2
    });

    // This notification is due after the one that the server's supply would have.
    worker.shell(&format!("echo 86000 >{TEMPERATURE}"));
    until("the heat is notified", || !notifications("too-hot").is_empty());
    assert_mentions(&notifications("too-hot")[0], &["pi-2", "86 °C"]);
    let of_supply = notifications("under-voltage");
    assert!(of_supply.len() == 1 && of_supply[0].contains("pi-2"), "{of_supply:?}");

    worker.shell(&format!("echo 74000 >{TEMPERATURE}"));
    wait_for_worker(server, "too-hot", false);
}

#[test]
fn ignored_setting_and_crash_loop_of_a_worker_are_conditions() {
    let lab = nodes::cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    start_worker(server, worker, "pod-shutdown-timeout: soon\nauto-upgrade: Sonntag\n");

    wait_for_worker(server, "configuration-wrong", true);
    let status = server.status();
    let sentence = &status.condition("configuration-wrong").unwrap().sentence;
    assert!(sentence.ends_with(": pod-shutdown-timeout"), "{sentence}");
    worker.shell(&format!("sed -i /soon/d {CONFIG}; systemctl restart k3s-server"));
    wait_for_worker(server, "configuration-wrong", false);

    fake::set_start(worker, Start::Exit { status: 1 });
    worker.run(&["systemctl", "restart", "--no-block", AGENT]);
    wait_for_worker(server, "k3s-restarting", true);
}

#[test]
fn doctor_leaks_no_secret_and_changes_nothing() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("{TOKEN}server: a-long-secret-text\n"));
    let state = || host.shell("ip -br link; ip netns; find /var/lib /tmp /root /etc | sort");
    let before = state();
    let verdict = |line: &str, test: &str| {
        let line = format!("{line} k3s-server doctor --seconds 1 -o json");
        let (_, output) = host.command(&["sh", "-c", &line]);
        for secret in ["a-long-secret-text", host.name(), &host.parts.address] {
            assert!(!output.contains(secret), "{output}");
        }
        let report: Json = serde_json::from_str(&output).unwrap();
        let of = |test| {
            let mut findings = report["findings"].as_array().unwrap().iter();
            findings.find(|finding| finding["test"] == test).map(|found| found["verdict"].clone())
        };
        assert_eq!(of("shared card").is_some(), of("fsync").unwrap() != "untested", "{output}");
        (of(test).unwrap(), of("fsync").unwrap(), of("settings"))
    };

    let (network, fsync, settings) = verdict("", "pod network");
    assert_eq!((network, settings), ("ok".into(), Some("warning".into())));
    assert!(fsync == "ok" || fsync == "warning", "{fsync}");
    assert_eq!(state(), before);

    let (network, fsync, _) = verdict("setpriv --reuid=65534", "pod network");
    assert_eq!((network, fsync), ("untested".into(), "untested".into()));
    // Makes `ip` leave the veth off the bridge.
    host.write("/opt/ip", "#!/bin/sh\nexec /bin/ip $(echo \"$@\" | sed 's/master cni0//')\n");
    host.shell("chmod 755 /opt/ip");
    assert_eq!(verdict("PATH=/opt:$PATH", "pod network").0, "failed");
}

/// `/etc/hosts` replaces avahi: both resolve through the C library. There is no DNS server.
#[test]
fn worker_follows_the_mdns_name_of_its_server() {
    let mut lab = k3s::boot(1);
    let host = &lab.hosts[0];
    let joins = |host: &Host, address: &str| {
        let line = format!("joining https://{address}:6443 ");
        until(&line, || journal(host, AGENT).contains(&line));
        ready(host, AGENT);
        handed_over(host);
    };
    host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n");
    host.write(CONFIG, format!("agent: true\nserver: https://pi-9.local:6443\n{TOKEN}"));
    host.run(&["systemctl", "enable", "--now", "--quiet", UNIT]);
    joins(host, "pi-9.local");
    wait_for(host, Code("server-name-not-found"), &["pi-9.local"]);

    for address in ["10.88.0.9", "10.88.0.19"] {
        host.write("/etc/hosts", format!("{address} pi-9.local\n"));
        joins(host, address);
    }
    let before = property(host, AGENT, "MainPID");
    host.run(&["systemctl", "restart", UNIT]);
    host.run(&["systemctl", "start", "k3s-server-handover"]);
    assert_eq!(property(host, AGENT, "MainPID"), before, "the same address restarts nothing");

    host.write("/etc/hosts", "");
    lab.hosts[0].reboot();
    joins(&lab.hosts[0], "10.88.0.19");
}
