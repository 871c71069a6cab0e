//! Tests how the datastore shares an SD card with image pulls and pods: checks the settings of the
//! board package, and times an fsync beside a writer.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use k3s_server_base::env::Env;
use k3s_server_base::hardware::BoardHardware;

use super::finding::{DoctorFinding, TestResult};
use k3s_server_host::systemctl;

/// The name of the test that checks the settings.
pub(super) const SETTINGS: &str = "card queue";

/// The values that `k3s-server-card` of the board package sets.
const SCHEDULER: &str = "mq-deadline";
const REQUEST_KIB_MAX: u64 = 128;
const REQUESTS_MIN: u64 = 512;
const AGING_MS_MIN: u64 = 600_000;

/// A device that accepts more writes at once than this gets a short queue instead of a long one.
const SHALLOW_DEPTH_MAX: u64 = 2;
const DEEP_REQUESTS_MAX: u64 = 4;

const MIB: u64 = 1 << 20;

/// The size limit of the competing write. An A1 card needs a second for it, and a running server
/// without the settings stalls for as long.
const WRITER_MIB_MAX: u64 = 16;

/// The interval between two fsyncs, which would otherwise starve the writer.
const PAUSE: Duration = Duration::from_millis(10);

/// Returns whether the datastore's unit starts in the realtime I/O class.
pub(super) fn is_realtime() -> bool {
    let class = systemctl::property("IOSchedulingClass", systemctl::DATASTORE);
    class.is_ok_and(|class| class == "1" || class == "realtime")
}

/// Warns if the daemon's main thread is still in the realtime I/O class, which all its bulk jobs
/// then inherit.
pub(super) fn unconfined_priority() -> Option<DoctorFinding> {
    let pid = systemctl::property("MainPID", systemctl::DATASTORE).ok().filter(|pid| pid != "0")?;
    let class = Command::new("ionice").args(["-p", &pid]).stdin(Stdio::null()).output().ok()?;
    class.stdout.starts_with(b"realtime").then(|| {
        let found = "the whole daemon is in the realtime I/O class, so a backup can stall pods";
        let fix = "allow ioprio_set if a drop-in changes the unit's SystemCallFilter, and run \
                   `systemctl restart k3s-server`";
        DoctorFinding::new(SETTINGS, TestResult::Warning, found).fix(fix)
    })
}

/// Returns how many writes a device accepts at once, by the same rules as `k3s-server-card`.
fn queue_depth(root: &Path, device: &str) -> u64 {
    let number = |name: &str| {
        let text = fs::read_to_string(root.join("sys/block").join(device).join(name));
        text.ok()?.trim().parse::<u64>().ok()
    };
    if let Some(depth) = number("device/queue_depth") {
        return depth;
    }

    let is_unqueued_card = device.starts_with("mmcblk") && number("device/cmdq_en") != Some(1);
    if is_unqueued_card { 1 } else { number("mq/0/nr_tags").unwrap_or(1) }
}

/// Checks the card settings. Returns `None` for an SSD or a hard disk, which needs none.
pub(super) fn settings(
    root: &Path,
    board: &BoardHardware,
    is_realtime: bool,
) -> Option<DoctorFinding> {
    let card = board.card.as_ref().filter(|card| card.medium.wears())?;
    let queue = root.join("sys/block").join(&card.device).join("queue");
    let text = |name| fs::read_to_string(queue.join(name)).unwrap_or_default();
    let number = |name| text(name).trim().parse::<u64>().ok();

    let (wanted_requests, requests) = match queue_depth(root, &card.device) {
        ..=SHALLOW_DEPTH_MAX => (REQUESTS_MIN, REQUESTS_MIN..=u64::MAX),
        _ => (DEEP_REQUESTS_MAX, 1..=DEEP_REQUESTS_MAX),
    };
    let wanted = [
        (is_realtime, "IOSchedulingClass=realtime".to_owned()),
        (text("scheduler").contains(&format!("[{SCHEDULER}]")), format!("scheduler {SCHEDULER}")),
        (
            number("max_sectors_kb").is_some_and(|kib| kib <= REQUEST_KIB_MAX),
            format!("max_sectors_kb {REQUEST_KIB_MAX}"),
        ),
        (
            number("nr_requests").is_some_and(|count| requests.contains(&count)),
            format!("nr_requests {wanted_requests}"),
        ),
        (
            number("iosched/prio_aging_expire").is_some_and(|ms| AGING_MS_MIN <= ms),
            format!("prio_aging_expire {AGING_MS_MIN}"),
        ),
        // The file is absent or unreadable if the kernel does not throttle write-back.
        (number("wbt_lat_usec").is_none_or(|micros| micros == 0), "wbt_lat_usec 0".to_owned()),
        (board.mount.as_ref().is_some_and(|mount| mount.has("lazytime")), "lazytime".to_owned()),
    ];

    let missing: Vec<_> =
        wanted.into_iter().filter(|(is_set, _)| !is_set).map(|(_, setting)| setting).collect();
    if missing.is_empty() {
        return Some(DoctorFinding::new(
            SETTINGS,
            TestResult::Ok,
            "the log's writes have priority",
        ));
    }

    let found = format!("an image pull can delay writes; missing: {}", missing.join(", "));
    let fix = "install the package k3s-server-board, and run `systemctl restart k3s-server`";
    Some(DoctorFinding::new(SETTINGS, TestResult::Warning, found).fix(fix))
}

