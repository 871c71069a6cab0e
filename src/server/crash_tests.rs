//! Crash tests for bootstrap and join, interrupted at every disk step and at every await. The next
//! start with the same configuration must finish or undo the interrupted work.
//!
//! The whole server runs on loopback with an in-memory disk. Each instance has its own runtime, so
//! a crash drops every task at its current await, as `kill -9` does. The simulated power cut
//! decides which writes survive.
//!
//! Each crash point needs its own bootstrap or join, and there are hundreds. A normal run tests
//! every third one from a random offset, and `make cuts` tests all of them.

#[path = "crash_operator_tests.rs"]
mod operator_actions;
#[path = "crash_list_tests.rs"]
mod server_list;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::runtime::{Builder, Runtime};

use super::*;
use k3s_server_base::env::host;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::systemd::Phases;
use k3s_server_base::testkit::disk::{self, DiskOperation, Fate, Fault, changes, random};
use k3s_server_base::testkit::{FaultDisk, Random, SeededEntropy, WatchedDisk};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::listen::ListenError;
use k3s_server_cluster::token::{self, AuthorityHash};
use k3s_server_host::telemetry::repeat::RepeatFilter;
use k3s_server_settings::config::{
    ConfigPaths, ConfigSources, HostFacts, LoadedConfig, Problems, SourceFile, resolve,
};
use k3s_server_store::apply;
use k3s_server_store::command::Command;

const DIR: &str = "/db";

/// The longest time that an instance may take to finish starting on a loaded machine.
const SETTLED_WITHIN: Duration = Duration::from_mins(1);

/// The interval at which an instance checks whether the power was cut.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

// ---- The disk, which counts modifying steps and loses power at one of them. ----

/// One disk step: an operation and its file. Repeated operations on one file, such as filling a log
/// segment, count as one step.
type Step = (DiskOperation, PathBuf);

#[derive(Default)]
struct Taken {
    steps: Vec<Step>,
    cut_at: Option<usize>,
}

/// One instance's view of a disk that loses power at a chosen step. Threads that briefly outlive
/// their instance can no longer reach the disk.
#[derive(Clone)]
struct Card {
    disk: FaultDisk,
    taken: Arc<Mutex<Taken>>,
    over: Arc<AtomicBool>,
}

/// The reported free space, chosen so that no ballast is written, which would dominate the run
/// time.
const FREE_BYTES: u64 = 64 << 20;

impl Card {
    fn new(disk: FaultDisk) -> Self {
        Self { disk, taken: Arc::default(), over: Arc::default() }
    }

    /// Returns a view of the disk for the next instance.
    fn mount(&mut self) -> WatchedDisk {
        self.over.store(true, Ordering::Relaxed);
        self.over = Arc::default();
        // A real fsync takes time, during which its caller may crash.
        self.disk.set_sync_delay(Some(Arc::new(|_| disk::polls(1))));
        let card = self.clone();
        let watcher = move |operation, path: &Path| {
            if card.over.load(Ordering::Relaxed) {
                return Err(io::Error::other("this instance has ended"));
            }
            if changes(operation) {
                card.step(operation, path);
            }
            Ok(())
        };
        WatchedDisk::new(self.disk.clone(), watcher).with_free_bytes(FREE_BYTES)
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Restarts the step count, and cuts the power at step `cut_at`.
    fn arm(&self, cut_at: Option<usize>) {
        *self.taken() = Taken { steps: Vec::new(), cut_at };
    }

    fn steps(&self) -> Vec<Step> {
        self.taken().steps.clone()
    }

    fn step(&self, operation: DiskOperation, path: &Path) {
        // These files are written incrementally in the background, so their steps have no fixed
        // order.
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_quarantined = name == "ballast" || name.ends_with(".wal") && name != "slot-00.wal";
        let mut taken = self.taken();
        let step = (operation, path.to_owned());
        if is_quarantined || taken.steps.last() == Some(&step) {
            return;
        }
        taken.steps.push(step);
        if taken.cut_at == Some(taken.steps.len()) {
            self.disk.fail(Fault::power_loss(1));
        }
    }
}

// ---- A server, with its disk, address and configuration. ----

/// Returns a loopback subnet that no concurrent test uses.
fn subnet() -> [u8; 2] {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = std::process::id().wrapping_mul(37) + NEXT.fetch_add(1, Ordering::Relaxed);
    // The process tests, which run at the same time, use the subnets below 127.250.0.
    let [.., high, low] = (number % (5 << 8)).to_be_bytes();
    [250 + high, low]
}

struct Server {
    card: Card,
    loaded: LoadedConfig,
    seed: u64,
    /// The number of times that the last instance was polled.
    polls: Arc<AtomicUsize>,
}

impl Server {
    fn new(disk: FaultDisk, [high, low]: [u8; 2], number: u8, lines: &str) -> Self {
        let address = Ipv4Addr::new(127, high, low, number);
        // The last two keys keep the server from reading a K3s that is installed on this machine.
        let text = format!(
            "node-name: pi-{number}\nnode-ip: {address}\ndb-dir: {DIR}\n\
             client-listen: {address}:2379\npeer-listen: {address}:2380\n\
             metrics-listen: {address}:2381\ndata-dir: /nonexistent\ncluster-init-empty: true\n\
             {lines}"
        );
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: HostFacts {
                name: Some(format!("pi-{number}")),
                address: Some(address.into()),
                ..HostFacts::default()
            },
            paths: ConfigPaths::default(),
        };
        let source =
            SourceFile { name: "config.yaml".to_owned(), bytes: text.into_bytes(), mode: 0o600 };
        let loaded = resolve(&[source], Problems::default(), &request).unwrap();
        let seed = u64::from(number);
        Self { card: Card::new(disk), loaded, seed, polls: Arc::default() }
    }

