//! Defines how log events appear in the systemd journal.
//!
//! `tracing-journald` implements the journal's protocol, and only this file uses that crate. Field
//! names are upper-cased, and `.` becomes `_`. There is no prefix, so `message_id` becomes the
//! journal's `MESSAGE_ID`, which `journalctl -x` uses to find the explanation, and `k3s.term`
//! becomes `K3S_TERM`. The fields of enclosing spans are sent with an event, and values with line
//! breaks are preserved.
//!
//! # Invariants
//!
//! - The crate writes to a blocking socket on the calling thread, so its layer is used only by the
//!   thread of [`super::forward`], which explains why.
//!
//! # Out of scope
//!
//! Detecting whether there is a journal to write to: [`super::logging`].

use std::io;

use tracing_journald::{Layer, Priority, PriorityMappings};
use tracing_subscriber::EnvFilter;

use super::forward::{FlushGuard, ForwardLayer, forward};

/// The syslog identifier that the journal shows in front of each line.
const IDENTIFIER: &str = "k3s-server";

/// Opens the journal, and returns a non-blocking layer for it. `filter` is passed to [`forward`].
/// Fails if journald is not listening.
pub fn open(filter: EnvFilter) -> io::Result<(ForwardLayer, FlushGuard)> {
    let journal = Layer::new()?
        .with_field_prefix(None)
        .with_syslog_identifier(IDENTIFIER.into())
        .with_priority_mappings(priorities());
    forward(journal, filter)
}

/// Maps log levels to syslog priorities. INFO is 6 ("informational") rather than the crate's
/// default, "notice".
fn priorities() -> PriorityMappings {
    PriorityMappings {
        info: Priority::Informational,
        debug: Priority::Debug,
        ..PriorityMappings::new()
    }
}

