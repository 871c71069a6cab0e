//! Tests whether a board can run K3s and its datastore. The report is for the operator and for bug
//! reports.
//!
//! # Invariants
//!
//! - The report contains no configuration value, host name, address or serial number.
//! - The tests leave nothing behind, except kernel modules that K3s loads anyway.
//! - The run takes at most two minutes. A test that hangs, for example on a failing card, is
//!   reported as failed.

mod file_system;
mod finding;
mod fsync;
mod kernel;
mod load;
mod memory;
mod network;
mod sharing;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use jiff::Timestamp;
use k3s_server_base::env::{Env, threads};
use k3s_server_base::hardware::{self, BoardHardware, Card};

pub use self::finding::{DoctorFinding, TestResult, summary};
use k3s_server_base::run_dir;
use k3s_server_k3s::service::program;

/// The longest duration of the card test, and of the load test.
pub const LENGTH_MAX: Duration = Duration::from_secs(20);

/// The extra time that each of the six steps may take before it counts as hung.
const GRACE: Duration = Duration::from_secs(12);

/// The tests that do not apply to a worker, which has no datastore.
const DATASTORE_TESTS: [&str; 3] = [sharing::SETTINGS, file_system::TEST, fsync::WRITE_MODE];

/// Tests this board for a datastore in `directory`, and passes each finding to `report` as soon as
/// it is made.
pub fn run(
    env: &Env,
    directory: &Path,
    is_worker: bool,
    length: Duration,
    report: &mut dyn FnMut(DoctorFinding),
) {
    type Step = fn(&Env, &Path, Duration) -> Vec<DoctorFinding>;
    let steps: [(&str, Duration, Step); 6] = [
        ("board", Duration::ZERO, |_, directory, _| describe(Path::new("/"), directory)),
        ("pod network", Duration::ZERO, |_, _, _| {
            let pods = network::running_pods(Path::new("/"));
            [network::bridged_veth()].into_iter().chain(pods).collect()
        }),
        ("clock", Duration::ZERO, |env, _, _| vec![clock(env)]),
        ("fsync", length, fsync::test),
        // This runs after the card test, because a card should not be written to while the supply
        // is under load.
        ("supply", length, |env, _, length| {
            load::test(env, Path::new("/"), Path::new(run_dir::DAEMON), length)
        }),
        ("kernel log", Duration::ZERO, |_, _, _| vec![kernel_log()]),
    ];

    for (test, length, step) in steps {
        let env = env.clone();
        let directory = PathBuf::from(directory);
        let found = within(test, length + GRACE, move || step(&env, &directory, length));
        let applies = |it: &DoctorFinding| !is_worker || !DATASTORE_TESTS.contains(&it.test);
        found.into_iter().filter(applies).for_each(&mut *report);
    }
}

/// Runs a step on its own thread, and abandons the thread after `limit`.
fn within(
    test: &'static str,
    limit: Duration,
    step: impl FnOnce() -> Vec<DoctorFinding> + Send + 'static,
) -> Vec<DoctorFinding> {
    threads::within(limit, step).unwrap_or_else(|| {
        let found = format!("the test did not finish within {} s", limit.as_secs());
        vec![DoctorFinding::new(test, TestResult::Failed, found).fix(
            "repeat the test while the board is idle; if it hangs again, look for disk errors with \
             `journalctl -k -b -p warning`, and replace the card",
        )]
    })
}

/// Returns the findings that only require reading system files.
fn describe(root: &Path, directory: &Path) -> Vec<DoctorFinding> {
    let board = hardware::inspect(root, directory);
    let model = board.model.as_deref().unwrap_or("unknown model");
    let memory_mib = hardware::memory_bytes(root).unwrap_or_default() >> 20;
    let k3s = program::version().map_or("no K3s".to_owned(), |version| format!("K3s {version}"));
    let (of_memory, of_card): (Vec<_>, Vec<_>) =
        board.missing.iter().partition(|missing| missing.is_memory_controller());

    let mut findings = vec![
        info("programs", format!("k3s-server {}, {k3s}", env!("CARGO_PKG_VERSION"))),
        info("board", format!("{model}, {}, {memory_mib} MiB", std::env::consts::ARCH)),
        info("system", operating_system(root)),
        info("card", storage(&board)),
        kernel::features(root),
        kernel::cgroups(root, of_memory.first().map(|missing| missing.fix.as_str())),
    ];

    for missing in of_card {
        let is_needed = missing.weight == hardware::Importance::Needed;
        let result = if is_needed { TestResult::Failed } else { TestResult::Warning };
        findings.push(DoctorFinding::new("card", result, &missing.what).fix(&missing.fix));
    }

    findings.extend(board.mount.as_ref().and_then(file_system::write_amplification));
    findings.extend(memory::reserve(root));
    findings.extend(sharing::settings(root, &board, sharing::is_realtime()));
    findings.extend(sharing::unconfined_priority());
    findings
}