    fn first_server(disk: FaultDisk, subnet: [u8; 2]) -> Self {
        Self::new(disk, subnet, 1, "cluster-init: true\n")
    }

    /// Creates a server that joins the first server of this subnet, whose disk is given.
    fn joiner(first_server: &FaultDisk, subnet: [u8; 2]) -> Self {
        Self::new(
            FaultDisk::with_dir(Path::new(DIR)),
            subnet,
            2,
            &joining_lines(first_server, subnet),
        )
    }

    fn env(&mut self) -> Env {
        self.seed += 1_000;
        let entropy = Arc::new(SeededEntropy::new(self.seed));
        Env { disk: Arc::new(self.card.mount()), clock: host::env().clock, entropy }
    }

    /// Runs as many instances as the server requests, until its startup is complete.
    async fn settled(&self, env: &Env) -> Result<RunningInstance, RunError> {
        loop {
            let (notifier, phases) = (Notifier::silent(), Phases::new(None));
            let repeats = RepeatFilter::new(Arc::clone(&env.clock));
            let context =
                ProcessContext::new(&self.loaded, env.clone(), notifier, phases, repeats)?;
            let context = ProcessContext { timings: Timings::small(), ..context };
            let begun = begin(&self.loaded.config, &context, Duration::ZERO).await;
            let lived = match begun {
                Ok(ControlFlow::Continue((running, unsettled))) => {
                    let settled = unsettled.settling.settle().await;
                    if let Ok(ControlFlow::Continue(())) = settled {
                        return Ok(running);
                    }
                    stop(running).await?;
                    settled.map(|_next| ())
                }
                Ok(ControlFlow::Break(_next)) => Ok(()),
                Err(error) => Err(error),
            };
            // Other tests in this process spawn programs. Between fork and exec, the child holds
            // every open descriptor, including a port that this server has just closed.
            match lived {
                Err(RunError::Listen(ListenError::InUse { .. })) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                lived => lived?,
            }
        }
    }

    /// Runs an instance and crashes it at a disk step or after a number of polls. Returns false if
    /// it finished starting first.
    fn cut(&mut self, cut: Cut) -> bool {
        let env = self.env();
        self.card.arm(if let Cut::Step(step) = cut { Some(step) } else { None });
        let runtime = runtime();
        let settled = runtime.block_on(async {
            let mut life: Pin<Box<dyn Future<Output = _>>> = Box::pin(self.settled(&env));
            // Count only the polls caused by a wakeup, not those for checking the disk.
            let mut lives = FuturesUnordered::new();
            let polls = Arc::clone(&self.polls);
            polls.store(0, Ordering::Relaxed);
            lives.push(std::future::poll_fn(move |context| {
                let polled = polls.fetch_add(1, Ordering::Relaxed) + 1;
                if cut == Cut::Poll(polled) {
                    return Poll::Ready(None);
                }
                life.as_mut().poll(context).map(Some)
            }));
            let no_power = async {
                while !self.card.disk.has_failed() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = no_power => false,
                lived = lives.next() => match lived.unwrap() {
                    Some(Ok(_running)) => !self.card.disk.has_failed(),
                    Some(Err(error)) => {
                        assert!(self.card.disk.has_failed(), "{cut:?}: {error}");
                        false
                    }
                    None => false,
                },
            }
        });
        runtime.shutdown_background();
        settled
    }