/// Tests with the real crate, whose socket path is fixed. Each test runs in its own mount
/// namespace, with an empty `/run` in which a fake journald listens.
#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;
    use std::thread;
    use std::time::Duration;

    use crate::telemetry::forward::LINES_MAX;
    use crate::telemetry::logging::{LogGuard, LogOptions, LogOutput, init};
    use k3s_server_base::announce;
    use k3s_server_base::events::{EventId, fields};
    use k3s_server_base::testkit::rerun;

    const DIRECTORY: &str = "/run/systemd/journal";

    /// A script that mounts a private `/run`, declares stderr to be the journal as systemd does,
    /// and runs its arguments.
    const SCRIPT: &str = "mount -t tmpfs tmpfs /run || exit 1
        JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2) exec \"$@\"";

    /// Runs the test in a new mount namespace, and returns its stderr.
    fn run_in_namespace(test: &str) -> String {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", SCRIPT, "sh"]);
        rerun::pass(test, command.arg(rerun::this_binary().get_program()).arg("--ignored"))
    }

    /// A fake journald.
    struct Journald(UnixDatagram);

    impl Journald {
        fn listen() -> Self {
            fs::create_dir_all(DIRECTORY).unwrap();
            let socket = UnixDatagram::bind(format!("{DIRECTORY}/socket")).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            Self(socket)
        }

        /// Receives the next non-empty entry, and decodes it from the native protocol.
        fn next(&self) -> BTreeMap<String, String> {
            let mut buffer = vec![0; 256 * 1024];
            loop {
                let length = self.0.recv(&mut buffer).unwrap();
                if length > 0 {
                    return decode(&buffer[..length]);
                }
            }
        }
    }

    fn decode(mut rest: &[u8]) -> BTreeMap<String, String> {
        let mut fields = BTreeMap::new();
        while !rest.is_empty() {
            let line = rest.iter().position(|byte| *byte == b'\n').unwrap();
            let head = std::str::from_utf8(&rest[..line]).unwrap();
            rest = &rest[line + 1..];
            let (name, value) = if let Some((name, value)) = head.split_once('=') {
                (name, value.to_owned())
            } else {
                let length = u64::from_le_bytes(rest[..8].try_into().unwrap());
                let length = usize::try_from(length).unwrap();
                let value = String::from_utf8(rest[8..8 + length].to_vec()).unwrap();
                assert_eq!(rest[8 + length], b'\n');
                rest = &rest[9 + length..];
                (head, value)
            };
            fields.insert(name.to_owned(), value);
        }
        fields
    }

    fn start() -> LogGuard {
        let logs = init(&LogOptions { debug: true, filter: None }).unwrap();
        assert_eq!(logs.output, LogOutput::Journal);
        logs
    }

    #[test]
    #[ignore = "needs a mount namespace: make test-system"]
    fn events_arrive_with_the_names_and_priorities_journalctl_expects() {
        const TEST: &str = concat!(
            module_path!(),
            "::events_arrive_with_the_names_and_priorities_journalctl_expects"
        );
        if !rerun::is_child(TEST) {
            run_in_namespace(TEST);
            return;
        }
        let journald = Journald::listen();
        let _logs = start();

        announce!(EventId::Ready, { fields::TERM } = 5_u64, "ready to serve on {}", 2379);
        let ready = journald.next();
        assert_eq!(ready["MESSAGE"], "ready to serve on 2379");
        assert_eq!(ready["MESSAGE_ID"], EventId::Ready.to_string());
        assert_eq!(ready["MESSAGE_ID"].len(), 32);
        assert_eq!(ready["PRIORITY"], "6");
        assert_eq!(ready["K3S_TERM"], "5");
        assert_eq!(ready["SYSLOG_IDENTIFIER"], "k3s-server");
        assert!(ready["CODE_FILE"].ends_with("journal.rs"));
        assert!(!ready.contains_key("K3S_REMEDY"));

        announce!(EventId::SlowBarrier, { fields::MILLIS } = 7000_u64, "slow");
        let warning = journald.next();
        assert_eq!(warning["PRIORITY"], "4");
        assert_eq!(warning["K3S_REMEDY"], EventId::SlowBarrier.fix().unwrap());
        announce!(EventId::BarrierFailed, "failed");
        assert_eq!(journald.next()["PRIORITY"], "3");
        tracing::debug!("detail");
        assert_eq!(journald.next()["PRIORITY"], "7");
    }

    #[test]
    #[ignore = "needs a mount namespace: make test-system"]
    fn values_with_line_breaks_survive_and_cannot_forge_fields() {
        const TEST: &str =
            concat!(module_path!(), "::values_with_line_breaks_survive_and_cannot_forge_fields");
        if !rerun::is_child(TEST) {
            run_in_namespace(TEST);
            return;
        }
        let journald = Journald::listen();
        let _logs = start();

        let node = tracing::info_span!("node", { fields::NODE } = "ab\nPRIORITY=0");
        node.in_scope(|| {
            tracing::info!({ fields::PEER } = "pi-2\nPRIORITY=0", "two\nlines\nMESSAGE_ID=1")
        });
        let entry = journald.next();
        assert_eq!(entry["MESSAGE"], "two\nlines\nMESSAGE_ID=1");
        assert_eq!(entry["K3S_PEER"], "pi-2\nPRIORITY=0");
        assert_eq!(entry["K3S_NODE"], "ab\nPRIORITY=0");
        assert_eq!(entry["PRIORITY"], "6");
        assert!(!entry.contains_key("MESSAGE_ID"));
    }

    #[test]
    #[ignore = "needs a mount namespace: make test-system"]
    fn journal_that_does_not_read_stops_nobody_and_learns_what_it_missed() {
        const TEST: &str = concat!(
            module_path!(),
            "::journal_that_does_not_read_stops_nobody_and_learns_what_it_missed"
        );
        if !rerun::is_child(TEST) {
            run_in_namespace(TEST);
            return;
        }
        let journald = Journald::listen();
        let logs = start();

        // Log more than the queue and any socket buffer can hold. Without the writer thread, this
        // would block forever.
        let total = LINES_MAX + 20_000;
        for line in 0..total {
            tracing::info!({ fields::INDEX } = line, "line {line}");
        }
        let ending = thread::spawn(move || drop(logs));
        let (mut arrived, mut lost) = (0, 0);
        while arrived + lost < total {
            let entry = journald.next();
            if let Some(count) = entry.get("K3S_LINES_LOST") {
                lost += count.parse::<usize>().unwrap();
            } else {
                assert_eq!(entry["K3S_INDEX"], (arrived + lost).to_string());
                arrived += 1;
            }
        }
        assert!(lost > 0, "this test needs a longer stall");
        assert!(LINES_MAX <= arrived, "only {arrived} lines arrived");
        ending.join().unwrap();
    }

    #[test]
    #[ignore = "needs a mount namespace: make test-system"]
    fn without_a_socket_lines_go_to_stderr_as_text() {
        const TEST: &str = concat!(module_path!(), "::without_a_socket_lines_go_to_stderr_as_text");
        if !rerun::is_child(TEST) {
            let stderr = run_in_namespace(TEST);
            let remedy = EventId::ListenFailed.fix().unwrap();
            let text = format!(
                "ERROR cannot listen event=ListenFailed address=[::]:2379\n  fix: {remedy}\n"
            );
            assert!(stderr.contains(&text), "{stderr}");
            return;
        }
        let logs = init(&LogOptions::default()).unwrap();
        assert_eq!(logs.output, LogOutput::Text { colour: false });
        announce!(EventId::ListenFailed, { fields::ADDRESS } = "[::]:2379", "cannot listen");
    }
}
