//! Reads the processor's temperature and the under-voltage alarm, if the kernel provides them.

use std::fs;
use std::path::{Path, PathBuf};

use super::text;

/// The temperature at which a Raspberry Pi starts to throttle, in degrees Celsius.
pub const THROTTLING_CELSIUS: f64 = 80.0;

/// Returns the processor's temperature in degrees Celsius.
pub fn temperature(root: &Path) -> Option<f64> {
    let zones = root.join("sys/class/thermal");
    let zone = named(&zones, "type", "cpu-thermal").unwrap_or_else(|| zones.join("thermal_zone0"));
    let thousandths: i32 = text(&zone.join("temp"))?.parse().ok()?;
    Some(f64::from(thousandths) / 1000.0)
}

/// The under-voltage alarm of a Raspberry Pi.
#[derive(Clone, Debug)]
pub struct VoltageAlarm(PathBuf);

impl VoltageAlarm {
    /// Finds the alarm. Returns `None` on other boards, and on kernels without the driver.
    pub fn find(root: &Path) -> Option<Self> {
        let device = named(&root.join("sys/class/hwmon"), "name", "rpi_volt")?;
        Some(Self(device.join("in0_lcrit_alarm")))
    }

    /// Returns whether the voltage was too low during the driver's last 2 s period.
    pub fn is_raised(&self) -> Option<bool> {
        text(&self.0).map(|value| value != "0")
    }
}

/// Finds the device of a class by an attribute. Device numbers depend on the boot order.
fn named(class: &Path, attribute: &str, value: &str) -> Option<PathBuf> {
    let mut devices = fs::read_dir(class).ok()?.flatten().map(|entry| entry.path());
    devices.find(|device| text(&device.join(attribute)).as_deref() == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sensors_are_found_by_name_among_other_devices() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join("sys/class").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("hwmon/hwmon0/name", "nvme\n");
        write("hwmon/hwmon0/in0_lcrit_alarm", "1\n");
        assert!(VoltageAlarm::find(root.path()).is_none());
        assert_eq!(temperature(root.path()), None);

        write("thermal/thermal_zone0/temp", "-2500\n");
        assert_eq!(temperature(root.path()), Some(-2.5));
        write("thermal/thermal_zone1/type", "cpu-thermal\n");
        write("thermal/thermal_zone1/temp", "61250\n");
        assert_eq!(temperature(root.path()), Some(61.25));

        write("hwmon/hwmon3/name", "rpi_volt\n");
        let alarm = VoltageAlarm::find(root.path()).unwrap();
        assert_eq!(alarm.is_raised(), None);
        for (value, raised) in [("0\n", false), ("1\n", true)] {
            write("hwmon/hwmon3/in0_lcrit_alarm", value);
            assert_eq!(alarm.is_raised(), Some(raised));
        }
    }
}