    /// Applies a crash to the disk. `crash_seed` selects which unsynced writes survive.
    fn crash(&self, crash_seed: u64) {
        // Do this first, because a thread of the crashed instance may still be about to reach the
        // step and must not trigger it afterwards.
        self.card.arm(None);
        match crash_seed {
            LOST => self.card.disk.power_cut(|_| Fate::LOST),
            KEPT => self.card.disk.power_cut(|_| Fate::KEPT),
            // Only the process died, unless a step has already cut the power.
            _ if crash_seed.is_multiple_of(4) && !self.card.disk.has_failed() => {
                self.card.disk.restart()
            }
            _ => self.card.disk.power_cut(random(Random::new(crash_seed))),
        }
    }

    fn identity(&self) -> Option<Identity> {
        let env = self.card.disk.env();
        Identity::load(&env, Path::new(DIR)).unwrap()
    }

    /// Returns whether the identity on disk says that this server is a member.
    fn is_member(&self) -> bool {
        self.identity().is_some_and(|identity| {
            identity.phase == k3s_server_cluster::identity::MembershipPhase::Member
        })
    }

    /// Checks that no temporary files of the bootstrap or join remain, and that the other files are
    /// consistent.
    fn check_files(&self) {
        let env = self.card.disk.env();
        for path in self.card.disk.files() {
            let name = path.file_name().unwrap().to_str().unwrap();
            // A running server saves the member list, and may crash while doing so.
            let is_later = name == "contacts.new";
            let left =
                name.ends_with(".new") && !is_later || ["joining", "first-server"].contains(&name);
            assert!(!left, "{} is left", path.display());
        }
        let identity = self.identity().unwrap();
        assert_eq!(identity.phase, k3s_server_cluster::identity::MembershipPhase::Member);
        let authority = self.card.disk.content(&Path::new(DIR).join("tls/ca.crt")).unwrap();
        let kept = token::load(&env, Path::new(DIR)).unwrap().unwrap();
        assert_eq!(kept.authority, Some(AuthorityHash::of(&authority)));
    }
}

/// The point at which an instance crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Step(usize),
    Poll(usize),
    Never,
}