/// Times `probe` while `bulk` is filled and synced, with 1 MiB for each second of `length`. The
/// calling thread gets the I/O class of the log, and keeps it.
pub(super) fn beside_writer(
    env: &Env,
    bulk: &File,
    length: Duration,
    mut probe: impl FnMut(u64) -> io::Result<Duration>,
) -> io::Result<Vec<Duration>> {
    let is_realtime = is_realtime();
    let mut bytes = vec![0; 1 << 20];
    env.entropy.fill(&mut bytes);
    for at in 0..length.as_secs().min(WRITER_MIB_MAX) {
        bulk.write_all_at(&bytes, at * MIB)?;
    }

    thread::scope(|scope| {
        // The writer starts first, because a thread inherits the I/O class.
        let writer = scope.spawn(|| sync(bulk));
        if is_realtime {
            let mut ionice = Command::new("ionice");
            ionice.args(["-c", "realtime", "-p", &nix::unistd::gettid().to_string()]);
            // If this fails, the latencies are those of an ordinary program.
            drop(ionice.stdin(Stdio::null()).output());
        }

        let mut times = Vec::new();
        while times.is_empty() || !writer.is_finished() {
            thread::sleep(PAUSE);
            times.push(probe(times.len() as u64)?);
        }
        writer.join().map_err(|_| io::Error::other("the writer thread panicked"))??;
        Ok(times)
    })
}

#[allow(clippy::disallowed_methods, reason = "env::Disk cannot create an unnamed file")]
pub(super) fn sync(file: &File) -> io::Result<()> {
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use k3s_server_base::hardware::{Card, Medium, Mount};

    use super::super::tests::Tree;
    use super::*;

    fn board(medium: Medium, option: &str) -> BoardHardware {
        let device = "mmcblk0".to_owned();
        let name = None;
        let identity = None;
        let card = Card { device, medium, name, identity, bytes: None, used: None, spare: None };
        let mount = Mount { options: vec![option.to_owned()], ..Mount::default() };
        BoardHardware { card: Some(card), mount: Some(mount), ..BoardHardware::default() }
    }

    #[test]
    fn missing_settings_are_named_on_a_card_and_not_on_a_drive() {
        let tree = Tree::new();
        let set = |name, value| tree.write(&format!("sys/block/mmcblk0/queue/{name}"), value);
        set("scheduler", "[none] mq-deadline\n");
        set("max_sectors_kb", "512\n");
        set("nr_requests", "128\n");
        set("wbt_lat_usec", "2000\n");
        let stock = settings(tree.root(), &board(Medium::SdCard, "noatime"), false).unwrap();
        assert_eq!(stock.result, TestResult::Warning);
        assert!(stock.found.ends_with(
            "missing: IOSchedulingClass=realtime, scheduler mq-deadline, max_sectors_kb 128, \
             nr_requests 512, prio_aging_expire 600000, wbt_lat_usec 0, lazytime"
        ));
        assert_eq!(settings(tree.root(), &board(Medium::SolidState, "noatime"), false), None);

        set("scheduler", "none [mq-deadline]\n");
        set("max_sectors_kb", "128\n");
        set("nr_requests", "512\n");
        set("iosched/prio_aging_expire", "600000\n");
        let made = settings(tree.root(), &board(Medium::SdCard, "lazytime"), true).unwrap();
        assert!(made.found.ends_with(": wbt_lat_usec 0"), "{made}");
        set("wbt_lat_usec", "0\n");
        let result =
            || settings(tree.root(), &board(Medium::SdCard, "lazytime"), true).unwrap().result;
        tree.write("sys/block/mmcblk0/mq/0/nr_tags", "32\n");
        assert_eq!(result(), TestResult::Ok);

        tree.write("sys/block/mmcblk0/device/cmdq_en", "1\n");
        assert_eq!(result(), TestResult::Warning, "a deep queue needs few requests");
        set("nr_requests", &DEEP_REQUESTS_MAX.to_string());
        assert_eq!(result(), TestResult::Ok);
    }

    #[test]
    fn wanted_settings_are_those_of_the_boards_package() {
        let script = "/../../packaging/board/files/usr/libexec/k3s-server-card";
        let script = fs::read_to_string(format!("{}{script}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        for end in [
            format!("/scheduler\" {SCHEDULER}"),
            format!("/max_sectors_kb\" {REQUEST_KIB_MAX}"),
            format!("/nr_requests\" {REQUESTS_MIN}"),
            format!("/nr_requests\" {DEEP_REQUESTS_MAX}"),
            format!(" -le {SHALLOW_DEPTH_MAX} ]; then"),
            format!("/prio_aging_expire\" {AGING_MS_MIN}"),
            "/wbt_lat_usec\" 0".to_owned(),
        ] {
            assert!(script.lines().any(|line| line.ends_with(&end)), "{end}");
        }
    }
}
