//! Crash tests for operator actions on one of three boards: a new SD card, `k3s-server join`, a
//! copied card, an old image, and a reset. Each action is interrupted by a power cut at a disk
//! step. In every second run, another board is off during the action. Afterwards all boards are
//! started and must form one cluster.
//!
//! Each board runs the real restart loop on its own thread.

#[path = "crash_file_tests.rs"]
mod damaged_files;

use std::cell::Cell;
use std::thread;
use std::time::Instant;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::*;
use crate::server::restart_loop::RestartLoop;
use k3s_server_base::systemd::StopReason;
use k3s_server_data::recovery::leave_cluster;
use k3s_server_raft::storage::stored;

/// The number of crash points tested per action, unless `$CUT_ALL` selects all.
const CRASH_POINTS: usize = 4;

/// A board that has not touched its disk for this long is considered blocked.
const QUIET: Duration = Duration::from_secs(4);

const ALL: [&str; 3] = ["pi-1", "pi-2", "pi-3"];

/// The number of tests with whole clusters that may run at once. Each has up to twelve servers, so
/// without a limit more cores would need more memory.
static CLUSTER_TESTS: Semaphore = Semaphore::const_new(2);

fn wait_for_turn() -> SemaphorePermit<'static> {
    runtime().block_on(CLUSTER_TESTS.acquire()).unwrap()
}

/// One operator action.
struct Action {
    /// The number of the board that the action applies to. The other boards keep running.
    number: u8,
    card: fn(&Cards) -> FaultDisk,
    bootstraps: bool,
}

fn new_card(_cards: &Cards) -> FaultDisk {
    FaultDisk::with_dir(Path::new(DIR))
}

fn first_alone(cards: &Cards) -> FaultDisk {
    cards.alone.fork()
}

/// Returns a card that bootstrapped its own cluster by mistake, with the request file that
/// `k3s-server join` writes.
fn lone_card(_cards: &Cards) -> FaultDisk {
    let (disk, _) = bootstrapped();
    let env = Env { disk: Arc::new(disk.clone()), ..host::env() };
    runtime().block_on(leave_cluster::request(&env, Path::new(DIR))).unwrap();
    disk
}

/// The cards of a three-server cluster that is switched off.
struct Cards {
    subnet: [u8; 2],
    /// The first server's card from before the others joined.
    alone: FaultDisk,
    three: [FaultDisk; 3],
    /// The number of servers created so far. Each gets its own random seed, because a new card goes
    /// into a board that has already been a server.
    servers: Cell<u64>,
}

/// A server process, simulated by a thread.
struct Process {
    context: Arc<ProcessContext>,
    killed: watch::Sender<bool>,
    thread: thread::JoinHandle<Option<Result<(), RunError>>>,
}

impl Process {
    fn start(server: &mut Server) -> Self {
        let env = server.env();
        let (notifier, phases) = (Notifier::silent(), Phases::new(None));
        let repeats = RepeatFilter::new(Arc::clone(&env.clock));
        let context = ProcessContext::new(&server.loaded, env, notifier, phases, repeats).unwrap();
        let context = Arc::new(ProcessContext { timings: Timings::small(), ..context });
        let (lived, config) = (Arc::clone(&context), server.loaded.config.clone());
        let (killed, mut kill) = watch::channel(false);
        let thread = thread::spawn(move || {
            let runtime = runtime();
            let ended = runtime.block_on(async {
                tokio::select! {
                    ended = RestartLoop::new(&config, &lived).run(false) => Some(ended),
                    _killed = kill.wait_for(|kill| *kill) => None,
                }
            });
            // Wait until every task has ended and released its ports.
            runtime.shutdown_timeout(SETTLED_WITHIN);
            ended
        });
        Self { context, killed, thread }
    }

    fn node(&self) -> Option<Node> {
        self.context.dbus_state.node()
    }

