//! Injects random faults into running servers. Each fault must be repaired, or reported as a
//! condition. `system::faults` does the same to a whole host.
//!
//! `FAULT_SEED` selects other faults, and `FAULTS=all` runs every fault.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use k3s_server::testkit::Random;

use crate::support::cluster::Cluster;
use crate::support::k3s_port::K3sPort;
use crate::support::machine::{LONG, Machine, until};

const KEYS: [&str; 4] = ["rollout", "workers", "cluster-address", "format-hold"];

/// The tasks whose panic stops the server; docs/internals/architecture.md lists their kinds.
const FATAL_TASKS: [&str; 20] = [
    "announce readiness",
    "clear stale alarms",
    "compact history",
    "contact reinstalled members",
    "detect storage failures",
    "disconnect removed servers",
    "exchange board reports",
    "expire leases",
    "free unused space",
    "locate moved servers",
    "monitor free space",
    "publish conditions",
    "renew datastore certificates",
    "resume writes",
    "save member addresses",
    "test the watchdog",
    "track critical flags",
    "track token rotation",
    "verify data on disk",
    "verify identity and credentials",
];

pub(super) fn is_feature(task: &str) -> bool {
    !FATAL_TASKS.contains(&task)
}

#[derive(Clone, Debug)]
enum Fault {
    Hangs(String),
    Panics(String),
    Garbage(&'static str),
    K3sDies,
}

/// Returns the names of the background tasks that run on every server of the cluster.
pub(super) fn tasks(cluster: &Cluster) -> Vec<String> {
    let of = |machine: &Machine| -> BTreeSet<String> {
        let files = fs::read_dir(machine.dir.join("fault.tasks")).unwrap();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
    };
    until("all is well", || alarms(&cluster.machines[0]).is_empty());
    let common = cluster.machines.iter().map(of).reduce(|all, next| &all & &next).unwrap();
    assert!(20 < common.len(), "{common:?}");
    common.into_iter().collect()
}

fn faults(tasks: &[String], random: &mut Random) -> Vec<Fault> {
    let kinds: [Vec<Fault>; 4] = [
        tasks.iter().cloned().map(Fault::Hangs).collect(),
        tasks.iter().cloned().map(Fault::Panics).collect(),
        KEYS.map(Fault::Garbage).into(),
        vec![Fault::K3sDies],
    ];
    if std::env::var("FAULTS").is_ok_and(|how_many| how_many == "all") {
        return kinds.concat();
    }
    let mut draw = |kind: usize| {
        kinds[kind][usize::try_from(random.below(kinds[kind].len() as u64)).unwrap()].clone()
    };
    [0, 1, 2, 0, 3, 2].map(&mut draw).into()
}

/// Returns the warnings and critical conditions, except those that the test machine causes.
pub(super) fn alarms(machine: &Machine) -> BTreeSet<String> {
    let status = machine.cli(&["status", "-o", "json"]).json();
    let Some(all) = status["cluster"]["conditions"].as_array() else {
        return ["no answer".to_owned()].into();
    };
    let is_ours = |id: &str| !id.starts_with("card-") && id != "clock-wrong";
    let all = all
        .iter()
        .filter(|one| one["severity"] != "notice" && is_ours(one["id"].as_str().unwrap()));
    all.map(|one| format!("{} {} {}", one["id"], one["board"], one["sentence"])).collect()
}

pub(super) fn prepare(machine: &mut Machine, task_timeout: &'static str) {
    fs::create_dir(machine.dir.join("fault.tasks")).unwrap();
    let file = machine.dir.join("fault").to_str().unwrap().to_owned().leak();
    machine.environment =
        vec![("K3S_SERVER_TEST_FAULT", file), ("K3S_SERVER_TEST_DUTY", task_timeout)];
}

/// Injects the fault on one server, watches from another one for up to `limit`, and removes the
/// fault. Returns whether the fault was reported or repaired.
fn is_noticed(cluster: &mut Cluster, at: usize, fault: &Fault, limit: Duration) -> bool {
    let other = (at + 1) % cluster.machines.len();
    until("all is well", || alarms(&cluster.machines[other]).is_empty());
    let (victim, file) = (&cluster.machines[at], cluster.machines[at].dir.join("fault"));
    let key = |name| format!("/k3s-server/{name}");
    // The condition must name this, so that an unrelated condition does not count.
    let named = match fault {
        Fault::Hangs(task) => {
            fs::write(&file, format!("hang {task}")).map(|()| victim.name.clone()).unwrap()
        }
        Fault::Panics(task) => {
            fs::write(&file, format!("panic {task}")).map(|()| victim.name.clone()).unwrap()
        }
        Fault::Garbage(name) => {
            victim.put(&key(name), "garbage");
            key(name)
        }
        Fault::K3sDies => {
            let _port = K3sPort::open(victim.address);
            until("K3s is seen", || victim.get("/").contains("<dd>ready"));
            format!("\"k3s-not-ready\" \"{}\"", victim.name)
        }
    };
    let (began, observer) = (Instant::now(), &cluster.machines[other]);
    let is_healed =
        || matches!(fault, Fault::Garbage(name) if observer.value(&key(name)) != "garbage");
    let mut is_seen = false;
    while !is_seen && began.elapsed() < limit {
        is_seen = alarms(observer).iter().any(|one| one.contains(&named)) || is_healed();
        std::thread::sleep(Duration::from_millis(500));
    }
    match fault {
        Fault::Garbage("rollout" | "workers") => drop(observer.run(&["rollout", "cancel"])),
        Fault::Garbage(name) => drop(observer.ctl(&["del", &key(name)])),
        Fault::Hangs(_) | Fault::Panics(_) | Fault::K3sDies => {
            drop(fs::remove_file(file));
            let victim = &mut cluster.machines[at];
            if let Fault::Panics(task) = fault
                && !is_feature(task)
            {
                let (status, output) = victim.ended();
                assert!(status != 0 && output.contains(&format!("\"{task}\"")), "{output}");
            } else {
                victim.kill();
            }
            victim.up();
        }
    }
    is_seen
}

#[test]
fn every_fault_is_repaired_or_reported() {
    let seed = std::env::var("FAULT_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut random, mut cluster) =
        (Random::new(seed), Cluster::with(3, "", |one| prepare(one, "10")));
    for fault in faults(&tasks(&cluster), &mut random) {
        let at = usize::try_from(random.below(3)).unwrap();
        println!("{fault:?} on {at}");
        assert!(is_noticed(&mut cluster, at, &fault, LONG), "FAULT_SEED={seed}: {fault:?} on {at}");
    }
}

/// A check of the test itself: with a task timeout of one day, a hung task must go unnoticed.
#[test]
fn hung_task_is_not_reported_before_its_timeout() {
    let mut cluster = Cluster::with(1, "", |one| prepare(one, "86400"));
    let fault = Fault::Hangs(tasks(&cluster).pop().unwrap());
    assert!(!is_noticed(&mut cluster, 0, &fault, Duration::from_secs(15)));
}
