//! Tests of the features that concern the board itself: `doctor`, sensors and mDNS names.

use serde_json::Value as Json;

use super::host::{Host, UNIT, until};
use super::journal::wait_for;
use super::k3s::{self, TOKEN, handed_over, journal, property, ready};
use super::lab::Lab;
use super::scenario::CONFIG;
use crate::support::events::{Code, assert_mentions};

const AGENT: &str = "k3s-agent.service";
const ALARM: &str = "/sys/class/hwmon/hwmon2/in0_lcrit_alarm";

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
    let page = host.run(&["k3s-server", "status"]);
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
