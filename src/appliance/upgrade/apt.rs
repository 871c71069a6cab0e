//! Has apt install updates or packages without a question, and tells whether the board has to
//! reboot.
//!
//! # Invariants
//!
//! - apt removes no package but old kernels, installs no older version, and keeps the owner's
//!   configuration files.
//! - Every run begins by finishing what a power cut has left of the one before.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::rollout::upgrade::KEPT_BACK;
use k3s_server_base::timings::Timings;

/// Packages ask for a reboot with this file.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// [`AT_BOOT`] as it was before the first upgrade since the board booted.
const BOOTED_WITH: &str = "/run/k3s-server-booted-with";

/// Only a reboot puts these to use, and on Debian they do not ask for one.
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

const KEEP_FILES: [&str; 2] = ["--force-confdef", "--force-confold"];

/// Debian's timers run apt, too. Ten minutes in all.
const LOCK_ATTEMPTS: u32 = 120;
const LOCK_PAUSE: Duration = Duration::from_secs(5);

/// After a power cut the turn goes on before the board has its network.
const UPDATE_ATTEMPTS: u32 = 6;
const UPDATE_PAUSE: Duration = Duration::from_secs(10);

/// Installs the updates of the board's repositories.
pub(super) fn install_updates(progress: &dyn Fn(&str)) -> Result<(), String> {
    begin(progress)?;
    progress("reads apt's lists");
    let mut attempts = 1;
    while let Err(why) = run(apt().args(["update", "--error-on=any"]), progress) {
        if UPDATE_ATTEMPTS <= attempts {
            return Err(why);
        }
        attempts += 1;
        std::thread::sleep(Timings::of_process().pause(UPDATE_PAUSE));
    }
    progress("installs apt's updates");
    run(apt().args(["upgrade", "--with-new-pkgs", "--fix-broken"]), progress)?;
    remove_old_kernels(progress);
    note_kept_back().map_err(|error| format!("{KEPT_BACK}: {error}"))
}

/// Each kernel is a package of its own, so weekly upgrades would fill the card. apt chooses them,
/// and never the one that runs or the newest.
fn remove_old_kernels(progress: &dyn Fn(&str)) {
    let removing = || {
        let mut command = apt();
        command.args(["--option", "APT::Get::Remove=true"]);
        command
    };
    let Ok(simulated) = removing().args(["autoremove", "--simulate"]).output() else { return };
    let said = String::from_utf8_lossy(&simulated.stdout);
    let unused = said.lines().filter_map(|line| line.strip_prefix("Remv ")?.split(' ').next());
    // apt's own protection is a file in /etc, which may be gone.
    let running = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernels: Vec<&str> = unused.filter(|name| is_of_other_kernel(name, &running)).collect();
    if !kernels.is_empty()
        && let Err(why) = run(removing().arg("remove").args(kernels), progress)
    {
        tracing::warn!("old kernels stay: {why}");
    }
}

/// The packages of a kernel have its version in their names: `linux-modules-6.8.0-1010-raspi`,
/// `linux-raspi-headers-6.8.0-1010`, `linux-base-6.18.1+rpt-rpi-v8`.
fn is_of_other_kernel(package: &str, running: &str) -> bool {
    let begins_version =
        |at: &usize| package[at + 1..].starts_with(|one: char| one.is_ascii_digit());
    let at = package.match_indices('-').map(|(at, _)| at).find(begins_version);
    let version = at.map(|at| &package[at + 1..]).filter(|version| version.contains('.'));
    package.starts_with("linux-") && version.is_some_and(|it| !running.trim().starts_with(it))
}

fn note_kept_back() -> std::io::Result<()> {
    let said = apt().args(["upgrade", "--with-new-pkgs", "--simulate"]).output()?.stdout;
    fs::write(KEPT_BACK, listed_as_kept_back(&String::from_utf8_lossy(&said)))
}

fn listed_as_kept_back(said: &str) -> String {
    let list = said.lines().skip_while(|line| !line.ends_with("have been kept back:")).skip(1);
    list.take_while(|line| line.starts_with(' ')).collect()
}

/// Installs these packages, and no update that they do not need.
pub(super) fn install_files(packages: &[PathBuf], progress: &dyn Fn(&str)) -> Result<(), String> {
    begin(progress)?;
    progress("installs the packages");
    run(apt().args(["install", "--fix-broken"]).args(packages), progress)
}

fn begin(progress: &dyn Fn(&str)) -> Result<(), String> {
    if !Path::new(BOOTED_WITH).exists() {
        fs::write(BOOTED_WITH, at_boot()).map_err(|error| format!("{BOOTED_WITH}: {error}"))?;
    }
    // It fails for a broken package. A newer version may mend that, so apt has the last word.
    drop(run(program("dpkg").args(KEEP_FILES).args(["--configure", "--pending"]), progress));
    Ok(())
}

/// Whether what was installed since the board booted needs another boot.
pub(super) fn needs_reboot() -> bool {
    let has_new = |before: String| at_boot().lines().any(|now| !before.lines().any(|it| it == now));
    Path::new(REBOOT_REQUIRED).exists() || fs::read_to_string(BOOTED_WITH).is_ok_and(has_new)
}

/// Only what is wholly installed: a kernel that a power cut has left unpacked was not booted.
fn at_boot() -> String {
    let format = "--showformat=${Package} ${Version} ${db:Status-Status}\\n";
    let listed = program("dpkg-query").args(["--show", format]).args(AT_BOOT).output();
    let listed = listed.map(|output| output.stdout).unwrap_or_default();
    let listed = String::from_utf8_lossy(&listed);
    listed.split_inclusive('\n').filter(|line| line.ends_with(" installed\n")).collect()
}

