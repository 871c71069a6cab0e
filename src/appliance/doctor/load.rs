//! Tests the power supply and the cooling under load. A weak supply holds its voltage until all
//! cores are busy.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use k3s_server_base::env::Env;
use k3s_server_base::hardware::{self, THROTTLING_CELSIUS, VoltageAlarm};
use sha2::{Digest as _, Sha256};

use super::finding::{DoctorFinding, TestResult};
use k3s_server_host::undervoltage::{PowerSupply, REMEDY};

const SAMPLE: Duration = Duration::from_millis(250);

/// Keeps all cores busy for `length`, if the board has an under-voltage alarm. The load stops at
/// the first alarm or at the throttling temperature, so that the test does not cause a brown-out.
pub(super) fn test(
    env: &Env,
    root: &Path,
    runtime_dir: &Path,
    length: Duration,
) -> Vec<DoctorFinding> {
    let Some((alarm, supply)) = VoltageAlarm::find(root).zip(PowerSupply::read(root, runtime_dir))
    else {
        let found = "this kernel does not report under-voltage";
        let supply = DoctorFinding::new("supply", TestResult::Untested, found);
        return vec![supply, temperature(hardware::temperature(root), "now")];
    };

    if supply.has_undervoltage() || is_hot(root) {
        let supply = supply_finding(supply.has_undervoltage(), supply.sentence());
        return vec![supply, temperature(hardware::temperature(root), "now")];
    }

    let end = env.clock.now() + length;
    let mut had_under_voltage = false;
    let mut celsius = None;
    under_load(|| {
        while !had_under_voltage && !is_hot(root) && env.clock.now() < end {
            thread::sleep(SAMPLE);
            had_under_voltage = alarm.is_raised() == Some(true);
        }
        celsius = hardware::temperature(root);
    });

    let found = if had_under_voltage {
        "UNDER-VOLTAGE with all cores busy".to_owned()
    } else {
        format!("held with all cores busy; {}", supply.sentence())
    };
    vec![supply_finding(had_under_voltage, found), temperature(celsius, "with all cores busy")]
}

fn is_hot(root: &Path) -> bool {
    hardware::temperature(root).is_some_and(|celsius| celsius >= THROTTLING_CELSIUS)
}

fn supply_finding(had_under_voltage: bool, found: String) -> DoctorFinding {
    if had_under_voltage {
        DoctorFinding::new("supply", TestResult::Failed, found).fix(REMEDY)
    } else {
        DoctorFinding::new("supply", TestResult::Ok, found)
    }
}

fn under_load(watch: impl FnOnce()) {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                let mut memory = vec![0; 1 << 20];
                while !done.load(Ordering::Relaxed) {
                    let byte = Sha256::digest(&memory)[0];
                    std::hint::black_box(&mut memory).fill(byte);
                }
            });
        }
        watch();
        done.store(true, Ordering::Relaxed);
    });
}

fn temperature(celsius: Option<f64>, when: &str) -> DoctorFinding {
    match celsius {
        None => DoctorFinding::new(
            "temperature",
            TestResult::Untested,
            "this kernel does not report the temperature",
        ),
        Some(celsius) if celsius < THROTTLING_CELSIUS => {
            DoctorFinding::new("temperature", TestResult::Ok, format!("{celsius:.0} °C {when}"))
        }
        Some(celsius) => DoctorFinding::new(
            "temperature",
            TestResult::Warning,
            format!("{celsius:.0} °C {when}"),
        )
        .fix("add a heat sink or a fan: the processor slows down when it is this hot"),
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;

    use super::super::tests::Tree;
    use super::*;

    #[test]
    fn under_voltage_now_or_since_the_boot_fails_and_heat_warns() {
        let tree = Tree::new();
        let results = || -> Vec<_> {
            let found = test(&host::env(), tree.root(), &tree.root().join("run"), SAMPLE);
            found.iter().map(|finding| finding.result).collect()
        };
        assert_eq!(results(), [TestResult::Untested, TestResult::Untested]);
        tree.write("sys/class/hwmon/hwmon1/name", "rpi_volt\n");
        for (alarm, count, thousandths, expected) in [
            ("0", 0, "55000", [TestResult::Ok, TestResult::Ok]),
            ("1", 0, "55000", [TestResult::Failed, TestResult::Ok]),
            ("0", 2, "55000", [TestResult::Failed, TestResult::Ok]),
            ("0", 0, "81000", [TestResult::Ok, TestResult::Warning]),
        ] {
            tree.write("sys/class/hwmon/hwmon1/in0_lcrit_alarm", alarm);
            tree.write("sys/class/thermal/thermal_zone0/temp", thousandths);
            tree.write("run/supply.json", &format!(r#"{{"count":{count},"lasting":false}}"#));
            assert_eq!(results(), expected, "{alarm} {count} {thousandths}");
        }
    }
}
