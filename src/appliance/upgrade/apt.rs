//! Runs apt non-interactively to install updates or packages.
//!
//! # Invariants
//!
//! - apt removes no package except old kernels, never downgrades, and keeps the operator's
//!   configuration files.
//! - Every run first finishes any installation that a power cut interrupted.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use super::repositories;
use crate::boards::probe::KEPT_BACK;
use crate::rollout::board::software::{self, FAILING_REPOSITORIES};
use k3s_server_base::env::Env;
use k3s_server_base::state_dir::{TURN, turn_file};
use k3s_server_base::timings::Timings;

const DATABASE: &str = "/var/lib/dpkg/status";

const KEEP_FILES: [&str; 2] = ["--force-confdef", "--force-confold"];

/// The number of attempts to get apt's lock, ten minutes in total. Debian's timers run apt too.
const LOCK_ATTEMPTS: u32 = 120;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The number of attempts for `apt-get update`. After a power cut, the step resumes before the
/// network is up.
const UPDATE_ATTEMPTS: u32 = 6;
const UPDATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The file with the output of the last run of apt or dpkg.
const OUTPUT: &str = "/run/k3s-server-apt.log";

/// The directory for the packages of one update. apt's own one may hold packages that the owner
/// keeps in order to go back.
const DOWNLOADS: &str = "/var/cache/apt/k3s-server";

/// Installs the updates from those of the host's repositories that work.
pub(super) fn install_updates(env: &Env, progress: &dyn Fn(&str)) -> Result<(), String> {
    progress("is updating apt's package lists");
    let failing = update_lists(progress)?;

    progress("is installing apt updates");
    let installed = download_and_install(&failing, progress);
    if let Err(error) = fs::remove_dir_all(DOWNLOADS) {
        tracing::warn!("could not delete the downloaded packages in {DOWNLOADS}: {error}");
    }
    installed?;
    remove_old_kernels(progress);

    store(env, FAILING_REPOSITORIES, &failing.join("\n"))?;
    if failing.is_empty() { store(env, KEPT_BACK, &kept_back()?) } else { refresh_kept_back(env) }
}

/// Runs apt twice. A `poweroff` that comes during the download gets dpkg's lock in between, so dpkg
/// does not begin just before the deadline.
fn download_and_install(failing: &[String], progress: &dyn Fn(&str)) -> Result<(), String> {
    let upgrade = |options: &[&str]| {
        let mut command = apt();
        command.args(["--option", &format!("Dir::Cache::archives={DOWNLOADS}")]);
        run(command.args(["upgrade", "--with-new-pkgs", "--fix-broken"]).args(options), progress)
    };
    fs::create_dir_all(DOWNLOADS).map_err(|error| format!("{DOWNLOADS}: {error}"))?;

    // The old list of a failing repository may offer a package, which must not stop the others.
    if let Err(why) = upgrade(&["--download-only"])
        && !repositories::explain_errors(failing, &last_output())
    {
        return Err(why);
    }
    upgrade(if failing.is_empty() { &[] } else { &["--no-download", "--ignore-missing"] })
}

/// Rewrites the list after a partial update. The file keeps its time, which is that of the last
/// complete one.
fn refresh_kept_back(env: &Env) -> Result<(), String> {
    let path = turn_file(KEPT_BACK);
    let Ok(updated) = fs::metadata(&path).and_then(|file| file.modified()) else { return Ok(()) };

    store(env, KEPT_BACK, &kept_back()?)?;
    let restored = fs::File::open(&path).and_then(|file| file.set_modified(updated));
    restored.map_err(|error| format!("{}: {error}", path.display()))
}

/// Updates the package lists. Returns the URLs of the repositories that keep failing while others
/// work.
fn update_lists(progress: &dyn Fn(&str)) -> Result<Vec<String>, String> {
    let mut attempts = 1;
    while let Err(why) = run(apt().args(["update", "--error-on=any"]), progress) {
        if attempts >= UPDATE_ATTEMPTS {
            let output = last_output();
            let failing = repositories::partial_failure(&output).ok_or(why)?;
            return Ok(failing.into_iter().map(str::to_owned).collect());
        }
        attempts += 1;
        std::thread::sleep(Timings::of_process().pause(UPDATE_RETRY_INTERVAL));
    }
    Ok(Vec::new())
}

fn last_output() -> String {
    String::from_utf8_lossy_owned(fs::read(OUTPUT).unwrap_or_default())
}

fn store(env: &Env, name: &str, list: &str) -> Result<(), String> {
    software::store(env, &turn_file(name), list.as_bytes())
        .map_err(|error| format!("{TURN}/{name}: {error}"))
}

