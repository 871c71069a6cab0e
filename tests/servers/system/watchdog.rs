//! Tests of systemd's watchdog with a server that hangs.

use std::fs;

use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::support::events::EventId;
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::bootstrap;

/// Bootstraps a server with a short watchdog interval, and returns its host and process id.
fn watched(lab: &Lab) -> (&Host, String) {
    let host = &lab.hosts[0];
    let dropin = format!("/etc/systemd/system/{UNIT}.d/test.conf");
    host.write(&dropin, "[Service]\nWatchdogSec=8\nRestartSec=1\n");
    host.run(&["systemctl", "daemon-reload"]);
    bootstrap(host);
    host.put("kept", "1");
    (host, host.main_pid())
}

fn assert_restarted(host: &Host, old: &str) {
    host.ready();
    assert_ne!(host.main_pid(), old);
    assert_eq!(host.value("kept"), "1");
    let journal = host.journal();
    assert!(journal.contains("Watchdog timeout"), "{journal}");
    assert!(journal.contains("code=dumped") || journal.contains("code=killed"), "{journal}");
}

#[test]
fn watchdog_restarts_a_stopped_process() {
    let lab = Lab::boot(1);
    let (host, pid) = watched(&lab);
    host.run(&["kill", "-STOP", &pid]);
    until("systemd restarted it", || host.property("NRestarts") != "0");
    assert_restarted(host, &pid);
}

/// Only the runtime's threads hang. The thread that feeds the watchdog still runs, and must stop
/// feeding.
#[test]
fn watchdog_restarts_a_server_whose_runtime_hangs() {
    let lab = Lab::boot(1);
    let (host, pid) = watched(&lab);
    let stopped = stop_loops(host.outer_pid());
    assert!(stopped.len() > 1, "{stopped:?}");
    until("systemd restarted it", || {
        // A traced thread that was killed disappears only after its tracer has waited for it.
        for thread in &stopped {
            let _ = waitpid(*thread, Some(WaitPidFlag::WNOHANG | WaitPidFlag::__WALL));
        }
        host.property("NRestarts") != "0"
    });
    assert_restarted(host, &pid);
    assert!(!super::journal::logged(host, EventId::LoopSilent).is_empty(), "{}", host.journal());
}

/// Stops every thread of the runtime with ptrace.
fn stop_loops(process: i32) -> Vec<Pid> {
    let tasks = format!("/proc/{process}/task");
    let threads = fs::read_dir(tasks).unwrap().map(|entry| entry.unwrap().path());
    let loops = threads.filter(|path| {
        fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim() == "k3s-server")
    });
    let ids = loops.map(|path| path.file_name().unwrap().to_string_lossy().parse().unwrap());
    ids.map(Pid::from_raw)
        .inspect(|thread| {
            ptrace::seize(*thread, ptrace::Options::empty()).unwrap();
            ptrace::interrupt(*thread).unwrap();
        })
        .collect()
}
