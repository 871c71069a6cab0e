//! A child process with a clean environment and its output in a file. It is killed when it is
//! dropped.

use std::fs::{File, OpenOptions};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use super::{HANG_TIMEOUT, evidence, wait};

const POLL: Duration = Duration::from_millis(10);

/// A running child process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a command, and appends its output to `log`.
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let open = || -> File {
            OpenOptions::new().create(true).append(true).open(log).expect("log of the child")
        };
        // With `--pdeathsig`, the kernel kills the child if the test ends without cleaning up.
        let child = behind(&["setpriv", "--pdeathsig", "KILL", "--"], command)
            .stdin(Stdio::null())
            .stdout(open())
            .stderr(open())
            .spawn()
            .unwrap_or_else(|error| panic!("starting {command:?}: {error}"));
        Self { child, log: log.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the output so far.
    pub fn printed(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the address accepts connections. Fails with the output if the process exits
    /// first.
    pub fn wait_for_port(&mut self, address: &str) {
        let address: SocketAddr = address.parse().expect("an address");
        self.wait_until("accepts connections", || {
            TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
        });
    }

    /// Waits until a condition holds.
    pub fn wait_until(&mut self, what: &str, holds: impl FnMut() -> bool) {
        self.wait_within(HANG_TIMEOUT, what, holds);
    }

    /// Waits until a condition holds, with the given timeout.
    pub fn wait_within(&mut self, most: Duration, what: &str, mut holds: impl FnMut() -> bool) {
        let began = Instant::now();
        let mut poll_began = began;
        while !holds() {
            if let Some(status) = self.child.try_wait().expect("waiting for the child") {
                panic!("ended with {status} before it {what}; it printed:\n{}", self.printed());
            }
            assert!(
                began.elapsed() < most,
                "timed out before it {what}; it printed:\n{}",
                self.printed()
            );
            // Tests react to log lines within a short time, so a long wait does not slow the polls.
            thread::sleep(wait::poll_interval(most, Duration::ZERO, poll_began.elapsed()));
            poll_began = Instant::now();
        }
    }

    /// Waits until the output contains this text.
    pub fn wait_until_printed(&mut self, text: &str) {
        let log = self.log.clone();
        let printed = || std::fs::read_to_string(&log).unwrap_or_default();
        self.wait_until(&format!("printed {text:?}"), || printed().contains(text));
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a pid"));
        signal::kill(pid, signal).expect("signal to an own child");
    }

    /// Sends SIGSTOP, and waits until every thread has stopped. One may be in a system call.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);

        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a pid"));
        let changes = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(pid), changes).expect("the state of an own child");
    }

    pub fn usage(&self) -> Usage {
        let read = |file| std::fs::read_to_string(format!("/proc/{}/{file}", self.pid())).unwrap();
        let (status, stat) = (read("status"), read("stat"));
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        let rss_kib = line.trim().strip_suffix(" kB").unwrap().trim().parse().unwrap();
        // The command name in parentheses may contain anything, so the fields are counted after it.
        let fields: Vec<_> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        // The kernel's USER_HZ is 100 everywhere.
        Usage { rss_kib, processor: Duration::from_millis(ticks * 10) }
    }

    /// Waits until the process exits by itself.
    pub fn ended(&mut self) -> ExitStatus {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("waiting for the child") {
                return status;
            }
            assert!(Instant::now() < deadline, "did not end; it printed:\n{}", self.printed());
            thread::sleep(POLL);
        }
    }

    /// Returns whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("waiting for the child").is_some()
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&mut self) {
        self.child.kill().expect("killing a child that was not waited for");
        self.child.wait().expect("waiting for the child");
    }

    /// Sends SIGTERM, and waits for the exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.ended()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            evidence::keep_file(&self.log);
            let printed = self.printed();
            let tail: Vec<_> = printed.lines().rev().take(40).collect();
            eprintln!("--- last lines of {}", self.log.display());
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
    }
}

/// Memory and processor time of a process.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub rss_kib: u64,
    pub processor: Duration,
}

/// The exit status and output of a finished command.
#[derive(Debug)]
pub struct CommandResult {
    /// The exit status, or -1 after a signal.
    pub status: i32,
    pub out: String,
    pub err: String,
}

impl CommandResult {
    /// Runs a command to its end.
    pub fn of(command: &mut Command) -> Self {
        let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let status = output.status.code().unwrap_or(-1);
        let ran = Self { status, out: text(&output.stdout), err: text(&output.stderr) };
        wait::observed(&command.get_args(), &ran.output());
        ran
    }

    /// Returns the standard output followed by the standard error.
    pub fn output(&self) -> String {
        format!("{}{}", self.out, self.err)
    }

    /// Asserts that the command succeeded without writing to standard error, and returns its
    /// output.
    pub fn done(self) -> String {
        assert_eq!((self.status, self.err.as_str()), (0, ""), "{}", self.out);
        self.out
    }

    pub fn json(self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Wraps `command` in another one, such as `nsenter`. The result has only the variables that
/// `command` sets.
pub fn behind(first: &[&str], command: &Command) -> Command {
    let mut wrapped = Command::new(first[0]);
    wrapped.args(&first[1..]).arg(command.get_program()).args(command.get_args()).env_clear();
    wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if let Some(dir) = command.get_current_dir() {
        wrapped.current_dir(dir);
    }
    wrapped
}

/// These ports are below the kernel's ephemeral range. An outgoing connection could take an
/// ephemeral port after the check that it is free, and before the server binds it.
const PORTS: std::ops::Range<u32> = 20_000..32_000;

/// Returns ports that are free now. One test process never gets a port twice, and different
/// processes start at different points of the range.
pub fn free_ports<const N: usize>() -> [u16; N] {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let count = PORTS.end - PORTS.start;
    let start = std::process::id().wrapping_mul(977) % count;
    let mut candidates = std::iter::repeat_with(|| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(step < count, "no free ports left on loopback");
        u16::try_from(PORTS.start + (start + step) % count).expect("a port")
    });
    std::array::from_fn(|_| {
        let free = candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        free.expect("the candidates do not end")
    })
}