fn info(test: &'static str, found: String) -> DoctorFinding {
    DoctorFinding::new(test, TestResult::Info, found)
}

/// Describes the distribution, the kernel and its page size.
fn operating_system(root: &Path) -> String {
    let os_release = fs::read_to_string(root.join("etc/os-release")).unwrap_or_default();
    let quoted_name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let name = quoted_name.unwrap_or("unknown system").trim_matches('"');

    let page_bytes = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok().flatten();
    let page_kib = page_bytes.unwrap_or_default() >> 10;

    format!("{name}, Linux {}, pages of {page_kib} KiB", kernel::release(root))
}

/// Describes the storage. Omits the card's serial number, and the mount source, which may name a
/// host.
fn storage(board: &BoardHardware) -> String {
    let card = board.card.as_ref().map_or("no block device".to_owned(), |card: &Card| {
        let name = card.name.as_deref().unwrap_or("unnamed");
        let gigabytes = card.bytes.unwrap_or_default() / 1_000_000_000;
        format!("{name}, {}, {gigabytes} GB ({})", card.medium.words(), card.device)
    });
    format!("{card}, {}", board.mount.as_ref().map_or("unknown file system", |mount| &mount.kind))
}

fn clock(env: &Env) -> DoctorFinding {
    let now = Timestamp::try_from(env.clock.wall()).unwrap_or_default();
    let now = now.strftime("%Y-%m-%d %H:%M UTC");
    match env.clock.is_synchronized() {
        Some(true) => {
            DoctorFinding::new("clock", TestResult::Ok, format!("{now}, from a time server"))
        }
        Some(false) => DoctorFinding::new(
            "clock",
            TestResult::Warning,
            format!("{now}, not synchronized with a time server"),
        )
        .fix(
            "run `timedatectl set-ntp true`, and let the board reach a time server; if NTP is not \
             supported, run `apt install systemd-timesyncd`",
        ),
        None => DoctorFinding::new(
            "clock",
            TestResult::Untested,
            format!("{now}; the kernel does not report whether it is synchronized"),
        ),
    }
}

fn kernel_log() -> DoctorFinding {
    match Command::new("dmesg").stdin(Stdio::null()).output() {
        Ok(log) if log.status.success() => count_problems(&String::from_utf8_lossy(&log.stdout)),
        Ok(_) | Err(_) => {
            DoctorFinding::new("kernel log", TestResult::Untested, "needs root and `dmesg`")
        }
    }
}

/// Counts the problems in the kernel log without quoting it, because its lines may contain
/// addresses. The log also covers under-voltage events from before the daemon started.
fn count_problems(log: &str) -> DoctorFinding {
    let count = |words: &[&str]| {
        log.lines().filter(|line| words.iter().any(|word| line.contains(word))).count()
    };
    let under_voltage_lines = count(&["Undervoltage detected", "Under-voltage detected"]);
    let errors =
        count(&["I/O error, dev mmc", "I/O error, dev sd", "I/O error, dev nvme", "EXT4-fs error"]);
    let found = format!("{under_voltage_lines} lines on under-voltage, {errors} on disk errors");
    if under_voltage_lines + errors == 0 {
        return DoctorFinding::new("kernel log", TestResult::Ok, found);
    }
    DoctorFinding::new("kernel log", TestResult::Warning, found).fix(
        "read them with `journalctl -k -b -p warning`; replace the supply first, then the card",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake root directory for the kernel's files.
    pub(super) struct Tree(tempfile::TempDir);

    impl Tree {
        pub(super) fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        pub(super) fn root(&self) -> &Path {
            self.0.path()
        }

        pub(super) fn write(&self, path: &str, text: &str) {
            let path = self.root().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
    }

    #[test]
    fn hanging_test_fails_and_the_report_continues() {
        let (_never, hang) = std::sync::mpsc::channel::<Vec<DoctorFinding>>();
        let found = within("fsync", Duration::ZERO, move || hang.recv().unwrap_or_default());
        assert_eq!((found[0].test, found[0].result), ("fsync", TestResult::Failed));
        assert!(found[0].fix.is_some());
    }

    #[test]
    fn the_kernel_log_is_counted_and_not_quoted() {
        let quiet = "[1.0] eth0: address dc:a6:32:01:02:03\n[2.0] I/O error, dev loop0\n";
        assert_eq!(count_problems(quiet).result, TestResult::Ok);
        let found = count_problems(&format!(
            "{quiet}[3.0] hwmon hwmon1: Undervoltage detected!\n[4.0] I/O error, dev mmcblk0\n"
        ));
        assert_eq!(found.result, TestResult::Warning);
        assert_eq!(found.found, "1 lines on under-voltage, 1 on disk errors");
    }
}
