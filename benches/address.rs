//! How long a client on the switch misses the cluster address when its holder fails or stops.
//!
//! `make bench-address`; needs root, as the hosts of tests/servers/system do. The time is the
//! longest one between two accepted connections, which the client tries every 20 ms, or the one
//! until another host answers if the old holder's kernel still accepted connections.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed run")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "it prints a table")]
#![allow(clippy::let_underscore_must_use, unused, reason = "the tests' modules, used in part")]

#[path = "../tests/support/mod.rs"]
mod support;
#[path = "../tests/servers/system"]
mod system {
    pub mod client;
    pub mod fake;
    pub mod host;
    pub mod lab;
    pub mod layout;
}

use std::thread::sleep;
use std::time::{Duration, Instant};

use system::client::{Client, DROP_ALL, SIGNAL_UNIT, cluster, serves};
use system::lab::Lab;

const ROUNDS: u32 = 2;

/// What happens to a host, or undoes that.
type Act = fn(&mut Lab, usize);

fn on(lab: &Lab, at: usize, line: &str) {
    lab.hosts[at].shell(line);
}

fn daemon(lab: &Lab, at: usize, signal: &str) {
    on(lab, at, &format!("systemctl kill --kill-whom=main -s {signal} k3s-server"));
}

fn firewall(lab: &Lab, at: usize, verb: &str) {
    for other in (1..=3).filter(|last| *last != at + 1) {
        on(lab, at, &format!("ip route {verb} blackhole 10.88.0.{other}"));
    }
}

/// Name, whether it is orderly, the event, and the repair.
const CASES: &[(&str, bool, Act, Act)] = &[
    (
        "power",
        false,
        |lab, at| {
            lab.unplug(at);
            lab.hosts[at].power_cut();
        },
        |lab, at| {
            lab.plug(at);
            lab.hosts[at].switch_on();
            lab.hosts[at].booted();
        },
    ),
    ("cable", false, |lab, at| lab.unplug(at), |lab, at| lab.plug(at)),
    ("K3s is killed", false, |lab, at| on(lab, at, "systemctl kill -s KILL k3s"), |_, _| ()),
    (
        "K3s hangs",
        false,
        |lab, at| on(lab, at, "systemctl kill -s STOP k3s"),
        |lab, at| on(lab, at, "systemctl kill -s CONT k3s"),
    ),
    ("daemon is killed", false, |lab, at| daemon(lab, at, "KILL"), |_, _| ()),
    ("daemon hangs", false, |lab, at| daemon(lab, at, "STOP"), |lab, at| daemon(lab, at, "CONT")),
    (
        "daemon and unit hang",
        false,
        |lab, at| {
            on(lab, at, &format!("{SIGNAL_UNIT} STOP"));
            daemon(lab, at, "STOP");
        },
        |lab, at| {
            on(lab, at, &format!("{SIGNAL_UNIT} CONT"));
            daemon(lab, at, "CONT");
        },
    ),
    ("firewall", false, |lab, at| firewall(lab, at, "add"), |lab, at| firewall(lab, at, "del")),
    (
        "holder is deaf",
        false,
        |lab, at| lab.on_switch(&format!("tc qdisc add dev v{at} {DROP_ALL}")),
        |lab, at| lab.on_switch(&format!("tc qdisc del dev v{at} root")),
    ),
    ("restart of K3s", true, |lab, at| on(lab, at, "systemctl restart k3s"), |_, _| ()),
    (
        "restart of the daemon",
        true,
        |lab, at| on(lab, at, "systemctl restart k3s-server"),
        |_, _| (),
    ),
    ("reboot", true, |lab, at| lab.hosts[at].reboot(), |_, _| ()),
];

fn main() {
    let wanted = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let mut lab = cluster();
    let client = Client::start(&lab, Duration::from_millis(20));
    for (name, is_orderly, event, repair) in CASES {
        if wanted.as_ref().is_some_and(|wanted| !name.contains(wanted)) {
            continue;
        }
        print!("{name:<22}");
        for round in 0..ROUNDS {
            lab.hosts.iter().for_each(serves);
            // All servers know each other again, and the event falls between other heartbeats.
            sleep(Duration::from_secs(3) + round * Duration::from_millis(330));
            let before = Instant::now();
            let holder = client.settled(&lab);
            let began = Instant::now();
            event(&mut lab, holder);
            client.wait_for_responder("another host answers", |host| host != holder);
            let answers = client.since(before);
            let gap = answers.windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap();
            let moved = answers.iter().find(|one| one.host != holder).unwrap().at - began;
            print!(" {:>5.2} s", if *is_orderly { gap } else { gap.max(moved) }.as_secs_f64());
            repair(&mut lab, holder);
        }
        println!();
    }
}