/// Returns the configuration lines for joining the first server of this subnet.
fn joining_lines(first_server: &FaultDisk, [high, low]: [u8; 2]) -> String {
    let token = first_server.content(&Path::new(DIR).join(TOKEN)).unwrap();
    let token = String::from_utf8(token).unwrap();
    format!("server: https://127.{high}.{low}.1:6443\ntoken: {}\n", token.trim())
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Checks that there is one voter per name, that no node is joining or leaving, and that no other
/// node is recorded. Waits, because a node learns of membership changes with a delay.
async fn check_cluster(node: &Node, names: &[&str]) {
    let mut status = node.watch_status();
    let all_vote = status.wait_for(|status| {
        let members = &status.members;
        members.len() == names.len() && members.iter().all(|member| !member.learner)
    });
    drop(tokio::time::timeout(SETTLED_WITHIN, all_vote).await);
    let members = node.status().members;
    let mut found: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    found.sort_unstable();
    assert_eq!(found, names, "{members:?}");
    assert!(members.iter().all(|member| !member.learner), "{members:?}");
    let view = node.store().read().unwrap();
    assert!(apply::flags(&view).unwrap().is_some());
    for (id, record) in apply::nodes(&view).unwrap() {
        let is_member = members.iter().any(|member| member.id == id);
        assert!(is_member != record.retired, "node {id}: {record:?}, {members:?}");
    }
}

async fn write(node: &Node, key: &str) -> Result<(), String> {
    let deadline = node.env().clock.now() + Duration::from_secs(20);
    let put = pb::PutRequest { key: key.to_owned().into(), ..pb::PutRequest::default() };
    let outcome = node.propose(Command::Put(put), deadline).await;
    outcome.map_err(|error| error.to_string())?.reply.map(|_| ()).map_err(|no| format!("{no:?}"))
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let Ok(done) = tokio::time::timeout(SETTLED_WITHIN, future).await else {
        panic!("{what}: not within {SETTLED_WITHIN:?}")
    };
    done
}

/// Restarts a first server after a crash, and checks that it keeps its identity, is the only
/// member, and serves.
fn check_restart_after_bootstrap(server: &mut Server, cut: Cut) {
    let before = server.identity();
    let env = server.env();
    let runtime = runtime();
    runtime.block_on(async {
        let running = within(&format!("{cut:?}"), server.settled(&env)).await;
        let running = running.unwrap_or_else(|error| panic!("{cut:?}: {error}"));
        check_cluster(&running.node, &["pi-1"]).await;
        write(&running.node, "founded").await.unwrap();
        stop(running).await.unwrap();
    });
    runtime.shutdown_background();
    server.check_files();
    let after = server.identity().unwrap();
    if let Some(before) = before {
        let ids = |identity: Identity| (identity.cluster, identity.node);
        assert_eq!(ids(before), ids(after), "{cut:?}: what was on the card is kept");
        assert!(before.epoch < after.epoch, "{cut:?}: no start is counted twice");
    }
}

/// Crashes a bootstrap and restarts it. Returns false if the bootstrap finished before the crash
/// point.
fn crash_bootstrap(subnet: [u8; 2], cut: Cut, crash_seed: u64) -> bool {
    let mut server = Server::first_server(FaultDisk::with_dir(Path::new(DIR)), subnet);
    let settled = server.cut(cut);
    server.crash(crash_seed);
    check_restart_after_bootstrap(&mut server, cut);
    !settled
}

/// Starts a single-server cluster from an already bootstrapped disk.
struct FirstServer {
    runtime: Option<Runtime>,
    running: RunningInstance,
}

impl FirstServer {
    fn start(image: &FaultDisk, subnet: [u8; 2]) -> Self {
        let mut server = Server::first_server(image.fork(), subnet);
        let env = server.env();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let running = runtime.block_on(within("founder", server.settled(&env)));
        Self { runtime: Some(runtime), running: running.unwrap() }
    }
}

impl Drop for FirstServer {
    fn drop(&mut self) {
        // Wait until every task has ended and released its ports.
        self.runtime.take().unwrap().shutdown_timeout(SETTLED_WITHIN);
    }
}

/// Crashes a join and restarts it, then checks that the server has exactly one vote. Returns false
/// if the join finished before the crash point.
fn joining(image: &FaultDisk, subnet: [u8; 2], cut: Cut, crash_seed: u64) -> bool {
    let first_server = FirstServer::start(image, subnet);
    let mut joiner = Server::joiner(image, subnet);
    let settled = joiner.cut(cut);
    joiner.crash(crash_seed);
    let before = joiner.identity();
    let env = joiner.env();
    let runtime = runtime();
    runtime.block_on(async {
        let running = within(&format!("{cut:?}"), joiner.settled(&env)).await;
        let running = running.unwrap_or_else(|error| panic!("{cut:?}: {error}"));
        check_cluster(&running.node, &["pi-1", "pi-2"]).await;
        check_cluster(&first_server.running.node, &["pi-1", "pi-2"]).await;
        write(&running.node, "joined").await.unwrap();
        assert_eq!(running.node.status().cluster, first_server.running.node.status().cluster);
    });
    runtime.shutdown_background();
    joiner.card.disk.restart();
    joiner.check_files();
    let after = joiner.identity().unwrap();
    if let Some(before) = before {
        assert_eq!(before.node, after.node, "{cut:?}: who it was to be is kept");
        assert!(before.epoch < after.epoch, "{cut:?}: no start is counted twice");
    }
    !settled
}

/// Returns a disk with a bootstrapped cluster, and the steps that the bootstrap took.
fn bootstrapped() -> (FaultDisk, Vec<Step>) {
    let mut server = Server::first_server(FaultDisk::with_dir(Path::new(DIR)), subnet());
    assert!(server.cut(Cut::Never));
    let steps = server.card.steps();
    server.crash(KEPT);
    check_restart_after_bootstrap(&mut server, Cut::Never);
    (server.card.disk, steps)
}

/// The seeds for power cuts; see [`Server::crash`].
const LOST: u64 = 0;
const KEPT: u64 = 1;

/// Selects every third crash point, or all of them if `$CUT_ALL` is set.
fn share(mut cuts: Vec<(Cut, u64)>, random: &mut Random) -> Vec<(Cut, u64)> {
    if std::env::var_os("CUT_ALL").is_none() {
        let mut at = random.index(3);
        cuts.retain(|_| {
            at += 1;
            at.is_multiple_of(3)
        });
    }
    cuts
}

/// Runs the crash points on two threads, each with its own subnet.
fn all(cuts: &[(Cut, u64)], one: impl Fn([u8; 2], Cut, u64) -> bool + Sync) -> usize {
    let (left, struck) = (Mutex::new(cuts.iter().copied()), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let subnet = subnet();
                loop {
                    let next = left.lock().unwrap().next();
                    let Some((cut, crash_seed)) = next else { return };
                    if one(subnet, cut, crash_seed) {
                        struck.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    struck.into_inner()
}

/// Returns this run's random generator. Its seed is printed, and can be set in the environment.
fn chance() -> Random {
    let seed = std::env::var("CUT_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| host::env().entropy.next_u64() >> 16);
    println!("CUT_SEED={seed}");
    Random::new(seed)
}

/// Returns a crash point for every step, alternating between the worst possible and a random power
/// cut.
fn steps(count: usize, random: &mut Random) -> Vec<(Cut, u64)> {
    let mut crash_seed = || if random.percent(50) { LOST } else { random.next_u64() };
    (1..=count).map(|step| (Cut::Step(step), crash_seed())).collect()
}

/// Returns the number of polls that a complete start took, which varies between runs.
fn polls(server: &Server) -> usize {
    server.polls.load(Ordering::Relaxed)
}

#[test]
fn init_crashed_at_every_durable_step_is_finished_by_the_next_start() {
    let mut random = chance();
    let (_, taken) = bootstrapped();
    assert!(60 < taken.len(), "{taken:?}");
    let cuts = share(steps(taken.len(), &mut random), &mut random);
    let struck = all(&cuts, crash_bootstrap);
    println!("{} steps, {struck} of {} cuts", taken.len(), cuts.len());
    assert!(cuts.len() * 9 / 10 <= struck, "{struck} of {}", cuts.len());
}

#[test]
fn init_crashed_at_every_await_is_finished_by_the_next_start() {
    let mut random = chance();
    let mut server = Server::first_server(FaultDisk::with_dir(Path::new(DIR)), subnet());
    assert!(server.cut(Cut::Never));
    let most = polls(&server);
    let cuts: Vec<_> = (1..=most).map(|poll| (Cut::Poll(poll), random.next_u64())).collect();
    let cuts = share(cuts, &mut random);
    let struck = all(&cuts, crash_bootstrap);
    println!("{most} polls, {struck} of {} cuts", cuts.len());
    assert!(5 < most && cuts.len() / 2 <= struck, "{struck} of {}", cuts.len());
}

#[test]
fn join_crashed_at_every_durable_step_is_finished_or_undone_by_the_next_start() {
    let mut random = chance();
    let (image, _) = bootstrapped();
    let subnet = subnet();
    let first_server = FirstServer::start(&image, subnet);
    let mut joiner = Server::joiner(&image, subnet);
    assert!(joiner.cut(Cut::Never));
    let taken = joiner.card.steps();
    drop(first_server);
    assert!(60 < taken.len(), "{taken:?}");
    let cuts = share(steps(taken.len(), &mut random), &mut random);
    let struck = all(&cuts, |subnet, cut, crash_seed| joining(&image, subnet, cut, crash_seed));
    println!("{} steps, {struck} of {} cuts", taken.len(), cuts.len());
    assert!(cuts.len() * 9 / 10 <= struck, "{struck} of {}", cuts.len());
}

#[test]
fn join_crashed_at_every_await_is_finished_or_undone_by_the_next_start() {
    /// A join is woken about forty times, and more often only on a slow machine.
    const CRASH_POINTS: usize = 80;
    let mut random = chance();
    let (image, _) = bootstrapped();
    let subnet = subnet();
    let first_server = FirstServer::start(&image, subnet);
    let mut joiner = Server::joiner(&image, subnet);
    assert!(joiner.cut(Cut::Never));
    drop(first_server);
    let most = polls(&joiner);
    let mut at: Vec<usize> = (1..=most).collect();
    while CRASH_POINTS < at.len() {
        at.swap_remove(random.index(at.len()));
    }
    let cuts = at.into_iter().map(|poll| (Cut::Poll(poll), random.next_u64())).collect();
    let cuts = share(cuts, &mut random);
    let struck = all(&cuts, |subnet, cut, crash_seed| joining(&image, subnet, cut, crash_seed));
    println!("{most} polls, {struck} of {} cuts", cuts.len());
    assert!(5 < most && 0 < struck, "{struck} of {most}");
}