/// Removes old kernels, which weekly upgrades would otherwise accumulate until the card is full.
/// apt selects them, and never selects the running or the newest kernel.
fn remove_old_kernels(progress: &dyn Fn(&str)) {
    let removing = || {
        let mut command = apt();
        command.args(["--option", "APT::Get::Remove=true"]);
        command
    };
    let Ok(simulated) = removing().args(["autoremove", "--simulate"]).output() else { return };
    let text = String::from_utf8_lossy(&simulated.stdout);
    let unused = text.lines().filter_map(|line| line.strip_prefix("Remv ")?.split(' ').next());
    // Exclude the running kernel here too: apt's own protection is a file in /etc, which may be
    // missing.
    let running = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernels: Vec<&str> = unused.filter(|name| is_of_other_kernel(name, &running)).collect();
    if !kernels.is_empty()
        && let Err(why) = run(removing().arg("remove").args(kernels), progress)
    {
        tracing::warn!("could not remove old kernels: {why}");
    }
}

/// Returns whether `package` belongs to a kernel other than the `running` one. Kernel packages have
/// the version in their names: `linux-modules-6.8.0-1010-raspi`, `linux-raspi-headers-6.8.0-1010`,
/// `linux-base-6.18.1+rpt-rpi-v8`.
fn is_of_other_kernel(package: &str, running: &str) -> bool {
    let begins_version =
        |at: &usize| package[at + 1..].starts_with(|one: char| one.is_ascii_digit());
    let at = package.match_indices('-').map(|(at, _)| at).find(begins_version);
    let version = at.map(|at| &package[at + 1..]).filter(|version| version.contains('.'));
    package.starts_with("linux-") && version.is_some_and(|it| !running.trim().starts_with(it))
}

fn kept_back() -> Result<String, String> {
    let output = apt().args(["upgrade", "--with-new-pkgs", "--simulate"]).output();
    let output = output.map_err(|error| format!("apt-get: {error}"))?;
    Ok(listed_as_kept_back(&String::from_utf8_lossy(&output.stdout)))
}

fn listed_as_kept_back(text: &str) -> String {
    let list = text.lines().skip_while(|line| !line.ends_with("have been kept back:")).skip(1);
    list.take_while(|line| line.starts_with(' ')).collect()
}

/// Installs these package files, and only those updates that they depend on.
pub(super) fn install_files(packages: &[PathBuf], progress: &dyn Fn(&str)) -> Result<(), String> {
    progress("is installing the packages");
    run(apt().args(["install", "--fix-broken"]).args(packages), progress)
}

/// Returns dpkg's list of all packages with their versions and states.
pub(super) fn database() -> Option<Vec<u8>> {
    fs::read(DATABASE).ok()
}

/// Returns the time at which dpkg last wrote its database, which it does in every installation,
/// even one that fails.
pub(super) fn last_dpkg_run() -> Option<SystemTime> {
    fs::metadata(DATABASE).ok()?.modified().ok()
}

/// Finishes an interrupted installation. Call it before installing.
pub(super) fn prepare(progress: &dyn Fn(&str)) {
    // Ignore errors: this fails for a broken package, which apt may fix by installing a newer
    // version.
    drop(run(program("dpkg").args(KEEP_FILES).args(["--configure", "--pending"]), progress));
}

/// Returns the name and version of a package file.
pub fn label(package: &Path) -> Result<String, String> {
    let mut command = program("dpkg-deb");
    command.args(["--show", "--showformat=${Package} ${Version}"]).arg(package);
    let output = command.output().map_err(|error| format!("dpkg-deb: {error}"))?;
    let label = String::from_utf8_lossy_owned(output.stdout);
    if output.status.success() {
        Ok(label)
    } else {
        Err("the file is not a Debian package".to_owned())
    }
}

/// Checks that apt could install these files on this host, without changing anything.
pub fn would_install(packages: &[&Path]) -> Result<(), String> {
    let mut command = apt();
    let output = command.args(["install", "--simulate", "--fix-broken"]).args(packages).output();
    let output = output.map_err(|error| format!("apt-get: {error}"))?;
    let text = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
    // A simulation succeeds even for a downgrade, which the real run would reject.
    if text.contains("will be DOWNGRADED") {
        return Err("a newer version is already installed".to_owned());
    }
    if output.status.success() { Ok(()) } else { Err(reason(&text)) }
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

    // apt reads these variables only in lower case.
    for name in ["http_proxy", "https_proxy", "no_proxy"] {
        if let Some(value) = env::var_os(name).or_else(|| env::var_os(name.to_uppercase())) {
            command.env(name, value);
        }
    }

    let options =
        ["APT::Get::Remove=false", "APT::Keep-Downloaded-Packages=false", "Dpkg::Use-Pty=0"];
    let options = options.map(str::to_owned);
    let dpkg = KEEP_FILES.map(|flag| format!("Dpkg::Options::={flag}"));
    for option in options.iter().chain(&dpkg) {
        command.args(["--option", option]);
    }
    command
}

