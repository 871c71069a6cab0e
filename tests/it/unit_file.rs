//! Checks the unit files, partly with systemd's own tools.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The highest allowed exposure, in tenths; see `systemd-analyze security`.
const EXPOSURE_MAX: &str = "18";

const UNITS: [&str; 2] = ["k3s-server.service", "k3s-server-health.service"];

/// A unit that is sandboxed like the others, but has two capabilities.
const NETWORK_UNIT: &str = "k3s-server-cluster-address@.service";
const NETWORK_EXPOSURE_MAX: &str = "25";

fn file(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("systemd").join(name)).unwrap()
}

fn unit() -> String {
    file("k3s-server.service")
}

/// Returns the values of a setting, in order.
fn values<'u>(unit: &'u str, setting: &str) -> Vec<&'u str> {
    unit.lines().filter_map(|line| line.strip_prefix(setting)?.strip_prefix('=')).collect()
}

/// Runs `systemd-analyze` on copies of the units that name existing programs.
fn analyze(arguments: &[&str], name: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    for name in UNITS.into_iter().chain([NETWORK_UNIT]) {
        let text = file(name).replace("/usr/bin/k3s-server", "/bin/true");
        fs::write(dir.path().join(name), text).unwrap();
    }
    let copy: PathBuf = dir.path().join(name);
    Command::new("systemd-analyze").args(arguments).arg(&copy).output().expect("systemd-analyze")
}

#[test]
fn memory_limit_is_the_one_that_the_budgets_fit_into_and_nothing_throttles() {
    let unit = unit();
    assert_eq!(values(&unit, "MemoryMax"), [format!("{}M", k3s_server::limits::MEMORY_MAX >> 20)]);
    assert_eq!(values(&unit, "MemoryHigh"), [""; 0]);
}

#[test]
#[ignore = "needs systemd-analyze: make test-system"]
fn systemd_finds_nothing_wrong_with_the_units() {
    for name in UNITS {
        let output = analyze(&["verify", "--man=no"], name);
        let printed = String::from_utf8(output.stderr).unwrap();
        let warning_lines: Vec<&str> =
            printed.lines().filter(|line| line.contains("k3s-server")).collect();
        assert!(warning_lines.is_empty(), "{warning_lines:#?}");
        assert!(output.status.success(), "{printed}");
    }
}

/// A setting that is newer than Debian 12's systemd 252 causes a warning at every start there.
#[test]
fn units_use_no_setting_that_debian_12_does_not_know() {
    const NEWER: [&str; 7] = [
        "RestartSteps",
        "RestartMaxDelaySec",
        "RestartMode",
        "MemoryPressureWatch",
        "FileDescriptorStorePreserve",
        "SurviveFinalKillSignal",
        "PrivatePIDs",
    ];
    for name in UNITS {
        for setting in NEWER {
            assert!(values(&file(name), setting).is_empty(), "{name}: {setting}");
        }
    }
}

#[test]
#[ignore = "needs systemd-analyze: make test-system"]
fn exposure_stays_below_the_limit() {
    let limits = UNITS.into_iter().map(|name| (name, EXPOSURE_MAX));
    for (name, limit) in limits.chain([(NETWORK_UNIT, NETWORK_EXPOSURE_MAX)]) {
        let threshold = format!("--threshold={limit}");
        let arguments = ["security", "--offline=yes", "--no-pager", &threshold];
        let output = analyze(&arguments, name);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}

/// A unit that runs before `boot-complete.target` must not wait for the cluster.
#[test]
fn health_check_runs_before_boot_complete_without_dependencies() {
    let unit = file("k3s-server-health.service");
    assert_eq!(values(&unit, "Before"), ["boot-complete.target"]);
    assert_eq!(values(&unit, "RequiredBy"), ["boot-complete.target"]);
    assert_eq!(values(&unit, "Type"), ["oneshot"]);
    assert!(values(&unit, "After").is_empty());
}

/// The polkit policy must declare exactly the actions that the daemon checks.
#[test]
fn polkit_knows_every_action_that_is_asked_for() {
    let source = include_str!("../../src/host/dbus/server1.rs");
    let checked_actions = source.split('"').filter(|text| text.starts_with("io.k3s.Server1."));
    let policy = file("io.k3s.Server1.policy");
    let mut count = 0;
    for action in checked_actions {
        assert!(policy.contains(&format!("<action id=\"{action}\">")), "{action}");
        count += 1;
    }
    assert_eq!(count, policy.matches("<action id=").count());
}

/// The daemon depends on these settings.
#[test]
fn unit_has_the_settings_that_the_daemon_needs() {
    let unit = unit();
    for (setting, value) in [
        ("Type", "notify"),
        ("User", "k3s-server"),
        ("StateDirectory", "k3s-server"),
        ("WatchdogSec", "60"),
        ("TimeoutStartSec", "infinity"),
        ("Restart", "on-failure"),
        ("RestartPreventExitStatus", "64 78"),
        ("UMask", "0077"),
    ] {
        assert_eq!(values(&unit, setting), [value], "{setting}");
    }
    assert_eq!(
        values(&unit, "Wants"),
        [
            "k3s-server-handover.service",
            "k3s-server-cluster-address.socket",
            "k3s-server-volume-store.path k3s-server-volume-agent.path",
            "k3s-server-pods.service k3s-server-poweroff.path",
            "k3s-server-probe.service",
            "k3s-server-memory.service"
        ],
        "nothing may delay the start"
    );
    for name in ["k3s-server-volume-store.path", "k3s-server-volume-agent.path"] {
        assert!(values(&file(name), "Before").is_empty(), "{name}");
        assert!(!values(&unit, "After").concat().contains(name), "{name}");
    }
    assert!(file("k3s-server-handover.service").contains("After=k3s-server.service"));
}

#[test]
fn volume_backups_neither_starve_on_a_busy_card_nor_name_a_target() {
    for name in ["k3s-server-volume-agent.service", "k3s-server-volume-store.service"] {
        assert_eq!(values(&file(name), "IOSchedulingClass"), ["best-effort"], "{name}");
        assert!(values(&file(name), "ReadWritePaths").is_empty(), "{name}");
    }
}
