//! Tests of the keeper on a directory with the kernel's files. `make test-board` has a kernel.

use std::sync::Arc;

use super::ReserveState::{Kept, LeftToKubelet, Observing, TooFull, TurnedOff, UsedUp};
use super::*;
use crate::pod_memory::decision::RISE_AFTER;
use k3s_server_base::env::host;
use k3s_server_base::testkit::ManualClock;

const RESERVE: ReserveSetting = ReserveSetting::Bytes(200 << 20);
const LIMIT: &str = "sys/fs/cgroup/kubepods.slice/memory.max";

/// A board with 2,000 MiB, of which its services use 600. All sizes are in MiB.
struct Board {
    root: tempfile::TempDir,
    clock: Arc<ManualClock>,
    env: Env,
}

impl Board {
    fn with_pods(pinned: u64, cache: u64) -> Self {
        let clock = Arc::new(ManualClock::new());
        let env = Env { clock: Arc::<ManualClock>::clone(&clock), ..host::env() };
        let board = Self { root: tempfile::tempdir().unwrap(), clock, env };
        board.put(TOO_FULL_FILE, "");
        board.boot();
        board.set_pods(pinned, cache);
        board
    }

    fn put(&self, name: &str, content: impl ToString) {
        let path = self.root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content.to_string()).unwrap();
    }

    fn boot(&self) {
        self.put("run/k3s-server-memory/state", "");
        self.put(LIMIT, 2000_u64 << 20);
        self.set_pods(0, 0);
    }

    fn set_pods(&self, pinned: u64, cache: u64) {
        self.set_memory(600, pinned, cache);
    }

    fn set_memory(&self, services: u64, pinned: u64, cache: u64) {
        let available = (2000 - services - pinned) << 10;
        self.put("proc/meminfo", format!("MemTotal: 2048000 kB\nMemAvailable: {available} kB\n"));
        self.put("sys/fs/cgroup/kubepods.slice/memory.current", (pinned + cache) << 20);
        self.put(
            "sys/fs/cgroup/kubepods.slice/memory.stat",
            format!("active_file {}", cache << 20),
        );
    }

    fn keeper(&self) -> Keeper<'_> {
        Keeper::new(&self.env, self.root.path())
    }
}

fn limit(root: &Path) -> u64 {
    MemoryCgroup::of_pods(root).unwrap().limit().unwrap() >> 20
}

async fn step(keeper: &mut Keeper<'_>, setting: ReserveSetting) -> (ReserveState, u64) {
    keeper.step(setting).await.unwrap();
    (PublishedMemory::read(keeper.root).unwrap().report.reserve, limit(keeper.root))
}

/// Measures until free memory counts.
async fn settle(keeper: &mut Keeper<'_>) -> (ReserveState, u64) {
    for _ in 1..RISE_AFTER {
        step(keeper, RESERVE).await;
    }
    step(keeper, RESERVE).await
}

#[tokio::test]
async fn limit_holds_from_the_exit_of_k3s_until_it_has_its_usual_size() {
    let board = Board::with_pods(300, 0);
    let mut keeper = board.keeper();
    for (seconds, services, is_ready) in
        [(1, 600, true), (3, 150, true), (300, 150, false), (100, 450, true), (60, 600, true)]
    {
        board.set_memory(services, 300, 0);
        keeper.is_k3s_ready = is_ready;
        for _ in 0..seconds {
            board.clock.advance(INTERVAL);
            assert_eq!(step(&mut keeper, RESERVE).await, (Kept, 1200), "{services} {is_ready}");
        }
    }
}

#[tokio::test]
async fn limit_counts_what_swap_can_free_and_not_what_it_holds() {
    let board = Board::with_pods(0, 0);
    board.put("proc/swaps", "Filename Type Size\n/dev/zram0 partition 2048000\n");
    let mut keeper = board.keeper();
    for (swapped, compressed) in [(0_u64, 0_u64), (300, 90), (100, 25)] {
        let mib = [2000, 1400 + swapped - compressed, 400 - swapped, 2000, 2000 - swapped];
        let names = ["MemTotal", "MemAvailable", "AnonPages", "SwapTotal", "SwapFree"];
        let lines = names.iter().zip(mib).map(|(name, mib)| format!("{name}: {} kB\n", mib << 10));
        board.put("proc/meminfo", lines.collect::<String>());
        board.put("sys/block/zram0/mm_stat", format!("{} 0 {}", swapped << 20, compressed << 20));
        assert_eq!(settle(&mut keeper).await, (Kept, 1320), "{swapped} MiB in swap");
    }
}

#[tokio::test]
async fn kill_is_reported_with_the_limit_and_the_pod_that_grew() {
    let board = Board::with_pods(0, 0);
    board.put("var/log/pods/home_leak_2b/0.log", "");
    let mut keeper = board.keeper();
    let victim = KilledPod { name: "home/big".into(), uid: "1a".into(), mib: 600 };
    for (sizes, killed) in [([600_u64, 10], None), ([600, 10], None), ([0, 590], Some(victim))] {
        for (uid, mib) in ["1a", "2b"].into_iter().zip(sizes) {
            let class = "kubepods-besteffort";
            let pod = format!("sys/fs/cgroup/kubepods.slice/{class}.slice/{class}-pod{uid}.slice");
            board.put(&format!("{pod}/memory.current"), mib << 20);
            board.put(&format!("{pod}/memory.stat"), "");
        }
        keeper.record_kills(killed);
        step(&mut keeper, RESERVE).await;
        board.clock.advance(Duration::from_mins(1));
    }
    let growth = PodGrowth { pod: "home/leak".into(), from_mib: 10, to_mib: 590, is_leak: true };
    let expected = Shortage { limit_and_reserve: Some((1200, 200)), largest_growth: Some(growth) };
    assert_eq!(keeper.published.report.shortage, Some(expected));
}