/// Runs apt or dpkg, and retries while another process holds the lock. There is no timeout, because
/// killing dpkg leaves more to repair.
fn run(command: &mut Command, progress: &dyn Fn(&str)) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut attempts = 1;
    loop {
        let (succeeded, text) = logged(command).map_err(|error| format!("{name}: {error}"))?;
        if succeeded {
            return Ok(());
        }
        if LOCK_ATTEMPTS <= attempts || !is_locked(&text) {
            return Err(format!("{name}: {}", reason(&text)));
        }
        progress("is waiting for another apt process");
        attempts += 1;
        std::thread::sleep(LOCK_RETRY_INTERVAL);
    }
}

/// Runs a command, copies its output to the journal, and returns whether it succeeded along with
/// that output. The output goes through a file, because a daemon started by a package could keep a
/// pipe open forever.
fn logged(command: &mut Command) -> std::io::Result<(bool, String)> {
    let file = fs::File::create(OUTPUT)?;
    let status = command.stderr(file.try_clone()?).stdout(file).status()?;
    let text = fs::read(OUTPUT)?;
    std::io::Write::write_all(&mut std::io::stderr(), &text).unwrap_or_default();
    Ok((status.success(), String::from_utf8_lossy_owned(text)))
}

fn is_locked(text: &str) -> bool {
    text.contains("Could not get lock") || text.contains("was locked by another process")
}

/// Extracts the lines that explain a failure from apt's output, joined into one line.
fn reason(text: &str) -> String {
    let mut lines = Vec::new();
    let mut follows_error = false;
    for line in text.lines() {
        let is_error = line.starts_with("dpkg: error");
        let is_cause = follows_error || line.contains(" Depends: ");
        if is_error || is_cause || line.starts_with("E: ") {
            lines.push(line.trim());
        }
        follows_error = is_error;
    }
    lines.truncate(4);
    if lines.is_empty() {
        lines.extend(text.lines().next_back());
    }

    let errors = lines.join(" ");
    match script_output(text) {
        output if output.is_empty() => errors,
        output => format!("{errors}; its script printed: {}", output.join(" ")),
    }
}

/// Returns the last lines of the first maintainer script that has failed. dpkg's own error has only
/// the exit status.
fn script_output(text: &str) -> Vec<&str> {
    const LINES_MAX: usize = 5;
    const STEPS: [&str; 5] =
        ["Setting up ", "Preparing to unpack ", "Unpacking ", "Processing triggers ", "Removing "];

    let Some((before, _)) = text.split_once("dpkg: error processing") else { return Vec::new() };
    let mut lines = Vec::new();
    for line in before.lines().rev().take(LINES_MAX) {
        if STEPS.iter().any(|step| line.starts_with(step)) {
            break;
        }
        lines.insert(0, line.trim());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_all_packages_of_old_kernels_and_none_of_the_running_kernel() {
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
        let text = "The following packages have been kept back:\n  a b\n  c\n0 upgraded\n  d\n";
        assert_eq!(listed_as_kept_back(text), "  a b  c");
    }

    #[test]
    fn reason_names_the_package_and_what_has_failed() {
        let text = "Setting up hello (2) ...\n\
                    dpkg: error processing package hello (--configure):\n \
                    post-installation script returned error exit status 1\n\
                    Errors were encountered while processing:\n hello\n\
                    E: Sub-process /usr/bin/dpkg returned an error code (1)\n";
        assert_eq!(
            reason(text),
            "dpkg: error processing package hello (--configure): post-installation script returned \
             error exit status 1 E: Sub-process /usr/bin/dpkg returned an error code (1)"
        );
        assert_eq!(reason("first\nKilled\n"), "Killed");
    }

    #[test]
    fn reason_includes_what_the_failed_script_has_printed() {
        let text = "Setting up vim (2) ...\nunrelated\nSetting up linux-image-9 (2) ...\n\
                    cp: No space left on device\n\
                    dpkg: error processing package linux-image-9 (--configure):\n exit status 1\n";
        assert!(
            reason(text).ends_with("status 1; its script printed: cp: No space left on device")
        );
    }
}
