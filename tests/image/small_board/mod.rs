//! The packages on Debian's own kernel, with 2 GB, cgroup v2, zram and a slow card.
//!
//! The steps share one boot, because a boot takes minutes. The variable `ONLY` selects some of them.
//! Durations are printed for comparison with each other, and do not predict those of a real board.

mod lab;
mod memory;
mod storage;
mod units;

use std::time::Instant;

use self::lab::Lab;

type Step = (&'static str, fn(&mut Lab));

const STEPS: [Step; 9] = [
    ("limits", units::limits_are_in_the_kernel),
    ("no-harm", memory::page_cache_and_own_limits_kill_no_other_pod),
    ("leak", memory::leak_is_killed_and_reported),
    ("full-board", memory::full_board_and_operators_settings_turn_the_reserve_off),
    ("processor", units::writes_succeed_beside_busy_pods),
    ("backup", storage::backup_succeeds_at_its_memory_limit),
    ("busy-card", storage::backup_progresses_on_a_busy_card),
    ("write-errors", storage::write_errors_are_reported_by_the_other_servers),
    ("shutdown", units::poweroff_stops_the_pods_and_leaves_a_clean_card),
];

/// A measurement, which runs only if `ONLY` names it.
const CANDIDATES: Step = ("candidates", memory::compare_candidates);

#[test]
#[ignore = "needs an image and QEMU: make test-board"]
fn no_app_takes_the_datastore_down() {
    let find = |name: &str| {
        let found = STEPS.into_iter().chain([CANDIDATES]).find(|step| step.0 == name);
        found.unwrap_or_else(|| panic!("ONLY names {name}; expected {:?}", STEPS.map(|it| it.0)))
    };
    let steps = match std::env::var("ONLY").unwrap_or_default().as_str() {
        "" => STEPS.to_vec(),
        names => names.split(',').map(find).collect(),
    };
    let began = Instant::now();
    let mut lab = Lab::start();
    for (name, step) in steps {
        println!("== {name}, after {:.0?}", began.elapsed());
        step(&mut lab);
    }
}