#[tokio::test]
async fn limit_survives_the_kubelet_and_a_crash_and_is_lifted_at_the_end() {
    let board = Board::with_pods(300, 1000);
    assert_eq!(step(&mut board.keeper(), RESERVE).await, (Kept, 1200));
    let mut keeper = board.keeper();
    assert_eq!(step(&mut keeper, RESERVE).await, (Kept, 1200));
    board.put(LIMIT, 2000_u64 << 20);
    board.set_pods(1190, 0);
    assert_eq!(step(&mut keeper, RESERVE).await, (Kept, 1200));
    release(keeper.root).unwrap();
    assert_eq!(limit(keeper.root), 2000);
    assert_eq!(step(&mut board.keeper(), RESERVE).await.0, Kept);
    assert_eq!(step(&mut board.keeper(), ReserveSetting::TurnedOff).await, (TurnedOff, 2000));
}

#[tokio::test]
async fn limit_of_the_operator_is_never_changed() {
    let board = Board::with_pods(300, 0);
    let mut keeper = board.keeper();
    step(&mut keeper, RESERVE).await;
    board.put(LIMIT, 1900_u64 << 20);
    assert_eq!(step(&mut keeper, RESERVE).await, (LeftToKubelet, 1900));
    release(keeper.root).unwrap();
    assert_eq!(limit(keeper.root), 1900);
}

#[tokio::test]
async fn full_board_gets_no_limit_until_the_reserve_has_fitted_for_a_day() {
    let board = Board::with_pods(1250, 0);
    assert_eq!(step(&mut board.keeper(), RESERVE).await, (TooFull, 2000));
    board.boot();
    let mut keeper = board.keeper();
    for (hours, pods, expected) in
        [(0, 0, TooFull), (9, 1250, TooFull), (23, 9, TooFull), (1, 9, Kept)]
    {
        board.clock.advance(Duration::from_hours(hours));
        board.set_pods(pods, 0);
        assert_eq!(step(&mut keeper, RESERVE).await.0, expected, "after {hours} more hours");
    }
}

#[tokio::test]
async fn memory_of_a_stopped_k3s_neither_admits_a_full_board_nor_raises_the_limit() {
    for (pods, expected) in
        [(1250, [(Observing, 2000), (TooFull, 2000)]), (1100, [(Kept, 1200); 2])]
    {
        let board = Board::with_pods(pods, 0);
        let mut keeper = board.keeper();
        if expected[0].0 == Kept {
            step(&mut keeper, RESERVE).await;
        }
        for ((services, is_ready), expected) in
            [(150, false), (600, true)].into_iter().zip(expected)
        {
            board.set_memory(services, pods, 0);
            keeper.is_k3s_ready = is_ready;
            assert_eq!(step(&mut keeper, RESERVE).await, expected);
        }
    }
}

#[tokio::test]
async fn earlier_pods_get_time_to_start_before_the_first_reserve_only() {
    for (pods, expected) in [(1250, TooFull), (300, Kept)] {
        let board = Board::with_pods(0, 0);
        board.put("var/lib/kubelet/pods/1a/etc-hosts", "");
        let mut keeper = board.keeper();
        assert_eq!(step(&mut keeper, RESERVE).await, (Observing, 2000));
        board.clock.advance(OBSERVED_FOR);
        board.set_pods(pods, 0);
        assert_eq!(step(&mut keeper, RESERVE).await.0, expected);
        board.boot();
        assert_eq!(step(&mut board.keeper(), RESERVE).await.0, expected);
    }
}

#[tokio::test]
async fn reserve_that_stays_in_use_is_reported_and_its_limit_stays() {
    let board = Board::with_pods(1100, 0);
    let mut keeper = board.keeper();
    for (minutes, services, expected) in [
        (0, 600, (Kept, 1200)),
        (59, 800, (Kept, 1164)),
        (1, 800, (UsedUp, 1164)),
        (1, 600, (Kept, 1200)),
    ] {
        board.clock.advance(Duration::from_mins(minutes));
        board.set_memory(services, 1100, 0);
        assert_eq!(settle(&mut keeper).await, expected);
    }
}

#[tokio::test]
async fn reserve_of_another_size_is_checked_again() {
    let board = Board::with_pods(1000, 0);
    let mut keeper = board.keeper();
    for (mib, expected) in [(200, (Kept, 1200)), (500, (TooFull, 2000)), (300, (Kept, 1100))] {
        assert_eq!(step(&mut keeper, ReserveSetting::Bytes(mib << 20)).await, expected);
    }
}

#[tokio::test]
async fn cache_of_zfs_counts_as_available() {
    let board = Board::with_pods(0, 0);
    board.put("proc/spl/kstat/zfs/arcstats", "c_min  4  104857600\nsize  4  314572800\n");
    assert_eq!(step(&mut board.keeper(), RESERVE).await, (Kept, 1400));
}

#[tokio::test]
async fn last_killed_pods_are_reported_for_an_hour() {
    let board = Board::with_pods(0, 0);
    let mut keeper = board.keeper();
    for (killed, expected) in [("abcd", "dcb"), ("c", "cdb"), ("", "c"), ("", "")] {
        keeper.record_kills(
            killed.chars().map(|it| KilledPod { name: it.into(), ..KilledPod::default() }),
        );
        step(&mut keeper, RESERVE).await;
        assert_eq!(keeper.published.report.killed.concat(), expected);
        board.clock.advance(Duration::from_mins(31));
    }
}
