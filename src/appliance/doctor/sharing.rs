//! Tests how the datastore fares on a card that it shares with image pulls and pods: whether the
//! settings of the board's package are in force, and how long an fsync takes beside a writer.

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

/// The name of the test of the settings.
pub(super) const SETTINGS: &str = "card queue";

/// As `k3s-server-card` of the board's package sets them.
const SCHEDULER: &str = "mq-deadline";
const REQUEST_KIB_MAX: u64 = 128;
const REQUESTS_MIN: u64 = 512;
const AGING_MS_MIN: u64 = 600_000;

const MIB: u64 = 1 << 20;

/// An A1 card takes a second for it, and a running server without the settings waits as long.
const WRITER_MIB_MAX: u64 = 16;

/// Between two fsyncs, or they would keep the writer from the card.
const PAUSE: Duration = Duration::from_millis(10);

/// Whether the datastore's unit has the realtime class of I/O.
pub(super) fn is_realtime() -> bool {
    let class = systemctl::property("IOSchedulingClass", systemctl::DATASTORE);
    class.is_ok_and(|class| class == "1" || class == "realtime")
}

/// `None` on a drive, which needs no settings.
pub(super) fn settings(
    root: &Path,
    board: &BoardHardware,
    is_realtime: bool,
) -> Option<DoctorFinding> {
    let card = board.card.as_ref().filter(|card| card.medium.wears())?;
    let queue = root.join("sys/block").join(&card.device).join("queue");
    let text = |name| fs::read_to_string(queue.join(name)).unwrap_or_default();
    let number = |name| text(name).trim().parse::<u64>().ok();
    let wanted = [
        (is_realtime, "IOSchedulingClass=realtime".to_owned()),
        (text("scheduler").contains(&format!("[{SCHEDULER}]")), format!("scheduler {SCHEDULER}")),
        (
            number("max_sectors_kb").is_some_and(|kib| kib <= REQUEST_KIB_MAX),
            format!("max_sectors_kb {REQUEST_KIB_MAX}"),
        ),
        (
            number("nr_requests").is_some_and(|count| REQUESTS_MIN <= count),
            format!("nr_requests {REQUESTS_MIN}"),
        ),
        (
            number("iosched/prio_aging_expire").is_some_and(|ms| AGING_MS_MIN <= ms),
            format!("prio_aging_expire {AGING_MS_MIN}"),
        ),
        (board.mount.as_ref().is_some_and(|mount| mount.has("lazytime")), "lazytime".to_owned()),
    ];
    let missing: Vec<_> = wanted.into_iter().filter(|one| !one.0).map(|one| one.1).collect();
    if missing.is_empty() {
        return Some(DoctorFinding::new(
            SETTINGS,
            TestResult::Ok,
            "the datastore's writes go first",
        ));
    }
    let found = format!("an image pull can hold up writes; missing: {}", missing.join(", "));
    let fix = "install the package k3s-server-board, and run `systemctl restart k3s-server`";
    Some(DoctorFinding::new(SETTINGS, TestResult::Warning, found).fix(fix))
}

/// Times of `probe` while `bulk` is filled and synced, with 1 MiB for each second of `length`.
/// The calling thread gets the class of the datastore's unit, and keeps it.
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
        // First, because a thread inherits the class.
        let writer = scope.spawn(|| sync(bulk));
        if is_realtime {
            let mut ionice = Command::new("ionice");
            ionice.args(["-c", "realtime", "-p", &nix::unistd::gettid().to_string()]);
            // Without it the times are those of any other program.
            drop(ionice.stdin(Stdio::null()).output());
        }
        let mut times = Vec::new();
        while times.is_empty() || !writer.is_finished() {
            thread::sleep(PAUSE);
            times.push(probe(times.len() as u64)?);
        }
        writer.join().map_err(|_| io::Error::other("the writer has panicked"))??;
        Ok(times)
    })
}

#[allow(clippy::disallowed_methods, reason = "env::Disk has no file without a name")]
pub(super) fn sync(file: &File) -> io::Result<()> {
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use k3s_server_base::hardware::{Card, Medium, Mount};

    use super::super::tests::Tree;
    use super::*;

    fn board(medium: Medium, option: &str) -> BoardHardware {
        let (device, name, identity) = ("mmcblk0".to_owned(), None, None);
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
        let stock = settings(tree.root(), &board(Medium::SdCard, "noatime"), false).unwrap();
        assert_eq!(stock.verdict, TestResult::Warning);
        assert!(stock.found.ends_with(
            "missing: IOSchedulingClass=realtime, scheduler mq-deadline, max_sectors_kb 128, \
             nr_requests 512, prio_aging_expire 600000, lazytime"
        ));
        assert_eq!(settings(tree.root(), &board(Medium::SolidState, "noatime"), false), None);

        set("scheduler", "none [mq-deadline]\n");
        set("max_sectors_kb", "128\n");
        set("nr_requests", "512\n");
        set("iosched/prio_aging_expire", "600000\n");
        let made = settings(tree.root(), &board(Medium::SdCard, "lazytime"), true).unwrap();
        assert_eq!(made.verdict, TestResult::Ok);
    }

    #[test]
    fn wanted_settings_are_those_of_the_boards_package() {
        let script = "/../../packaging/board/files/usr/libexec/k3s-server-card";
        let script = fs::read_to_string(format!("{}{script}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        for end in [
            format!("/scheduler\" {SCHEDULER}"),
            format!("/max_sectors_kb\" {REQUEST_KIB_MAX}"),
            format!("/nr_requests\" {REQUESTS_MIN}"),
            format!("/prio_aging_expire\" {AGING_MS_MIN}"),
        ] {
            assert!(script.lines().any(|line| line.ends_with(&end)), "{end}");
        }
    }
}
