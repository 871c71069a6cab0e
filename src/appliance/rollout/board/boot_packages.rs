//! Determines from dpkg's database whether this board needs a reboot, and whether one is safe.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use k3s_server_base::env::small_file;

/// The file with which packages request a reboot.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// The file that records the versions of the [`AT_BOOT`] packages at the root unit's first run
/// since boot.
const BOOTED_WITH: &str = "/run/k3s-server-booted-with";

/// The packages that take effect only after a reboot but, on Debian, do not request one.
const AT_BOOT: [&str; 8] = [
    "linux-image-*",
    "raspberrypi-kernel",
    "raspi-firmware",
    "raspberrypi-bootloader",
    "rpi-eeprom",
    "libc6",
    "systemd",
    "dbus",
];

/// The packages whose scripts write the files from which the board boots.
const WRITE_BOOT_FILES: [&str; 6] = [
    "linux-image-*",
    "raspberrypi-kernel",
    "raspi-firmware",
    "raspberrypi-bootloader",
    "initramfs-tools",
    "flash-kernel",
];

/// Records the booted packages, once in each boot. The daemon's start causes the first call, so a
/// kernel that the operator installs later counts as new.
pub(crate) fn note_booted() {
    let path = Path::new(BOOTED_WITH);
    if path.exists() {
        return;
    }

    // The list is empty only if the query has failed.
    let booted = installed_at_boot();
    if !booted.is_empty()
        && let Err(error) = small_file::publish(path, booted.as_bytes(), 0o644)
    {
        tracing::warn!("cannot write {BOOTED_WITH}: {error}");
    }
}

/// Returns whether anything that was installed since boot requires a reboot.
pub(crate) fn needs_reboot() -> bool {
    if Path::new(REBOOT_REQUIRED).exists() {
        return true;
    }
    let Ok(booted) = fs::read_to_string(BOOTED_WITH) else { return false };
    installed_at_boot().lines().any(|package| !booted.lines().any(|line| line == package))
}

/// Fails if the installation of a kernel or of the firmware is unfinished.
pub fn check_bootable() -> Result<(), String> {
    const UNFINISHED: [&str; 3] = [" half-installed", " unpacked", " half-configured"];

    for package in query(&WRITE_BOOT_FILES).lines() {
        if let Some(name) = UNFINISHED.iter().find_map(|state| package.strip_suffix(state)) {
            return Err(format!(
                "it was not rebooted, because the installation of {name} is unfinished and it might \
                 not boot; run `dpkg --configure --pending` there, and correct what that reports"
            ));
        }
    }
    Ok(())
}

/// Lists the fully installed [`AT_BOOT`] packages. A kernel that a power cut left only unpacked
/// cannot have been booted.
fn installed_at_boot() -> String {
    installed_in(&query(&AT_BOOT))
}

/// A package with a pending trigger is installed too, as D-Bus is while dpkg starts the daemon.
fn installed_in(packages: &str) -> String {
    const INSTALLED: [&str; 3] = [" installed", " triggers-pending", " triggers-awaited"];

    let mut installed = String::new();
    for line in packages.lines() {
        if let Some(package) = INSTALLED.iter().find_map(|state| line.strip_suffix(state)) {
            installed.push_str(package);
            installed.push_str(" installed\n");
        }
    }
    installed
}

/// Returns a line with the name, version and state of each matching package.
fn query(patterns: &[&str]) -> String {
    let mut command = Command::new("dpkg-query");
    command.args(["--show", "--showformat=${Package} ${Version} ${db:Status-Status}\\n"]);
    // The exit status is ignored, because no system has all of the packages.
    let output = command.args(patterns).stdin(Stdio::null()).output();
    String::from_utf8_lossy_owned(output.map(|output| output.stdout).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_trigger_is_no_new_version() {
        let listed =
            "dbus 1.16 triggers-pending\nlibc6 2.41 installed\nsystemd 257 half-installed\n";
        assert_eq!(installed_in(listed), "dbus 1.16 installed\nlibc6 2.41 installed\n");
    }
}