    /// Returns the voters that this server knows, or none while a node is joining, because the
    /// previous voters must then agree as well.
    fn voters(&self) -> Vec<String> {
        let Some(node) = self.node() else { return Vec::new() };
        let members = node.status().members;
        let stored = node.store().read().map_err(|error| error.to_string());
        let stored = stored.and_then(|view| stored::membership(&view)).unwrap_or_default();
        let configs = stored.membership.unwrap_or_default().configs;
        let is_settled = matches!(&configs[..], [set] if set.ids.len() == members.len());
        if !is_settled || members.iter().any(|member| member.learner) {
            return Vec::new();
        }
        let mut names: Vec<_> = members.iter().map(|member| member.name.clone()).collect();
        names.sort_unstable();
        names
    }

    fn kill(self) {
        self.killed.send_replace(true);
        drop(self.thread.join());
    }

    /// Waits for the process to exit on its own.
    fn ended(self) -> Result<(), RunError> {
        self.thread.join().unwrap().unwrap()
    }
}

fn stop_all(processes: Vec<Process>) {
    for process in &processes {
        process.context.shutdown.begin(StopReason::Requested("the test is over"));
    }
    for process in processes {
        process.ended().unwrap();
    }
}

/// Polls a condition, and returns false if it does not hold in time.
fn comes_to(most: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !holds() {
        if most < began.elapsed() {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

fn is_one_cluster(processes: &[Process], names: &[&str]) -> bool {
    processes.iter().all(|process| process.voters() == names)
}

impl Cards {
    fn of_a_cluster() -> Self {
        let (subnet, (alone, _)) = (subnet(), bootstrapped());
        let mut servers = [
            Server::first_server(alone.fork(), subnet),
            Server::new(new_disk(), subnet, 2, &joining_lines(&alone, subnet)),
            Server::new(new_disk(), subnet, 3, &joining_lines(&alone, subnet)),
        ];
        let processes: Vec<Process> = servers.iter_mut().map(Process::start).collect();
        assert!(comes_to(SETTLED_WITHIN, || is_one_cluster(&processes, &ALL)));
        stop_all(processes);
        let three = servers.map(|server| {
            server.card.disk.restart();
            server.card.disk
        });
        Self { subnet, alone, three, servers: Cell::new(0) }
    }

    fn server(&self, number: u8, disk: FaultDisk, bootstraps: bool) -> Server {
        let lines = if bootstraps {
            "cluster-init: true\n".to_owned()
        } else {
            joining_lines(&self.alone, self.subnet)
        };
        let mut server = Server::new(disk, self.subnet, number, &lines);
        self.servers.set(self.servers.get() + 1);
        server.seed += self.servers.get() << 32;
        server
    }

    /// Returns the servers of the other two boards.
    fn others(&self, number: u8) -> Vec<Server> {
        let others = (1..=3).filter(|other| *other != number);
        let disk = |other: u8| self.three[usize::from(other) - 1].fork();
        others.map(|other| self.server(other, disk(other), other == 1)).collect()
    }
}

fn new_disk() -> FaultDisk {
    FaultDisk::with_dir(Path::new(DIR))
}

/// Interrupts an action at a disk step, then starts all boards. Returns the number of steps that
/// ran.
fn cut(cards: &Cards, action: &Action, at: Option<usize>, one_off: bool, crash_seed: u64) -> usize {
    let mut others = cards.others(action.number);
    let mut board = cards.server(action.number, (action.card)(cards), action.bootstraps);
    let on = if one_off { &mut others[..1] } else { &mut others[..] };
    let mut processes: Vec<Process> = on.iter_mut().map(Process::start).collect();
    board.card.arm(at);
    let process = Process::start(&mut board);
    let (mut steps, mut since) = (0, Instant::now());
    let over = comes_to(SETTLED_WITHIN, || {
        let now = board.card.steps().len();
        if now != steps {
            (steps, since) = (now, Instant::now());
        }
        let is_quiet = one_off && QUIET < since.elapsed();
        let all = || is_one_cluster(&processes, &ALL) && process.voters() == ALL;
        board.card.disk.has_failed() || is_quiet || all() && board.is_member()
    });
    assert!(over, "cut at {at:?}: {:?}", process.voters());
    process.kill();
    board.crash(crash_seed);

    if one_off {
        processes.push(Process::start(&mut others[1]));
    }
    processes.push(Process::start(&mut board));
    let one = comes_to(SETTLED_WITHIN, || is_one_cluster(&processes, &ALL) && board.is_member());
    let voters: Vec<_> = processes.iter().map(Process::voters).collect();
    assert!(one, "cut at {at:?}, one off: {one_off}, seed {crash_seed}: {voters:?}");
    runtime().block_on(async {
        for process in &processes {
            within("a write after the action", write(&process.node().unwrap(), "after"))
                .await
                .unwrap();
        }
    });
    stop_all(processes);
    steps
}

/// Chooses the steps at which to cut the power.
fn chosen(steps: usize, random: &mut Random) -> Vec<usize> {
    let mut at: Vec<usize> = (1..=steps).collect();
    while std::env::var_os("CUT_ALL").is_none() && CRASH_POINTS < at.len() {
        at.swap_remove(random.index(at.len()));
    }
    at
}

fn assert_one_cluster_after_each_cut(action: &Action) {
    let _turn = wait_for_turn();
    let (mut random, cards) = (chance(), Cards::of_a_cluster());
    let steps = cut(&cards, action, None, false, KEPT);
    assert!(40 < steps, "the action has only {steps} steps");
    let points = chosen(steps, &mut random);
    let with_seed = |(nth, at): (usize, usize)| {
        (at, nth % 2 == 1, if random.percent(50) { LOST } else { random.next_u64() })
    };
    let cuts: Vec<_> = points.into_iter().enumerate().map(with_seed).collect();
    // A run mostly waits for timeouts, so several run side by side, each in its own subnet.
    thread::scope(|scope| {
        for share in cuts.chunks(cuts.len().div_ceil(CRASH_POINTS)) {
            scope.spawn(move || {
                let cards = Cards::of_a_cluster();
                for &(at, one_off, crash_seed) in share {
                    cut(&cards, action, Some(at), one_off, crash_seed);
                }
            });
        }
    });
    println!("{steps} steps");
}

#[test]
fn new_card_replaces_a_dead_one_despite_a_power_cut() {
    assert_one_cluster_after_each_cut(&Action { number: 3, card: new_card, bootstraps: false });
}

#[test]
fn single_server_joins_another_cluster_despite_a_power_cut() {
    assert_one_cluster_after_each_cut(&Action { number: 3, card: lone_card, bootstraps: false });
}

#[test]
fn copy_of_the_first_card_joins_despite_a_power_cut() {
    assert_one_cluster_after_each_cut(&Action { number: 3, card: first_alone, bootstraps: false });
}

#[test]
fn old_image_of_the_first_card_rejoins_despite_a_power_cut() {
    assert_one_cluster_after_each_cut(&Action { number: 1, card: first_alone, bootstraps: true });
}

/// The other two servers are permanently lost. However often the power fails, the last server's
/// data must survive in a single-server cluster.
#[test]
fn reset_interrupted_at_any_step_finishes_when_repeated() {
    let _turn = wait_for_turn();
    let (mut random, cards) = (chance(), Cards::of_a_cluster());
    let reset = |disk| Server::new(disk, cards.subnet, 1, "cluster-reset: true\n");
    let mut board = reset(cards.three[0].fork());
    board.card.arm(None);
    let process = Process::start(&mut board);
    process.ended().unwrap();
    let steps = board.card.steps().len();
    assert!(10 < steps, "{steps}");
    for at in chosen(steps, &mut random) {
        let mut board = reset(cards.three[0].fork());
        board.card.arm(Some(at));
        let process = Process::start(&mut board);
        comes_to(SETTLED_WITHIN, || board.card.disk.has_failed() || process.thread.is_finished());
        process.kill();
        board.crash(random.next_u64());
        if let Err(error) = Process::start(&mut board).ended() {
            let done = "cluster-reset was successfully performed";
            assert!(error.to_string().contains(done), "cut at {at}: {error}");
        }
        let mut alone = cards.server(1, board.card.disk.clone(), true);
        let processes = vec![Process::start(&mut alone)];
        assert!(comes_to(SETTLED_WITHIN, || is_one_cluster(&processes, &ALL[..1])), "cut at {at}");
        runtime().block_on(write(&processes[0].node().unwrap(), "after")).unwrap();
        stop_all(processes);
    }
}