/// Name and version of a package.
pub fn label(package: &Path) -> Result<String, String> {
    let mut command = program("dpkg-deb");
    command.args(["--show", "--showformat=${Package} ${Version}"]).arg(package);
    let output = command.output().map_err(|error| format!("dpkg-deb: {error}"))?;
    let label = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(label) } else { Err("it is no Debian package".to_owned()) }
}

/// Whether apt would install these files on this board. Changes nothing.
pub fn would_install(packages: &[&Path]) -> Result<(), String> {
    let mut command = apt();
    let output = command.args(["install", "--simulate", "--fix-broken"]).args(packages).output();
    let output = output.map_err(|error| format!("apt-get: {error}"))?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    // A simulation does not mind going back.
    if said.contains("will be DOWNGRADED") {
        return Err("a newer version is installed".to_owned());
    }
    if output.status.success() { Ok(()) } else { Err(reason(&said)) }
}

fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.stdin(Stdio::null()).envs([
        ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
        ("LC_ALL", "C"),
        ("DEBIAN_FRONTEND", "noninteractive"),
        ("UCF_FORCE_CONFFOLD", "1"),
        ("APT_LISTCHANGES_FRONTEND", "none"),
        // needrestart would restart the unit that this runs in.
        ("NEEDRESTART_SUSPEND", "1"),
    ]);
    command
}

fn apt() -> Command {
    let mut command = program("apt-get");
    command.args(["--yes", "--quiet"]);
    let options =
        ["APT::Get::Remove=false", "APT::Keep-Downloaded-Packages=false", "Dpkg::Use-Pty=0"];
    let options = options.map(str::to_owned);
    let dpkg = KEEP_FILES.map(|flag| format!("Dpkg::Options::={flag}"));
    for option in options.iter().chain(&dpkg) {
        command.args(["--option", option]);
    }
    command
}

/// Runs it to its end, however long that takes: a dpkg that is ended leaves more to mend.
fn run(command: &mut Command, progress: &dyn Fn(&str)) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut attempts = 1;
    loop {
        let (succeeded, said) = logged(command).map_err(|error| format!("{name}: {error}"))?;
        if succeeded {
            return Ok(());
        }
        if LOCK_ATTEMPTS <= attempts || !is_locked(&said) {
            return Err(format!("{name}: {}", reason(&said)));
        }
        progress("waits for another apt");
        attempts += 1;
        std::thread::sleep(LOCK_PAUSE);
    }
}

/// Whether it succeeded, and what it said, which also goes to the journal. Through a file, because
/// a daemon that a package starts may keep a pipe open for ever.
fn logged(command: &mut Command) -> std::io::Result<(bool, String)> {
    const OUTPUT: &str = "/run/k3s-server-apt.log";
    let file = fs::File::create(OUTPUT)?;
    let status = command.stderr(file.try_clone()?).stdout(file).status()?;
    let said = fs::read(OUTPUT)?;
    std::io::Write::write_all(&mut std::io::stderr(), &said).unwrap_or_default();
    Ok((status.success(), String::from_utf8_lossy(&said).into_owned()))
}

fn is_locked(said: &str) -> bool {
    said.contains("Could not get lock") || said.contains("was locked by another process")
}

/// The lines that say why, as one.
fn reason(said: &str) -> String {
    let mut lines = Vec::new();
    let mut follows_error = false;
    for line in said.lines() {
        let is_error = line.starts_with("dpkg: error");
        let is_cause = follows_error || line.contains(" Depends: ");
        if is_error || is_cause || line.starts_with("E: ") {
            lines.push(line.trim());
        }
        follows_error = is_error;
    }
    lines.truncate(4);
    if lines.is_empty() {
        lines.extend(said.lines().next_back());
    }
    lines.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_of_an_old_kernel_goes_and_none_of_the_one_that_runs() {
        let goes = |name| is_of_other_kernel(name, "6.8.0-1011-raspi\n");
        let old = [
            "linux-modules-6.8.0-1010-raspi",
            "linux-raspi-headers-6.8.0-1010",
            "linux-base-6.18.1+rpt-rpi-v8",
        ];
        assert_eq!(old.map(goes), [true; 3]);
        let others =
            ["linux-raspi-headers-6.8.0-1011", "linux-image-rpi-2712", "linux-base", "libc-2.36"];
        assert_eq!(others.map(goes), [false; 4]);
    }

    #[test]
    fn packages_that_are_kept_back_are_read_from_their_list() {
        let said = "The following packages have been kept back:\n  a b\n  c\n0 upgraded\n  d\n";
        assert_eq!(listed_as_kept_back(said), "  a b  c");
    }

    #[test]
    fn reason_names_the_package_and_what_has_failed() {
        let said = "Setting up hello (2) ...\n\
                    dpkg: error processing package hello (--configure):\n \
                    post-installation script returned error exit status 1\n\
                    Errors were encountered while processing:\n hello\n\
                    E: Sub-process /usr/bin/dpkg returned an error code (1)\n";
        assert_eq!(
            reason(said),
            "dpkg: error processing package hello (--configure): post-installation script returned \
             error exit status 1 E: Sub-process /usr/bin/dpkg returned an error code (1)"
        );
        assert_eq!(reason("first\nKilled\n"), "Killed");
    }
}
