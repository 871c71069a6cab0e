//! Shared steps of the system tests: forming a cluster as an operator would, and a client that
//! writes meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;

/// The configuration file that an operator edits.
pub const CONFIG: &str = "/etc/k3s/config.yaml";
const TOKEN: &str = "/etc/k3s/token";

/// Boots three hosts, forms a cluster of their servers, and waits until all are ready.
pub fn cluster() -> Lab {
    let lab = Lab::boot(3);
    bootstrap(&lab.hosts[0]);
    let token = lab.hosts[0].shell("cat /var/lib/k3s-server/token");
    for host in &lab.hosts[1..] {
        host.write(TOKEN, &token);
        host.shell(&format!("chown k3s-server {TOKEN} && chmod 600 {TOKEN}"));
        host.write(
            CONFIG,
            format!("server: https://{}:6443\ntoken-file: {TOKEN}\n", lab.hosts[0].parts.address),
        );
        host.run(&["systemctl", "enable", "--now", "--no-block", "--quiet", UNIT]);
    }
    for host in &lab.hosts {
        host.ready();
    }
    lab
}

/// Bootstraps a cluster on this host, and waits until it is ready.
pub fn bootstrap(host: &Host) {
    host.write(CONFIG, "cluster-init: true\n");
    host.run(&["systemctl", "enable", "--now", "--quiet", UNIT]);
}

/// Waits until one of these hosts leads, and returns its position.
pub fn leader(hosts: &[&Host]) -> usize {
    until("a leader", || hosts.iter().position(|host| host.kv().leads()))
}

/// Waits for a leader in the lab, and returns its index.
pub fn leader_of(lab: &Lab) -> usize {
    leader(&lab.hosts.iter().collect::<Vec<_>>())
}

/// The results of a writing client.
#[derive(Debug)]
pub struct Written {
    pub acknowledged: u32,
    /// The error of each failed write.
    pub failed: Vec<String>,
    /// The longest time between two responses.
    pub gap: Duration,
}

impl Written {
    /// Asserts an orderly leadership transfer: at most one write failed, with etcd's error for that
    /// case.
    pub fn assert_orderly_transfer(&self) {
        let known = self.failed.iter().all(|output| output.contains("etcdserver: leader changed"));
        assert!(known && self.failed.len() <= 1, "{self:#?}");
    }
}

/// Writes successive values through a host while `action` runs, and reads the last one back.
pub fn while_writing<T>(through: &Host, action: impl FnOnce() -> T) -> (Written, T) {
    let stop = AtomicBool::new(false);
    let (written, action_result) = thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(through, &stop));
        let action_result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(action));
        stop.store(true, Ordering::Relaxed);
        (writer.join().unwrap(), action_result)
    });
    let action_result = action_result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    println!("through {}: {written:?}", through.name());
    assert_eq!(through.value("written"), written.acknowledged.to_string(), "{written:?}");
    (written, action_result)
}

fn write_until(through: &Host, stop: &AtomicBool) -> Written {
    let mut written = Written { acknowledged: 0, failed: Vec::new(), gap: Duration::ZERO };
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) || written.acknowledged == 0 {
        let next = (written.acknowledged + 1).to_string();
        match through.kv().put("written", &next) {
            Ok(()) => written.acknowledged += 1,
            Err(error) => written.failed.push(error),
        }
        written.gap = written.gap.max(last.elapsed());
        last = Instant::now();
        thread::sleep(Duration::from_millis(20));
    }
    written
}
